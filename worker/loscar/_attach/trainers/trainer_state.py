"""Shows a snapshot those parts of a trainer that a restart cannot rebuild by skipping steps.

A trainer also holds loaders, progress bars and connections, which belong to its process. The snapshot therefore does
not enter the trainer's own objects, and sees only these views of them. The training thread owns them.
"""

from __future__ import annotations

from collections import ChainMap
from collections.abc import Collection, Iterable, Mapping
from types import SimpleNamespace
from typing import Any

from loscar._attach.loops.read_names import is_script_class
from loscar._attach.restarts.arrays import is_array
from loscar._attach.restarts.inventory import CONTAINERS, SCALARS, STATE_HOLDERS, View
from loscar._hooks.frames import iter_callers, read_variables

RESULT_FIELDS = "value", "cumulated_batch_size", "has_reset", "_forward_cache", "_computed", "_update_count"
"""The attributes in which Lightning accumulates a logged value."""


class Attributes(View):
    """The attributes of `owner` that hold data or the script's objects, or else those that `names` lists."""

    def __init__(self, owner: object, names: Collection[str] = ()) -> None:
        self._owner = owner
        self._names = names

    def read(self) -> SimpleNamespace:
        names = self._names or [name for name, value in vars(self._owner).items() if _is_state(value)]
        return SimpleNamespace(**{name: vars(self._owner)[name] for name in names if name in vars(self._owner)})

    def write(self, state: SimpleNamespace) -> None:
        vars(self._owner).update(vars(state))


def _is_state(value: object) -> bool:
    if isinstance(value, CONTAINERS):  # It may be a whole dataset, so its first item stands for the others.
        return _is_state(next(iter(value.values() if isinstance(value, Mapping) else value), None))
    is_data = type(value) in SCALARS or is_array(value)
    return is_data or isinstance(value, STATE_HOLDERS) or is_script_class(type(value))


class _LoggedValues(View):
    """What Lightning has accumulated in the current epoch from the calls of `module.log`."""

    def __init__(self, module: Any, results: Any) -> None:
        self._module = module
        self._results = results

    def read(self) -> dict[str, Any]:
        entries = {}
        for key, result in self._results.items():
            meta = result.meta
            if result.is_tensor:  # A metric object is an attribute of the module.
                options = {name: getattr(meta, name) for name in ("name", "prog_bar", "on_step", "on_epoch")}
                options |= {"enable_graph": meta.enable_graph, "sync_dist": meta.sync.should}
                options |= {"reduce_fx": meta.reduce_fx.__name__, "logger": None if meta.logger else False}
                entries[key] = {"hook": meta.fx, "options": options, "fields": Attributes(result, RESULT_FIELDS).read()}
        return entries

    def write(self, state: dict[str, Any]) -> None:
        module, outer_hook = self._module, self._module._current_fx_name
        for key, entry in state.items():
            if key not in self._results:  # The script logs this value only in some steps.
                module._current_fx_name = entry["hook"]
                module.log(value=0.0, batch_size=1, **entry["options"])
            Attributes(self._results[key]).write(entry["fields"])
        module._current_fx_name = outer_hook


def _is_display(callback: object) -> bool:
    """Return whether a callback shows or sends the results, or is LOSCAR's own."""
    packages = "loscar.", "transformers.integrations.", "transformers.utils.notebook"
    return any("Progress" in cls.__name__ or cls.__module__.startswith(packages) for cls in type(callback).__mro__)


def _view_callbacks(callbacks: Iterable[object]) -> list[object]:
    return [
        other if is_script_class(type(other)) else Attributes(other) for other in callbacks if not _is_display(other)
    ]


def list_machinery(trainer: object, callbacks: Iterable[object]) -> list[object]:
    """Return the objects that a snapshot must not enter, even if one of the script's variables holds them."""
    return [trainer, *(other for other in callbacks if _is_display(other) or not is_script_class(type(other)))]


def view_transformers(trainer: Any) -> dict[str, object]:
    """Return the state of a `transformers.Trainer` that is taking a step."""
    loops = (frame for frame in iter_callers() if frame.f_code.co_name in ("_inner_training_loop", "_run_epoch"))
    variables = ChainMap(*(read_variables(frame).maps[0] for frame in loops))
    return {
        "trainer": Attributes(trainer),
        "state": Attributes(trainer.state),
        "scaler": trainer.accelerator.scaler,
        "callbacks": _view_callbacks(trainer.callback_handler.callbacks),
        "loss": variables.get("tr_loss"),  # Transformers 5 has it in an attribute.
        "norm": variables.get("grad_norm"),
    }


def view_lightning(trainer: Any) -> dict[str, object]:
    """Return the state of a `lightning.Trainer` that is taking a step."""
    epoch_loop = trainer.fit_loop.epoch_loop
    experiments = (getattr(logger, "_experiment", None) for logger in trainer.loggers)
    return {
        "trainer": Attributes(trainer, ["should_stop"]),
        "datamodule": trainer.datamodule,
        "scaler": getattr(trainer.precision_plugin, "scaler", None),
        "schedulers": [config.scheduler for config in trainer.lr_scheduler_configs],
        "callbacks": _view_callbacks(trainer.callbacks),
        "logged": _LoggedValues(trainer.lightning_module, epoch_loop._results),
        "metrics": Attributes(trainer._logger_connector, ["_callback_metrics", "_logged_metrics"]),
        "validations": epoch_loop.val_loop.batch_progress,
        "validated": Attributes(epoch_loop.val_loop, ["_seen_batches_per_dataloader", "_has_run"]),
        "tables": [Attributes(other, ["metrics", "metrics_keys"]) for other in experiments if _is_table(other)],
    }


def _is_table(experiment: object) -> bool:
    return any(cls.__module__.endswith("loggers.csv_logs") for cls in type(experiment).__mro__)
