"""Reads bytecode, whose instructions change with each version of Python."""

from __future__ import annotations

import dis
import functools
import re
from collections.abc import Collection
from types import CodeType, FrameType, TracebackType

_ENDS_FLOW = "RETURN_VALUE", "RETURN_CONST", "RAISE_VARARGS", "RERAISE"
_ALWAYS_JUMPS = "JUMP_FORWARD", "JUMP_ABSOLUTE", "JUMP_BACKWARD", "JUMP_BACKWARD_NO_INTERRUPT"


def _find_line_numbers(code: CodeType) -> dict[int, int | None]:
    """Return the line of each offset in a function's bytecode."""
    return {offset: line for start, stop, line in code.co_lines() for offset in range(start, stop)}


@functools.lru_cache(maxsize=256)
def find_later_lines(code: CodeType, offset: int, barriers: frozenset[int]) -> set[int | None]:
    """Return the lines that can begin after the instruction at `offset`, without passing any line in `barriers`."""
    instructions = list(dis.get_instructions(code))
    indices = {instruction.offset: index for index, instruction in enumerate(instructions)}
    lines = _find_line_numbers(code)
    pending = [max(index for start, index in indices.items() if start <= offset)]
    visited: set[int] = set()
    later_lines = set()
    while pending:
        index = pending.pop()
        instruction = instructions[index]
        if index in visited or lines.get(instruction.offset) in barriers or instruction.opname in _ENDS_FLOW:
            continue
        visited.add(index)
        successors = [] if instruction.opname in _ALWAYS_JUMPS else [index + 1]
        if instruction.opcode in (*dis.hasjrel, *dis.hasjabs):
            successors.append(indices[instruction.argval])
        for successor in successors:
            line = lines.get(instructions[successor].offset)
            if successor < index or line != lines.get(instruction.offset):
                later_lines.add(line)
        pending += successors
    return later_lines


def find_calling_lines(code: CodeType, callees: Collection[str]) -> set[int]:
    """Return the lines that load one of these names. A variable named `step` is a counter, and is left out."""
    lines, calling_lines = _find_line_numbers(code), set()
    for instruction in dis.get_instructions(code):
        is_counter = instruction.argval == "step" and instruction.opname not in ("LOAD_ATTR", "LOAD_METHOD")
        if instruction.opname.startswith("LOAD") and str(instruction.argval) in callees and not is_counter:
            calling_lines.add(lines[instruction.offset])
    return set(filter(None, calling_lines))


def has_condition(code: CodeType) -> bool:
    """Return whether a function has a conditional jump or a `try` statement."""
    return any(re.search("_IF_|EXCEPT", instruction.opname) for instruction in dis.get_instructions(code))


def is_at_raise(entry: TracebackType) -> bool:
    """Return whether an entry of a traceback points to a `raise` statement."""
    return dis.opname[entry.tb_frame.f_code.co_code[entry.tb_lasti]] == "RAISE_VARARGS"


def is_at_instruction(frame: FrameType, offset: int) -> bool:
    """Return whether `frame` runs the instruction at `offset`. Either may point to the zeros of its inline cache."""
    start, end = sorted((frame.f_lasti, offset))
    return start == end or not any(frame.f_code.co_code[start + 2 : end + 2 : 2])
