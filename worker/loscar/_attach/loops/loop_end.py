"""Tells from the call stack whether a script can still take an optimizer step.

The lines that have led to a step are known for each running function. Training is over once none of these functions can
reach such a line again. Of a loop over a `range` or over constants, the last iteration is known, and so is the outcome
of a simple condition. A script that saves its model in every epoch therefore gets the final model in the last one. If a
function's source is unknown, its bytecode still shows whether its loop has been left.

The training thread owns these objects.
"""

from __future__ import annotations

import ast
import operator
import sys
from collections.abc import Sequence
from contextlib import suppress
from itertools import dropwhile, takewhile
from types import CodeType, FrameType
from typing import Any

import torch

from loscar._attach.answers import Answer
from loscar._attach.loops.control_flow import SourceFlow
from loscar._attach.loops.script_source import (
    Line,
    LoopNode,
    callee_name,
    contains,
    enclosing_nodes,
    find_assigned,
    find_shared_names,
    forget_sources,
    has_true_source,
    list_lines,
    nodes_around,
    read_value,
    script_frames,
    walk_scope,
)
from loscar._hooks.bytecode import find_calling_lines, find_later_lines
from loscar._hooks.frames import find_running_line, identify, read_variables


class TrainingLoop:
    """A loop of the script that encloses an optimizer step.

    Attributes:
        is_counted: Whether the loop's variable shows its position, because the body changes neither it nor the bounds.
        is_over_optimizers: Whether the loop calls `step` of its own variable, and so is only a part of one step.
    """

    def __init__(self, node: LoopNode) -> None:
        self.node: Any = node
        self.can_break = any(isinstance(inner, ast.Break | ast.Return) for inner in walk_scope(node))
        self.is_counted = False
        targets = (part.target for part in getattr(node, "generators", [node]) if hasattr(part, "target"))
        steps = {f"{ast.unparse(name)}.step" for target in targets for name in ast.walk(target)}
        calls = (inner.func for inner in ast.walk(node) if isinstance(inner, ast.Call))
        self.is_over_optimizers = not steps.isdisjoint(map(ast.unparse, calls))
        self._bounds: Any = getattr(node, "iter", None)
        self._frame_id = 0
        self._stop: int | None = None  # Of the range, at the first step in that frame.
        if isinstance(node, ast.For) and isinstance(node.target, ast.Name):
            assigned = find_assigned(node.body)
            match node.iter:
                case ast.Call(ast.Name("range") as name, [start, stop]) if ast.unparse(start) in assigned:
                    # Some scripts write `for epoch in range(start, n)`, and assign `start` in the body to save it in
                    # their checkpoints. That does not change the running loop, so only `n` matters.
                    self._bounds = ast.Call(name, [stop], [])
            self.is_counted = assigned.isdisjoint([node.target.id, *map(ast.unparse, ast.walk(self._bounds))])

    def _read_bounds(self, frame: FrameType) -> Any:
        with suppress(Exception):
            values = read_value(self._bounds, read_variables(frame))
            return getattr(values, "iterable", values)  # It may be in a progress bar.

    def record_step(self, frame: FrameType) -> None:
        """Remember the end of the loop's range, unless `frame` has taken a step before."""
        if self.is_counted and self._frame_id != id(frame):
            self._frame_id = id(frame)
            values = self._read_bounds(frame)
            is_first = isinstance(values, range) and read_variables(frame).get(self.node.target.id) in values[:1]
            if is_first or self._stop is None:
                self._stop = getattr(values, "stop", None)

    def values(self, frame: FrameType) -> Sequence[object] | None:
        """Return the range or the distinct constants over which the loop in `frame` runs, or None for other loops."""
        values = self._read_bounds(frame) if self.is_counted else None
        if isinstance(values, range):
            # A called function may change the bounds, as in `range(max_steps - self.step)`, but not the running loop.
            return values if values.stop == self._stop or self._has_private_bounds(frame) else None
        with suppress(TypeError):
            if isinstance(self._bounds, ast.Tuple | ast.List) and len(set(values or ())) == len(self._bounds.elts):
                return values
        return None

    def _has_private_bounds(self, frame: FrameType) -> bool:
        """Return whether the bounds consist of numbers in variables that no called function can change."""
        shared_names = {"len", *find_shared_names(frame.f_code.co_filename)}
        return not any(
            isinstance(node, ast.Attribute | ast.Subscript) or getattr(node, "id", None) in shared_names
            for node in ast.walk(self._bounds)
        )

    def position(self, frame: FrameType) -> tuple[int, int] | None:
        """Return the index of the current iteration in `frame` and the number of iterations, or None if unknown."""
        values = self.values(frame)
        with suppress(KeyError, ValueError, OverflowError):
            return None if values is None else (values.index(read_variables(frame)[self.node.target.id]), len(values))
        return None

    def reads_loader(self, frame: FrameType) -> bool:
        """Return whether the loop has one iteration for each batch of one `DataLoader`."""
        source = self._bounds
        while isinstance(source, ast.Call) and source.args and callee_name(source) in ("enumerate", "tqdm"):
            source = source.args[0]
        with suppress(Exception):
            value = read_value(source, read_variables(frame))
            return isinstance(getattr(value, "iterable", value), torch.utils.data.DataLoader)  # Also in a progress bar.
        return False

    def is_last_iteration(self, frame: FrameType) -> bool:
        position = self.position(frame)
        return position is not None and position[0] + 1 == position[1]


class _SteppingFunction:
    """A function or a module that has led to an optimizer step.

    Attributes:
        setup_lines: Its lines that have run before the training. A loop around them is no training loop.
        step_lines: The lines that have led to a step, and the other calls of the same functions.
        loops: Its training loops, outermost first. There are none without its source.
    """

    def __init__(self, code: CodeType, setup_lines: frozenset[int], *, has_source: bool) -> None:
        self.code = code
        self.setup_lines = setup_lines
        self.has_source = has_source
        self.step_lines: set[int] = set()
        self.loops: dict[LoopNode, TrainingLoop] = {}

    def add_step_line(self, line: int, callees: set[str]) -> None:
        """Record that `line` has led to a step through one of the functions named `callees`."""
        if not self.has_source:
            self.step_lines |= {line, *find_calling_lines(self.code, callees)}
            return

        filename = self.code.co_filename
        own_calls = enclosing_nodes(filename, line, ast.Call)
        names = {ast.unparse(call.func) for call in own_calls if callee_name(call) in callees}
        calls = (node for node in nodes_around(filename, line) if isinstance(node, ast.Call))
        for other in (line, *(call.lineno for call in calls if ast.unparse(call.func) in names)):
            self.step_lines.add(other)
            for loop in enclosing_nodes(filename, other, LoopNode):
                if loop not in self.loops and not any(contains(loop, number) for number in self.setup_lines):
                    self.loops[loop] = TrainingLoop(loop)

    def enclosing_loops(self, frame: FrameType) -> list[TrainingLoop]:
        return [loop for loop in self.loops.values() if contains(loop.node, frame.f_lineno)]

    def end_of_call(self, line: int) -> int:
        """Return the last line of the call that `line` is part of."""
        calls = enclosing_nodes(self.code.co_filename, line, ast.Call) if self.has_source else []
        return max((call.end_lineno for call in calls), default=line)

    def is_at_step(self, frame: FrameType) -> bool:
        """Return whether `frame` is in a call that leads to a step, or computes the arguments of that call."""
        return any(line <= frame.f_lineno <= self.end_of_call(line) for line in self.step_lines)

    def may_reach_step(self, frame: FrameType) -> bool:
        """Return whether `frame` may run one of the `step_lines` after its current statement."""
        if not self.has_source:
            return not self.step_lines.isdisjoint(find_later_lines(self.code, frame.f_lasti, self.setup_lines))
        if any(not isinstance(loop.node, ast.stmt) for loop in self.enclosing_loops(frame)):  # A comprehension.
            return True

        def may_repeat(node: LoopNode) -> bool:
            if node in self.loops:
                return not self.loops[node].is_last_iteration(frame)
            return not any(contains(node, line) for line in self.setup_lines)

        return SourceFlow(frame, self.step_lines, may_repeat).reaches_target()


class TrainingLoops:
    """The loops and calls of a script that lead to its optimizer steps.

    Args:
        setup_stacks: Results of `current_stack` from before the training. A loop around one of their lines is no
            training loop, but belongs to a test runner, a notebook or a command-line parser, for example.
        started_at: The `time.time()` at which the script started. A file that is newer may not be what it runs.

    Attributes:
        has_loop: Whether a loop around the steps is known. Otherwise any use of the model may be followed by a step.
    """

    def __init__(self, setup_stacks: list[list[Line]], started_at: float) -> None:
        forget_sources()
        self.has_loop = False
        self._started_at = started_at
        self._setup_stacks = setup_stacks
        self._known_lines: set[Line] = set()
        self._functions: dict[CodeType, _SteppingFunction] = {}
        self._innermost: tuple[int, LoopNode] | None = None  # The ID of a frame, and its loop around the latest step.

    @property
    def has_source(self) -> bool:
        """Whether the source of a training loop, and of all functions that lead to a step, is known."""
        return self.has_loop and all(function.has_source for function in self._functions.values())

    def _training_frames(self) -> list[FrameType]:
        """Return the script's frames, innermost first, without those that have been at their line since the setup."""
        frames = script_frames()
        lines = list_lines(frames)
        num_outer = max(len(list(takewhile(bool, map(operator.eq, lines, stack)))) for stack in self._setup_stacks)
        return frames[: len(frames) - num_outer]

    def _stepping_frames(self) -> list[tuple[_SteppingFunction, FrameType]]:
        """Return the training frames whose functions have led to an optimizer step, innermost first."""
        pairs = ((self._functions.get(frame.f_code), frame) for frame in self._training_frames())
        return [(function, frame) for function, frame in pairs if function is not None]

    def record_step(self) -> None:
        """Remember the lines that have led to the current optimizer step, and later calls of the same functions."""
        callees = {"step"}
        self._innermost = None
        for frame in self._training_frames():
            code, line = frame.f_code, frame.f_lineno
            if (function := self._functions.get(code)) is None:
                setup_lines = frozenset(n for stack in self._setup_stacks for other, n in stack if other is code)
                has_source = has_true_source(code, self._started_at)
                function = self._functions[code] = _SteppingFunction(code, setup_lines, has_source=has_source)
            if (code, line) not in self._known_lines:
                self._known_lines.add((code, line))
                function.add_step_line(line, callees)
                self.has_loop |= bool(function.loops) or (not function.has_source and function.may_reach_step(frame))
            for loop in reversed(function.enclosing_loops(frame)):
                loop.record_step(frame)
                if not loop.is_over_optimizers:
                    self._innermost = self._innermost or (identify(frame), loop.node)
            callees.add(code.co_name)

    def running_loops(self) -> list[tuple[TrainingLoop, FrameType]]:
        """Return the training loops around the caller, innermost first."""
        frames = self._stepping_frames()
        return [(loop, frame) for function, frame in frames for loop in reversed(function.enclosing_loops(frame))]

    def is_in_innermost_loop(self) -> bool:
        """Return whether the caller is known to be inside the loop of the latest step. This takes microseconds."""
        if self._innermost is None:
            return False
        frame_id, node = self._innermost
        line = find_running_line(frame_id)
        return line is not None and contains(node, line)

    def outermost_range(self, *, accumulates: bool) -> range | None:
        """Return the range of the outermost loop around the current step, unless it may count micro-batches."""
        loops = self.running_loops()
        if not loops or (accumulates and len(loops) == 1):
            return None
        loop, frame = loops[-1]
        values = loop.values(frame)
        return values if isinstance(values, range) else None

    def may_stop_early(self) -> bool:
        """Return whether the outermost loop around the current step has a `break`, and may have further iterations."""
        return any(loop.can_break and not loop.is_last_iteration(frame) for loop, frame in self.running_loops()[-1:])

    def completed_fraction(self, loader_position: tuple[int, int] | None) -> float | None:
        """Return how much of the loops around the current step is complete after it, or None if that is unknown.

        Args:
            loader_position: The index of the latest batch of a `DataLoader`, and its number of batches.
        """
        loops = self.running_loops()
        fraction = 1.0
        for depth, (loop, frame) in enumerate(loops):
            position = loop.position(frame) if isinstance(loop.values(frame), range) else None
            if position is None and depth == 0 and isinstance(loop.node, ast.For):
                position = loader_position
            if position is None or position[0] < 0 or loop.can_break:
                return None
            fraction = (position[0] + fraction) / position[1]
        return fraction if loops else None

    def is_last_iteration(self, loader_position: tuple[int, int] | None) -> Answer:
        """Return whether the loops around the caller are in their last iterations, and no other training follows."""
        loops = self.running_loops()
        if not (loops and self.has_source):
            return Answer.UNKNOWN
        innermost, inner_frame = loops[0]
        fraction = self.completed_fraction(loader_position if innermost.reads_loader(inner_frame) else None)
        if fraction != 1:
            return Answer.UNKNOWN if fraction is None else Answer.NO
        for function, frame in dropwhile(lambda pair: pair[1] is not inner_frame, self._stepping_frames()):
            loop_ends = (loop.node.end_lineno for loop in function.enclosing_loops(frame))
            if max(function.step_lines) > max(loop_ends, default=function.end_of_call(frame.f_lineno)):
                return Answer.UNKNOWN  # A later line may take further steps.
        return Answer.YES

    def is_before_step(self) -> bool:
        """Return whether the caller's line precedes an optimizer step in its function, as a training pass does."""
        return not self.has_loop or any(
            frame.f_lineno <= max(function.step_lines) for function, frame in self._stepping_frames()[:1]
        )

    def steps_again(self) -> Answer:
        """Return whether the lines that have taken optimizer steps can still be reached from the caller."""
        if sys.exc_info()[1] is not None or not self.has_loop:  # A failing script may retry.
            return Answer.UNKNOWN
        frames = self._stepping_frames()
        if any(function.is_at_step(frame) for function, frame in frames[:1]):
            return Answer.YES
        # A path to a step may depend on conditions that are not known yet.
        return Answer.UNKNOWN if any(function.may_reach_step(frame) for function, frame in frames) else Answer.NO
