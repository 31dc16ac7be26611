"""Ends a script whose loop would skip its steps forever, because the run has finished and the model no longer changes.

A loop that approaches its end is left alone, so that the script reaches its own evaluation and saving code. The
training thread owns these objects.
"""

from __future__ import annotations

import ast
import math
import re
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from enum import IntEnum
from functools import partial
from types import FrameType
from typing import Any

from loscar._attach import answers
from loscar._attach.answers import Answer, Question
from loscar._attach.loops.control_flow import EXIT_FUNCTIONS, decide
from loscar._attach.loops.loop_end import TrainingLoops
from loscar._attach.loops.script_source import (
    callee_name,
    contains,
    enclosing_nodes,
    find_assigned,
    find_called_functions,
    is_library_code,
    list_source_files,
    nodes_around,
    parse,
    read_scalar,
    read_value,
    script_frames,
    walk_scope,
)
from loscar._hooks.frames import read_variables

OBSERVATION_S = 15.0
"""An endless loop skips its steps for this long, in which it usually evaluates and saves the final model."""

CHECK_INTERVAL_STEPS = 16

ENDLESS_LENGTH = 10**9
"""A script that counts this far means to be interrupted."""

ENDLESS_ITERATORS = "count", "cycle", "repeat"
WRAPPERS = "enumerate", "tqdm", "zip", "iter", "reversed"

LEARNING_RATE = re.compile(r"(?<![a-z])(lr|learning_rate)(?![a-z])", re.IGNORECASE)
"""A scheduler lowers this number even though the model no longer changes."""


class _Prospect(IntEnum):
    """Whether a loop will end. Of several exits, the best prospect counts."""

    NEVER = 0
    UNKNOWN = 1
    APPROACHING = 2


class EndlessLoopCheck:
    """Observes the loops around the optimizer steps that a script takes after the end of its run."""

    def __init__(self, loops: TrainingLoops) -> None:
        self._loops = loops
        self._num_steps = 0
        self._due_s = 0.0
        self._operands: dict[ast.AST, tuple[Any, Any]] = {}  # Of the exits' comparisons.
        self._earlier_operands: dict[ast.AST, tuple[Any, Any]] = {}  # The same, before the current check.

    def is_endless(self, gather: Callable[[bool], list[bool]]) -> bool:
        """Return whether the loops around the current step have come no closer to their end for `OBSERVATION_S`.

        Args:
            gather: Returns a value of each of the worker's ranks, which must all leave their loops at the same step.
        """
        self._num_steps += 1
        if self._num_steps % CHECK_INTERVAL_STEPS != 1 or not all(gather(time.monotonic() >= self._due_s)):
            return False
        self._due_s = time.monotonic() + OBSERVATION_S
        self._earlier_operands = dict(self._operands)
        self._loops.record_step()
        loops = (pair for pair in self._loops.running_loops() if not is_library_code(pair[1].f_code))
        verdicts = [answers.decide(*self._judge_loop(loop.node, frame)) for loop, frame in loops]
        return all(gather(any(verdicts))) and self._num_steps > 1

    def _judge_loop(self, loop: Any, frame: FrameType) -> tuple[Question, Answer]:
        filename, variables = frame.f_code.co_filename, read_variables(frame)
        increments = (node.target for node in ast.walk(parse(filename)) if isinstance(node, ast.AugAssign))
        counters = find_assigned([loop, *increments])
        called = find_called_functions(loop, list_source_files(frame))
        scopes: dict[Any, str] = {loop: filename, **called}
        assignments = [(node, scope) for scope in scopes for node in walk_scope(scope) if isinstance(node, ast.Assign)]

        def judge(test: ast.expr, *, wanted: bool) -> _Prospect:
            return self._judge_condition(test, variables, counters, judge_flag, wanted=wanted)

        def judge_guards(statement: Any, scope: Any) -> list[_Prospect]:
            guards = (n for n in enclosing_nodes(scopes[scope], statement.lineno, ast.If) if n.lineno > scope.lineno)
            return [judge(guard.test, wanted=statement.lineno <= guard.body[-1].end_lineno) for guard in guards]

        flags: set[str] = set()  # That are being judged, because one may depend on itself.

        def judge_flag(flag: str, wanted: bool) -> _Prospect:
            if flag in flags:
                return _Prospect.UNKNOWN
            flags.add(flag)
            prospects = [
                min([judge(node.value, wanted=wanted), *judge_guards(node, scope)])
                for node, scope in assignments
                if flag in map(ast.unparse, node.targets)
            ]
            flags.remove(flag)
            return max([_Prospect.UNKNOWN, *prospects])  # Other code may set it too.

        # A loop ends through its header, through a statement in its body, or through an exception that is caught.
        if isinstance(loop, ast.While):
            prospects = [judge(loop.test, wanted=False)]
        else:
            prospects = [_judge_iterable(getattr(loop, "iter", loop), variables)]
        exits = [(node, loop) for node in _iter_jumps_out(loop)]
        exits += [(node, scope) for scope in scopes for node in walk_scope(scope) if _ends_script(node)]
        prospects += [min(judge_guards(node, scope), default=_Prospect.UNKNOWN) for node, scope in exits]
        caught = _list_caught_exceptions(frame, loop.lineno) - {"KeyboardInterrupt"}
        if caught or _is_caught("StopIteration"):
            prospects.append(_Prospect.UNKNOWN)

        # A script's author puts code after a loop only if the loop ends.
        question = Question.IS_ENDLESS if _has_later_code(loop, frame) else Question.IS_LAST_LOOP_ENDLESS
        prospect = max(prospects)
        return question, Answer.UNKNOWN if prospect is _Prospect.UNKNOWN else Answer.of(prospect is _Prospect.NEVER)

    def _judge_condition(
        self,
        test: ast.expr,
        variables: Mapping[str, Any],
        counters: set[str],
        judge_flag: Callable[[str, bool], _Prospect],
        *,
        wanted: bool,
    ) -> _Prospect:
        """Return whether a condition will have the value `wanted`, if the script goes on changing its `counters`.

        Args:
            judge_flag: Returns whether the script will assign a true or a false value to a variable.
        """
        judge = partial(self._judge_condition, variables=variables, counters=counters, judge_flag=judge_flag)
        match test:
            case ast.UnaryOp(ast.Not(), operand):
                return judge(operand, wanted=not wanted)
            case ast.Name() | ast.Attribute() if decide(test, variables) is not wanted:
                return judge_flag(ast.unparse(test), wanted)
            case ast.Compare(ast.BinOp(op=ast.Mod())):
                return _Prospect.APPROACHING  # It comes around again.
            case ast.BoolOp(operation, operands):
                prospects = [judge(operand, wanted=wanted) for operand in operands]
                return max(prospects) if isinstance(operation, ast.Or) == wanted else min(prospects)
            case ast.Constant(value):
                return _Prospect.APPROACHING if bool(value) == wanted else _Prospect.NEVER
            case ast.Compare(left, _, [right]):
                with suppress(Exception):
                    values = read_scalar(left, variables), read_scalar(right, variables)
                    if decide(test, variables) is not wanted:
                        return self._judge_comparison(test, values, counters)
        return _Prospect.APPROACHING if decide(test, variables) is wanted else _Prospect.UNKNOWN

    def _judge_comparison(self, test: ast.expr, values: tuple[Any, Any], counters: set[str]) -> _Prospect:
        """Return whether a comparison, whose two sides have these values, will change its result."""
        previous = self._earlier_operands.get(test)
        self._operands[test] = values
        if math.inf in values or sys.maxsize in values:
            return _Prospect.NEVER
        if previous is None or LEARNING_RATE.search(ast.unparse(test)):
            return _Prospect.APPROACHING
        is_whole = [type(value) is int or (type(value) is float and value.is_integer()) for value in values]
        if not (all(is_whole) and int in map(type, values)):
            # The model does not change anymore, so neither does its loss. A clock goes on.
            return _Prospect.NEVER if values == previous else _Prospect.APPROACHING

        # A counter of epochs may advance rarely. One that has passed its limit, such as -1, moves away from it.
        is_counted = values != previous or any(ast.unparse(node) in counters for node in ast.walk(test))
        is_receding = abs(values[0] - values[1]) > abs(previous[0] - previous[1])
        return _Prospect.APPROACHING if is_counted and not is_receding else _Prospect.UNKNOWN


def _judge_iterable(node: ast.AST, variables: Mapping[str, Any]) -> _Prospect:
    match node:
        case ast.Call(_, arguments) if callee_name(node) in WRAPPERS and arguments:
            iterables = arguments if callee_name(node) == "zip" else arguments[:1]
            return max(_judge_iterable(iterable, variables) for iterable in iterables)
        case ast.Call() if callee_name(node) == "islice":
            return _Prospect.APPROACHING
        case ast.Call(ast.Attribute(_, "repeat"), [ast.Constant(int()) | ast.Name() | ast.Attribute()]):
            return _Prospect.UNKNOWN  # A dataset's method takes the number of epochs.
        case ast.Call(_, arguments, keywords) if callee_name(node) in ENDLESS_ITERATORS:
            if callee_name(node) == "count" or len(arguments) + len(keywords) < 2:
                return _Prospect.NEVER
    with suppress(Exception):
        return _Prospect.APPROACHING if len(read_value(node, variables)) < ENDLESS_LENGTH else _Prospect.NEVER
    return _Prospect.APPROACHING if isinstance(node, ast.Call) and callee_name(node) == "range" else _Prospect.UNKNOWN


def _iter_jumps_out(loop: ast.AST) -> Iterator[Any]:
    """Yield the `break` and `return` statements that leave a loop."""
    inner_loops = [node for node in walk_scope(loop) if isinstance(node, ast.For | ast.While)]
    for node in walk_scope(loop):
        is_own_break = isinstance(node, ast.Break) and not any(contains(inner, node.lineno) for inner in inner_loops)
        if is_own_break or isinstance(node, ast.Return):
            yield node


def _ends_script(node: ast.AST) -> bool:
    """Return whether a node exits or raises an exception on purpose, as opposed to reporting an error."""
    match node:
        case ast.Call(function, arguments) if ast.unparse(function) in EXIT_FUNCTIONS:
            return list(map(ast.unparse, arguments)) in ([], ["0"])
        case ast.Raise(ast.Call(kind) | (ast.Name() as kind)):
            name = ast.unparse(kind)
            return name != "Exception" and not name.endswith("Error") and not name.islower()
    return False


def _list_caught_exceptions(frame: FrameType, line: int) -> set[str]:
    """Return the names of the exceptions that the `try` statements around a line catch."""
    statements = enclosing_nodes(frame.f_code.co_filename, line, ast.Try)
    types = (handler.type for statement in statements for handler in statement.handlers)
    return {name.id for names in filter(None, types) for name in ast.walk(names) if isinstance(name, ast.Name)}


def _has_later_code(loop: Any, loop_frame: FrameType) -> bool:
    """Return whether any function of the user that is waiting for the loop calls something afterward."""
    frames = script_frames()
    for frame in frames[frames.index(loop_frame) :]:
        filename, line = frame.f_code.co_filename, frame.f_lineno
        ends = [loop] if frame is loop_frame else enclosing_nodes(filename, line, ast.Call)
        end = max((node.end_lineno for node in ends), default=line)
        calls = (node for node in nodes_around(filename, line) if isinstance(node, ast.Call))
        if not is_library_code(frame.f_code) and any(call.lineno > end for call in calls):
            return True
    return False


def expects_interrupt() -> bool:
    """Return whether the script catches the `KeyboardInterrupt` with which its user would end the current step."""
    return _is_caught("KeyboardInterrupt")


def _is_caught(exception: str) -> bool:
    """Return whether the user's running code catches the exception with this name."""
    frames = (frame for frame in script_frames() if not is_library_code(frame.f_code))
    return any(exception in _list_caught_exceptions(frame, frame.f_lineno) for frame in frames)
