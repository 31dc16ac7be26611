"""The base of all training methods: the settings that a method needs, and how a worker merges an average.

Server, wire and state machines know nothing about methods: they average what workers send. A method says which settings
it needs (density, selection, pace) and turns a delayed average into new live values. Its options are a dataclass. The
command line and the run's configuration write them as NAME:KEY=VALUE,KEY=VALUE.
"""

from __future__ import annotations

import typing
from collections.abc import Collection, Mapping
from dataclasses import MISSING, dataclass, fields
from enum import Enum, EnumType
from types import MappingProxyType, NoneType, UnionType
from typing import Any, ClassVar
from urllib.parse import quote, unquote

from loscar_core.compression.codecs import Floats
from loscar_core.errors import ConfigError
from loscar_core.methods.merge import Merge, MergeKind
from loscar_core.selection.selectors import TOP_K_SELECTIONS, SelectionKind


def frozen_dict(**values: Any) -> Mapping[str, Any]:
    """An immutable mapping of settings."""
    return MappingProxyType(values)


EMPTY_MAPPING = frozen_dict()

_BOOLEANS = {"true": True, "yes": True, "on": True, "1": True, "false": False, "no": False, "off": False, "0": False}


@dataclass(frozen=True, slots=True)
class MergeInput:
    """An average that has arrived, on the round's selection; arrays are K float32, and read-only but for one.

    Attributes:
        anchor: a, the consensus before the round.
        new_anchor: a_new, the consensus after it. Nobody else needs the array: a method may change it.
        sent: δ̂, this worker's contribution to the average, or None if it is not in it. The worker was at y = a + δ̂.
        fully_included: its whole contribution is in.
        fraction: K/d, the share of the coordinates in the selection, in (0, 1].
        progress: the share of the run that is over, in 0..1; 0 if the end is not known.
    """

    anchor: Floats
    new_anchor: Floats
    sent: Floats | None
    fully_included: bool = True
    fraction: float = 1.0
    progress: float = 0.0


@dataclass(frozen=True)
class Method:
    """One training method; subclasses are frozen dataclasses whose fields are its options.

    Class attributes:
        name: on the command line; that of a class outside this package is package.module:Class.
        summary: one line for the documentation of a built-in one.
        source: where it is published.
        fixed: settings of `RunConfig` that the user cannot change.
        defaults: settings that the user can change.
        ignores_catch_up: only rounds and a worker's own steps move it, not catch-ups or recoveries.
        requires_shared_selection: why all workers must select the same coordinates; empty if they need not.
        elementwise: `merge` may be called for a few coordinates at a time, which saves memory. Not inherited.
        option_aliases: fields by option names that Python reserves (`lambda`).
    """

    name: ClassVar[str]
    summary: ClassVar[str]
    source: ClassVar[str]
    fixed: ClassVar[Mapping[str, Any]] = EMPTY_MAPPING
    defaults: ClassVar[Mapping[str, Any]] = EMPTY_MAPPING
    ignores_catch_up: ClassVar[bool] = False
    requires_shared_selection: ClassVar[str] = ""
    elementwise: ClassVar[bool] = False
    option_aliases: ClassVar[Mapping[str, str]] = EMPTY_MAPPING

    def __init_subclass__(cls) -> None:
        cls.elementwise = vars(cls).get("elementwise", False)
        if not cls.__module__.startswith(__package__):
            cls.name = f"{cls.__module__}:{cls.__qualname__}"

    def merge(self, merge_input: MergeInput) -> Merge | None:
        """What the average does to the live values: a pure function. None leaves them as they are."""
        raise NotImplementedError

    @property
    def requires_run_length(self) -> bool:
        """Whether it needs to know when the run ends."""
        return False

    @property
    def uses_merge(self) -> bool:
        """Whether `--merge` is one of its settings."""
        return False

    def with_merge(self, kind: MergeKind) -> Method:
        """The method with the run's `--merge`."""
        return self

    def required_config(self) -> Mapping[str, Any]:
        """All fixed settings, including those that follow from its options."""
        return self.fixed

    @classmethod
    def options(cls) -> dict[str, tuple[str, type, Any]]:
        """Its options by their names on the command line: (field, type, default)."""
        hints = typing.get_type_hints(cls)
        back = {field: spelled for spelled, field in cls.option_aliases.items()}
        own = (f for f in fields(cls) if f.default is not MISSING and f.metadata.get("option", True))
        return {back.get(f.name, f.name): (f.name, hints[f.name], f.default) for f in own}

    def settings(self) -> dict[str, Any]:
        """Its options and their values, by their names on the command line."""
        return {spelled: getattr(self, field) for spelled, (field, _, _) in self.options().items()}

    def to_spec(self) -> str:
        """The method as on the command line, with all options; `parse_method` reads it."""
        return self.name + "".join(
            f"{',' if i else ':'}{key}={_format_value(value)}" for i, (key, value) in enumerate(self.settings().items())
        )


def parse_options(method_class: type[Method], text: str) -> Method:
    """A method from the KEY=VALUE,… after its name. Raises ConfigError naming what is wrong."""
    known = method_class.options()
    given: dict[str, Any] = {}
    for piece in filter(None, (p.strip() for p in text.split(","))):
        key, equals, value = piece.partition("=")
        if not equals or key.strip() not in known:
            options = ", ".join(f"{name}={_shown(default)}" for name, (_, _, default) in known.items())
            raise ConfigError(
                f"method {method_class.name}: {piece!r} is not one of its options: {options or 'it has none'}"
            )
        field, type_, _ = known[key.strip()]
        if field in given:
            raise ConfigError(f"method {method_class.name}: {key.strip()} is given twice")
        try:
            given[field] = _parse_value(type_, value.strip())
        except ValueError as error:
            raise ConfigError(f"method {method_class.name}: {key.strip()}={value.strip()} {error}") from None
    return method_class(**given)


def _format_value(value: Any) -> str:
    """Return an option's value as text that `_parse_value` reads back unchanged."""
    if value is None or isinstance(value, bool):
        return str(value).lower()
    text = quote(str(_shown(value)), safe="/:+=@")  # Commas separate options, and spaces are stripped.
    looks_like_none = isinstance(value, str) and not isinstance(value, Enum) and text.lower() == "none"
    return f"%{ord(text[0]):X}{text[1:]}" if looks_like_none else text


def _parse_value(annotation: Any, text: str) -> Any:
    """Parse an option of type bool, int, float, str, an enum or a `Literal`, each optionally with `| None`.

    Raises:
        ValueError: The text is not such a value. The message continues the sentence "KEY=TEXT …".
    """
    arguments = typing.get_args(annotation)
    if typing.get_origin(annotation) in (UnionType, typing.Union) and NoneType in arguments and len(arguments) == 2:
        [required] = (argument for argument in arguments if argument is not NoneType)
        return None if text.lower() == "none" else _parse_value(required, text)
    if annotation is bool:
        if text.lower() not in _BOOLEANS:
            raise ValueError("is not true or false")
        return _BOOLEANS[text.lower()]
    is_literal = typing.get_origin(annotation) is typing.Literal
    if is_literal or isinstance(annotation, EnumType):
        choices = {unquote(_format_value(choice)): choice for choice in (arguments if is_literal else annotation)}
        if unquote(text) not in choices:
            raise ValueError(f"is not one of {', '.join(choices)}")
        return choices[unquote(text)]
    if annotation not in (int, float, str):
        raise ValueError(f"has the type {annotation}, but options must be bool, int, float, str, an enum or a Literal")
    try:
        return annotation(unquote(text))
    except ValueError:
        raise ValueError("is not an integer" if annotation is int else "is not a number") from None


def _shown(value: Any) -> Any:
    return value.value if isinstance(value, Enum) else value


def apply_method_config(method: Method, values: Mapping[str, Any], user_specified: Collection[str]) -> dict[str, Any]:
    """A run's settings, adapted to the method.

    Args:
        values: settings of `RunConfig`.
        user_specified: names of the settings that the user chose; the others are defaults.

    Raises:
        ConfigError: the user chose another value for a fixed setting, or the method needs to know the run's end.
    """
    settled = {**values, **{name: value for name, value in method.defaults.items() if name not in user_specified}}
    for name, value in method.required_config().items():
        if name in user_specified and values[name] != value:
            option, shown = name.replace("_", "-"), "auto" if values[name] is None else _shown(values[name])
            raise ConfigError(f"--{option} {shown} is not {method.name}, which has {_shown(value)}: leave it out")
        settled[name] = value
    if "merge" in user_specified and not method.uses_merge:
        raise ConfigError(f"--merge is a setting of --method loscar: {method.name} has a merge of its own")
    if method.requires_run_length and all(settled.get(name) is None for name in ("rounds", "duration_s", "max_steps")):
        raise ConfigError(f"method {method.name} needs to know the run's end: give --rounds, --duration or --max-steps")
    require_selection(method, settled.get("selection"))
    return settled


def require_selection(method: Method, selection: SelectionKind | None) -> None:
    """Raises ConfigError if the method does not work with this selection."""
    if selection in TOP_K_SELECTIONS and method.requires_shared_selection:
        raise ConfigError(
            f"--selection {selection.value} is not for method {method.name}, which {method.requires_shared_selection}"
        )
