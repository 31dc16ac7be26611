"""Saves the variables of a script as data, and gives them back to a restarted script that has reached the same step.

The training thread owns these objects.
"""

from __future__ import annotations

import json
import os
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from types import FrameType, ModuleType
from typing import Any, NoReturn, TypedDict

import torch
from torch import Tensor

from loscar._attach.loops.read_names import is_script_scope
from loscar._attach.loops.script_source import script_frames
from loscar._attach.restarts.arrays import count_bytes, encode_array
from loscar._attach.restarts.inventory import (
    Inventory,
    Kind,
    Record,
)
from loscar._attach.restarts.restorer import MISSING, Restorer, UnrestorableError
from loscar._hooks.frames import read_variables, write_variables
from loscar_core.errors import ConfigError, LoscarError

MAX_ALWAYS_SAVED_BYTES = 1 << 10
"""A smaller array is saved even if it is unchanged, in case the script changes it while it skips forward."""

MAX_CONSTANT_DEPTH = 4
"""Unchanged numbers are saved up to this depth, for a script that starts from its own checkpoint the next time."""


class SavedVariables(TypedDict):
    """The variables in a snapshot.

    Attributes:
        changes: JSON with the place and the record of all that has changed since the first step, arrays first.
        constants: JSON with unchanged numbers, and the names of the script's output files and their directories.
        arrays: The values of the first records in `changes`.
    """

    changes: str
    constants: str
    arrays: list[Tensor]


def cannot_continue_error(reason: str) -> LoscarError:
    return ConfigError(f"cannot continue this run: {reason}").with_hint(
        "start a new run from its model with --init-from (docs/runs.md)"
    )


class Unrestored:
    """Replaces a value that cannot be restored, in a variable that the loop probably assigns before its next use."""

    __slots__ = ("_reason",)

    def __init__(self, reason: str) -> None:
        self._reason = reason

    def _refuse(self, *_: object, **__: object) -> NoReturn:
        raise cannot_continue_error(self._reason)

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("__"):  # Searches of the heap ask for optional attributes.
            raise AttributeError(name)
        self._refuse()

    __bool__ = __call__ = __iter__ = __getitem__ = __len__ = __reduce_ex__ = __str__ = _refuse


def _name_module(variables: dict[str, Any]) -> str:
    """Return a name that also tells a script from the `__main__` that runs it, such as a profiler's."""
    name = str(variables.get("__name__"))
    return os.path.basename(str(variables.get("__file__", name))) if name == "__main__" else f"the module {name}"


def _find_scopes() -> dict[str, dict[str, Any] | FrameType]:
    """Return the script's modules, and its running functions from the outside in, by their names."""
    frames = [frame for frame in reversed(script_frames()) if is_script_scope(frame.f_globals)]
    # A lazy module would import its content for a lookup of one of its attributes.
    modules = (module for module in list(sys.modules.values()) if issubclass(type(module), ModuleType))
    namespaces = [
        *(frame.f_globals for frame in reversed(frames)),
        *(object.__getattribute__(m, "__dict__") for m in modules),
    ]
    scopes: dict[str, dict[str, Any] | FrameType] = {}
    for variables in filter(is_script_scope, namespaces):
        scopes.setdefault(_name_module(variables), variables)

    counts: Counter[str] = Counter()
    for frame in frames:
        if (name := frame.f_code.co_name) != "<module>":
            counts[name] += 1
            scopes[f"the function {name}" + "'" * (counts[name] - 1)] = frame
    return scopes


class ScriptVariables:
    """Takes the baseline of the calling script's variables, against which it saves and restores them.

    Args:
        find_roots: Returns the objects that are a part of the state even if no variable reaches them.
        list_weights: Returns the tensors that the run averages, which keep their values.
        list_excluded: Returns further objects that keep their values.
    """

    def __init__(
        self,
        find_roots: Callable[[], dict[str, Any]],
        list_weights: Callable[[], Sequence[Tensor]] = tuple,
        list_excluded: Callable[[], Iterable[object]] = tuple,
    ) -> None:
        self._find_roots = find_roots
        self._list_weights = list_weights
        self._list_excluded = list_excluded
        self._first: Inventory | str  # Or the reason why it cannot be taken.
        try:
            self._first = self._take_inventory(None)
        except Exception as error:  # A script that cannot be examined can still train, without snapshots.
            self._first = repr(error)

    @property
    def _baseline(self) -> Inventory:
        if isinstance(self._first, str):
            raise cannot_continue_error(f"its variables cannot be examined: {self._first}")
        return self._first

    def _take_inventory(self, baseline: Inventory | None) -> Inventory:
        scopes = {
            name: scope if isinstance(scope, dict) else read_variables(scope).maps[0]
            for name, scope in _find_scopes().items()
        }
        scopes = {"the training": self._find_roots(), **scopes}
        return Inventory(scopes, self._list_weights(), self._list_excluded(), baseline)

    def save(self, is_output: Callable[[str], bool]) -> SavedVariables:
        """Return the present state. `is_output` says whether a text names a result of the script, or its directory."""
        inventory = self._take_inventory(self._baseline)
        arrays, changes, constants = [], [], []
        for place, record in inventory.records.items():
            has_changed = record != self._baseline.records.get(place)
            if record.kind is Kind.ARRAY:
                if has_changed or count_bytes(inventory.objects[place]) <= MAX_ALWAYS_SAVED_BYTES:
                    arrays.append((place, record))
            elif has_changed:
                changes.append((place, record))
            elif len(place) <= MAX_CONSTANT_DEPTH and _is_saved_constant(record, is_output):
                constants.append((place, record))
        values = [encode_array(inventory.objects[place]) for place, _ in arrays]
        return SavedVariables(changes=json.dumps(arrays + changes), constants=json.dumps(constants), arrays=values)

    def restore(self, saved: SavedVariables, device: torch.device, *, has_same_start: bool) -> None:
        """Give the calling script its saved state.

        Args:
            device: The model's device, which replaces an accelerator of another kind.
            has_same_start: Whether the process that saved the state has started at the same step as this one.

        Raises:
            ConfigError: If a variable that the script had before its first step cannot be restored.
        """
        changes, constants = (
            {tuple(place): Record(Kind(kind), cls, data) for place, (kind, cls, data) in json.loads(text)}
            for text in (saved["changes"], saved["constants"])
        )
        # The user may have edited a setting. But a directory that is named after the time has the earlier results.
        live, baseline = self._take_inventory(self._baseline), self._baseline.records
        kept = {place: record for place, record in constants.items() if isinstance(record.data, str)}
        if not has_same_start:  # A counter in the script's own checkpoint may have returned to its first value.
            kept |= {place: r for place, r in constants.items() if live.records.get(place) != baseline.get(place)}
        restorer = Restorer(
            baseline | kept | changes,
            dict(zip(changes, saved["arrays"], strict=False)),
            live,
            self._list_weights(),
            device,
        )

        # Any other module may be a package with a cache, which the skipping has filled as far as necessary.
        scopes = {"the training": {}, **_find_scopes()}
        running = {"the training", *(name for name, scope in scopes.items() if not isinstance(scope, dict))}
        running |= {_name_module(frame.f_globals) for frame in script_frames()}
        for name, scope in scopes.items():
            values = {}
            for field in restorer.list_fields((name,)):
                place = name, f".{field}"
                try:
                    values[field] = restorer.restore(place)
                except UnrestorableError as error:
                    if place not in self._baseline.records:
                        values[field] = Unrestored(str(error))
                    elif name in running or restorer.leads_to_array(place):
                        raise cannot_continue_error(str(error)) from None
            values = {field: value for field, value in values.items() if value is not MISSING}
            if isinstance(scope, dict):
                scope.update(values)
            else:
                write_variables(scope, values)


def _is_saved_constant(record: Record, is_output: Callable[[str], bool]) -> bool:
    """Return whether an unchanged value is saved. Other texts are not, because they may be secrets."""
    if record.kind in (Kind.VALUE, Kind.PATH):
        return not isinstance(record.data, str) or is_output(record.data)
    return record.kind is Kind.OBJECT and record.data.get("items") == []
