"""Reads a running script: its frames, their variables, and the syntax tree of their source. It changes none of them."""

from __future__ import annotations

import ast
import functools
import linecache
import math
import operator
import os
import sysconfig
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import takewhile
from pathlib import Path
from types import CodeType, FrameType, FunctionType, NoneType
from typing import Any

import torch

from loscar._hooks.frames import iter_callers, read_variables

Line = tuple[CodeType, int]
LoopNode = ast.For | ast.While | ast.ListComp | ast.GeneratorExp

_IGNORED_DIRECTORIES = f"{Path(torch.__file__).parent}{os.sep}", f"{Path(__file__).parents[2]}{os.sep}"
_STANDARD_LIBRARY = sysconfig.get_path("stdlib")
_SCOPES = ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda, ast.ClassDef
OPERATORS: dict[type, Any] = {ast.Add: operator.add, ast.Sub: operator.sub, ast.Mult: operator.mul, ast.Pow: pow}
OPERATORS |= {ast.Div: operator.truediv, ast.FloorDiv: operator.floordiv, ast.Mod: operator.mod}
OPERATORS |= {ast.Lt: operator.lt, ast.LtE: operator.le, ast.Gt: operator.gt, ast.GtE: operator.ge}
OPERATORS |= {ast.Eq: operator.eq, ast.NotEq: operator.ne, ast.Is: operator.is_, ast.IsNot: operator.is_not}
_FUNCTIONS: dict[str, Any] = {f.__name__: f for f in (range, int, len, round, math.ceil, math.floor)}
_FUNCTIONS |= {f.__name__: f for f in (time.time, time.monotonic, time.perf_counter)}
_FUNCTIONS |= {"trange": range, "tqdm": lambda values, *_: values}
_FUNCTIONS |= {"min": lambda *values: min(values), "max": lambda *values: max(values)}  # These consume no iterator.


# --- Frames -------------------------------------------------------------------------------------------------


def script_frames() -> list[FrameType]:
    """Return the running frames, innermost first, without the frames of PyTorch and LOSCAR."""
    return [frame for frame in iter_callers() if not frame.f_code.co_filename.startswith(_IGNORED_DIRECTORIES)]


def current_stack() -> list[Line]:
    """Return the lines that the script is running, outermost first."""
    return list_lines(script_frames())


def list_lines(frames: list[FrameType]) -> list[Line]:
    return [(frame.f_code, frame.f_lineno) for frame in reversed(frames)]


def is_library_code(code: CodeType) -> bool:
    """Return whether `code` belongs to an installed package or to Python itself, so that the user cannot edit it."""
    return "-packages" in code.co_filename or code.co_filename.startswith(_STANDARD_LIBRARY)


def find_loop_library() -> str | None:
    """Return the name of the library that runs the loop around the caller, or None if the user has written its body."""
    for frame in takewhile(lambda frame: is_library_code(frame.f_code), script_frames()):
        if enclosing_nodes(frame.f_code.co_filename, frame.f_lineno, LoopNode):
            return str(frame.f_globals.get("__package__") or frame.f_globals["__name__"]).partition(".")[0]
    return None


def may_repeat_call() -> bool:
    """Return whether the user's code may make one of its running calls again, in a loop or on a later line."""
    for frame in (frame for frame in script_frames() if not is_library_code(frame.f_code)):
        filename, line = frame.f_code.co_filename, frame.f_lineno
        names = set(map(callee_name, enclosing_nodes(filename, line, ast.Call)))
        calls = (node for node in nodes_around(filename, line) if isinstance(node, ast.Call) and node.lineno > line)
        repeated = (call for call in calls if callee_name(call) in names - {"print"})
        if enclosing_nodes(filename, line, LoopNode) or not all(is_mode_switch(call, frame) for call in repeated):
            return True
        if frame.f_code.co_name == "<module>" and frame.f_globals.get("__name__") == "__main__":
            break  # The outer frames belong to a runner, such as a debugger.
    return False


def is_mode_switch(call: ast.Call, frame: FrameType) -> bool:
    """Return whether a call is known to be the method `train` of a module, and so not that of a trainer."""
    with suppress(Exception):
        method = read_value(call.func, read_variables(frame))
        return callee_name(call) == "train" and isinstance(method.__self__, torch.nn.Module)
    return False


# --- Syntax trees -------------------------------------------------------------------------------------------


@functools.cache  # The user may edit the file while it runs.
def parse(filename: str) -> ast.Module:
    """Return the syntax tree of a file, which is empty if its source is unknown."""
    linecache.checkcache(filename)
    try:
        return ast.parse("".join(linecache.getlines(filename)))
    except SyntaxError:  # A notebook's cell may contain commands.
        return ast.Module([], [])


def forget_sources() -> None:
    """Read each file again at its next use, because a notebook may run it again after a change."""
    for function in (parse, find_scope, nodes_around, find_called_functions, find_shared_names):
        function.cache_clear()


def has_true_source(code: CodeType, started_at: float) -> bool:
    """Return whether `parse` shows the source of `code`, in a script that has started at this `time.time()`."""
    tree = parse(code.co_filename)
    if not tree.body:
        return False
    with suppress(OSError):  # A notebook's cell has no file.
        if Path(code.co_filename).stat().st_mtime > started_at:
            # The user may have edited the file, or its time may come from another machine's clock.
            candidates = _iter_code(compile(tree, code.co_filename, "exec", dont_inherit=True))
            return _describe_code(code) in map(_describe_code, candidates)
    return True


def _iter_code(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _iter_code(constant)


def _describe_code(code: CodeType) -> tuple[object, ...]:
    numbers = [constant for constant in code.co_consts if isinstance(constant, int | float)]
    return code.co_code, code.co_names, numbers, list(code.co_lines())


def contains(node: Any, line: int) -> bool:
    return bool(node.lineno <= line <= node.end_lineno)


def walk_scope(node: ast.AST) -> Iterator[ast.AST]:
    """Yield the nodes below `node` from the outside in, without those in nested functions and classes."""
    for child in ast.iter_child_nodes(node):
        if not isinstance(child, _SCOPES):
            yield child
            yield from walk_scope(child)


@functools.lru_cache(maxsize=256)
def find_scope(filename: str, line: int) -> ast.Module | ast.FunctionDef | ast.AsyncFunctionDef:
    """Return the innermost function that contains `line`, or else the module."""
    tree = parse(filename)
    scopes = [n for n in ast.walk(tree) if isinstance(n, ast.FunctionDef | ast.AsyncFunctionDef) and contains(n, line)]
    return scopes[-1] if scopes else tree


@functools.lru_cache(maxsize=256)
def nodes_around(filename: str, line: int) -> list[ast.AST]:
    """Return the nodes of the function or module that contains `line`."""
    return list(walk_scope(find_scope(filename, line)))


def enclosing_nodes(filename: str, line: int, kind: Any) -> list[Any]:
    """Return the nodes of this `kind` that contain `line` in its function or module, outermost first."""
    return [node for node in nodes_around(filename, line) if isinstance(node, kind) and contains(node, line)]


def callee_name(call: ast.Call) -> str:
    return str(getattr(call.func, "id", "") or getattr(call.func, "attr", ""))


def find_assigned(nodes: list[Any]) -> set[str]:
    """Return the texts of the variables, attributes and items to which these nodes assign."""
    inner_nodes = (inner for node in nodes for inner in ast.walk(node))
    return {ast.unparse(inner) for inner in inner_nodes if isinstance(getattr(inner, "ctx", None), ast.Store)}


@functools.lru_cache(maxsize=256)
def find_shared_names(filename: str) -> set[str]:
    """Return the variables of a file that one function may assign for another."""
    statements = (node for node in ast.walk(parse(filename)) if isinstance(node, ast.Global | ast.Nonlocal))
    return {name for statement in statements for name in statement.names}


def list_source_files(frame: FrameType) -> frozenset[str]:
    """Return the files that may define the functions which `frame` calls: the running ones, and those of its `self`."""
    members = (member for cls in type(read_variables(frame).get("self")).__mro__ for member in vars(cls).values())
    codes = [member.__code__ for member in members if isinstance(member, FunctionType)]
    codes += [other.f_code for other in script_frames()]
    return frozenset(code.co_filename for code in codes if not is_library_code(code)) | {frame.f_code.co_filename}


@functools.lru_cache(maxsize=1024)
def find_called_functions(statement: ast.AST, filenames: frozenset[str]) -> dict[ast.FunctionDef, str]:
    """Return the functions that a statement may call, also through others, with their files. Only names are matched."""
    definitions = {node: name for name in filenames for node in ast.walk(parse(name)) if type(node) is ast.FunctionDef}
    called: dict[ast.FunctionDef, str] = {}
    pending = [statement]
    while pending:
        calls = (node for node in ast.walk(pending.pop()) if isinstance(node, ast.Call))
        names = {callee_name(call) for call in calls if not _is_torch_method(call.func)}
        found = {node: name for node, name in definitions.items() if node.name in names and node not in called}
        called |= found
        pending += found
    return called


def _is_torch_method(function: ast.expr) -> bool:
    """Return whether this is a method such as `model.train`, whose name many scripts also give to a function."""
    match function:
        case ast.Attribute(owner, "train" | "eval" | "step"):
            return ast.unparse(owner) != "self"
    return False


# --- Values -------------------------------------------------------------------------------------------------


def read_value(node: ast.AST, variables: Mapping[str, Any]) -> Any:
    """Return the value of an expression. Raises an exception unless it consists of variables and arithmetic."""
    read = functools.partial(read_value, variables=variables)
    match node:
        case ast.Name(name):
            return variables[name]
        case ast.Attribute(owner, name):
            return getattr(read(owner), name)
        case ast.Subscript(container, key):
            return read(container)[read(key)]
        case ast.BinOp(left, operation, right) | ast.Compare(left, [operation], [right]):
            return OPERATORS[type(operation)](read_scalar(left, variables), read_scalar(right, variables))
        case ast.Call(_, arguments):
            return _FUNCTIONS[callee_name(node)](*map(read, arguments))
    return ast.literal_eval(node)


def read_scalar(node: ast.AST, variables: Mapping[str, Any]) -> Any:
    """Like `read_value`, but raise an exception for a tensor or another object whose operators could have effects."""
    value = read_value(node, variables)
    if not isinstance(value, int | float | str | NoneType) and type(value).__module__ != "numpy":
        raise TypeError(type(value))
    return value
