"""The part of a launch's state machine that takes one host from its first connection to the end of its last job."""

from __future__ import annotations

import logging
import math
import textwrap
from collections.abc import Iterable, Iterator, Sequence
from enum import Enum, IntEnum, auto

from loscar_cli.launch.events import (
    Announce,
    Connected,
    Done,
    Effect,
    Failed,
    JobChanged,
    Operation,
    Perform,
    Poll,
    Save,
)
from loscar_cli.launch.failure_cause import append_cause
from loscar_cli.launch.job_state import JobState
from loscar_cli.launch.worker_names import find_machine
from loscar_cli.log_format import WarningLine
from loscar_cli.monitor.columns import format_columns
from loscar_core.errors import ServerLostError, WorkerFailedError
from loscar_core.project.script_report import FailureRecord
from loscar_core.server.status import DepartureStatus, HostStatus, MemberStatus, RunStatus, ShareStatus

START_POLL_INTERVAL_S, POLL_INTERVAL_S = 0.02, 0.2
MIN_BACKOFF_S, MAX_BACKOFF_S = 1.0, 30.0
MAX_PROGRESS_LENGTH = 100

MAX_JOBS_PER_SESSION = 3
"""An outage also ends the session. If more jobs than this vanish within one, something else is killing them."""


class HostPhase(Enum):
    """How far a host has come. A new SSH session continues from there, and repeats the phase's operation."""

    CONNECTING = Operation.CONNECT
    COPYING = Operation.COPY
    RESTARTING = Operation.RESTART
    RUNNING = Poll
    FETCHING = Operation.FETCH
    CLEANING = Operation.CLEAN
    ENDED = Operation.DISCONNECT


class Demand(IntEnum):
    """What the launch wants of a host."""

    WAIT = auto()  # The server does not answer, so a further job would be of no use yet.
    TRAIN = auto()
    FINISH = auto()  # The run has finished. The first job may complete its installation, and no further one starts.
    LEAVE = auto()  # The command is ending, but the job must stay, because it has the server.
    STOP = auto()


class HostProgress:
    """One host of a launch.

    Args:
        attaches: Whether the run is going on already, so that the host's job continues.

    Attributes:
        name: The name of its first worker in the run.
        is_main: Whether it is the main worker, and has the server.
        has_job: Whether it has a job whose end no command has seen. A main host's files are then not fetched.
        reason: Why it has failed, in this command or an earlier one, or an empty string.
        has_joined, has_trained: Whether one of its workers has done so during this command.
        outage: Why its SSH connection is down, or an empty string.
        lost_s, ended_s: When that outage has begun, and when the host has ended.
        polled_s: When the latest poll was sent that has been answered.
    """

    def __init__(self, name: str, *, is_main: bool, attaches: bool, has_job: bool = False, reason: str = "") -> None:
        self.name = name
        self.is_main = is_main
        self.attaches = attaches
        self.has_job = has_job
        self.reason = reason
        self.phase = HostPhase.CONNECTING
        self.status = HostStatus(name=name, state="installing")
        self.session = Connected("", "", None, is_main_job=False)
        self.job = JobState()
        self.progress = "connecting"
        self.outage = ""
        self.has_joined = self.has_trained = self.hides_server = False
        self.lost_s = self.ended_s = self.polled_s = -math.inf
        self._sent_s: float | None = None  # When the operation has begun whose reply is outstanding.
        self._may_begin = False
        self._due_s = -math.inf
        self._backoff_s = MIN_BACKOFF_S
        self._num_further_jobs = 0  # In this session.
        self._is_further_job = False  # Whether the next job replaces one, or is added to a run that is going on.
        self._was_watched = False  # Whether this session has seen the job alive.
        self._state_at_end = "installing"  # The last state before the run has ended.
        self._saved: Save | None = None

    @property
    def has_ended(self) -> bool:
        return self.phase is HostPhase.ENDED

    @property
    def is_preparing(self) -> bool:
        return not (self.job.device or self.has_ended)

    @property
    def failure(self) -> FailureRecord | None:
        """The `ScriptWorkers.failure` of its command."""
        return None if self.job.failure is None else FailureRecord(**self.job.failure)

    @property
    def exit_status(self) -> int:
        is_known = self.job.phase in ("ended", "lost") and not self.job.error
        return self.job.exit_status if is_known else WorkerFailedError.exit_code

    def on_reply(self, reply: Connected | JobChanged | Done | Failed, run_name: str, now_s: float) -> Iterator[Effect]:
        """Move to the phase that follows the outstanding operation."""
        sent_s, self._sent_s = self._sent_s, None
        if sent_s is None:  # The launch has given the operation up.
            return
        match reply:
            case _ if self.phase is HostPhase.CLEANING:  # The job's outcome does not depend on this operation.
                if isinstance(reply, Failed) and self.is_main:
                    yield self._warn(f"it may keep the run's working files ({reply.cause})")
                yield from self._fail(*self.job.error, now_s=now_s) if self.job.error else self.end(now_s)
            case Failed(is_connection_lost=True) if self.phase is not HostPhase.CONNECTING:
                yield from self._on_outage(reply, now_s)
            case Failed(cause, remedy):
                yield from self._fail(cause, remedy, now_s=now_s)
            case Connected():
                yield from self._on_connected(reply, run_name, now_s)
            case JobChanged():
                self.polled_s = sent_s
                self._on_job_changed(reply, now_s)
            case Done() if self.phase is HostPhase.FETCHING:
                self.phase, self.has_job = HostPhase.CLEANING, False
            case Done():
                self.phase, self.has_job, self.reason = HostPhase.RUNNING, True, ""
                self._was_watched, self._is_further_job = True, False

    def _on_outage(self, failure: Failed, now_s: float) -> Iterator[Effect]:
        if not self.outage:
            yield self._warn(f"the SSH connection was lost ({failure.cause})")
            self.lost_s, self._backoff_s = now_s, MIN_BACKOFF_S
        elif failure.cause != self.outage:
            yield self._warn(f"cannot connect yet ({failure.cause}); {failure.remedy}")
        self.outage, self._due_s = failure.cause, now_s + self._backoff_s
        self._backoff_s = min(2 * self._backoff_s, MAX_BACKOFF_S)

    def _on_connected(self, session: Connected, run_name: str, now_s: float) -> Iterator[Effect]:
        if self.outage:
            yield self._warn("the SSH connection is open again")
        self.session, self.outage, self._was_watched, self._num_further_jobs = session, "", False, 0
        if self.phase is not HostPhase.CONNECTING:
            if self.phase is not HostPhase.COPYING and session.job_run not in (None, run_name):
                cause = f"run {session.job_run} has begun to use it while the connection was down"
                yield from self._fail(cause, "add the host again when that run has ended", now_s=now_s)
            return

        self.has_job = self.attaches and (session.job_run, session.is_main_job) == (run_name, self.is_main)
        self.phase = HostPhase.RUNNING if self.has_job else HostPhase.COPYING
        self._is_further_job = self.attaches and not self.has_job
        if self._is_further_job and self.is_main:
            cause = "it no longer has the run's processes"
            yield from self._fail(cause, "repeat the command to start them again", now_s=now_s)

    def _on_job_changed(self, reply: JobChanged, now_s: float) -> None:
        job = self.job = reply.job
        self.reason, self.hides_server = self.reason or reply.reason, reply.hides_server
        self.progress = f"installing: {textwrap.shorten(job.progress, MAX_PROGRESS_LENGTH)}".removesuffix(": ")
        is_alive = job.phase in ("installing", "running")
        self._was_watched |= is_alive
        if reply.has_more:
            return
        is_lost = job.phase == "lost" or (self.failure and self.failure.exit_code == ServerLostError.exit_code)
        if is_alive:
            has_begun = self.has_joined or self.hides_server or (self._may_begin and not self.is_main)
            self._due_s = now_s + (POLL_INTERVAL_S if has_begun else START_POLL_INTERVAL_S)
        elif is_lost:
            self.phase, self._is_further_job = HostPhase.RESTARTING, True
        elif (self.reason or job.error) and not (self._was_watched or self.is_main):
            # The user has had the time to correct the cause.
            self.phase, self._is_further_job = HostPhase.COPYING, True
        else:
            self._conclude_job()

    def _conclude_job(self) -> None:
        self.phase = HostPhase.FETCHING if self.is_main else HostPhase.CLEANING
        self.has_job, self._is_further_job = self.is_main, False

    def advance(self, demand: Demand, now_s: float, *, may_begin: bool) -> Iterator[Effect]:
        """Begin the next operation if it is due. With `may_begin`, a job may start its command."""
        if self.has_ended:
            return
        is_idle = self._sent_s is None and not self.outage
        if self._is_further_job and demand >= Demand.FINISH and is_idle:
            if not self.has_job:
                yield from self.end(now_s)
                return
            self._conclude_job()
        if demand >= Demand.LEAVE and (self.outage or self.phase in (HostPhase.CONNECTING, HostPhase.COPYING)):
            if self.outage and not self.is_main:
                text = f"{self.name} is unreachable. Its processes stop by themselves, and its files stay there"
                yield Announce(text, logging.WARNING)
            yield from self.end(now_s)
            return
        is_waiting = self._is_further_job and demand is Demand.WAIT and not self.outage
        if is_waiting or self._sent_s is not None or now_s < self._due_s:
            return

        if self._is_further_job and self.has_job and not self.outage:
            self._num_further_jobs += 1
            if self._num_further_jobs == MAX_JOBS_PER_SESSION:
                remedy = f"check its memory, and see `loscar logs {self.name}`"
                yield from self._fail("its processes keep being killed", remedy, now_s=now_s)
                return
            event = "was stopped by an outage" if self.phase is HostPhase.RESTARTING else "had failed"
            yield self._warn(f"its worker {event}; starting it again")
        self._sent_s, self._may_begin = now_s, may_begin
        order = Poll(may_begin, stop=demand is Demand.STOP) if self.phase is HostPhase.RUNNING else self.phase.value
        yield Perform(self.name, Operation.CONNECT if self.outage else order)

    def _fail(self, cause: str, remedy: str, *, now_s: float) -> Iterator[Effect]:
        first, _, output = cause.partition("\n")
        self.reason = append_cause(first.removesuffix(":"), output)
        yield Announce(f"{self.name}: {first}", logging.ERROR)
        yield from (Announce(WarningLine(f"  {line}")) for line in (*output.splitlines(), remedy))
        yield from self.end(now_s)

    def end(self, now_s: float) -> Iterator[Effect]:
        """Stop following the host, whatever it is doing."""
        self.phase, self.ended_s, self._sent_s = HostPhase.ENDED, now_s, None
        yield Perform(self.name, Operation.DISCONNECT)

    def _warn(self, text: str) -> Announce:
        return Announce(f"{self.name}: {text}", logging.WARNING)

    def update_status(self, run: RunStatus, *, is_stopping: bool) -> Iterator[Effect]:
        """Set `status` from the host's job and the server's view, and save any change."""
        is_member, has_share = self._is_among(run.members), self._is_among(run.shares)
        self.has_joined |= is_member
        # A share may also be from an earlier launch.
        self.has_trained = self.has_trained or (has_share and (is_member or self._is_among(run.departures)))

        state = "installing" if not self.job.device else "training" if self.has_trained else "starting"
        if not (is_stopping or run.phase == "finished"):
            self._state_at_end = state
        reason = self.reason
        if self.outage and not (reason or is_member):
            reason = f"it is unreachable: {self.outage}"
        if reason:
            state = "failed"
        elif self.has_ended and has_share:
            state = "finished" if run.phase == "finished" else "stopped"
        elif self.has_ended:
            state = "never trained"
            event = "the run finished" if run.phase == "finished" else "the launch ended"
            reason = self.failure.message if self.failure else f"it was still {self._state_at_end} when {event}"
        self.status = HostStatus(name=self.name, state=state, reason=reason)

        # Once the host has failed, another command may be following it, and its record must not be overwritten.
        if (saved := Save(self.status, self.has_job)) != self._saved:
            self._saved = saved
            yield Perform(self.name, saved)

    def _is_among(self, workers: Iterable[MemberStatus | DepartureStatus | ShareStatus]) -> bool:
        return any(find_machine(worker.name) == self.name for worker in workers)


def format_table(hosts: Sequence[HostProgress]) -> list[str]:
    """Return the lines of a table with each host's device, versions and state."""
    rows = [["host", "device", "Python", "PyTorch", "state"]]
    for host in hosts:
        state = f"{host.status.state}, main worker" if host.is_main else host.status.state
        cells = host.job.device, host.session.python_version, host.job.torch_version
        rows.append([host.name, *(cell or "–" for cell in cells), (host.is_preparing and host.progress) or state])
    return format_columns(rows)
