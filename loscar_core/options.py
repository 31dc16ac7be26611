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
        value: placeholder for the value in the help, such as TIME.
        name: the option's name, if it is not the field's name without its unit.
        least, most: bounds of a number, both allowed.
        above: a bound that is not allowed itself.
        auto: the text "auto" is a value, and means None unless the field takes text.
        parse: parses the text; raises ConfigError.
    """

    help: str
    value: str | None = None
    name: str = ""
    least: float | None = None
    above: float | None = None
    most: float | None = None
    auto: bool = False
    parse: Callable[[str], Any] | None = None

    def allows(self, number: float) -> bool:
        """NaN is never allowed."""
        return (
            number == number
            and (self.least is None or number >= self.least)
            and (self.above is None or number > self.above)
            and (self.most is None or number <= self.most)
        )

    @property
    def bounds(self) -> str:
        low = f"({self.above:g}" if self.above is not None else "(-∞" if self.least is None else f"[{self.least:g}"
        return f"{low}, {self.most:g}]" if self.most is not None else f"{low}, ∞)"


def option(default: T, help: str, value: str | None = None, **more: Any) -> T:
    """A dataclass's field that is an option; see `Option` for the arguments."""
    return field(default=default, metadata={_KEY: Option(help, value, **more)})


def options_of(kind: Any) -> Iterator[tuple[str, Field[Any], Option]]:
    """(name, field, option) of a dataclass's options in their order; names are written with underscores."""
    for each in fields(kind):
        found = each.metadata.get(_KEY)
        if found is not None:
            yield found.name or each.name.removesuffix("_s").removesuffix("_bytes"), each, found


def check_bounds(config: Any) -> None:
    """Raises ConfigError for a number that is outside its option's bounds."""
    for name, each, found in options_of(config):
        number = getattr(config, each.name)
        if isinstance(number, int | float) and not found.allows(number):
            raise ConfigError(f"{name.replace('_', ' ')} {number} is outside {found.bounds}")
