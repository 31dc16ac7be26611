"""What `loscar launch` and `loscar join` exchange with the processes of a training command. Needs no PyTorch."""

from __future__ import annotations

import json
import sys
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path

from typing_extensions import Self

from loscar_core.errors import ConfigError, LoscarError, RunFinishedError, SlowLinkError
from loscar_core.system.atomic_files import write_json

ATTACH_ENV_VAR = "LOSCAR_ATTACH"
"""The environment variable that passes the settings of `ScriptProcess` to the command, as JSON."""

STATE_DIR_ENV_VAR = "LOSCAR_STATE_DIR"
"""Names the directory in which workers keep their optimizers' states. The default is `.loscar`."""

SCRIPT_PENDING_FILE = "script-pending"
"""The state's directory has this file until the main worker's script has evaluated and saved the final model."""

OBSOLETE_STATE_FILE = "obsolete"
"""Marks the state of a finished run, which only a script that fails afterward needs."""

OUTPUT_DIRS_FILE = "output-directories"
"""A file beside the optimizers' states that lists the directories to which the script has saved weights."""

PARENT_LOCK_FILE, SERVER_READY_FILE = "parent.lock", "ready"
"""The process that has started the command locks one while it lives, and creates the other once the server answers."""

NOT_MAIN_FILE = "not-main"
"""A file with which that process tells the command that the run has another main worker."""

FIRST_EXITED_FILE = "first-exited"
"""A file with which that process tells further copies of the command that the first copy has succeeded."""

INTERRUPT_RECEIPT_FILE = "interrupted"
"""A file with which the command tells that process that it has received SIGINT."""

JOINING_FILE = "joining"
"""A file with which the command tells that process that it has prepared its data, and is about to join the run."""

HOLD_FILE = "hold"
"""While that process keeps this file, the command does not join, because its further copies are still starting."""

JOINED_FILE = "joined"
"""A file with which the command tells that process that it has joined the run."""


def no_optimizer_step_error() -> LoscarError:
    """Return the error for a block or process that ended without any PyTorch optimizer step."""
    return ConfigError("no PyTorch optimizer has taken a step, so nothing has joined the run").with_hint(
        "update the weights with torch.optim, call loscar.join, or add the callback for Keras or fastai "
        "(docs/libraries.md)"
    )


@dataclass(frozen=True)
class _Record:
    """A value that the command leaves for its parent process, in a JSON file that is named after the class."""

    @classmethod
    def file_in(cls, directory: Path) -> Path:
        return directory / f"{cls.__name__}.json"

    def write(self, directory: Path) -> None:
        with suppress(OSError):  # A full disk must not fail the script.
            write_json(self.file_in(directory), asdict(self))

    @classmethod
    def read(cls, directory: Path) -> Self | None:
        """Return the record in `directory`, or None if no process has written one."""
        file = cls.file_in(directory)
        return cls(**json.loads(file.read_bytes())) if file.exists() else None


@dataclass(frozen=True)
class FailureRecord(_Record):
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


@dataclass(frozen=True)
class TrainingRecord(_Record):
    """The process of a command that has joined the run last. A command such as `bash sweep.sh` may have several.

    Attributes:
        arguments: The result of `list_arguments` in that process.
        has_succeeded: Whether it has exited without an error.
    """

    pid: int
    arguments: list[str]
    has_succeeded: bool = False

    @classmethod
    def precedes_this_process(cls, directory: Path) -> bool:
        """Return whether the run belongs to an earlier training, which this process does not repeat after a failure."""
        record = cls.read(directory)
        if record is None or (not record.has_succeeded and record.arguments == list_arguments()):
            return False
        import psutil  # Most processes never get here, and all of them import this module.

        return not psutil.pid_exists(record.pid)  # Otherwise this is a further rank or a child of that process.


def list_arguments() -> list[str]:
    """Return this process's arguments, without those that differ between the ranks of a worker."""
    return [argument for argument in sys.orig_argv[1:] if not argument.startswith(("--local-rank", "--local_rank"))]


@dataclass(frozen=True)
class FinalModelRecord(_Record):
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
