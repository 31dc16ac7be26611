"""Converts between dataclasses and protobuf messages that have the same field names.

Adding a field to a message therefore takes one line in the dataclass and one in the .proto file. Only the messages that
are sent in every round have hand-written converters, in `loscar_proto.convert.messages`, for speed.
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
_FieldMapping = tuple[str, Converter | None, Converter | None, Callable[[], Any] | None]
"""A field's name, its converters to and from protobuf, and a factory for its value if a message omits it."""

MAX_COUNTER = 1 << 62
"""Upper bound on received terms, rounds and counts. It leaves headroom to increment them within 64 bits."""
MAX_ELAPSED_S = 1e10


def check_at_most(number: int, description: str, limit: int = MAX_COUNTER) -> int:
    """Return `number`, or raise `MalformedMessageError` if it exceeds `limit`. `description` names the value."""
    if number > limit:
        raise MalformedMessageError(f"{description} must be at most {limit}, got {number}")
    return number


def check_duration(seconds: float, description: str) -> float:
    """Return `seconds`, or raise `MalformedMessageError` if it is negative, NaN or implausibly large."""
    if not 0 <= seconds <= MAX_ELAPSED_S:
        raise MalformedMessageError(f"{description} must be between 0 and {MAX_ELAPSED_S:g} s, got {seconds:g}")
    return seconds


class DataclassConverter:
    """Converts dataclasses to and from protobuf messages, guided by their type hints.

    Args:
        type_converters: Pair of functions (to protobuf, from protobuf) for each type that needs a special conversion.
        field_readers: Validating functions that replace the default conversion from protobuf, keyed by field name or by
            (dataclass, field name).
        message_types: Protobuf class for each dataclass whose message has a different name.
    """

    def __init__(
        self,
        type_converters: Mapping[Any, tuple[Converter, Converter]],
        field_readers: Mapping[Any, Converter],
        message_types: Mapping[type, Any],
    ) -> None:
        self._type_converters = type_converters
        self._field_readers = field_readers
        self._message_types = message_types
        self._mappings: dict[type, tuple[Any, list[_FieldMapping]]] = {}

    def to_pb(self, value: Any) -> Any:
        """Return the protobuf message for a dataclass instance."""
        message_type, field_mappings = self._get_mapping(type(value))
        values = {}
        for name, write, _, _ in field_mappings:
            values[name] = getattr(value, name) if write is None else write(getattr(value, name))
        return message_type(**values)

    def from_pb(self, dataclass_type: type[T], message: Any) -> T:
        """Build a dataclass from a protobuf message. Raises `LoscarError` or `ValueError` for invalid values."""
        values = []
        for name, _, read, make_default in self._get_mapping(dataclass_type)[1]:
            if make_default is not None and not message.HasField(name):
                values.append(make_default())
            else:
                value = getattr(message, name)
                values.append(value if read is None else read(value))
        return dataclass_type(*values)

    def _get_mapping(self, cls: type) -> tuple[Any, list[_FieldMapping]]:
        """Return the protobuf class and the field mappings of a dataclass, computing them on first use."""
        if cls not in self._mappings:
            message_type = self._message_types.get(cls) or getattr(pb, cls.__name__)
            hints = get_type_hints(cls)
            field_mappings: list[_FieldMapping] = []
            for field in fields(cls):
                name = field.name
                hint = hints[name]
                optional = message_type.DESCRIPTOR.fields_by_name[name].has_presence
                write, read = self._make_converters(hint, name, optional=optional)
                read = self._field_readers.get((cls, name)) or self._field_readers.get(name, read)
                field_mappings.append((name, write, read, _default_factory(field, hint) if optional else None))
            self._mappings[cls] = message_type, field_mappings  # Other threads must not see a partial list.
        return self._mappings[cls]

    def _make_converters(
        self, hint: Any, name: str, *, optional: bool = False
    ) -> tuple[Converter | None, Converter | None]:
        """Return the functions that convert a type to and from protobuf. None means that no conversion is needed."""
        if hint in self._type_converters:
            return self._type_converters[hint]

        # Optional values and tuples use the converters of the type that they contain.
        if NoneType in get_args(hint):
            write, read = self._make_converters(next(arg for arg in get_args(hint) if arg is not NoneType), name)
            if not optional:  # The .proto field has no presence, so its zero value stands for None.
                return _skip_none(write), lambda value: (read(value) if read else value) if value else None
            return _skip_none(write), read
        if get_origin(hint) is tuple:
            write, read = self._make_converters(get_args(hint)[0], name)
            return write and partial(map, write), (lambda values: tuple(map(read, values))) if read else tuple

        if hint is float and name.endswith("_s"):
            return None, lambda seconds: check_duration(seconds, name)
        if hint in (int, float, bool, str, bytes):
            return None, None
        if issubclass(hint, Enum):
            return lambda value: value.value, hint
        return self.to_pb, partial(self.from_pb, hint)


def _skip_none(write: Converter | None) -> Converter | None:
    return write and (lambda value: None if value is None else write(value))


def _default_factory(field: Field[Any], hint: Any) -> Callable[[], Any] | None:
    if field.default_factory is not MISSING:
        return field.default_factory
    if field.default is not MISSING:
        return lambda: field.default
    return (lambda: None) if NoneType in get_args(hint) else None
