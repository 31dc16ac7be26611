"""Maps dataclasses to the protobuf messages that have the same fields, and back.

So a new field of a message is a line in the dataclass and one in the `.proto` file. Only the messages of every round
are written out, in `mapping`, since that is faster.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import MISSING, Field, fields
from enum import Enum
from functools import partial
from types import NoneType
from typing import Any, TypeVar, get_args, get_origin, get_type_hints

from loscar_core.errors import MalformedMessageError
from loscar_proto._generated import parameter_server_pb2 as pb

T = TypeVar("T")
Converter = Callable[[Any], Any]
_Field = tuple[str, Converter | None, Converter | None, Callable[[], Any] | None]
"""Its name, how it is written and read, and what it is where a message lacks it."""

MAX_COUNTER = 1 << 62
"""Limit of terms, rounds and counts: there is room to count further from any accepted number."""
MAX_ELAPSED_S = 1e10


def check_at_most(number: int, description: str, limit: int = MAX_COUNTER) -> int:
    if number > limit:
        raise MalformedMessageError(f"{description} {number} is beyond {limit}")
    return number


def check_duration(seconds: float, description: str) -> float:
    if not 0 <= seconds <= MAX_ELAPSED_S:
        raise MalformedMessageError(f"{description} of {seconds:g} s")
    return seconds


class DataclassConverter:
    """The mapping.

    Args:
        type_converters: for the types that protobuf has in another form: how they are written, and read.
        field_readers: for fields with limits of their own how they are read: by name, or by class and name.
        message_types: the protobuf messages that are not called like their dataclasses.
    """

    def __init__(
        self,
        type_converters: Mapping[Any, tuple[Converter, Converter]],
        field_readers: Mapping[Any, Converter],
        message_types: Mapping[type, Any],
    ) -> None:
        self._types = type_converters
        self._reads = field_readers
        self._messages = message_types
        self._known: dict[type, tuple[Any, list[_Field]]] = {}

    def to_pb(self, value: Any) -> Any:
        """The protobuf message of a dataclass."""
        message, known = self._fields_of(type(value))
        found = {}
        for name, write, _, _ in known:
            found[name] = getattr(value, name) if write is None else write(getattr(value, name))
        return message(**found)

    def from_pb(self, dataclass_type: type[T], message: Any) -> T:
        """The dataclass of a protobuf message. Raises LoscarError or ValueError for what makes no sense."""
        found = []
        for name, _, read, absent in self._fields_of(dataclass_type)[1]:
            if absent is not None and not message.HasField(name):
                found.append(absent())
            else:
                value = getattr(message, name)
                found.append(value if read is None else read(value))
        return dataclass_type(*found)

    def _fields_of(self, kind: type) -> tuple[Any, list[_Field]]:
        """The protobuf message of a dataclass, and its fields."""
        if kind not in self._known:
            message, hints = self._messages.get(kind) or getattr(pb, kind.__name__), get_type_hints(kind)
            known: list[_Field] = []
            self._known[kind] = message, known
            for field in fields(kind):
                name, hint = field.name, hints[field.name]
                optional = message.DESCRIPTOR.fields_by_name[name].has_presence
                write, read = self._convert(hint, name, optional=optional)
                read = self._reads.get((kind, name)) or self._reads.get(name, read)
                known.append((name, write, read, _default_of(field, hint) if optional else None))
        return self._known[kind]

    def _convert(self, hint: Any, name: str, *, optional: bool = False) -> tuple[Converter | None, Converter | None]:
        """How values of a type are written and read; None for those that are the same in protobuf."""
        if hint in self._types:
            return self._types[hint]
        if NoneType in get_args(hint):
            write, read = self._convert(next(a for a in get_args(hint) if a is not NoneType), name)
            if not optional:  # without an `optional` in the .proto file, the type's zero is None
                return _unless_none(write), lambda value: (read(value) if read else value) if value else None
            return _unless_none(write), read
        if get_origin(hint) is tuple:
            write, read = self._convert(get_args(hint)[0], name)
            return write and partial(map, write), (lambda values: tuple(map(read, values))) if read else tuple
        if hint is float and name.endswith("_s"):
            return None, lambda seconds: check_duration(seconds, name)
        if hint in (int, float, bool, str, bytes):
            return None, None
        if issubclass(hint, Enum):
            return lambda value: value.value, hint
        return self.to_pb, partial(self.from_pb, hint)


def _unless_none(write: Converter | None) -> Converter | None:
    return write and (lambda value: None if value is None else write(value))


def _default_of(field: Field[Any], hint: Any) -> Callable[[], Any] | None:
    if field.default_factory is not MISSING:
        return field.default_factory
    if field.default is not MISSING:
        return lambda: field.default
    return (lambda: None) if NoneType in get_args(hint) else None
