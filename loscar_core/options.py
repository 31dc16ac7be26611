"""Options: fields of the configuration's dataclasses, with their help texts and bounds.

The command line, its help and completion, configuration files and docs/cli.md are made from these fields. A field's
name says its unit: `worker_timeout_s` is a duration, `average_bytes` a size in bytes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import Field, dataclass, field, fields
from typing import Any, TypeVar

from loscar_core.errors import ConfigError

T = TypeVar("T")
_KEY = "option"


@dataclass(frozen=True, slots=True)
class Option:
    """The properties of an option, besides its field's type and default.

    Attributes:
        help: one line.
        metavar: placeholder for the value in the help, such as TIME.
        name: the option's name, if it is not the field's name without its unit.
        minimum, maximum: bounds of a number, both allowed.
        exclusive_minimum: a bound that is not allowed itself.
        allows_auto: the text "auto" is a value, and means None unless the field takes text.
        parse: parses the text; raises ConfigError.
    """

    help: str
    metavar: str | None = None
    name: str = ""
    minimum: float | None = None
    exclusive_minimum: float | None = None
    maximum: float | None = None
    allows_auto: bool = False
    parse: Callable[[str], Any] | None = None

    def allows(self, number: float) -> bool:
        """NaN is never allowed."""
        return (
            number == number
            and (self.minimum is None or number >= self.minimum)
            and (self.exclusive_minimum is None or number > self.exclusive_minimum)
            and (self.maximum is None or number <= self.maximum)
        )

    @property
    def bounds(self) -> str:
        low = (
            f"({self.exclusive_minimum:g}"
            if self.exclusive_minimum is not None
            else "(-∞"
            if self.minimum is None
            else f"[{self.minimum:g}"
        )
        return f"{low}, {self.maximum:g}]" if self.maximum is not None else f"{low}, ∞)"


def option(default: T, help: str, metavar: str | None = None, **more: Any) -> T:
    """A dataclass's field that is an option; see `Option` for the arguments."""
    return field(default=default, metadata={_KEY: Option(help, metavar, **more)})


def iter_options(cls: Any) -> Iterator[tuple[str, Field[Any], Option]]:
    """(name, field, option) of a dataclass's options in their order; names are written with underscores."""
    for each in fields(cls):
        found = each.metadata.get(_KEY)
        if found is not None:
            yield found.name or each.name.removesuffix("_s").removesuffix("_bytes"), each, found


def check_bounds(config: Any) -> None:
    """Raises ConfigError for a number that is outside its option's bounds."""
    for name, each, found in iter_options(config):
        number = getattr(config, each.name)
        if isinstance(number, int | float) and not found.allows(number):
            raise ConfigError(f"{name.replace('_', ' ')} {number} is outside {found.bounds}")
