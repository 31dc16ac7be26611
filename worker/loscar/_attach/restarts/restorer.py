"""Turns the records of an `Inventory` back into values.

Values are written into the restarted script's own objects, because others may refer to these. A missing object is
created without running its code, and only from the classes and functions that the script's variables reach anyway.

The training thread owns these objects.
"""

from __future__ import annotations

import operator
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Collection, Sequence
from contextlib import suppress
from pathlib import Path, PurePath
from types import FunctionType, SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from loscar._attach.restarts.arrays import decode_numpy, try_overwrite
from loscar._attach.restarts.inventory import (
    CONTAINERS,
    FACTORY,
    KEYS,
    STATE,
    Inventory,
    Kind,
    Place,
    Record,
    find_stateful,
    name_class,
    read_fields,
)
from loscar._torch.sharding import is_sharded, local_values

COMMON_CLASSES = *CONTAINERS, OrderedDict, Counter, defaultdict, SimpleNamespace, torch.Size, int, float
PATH_CLASSES = type(Path()), type(PurePath())

MISSING: Any = object()
_RESTORED_IN_PLACE = Kind.ARRAY, Kind.OBJECT, Kind.FOREIGN, Kind.STATEFUL


class UnrestorableError(Exception):
    def __init__(self, place: Place, cls: str) -> None:
        name = "".join(place[1:]).removeprefix(".").replace("._modules", "")
        super().__init__(f"the variable `{name}` of {place[0]} cannot be restored" + f" ({cls})" * bool(cls))


class Restorer:
    """Turns records into values.

    Args:
        records: The state to restore.
        arrays: The values of its arrays, except for those that have not changed since the baseline.
        live: The present state.
    """

    def __init__(
        self,
        records: dict[Place, Record],
        arrays: dict[Place, Tensor],
        live: Inventory,
        weights: Sequence[Tensor],
        device: torch.device,
    ) -> None:
        self._records = records
        self._arrays = arrays
        self._live = live
        self._weights = weights
        self._device = device
        self._values: dict[Place, Any] = {}
        self._live_places: dict[Place, Place | None] = {}
        self._claimed: set[Place] = set()

        # Of a library's object, only the attributes that lead to the script's state are restored.
        is_own = {p for p, r in records.items() if r.kind is Kind.OBJECT and not {"items", "labels"} & r.data.keys()}
        states = {*arrays, *is_own, *(place for place, record in records.items() if record.kind is Kind.STATEFUL)}
        self._leads_to_state = {place[:length] for place in states for length in range(1, len(place) + 1)}

        self._classes: dict[str, type] = {name_class(cls): cls for cls in (*COMMON_CLASSES, *PATH_CLASSES)}
        self._named: dict[str, Any] = dict(self._classes)
        for place, value in live.objects.items():
            record = live.records[place]
            cls = value if issubclass(type(value), type) else type(value)
            self._classes[name_class(cls)] = cls
            # Two functions of the same name may have closed over other objects.
            if isinstance(name := _read_name(record), str) and not (cls is FunctionType and value.__closure__):
                self._named[name] = value

    def list_fields(self, place: Place) -> list[str]:
        record = self._records.get(place)
        return [] if record is None else record.data.get("fields", [])

    def leads_to_array(self, place: Place) -> bool:
        return any(other[: len(place)] == place for other in self._arrays)

    def _locate(self, place: Place) -> Place | None:
        """Return the place of the live object that corresponds to a saved one, or None if there is none."""
        if len(place) == 1:
            return place
        if place not in self._live_places:
            parent = self._locate(place[:-1])
            found = None if parent is None else (*parent, place[-1])
            record = self._live.records.get(found or ())
            if record is not None and record.kind is Kind.ALIAS:
                # The restarted script may have one object where the first had two. It then belongs to the other place.
                found = tuple(record.data)
                is_taken = found in self._records and self._records[found].kind is not Kind.ALIAS
                found = None if is_taken and self._live.records[found].kind in _RESTORED_IN_PLACE else found
            if record is None or found in self._claimed:
                found = None
            elif found is not None and self._live.records[found].kind in _RESTORED_IN_PLACE:
                self._claimed.add(found)
            self._live_places[place] = found
        return self._live_places[place]

    def restore(self, place: Place) -> Any:
        """Return the value for a place, or `MISSING` if the script no longer has it. Raises UnrestorableError."""
        if place not in self._values:
            record = self._records.get(place)
            self._values[place] = MISSING if record is None else self._make_value(place, record)
        return self._values[place]

    def _make_value(self, place: Place, record: Record) -> Any:
        if record.kind is Kind.ALIAS:
            return self.restore(tuple(record.data))
        if record.kind is Kind.ADDRESS:
            return id(self.restore(tuple(record.data)))
        live_place = self._locate(place) or ()
        live, live_record = self._live.objects.get(live_place, MISSING), self._live.records.get(live_place)
        is_same_class = live_record is not None and live_record[:2] == record[:2]

        match record.kind:
            case Kind.VALUE:
                return live if type(live) is type(record.data) and live == record.data else record.data
            case Kind.REBUILT if live is not MISSING:
                return live
            case Kind.ARRAY if place in self._arrays:
                return self._make_array(place, record, live if is_same_class else None)
            case Kind.PATH | Kind.ARRAY | Kind.WEIGHTS | Kind.OPAQUE if live_record == record:
                return live
            case Kind.PATH if issubclass(self._classes.get(record.cls, object), PurePath):
                return self._classes[record.cls](record.data)
            case Kind.WEIGHTS if record.data is not None:
                return self._weights[record.data].detach()
            case Kind.OPAQUE if record.data in self._named:
                return self._named[record.data]
            case Kind.STATEFUL if is_same_class and (stateful := find_stateful(type(live))) is not None:
                stateful[1](live, self.restore((*place, STATE)))
                return live
            case Kind.OBJECT | Kind.FOREIGN:
                is_same = is_same_class and live_record is not None and _read_name(live_record) == _read_name(record)
                return self._make_object(place, record, live if is_same else MISSING)
        raise UnrestorableError(place, record.cls)

    def _make_array(self, place: Place, record: Record, live: Any) -> Any:
        saved, (_, device_name, is_trained) = self._arrays[place], record.data
        if device_name is None:
            array = decode_numpy(saved)
            if record.cls != name_class(np.ndarray):
                return array.tobytes() if record.cls == name_class(bytes) else array[()]
            return live if try_overwrite(live, array) else array

        if try_overwrite(live, saved):
            return live
        if record.cls not in (name_class(Tensor), name_class(nn.Parameter)):
            return self._make_shard(place, record, saved)
        device = torch.device(device_name)
        tensor = saved.to(device if device.type in ("cpu", self._device.type) else self._device)
        is_parameter = record.cls == name_class(nn.Parameter)
        return nn.Parameter(tensor, is_trained) if is_parameter else tensor.requires_grad_(is_trained)

    def _make_shard(self, place: Place, record: Record, saved: Tensor) -> Tensor:
        """Return a sharded tensor, as in a copy of the model, that is divided like a parameter of the same shape."""
        full_shape = record.data[0][0]
        shards = (tensor for tensor in self._weights if is_sharded(tensor) and list(tensor.shape) == full_shape)
        if (template := next(shards, None)) is None or local_values(template).shape != saved.shape:
            raise UnrestorableError(place, record.cls)
        tensor = torch.empty_like(template.detach(), dtype=saved.dtype)
        local_values(tensor).copy_(saved)
        return tensor

    def _make_object(self, place: Place, record: Record, live: Any) -> Any:
        """Fill the object `live`, or a new one if that is missing."""
        if live is MISSING and "name" in record.data:
            if record.data["name"] not in self._named:
                raise UnrestorableError(place, record.cls)
            return self._named[record.data["name"]]
        cls = self._classes.get(record.cls) if live is MISSING else type(live)
        if cls is None:
            raise UnrestorableError(place, record.cls)
        if issubclass(cls, tuple | frozenset):
            items = self._restore_items(place, record)
            if live is not MISSING and _are_identical(live, items):
                return live
            base: Any = tuple if issubclass(cls, tuple) else frozenset
            return cls(items) if cls is torch.Size or hasattr(cls, "n_fields") else base.__new__(cls, items)

        value = self._values[place] = self._create(place, record, cls) if live is MISSING else live
        try:
            is_partial = record.kind is Kind.FOREIGN and live is not MISSING
            fields = read_fields(value)
            for name in self.list_fields(place):
                if not is_partial or (*place, f".{name}") in self._leads_to_state:
                    field = self.restore((*place, f".{name}"))
                    if field is not MISSING and field is not fields.get(name, MISSING):
                        _write_field(value, name, field)
            if issubclass(cls, CONTAINERS):
                self._fill(place, record, value)
        except UnrestorableError:
            del self._values[place]
            raise
        return value

    def _create(self, place: Place, record: Record, cls: Any) -> Any:
        """Return an empty instance of `cls`, unless it has a native state, or code that its creation would run."""
        base: Any = next(base for base in cls.__mro__ if base.__module__ in ("builtins", "collections", "types"))
        if record.data.get("has_hooks") or hasattr(cls, "__del__"):
            raise UnrestorableError(place, record.cls)
        try:
            value = base.__new__(cls)
        except TypeError:
            raise UnrestorableError(place, record.cls) from None
        if issubclass(cls, nn.Module):
            nn.Module.__init__(value)
        elif issubclass(cls, deque):
            deque.__init__(value, (), record.data["maxlen"])
        elif issubclass(cls, defaultdict):
            value.default_factory = self.restore((*place, FACTORY))
        return value

    def _restore_items(self, place: Place, record: Record) -> list[Any]:
        if "items" in record.data:
            return list(record.data["items"])
        items = [self.restore((*place, label)) for label in record.data["labels"]]
        if any(item is MISSING for item in items):
            raise UnrestorableError(place, record.cls)
        return items

    def _fill(self, place: Place, record: Record, container: Any) -> None:
        """Give a container its items through the methods of its base class, which a subclass may have disabled."""
        items = self._restore_items(place, record)
        base: Any = next(base for base in (OrderedDict, *CONTAINERS) if isinstance(container, base))
        keys = list(self.restore((*place, KEYS))) if issubclass(base, dict) else []
        present = [*base.keys(container), *base.values(container)] if issubclass(base, dict) else list(container)
        if _are_identical(present, keys + items):
            return
        base.clear(container)
        if issubclass(base, dict):
            for key, item in zip(keys, items, strict=True):
                base.__setitem__(container, key, item)
        else:
            (set.update if base is set else base.extend)(container, items)


def _are_identical(first: Collection[object], second: Collection[object]) -> bool:
    return len(first) == len(second) and all(map(operator.is_, first, second))


def _read_name(record: Record) -> object:
    """Return the name of a function, a class or a constant, and otherwise something that is no text."""
    return record.data.get("name") if isinstance(record.data, dict) else record.kind is Kind.OPAQUE and record.data


def _write_field(owner: Any, name: str, value: object) -> None:
    """Set an attribute or a variable of a closure without running the owner's code, if it can be changed at all."""
    if type(owner) is FunctionType and name in owner.__code__.co_freevars:
        (owner.__closure__ or ())[owner.__code__.co_freevars.index(name)].cell_contents = value
    elif isinstance(owner, type):
        type.__setattr__(owner, name, value)
    elif name in getattr(owner, "__dict__", ()) or not hasattr(type(owner), name):
        vars(owner)[name] = value
    else:
        with suppress(AttributeError):
            object.__setattr__(owner, name, value)
