"""Describes the objects that a script's variables reach as plain data, with one `Record` for each place.

A restarted script builds its data and its settings by itself. A snapshot therefore holds only the records that differ
from the *baseline*, which each process takes before its first optimizer step. `restorer` puts them back.

The training thread owns these objects.
"""

from __future__ import annotations

import random
import sys
from abc import ABC, abstractmethod
from argparse import Namespace
from collections import ChainMap, defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, MutableMapping, Sequence
from contextlib import suppress
from enum import Enum
from itertools import islice
from pathlib import PurePath
from types import BuiltinFunctionType, FunctionType, MemberDescriptorType, NoneType, SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.amp import GradScaler
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader, Dataset

from loscar._attach.deferred.stand_in import StandIn, is_pending
from loscar._attach.loops.read_names import is_script_class, is_script_scope
from loscar._attach.replay.model_pass import DeferredObject, Metric
from loscar._attach.restarts.arrays import is_array, take_fingerprint, to_plain
from loscar._torch.sharding import is_sharded

Place = tuple[str, ...]
"""The name of a scope, followed by the labels that lead from it to a value, such as `.history` and `[3]`."""

SCALARS = frozenset({NoneType, bool, int, float, str})
CONTAINERS = list, tuple, set, frozenset, deque, dict
STATE_HOLDERS = nn.Module, Optimizer, LRScheduler, Namespace, SimpleNamespace
KEYS, STATE, FACTORY = ".keys()", ".state()", ".default_factory"
"""Labels for the keys of a dictionary, for the state of one of the `STATEFUL` classes, and for a `defaultdict`."""


class View(ABC):
    """A part of a library's object that belongs to the script's state."""

    @abstractmethod
    def read(self) -> Any:
        """Return a new container with the present values."""

    @abstractmethod
    def write(self, state: Any) -> None:
        """Give the object the values in such a container."""


STATEFUL: dict[type, tuple[Callable[[Any], Any], Callable[[Any, Any], object]]] = {
    View: (lambda view: view.read(), lambda view, state: view.write(state)),
    torch.Generator: (torch.Generator.get_state, torch.Generator.set_state),
    random.Random: (random.Random.getstate, random.Random.setstate),
    np.random.RandomState: (np.random.RandomState.get_state, np.random.RandomState.set_state),
    np.random.Generator: (lambda g: g.bit_generator.state, lambda g, state: setattr(g.bit_generator, "state", state)),
    GradScaler: (GradScaler.state_dict, GradScaler.load_state_dict),
    torch.jit.ScriptModule: (lambda module: module.state_dict(), lambda module, state: module.load_state_dict(state)),
}
"""How to read and to write the classes whose attributes do not show their state."""

MODULE_MACHINERY = frozenset(name for name in vars(nn.Module()) if "hook" in name) | {"_compiled_call_impl"}

MAX_DEPTH, MAX_LIBRARY_DEPTH = 100, 4
"""Number of nested objects, and of those among them that belong to libraries, beyond which nothing is described."""

MAX_DESCRIBED_ITEMS, NUM_SAMPLED_ITEMS = 256, 16
"""A larger container counts as data for as long as it keeps its items, and a sample of them stays the same."""

MIN_ADDRESS = 1 << 32
"""An integer key from this value on may be the `id` of an object, which is another one after a restart."""


class Kind(str, Enum):
    """The kinds of records. The comments describe their `data`."""

    VALUE = "value"  # The scalar.
    PATH = "path"  # Its text.
    ARRAY = "array"  # Its fingerprint, its device, and whether it is a leaf that requires a gradient.
    WEIGHTS = "weights"  # The index of the run's tensor that has the same memory, or None for a part of one.
    OBJECT = "object"  # The names of its `fields`, and a container's `items` or their `labels`.
    FOREIGN = "foreign"  # The same for a library's object, whose scalars belong to its process.
    STATEFUL = "stateful"
    ALIAS = "alias"  # The place that describes the same object.
    ADDRESS = "address"  # The place of the object of which it is the `id`.
    OPAQUE = "opaque"  # The name of a function, class or constant, the version of a tensor, or None.
    REBUILT = "rebuilt"  # Data, or something that has not been loaded. A restarted script keeps its own.


class Record(NamedTuple):
    kind: Kind
    cls: str = ""
    data: Any = None


class _Data(NamedTuple):
    """What identifies the items of a large container, in any order."""

    identity: tuple[int, int]
    sample: list[Any]
    records: dict[Place, Record]


class _Address(int):
    __slots__ = ()


def name_class(cls: type) -> str:
    return f"{cls.__module__}.{cls.__qualname__}"


def find_stateful(cls: type) -> tuple[Callable[[Any], Any], Callable[[Any, Any], object]] | None:
    bases = () if cls is random.SystemRandom else cls.__mro__
    return next((STATEFUL[base] for base in bases if base in STATEFUL), None)


def read_fields(value: Any) -> dict[str, Any]:
    """Return the attributes of an object, or the variables of a function's closure, without running their code."""
    fields = {}
    if type(value) is FunctionType:
        for name, cell in zip(value.__code__.co_freevars, value.__closure__ or (), strict=True):
            with suppress(ValueError):  # The variable is not bound yet.
                fields[name] = cell.cell_contents
    if issubclass(type(value), type):
        fields |= vars(value)
    else:
        with suppress(AttributeError, TypeError):
            fields |= object.__getattribute__(value, "__dict__")
        for cls in type(value).__mro__:
            for name, member in vars(cls).items() if "__slots__" in vars(cls) else ():
                with suppress(AttributeError):
                    fields |= {name: member.__get__(value)} if type(member) is MemberDescriptorType else {}
    hidden = MODULE_MACHINERY if issubclass(type(value), nn.Module) else ()
    return {name: field for name, field in fields.items() if is_public(name) and name not in hidden}


def is_public(name: object) -> bool:
    return type(name) is str and not name.startswith(("__", "@"))


class Inventory:
    """The records of everything that the variables of `scopes` reach.

    Args:
        scopes: The variables of each module and running function, by a name that it has after a restart too.
        weights: The tensors that the run averages, which are saved separately.
        excluded: Further objects that are saved separately.
        baseline: The earlier inventory that says which containers are data, or None if this is the baseline.

    Attributes:
        records: The record of each place.
        objects: The value at each place that is no alias. A baseline has none, so that it keeps no tensor alive.
    """

    def __init__(
        self,
        scopes: Mapping[str, Mapping[str, Any]],
        weights: Sequence[Tensor] = (),
        excluded: Iterable[object] = (),
        baseline: Inventory | None = None,
    ) -> None:
        self.records: dict[Place, Record] = {}
        self.objects: dict[Place, Any] = {}
        self._weights = weights
        self._weight_indices = {_locate_memory(tensor): index for index, tensor in enumerate(weights)}
        self._weight_storages = {storage for storage, _, _ in self._weight_indices if storage}
        self._excluded: MutableMapping[int, Any] = dict.fromkeys(map(id, excluded))
        self._baseline = baseline
        self._data: dict[Place, _Data] = {}
        self._places: dict[int, Place] = {}
        self._addresses: list[Place] = []
        for name, variables in scopes.items():
            fields = {key: value for key, value in list(variables.items()) if is_public(key)}
            self.records[name,] = Record(Kind.OBJECT, "", {"fields": list(fields)})
            for key, value in fields.items():
                self._add((name, f".{key}"), value, MAX_LIBRARY_DEPTH, is_data=False)

        for place in self._addresses:
            if (target := self._places.get(self.records[place].data)) is not None:
                self.records[place] = Record(Kind.ADDRESS, "", list(target))
        self._weights, self._places = (), {}
        if baseline is None:
            self.objects.clear()

    def _add(self, place: Place, value: Any, library_depth: int, *, is_data: bool) -> None:
        cls = type(value)
        if cls in SCALARS or cls is _Address:
            self._addresses += [place] * (cls is _Address)
            self.objects[place] = value
            self.records[place] = Record(Kind.VALUE, "", int(value) if cls is _Address else value)
        elif (first := self._places.setdefault(id(value), place)) is not place:
            self.records[place] = Record(Kind.ALIAS, "", list(first))
        else:
            self.objects[place] = value  # This also keeps its `id` from being used again.
            self.records[place] = self._describe(place, value, library_depth, is_data=is_data)

    def _describe(self, place: Place, value: Any, library_depth: int, *, is_data: bool) -> Record:
        cls = type(value)
        if id(value) in self._excluded or cls is DeferredObject or (cls is not Metric and _is_pending(value)):
            return Record(Kind.REBUILT)
        if issubclass(cls, StandIn):
            value = self.objects[place] = value.peek()
        if is_array(value):
            return self._describe_array(value)
        if issubclass(cls, PurePath):
            return Record(Kind.PATH, name_class(cls), str(value))
        if (stateful := find_stateful(cls)) is not None:
            self._add((*place, STATE), stateful[0](value), library_depth, is_data=False)
            return Record(Kind.STATEFUL, name_class(cls))

        kind = _classify(value)
        library_depth -= kind is Kind.FOREIGN
        if kind is Kind.OPAQUE or library_depth < 0 or len(place) > MAX_DEPTH:
            return Record(Kind.OPAQUE, name_class(cls), _name_opaque(value))
        is_data |= issubclass(cls, Dataset)
        is_container = issubclass(cls, CONTAINERS)
        items = self._describe_items(place, value, library_depth, is_data=is_data) if is_container else {}
        if items is None:
            return Record(Kind.REBUILT)
        fields = read_fields(value)
        for name, field in fields.items():
            self._add((*place, f".{name}"), field, library_depth, is_data=is_data)
        has_hooks = issubclass(cls, nn.Module) and bool(value._forward_hooks or value._forward_pre_hooks)
        details = {"name": _name_opaque(value), "has_hooks": has_hooks, "fields": list(fields)}
        return Record(kind, name_class(cls), {key: detail for key, detail in details.items() if detail} | items)

    def _describe_array(self, array: Any) -> Record:
        if not isinstance(array, Tensor):
            return Record(Kind.ARRAY, name_class(type(array)), [take_fingerprint(array), None, False])
        memory = _locate_memory(array)
        if memory[0] in self._weight_storages:
            return Record(Kind.WEIGHTS, "", self._weight_indices.get(memory))
        is_parameter = isinstance(array, nn.Parameter)
        is_trained = (is_parameter or type(array) is Tensor) and array.is_leaf and array.requires_grad
        cls = type(array) if is_sharded(array) else nn.Parameter if is_parameter else Tensor
        details = [take_fingerprint(array), str(to_plain(array).device), is_trained]
        return Record(Kind.ARRAY, name_class(cls), details)

    def _describe_items(self, place: Place, value: Any, depth: int, *, is_data: bool) -> dict[str, Any] | None:
        """Add the items of a container and return its part of the record, or return None if they are data."""
        base = next(base for base in CONTAINERS if issubclass(type(value), base))
        size = base.__len__(value)
        if is_data and size > MAX_DESCRIBED_ITEMS:
            return None
        # An `OrderedDict` has another order than its base class.
        keys = list(value.keys() if base is dict else ())
        items = [dict.get(value, key) for key in keys] if base is dict else list(base.__iter__(value))
        are_scalars = SCALARS.issuperset(map(type, items))
        if size > MAX_DESCRIBED_ITEMS and not are_scalars and self._are_data(place, items):
            return None

        if base is dict:
            keys = [_Address(key) if type(key) is int and key >= MIN_ADDRESS else key for key in keys]
            self._add((*place, KEYS), keys, depth, is_data=False)
        if issubclass(type(value), defaultdict):
            self._add((*place, FACTORY), value.default_factory, depth, is_data=False)
        limit = {"maxlen": value.maxlen} if base is deque else {}
        if are_scalars:
            return {"items": items, **limit}
        names = keys if base is dict and all(type(key) is str for key in keys) else range(len(items))
        labels = [f"[{name!r}]" for name in names]
        for label, item in zip(labels, items, strict=True):
            self._add((*place, label), item, depth, is_data=is_data)
        return {"labels": labels, **limit}

    def _are_data(self, place: Place, items: Collection[Any]) -> bool:
        """Return whether a large container has the items that it had in the baseline, and these seem unchanged."""
        identity = len(items), sum(map(id, items))
        if self._baseline is None:
            sample = list(islice(items, 0, None, len(items) // NUM_SAMPLED_ITEMS))
            self._data[place] = _Data(identity, sample, self._describe_sample(sample))
            return True
        known = self._baseline._data.get(place)
        return known is not None and known.identity == identity and known.records == self._describe_sample(known.sample)

    def _describe_sample(self, sample: list[Any]) -> dict[Place, Record]:
        """Return the records of some items. These may refer to their owner, whose changes are not theirs."""
        inventory = Inventory({}, self._weights)
        inventory._excluded = ChainMap(self._excluded, self._places)
        inventory._add(("",), sample, MAX_LIBRARY_DEPTH, is_data=True)
        return inventory.records


def _is_pending(value: object) -> bool:
    return issubclass(type(value), StandIn) and is_pending(value)  # A proxy would answer `isinstance` by itself.


def _locate_memory(tensor: Tensor) -> tuple[int, int, tuple[int, ...]]:
    """Return the address of a tensor's storage, which is 0 if it has none, and the tensor's offset and shape."""
    if not is_array(tensor):
        return 0, 0, ()
    plain = to_plain(tensor)
    return plain.untyped_storage().data_ptr(), int(plain.storage_offset()), tuple(plain.shape)


def _classify(value: Any) -> Kind:
    """Return whether all attributes of an object are the script's state, only its arrays, or nothing."""
    cls = type(value)
    if cls is FunctionType:
        return Kind.OBJECT if is_script_scope(value.__globals__) else Kind.OPAQUE
    if issubclass(cls, type):
        return Kind.OBJECT if is_script_class(value) else Kind.OPAQUE
    if issubclass(cls, Tensor | DataLoader | Enum | BaseException):
        return Kind.OPAQUE
    if issubclass(cls, CONTAINERS) or issubclass(cls, STATE_HOLDERS) or is_script_class(cls):
        return Kind.OBJECT

    # The restarted script has brought its iterators to the same position, and has opened its own files and threads.
    package = cls.__module__.partition(".")[0]
    if package in sys.stdlib_module_names or package.startswith("loscar") or issubclass(cls, Iterator):
        return Kind.OPAQUE
    if hasattr(cls, "load_state_dict"):
        return Kind.OBJECT
    return Kind.FOREIGN if read_fields(value) else Kind.OPAQUE


def _name_opaque(value: Any) -> str | int | None:
    cls = type(value)
    if issubclass(cls, FunctionType | BuiltinFunctionType | type):
        return f"{value.__module__}.{value.__qualname__}"
    if issubclass(cls, Enum | torch.dtype | torch.device):
        return str(value)
    if not issubclass(cls, Tensor) or nn.parameter.is_lazy(value):
        return None
    return None if value.is_inference() else int(value._version)
