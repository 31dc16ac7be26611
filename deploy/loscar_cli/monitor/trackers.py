"""`--report-to`: sends a run's figures to TensorBoard or Weights & Biases while it goes on.

Both get the same scalars, made from the run's status, with the round as their step. A writer that fails, for example
because the disk is full, is dropped with a warning, and the run goes on.
"""

from __future__ import annotations

import logging
import os
import re
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Protocol

from loscar_cli.extras import require_package
from loscar_core.errors import ConfigError
from loscar_core.server.status import RunStatus, numeric_fields

log = logging.getLogger("loscar")

OPTION = "--report-to"
NAMES = ("tensorboard", "wandb")
"""The writers. Their packages, and the extras that install these, have the same names."""

MIN_RELATIVE_INTERVAL = 0.001
"""Records are at least this fraction of the run time apart, so that a month gives fewer than 9,000 of them."""


class Tracker(Protocol):
    """A destination of figures."""

    def settings(self, values: Mapping[str, Any]) -> None:
        """Write the run's settings; called once, first."""

    def scalars(self, values: Mapping[str, float], round_: int) -> None:
        """Write figures by name, at a round."""

    def close(self) -> None:
        """Write what is buffered; the run is over."""


def check_trackers(names: Sequence[str]) -> None:
    """Check the names before anything is started. Raises ConfigError for a duplicate, or if a package is missing."""
    for name in names:
        if names.count(name) > 1:
            raise ConfigError(f"{OPTION} {name} is given twice")
        require_package(name, name, f"{OPTION} {name}")


def open_trackers(names: Sequence[str], folder: Path, run: str) -> Trackers:
    """Open the writers with these names, which `check` has accepted.

    Args:
        folder: for their files; created if it does not exist.
        run: the run's name in them.

    Raises:
        ConfigError: the folder cannot be written, or Weights & Biases cannot start (without a login, for example).
    """
    opened: dict[str, Tracker] = {}
    try:
        for name in names:
            folder.mkdir(parents=True, exist_ok=True)
            opened[name] = TensorBoard(folder) if name == "tensorboard" else WeightsAndBiases(folder, run)
    except OSError as error:
        raise ConfigError(f"{OPTION}: {folder} cannot be written: {error.strerror or error}") from None
    return Trackers(opened)


class Trackers:
    """Sends a run's status, evaluations and results to several writers.

    Args:
        writers: by name; may be empty.
    """

    def __init__(self, writers: Mapping[str, Tracker]) -> None:
        self._writers = dict(writers)
        self._round = 0
        self._recorded_s = 0.0

    def settings(self, values: Mapping[str, Any]) -> None:
        """The run's options."""
        self._each(lambda writer: writer.settings(values))

    def record(self, status: RunStatus) -> None:
        """Write the figures of the server's present status."""
        self._round = status.round
        is_too_soon = 0 <= status.elapsed_s - self._recorded_s < MIN_RELATIVE_INTERVAL * status.elapsed_s
        if not is_too_soon or status.phase == "finished":
            self._recorded_s = status.elapsed_s
            self._write(status_scalars(status), self._round)

    def evaluation(self, line: Mapping[str, Any]) -> None:
        """Write an evaluation: a line of evaluations.jsonl."""
        self._write({f"evaluation/{name}": line[name] for name in ("loss", "accuracy")}, line["round"])

    def result(self, summary: Mapping[str, Any]) -> None:
        """Write the saved model's loss and accuracy from the summary."""
        self._write({f"result/{name}": summary[name] for name in ("loss", "accuracy")}, self._round)

    def close(self) -> None:
        self._each(lambda writer: writer.close())
        self._writers.clear()

    def __bool__(self) -> bool:
        return bool(self._writers)

    def _write(self, values: Mapping[str, float | None], round_: int) -> None:
        known = {name: float(value) for name, value in values.items() if value is not None}
        self._each(lambda writer: writer.scalars(known, round_))

    def _each(self, tell: Callable[[Tracker], None]) -> None:
        for name, writer in list(self._writers.items()):
            try:
                tell(writer)
            except Exception as error:  # the packages may raise anything
                del self._writers[name]
                log.warning("%s %s: %s; the run goes on without it", OPTION, name, _line(error))


def status_scalars(status: RunStatus) -> dict[str, float | None]:
    """All numbers of a status: `run/FIGURE` for the run, and FIGURE/NAME for each worker."""
    workers = status.members
    found = {f"run/{name}": value for name, value in numeric_fields(status).items()}
    losses = [w.loss for w in workers if w.loss is not None]
    found |= {"run/workers": len(workers), "run/loss": sum(losses) / len(losses) if losses else None}
    found |= {f"{figure}/{w.name}": value for w in workers for figure, value in numeric_fields(w).items()}
    return found | {f"departures/{reason}": count for reason, count in status.departure_counts.items()}


# --- the two ------------------------------------------------------------------------------------------------


class TensorBoard:
    """Writes event files to FOLDER/tensorboard, for `tensorboard --logdir FOLDER`."""

    def __init__(self, folder: Path) -> None:
        from tensorboard.compat.proto.event_pb2 import Event
        from tensorboard.compat.proto.summary_pb2 import Summary
        from tensorboard.summary.writer.event_file_writer import EventFileWriter

        self._event, self._summary = Event, Summary
        self._file = EventFileWriter(str(folder / "tensorboard"))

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

    def __init__(self, folder: Path, run: str) -> None:
        import wandb

        try:
            self._run = wandb.init(
                project=os.environ.get("WANDB_PROJECT") or "loscar",
                name=os.environ.get("WANDB_NAME") or run,
                dir=str(folder),
                # By default it captures the terminal, and sends the command line, which may hold a token.
                settings=wandb.Settings(console="off", x_disable_meta=True),
            )
        except wandb.Error as error:
            raise ConfigError(f"{OPTION} wandb cannot begin: {_line(error)}") from None
        self._run.define_metric("round")
        self._run.define_metric("*", step_metric="round")

    def settings(self, values: Mapping[str, Any]) -> None:
        self._run.config.update(dict(values))

    def scalars(self, values: Mapping[str, float], round_: int) -> None:
        self._run.log({"round": round_, **values})

    def close(self) -> None:
        self._run.finish()


def _line(error: Exception) -> str:
    """An exception's message in one line."""
    return re.sub(r"\s+", " ", str(error)).strip() or type(error).__name__
