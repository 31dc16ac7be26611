"""Finds the variables that a forward pass changes, which would differ between machines that skip other passes.

The search follows everything that a model refers to: attributes, containers, helper objects, hooks, and the global and
enclosed variables of the script's code. It omits only what is known to be no part of the computation. An iterator hides
its position, so whether it changes is unknown. The training thread owns these objects.
"""

from __future__ import annotations

import functools
import io
import random
import re
import weakref
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import chain
from types import FunctionType, MemberDescriptorType, MethodType, ModuleType
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils.hooks import RemovableHandle
from torch.utils.weak import WeakIdKeyDictionary

from loscar._attach.answers import Answer, Question, decide
from loscar._attach.loops import read_names
from loscar._attach.loops.read_names import Flows
from loscar._hooks.tensors import pytree

MAX_SEARCHED_ITEMS = 256
"""A longer container holds data. All of its items are compared, but only so many of the last ones are searched."""

NUM_SAMPLED_VALUES = 64
"""Number of compared values of an array. They reveal the writes through `.data`, which version counters miss."""

_BASE_ATTRIBUTES = frozenset(vars(nn.Module())) | {"_compiled_call_impl"}

_PLAIN_TYPES = frozenset({bool, int, float, complex, str, bytes, type(None)})

_UNSEARCHED_TYPES: tuple[type, ...] = (*weakref.ProxyTypes, io.IOBase, random.Random, torch.optim.Optimizer)
_UNSEARCHED_MODULES = re.compile(
    r"(logging|threading|queue|multiprocessing|concurrent|asyncio|loscar|loscar_core|tqdm|rich|wandb|mlflow|tensorboard"
    r"|torch\.(_\w+|amp|autograd|cuda|distributed|utils)|accelerate\.accelerator|transformers\.trainer"
    r"|lightning|pytorch_lightning|bitsandbytes\.autograd)\b"
)
"""Modules whose objects log, load data, or run the training around the model.

The 8-bit layers of bitsandbytes keep the outliers of their last input, but never read them again.
"""


@dataclass(slots=True)
class _Variable:
    """The value of a variable at one moment.

    Attributes:
        names: Its name in `read_names`, after those of the dictionaries in which it is an entry.
        owners: The classes of the objects through which the model reaches it.
        marks: Values that are equal at two moments if the variable has not changed. Objects appear as their IDs.
        objects: These objects, which must stay alive so that their IDs are not reused.
        samples: Copies of a few values of its tensors, which may be on a GPU.
    """

    names: tuple[str, ...]
    owners: tuple[type, ...]
    is_buffer: bool = False
    marks: list[object] = field(default_factory=list)
    objects: list[object] = field(default_factory=list)
    versions: list[tuple[Tensor, int]] = field(default_factory=list)
    samples: list[Tensor] = field(default_factory=list)
    has_arrays: bool = False
    has_iterator: bool = False

    def differs_from(self, other: _Variable) -> Answer:
        if self.marks != other.marks or not all(map(torch.equal, self.samples, other.samples)):
            return Answer.YES
        return Answer.UNKNOWN if self.has_iterator else Answer.NO


class Change(NamedTuple):
    """A variable that a pass has changed.

    Attributes:
        is_read: Whether the model or the loop may compute something from it, and does not only log it.
        has_arrays: Whether it holds tensors or NumPy arrays.
        is_buffer: Whether it is a buffer or a frozen parameter.
        constant_ids: The IDs of the tensors in it that the pass has left alone.
    """

    is_read: bool
    has_arrays: bool
    is_buffer: bool
    constant_ids: frozenset[int]


def find_counter(changes: Mapping[str, Change]) -> str | None:
    """Return a number or a flag that a pass has changed and that is read, unless it only describes a cache's tensors.

    A cache is right once it has stopped growing, whereas a counter that rests in one pass may advance in the next.
    """
    read = {name: change for name, change in changes.items() if change.is_read}
    return None if any(change.has_arrays for change in read.values()) else next(iter(read), None)


class ModuleState:
    """The variables that a module can reach at one moment, without trained parameters and normalization statistics.

    Args:
        with_buffers: Whether to include buffers and frozen parameters.
    """

    def __init__(self, module: nn.Module, *, with_buffers: bool) -> None:
        self._with_buffers = with_buffers
        self._variables: dict[str, _Variable] = {}
        self._functions: list[FunctionType] = []  # Hooks, and the script's functions that are no methods.
        self._script_classes: list[type] = []
        self._seen: dict[int, object] = {}
        self._unsearched: deque[tuple[str, Any, tuple[type, ...]]] = deque()

        # Submodules come first, so that their variables have their usual names.
        owners: dict[str, tuple[type, ...]] = {}
        for prefix, submodule in module.named_modules():
            self._add_object(prefix, submodule, owners.get(prefix.rpartition(".")[0], ()))
            owners[prefix] = (*owners.get(prefix.rpartition(".")[0], ()), type(submodule))
        while self._unsearched:
            self._search(*self._unsearched.popleft())

    # --- The search -----------------------------------------------------------------------------------------

    def _add_object(self, path: str, value: object, owners: tuple[type, ...]) -> None:
        if id(value) not in self._seen:
            self._seen[id(value)] = value
            self._unsearched.append((path, value, owners))

    def _add_variable(self, path: str, name: str, value: object, owners: tuple[type, ...]) -> _Variable:
        path = path.lstrip(".")
        variable = self._variables[path] = _Variable((name,), owners)
        self._add_value(path, value, variable, set())
        return variable

    def _add_value(self, path: str, value: Any, variable: _Variable, container_ids: set[int]) -> None:
        """Describe a value or an item of it in `variable`, and queue the objects that have variables of their own."""
        cls = type(value)
        if cls in _PLAIN_TYPES or issubclass(cls, np.generic):
            variable.marks.append(value)
            return
        if cls is RemovableHandle:  # Its hook is a variable of its own.
            return
        variable.objects.append(value)
        if issubclass(cls, Tensor):
            self._add_tensor(value, variable)
        elif issubclass(cls, np.ndarray):
            variable.has_arrays = True
            variable.marks += id(value), value.flat[:: 1 + value.size // NUM_SAMPLED_VALUES].tobytes()
        elif issubclass(cls, list | tuple | deque | set | frozenset | dict | bytearray):
            if id(value) not in container_ids:
                container_ids.add(id(value))
                self._add_items(path, value, variable, container_ids)
        elif issubclass(cls, _UNSEARCHED_TYPES) or _is_unsearched(cls):
            variable.marks.append(id(value))
        elif issubclass(cls, Iterator) and not cls.__dictoffset__:  # One that is written in Python shows its state.
            variable.has_iterator = True
        else:  # An equal partial function may be created again. Its arguments are a variable of their own.
            variable.marks.append(id(value.func if cls is functools.partial else value))
            self._add_object(path, value, variable.owners)

    def _add_items(self, path: str, container: Any, variable: _Variable, container_ids: set[int]) -> None:
        if isinstance(container, dict) and len(container) <= MAX_SEARCHED_ITEMS and set(map(type, container)) == {str}:
            variable.marks += dict.keys(container)
            for key, item in list(dict.items(container)):
                entry = self._variables[f"{path}[{key!r}]"] = _Variable((*variable.names, f".{key}"), variable.owners)
                self._add_value(f"{path}[{key!r}]", item, entry, container_ids)
            return
        items = [*dict.keys(container), *dict.values(container)] if isinstance(container, dict) else list(container)
        variable.marks.append(len(items))
        if _PLAIN_TYPES.issuperset(map(type, items)):
            variable.marks += items
            return
        variable.objects.append(items)
        variable.marks += map(id, items[:-MAX_SEARCHED_ITEMS])
        for index, item in enumerate(items[-MAX_SEARCHED_ITEMS:]):
            self._add_value(f"{path}[{index}]", item, variable, container_ids)

    def _add_tensor(self, tensor: Tensor, variable: _Variable) -> None:
        variable.marks.append(id(tensor))
        if isinstance(tensor, nn.Parameter) and tensor.requires_grad:
            return
        # A version counter reveals a change in place without a copy of the values.
        version = 0 if tensor.is_inference() else tensor._version
        variable.marks.append(version)
        variable.versions.append((tensor, version))
        variable.has_arrays = True
        if _is_readable(tensor):
            variable.marks += tensor.shape, tensor.dtype, tensor.device
            sample = tensor.detach().view(-1)[:: 1 + tensor.numel() // NUM_SAMPLED_VALUES]
            variable.samples.append(sample.clone(memory_format=torch.contiguous_format).view(torch.uint8))

    def _search(self, path: str, value: Any, owners: tuple[type, ...]) -> None:
        """Add the variables of an object."""
        cls = type(value)
        if cls is FunctionType:
            self._search_function(value, owners)
            return
        if cls is MethodType or cls is functools.partial:
            parts = (value.__self__, value.__func__) if cls is MethodType else (value.func, value.args, value.keywords)
            self._add_variable(f"{path}()", read_names.RESULT, parts, owners)
            return
        if issubclass(cls, type):
            self._search_class(value, owners)
            return
        if issubclass(cls, ModuleType) and not read_names.is_script_scope(vars(value)):
            return

        owners = (*owners, cls)
        attributes = _read_attributes(value)
        if issubclass(cls, nn.Module):
            attributes = self._search_module(path, value, attributes, owners)
        for name, attribute in attributes.items():
            self._add_variable(f"{path}.{name}", f".{name}", attribute, owners)
        self._add_object(cls.__name__, cls, owners)

    def _search_module(
        self, path: str, module: nn.Module, attributes: dict[str, Any], owners: tuple[type, ...]
    ) -> dict[str, Any]:
        """Add a module's tensors, submodules and hooks, and return its other attributes."""
        if self._with_buffers and not attributes.get("track_running_stats"):
            frozen = {name: p for name, p in module._parameters.items() if p is not None and not p.requires_grad}
            for name, tensor in (*module._buffers.items(), *frozen.items()):
                self._add_variable(f"{path}.{name}", f".{name}", tensor, owners).is_buffer = True
        for name, child in module._modules.items():
            self._add_object(f"{path}.{name}", child, owners)
        if hooks := [*module._forward_pre_hooks.values(), *module._forward_hooks.values()]:
            distinct = {id(hook): hook for hook in map(_identify_hook, hooks)}
            self._add_variable(f"{path}.hooks()", read_names.RESULT, list(distinct.values()), owners)

        # Weight normalization and pruning derive `weight` from parameters such as `weight_g` in every pass.
        ignored = _BASE_ATTRIBUTES | {name.rpartition("_")[0] for name in module._parameters}
        return {name: value for name, value in attributes.items() if name not in ignored}

    def _search_class(self, cls: type, owners: tuple[type, ...]) -> None:
        """Add the class attributes of one of the script's classes, and the outer variables of its methods."""
        if not read_names.is_script_class(cls):
            return
        self._script_classes.append(cls)
        for _, method in read_names.list_methods(cls):
            if read_names.is_script_scope(method.__globals__):
                self._add_outer_variables(method, owners)
        for base in filter(read_names.is_script_class, cls.__mro__):
            for name, value in list(vars(base).items()):
                if not (name.startswith("__") or hasattr(type(value), "__get__")):
                    self._add_variable(f"{base.__name__}.{name}", f".{name}", value, owners)

    def _search_function(self, function: FunctionType, owners: tuple[type, ...]) -> None:
        if not _UNSEARCHED_MODULES.match(str(function.__globals__.get("__name__"))):
            self._functions.append(function)
            self._add_outer_variables(function, owners)

    def _add_outer_variables(self, function: FunctionType, owners: tuple[type, ...]) -> None:
        """Add the enclosed variables of a function, and the global ones unless it belongs to a library."""
        code, variables = function.__code__, {}
        if read_names.is_script_scope(function.__globals__):
            names = function.__globals__.keys() & read_names.iter_names(code)
            variables = {name: function.__globals__[name] for name in sorted(names)}
        for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            with suppress(ValueError):  # The variable is not assigned yet.
                variables[name] = cell.cell_contents
        for name, value in variables.items():
            path = f"{name} in {function.__qualname__.rpartition('>.')[2]}"
            while path in self._variables:  # Several closures may come from one function.
                path += "'"
            self._add_variable(path, name, value, owners)

    # --- Comparisons ----------------------------------------------------------------------------------------

    def _iter_script_flows(self) -> Iterator[Flows]:
        yield from (read_names.find_function_flows(function.__code__) for function in self._functions)
        yield from chain.from_iterable(map(read_names.iter_class_flows, self._script_classes))

    def changed_since(self, earlier: ModuleState) -> dict[str, Change]:
        """Return the variables that differ in `earlier`, without the numbers and texts that are only logged."""
        changes = {}
        common_flows: list[Flows] = []
        read_by: dict[tuple[type, ...], set[str]] = {}
        for path, variable in self._variables.items():
            previous = earlier._variables.get(path, _Variable((), ()))
            if not decide(Question.CHANGES_VARIABLE, variable.differs_from(previous)):
                continue
            if variable.owners not in read_by:
                common_flows = common_flows or [*self._iter_script_flows(), *read_names.iter_loop_flows()]
                own_flows = chain.from_iterable(map(read_names.iter_class_flows, set(variable.owners)))
                read_by[variable.owners] = read_names.find_read_names(chain(common_flows, own_flows))
            is_metric = any(base.__module__ == "torchmetrics.metric" for c in variable.owners for base in c.__mro__)
            is_read = not read_by[variable.owners].isdisjoint(variable.names) and not is_metric
            if is_read or variable.has_arrays:
                old = {(id(tensor), version) for tensor, version in previous.versions}
                constant = frozenset(id(t) for t, version in variable.versions if (id(t), version) in old)
                changes[path] = Change(is_read, variable.has_arrays, variable.is_buffer, constant)
        return changes

    def keeps_state(self) -> Answer:
        """Return whether the script's code writes any variable that it reads. This needs no forward pass."""
        all_flows = list(self._iter_script_flows())
        written = set().union(*all_flows) & {name for variable in self._variables.values() for name in variable.names}
        if written & read_names.find_read_names(all_flows) - {read_names.RESULT}:
            return Answer.YES
        return Answer.UNKNOWN if any(variable.has_iterator for variable in self._variables.values()) else Answer.NO

    def tensors_of(self, path: str) -> list[Tensor]:
        return [tensor for tensor, _ in self._variables[path].versions] if path in self._variables else []


def _identify_hook(hook: Any) -> object:
    """Return the code of a library's hook that has no state, because TRL registers one again after each generation."""
    is_stateless = type(hook) is FunctionType and not (hook.__closure__ or read_names.is_script_scope(hook.__globals__))
    return hook.__code__ if is_stateless else hook


def _is_unsearched(cls: type) -> bool:
    is_listed = any(_UNSEARCHED_MODULES.match(str(base.__module__)) for base in cls.__mro__)
    return is_listed and not issubclass(cls, nn.Module)


def _is_readable(tensor: Tensor) -> bool:
    """Return whether a tensor is an ordinary array whose values exist. A stand-in would have to compute them."""
    if type(tensor) not in (Tensor, nn.Parameter) or tensor.layout is not torch.strided or tensor.is_quantized:
        return False
    is_plain = not (tensor.is_meta or tensor.is_nested or tensor.is_conj()) and tensor.is_contiguous()
    return is_plain and 0 < tensor.nbytes <= tensor.untyped_storage().nbytes()


def _read_attributes(value: object) -> dict[str, Any]:
    """Return the entries of an object's dictionary and its slots, without running any of its code."""
    attributes: dict[str, Any] = {}
    with suppress(AttributeError):
        own: Mapping[str, Any] = object.__getattribute__(value, "__dict__")
        attributes.update(item for item in list(own.items()) if not str(item[0]).startswith("__"))
    for base in type(value).__mro__:
        for name, slot in vars(base).items() if "__slots__" in vars(base) else ():
            if isinstance(slot, MemberDescriptorType):
                with suppress(AttributeError):
                    attributes[name] = slot.__get__(value)
    return attributes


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
