"""The base class of training methods.

The server and the protocol know nothing about methods; they only aggregate what the workers send. A method declares the
run settings that it needs, and defines how a worker merges a delayed aggregate into its local parameters. Its options
are dataclass fields, which the command line and the run's configuration write as `NAME:KEY=VALUE,KEY=VALUE`.
"""

from __future__ import annotations

import typing
from collections.abc import Collection, Mapping
from dataclasses import MISSING, dataclass, fields
from enum import Enum, EnumMeta
from types import NoneType, UnionType
from typing import Any, ClassVar, NamedTuple
from urllib.parse import quote, unquote

import numpy as np

from loscar_core.backports import StrEnum
from loscar_core.compression.codecs import Floats
from loscar_core.errors import ConfigError
from loscar_core.selection.selectors import SelectionKind

_BOOLEANS = {"true": True, "yes": True, "on": True, "1": True, "false": False, "no": False, "off": False, "0": False}


class Aggregation(StrEnum):
    """How the server combines the workers' updates in a round: as a plain mean, or as a weighted and rescaled mean."""

    ADAPTIVE = "adaptive"
    """A mean that is weighted by the workers' recent work, so that slow workers do not dilute the progress."""
    EQUAL = "equal"
    """The same rule with equal weights, for workers that hold different data."""
    MEAN = "mean"
    """The plain mean of the LOSCAR-SGD paper."""


class OuterStepMode(StrEnum):
    """Whether the server applies the outer step to the aggregates, wherever the other settings allow it."""

    AUTO = "auto"
    OFF = "off"


@dataclass(frozen=True, slots=True)
class MergeInput:
    """The result of one round as one worker sees it; the argument of `Method.merge`.

    All arrays are float32 of shape (K,), where K is the number of coordinates that the round selected. When it
    contributed, the worker was at y = `replica + sent`, and `new_replica` is the average m̄ of LOSCAR-SGD (arXiv
    2605.20866).

    Args:
        replica: The global model before the round. Read-only.
        new_replica: The global model after the round. A method may overwrite this array and return it in its `Merge`.
        sent: The update that this worker contributed, after quantization. Read-only. It is zero in parts that arrived
            too late, and None if the aggregate contains nothing from this worker.
        fully_included: Whether the aggregate contains all parts of this worker's contribution.
        fraction: Fraction of the model's parameters that the round selected, in (0, 1].
        progress: Completed fraction of the run, in [0, 1]; 0 if the run has no known end.

    Example:
        >>> import numpy as np
        >>> from loscar.methods import MergeInput
        >>> update = MergeInput(replica=np.float32([1, 1]), new_replica=np.float32([2, 3]), sent=np.float32([2, 0]))
        >>> (update.new_replica - (update.replica + update.sent)).tolist()  # From this worker to the average.
        [-1.0, 2.0]
    """

    replica: Floats
    new_replica: Floats
    sent: Floats | None
    fully_included: bool = True
    fraction: float = 1.0
    progress: float = 0.0


@dataclass(frozen=True, slots=True)
class Merge:
    """The change that a round makes to a worker's parameters z: `z ← keep * z + values`, on the selected coordinates.

    The delay-corrected merge of LOSCAR-SGD (arXiv 2605.20866) is `Merge(new_replica - replica - sent)`. Overwriting the
    parameters with the average is `Merge(new_replica, keep=0.0)`.

    Args:
        values: Values to add, float32 of shape (K,), like the arrays of the `MergeInput`.
        keep: Factor for the current parameters. 1 keeps the steps taken while the round was in flight; 0 discards them.
        distance: Estimated Euclidean distance between this worker and the average after the merge, over the whole
            model. It is only reported, and is meant for methods that keep the workers apart.

    Example:
        >>> import numpy as np
        >>> from loscar.methods import Merge
        >>> Merge(np.float32([1, 2]), keep=0.5)(np.float32([4, 4])).tolist()
        [3.0, 4.0]
    """

    values: Floats
    keep: float = 1.0
    distance: float | None = None

    def __call__(self, live: Floats) -> Floats:
        """Return `keep * live + values` as a new array.

        Args:
            live: The worker's current parameters on the selected coordinates, float32 of shape (K,).

        Raises:
            ValueError: If the shapes of `live` and `values` cannot be broadcast together.
        """
        merged: Floats = live * np.float32(self.keep) + self.values
        return merged


class MethodOption(NamedTuple):
    """An option of a method: the name, type and default of its dataclass field."""

    field: str
    annotation: Any
    default: Any


@dataclass(frozen=True)
class Method:
    """Base class of training methods. A method defines how a worker merges the aggregate of a round.

    A subclass is a frozen dataclass that overrides `merge`. Its fields with defaults are its options, as in `--method
    package.module:Class:KEY=VALUE`. They may be `bool`, `int`, `float`, `str`, an enum or a `Literal`, each optionally
    with `| None`. The server imports the subclass too, so its module should not import PyTorch.

    Attributes:
        name: Name on the command line. It is set to `package.module:Class` for a custom method.
        fixed: Run settings that the user cannot change, such as `{"overlap_steps": 0}`.
        defaults: Run settings that apply unless the user gives them, such as `{"density": 1.0}`.
        has_merge_setting: Whether `--merge` selects the merge. This is only for the built-in forms of LOSCAR-SGD.
        syncs_explicitly: If True, a worker contributes only when its loop calls `Session.sync`, and to the final round.
        ignores_catch_up: If True, a worker that catches up on missed rounds leaves its local parameters unchanged.
        requires_shared_selection: The reason why all workers must select the same coordinates, which rules out top-k
            selection; empty if they need not. It continues the sentence "method NAME, which …".
        option_aliases: Field name for each option whose name is a Python keyword, such as `{"lambda": "push"}`.

    Raises:
        ConfigError: A subclass should raise it from `__post_init__` if an option is invalid.

    Example:
        Elastic averaging (after arXiv 1412.6651) pulls each worker part of the way to the average:

        >>> from dataclasses import dataclass
        >>> import numpy as np
        >>> from loscar.methods import Merge, MergeInput, Method
        >>> @dataclass(frozen=True)
        ... class Elastic(Method):
        ...     defaults = {"density": 1.0}
        ...     pull: float = 0.5
        ...
        ...     def merge(self, update):
        ...         if update.sent is None:
        ...             return None
        ...         return Merge(self.pull * (update.new_replica - update.replica - update.sent))
        >>> update = MergeInput(replica=np.float32([0]), new_replica=np.float32([1]), sent=np.float32([3]))
        >>> Elastic().merge(update)(np.float32([3])).tolist()
        [2.0]
    """

    name: ClassVar[str]
    fixed: ClassVar[Mapping[str, Any]] = {}
    defaults: ClassVar[Mapping[str, Any]] = {}
    has_merge_setting: ClassVar[bool] = False
    syncs_explicitly: ClassVar[bool] = False
    ignores_catch_up: ClassVar[bool] = False
    requires_shared_selection: ClassVar[str] = ""
    option_aliases: ClassVar[Mapping[str, str]] = {}

    def __init_subclass__(cls, built_in_name: str = "") -> None:
        # Workers import a custom method by its name.
        cls.name = built_in_name or f"{cls.__module__}:{cls.__qualname__}"

    def merge(self, merge_input: MergeInput) -> Merge | None:
        """Return how the result of a round changes this worker's parameters.

        This runs on a background thread while training continues, so it must be a pure function of its argument.

        Args:
            merge_input: The global model before and after the round, and this worker's contribution.

        Returns:
            The change on the round's coordinates, or None to leave the parameters as they are.

        Raises:
            NotImplementedError: If the subclass does not override this method.
        """
        raise NotImplementedError

    @property
    def requires_run_length(self) -> bool:
        """Whether the method needs the completed fraction of the run, so that the run must have a known end."""
        return False

    def check_selection(self, selection: SelectionKind | None) -> None:
        """Check that the method can train with a selection.

        Args:
            selection: The value of `--selection`, or None for auto.

        Raises:
            ConfigError: If the method rules the selection out.
        """
        if selection is SelectionKind.TOPK and self.requires_shared_selection:
            raise ConfigError(f"--selection topk is not for method {self.name}, which {self.requires_shared_selection}")

    @classmethod
    def options(cls) -> dict[str, MethodOption]:
        """Return the method's options, keyed by their names on the command line."""
        hints = typing.get_type_hints(cls)
        aliases = {field_name: alias for alias, field_name in cls.option_aliases.items()}
        return {
            aliases.get(field.name, field.name): MethodOption(field.name, hints[field.name], field.default)
            for field in fields(cls)
            if field.default is not MISSING and field.metadata.get("option", True)
        }

    def settings(self) -> dict[str, Any]:
        """Return the value of each option, keyed by its name on the command line."""
        return {name: getattr(self, option.field) for name, option in self.options().items()}

    def to_spec(self) -> str:
        """Return the method in the form that `--method` accepts, with all of its options."""
        options = ",".join(f"{key}={_format_value(value)}" for key, value in self.settings().items())
        return f"{self.name}:{options}" if options else self.name


def parse_options(method_class: type[Method], text: str) -> Method:
    """Create a method from options written as `KEY=VALUE,…`. Raise ConfigError if one is unknown or invalid."""
    known_options = method_class.options()
    arguments: dict[str, Any] = {}
    for assignment in filter(None, (p.strip() for p in text.split(","))):
        key, equals, value = assignment.partition("=")
        if not equals or key.strip() not in known_options:
            options = ", ".join(f"{name}={_enum_value(known.default)}" for name, known in known_options.items())
            raise ConfigError(
                f"method {method_class.name}: {assignment!r} is not one of its options: {options or 'it has none'}"
            )
        option = known_options[key.strip()]
        if option.field in arguments:
            raise ConfigError(f"method {method_class.name}: {key.strip()} is given twice")
        try:
            arguments[option.field] = _parse_value(option.annotation, value.strip())
        except ValueError as error:
            raise ConfigError(f"method {method_class.name}: {key.strip()} {error}, got {value.strip()!r}") from None
    return method_class(**arguments)


def _format_value(value: Any) -> str:
    """Return an option's value as text that `_parse_value` reads back unchanged."""
    if value is None or isinstance(value, bool):
        return str(value).lower()
    text = quote(str(_enum_value(value)), safe="/:+=@")  # Commas separate options, and spaces are stripped.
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
            raise ValueError("must be true or false")
        return _BOOLEANS[text.lower()]

    is_literal = typing.get_origin(annotation) is typing.Literal
    if is_literal or isinstance(annotation, EnumMeta):
        choices = {unquote(_format_value(choice)): choice for choice in (arguments if is_literal else annotation)}
        if unquote(text) not in choices:
            raise ValueError(f"must be one of {', '.join(choices)}")
        return choices[unquote(text)]

    if annotation not in (int, float, str):
        raise ValueError(f"has the type {annotation}, but options must be bool, int, float, str, an enum or a Literal")
    try:
        return annotation(unquote(text))
    except ValueError:
        raise ValueError("must be an integer" if annotation is int else "must be a number") from None


def _enum_value(value: Any) -> Any:
    return value.value if isinstance(value, Enum) else value


def apply_method_config(method: Method, values: Mapping[str, Any], user_specified: Collection[str]) -> dict[str, Any]:
    """Return the run's settings with the method's defaults and fixed settings applied.

    Args:
        method: The run's method.
        values: Arguments for `RunConfig`, by field name.
        user_specified: Names of the settings that the user gave explicitly.

    Raises:
        ConfigError: If the user's settings conflict with the method, or if the method needs a run with a known end.
    """
    settings = {**values, **{name: value for name, value in method.defaults.items() if name not in user_specified}}
    for name, value in method.fixed.items():
        if name in user_specified and values[name] != value:
            given, required = ("auto" if v is None else _enum_value(v) for v in (values[name], value))
            option = name.replace("_", "-")
            raise ConfigError(f"--{option} {given} is not {method.name}, which has {required}: leave it out")
        settings[name] = value

    # Refuse the options that the method cannot work with.
    if "merge" in user_specified and not method.has_merge_setting:
        raise ConfigError(f"--merge is a setting of --method loscar and paper: {method.name} has a merge of its own")
    if method.requires_run_length and all(settings.get(name) is None for name in ("rounds", "duration_s", "max_steps")):
        raise ConfigError(f"method {method.name} needs to know the run's end: give --rounds, --duration or --max-steps")
    method.check_selection(settings.get("selection"))
    return settings
