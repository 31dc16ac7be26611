"""What `loscar launch` and `loscar join` exchange with the processes of a training command. Needs no PyTorch.

Each worker has a directory with the `Orders` of the supervising process, and a `Report` of each of its own processes.
Every file there has one writer, which replaces it atomically.
"""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path

from typing_extensions import Self

from loscar_core.errors import ConfigError, LoscarError, RunFinishedError, SlowLinkError
from loscar_core.system.atomic_files import write_atomic, write_json
from loscar_core.system.files import read_replaced_file

ATTACH_ENV_VAR = "LOSCAR_ATTACH"
"""The environment variable that passes the settings of `ScriptProcess` to the command, as JSON."""

STATE_DIR_ENV_VAR = "LOSCAR_STATE_DIR"
"""Names the directory in which workers keep their optimizers' states. The default is `.loscar`."""

OBSOLETE_STATE_FILE = "obsolete"
"""Marks the state of a finished run, which only a script that fails afterward needs."""

OUTPUT_DIRS_FILE = "output-directories"
"""A file beside the optimizers' states that lists the directories to which the script has saved weights."""

ORDERS_FILE, FAILURE_FILE = "orders.json", "FailureRecord.json"

PARENT_LOCK_FILE = "parent.lock"
"""The process that has started the command locks this file while it lives."""


def no_optimizer_step_error() -> LoscarError:
    """Return the error for a block or process that ended without any PyTorch optimizer step."""
    return ConfigError("no PyTorch optimizer has taken a step, so nothing has joined the run").with_hint(
        "update the weights with torch.optim, call loscar.join, or add the callback for Keras or fastai "
        "(docs/libraries.md)"
    )


@dataclass(frozen=True)
class FailureRecord:
    """The error or signal that has ended a script. An exit handler cannot set the exit code, so the parent does.

    Attributes:
        exit_code: The code of an error of LOSCAR, or 128 plus the number of a signal. It is never the script's choice.
        lacks_cause: Whether the script has failed by itself, so that only its output shows why.
    """

    exit_code: int
    message: str
    lacks_cause: bool = False

    @property
    def is_unneeded(self) -> bool:
        """Whether the worker was only too late or too slow to take part in the run."""
        return self.exit_code in (RunFinishedError.exit_code, SlowLinkError.exit_code)

    def write(self, failure_dir: Path) -> None:
        """Leave the failure for the process that has passed `--failure-dir`."""
        with suppress(OSError):  # A full disk must not hide the failure itself.
            write_json(failure_dir / FAILURE_FILE, asdict(self))

    @classmethod
    def read(cls, failure_dir: Path) -> Self | None:
        file = failure_dir / FAILURE_FILE
        return cls(**json.loads(file.read_bytes())) if file.exists() else None


@dataclass(frozen=True)
class FinalModelRecord:
    """The result of writing the run's final model.

    Attributes:
        path: The file that holds the model, or an empty string if no file could be written.
        error: Why the intended file could not be written, or an empty string.
        is_global: Whether this is the global model. With `--final-round none`, it is the worker's local model.
        is_complete: Whether the file has the entire `state_dict`. Large frozen tensors and extra state are left out.
    """

    path: str
    error: str
    is_global: bool
    is_complete: bool


@dataclass(frozen=True)
class Orders:
    """What the supervising process tells a worker's processes.

    Attributes:
        is_server_ready: Whether the server answers. Until then, the command waits after importing PyTorch.
        may_be_main: False if the run has another main worker.
        is_held: Whether the command must not join yet, because its further copies are still starting.
        has_first_succeeded: Whether the machine's first copy of the command has ended without an error.
        launch_name, training: The run that the server has. The number is 0 if it serves no further training.
        training_keys: That field of the run's status.
        is_server_lost: Whether it is pointless to wait for the run of a further training.
    """

    is_server_ready: bool = False
    may_be_main: bool = True
    is_held: bool = False
    has_first_succeeded: bool = False
    launch_name: str = ""
    training: int = 0
    training_keys: Sequence[str] = ()
    is_server_lost: bool = False

    def write(self, directory: Path) -> None:
        """Replace a worker's orders. Raises OSError."""
        write_json(directory / ORDERS_FILE, asdict(self))

    @classmethod
    def read(cls, directory: Path) -> Self:
        with suppress(FileNotFoundError):
            return cls(**json.loads(read_replaced_file(directory / ORDERS_FILE)))
        return cls()


@dataclass
class Report:
    """What one process of a command tells the supervising process, and the command's other processes.

    A command may have several processes: ranks, further attempts, or the trainings of `bash sweep.sh`.

    Attributes:
        is_joining: Whether it has prepared its data, and is about to join the run.
        joined_ns, failed_ns: The `time.monotonic_ns()` of these events, or 0.
        is_main: Whether it has joined as the main worker. Its descendants inherit this role.
        trainings: The numbers of the trainings whose runs it has asked for, in this order.
        arguments, key: The results of `list_arguments` and `compute_key`, once it has asked for a run.
        is_interrupted: Whether it has received SIGINT.
        has_succeeded: Whether it has seen the run's end, and exited without an error.
    """

    pid: int = field(default_factory=os.getpid)
    is_joining: bool = False
    joined_ns: int = 0
    is_main: bool = False
    trainings: list[int] = field(default_factory=list)
    arguments: list[str] = field(default_factory=list)
    key: str = ""
    is_interrupted: bool = False
    failed_ns: int = 0
    failure: FailureRecord | None = None
    final_model: FinalModelRecord | None = None
    has_succeeded: bool = False

    def write(self, directory: Path) -> None:
        """Save the report, unless this process is only a fork of its owner."""
        written = None
        # Another thread or a signal's handler may change and write the report meanwhile.
        while self.pid == os.getpid() and written != (fields := asdict(self)):
            with suppress(OSError):  # A full disk must not fail the script.
                write_atomic(directory / f"report-{self.pid}.json", json.dumps(fields), is_shared=True)
            written = fields


def read_reports(directory: Path) -> list[Report]:
    """Return the reports of a worker's processes, in the order in which they have joined."""
    reports = []
    for file in directory.glob("report-*.json"):
        fields = json.loads(read_replaced_file(file))
        for name, cls in (("failure", FailureRecord), ("final_model", FinalModelRecord)):
            fields[name] = fields[name] and cls(**fields[name])
        reports.append(Report(**fields))
    return sorted(reports, key=lambda report: report.joined_ns)


def find_failure(reports: Sequence[Report]) -> FailureRecord | None:
    """Return a worker's latest failure, unless a further attempt has joined since."""
    latest = max(reports, key=lambda report: max(report.failed_ns, report.joined_ns), default=Report())
    return latest.failure if latest.failed_ns >= latest.joined_ns else None
