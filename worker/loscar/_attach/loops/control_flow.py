"""Predicts whether a running function can still reach certain lines, such as those that take an optimizer step.

The answer is no only if that follows from the function's code and the current values of its variables.
"""

from __future__ import annotations

import ast
import functools
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from enum import Flag, auto
from types import FrameType
from typing import Any

from loscar._attach.loops.script_source import (
    callee_name,
    contains,
    find_assigned,
    find_called_functions,
    find_scope,
    list_source_files,
    read_scalar,
    walk_scope,
)
from loscar._hooks.frames import read_variables

EXIT_FUNCTIONS = "exit", "quit", "sys.exit", "os._exit"

_BLOCKS = "body", "handlers", "orelse", "finalbody"


class _Flow(Flag):
    """The ways in which a block of statements may end. No flag is set if it certainly leaves the function."""

    LEAVES = 0
    FALLS_THROUGH = auto()
    BREAKS = auto()
    CONTINUES = auto()
    REACHES_TARGET = auto()


class SourceFlow:
    """Runs the rest of a function's syntax tree in the abstract. An instance answers one question.

    Args:
        targets: The lines to reach. A target in the frame's current line counts only if a loop repeats it.
        may_repeat: Returns whether a loop around the current line may have a further iteration that counts.
    """

    def __init__(self, frame: FrameType, targets: Collection[int], may_repeat: Callable[[Any], bool]) -> None:
        self._frame = frame
        self._targets = targets
        self._may_repeat = may_repeat
        self._passed: list[tuple[ast.AST, bool]] = []  # The statements so far, and whether each has certainly run.

    def reaches_target(self) -> bool:
        scope = find_scope(self._frame.f_code.co_filename, self._frame.f_lineno)
        return _Flow.REACHES_TARGET in self._resume_block(scope.body)

    def _resume_block(self, block: Sequence[Any]) -> _Flow:
        """Continue in a block from the frame's current line."""
        for index, statement in enumerate(block):
            if contains(statement, self._frame.f_lineno):
                return self._run_block(block[index + 1 :], self._resume(statement))
        return _Flow.REACHES_TARGET  # The line is in a decorator or a default value.

    def _resume(self, statement: Any) -> _Flow:
        line = self._frame.f_lineno
        blocks = {name: block for name in _BLOCKS if (block := getattr(statement, name, None))}
        blocks |= {f"case {index}": case.body for index, case in enumerate(getattr(statement, "cases", ()))}
        if not blocks:
            if any(line < target <= statement.end_lineno for target in self._targets):
                return _Flow.REACHES_TARGET
            self._passed.append((statement, False))
            return _Flow.LEAVES if isinstance(statement, ast.Return) else _Flow.FALLS_THROUGH
        name = next((name for name, block in blocks.items() if _spans(block, line)), None)
        if name is None or line == statement.lineno:
            return self._run_unknown(statement)

        flow = self._resume_block(blocks[name])
        if isinstance(statement, ast.For | ast.While) and name == "body":
            return self._end_iteration(statement, flow)
        if "handlers" in blocks and name == "body":
            flow = self._run_block(statement.orelse, flow)
        if name == "finalbody":  # A jump may be waiting for the end of this block.
            self._merge_paths()
            flow |= _find_jumps(statement)
        elif "finalbody" in blocks:
            flow |= self._run_block(statement.finalbody) & ~_Flow.FALLS_THROUGH
        return flow

    def _end_iteration(self, loop: ast.For | ast.While, body: _Flow) -> _Flow:
        flow = body & _Flow.REACHES_TARGET
        if _Flow.CONTINUES in body:
            self._merge_paths()
        if body & (_Flow.FALLS_THROUGH | _Flow.CONTINUES):
            is_over = isinstance(loop, ast.While) and self._decide(loop.test) is False
            if not is_over and self._may_repeat(loop):
                flow |= self._run_unknown(loop)
            flow |= self._run_block(loop.orelse)
        if _Flow.BREAKS in body:
            self._merge_paths()
            flow |= _Flow.FALLS_THROUGH
        return flow

    def _merge_paths(self) -> None:
        """Record that a jump may have bypassed any of the passed statements."""
        self._passed = [(statement, False) for statement, _ in self._passed]

    def _run_block(self, block: Sequence[Any], flow: _Flow = _Flow.FALLS_THROUGH) -> _Flow:
        for statement in block:
            if _Flow.FALLS_THROUGH not in flow or _Flow.REACHES_TARGET in flow:
                break
            flow = flow & ~_Flow.FALLS_THROUGH | self._run(statement)
        return flow

    def _run(self, statement: Any) -> _Flow:
        match statement:
            case ast.Break():
                return _Flow.BREAKS
            case ast.Continue():
                return _Flow.CONTINUES
            case ast.If(test, body, orelse) if self._has_jump_or_target(statement):
                if not self._has_target(test) and (decision := self._decide(test)) is not None:
                    return self._run_block(body if decision else orelse)
            case ast.With(_, body) if statement.lineno not in self._targets:
                return self._run_block(body)
            case ast.Return() | ast.Expr() if _leaves(statement) and not self._has_target(statement):
                return _Flow.LEAVES
            case ast.Assign() | ast.AugAssign() if not self._has_target(statement):
                self._passed.append((statement, True))
                return _Flow.FALLS_THROUGH
        return self._run_unknown(statement)

    def _run_unknown(self, statement: Any) -> _Flow:
        """Pass a statement of which any part may run."""
        self._passed.append((statement, False))
        return _Flow.REACHES_TARGET if self._has_target(statement) else _Flow.FALLS_THROUGH | _find_jumps(statement)

    def _has_target(self, node: Any) -> bool:
        return any(contains(node, line) for line in self._targets)

    def _has_jump_or_target(self, statement: Any) -> bool:
        return self._has_target(statement) or bool(_find_jumps(statement)) or _may_leave(statement)

    def _decide(self, test: ast.expr) -> bool | None:
        """Return the value that a condition will have after the passed statements, or None if it is unknown."""
        variables = read_variables(self._frame)
        filenames = list_source_files(self._frame)
        unknown: set[str] = set()
        for statement, has_run in self._passed:
            changed = _find_changed(statement) | _find_changed_by_calls(statement, filenames)
            with suppress(Exception):
                name, value = _as_assignment(statement)
                if has_run and name not in unknown and not _reads(value, unknown):
                    variables[name] = read_scalar(value, variables)
                    continue
            unknown |= changed
        return decide(test, variables, unknown)


def decide(test: ast.expr, variables: Mapping[str, Any], unknown: Collection[str] = ()) -> bool | None:
    """Return the value of a condition, or None if it depends on a call, a tensor or an expression in `unknown`."""
    match test:
        case ast.UnaryOp(ast.Not(), operand):
            value = decide(operand, variables, unknown)
            return None if value is None else not value
        case ast.BoolOp(operation, operands):
            decisive = isinstance(operation, ast.Or)
            values = {decide(operand, variables, unknown) for operand in operands}
            return decisive if decisive in values else None if None in values else not decisive
    with suppress(Exception):
        # A later call of a clock has another value.
        if not _reads(test, unknown) and _list_callees(test) <= {"len", "int", "min", "max"}:
            return bool(read_scalar(test, variables))
    return None


def _as_assignment(statement: ast.AST) -> tuple[str, ast.expr]:
    """Return the variable that a statement assigns, and its new value. Raises ValueError for other statements."""
    match statement:
        case ast.Assign([ast.Name(name)], value) if not _list_callees(value):
            return name, value
        case ast.AugAssign(ast.Name(name), operation, value) if not _list_callees(value):
            return name, ast.BinOp(ast.Name(name), operation, value)
    raise ValueError(statement)


def _spans(block: Sequence[Any], line: int) -> bool:
    return bool(block[0].lineno <= line <= block[-1].end_lineno)


def _leaves(statement: ast.AST) -> bool:
    match statement:
        case ast.Expr(ast.Call() as call):
            return ast.unparse(call.func) in EXIT_FUNCTIONS
    return isinstance(statement, ast.Return)


def _reads(expression: ast.AST, texts: Collection[str]) -> bool:
    return bool(texts) and not _list_operands(expression).isdisjoint(texts)


@functools.lru_cache(maxsize=1024)
def _list_operands(expression: ast.AST) -> set[str]:
    nodes = [node for node in ast.walk(expression) if isinstance(node, ast.Name | ast.Attribute | ast.Subscript)]
    return {*map(ast.unparse, nodes), *map(_name_without_owner, nodes)}


def _name_without_owner(node: ast.AST) -> str:
    """Return the text of a variable, attribute or item without its object, which may have several names."""
    owner = getattr(node, "value", None)
    return ast.unparse(node).removeprefix("" if owner is None else ast.unparse(owner))


@functools.lru_cache(maxsize=1024)
def _list_callees(expression: ast.AST) -> set[str]:
    return {callee_name(node) for node in ast.walk(expression) if isinstance(node, ast.Call)}


@functools.lru_cache(maxsize=1024)
def _find_changed(statement: ast.AST) -> set[str]:
    """Return what a statement assigns, and the objects that it calls, such as a helper for early stopping."""
    functions = [node.func for node in ast.walk(statement) if isinstance(node, ast.Call)]
    owners = [function.value for function in functions if isinstance(function, ast.Attribute)]
    return find_assigned([statement]) | set(map(ast.unparse, functions + owners)) - {"self", "len"}


@functools.lru_cache(maxsize=1024)
def _find_changed_by_calls(statement: ast.AST, filenames: frozenset[str]) -> set[str]:
    """Return the attributes, items and shared variables that the functions which a statement calls may assign."""
    changed: set[str] = set()
    for function in find_called_functions(statement, filenames):
        counters = []  # One that advances does not take back the end of a loop.
        for node in ast.walk(function):
            match node:
                case ast.AugAssign(target, ast.Add(), ast.Constant()):
                    counters.append(target)
                case ast.Global(names) | ast.Nonlocal(names):
                    changed.update(names)
                case ast.Attribute(ctx=ast.Store()) | ast.Subscript(ctx=ast.Store()) if node not in counters:
                    changed.add(_name_without_owner(node))
    return changed


@functools.lru_cache(maxsize=1024)
def _may_leave(statement: ast.AST) -> bool:
    return any(map(_leaves, walk_scope(statement)))


@functools.lru_cache(maxsize=1024)
def _find_jumps(statement: ast.AST) -> _Flow:
    """Return the jumps to an enclosing loop that a statement may make."""
    if isinstance(statement, ast.Break | ast.Continue):
        return _Flow.BREAKS if isinstance(statement, ast.Break) else _Flow.CONTINUES
    children = statement.orelse if isinstance(statement, ast.For | ast.While) else ast.iter_child_nodes(statement)
    flow = _Flow.LEAVES
    for child in children:
        flow |= _Flow.LEAVES if isinstance(child, ast.expr) else _find_jumps(child)
    return flow
