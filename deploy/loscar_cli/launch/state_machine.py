"""Decides what a launch does next, on this machine and on its hosts. It has no I/O, no clock and no threads.

A machine reports an event, and `Launch.on_event` returns the effects that `Driver` then carries out. The launch is in
one `Phase`, and each host in a `HostPhase`. A launch without hosts is the case of one machine.
"""

from __future__ import annotations

import logging
import math
import signal
from collections.abc import Iterator, Sequence
from enum import IntEnum, auto

from loscar_cli.launch.events import (
    LOCAL,
    Announce,
    Done,
    Effect,
    Event,
    Exit,
    HostEvent,
    LocalAction,
    LocalState,
    OfferRun,
    Perform,
    ServeTraining,
)
from loscar_cli.launch.host_progress import Demand, HostPhase, HostProgress, format_table
from loscar_cli.log_format import WarningLine
from loscar_cli.monitor.run_state import OUTAGE_REASONS, list_absences
from loscar_cli.monitor.status_text import format_host_problems
from loscar_core.errors import ConnectError, LoscarError, WorkerFailedError
from loscar_core.protocol.messages import LeaveReason
from loscar_core.server.status import RunStatus

MAX_PREPARATION_WAIT_S = 1200.0
"""The main worker waits this long for the first other host. A short script would otherwise end without the hosts."""

MAX_STRAGGLER_WAIT_S = 60.0
"""Once one host is ready, it waits only this long for the others, which can also join later."""

MAX_JOINED_WAIT_S = 30.0
"""Once all hosts have joined, `--detach` waits this long for their first batches. A slow host may never get one."""

MAX_ABSENCE_S = 120.0
"""The server waits this long for the return of its last worker, and `--detach` for an unreachable host."""

MAX_EPILOGUE_S = 5.0
"""After the main worker's script has ended, the other scripts get this long. Nobody needs their results."""

MAX_SILENCE_S = 5.0
"""A server that has not answered for this long cannot take further workers."""

MAX_SERVER_OUTAGE_S = 600.0
"""A command that only adds hosts waits this long for the server, as the workers do by default."""

MAX_REPLACEMENT_S = 30.0
"""A launch's server that is silent for this long after its run will not return with a further training."""

QUIET_STOP_S = 3.0

STOP_REASON = "loscar stop"
"""The reason with which a user ends a whole command, and not only its current training."""


class Phase(IntEnum):
    """What the launch waits for. It only moves forward, and omits the phases that do not concern it."""

    STARTING = auto()  # This machine's server, while the scripts import PyTorch.
    PREPARING = auto()  # Enough installed hosts.
    JOINING = auto()  # The hosts' first batches, if this machine only watches.
    TRAINING = auto()  # The end of the main worker's script.
    SERVING = auto()  # The other workers, which still need this machine's server.
    DETACHING = auto()  # A poll that brings the hosts' states to the main host.
    FINISHING = auto()  # The work on the hosts that is still of use after the run's end.
    STOPPING_HOSTS = auto()  # The end of the hosts' jobs, which may need the server.
    STOPPING_SERVER = auto()  # The server's checkpoint, and a main host's files.
    ENDED = auto()


class Launch:
    """The decisions of one `loscar launch` or `loscar run`.

    If this machine trains, any signal pauses the run. If it only watches, Ctrl+C stops the hosts' jobs, a closed
    terminal acts like `--detach`, and any other signal ends only this command.

    Args:
        is_local: Whether this machine has the server and the main worker. Otherwise they are on one of the `hosts`, or
            belong to another command.
        detaches: Whether to exit as soon as the hosts train.
        pauses: Whether to stop the jobs of a run on a main host as soon as they are reached, and to start none.
        reconnect_wait_s: Seconds after the server's start for which the workers of an earlier server may still appear.
    """

    def __init__(
        self,
        run_name: str,
        hosts: Sequence[HostProgress] = (),
        *,
        is_local: bool,
        detaches: bool = False,
        pauses: bool = False,
        reconnect_wait_s: float = 0.0,
    ) -> None:
        self.hosts = hosts
        self.main = next((host for host in hosts if host.is_main), None)
        self.phase = Phase.STARTING
        self._run_name = run_name
        self._is_local = is_local
        self._detaches = detaches
        self._pauses = pauses
        self._training = 0  # The latest one that the server was asked to serve.
        self._served_s = math.inf  # When that was.
        self._has_seen_training = False  # Whether the run was unfinished at some time during this command.
        self._reconnect_wait_s = reconnect_wait_s
        self._others = [host for host in hosts if not host.is_main]
        self._local = LocalState()
        self._run = RunStatus()
        self._now_s = self._started_s = self._entered_s = self._answered_s = self._asked_s = -math.inf
        self._deadline_s = math.inf  # Of the current phase.
        self._stop_signal: signal.Signals | None = None
        self._must_leave = False  # Whether a signal has asked a watching command to exit without stopping the run.
        self._needs_hosts = False  # Whether the launch counts as failed if all hosts have.
        self._is_offered = self._is_taken_over = False
        self._notices: set[object] = set()

    @property
    def table(self) -> list[str]:
        """The lines that show the hosts' preparation while it lasts."""
        return format_table(self.hosts) if self.phase is Phase.PREPARING else []

    def on_event(self, event: Event, now_s: float) -> list[Effect]:
        """Return the effects of an event, in the order in which they must begin. No event may follow `Exit`."""
        self._now_s = now_s
        effects = list(self._record(event))
        if isinstance(event, HostEvent) and isinstance(event.reply, str):  # A copy reports each of its files.
            return effects
        effects += self._update_statuses()
        phase = None
        while self.phase is not phase:
            phase = self.phase
            effects += self._advance()
        if phase is not Phase.ENDED:
            for host in self.hosts:
                is_ready = self.phase > Phase.PREPARING if host.is_main else self._has_server
                effects += host.advance(self._find_demand(host), now_s, may_begin=is_ready and not self._is_stopping)
            effects += self._update_statuses()
        return effects

    def _record(self, event: Event) -> Iterator[Effect]:
        match event:
            case signal.Signals():
                yield from self._on_signal(event)
            case RunStatus():
                self._run, self._answered_s = event, self._now_s
                self._has_seen_training |= not self._is_finished
            case LocalState():
                if event.training > self._local.training:
                    self._asked_s = self._now_s
                self._local = event
                is_training = Phase.STARTING < self.phase <= Phase.FINISHING and self._stop_signal is None
                if event.has_server_exited and is_training:
                    yield from self._stop(signal.SIGTERM)
            case HostEvent(name, reply):
                host = next(host for host in self.hosts if host.name == name)
                if isinstance(reply, str):
                    host.progress = reply
                    return
                if isinstance(reply, Done) and reply.final_status is not None:
                    self._run = reply.final_status
                yield from host.on_reply(reply, self._run_name, self._now_s)

    def _on_signal(self, number: signal.Signals) -> Iterator[Effect]:
        is_from_user = number in (signal.SIGINT, signal.SIGTERM)
        if self.phase >= Phase.STOPPING_HOSTS:
            if is_from_user and self._list_running():
                yield from (effect for host in self._list_running() for effect in host.end(self._now_s))
            elif is_from_user and self._is_local:
                yield Perform(LOCAL, LocalAction.STOP_SERVER)
        elif self._is_local or number == signal.SIGINT or (is_from_user and self.phase is Phase.FINISHING):
            yield from self._stop(number)
        else:
            self._detaches = True
            self._must_leave |= number.name != "SIGHUP"

    def _stop(self, number: signal.Signals) -> Iterator[Effect]:
        """Ask all workers to leave the run."""
        self._stop_signal = self._stop_signal or number
        if self._is_local:
            yield Perform(LOCAL, number)

    def _update_statuses(self) -> Iterator[Effect]:
        for host in self.hosts:
            yield from host.update_status(self._run, is_stopping=self._is_stopping)

    def _notify(self, key: object, text: str, level: int | None = None) -> Iterator[Effect]:
        """Announce a line, unless one with the same `key` has been."""
        if key not in self._notices:
            self._notices.add(key)
            yield Announce(text, level)

    # --- Conditions -----------------------------------------------------------------------------------------

    def _list_running(self) -> list[HostProgress]:
        return [host for host in self.hosts if not host.has_ended]

    @property
    def _is_finished(self) -> bool:
        return self._run.phase == "finished"

    @property
    def _is_stopping(self) -> bool:
        return self._stop_signal is not None or self.phase >= Phase.STOPPING_HOSTS

    @property
    def _is_server_hidden(self) -> bool:
        return self.main is not None and self.main.hides_server

    @property
    def _has_server(self) -> bool:
        """Whether the server has listened, so that its join URL is known."""
        return self._answered_s > -math.inf or self._is_server_hidden

    @property
    def _is_server_gone(self) -> bool:
        """Whether another command's server has been silent for so long that no host should wait for it."""
        silence_s = self._now_s - max(self._answered_s, self._started_s)
        return not (self._is_local or self.main or self._is_finished) and silence_s > MAX_SERVER_OUTAGE_S

    @property
    def _is_over(self) -> bool:
        """Whether the command has no reason to wait for the start of the training anymore."""
        if self._is_local:
            return self._is_stopping or self._local.has_first_exited or self._local.has_failed
        return self._is_stopping or self._must_leave or self._have_jobs_ended

    @property
    def _have_jobs_ended(self) -> bool:
        return not self._list_running() if self.main is None else self.main.has_ended

    @property
    def _have_all_failed(self) -> bool:
        """Whether every host has failed before its first step."""
        failed = [host.has_ended and host.status.state == "failed" and not host.has_trained for host in self.hosts]
        return bool(failed) and all(failed)

    @property
    def _is_held_up(self) -> bool:
        """Whether a further training has waited too long for some of the previous one's workers."""
        run = self._run
        lacks_workers = run.elapsed_s < 0 and 0 < len(run.members) < (run.min_workers or 0)
        return lacks_workers and run.training == self._training and self._now_s > self._served_s + MAX_SERVER_OUTAGE_S

    def _find_demand(self, host: HostProgress) -> Demand:
        if host.is_main:
            if self.phase is Phase.STOPPING_SERVER:
                return Demand.STOP
            return Demand.LEAVE if self._is_stopping else Demand.WAIT if self._pauses else Demand.TRAIN
        if self._is_stopping:
            return Demand.STOP
        if self._is_finished or self._is_server_gone:
            return Demand.FINISH
        is_serving = self._is_server_hidden or self._now_s < self._answered_s + MAX_SILENCE_S
        return Demand.TRAIN if is_serving and not self._pauses else Demand.WAIT

    # --- Phases ---------------------------------------------------------------------------------------------

    def _enter(self, phase: Phase) -> None:
        self.phase, self._entered_s, self._deadline_s = phase, self._now_s, math.inf

    def _has_waited(self, limit_s: float) -> bool:
        """Let the current phase last at most `limit_s` longer, and return whether its time is up."""
        self._deadline_s = min(self._deadline_s, self._now_s + limit_s)
        return self._now_s >= self._deadline_s

    def _advance(self) -> Iterator[Effect]:
        """Enter the next phase if the current one has nothing to wait for."""
        if Phase.STARTING < self.phase <= Phase.TRAINING and not self._is_over:
            yield from self._check_failed_hosts()
        match self.phase:
            case Phase.STARTING:
                self._start()
            case Phase.PREPARING:
                yield from self._prepare()
            case Phase.JOINING if self._pauses:
                yield from self._pause()
            case Phase.JOINING:
                yield from self._wait_for_batches()
            case Phase.TRAINING:
                yield from self._train()
            case Phase.SERVING:
                yield from self._serve()
            case Phase.DETACHING:
                yield from self._detach()
            case Phase.FINISHING:
                yield from self._finish()
            case Phase.STOPPING_HOSTS | Phase.STOPPING_SERVER:
                yield from self._shut_down()

    def _check_failed_hosts(self) -> Iterator[Effect]:
        """Pause the run if this machine would train alone, and warn if the run cannot start."""
        if self._is_local and self._have_all_failed and not self._is_finished:
            # A host may have trained since the last status.
            if self._answered_s > max(host.ended_s for host in self.hosts):
                self._needs_hosts = True
                yield from self._stop(signal.SIGTERM)
            return
        num_running, min_workers = len(self._list_running()), self._run.min_workers or 1
        is_blocked = self._run.elapsed_s < 0 and min_workers > num_running + (self.main is None)
        if is_blocked and num_running < len(self.hosts):
            text = f"the run still waits for {min_workers} workers. To start with fewer, lower --min-workers"
            yield from self._notify("blocked", text, logging.WARNING)

    def _start(self) -> None:
        self._started_s = self._now_s
        if not self._is_local:
            self._enter(Phase.JOINING if self.main is not None and self.main.attaches else Phase.PREPARING)
        elif self._is_stopping or self._local.has_server_exited or self._local.has_failed:
            self._enter(Phase.STOPPING_HOSTS)
        elif self._has_server:
            self._enter(Phase.PREPARING)

    def _prepare(self) -> Iterator[Effect]:
        if self.hosts and not self._is_over:
            if (self.main is not None and self.main.is_preparing) or (self._have_all_failed and not self._is_finished):
                return
            is_any_ready = any(host.job.device for host in self._others)
            limit_s = MAX_STRAGGLER_WAIT_S if is_any_ready else MAX_PREPARATION_WAIT_S
            if any(host.is_preparing for host in self._others) and not self._has_waited(limit_s):
                return
            yield from map(Announce, self.table)
        if self._is_local:
            yield Perform(LOCAL, LocalAction.TRAIN)
        self._enter(Phase.TRAINING if self._is_local else Phase.JOINING)

    def _wait_for_batches(self) -> Iterator[Effect]:
        if self._is_server_gone:
            self._enter(Phase.FINISHING)
            return
        if not self._is_over:
            absent_since_s = self._now_s - MAX_ABSENCE_S
            running = self._list_running()
            awaited = [host for host in running if host.is_main or not host.outage or host.lost_s > absent_since_s]
            if not all(host.has_joined or (self._is_server_hidden and host.job.device) for host in awaited):
                return
            if not (all(host.has_trained for host in awaited) or self._has_waited(MAX_JOINED_WAIT_S)):
                return
            if self.main is None and not self._detaches:
                yield Announce(f"{self._describe_training()} Ctrl+C removes only the hosts of this command.")
        self._enter(Phase.TRAINING)

    def _pause(self) -> Iterator[Effect]:
        assert self.main is not None
        if not self._is_over:
            if any(host.polled_s == -math.inf and not host.outage and host.has_job for host in self._list_running()):
                return
            if any(host.phase is HostPhase.CONNECTING and not host.outage for host in self.hosts):
                return
            if self.main.phase in (HostPhase.FETCHING, HostPhase.CLEANING):  # Its job has ended by itself.
                return
            yield from self._stop(signal.SIGINT)
        self._enter(Phase.TRAINING)

    def _describe_training(self) -> str:
        running = self._list_running()
        names = ", ".join(host.name for host in running if host.has_joined or self._is_server_hidden)
        return f"{self._run_name} now runs on {names}." if names else "No host has begun to train."

    def _train(self) -> Iterator[Effect]:
        if self._is_local:
            if self._local.has_failed or self._local.early_status or self._local.exit_status is not None:
                self._enter(Phase.SERVING)
            elif self._local.training > max(self._training, self._run.training, 1) and not self._is_stopping:
                yield from self._serve_next_training()
            elif self._is_held_up and not self._is_stopping:
                yield Announce(f"{self._run.run_name} begins without the workers that have not come.")
                yield from self._serve_training(self._run.training, max_awaited=len(self._run.members))
            return
        may_train_again = self._run.training and self._now_s < self._answered_s + MAX_REPLACEMENT_S
        has_ended = self.main is None and self._is_finished and not may_train_again
        is_cut_off = self._is_server_gone and all(host.outage for host in self._list_running())
        if self._is_stopping or self._have_jobs_ended or is_cut_off or has_ended:
            self._enter(Phase.FINISHING)
        elif self._detaches and (self._must_leave or self.main is None or self.main.phase is HostPhase.RUNNING):
            self._enter(Phase.DETACHING)

    def _serve_next_training(self) -> Iterator[Effect]:
        run = self._run
        is_outdated = not self._is_finished and self._answered_s <= self._asked_s
        if is_outdated and not self._has_waited(MAX_SILENCE_S):
            return
        if run.stop_reason == STOP_REASON and self._has_seen_training:
            yield Announce("The run was stopped, so the command's further trainings do not begin.")
            yield from self._stop(signal.SIGTERM)
            return
        # A machine that has dropped out must not hold up all further trainings.
        names = {left.name for left in list_absences(run).values() if left.reason == LeaveReason.FINISHED}
        names |= {member.name for member in run.members}
        yield from self._serve_training(self._local.training, max_awaited=len(names) or 1)

    def _serve_training(self, number: int, max_awaited: int) -> Iterator[Effect]:
        self._training, self._served_s, self._deadline_s = number, self._now_s, math.inf
        yield Perform(LOCAL, ServeTraining(number, max_awaited))

    def _serve(self) -> Iterator[Effect]:
        """After the script here has ended, wait until the other workers have finished or left."""
        local = self._local
        if not (self._is_finished or self._is_stopping or local.has_failed):
            if local.is_claimed:
                self._is_taken_over = True
                yield Announce(f"Another `loscar launch` continues {self._run_name}.")
                yield from self._stop(signal.SIGTERM)
            elif local.early_status or not self._list_present_workers() <= local.worker_names:
                if not self._is_offered:
                    self._is_offered = True
                    yield Perform(LOCAL, OfferRun(local.early_status or local.exit_status or 0))
                return
            elif not self._is_offered and self._now_s < self._started_s + self._reconnect_wait_s:
                return
        if local.exit_status is not None:
            self._needs_hosts |= local.exit_status == 0
            yield Perform(LOCAL, LocalAction.SUMMARIZE)
        if local.exit_status is not None or local.has_failed:
            self._enter(Phase.FINISHING)

    def _list_present_workers(self) -> set[str]:
        """Return the run's members, and the workers that may soon return from an outage."""
        last_departures = {left.name: left for left in self._run.departures}.values()
        absent = {left.name for left in last_departures if left.reason in OUTAGE_REASONS and left.ago_s < MAX_ABSENCE_S}
        return absent | {member.name for member in self._run.members}

    def _detach(self) -> Iterator[Effect]:
        if self._is_stopping or self._have_jobs_ended:
            self._enter(Phase.FINISHING)
            return
        if self.main is not None and self.main.polled_s < self._entered_s and not self._has_waited(QUIET_STOP_S):
            return
        yield from self._list_problems()
        yield Announce(self._describe_training())
        if self.main is not None:
            name = self._run_name
            yield Announce(f"Follow it with `loscar status {name}`, and get its files with `loscar fetch {name}`.")
        for host in self._list_running():
            if host.job.uses_tunnel:
                text = f"{host.name} has lost its tunnel, and trains again when you attach. --nat would avoid that"
                yield Announce(text, logging.WARNING)
        self._enter(Phase.ENDED)
        yield Exit(None)

    def _finish(self) -> Iterator[Effect]:
        splits_work = self._run.config.get("split_work")
        if self._is_finished and not self._is_stopping:
            busy = [host for host in self._list_running() if not host.outage]
            if busy and not self._has_waited(MAX_EPILOGUE_S):
                return
            # With only short runs, a slow host would never complete its installation. And without split work, each
            # script may save results of its own.
            if names := ", ".join(host.name for host in busy if host.is_preparing or not splits_work):
                text = f"Waiting for the installation or the script on {names}. Ctrl+C skips this."
                yield from self._notify(Phase.FINISHING, text)
                return
        for host in self._others:
            if self._is_finished and not splits_work and host.job.device:
                yield Announce(f"The files of {host.name} are in {host.session.project} there.")
        self._enter(Phase.STOPPING_HOSTS)

    def _shut_down(self) -> Iterator[Effect]:
        """End the hosts' jobs while the server still runs, and then the server."""
        running = self._list_running()
        if self.phase is Phase.STOPPING_HOSTS and all(host.is_main for host in running):
            self._enter(Phase.STOPPING_SERVER)
            if self._is_local:
                yield Perform(LOCAL, LocalAction.STOP_SERVER)
        elif not running and (self._local.has_server_exited or not self._is_local):
            self._enter(Phase.ENDED)
            yield from self._conclude()
        elif self._has_waited(QUIET_STOP_S):
            names = ", ".join(host.name for host in running)
            text = "Waiting until the run is saved and the other machines have what they need. Ctrl+C skips this."
            if running:
                text = f"Waiting for {names}. Ctrl+C skips this; the next launch fetches any missing files."
            yield from self._notify(bool(running), text)

    def _conclude(self) -> Iterator[Effect]:
        main, signal_status = self.main, 128 + (self._stop_signal or signal.SIGTERM)
        failures = "; ".join(f"{host.name}: {host.status.reason}" for host in self.hosts)
        error: LoscarError | None = None
        if self._needs_hosts and self._have_all_failed:
            hint = "correct the causes as advised above, or omit --hosts to train only on this machine"
            error = WorkerFailedError(f"every host has failed before its first step. {failures}").with_hint(hint)
        elif main is not None and main.has_job:
            text = f"{self._run_name} may still be running on {main.name}, and its files are not fetched"
            error = ConnectError(text).with_hint(f"once that host answers, use `loscar attach {self._run_name}`")
        elif not (self._is_local or main) and any(host.status.state == "failed" for host in self.hosts):
            error = WorkerFailedError(failures).with_hint("correct the causes, and repeat the command")
        elif self._is_server_gone:
            error = ConnectError(f"the server of {self._run_name} does not answer").with_hint("see `loscar status`")
        else:
            yield from self._list_problems()

        if self._is_local:
            status = signal_status if self._local.exit_status is None else self._local.exit_status
            yield Exit(status, self._run if self._has_server and not self._is_taken_over else None, error)
        else:
            yield Exit(signal_status if self._stop_signal else 0 if main is None else main.exit_status, None, error)

    def _list_problems(self) -> list[Announce]:
        return [Announce(WarningLine(line)) for line in format_host_problems(host.status for host in self.hosts)]
