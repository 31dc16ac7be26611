"""Tells from source code whether a variable can influence a training, or is only a statistic that gets logged.

Variables are identified by their names alone: `.step` stands for every attribute or key of that name, and `step` for
every global or enclosed variable. Code that is not understood counts as reading all names that it mentions.
"""

from __future__ import annotations

import ast
import functools
import inspect
import linecache
import re
import sys
import textwrap
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import dropwhile
from types import CodeType, FrameType, FunctionType

from torch import nn

from loscar._attach.loops.script_source import is_library_code
from loscar._hooks.frames import iter_callers

Flows = dict[str, set[str]]
"""For each written variable, the names from which it is computed. `RESULT` has the names that are read otherwise."""

RESULT = ""

_OTHER_METHODS = (
    *("on_", "validation_", "test_", "extra_repr"),
    *("__init__", "__repr__", "__str__", "__eq__", "__hash__", "__annotate"),
)
"""The beginnings of the names of methods that a training pass does not call, including Lightning's hooks."""

_LOGGING_CALLS = frozenset({"print", "log", "log_dict", "info", "debug", "write", "add_scalar"})
_COLLECTING_CALLS = frozenset({"append", "appendleft", "extend", "add", "clear", "add_", "copy_", "fill_", "mul_"})


def _find_variable(target: ast.expr, local_names: Iterable[str]) -> str:
    """Return the attribute of `self` or the non-local variable that a write to `target` changes, or else `RESULT`."""
    match target:
        case ast.Subscript(container, ast.Constant(str(key))):
            return _find_variable(container, local_names) and f".{key}"
        case ast.Subscript(container) | ast.Attribute(ast.Attribute() as container, "data"):
            return _find_variable(container, local_names)
        case ast.Attribute(ast.Name("self" | "cls"), name):
            return f".{name}"
        case ast.Attribute(ast.Name(owner), name) if owner not in local_names:
            return f".{name}"
        case ast.Name(name) if name not in local_names:
            return name
    return RESULT


def _add_flows(flows: Flows, node: ast.AST, destination: str, local_names: Iterable[str]) -> None:
    """Add the names that `node` reads to those of the variable that it writes, or else to those of `destination`."""
    children: Iterable[ast.AST] = ast.iter_child_nodes(node)
    match node:
        case ast.Expr(ast.Call(ast.Name(name) | ast.Attribute(attr=name))) if name in _LOGGING_CALLS:
            return
        case ast.Expr(ast.Call(ast.Attribute(target, name))) | ast.Lambda(_, ast.Call(ast.Attribute(target, name))) if (
            name in _COLLECTING_CALLS
        ):
            destination = _find_variable(target, local_names) or destination
        case ast.Assign([target]) | ast.AugAssign(target) | ast.AnnAssign(target):
            destination = _find_variable(target, local_names) or destination
        case ast.Subscript(ast.Name() | ast.Attribute(ast.Name()), ast.Constant(str()) as key):
            children = [key]  # The dictionary's other entries are not read.
        case ast.Attribute(attr=name, ctx=ast.Store()):
            flows.setdefault(f".{name}", set())
        case ast.Attribute(attr=name) | ast.Constant(str(name)):  # A string may be an argument of `getattr`.
            flows[destination].add(f".{name}")
        case ast.Name(name) if name not in local_names:
            flows[destination].add(name)
    for child in children:
        _add_flows(flows, child, destination, local_names)


def iter_names(code: CodeType) -> Iterator[str]:
    """Yield the names of the attributes and the non-local variables in `code` and its inner functions."""
    yield from (*code.co_names, *code.co_freevars)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from iter_names(constant)


@functools.cache
def find_function_flows(code: CodeType, destination: str = RESULT) -> Flows:
    """Return the flows of a function, whose own result is the variable `destination`."""
    flows: Flows = defaultdict(set)
    try:
        tree = ast.parse(textwrap.dedent(inspect.getsource(code)))
    except (OSError, SyntaxError):
        flows[destination] = {prefix + name for name in iter_names(code) for prefix in ("", ".")}
        return flows
    _add_flows(flows, tree, destination, {*code.co_varnames, *code.co_cellvars})
    return flows


def _iter_functions(member: object, seen: set[object]) -> Iterator[FunctionType]:
    """Yield the functions behind a member of a class, which may be a property or have decorators."""
    if isinstance(member, FunctionType) and member not in seen:
        seen.add(member)
        yield member
        for cell in member.__closure__ or ():
            with suppress(ValueError):  # The variable is not assigned yet.
                yield from _iter_functions(cell.cell_contents, seen)
    elif isinstance(member, property | staticmethod | classmethod):
        yield from _iter_functions(member.fget if isinstance(member, property) else member.__func__, seen)


def list_methods(cls: type) -> list[tuple[str, FunctionType]]:
    """Return the name and the functions of each method of `cls` that a training pass may call."""
    members = [item for base in cls.__mro__ if base is not nn.Module for item in vars(base).items()]
    called = ((name, member) for name, member in members if not name.startswith(_OTHER_METHODS))
    return [(name, function) for name, member in called for function in _iter_functions(member, set())]


def iter_class_flows(cls: type) -> Iterator[Flows]:
    """Yield the flows of a class's methods. The result of a helper's ordinary method matters only if it is called."""
    for name, function in list_methods(cls):
        is_entry = issubclass(cls, nn.Module) or name.startswith("__")
        yield find_function_flows(function.__code__, RESULT if is_entry else f".{name}")


@functools.cache
def _find_loop_flows(code: CodeType, line: int) -> Flows | None:
    """Return the flows of the outermost loop of `code` around a line, or None if there is no such loop."""
    with suppress(SyntaxError):
        for node in ast.walk(ast.parse("".join(linecache.getlines(code.co_filename)))):
            if isinstance(node, ast.For | ast.While) and code.co_firstlineno <= node.lineno <= line <= node.end_lineno:  # type: ignore[operator]
                flows: Flows = defaultdict(set)
                _add_flows(flows, node, RESULT, ())
                # An attribute or an item may be a setting of the training, such as its learning rate.
                items = (n.value for n in ast.walk(node) if isinstance(n, ast.Subscript) and type(n.ctx) is ast.Store)
                settings = {_find_variable(item, ()) for item in items} | {name for name in flows if "." in name}
                flows[RESULT].update(*[flows[name] for name in settings])
                return flows
    return None


def iter_loop_flows() -> Iterator[Flows]:
    """Yield the flows of the script's loops around the caller, and of the script's functions that they name."""
    located = [(frame, _find_loop_flows(frame.f_code, frame.f_lineno)) for frame in _iter_script_frames()][::-1]
    for frame, loop_flows in dropwhile(lambda item: item[1] is None, located):
        flows = loop_flows or find_function_flows(frame.f_code)
        yield flows
        for value in map(frame.f_globals.get, set().union(*flows.values())):
            if type(value) is FunctionType:
                yield find_function_flows(value.__code__)
            elif is_script_class(type(value)):
                yield from iter_class_flows(type(value))


def _iter_script_frames() -> Iterator[FrameType]:
    """Yield the script's running frames, innermost first, without those of a program that runs the script."""
    for frame in iter_callers():
        # A library may execute its own file with new global variables, which then look like those of a script.
        is_main = frame.f_globals.get("__name__") == "__main__"
        if is_main or (is_script_scope(frame.f_globals) and not is_library_code(frame.f_code)):
            yield frame
        if is_main and frame.f_code.co_name == "<module>":
            return


def is_script_scope(variables: Mapping[str, object]) -> bool:
    """Return whether these global variables belong to a module that is neither a library's nor LOSCAR's."""
    name = str(variables.get("__name__"))
    return name == "__main__" or _is_script_module(name, str(variables.get("__file__", "")))


@functools.cache
def _is_script_module(name: str, filename: str) -> bool:
    is_own = re.match(r"loscar(_core|_proto)?\b", name)
    is_built_in = not filename and name in sys.modules
    return not (is_own or is_built_in or is_library_code(compile("", filename, "exec")))


def is_script_class(cls: type) -> bool:
    module = sys.modules.get(cls.__module__)
    return module is None or is_script_scope(vars(module))


def find_read_names(all_flows: Iterable[Flows]) -> set[str]:
    """Return the names that reach a result, directly or through other variables."""
    sources: Flows = defaultdict(set)
    for flows in all_flows:
        for destination, names in flows.items():
            sources[destination] |= names
    read = {RESULT}
    while further := set().union(*(sources[name] for name in read)) - read:
        read |= further
    return read
