"""Declares command-line options as dataclass fields with help texts and bounds.

The command line, its completion, its variables and its reference are generated from these fields. The suffix of a
field's name gives its unit: `_s` is a duration in seconds, and `_bytes` is a size.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import Field, dataclass, field, fields
from enum import Enum
from typing import Any, TypeVar

from loscar_core.errors import ConfigError

DEFAULT_PORT = 50051
DEFAULT_SERVER = f"127.0.0.1:{DEFAULT_PORT}"
"""Address on which a server listens, and to which clients connect, unless another one is given."""

T = TypeVar("T")
_KEY = "option"


@dataclass(frozen=True, slots=True)
class Option:
    """The properties of an option other than the type and the default of its field.

    Attributes:
        help: One-line help text.
        metavar: Placeholder for the value in the help, such as TIME.
        name: Name of the option. If empty, it is the field's name without the unit suffix.
        minimum: Inclusive lower bound.
        exclusive_minimum: Exclusive lower bound.
        maximum: Inclusive upper bound.
        allows_auto: Whether "auto" is accepted. It is stored as None, unless the field is a string.
        choices: The members of an enum that the command line accepts. If empty, it accepts all of them.
        parse: Custom parser for the option's text, which raises ConfigError if the text is invalid.
    """

    help: str
    metavar: str | None = None
    name: str = ""
    minimum: float = -math.inf
    exclusive_minimum: float = -math.inf
    maximum: float = math.inf
    allows_auto: bool = False
    choices: tuple[Enum, ...] = ()
    parse: Callable[[str], Any] | None = None

    def allows(self, number: float) -> bool:
        """Return whether `number` is within the bounds. NaN never is."""
        return self.minimum <= number <= self.maximum and number > self.exclusive_minimum

    @property
    def bounds(self) -> str:
        """The bounds in interval notation, such as `(0, 1]`."""
        low = f"[{self.minimum:g}" if self.minimum > self.exclusive_minimum else f"({self.exclusive_minimum:g}"
        high = f"{self.maximum:g}]" if self.maximum < math.inf else "inf)"
        return f"{low}, {high}".replace("inf", "∞")


def option(default: T, help: str, metavar: str | None = None, **kwargs: Any) -> T:
    """Return a dataclass field that is also an option. Further keyword arguments are passed to `Option`."""
    return field(default=default, metadata={_KEY: Option(help, metavar, **kwargs)})


def iter_options(cls: Any) -> Iterator[tuple[str, Field[Any], Option]]:
    """Yield (name, field, option) for each option of a dataclass, in field order. Names have underscores."""
    for dataclass_field in fields(cls):
        declared = dataclass_field.metadata.get(_KEY)
        if declared is not None:
            name = declared.name or dataclass_field.name.removesuffix("_s").removesuffix("_bytes")
            yield name, dataclass_field, declared


def check_bounds(config: Any) -> None:
    """Raise ConfigError if a numeric option of the dataclass instance `config` is out of bounds."""
    for name, dataclass_field, declared in iter_options(config):
        number = getattr(config, dataclass_field.name)
        if isinstance(number, int | float) and not declared.allows(number):
            raise ConfigError(f"{name.replace('_', ' ')} must be in {declared.bounds}, got {number}")
