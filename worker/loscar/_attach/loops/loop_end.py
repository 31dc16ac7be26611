"""Tells from the call stack whether a script can still take an optimizer step.

The script's syntax tree shows which loops enclose its steps. Training is over at a line that lies behind the step, and
in no loop that can repeat. Of a loop over a `range` or over constants, the last iteration is known, so a script that
saves its model in every epoch gets the final model in the last one. This module only reads the script's variables.

The training thread owns these objects.
"""

from __future__ import annotations

import ast
import functools
import inspect
import linecache
import math
import operator
import os
import sys
import sysconfig
from collections import ChainMap
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import dropwhile, takewhile
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

import torch

from loscar._torch.frames import iter_frames

Line = tuple[CodeType, int]
LoopNode = ast.For | ast.While | ast.ListComp | ast.GeneratorExp

_IGNORED_DIRECTORIES = f"{Path(torch.__file__).parent}{os.sep}", f"{Path(__file__).parents[2]}{os.sep}"
_SCOPES = ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda, ast.ClassDef
_OPERATORS: dict[type, Any] = {ast.Add: operator.add, ast.Sub: operator.sub, ast.Mult: operator.mul, ast.Pow: pow}
_OPERATORS |= {ast.Div: operator.truediv, ast.FloorDiv: operator.floordiv, ast.Mod: operator.mod}
_FUNCTIONS: dict[str, Any] = {f.__name__: f for f in (range, int, len, round, math.ceil, math.floor)}
_FUNCTIONS |= {"trange": range, "tqdm": lambda values, *_: values}
_FUNCTIONS |= {"min": lambda *values: min(values), "max": lambda *values: max(values)}  # These consume no iterator.


def script_frames() -> list[FrameType]:
    """Return the running frames, innermost first, without the frames of PyTorch and LOSCAR."""
    stack = iter_frames(sys._getframe(1))
    return [frame for frame in stack if not frame.f_code.co_filename.startswith(_IGNORED_DIRECTORIES)]


def _read_locals(frame: FrameType) -> dict[str, Any]:
    """Return a frame's variables. Before Python 3.13, that leaves a snapshot which would keep their tensors alive."""
    snapshot = frame.f_locals
    variables = dict(snapshot)
    is_snapshot = sys.version_info < (3, 13) and frame.f_code.co_flags & inspect.CO_OPTIMIZED
    if is_snapshot and sys.getrefcount(snapshot) <= 3:  # Otherwise the script holds the result of `locals()`.
        snapshot.clear()
    return variables


def current_stack() -> list[Line]:
    """Return the lines that the script is running, outermost first."""
    return _list_lines(script_frames())


def _list_lines(frames: list[FrameType]) -> list[Line]:
    return [(frame.f_code, frame.f_lineno) for frame in reversed(frames)]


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


def _enclosing_nodes(code: CodeType, line: int, kind: Any) -> list[Any]:
    """Return the nodes of this `kind` in `code` that contain `line`, outermost first."""
    return [node for node in _nodes_around(code, line) if isinstance(node, kind) and _contains(node, line)]


def is_library_code(code: CodeType) -> bool:
    """Return whether `code` belongs to an installed package or to Python itself, so that the user cannot edit it."""
    return "-packages" in code.co_filename or code.co_filename.startswith(sysconfig.get_path("stdlib"))


def find_loop_library() -> str | None:
    """Return the name of the library that runs the loop around the caller, or None if the user has written its body."""
    for frame in takewhile(lambda frame: is_library_code(frame.f_code), script_frames()):
        if _enclosing_nodes(frame.f_code, frame.f_lineno, LoopNode):
            return str(frame.f_globals.get("__package__") or frame.f_globals["__name__"]).partition(".")[0]
    return None


def _callee_name(call: ast.Call) -> str:
    return ast.unparse(call.func).rpartition(".")[2]


def _read_value(node: ast.AST, variables: Mapping[str, Any]) -> Any:
    """Return the value of a loop's bounds. Raises an exception unless they consist of variables and arithmetic."""
    read = functools.partial(_read_value, variables=variables)
    match node:
        case ast.Name(name):
            return variables[name]
        case ast.Attribute(owner, name):
            return getattr(read(owner), name)
        case ast.Subscript(container, key):
            return read(container)[read(key)]
        case ast.BinOp(left, operation, right):
            return _OPERATORS[type(operation)](read(left), read(right))
        case ast.Call(_, arguments):
            return _FUNCTIONS[_callee_name(node)](*map(read, arguments))
    return ast.literal_eval(node)


class _TrainingLoop:
    """A loop of the script that encloses an optimizer step.

    Attributes:
        is_counted: Whether the loop's variable shows its position, because the body changes neither it nor the bounds.
    """

    def __init__(self, node: LoopNode) -> None:
        self.node: Any = node
        self.can_break = any(isinstance(inner, ast.Break | ast.Return) for inner in _walk_scope(node))
        self.is_counted = False
        self._bounds: Any = getattr(node, "iter", None)
        if isinstance(node, ast.For) and isinstance(node.target, ast.Name):
            body = (inner for statement in node.body for inner in ast.walk(statement))
            assigned = {ast.unparse(inner) for inner in body if isinstance(getattr(inner, "ctx", None), ast.Store)}
            match node.iter:
                case ast.Call(ast.Name("range") as name, [start, stop]) if ast.unparse(start) in assigned:
                    # Some scripts write `for epoch in range(start, n)`, and assign `start` in the body to save it in
                    # their checkpoints. That does not change the running loop, so only `n` matters.
                    self._bounds = ast.Call(name, [stop], [])
            self.is_counted = assigned.isdisjoint([node.target.id, *map(ast.unparse, ast.walk(self._bounds))])

    def values(self, frame: FrameType) -> Sequence[object] | None:
        """Return the range or the distinct constants over which the loop in `frame` runs, or None for other loops."""
        with suppress(Exception):
            values: Any = self.is_counted and _read_value(self._bounds, ChainMap(_read_locals(frame), frame.f_globals))
            is_literal = isinstance(self._bounds, ast.Tuple | ast.List) and len(set(values)) == len(values)
            return values if is_literal or isinstance(values, range) else None
        return None

    def position(self, frame: FrameType) -> tuple[int, int] | None:
        """Return the index of the current iteration in `frame` and the number of iterations, or None if unknown."""
        values = self.values(frame)
        with suppress(KeyError, ValueError):
            return None if values is None else (values.index(_read_locals(frame)[self.node.target.id]), len(values))
        return None

    def reads_loader(self, frame: FrameType) -> bool:
        """Return whether the loop has one iteration for each batch of one `DataLoader`."""
        source = self._bounds
        while isinstance(source, ast.Call) and source.args and _callee_name(source) in ("enumerate", "tqdm"):
            source = source.args[0]
        with suppress(Exception):
            value = _read_value(source, ChainMap(_read_locals(frame), frame.f_globals))
            return isinstance(getattr(value, "iterable", value), torch.utils.data.DataLoader)  # Also in a progress bar.
        return False

    def is_last_iteration(self, frame: FrameType) -> bool:
        position = self.position(frame)
        return position is not None and position[0] + 1 == position[1]


class TrainingLoops:
    """The loops and calls of a script that lead to its optimizer steps.

    Args:
        setup_stacks: Results of `current_stack` from before the training. A loop around one of their lines is no
            training loop, but belongs to a test runner, a notebook or a command-line parser, for example.
        started_at: The `time.time()` at which the script started. A file that is newer may not be what it runs.
    """

    def __init__(self, setup_stacks: list[list[Line]], started_at: float) -> None:
        _parse.cache_clear()  # A notebook may run a file again after a change.
        self._started_at = started_at
        self._is_source_outdated = False
        self._setup_stacks = setup_stacks
        self._known_files: set[str] = set()
        self._known_lines: set[Line] = set()
        self._last_lines: dict[CodeType, int] = {}  # The last line of each function that may lead to a step.
        self._loops: dict[CodeType, dict[LoopNode, _TrainingLoop]] = {}

    @property
    def has_source(self) -> bool:
        """Whether the source of a training loop is known."""
        return any(self._loops.values()) and not self._is_source_outdated

    def _training_frames(self) -> list[FrameType]:
        """Return the script's frames, innermost first, without those that have been at their line since the setup."""
        frames = script_frames()
        lines = _list_lines(frames)
        num_outer = max(len(list(takewhile(bool, map(operator.eq, lines, stack)))) for stack in self._setup_stacks)
        return frames[: len(frames) - num_outer]

    def record_step(self) -> None:
        """Remember the lines that have led to the current optimizer step, and later calls of the same functions."""
        callees = {"step"}
        for frame in self._training_frames():
            code, line = frame.f_code, frame.f_lineno
            if (code, line) not in self._known_lines:
                if code.co_filename not in self._known_files:
                    self._known_files.add(code.co_filename)
                    with suppress(OSError):
                        self._is_source_outdated |= Path(code.co_filename).stat().st_mtime > self._started_at
                self._known_lines.add((code, line))
                own_calls = _enclosing_nodes(code, line, ast.Call)
                names = {ast.unparse(call.func) for call in own_calls if _callee_name(call) in callees}
                calls = (node for node in _nodes_around(code, line) if isinstance(node, ast.Call))
                for other in {line, *(call.lineno for call in calls if ast.unparse(call.func) in names)}:
                    self._add_training_line(code, other)
            callees.add(code.co_name)

    def _add_training_line(self, code: CodeType, line: int) -> None:
        self._last_lines[code] = max(self._last_lines.get(code, 0), _end_of_call(code, line))
        for loop in _enclosing_nodes(code, line, LoopNode):
            setup_lines = (number for stack in self._setup_stacks for other, number in stack if other is code)
            if not any(_contains(loop, number) for number in setup_lines):
                self._loops.setdefault(code, {})[loop] = _TrainingLoop(loop)

    def _enclosing_loops(self, frame: FrameType) -> list[_TrainingLoop]:
        return [loop for loop in self._loops.get(frame.f_code, {}).values() if _contains(loop.node, frame.f_lineno)]

    def _running_loops(self) -> list[tuple[_TrainingLoop, FrameType]]:
        """Return the training loops around the caller, innermost first."""
        frames = self._training_frames()
        return [(loop, frame) for frame in frames for loop in reversed(self._enclosing_loops(frame))]

    def outermost_range(self, *, accumulates: bool) -> range | None:
        """Return the range of the outermost loop around the current step, unless it may count micro-batches."""
        loops = self._running_loops()
        if not loops or (accumulates and len(loops) == 1):
            return None
        loop, frame = loops[-1]
        values = loop.values(frame)
        return values if isinstance(values, range) else None

    def may_stop_early(self) -> bool:
        """Return whether the outermost loop around the current step has a `break`, and may have further iterations."""
        return any(loop.can_break and not loop.is_last_iteration(frame) for loop, frame in self._running_loops()[-1:])

    def completed_fraction(self, loader_position: tuple[int, int] | None) -> float | None:
        """Return how much of the loops around the current step is complete after it, or None if that is unknown.

        Args:
            loader_position: The index of the latest batch of a `DataLoader`, and its number of batches.
        """
        loops = self._running_loops()
        fraction = 1.0
        for depth, (loop, frame) in enumerate(loops):
            position = loop.position(frame) if isinstance(loop.values(frame), range) else None
            if position is None and depth == 0 and isinstance(loop.node, ast.For):
                position = loader_position
            if position is None or position[0] < 0 or loop.can_break:
                return None
            fraction = (position[0] + fraction) / position[1]
        return fraction if loops else None

    def is_last_iteration(self, loader_position: tuple[int, int] | None) -> bool:
        """Return whether the loops around the caller are in their last iterations, and no other training follows."""
        loops = self._running_loops()
        if self._is_source_outdated or not loops:
            return False
        innermost, inner_frame = loops[0]
        if self.completed_fraction(loader_position if innermost.reads_loader(inner_frame) else None) != 1:
            return False
        for frame in dropwhile(lambda frame: frame is not inner_frame, self._training_frames()):
            loop_ends = (loop.node.end_lineno for loop in self._enclosing_loops(frame))
            end = max(loop_ends, default=_end_of_call(frame.f_code, frame.f_lineno))
            if self._last_lines.get(frame.f_code, 0) > end:
                return False
        return True

    def _stepping_frames(self) -> list[FrameType]:
        """Return the training frames whose functions have led to an optimizer step, innermost first."""
        return [frame for frame in self._training_frames() if frame.f_code in self._last_lines]

    def is_before_step(self) -> bool:
        """Return whether `may_step_again` is true at the caller's lines in every iteration of the script's loops."""
        frames = self._stepping_frames()
        return not self.has_source or (bool(frames) and frames[0].f_lineno <= self._last_lines[frames[0].f_code])

    def may_step_again(self) -> bool:
        """Return False if the lines that have taken optimizer steps cannot be reached from the caller anymore."""
        if sys.exc_info()[1] is not None or self.is_before_step():  # A failing script must not end the run.
            return True
        frames = self._stepping_frames()
        return any(
            _end_of_call(frame.f_code, frame.f_lineno) < self._last_lines[frame.f_code]
            or not all(loop.is_last_iteration(frame) for loop in self._enclosing_loops(frame))
            for frame in frames
        )


@functools.lru_cache(maxsize=256)
def _end_of_call(code: CodeType, line: int) -> int:
    """Return the last line of the call that `line` is part of."""
    return max((call.end_lineno for call in _enclosing_nodes(code, line, ast.Call)), default=line)
