"""Notices when a script leaves its training loop, so that the run can end before the script uses the model.

The script's source shows which loops enclose its optimizer steps. Between two micro-batches, a trace
function follows the lines of those loops' frames. Training is over at the first line that lies behind the step, and in
no loop that can repeat. Of a loop over a `range`, the last iteration is known, so a script that saves its model in
every epoch gets the final model in the last one.

The training thread owns these objects.
"""

from __future__ import annotations

import ast
import functools
import inspect
import linecache
import operator
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import takewhile
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

import torch

Line = tuple[CodeType, int]
LoopNode = ast.For | ast.While | ast.ListComp | ast.GeneratorExp

RESUMABLE_FLAGS = inspect.CO_GENERATOR | inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR

_IGNORED_DIRECTORIES = f"{Path(torch.__file__).parent}{os.sep}", f"{Path(__file__).parents[1]}{os.sep}"
_SCOPES = ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda, ast.ClassDef
_PURE_FUNCTIONS = "int", "len", "min", "max", "round", "ceil", "floor"
_PURE_NODES = ast.Name, ast.Attribute, ast.Subscript, ast.Constant, ast.BinOp, ast.UnaryOp, ast.operator, ast.unaryop


def script_frames(frame: FrameType | None) -> list[FrameType]:
    """Return `frame` and its callers, innermost first, without the frames of PyTorch and LOSCAR."""
    frames = []
    while frame is not None:
        if not frame.f_code.co_filename.startswith(_IGNORED_DIRECTORIES):
            frames.append(frame)
        frame = frame.f_back
    return frames


def current_stack() -> list[Line]:
    """Return the lines that the script is running, outermost first."""
    return [(frame.f_code, frame.f_lineno) for frame in reversed(script_frames(sys._getframe()))]


@functools.cache  # The user may edit the file while it runs.
def _parse(filename: str) -> ast.Module:
    linecache.checkcache(filename)
    try:
        return ast.parse("".join(linecache.getlines(filename)))
    except SyntaxError:  # A notebook's cell may contain commands.
        return ast.Module([], [])


def _contains(node: Any, line: int) -> bool:
    return bool(node.lineno <= line <= node.end_lineno)


def _walk_scope(node: ast.AST) -> Iterator[ast.AST]:
    """Yield the nodes below `node` from the outside in, without those in nested functions and classes."""
    for child in ast.iter_child_nodes(node):
        if not isinstance(child, _SCOPES):
            yield child
            yield from _walk_scope(child)


@functools.lru_cache(maxsize=256)
def _nodes_around(code: CodeType, line: int) -> list[ast.AST]:
    """Return the nodes of the function or module that runs `line` as part of `code`; none if it has no source."""
    tree = _parse(code.co_filename)
    scopes = [n for n in ast.walk(tree) if isinstance(n, ast.FunctionDef | ast.AsyncFunctionDef) and _contains(n, line)]
    return list(_walk_scope(scopes[-1] if scopes else tree))


@functools.lru_cache(maxsize=256)  # A loop that calls `should_compute` needs this for every micro-batch.
def _loops_around(code: CodeType, line: int) -> list[LoopNode]:
    return [node for node in _nodes_around(code, line) if isinstance(node, LoopNode) and _contains(node, line)]


def _callee_name(call: ast.Call) -> str:
    return ast.unparse(call.func).rpartition(".")[2]


def _is_pure(node: ast.AST) -> bool:
    return _callee_name(node) in _PURE_FUNCTIONS if isinstance(node, ast.Call) else isinstance(node, _PURE_NODES)


def _parse_range(loop: LoopNode) -> tuple[str, CodeType] | None:
    """Return the variable and the arguments of `for NAME in range(...)`, if those have no side effects."""
    if not isinstance(loop, ast.For) or not isinstance(loop.target, ast.Name):
        return None
    call = loop.iter
    if isinstance(call, ast.Call) and _callee_name(call) == "tqdm" and call.args:
        call = call.args[0]
    if not isinstance(call, ast.Call) or _callee_name(call) not in ("range", "trange"):
        return None
    nodes = [node for argument in call.args for node in ast.walk(argument) if not isinstance(node, ast.Load)]
    stop_names = {n.id for stop in call.args[1:] or call.args for n in ast.walk(stop) if isinstance(n, ast.Name)}
    body = (node for statement in loop.body for node in ast.walk(statement))
    assigned = {node.id for node in body if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}
    if assigned & {loop.target.id, *stop_names} or not all(map(_is_pure, nodes)):
        return None
    return loop.target.id, compile(f"[{', '.join(map(ast.unparse, call.args))}]", "<range>", "eval")


class _TrainingLoop:
    """A loop of the script that encloses an optimizer step."""

    def __init__(self, node: LoopNode) -> None:
        self.node = node
        self.range = _parse_range(node)
        self.can_break = any(isinstance(inner, ast.Break | ast.Return) for inner in _walk_scope(node))

    def position(self, frame: FrameType) -> tuple[int, int] | None:
        """Return the index of the current iteration in `frame` and the number of iterations, or None if unknown."""
        if self.range is None:
            return None
        variable, arguments = self.range
        try:
            bounds = range(*eval(arguments, frame.f_globals, frame.f_locals))
            remaining = range(frame.f_locals[variable] + bounds.step, bounds.stop, bounds.step)
            return len(bounds) - len(remaining) - 1, len(bounds)
        except Exception:
            return None

    def is_last_iteration(self, frame: FrameType) -> bool | None:
        """Return whether the loop in `frame` will not repeat, or None if that is unknown."""
        position = self.position(frame)
        return None if position is None else position[0] + 1 == position[1]


class LoopEndWatcher:
    """Calls `on_end` just before the first line of the script that no optimizer step can follow.

    Args:
        setup_stacks: Results of `current_stack` from before the training. A loop around one of their lines is no
            training loop, but belongs to a test runner, a notebook or a command-line parser, for example.
        started_at: The `time.time()` at which the script started. A file that is newer may not be what it runs.
    """

    def __init__(self, on_end: Callable[[], None], setup_stacks: list[list[Line]], started_at: float) -> None:
        _parse.cache_clear()  # A notebook may run a file again after a change.
        self._started_at = started_at
        self._is_source_outdated = False
        self._on_end = on_end
        self._setup_stacks = setup_stacks
        self._known_lines: set[Line] = set()
        self._last_lines: dict[CodeType, int] = {}  # The last line of each function that may lead to a step.
        self._loops: dict[CodeType, dict[LoopNode, _TrainingLoop]] = {}
        self._traced: list[FrameType] = []

    @property
    def can_watch(self) -> bool:
        """Whether the source of a training loop is known, and no debugger or coverage tool uses the trace function."""
        return any(self._loops.values()) and not self._is_source_outdated and sys.gettrace() in (None, _ignore_call)

    def _training_frames(self, innermost: FrameType) -> list[FrameType]:
        """Return the script's frames, innermost first, without those that have been at their line since the setup."""
        frames = script_frames(innermost)
        lines = [(frame.f_code, frame.f_lineno) for frame in reversed(frames)]
        num_outer = max(len(list(takewhile(bool, map(operator.eq, lines, stack)))) for stack in self._setup_stacks)
        return frames[: len(frames) - num_outer]

    def record_step(self) -> None:
        """Remember the lines that have led to the current optimizer step, and later calls of the same functions."""
        callees = {"step"}
        for frame in self._training_frames(sys._getframe()):
            code, line = frame.f_code, frame.f_lineno
            if (code, line) not in self._known_lines:
                if all(known.co_filename != code.co_filename for known, _ in self._known_lines):
                    with suppress(OSError):
                        self._is_source_outdated |= Path(code.co_filename).stat().st_mtime > self._started_at
                self._known_lines.add((code, line))
                calls = [node for node in _nodes_around(code, line) if isinstance(node, ast.Call)]
                names = {
                    ast.unparse(call.func) for call in calls if _contains(call, line) and _callee_name(call) in callees
                }
                for other in {line, *(call.lineno for call in calls if ast.unparse(call.func) in names)}:
                    self._add_training_line(code, other)
            callees.add(code.co_name)

    def _add_training_line(self, code: CodeType, line: int) -> None:
        self._last_lines[code] = max(self._last_lines.get(code, 0), _end_of_call(code, line))
        for loop in _loops_around(code, line):
            setup_lines = (number for stack in self._setup_stacks for other, number in stack if other is code)
            if not any(_contains(loop, number) for number in setup_lines):
                self._loops.setdefault(code, {})[loop] = _TrainingLoop(loop)

    def _enclosing_loops(self, frame: FrameType) -> list[_TrainingLoop]:
        return [loop for loop in self._loops.get(frame.f_code, {}).values() if _contains(loop.node, frame.f_lineno)]

    def completed_fraction(self, loader_position: tuple[int, int] | None) -> float | None:
        """Return how much of the loops around the current step is complete after it, or None if that is unknown.

        Args:
            loader_position: The index of the latest batch of a `DataLoader`, and its number of batches.
        """
        frames = self._training_frames(sys._getframe())
        loops = [(loop, frame) for frame in frames for loop in reversed(self._enclosing_loops(frame))]
        fraction = 1.0
        for depth, (loop, frame) in enumerate(loops):
            is_over_loader = depth == 0 and isinstance(loop.node, ast.For) and loop.range is None
            position = loader_position if is_over_loader else loop.position(frame)
            if position is None or position[0] < 0 or loop.can_break:
                return None
            fraction = (position[0] + fraction) / position[1]
        return fraction if loops else None

    def start(self) -> None:
        """Follow the script from the current call on, unless its loop is certain to repeat."""
        if self._traced or not self.can_watch:
            return
        frames = [frame for frame in self._training_frames(sys._getframe()) if frame.f_code in self._last_lines]
        for frame in frames:
            if any(
                loop.is_last_iteration(frame) is False and not loop.can_break for loop in self._enclosing_loops(frame)
            ):
                return  # Tracing slows down all Python code, including the loading of data.
        self._traced = frames
        for frame in frames:
            frame.f_trace = self._on_event
        sys.settrace(_ignore_call)

    def stop(self) -> None:
        for frame in self._traced:
            frame.f_trace = None
        if self._traced and sys.gettrace() is _ignore_call:
            sys.settrace(None)
        self._traced = []

    def _on_event(self, frame: FrameType, event: str, argument: Any) -> Any:
        if event == "exception" and not issubclass(argument[0], StopIteration | GeneratorExit):
            self.stop()  # The handlers of a failing script must not wait for the end of the run.
        elif (event == "line" and not self._may_step_again(frame)) or (event == "return" and self._is_outermost(frame)):
            self.stop()
            self._on_end()
        return self._on_event if self._traced else None

    def _is_outermost(self, frame: FrameType) -> bool:
        """Return whether the training ends if `frame` returns. A generator also returns whenever it yields."""
        return frame is self._traced[-1] and not frame.f_code.co_flags & RESUMABLE_FLAGS

    def _may_step_again(self, innermost: FrameType) -> bool:
        for frame in self._training_frames(innermost):
            last_line = self._last_lines.get(frame.f_code, 0)
            if frame is innermost and frame.f_lineno <= last_line:
                return True
            if frame is not innermost and last_line and _end_of_call(frame.f_code, frame.f_lineno) < last_line:
                return True
            if not all(loop.is_last_iteration(frame) for loop in self._enclosing_loops(frame)):
                return True
        return False


def _ignore_call(*_: object) -> None:
    """Serve as the thread's trace function, without which Python calls no frame's own."""


@functools.lru_cache(maxsize=256)
def _end_of_call(code: CodeType, line: int) -> int:
    """Return the last line of the call that `line` is part of."""
    calls = (node for node in _nodes_around(code, line) if isinstance(node, ast.Call) and _contains(node, line))
    return max((call.end_lineno or line for call in calls), default=line)


def find_skipped_counter(frame: FrameType) -> str | None:
    """Return a variable that the loop increments behind the `continue` at the current line, and that steers the loop.

    A variable steers the loop if a condition or a call's argument in it reads the variable, other than for a mean.
    """
    condition = _find_continue(frame)
    loops = _loops_around(frame.f_code, frame.f_lineno)
    if condition is None or not loops:
        return None
    scope = list(_walk_scope(loops[0]))
    harmless = {inner for node in scope if (part := _harmless_part(node)) is not None for inner in ast.walk(part)}
    nodes = [node for use in scope if isinstance(use, ast.Compare | ast.Call) for node in ast.walk(use)]
    read = {
        ast.unparse(node)
        for node in nodes
        if isinstance(node, ast.Name | ast.Attribute | ast.Subscript) and node not in harmless
    }
    for node in _walk_scope(loops[-1]):
        if isinstance(node, ast.AugAssign) and isinstance(node.value, ast.Constant) and node.lineno > condition.lineno:
            counter = ast.unparse(node.target)
            if counter in read:
                return counter
    return None


def _harmless_part(node: ast.AST) -> ast.AST | None:
    """Return the part of an expression that only prints a value, divides by a count, or compares a count with 0."""
    if isinstance(node, ast.BinOp) and isinstance(node.op, ast.Div):
        return node.right
    if isinstance(node, ast.Compare) and isinstance(node.left, ast.Name) and ast.unparse(node.comparators[0]) == "0":
        return node
    return node if isinstance(node, ast.Call) and _callee_name(node) == "print" else None


def is_in_loop_around(frame: FrameType, line: Line) -> bool:
    """Return whether `frame` runs the innermost loop around `line`, or the function of `line` if that has none."""
    loops = _loops_around(*line)
    return frame.f_code is line[0] and (not loops or _contains(loops[-1], frame.f_lineno))


def loop_variables(frame: FrameType) -> list[object]:
    """Return the values of the variables of the innermost loop that `frame` runs, if it is a `for` loop."""
    loops = _loops_around(frame.f_code, frame.f_lineno)
    if not loops or not isinstance(loops[-1], ast.For):
        return []
    return [frame.f_locals.get(node.id) for node in ast.walk(loops[-1].target) if isinstance(node, ast.Name)]


def _find_continue(frame: FrameType) -> ast.If | None:
    for node in _nodes_around(frame.f_code, frame.f_lineno):
        if isinstance(node, ast.If) and _contains(node.test, frame.f_lineno):
            return node if any(isinstance(statement, ast.Continue) for statement in node.body) else None
    return None
