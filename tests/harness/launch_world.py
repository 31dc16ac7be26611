"""Runs the state machine of `loscar launch` on a virtual clock, with models of the hosts, the server and the workers.

The models check what must hold for every launch: a machine gets only orders that it can carry out, no job runs twice,
and no result is removed before it has been fetched.
"""

from __future__ import annotations

import math
import random
import signal
from collections.abc import Callable
from dataclasses import asdict, dataclass, field, replace

from loscar_cli.launch.events import (
    LOCAL,
    Announce,
    Connected,
    Done,
    Event,
    Exit,
    Failed,
    HostEvent,
    JobChanged,
    LocalAction,
    LocalState,
    OfferRun,
    Operation,
    Order,
    Perform,
    Poll,
    Save,
    Tick,
)
from loscar_cli.launch.host_progress import HostProgress
from loscar_cli.launch.job_state import JobState
from loscar_cli.launch.state_machine import Launch
from loscar_core.errors import ServerLostError
from loscar_core.project.script_report import FailureRecord
from loscar_core.server.status import HostStatus, MemberStatus, RunStatus, ShareStatus

RUN, LAPTOP = "run-1", "laptop"
STEP_S = 0.25
START_S, INSTALLATION_S, TRAINING_S, EXIT_S, LEASE_S, SERVER_TIMEOUT_S = 1.0, 2.0, 8.0, 1.0, 120.0, 600.0
MAX_COMMAND_S = 3000.0


@dataclass
class Command:
    """A training command. It joins some time after it has begun, and exits some time after it has a reason."""

    begun_s: float = math.inf
    exits_s: float = math.inf
    status: int = 0

    def end(self, now_s: float, status: int, delay_s: float = EXIT_S) -> None:
        if self.exits_s == math.inf:
            self.exits_s, self.status = now_s + delay_s, status

    def is_training(self, now_s: float) -> bool:
        return self.begun_s + START_S <= now_s < self.exits_s


@dataclass
class Job:
    installed_s: float
    polled_s: float
    run: str = RUN
    is_copied: bool = True
    command: Command = field(default_factory=Command)
    state: JobState = field(default_factory=JobState)

    @property
    def is_alive(self) -> bool:
        return self.state.phase in ("installing", "running")


@dataclass
class Host:
    """A host, and what the launching machine has saved about it."""

    name: str
    is_main: bool = False
    installation_s: float = INSTALLATION_S
    forbids_forwarding: bool = False
    job: Job | None = None
    num_begun: int = 0
    has_succeeded: bool = False
    has_results: bool = False
    down_until_s: float = -math.inf
    is_connected: bool = False
    order: Order | None = None
    saved: Save = field(default_factory=lambda: Save(HostStatus(), has_job=False))


class World:
    """One run with its machines. Without a main host, the server is on the laptop or belongs to another command."""

    def __init__(self, *hosts: Host, splits_work: bool = True, seed: int = 0) -> None:
        self.hosts = {host.name: host for host in hosts}
        self.main = next((host for host in hosts if host.is_main), None)
        self.now_s = self.trained_s = 0.0
        self.lines: list[str] = []
        self.num_fetches = 0
        self.script = Command()
        self.server = Command()
        self.is_offered = self.is_claimed = False
        self._splits_work = splits_work
        self._random = random.Random(seed)
        self._shares: set[str] = set()
        self._served_s = 0.0
        self._exit: Exit | None = None

    @property
    def is_finished(self) -> bool:
        return self.trained_s >= TRAINING_S

    def run(
        self,
        disturb: Callable[[], None] = lambda: None,
        *,
        attaches: bool = False,
        detaches: bool = False,
        only_adds: bool = False,
        pauses: bool = False,
    ) -> Exit:
        """Run one command to its end. `disturb` is called before each step of the clock."""
        self._is_local = self.main is None and not only_adds
        if self.main is None:
            self.script, self.server = Command(self.now_s if only_adds else math.inf), Command(self.now_s)
        progress = [
            HostProgress(host.name, is_main=host.is_main, attaches=attaches or only_adds, has_job=host.saved.has_job)
            for host in self.hosts.values()
        ]
        self.launch = Launch(RUN, progress, is_local=self._is_local, detaches=detaches, pauses=pauses)
        self._exit, self._followed, started_s = None, set(self.hosts), self.now_s
        while self._exit is None:
            assert self.now_s < started_s + MAX_COMMAND_S, f"the wait in {self.launch.phase.name} does not end"
            disturb()
            self.wait(STEP_S)
            self._report_step()
        for host in self.hosts.values():
            self._close(host)
        if self.main is not None and self.main.has_results and not self.main.saved.has_job:
            assert self._exit.status, "the command has succeeded without its results"
        return self._exit

    # --- Faults -----------------------------------------------------------------------------------------------

    def cut_off(self, host: Host, duration_s: float) -> None:
        host.down_until_s, host.is_connected = self.now_s + duration_s, False

    def reboot(self, host: Host, duration_s: float) -> None:
        self.cut_off(host, duration_s)
        self.kill(host)

    def kill(self, host: Host) -> None:
        if host.job is not None and host.job.is_alive:
            host.job.state.phase = "lost"

    def crash_script(self, host: Host | None) -> None:
        command = self.script if host is None else host.job and host.job.command
        if command is not None and command.begun_s <= self.now_s:
            command.end(self.now_s, 7, delay_s=0)

    # --- The machines -----------------------------------------------------------------------------------------

    def _list_members(self) -> set[str]:
        jobs = {name: host.job for name, host in self.hosts.items() if host.job and host.job.is_alive}
        commands = {LAPTOP: self.script} | {name: job.command for name, job in jobs.items() if job.run == RUN}
        return {name for name, command in commands.items() if self._has_server() and command.is_training(self.now_s)}

    def _has_server(self) -> bool:
        if self.main is None:
            return self.server.is_training(self.now_s)
        return self.main.job is not None and self.main.job.is_alive and self.main.job.command.is_training(self.now_s)

    def wait(self, duration_s: float) -> None:
        for _ in range(round(duration_s / STEP_S)):
            self.now_s += STEP_S
            members = self._list_members()
            self._shares |= set() if self.is_finished else members
            self.trained_s += STEP_S * bool(members)
            self._served_s = self.now_s if self._has_server() else self._served_s
            if self.is_finished and self.script.begun_s < math.inf:
                self.script.end(self.now_s, 0)
            for host in self.hosts.values():
                if host.job is not None and host.job.is_alive:
                    self._advance_job(host, host.job)

    def _advance_job(self, host: Host, job: Job) -> None:
        command, state = job.command, job.state
        if self.now_s >= job.installed_s:
            state.phase, state.device = "running", "CPU"
        if command.begun_s == math.inf and self.now_s > job.polled_s + LEASE_S:
            state.phase = "lost"
        elif command.is_training(self.now_s) and self.is_finished:
            command.end(self.now_s, 0)
        elif command.begun_s < math.inf and self.now_s > max(command.begun_s, self._served_s) + SERVER_TIMEOUT_S:
            command.end(self.now_s, ServerLostError.exit_code)
        if self.now_s >= command.exits_s:
            state.phase, state.exit_status = "ended", command.status
            host.has_succeeded = command.status == 0
            if command.status and not state.was_stopped:
                state.failure = asdict(FailureRecord(command.status, f"it exited with status {command.status}"))

    def _describe_run(self) -> RunStatus:
        return RunStatus(
            phase="finished" if self.is_finished else "running",
            config={"split_work": self._splits_work},
            members=tuple(MemberStatus(name=name) for name in sorted(self._list_members())),
            shares=tuple(ShareStatus(name=name) for name in sorted(self._shares)),
        )

    def _report_step(self) -> None:
        for host in self.hosts.values():
            if (order := host.order) is not None:
                host.order = None
                self.report(HostEvent(host.name, self._answer(host, order)))
        is_visible = self.main is None or (self.main.is_connected and not self.main.forbids_forwarding)
        if self._has_server() and is_visible and self.now_s % 1 == 0:
            self.report(self._describe_run())
        if self._is_local:
            has_exited = self.now_s >= self.script.exits_s
            state = LocalState(
                worker_names=frozenset([LAPTOP]),
                has_first_exited=has_exited,
                exit_status=self.script.status if has_exited and self.script.begun_s < math.inf else None,
                is_claimed=self.is_offered and self.is_claimed,
                has_server_exited=self.now_s >= self.server.exits_s,
            )
            self.report(state)
        self.report(Tick())

    def _answer(self, host: Host, order: Order) -> Connected | JobChanged | Done | Failed:
        lost = Failed("the connection has timed out", "check the host", is_connection_lost=True)
        job = host.job if host.job and host.job.is_copied else None
        if order is Operation.CONNECT:
            self._close(host)
            host.is_connected = self.now_s >= host.down_until_s
            return Connected("3.15", "project", job and job.run, host.is_main) if host.is_connected else lost
        # A request may arrive although its reply does not.
        if host.is_connected or self._random.random() < 0.5:
            reply = self._operate(host, order, job)
        return reply if host.is_connected else lost

    def _operate(self, host: Host, order: Order, job: Job | None) -> JobChanged | Done:
        assert job is None or job.run == RUN, "the job of another run was touched"
        match order:
            case Operation.COPY | Operation.RESTART:
                assert not (job and job.is_alive), "a job was replaced while it was running"
                assert not host.has_succeeded, "a job was repeated after its success"
                host.has_results &= order is Operation.RESTART  # A copy begins with a fetch.
                host.job = Job(self.now_s + host.installation_s, self.now_s, is_copied=False)
            case Poll(may_begin, stop):
                job = host.job
                job.polled_s, job.is_copied = self.now_s, True
                if may_begin and job.is_alive and job.command.begun_s == math.inf:
                    job.command.begun_s = max(self.now_s, job.installed_s)
                    host.num_begun += 1
                    host.has_results |= host.is_main
                if stop and job.is_alive and job.command.exits_s == math.inf:
                    job.state.was_stopped = True
                    job.command.end(self.now_s, 128 + signal.SIGINT)
                reason = job.state.failure["message"] if job.state.failure else ""
                is_hidden = host.is_main and host.forbids_forwarding and self._has_server()
                return JobChanged(replace(job.state), reason, hides_server=is_hidden)
            case Operation.FETCH:
                assert not job.is_alive, "the results were fetched while the script was running"
                if host.is_connected:
                    host.has_results = False
                    self.num_fetches += 1
                return Done(self._describe_run())
            case Operation.CLEAN:
                assert not host.has_results, "a job was removed before its results had arrived"
                assert not (job and job.is_alive), "a job was removed while it was running"
                host.job = None
        return Done()

    def _close(self, host: Host) -> None:
        host.is_connected, host.order = False, None
        if host.job is not None and not host.job.is_copied:  # Such a job ends with its session.
            self.kill(host)

    # --- The driver -------------------------------------------------------------------------------------------

    def report(self, event: Event) -> None:
        for effect in self.launch.on_event(event, self.now_s) if self._exit is None else ():
            assert self._exit is None, "an effect has followed the exit"
            match effect:
                case Perform(machine, order) if machine == LOCAL:
                    self._perform_locally(order)
                case Perform(machine, Save() as saved):
                    self.hosts[machine].saved = saved
                case Perform(machine, Operation.DISCONNECT):
                    self._followed.remove(machine)
                    self._close(self.hosts[machine])
                case Perform(machine, order):
                    assert machine in self._followed
                    assert self.hosts[machine].order is None, "a host has got two operations at once"
                    self.hosts[machine].order = order
                case Announce(text):
                    self.lines.append(text)
                case Exit():
                    assert not self._is_local or self.now_s >= self.server.exits_s, "the run may not be saved"
                    self._exit = effect

    def _perform_locally(self, order: Order) -> None:
        assert self._is_local
        match order:
            case signal.Signals():
                self.script.end(self.now_s, 128 + order)
            case LocalAction.TRAIN:
                assert self.script.begun_s == math.inf, "the workers were started twice"
                self.script.begun_s = self.now_s
            case OfferRun():
                self.is_offered = True
            case LocalAction.STOP_SERVER:
                assert not self._followed, "a host may still need the server"
                self.server.end(self.now_s, 0)
