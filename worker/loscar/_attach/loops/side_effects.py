"""Finds the attributes that a forward pass changes, which would differ between machines that skip other passes.

The training thread owns these objects.
"""

from __future__ import annotations

import ast
import functools
import inspect
import math
import operator
import textwrap
import weakref
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import islice
from types import FunctionType, ModuleType
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils.weak import WeakIdKeyDictionary

from loscar._torch.private_api import pytree

MAX_SEARCH_DEPTH = 2
MAX_SEARCHED_ITEMS = 64
"""Limits of the search for tensors in an attribute. Of a sequence, only the last items are searched."""

_BASE_ATTRIBUTES = frozenset(vars(nn.Module())) | {"_compiled_call_impl"}

_UNSEARCHED_TYPES = frozenset({bool, int, float, str, type(None), *weakref.ProxyTypes})
_OTHER_METHODS = "on_", "validation_", "test_"


class _Attribute(NamedTuple):
    """The value of an attribute at one moment: a number, or the arrays in it with their version counters."""

    owner: type
    number: float | None
    arrays: list[Any]
    versions: list[int]

    def equals(self, other: _Attribute) -> bool:
        is_same = len(self.arrays) == len(other.arrays) and all(map(operator.is_, self.arrays, other.arrays))
        return is_same and (self.number, self.versions) == (other.number, other.versions)


_MISSING = _Attribute(object, None, [], [])


def _iter_arrays(value: object, depth: int = 0) -> Iterator[Any]:
    """Yield the tensors and NumPy arrays in `value`, other than parameters."""
    items: Iterable[object] = ()
    if type(value) in _UNSEARCHED_TYPES or isinstance(value, nn.Parameter):
        return
    if isinstance(value, Tensor | np.ndarray):
        yield value
    elif isinstance(value, list | tuple | deque):
        items = reversed(value)
    elif isinstance(value, dict):
        items = value.values()
    elif not isinstance(value, nn.Module | type | ModuleType | FunctionType):
        items = getattr(value, "__dict__", {}).values()
    if depth < MAX_SEARCH_DEPTH:
        for item in list(islice(items, MAX_SEARCHED_ITEMS)):
            yield from _iter_arrays(item, depth + 1)


def _hook_variables(hook: Any) -> Mapping[str, object]:
    """Return the variables in which a forward hook could store an activation."""
    if isinstance(hook, functools.partial):
        return {**_hook_variables(hook.func), "arguments": hook.args, **hook.keywords}
    if isinstance(hook, FunctionType):
        with suppress(ValueError):  # A variable of the closure is not assigned yet.
            variables = inspect.getclosurevars(hook)
            return {**variables.globals, **variables.nonlocals}
    return getattr(getattr(hook, "__self__", hook), "__dict__", {})


@functools.cache
def _is_read_by(cls: type, attribute: str) -> bool:
    """Return whether a class reads an attribute other than to increment it, or whether its source is unavailable.

    Lightning's hooks and evaluation steps do not count, because they read counters for their logs. Nor does
    TorchMetrics, whose metrics count their updates.
    """
    for base in cls.__mro__[: cls.__mro__.index(nn.Module)]:
        if base.__module__.startswith("torchmetrics."):
            continue
        try:
            tree = ast.parse(textwrap.dedent(inspect.getsource(base)))
        except (OSError, TypeError, SyntaxError):
            return True

        # In the syntax tree, the target of `+=` counts as stored and not as loaded.
        methods = (node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef))
        nodes = (n for method in methods if not method.name.startswith(_OTHER_METHODS) for n in ast.walk(method))
        if any(isinstance(n, ast.Attribute) and n.attr == attribute and isinstance(n.ctx, ast.Load) for n in nodes):
            return True
    return False


class ModuleState:
    """The attributes of a module and its submodules at one moment, without parameters and normalization statistics.

    Args:
        with_buffers: Whether to include buffers, and the variables of forward hooks.
    """

    def __init__(self, module: nn.Module, *, with_buffers: bool) -> None:
        self._attributes: dict[str, _Attribute] = {}
        for prefix, owner in module.named_modules():
            # Weight normalization and pruning derive `weight` from parameters such as `weight_g` in every pass.
            ignored = _BASE_ATTRIBUTES | {name.rpartition("_")[0] for name, _ in owner._parameters.items()}
            values = {name: value for name, value in vars(owner).items() if name not in ignored}
            if with_buffers:
                if not vars(owner).get("track_running_stats"):
                    values |= owner._buffers.items()
                variables = (item for hook in owner._forward_hooks.values() for item in _hook_variables(hook).items())
                kept = ((name, value) for name, value in variables if not isinstance(value, int | float))
                values |= {f"{name} of a forward hook": value for name, value in kept if name not in ignored}

            # A tensor's version counter reveals an in-place change without a copy of its values.
            for name, value in values.items():
                arrays = list(_iter_arrays(value))
                versions = [
                    array._version for array in arrays if isinstance(array, Tensor) and not array.is_inference()
                ]
                number = value if isinstance(value, int | float) and not math.isnan(value) else None
                self._attributes[f"{prefix}.{name}".lstrip(".")] = _Attribute(type(owner), number, arrays, versions)

    def changed_since(self, earlier: ModuleState) -> list[str]:
        """Return the names of the attributes that differ in `earlier`. A counter that nothing reads does not count."""
        changed = []
        for name, attribute in self._attributes.items():
            previous = earlier._attributes.get(name, _MISSING)
            if not attribute.equals(previous) and (
                attribute.arrays or _is_read_by(attribute.owner, name.rpartition(".")[2])
            ):
                changed.append(name)
        return changed

    def is_number(self, name: str) -> bool:
        return self._attributes.get(name, _MISSING).number is not None

    def tensors_of(self, name: str) -> list[Tensor]:
        return [array for array in self._attributes.get(name, _MISSING).arrays if isinstance(array, Tensor)]


class DataFlowTracker(TorchFunctionMode):
    """A context that follows named tensors through all PyTorch operations."""

    def __init__(self, tensors: Iterable[tuple[str, Tensor]]) -> None:
        super().__init__()
        self._sources: Any = WeakIdKeyDictionary()
        for name, tensor in tensors:
            self._sources[tensor] = frozenset({name})

    def sources_of(self, value: object) -> frozenset[str]:
        """Return the names of the tensors from which any tensor in `value` was computed."""
        tensors = (leaf for leaf in pytree.tree_leaves(value) if isinstance(leaf, Tensor))
        return frozenset().union(*(self._sources.get(tensor, ()) for tensor in tensors))

    def __torch_function__(self, function: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = function(*args, **kwargs or {})
        if sources := self.sources_of((args, kwargs)):
            for leaf in pytree.tree_leaves(result):
                if isinstance(leaf, Tensor) and not isinstance(leaf, nn.Parameter):
                    self._sources[leaf] = sources
        return result
