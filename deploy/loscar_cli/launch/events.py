"""The events that machines report to a `Launch`, and the effects with which it answers."""

from __future__ import annotations

import signal
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple

from loscar_cli.launch.job_state import JobState
from loscar_core.errors import LoscarError
from loscar_core.server.status import HostStatus, RunStatus


class Tick:
    """Time has passed."""


@dataclass(frozen=True)
class LocalState:
    """What this machine's server and workers are doing.

    Attributes:
        worker_names: The names of its workers.
        training: The number of the latest training whose run the first worker has asked for, or 0.
        early_status: The exit status of the first worker, while that has failed and the others still train.
        exit_status: The command's exit status, once all workers have exited.
        is_claimed: Whether another `launch` has asked for the run that this machine has offered.
        has_failed: Whether an error of LOSCAR has ended the training, which this machine will raise.
    """

    worker_names: frozenset[str] = frozenset()
    training: int = 0
    has_first_exited: bool = False
    early_status: int | None = None
    exit_status: int | None = None
    is_claimed: bool = False
    has_failed: bool = False
    has_server_exited: bool = False


class Connected(NamedTuple):
    """A session is open. `job_run` is the run of the host's job, or None without one."""

    python_version: str
    project: str
    job_run: str | None
    is_main_job: bool


class JobChanged(NamedTuple):
    """The answer to `Poll`.

    Attributes:
        reason: Why one of the job's workers has failed, or an empty string.
        has_more: Whether further output is waiting.
        hides_server: Whether the job's server listens, but SSH cannot forward a connection to it.
    """

    job: JobState
    reason: str = ""
    has_more: bool = False
    hides_server: bool = False


class Done(NamedTuple):
    """An operation has succeeded. A fetch brings the run's `final_status`, if the server has left one."""

    final_status: RunStatus | None = None


class Failed(NamedTuple):
    """An operation has failed. If the connection was lost, the host may have carried it out nevertheless."""

    cause: str
    remedy: str
    is_connection_lost: bool = False


class HostEvent(NamedTuple):
    """The one reply of a host to an operation, or a description of the progress of a copy."""

    host: str
    reply: Connected | JobChanged | Done | Failed | str


Event = Tick | signal.Signals | RunStatus | LocalState | HostEvent
"""A status is the server's latest answer."""


class Operation(Enum):
    """What a host does, apart from `Poll`. It gets its next operation only after its reply."""

    CONNECT = "open an SSH session, and describe the host's job"
    COPY = "copy the project, and start a new job"
    RESTART = "start the lost job again"
    FETCH = "bring the main worker's results and the run's files to this machine"
    CLEAN = "remove the job, and the files that only it has needed"
    DISCONNECT = "give up any operation, and close the session for good; this has no reply"


class Poll(NamedTuple):
    """Report the job's state. With `may_begin`, give it the way to the server, so that it can start its command."""

    may_begin: bool
    stop: bool


class Save(NamedTuple):
    """Record a host's state for the server and for later commands. This has no reply."""

    status: HostStatus
    has_job: bool


class LocalAction(Enum):
    """What this machine does, apart from `OfferRun`, `ServeTraining` and passing a signal to its workers."""

    TRAIN = "let the workers join"
    SUMMARIZE = "print the summary of a finished run, and no further progress"
    STOP_SERVER = "ask the server to save the run and exit; a repetition ends it at once"


class OfferRun(NamedTuple):
    """Let another `launch` take the run over, because the script here has ended with `exit_status`."""

    exit_status: int


class ServeTraining(NamedTuple):
    """Replace the server by one for a further training, which waits for at most `max_awaited` workers."""

    number: int
    max_awaited: int


Order = Operation | Poll | Save | LocalAction | OfferRun | ServeTraining | signal.Signals

LOCAL = ""
"""The name of this machine in `Perform`."""


class Perform(NamedTuple):
    """Let a machine carry out an order."""

    machine: str
    order: Order


class Announce(NamedTuple):
    """Print a line for the user, or log it if it has a `level`."""

    text: str
    level: int | None = None


class Exit(NamedTuple):
    """End the command, and close the sessions that are still open.

    Attributes:
        status: The command's exit status, or None if it leaves the run to the hosts.
        run: The run's last status, or None if its server has never answered or another `launch` continues it.
        error: The error with which the command must end after its report.
    """

    status: int | None
    run: RunStatus | None = None
    error: LoscarError | None = None


Effect = Perform | Announce | Exit
