"""`--report-to`: sends a run's metrics to the experiment trackers TensorBoard and Weights & Biases.

Both receive the same scalars, derived from the run's status, with the round number as the step. A tracker that fails,
for example because the disk is full, is dropped with a warning and the run continues.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from loscar_cli.extras import require_package
from loscar_core.errors import ConfigError
from loscar_core.server.status import MemberStatus, RunStatus, ShareStatus, numeric_fields
from loscar_core.system.atomic_files import explain_write_error

log = logging.getLogger("loscar")

OPTION_FLAG = "--report-to"
MIN_LOG_INTERVAL_FRACTION = 0.001
"""Records are at least this fraction of the run time apart, so that a month gives fewer than 9,000 of them."""


def check_trackers(names: Sequence[str]) -> None:
    """Raise ConfigError if a tracker is named twice, or its package (which has the same name) is not installed."""
    for name in names:
        if names.count(name) > 1:
            raise ConfigError(f"{OPTION_FLAG} {name} is given twice")
        require_package(name, name, f"{OPTION_FLAG} {name}")


def open_trackers(names: Sequence[str], directory: Path, settings: Mapping[str, Any]) -> ExperimentTrackerGroup:
    """Open the trackers that `check_trackers` has validated, for the run in `directory`, and send them its settings.

    Raises:
        ConfigError: If the directory cannot be written, or Weights & Biases cannot start (without a login, say).
    """
    opened: dict[str, TensorBoard | WeightsAndBiases] = {}
    with explain_write_error(f"{OPTION_FLAG}: {directory}", ConfigError):
        for name in names:
            opened[name] = TensorBoard(directory) if name == "tensorboard" else WeightsAndBiases(directory)
    group = ExperimentTrackerGroup(opened)
    group.settings(settings)
    return group


class ExperimentTrackerGroup:
    """Sends a run's status to several trackers, dropping any tracker that raises an error."""

    def __init__(self, trackers: Mapping[str, TensorBoard | WeightsAndBiases]) -> None:
        self._trackers = dict(trackers)
        self._recorded_s = 0.0

    def settings(self, values: Mapping[str, Any]) -> None:
        self._call_all(lambda tracker: tracker.settings(values))

    def record(self, status: RunStatus) -> None:
        """Record the numeric fields of `status`, unless the previous record is too recent."""
        is_too_soon = 0 <= status.elapsed_s - self._recorded_s < MIN_LOG_INTERVAL_FRACTION * status.elapsed_s
        if not is_too_soon or status.phase == "finished":
            self._recorded_s = status.elapsed_s
            self._write(status_scalars(status), status.round)

    def close(self) -> None:
        self._call_all(lambda tracker: tracker.close())
        self._trackers.clear()

    def _write(self, values: Mapping[str, float | None], round_: int) -> None:
        scalars = {name: float(value) for name, value in values.items() if value is not None}
        self._call_all(lambda tracker: tracker.scalars(scalars, round_))

    def _call_all(self, call: Callable[[TensorBoard | WeightsAndBiases], None]) -> None:
        for name, tracker in list(self._trackers.items()):
            try:
                call(tracker)
            except Exception as error:  # Third-party trackers may raise any exception.
                del self._trackers[name]
                log.warning("%s %s: %s; the run continues without it", OPTION_FLAG, name, _one_line(error))


def status_scalars(status: RunStatus) -> dict[str, float | None]:
    """Return the numeric fields of a status, named `run/FIELD`, `FIELD/WORKER` and `departures/REASON`."""
    entries: list[MemberStatus | ShareStatus] = [*status.members, *status.shares]
    scalars = {f"run/{name}": value for name, value in numeric_fields(status).items()}
    scalars |= {"run/workers": len(status.members)}
    scalars |= {f"{field}/{w.name}": value for w in entries for field, value in numeric_fields(w).items()}
    return scalars | {f"departures/{reason}": count for reason, count in status.departure_counts.items()}


class TensorBoard:
    """Writes event files to DIRECTORY/tensorboard, for `tensorboard --logdir DIRECTORY`."""

    def __init__(self, directory: Path) -> None:
        from tensorboard.compat.proto.event_pb2 import Event
        from tensorboard.compat.proto.summary_pb2 import Summary
        from tensorboard.summary.writer.event_file_writer import EventFileWriter

        self._event = Event
        self._summary = Summary
        self._file = EventFileWriter(str(directory / "tensorboard"))

    def settings(self, values: Mapping[str, Any]) -> None:
        from tensorboard.compat.proto.tensor_pb2 import TensorProto
        from tensorboard.plugins.text.metadata import create_summary_metadata

        table = ["| option | value |", "|---|---|", *(f"| {name} | {values[name]} |" for name in values)]
        value = self._summary.Value(
            tag="settings",
            metadata=create_summary_metadata("settings", "The options of the run."),
            tensor=TensorProto(dtype="DT_STRING", string_val=["\n".join(table).encode()]),
        )
        self._add([value], 0)

    def scalars(self, values: Mapping[str, float], round_: int) -> None:
        self._add([self._summary.Value(tag=tag, simple_value=value) for tag, value in values.items()], round_)

    def close(self) -> None:
        self._file.close()

    def _add(self, values: list[Any], round_: int) -> None:
        self._file.add_event(self._event(wall_time=time.time(), step=round_, summary=self._summary(value=values)))


class WeightsAndBiases:
    """Writes to a run of Weights & Biases.

    The WANDB_… environment variables configure it; WANDB_MODE=offline keeps the data on this machine.
    """

    def __init__(self, directory: Path) -> None:
        import wandb

        id_file = directory / "wandb-id"  # Lets a restarted process continue the same run.
        if not id_file.exists():
            id_file.write_text(os.urandom(8).hex(), encoding="utf-8")
        try:
            self._run = wandb.init(
                project=os.environ.get("WANDB_PROJECT") or "loscar",
                name=os.environ.get("WANDB_NAME") or directory.resolve().name,
                dir=str(directory),
                id=id_file.read_text(encoding="utf-8"),
                resume="allow",
                # By default it captures the terminal, and sends the command line, which may hold a join URL.
                settings=wandb.Settings(console="off", x_disable_meta=True),
            )
        except wandb.Error as error:
            raise ConfigError(f"{OPTION_FLAG} wandb cannot start: {_one_line(error)}") from None
        self._run.define_metric("round")
        self._run.define_metric("*", step_metric="round")

    def settings(self, values: Mapping[str, Any]) -> None:
        self._run.config.update(dict(values), allow_val_change=True)

    def scalars(self, values: Mapping[str, float], round_: int) -> None:
        self._run.log({"round": round_, **values})

    def close(self) -> None:
        self._run.finish()


def _one_line(error: Exception) -> str:
    return " ".join(str(error).split()) or type(error).__name__
