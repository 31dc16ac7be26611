"""The server process: start, serve until the run is over, linger, stop."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import os
import signal
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

import grpc
from grpc_health.v1 import health, health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection

from loscar_core.errors import (
    ConfigError,
    InterruptedRunError,
    PortInUseError,
    ResourceError,
    RunMismatchError,
    ServerLostError,
)
from loscar_core.protocol.checkpoint import SavedState
from loscar_core.protocol.config import run_id_from_name
from loscar_core.protocol.history import Position
from loscar_core.protocol.round_plan import RoundKind, RoundPlan
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server import effects as fx
from loscar_core.server.machine import ServerMachine
from loscar_core.server.phases.handler import Phase
from loscar_core.server.status import config_to_dict
from loscar_proto._generated import parameter_server_pb2 as pb
from loscar_proto.rpc.address import check_port_free, format_address, parse_address
from loscar_proto.rpc.auth import check_server_security
from loscar_proto.rpc.channel import SERVER_OPTIONS, SERVICE_NAME, add_port
from loscar_proto.system.memory import allocate_in_temp_file
from loscar_proto.system.signals import ShutdownSignalHandler
from loscar_server.checkpoint import CheckpointStore
from loscar_server.config import ServerOptions
from loscar_server.event_log import EventLog
from loscar_server.initial_model import InitialModelFile
from loscar_server.service import ParameterService
from loscar_server.sockets import raise_connection_limit

if TYPE_CHECKING:
    from loscar_server.metrics import ServerMetrics

log = logging.getLogger("loscar.server")

SECOND_INTERRUPT_WINDOW_S = 5.0
"""Time for a second Ctrl+C after the first one."""


def format_effect(effect: fx.ServerEffect) -> tuple[int, str] | None:
    """The log line of an effect: (level, text), or None if it is not logged."""
    match effect:
        case fx.MemberJoined(name, slot, caller):
            return logging.INFO, f"{name} joined at slot {slot}" + (f" ({caller})" if caller.address else "")
        case fx.MemberLeft(d):
            return logging.INFO, f"{d.name} left: {d.reason.value}" + (f" ({d.detail})" if d.detail else "")
        case fx.RunStarted(position, members):
            return logging.INFO, f"run on at {position} with {members} workers"
        case fx.RoundCommitted() as r:
            text = f"round {r.position} committed: {len(r.included)} of {r.members} in {r.duration_s:.3f} s"
            return logging.DEBUG, text
        case fx.RunFinished(why):
            return logging.INFO, f"run finished: {why}"
        case fx.SteppedDown(detail):
            return logging.WARNING, f"stepping down: {detail}"
        case fx.Notice(text, is_warning):
            return logging.WARNING if is_warning else logging.INFO, text
        case _:
            return None


class ServerProcess:
    """A parameter server that can be embedded: `start`, `wait`, `close`.

    Args:
        options: see `ServerOptions`.
        on_effect: called with every effect that is not about sending.
    """

    def __init__(self, options: ServerOptions, on_effect: Callable[[fx.ServerEffect], None] | None = None) -> None:
        self._options = options
        self._observe = on_effect
        self._events = None if options.event_log is None else EventLog(options.event_log)
        self.address = ""
        self._has_restarted = False
        limits = replace(options.limits, file_allocator=allocate_in_temp_file)
        self._checkpoints = (
            None
            if options.checkpoint_dir is None
            else CheckpointStore(options.checkpoint_dir, options.keep_checkpoints)
        )
        saved, name = self._saved_state()
        run_id = run_id_from_name(name) if name else os.urandom(16)
        if options.init_from is not None and saved is None:  # The file may be gone by the time a run is resumed.
            limits = replace(limits, initial_model=InitialModelFile(options.init_from))
        elif options.init_from is not None:
            log.info("--init-from has no effect, since the run is resumed from its checkpoint")
        if saved is not None and limits.minority is None and self._has_restarted:
            # The user has chosen this state, so it needs no majority of the workers that it had.
            limits = replace(limits, minority=saved.replica.position)
        machine = ServerMachine(replace(options.config, name=name), limits, run_id, time.monotonic(), saved)
        self._claim_folder(machine.run_name)
        own = machine, options.security.token, self._note, options.stream_limits
        if self._checkpoints is None:
            self.service = ParameterService(*own)
        else:
            save_end = partial(self._save, self._checkpoints)
            self.service = ParameterService(*own, save_end, self._checkpoints.allocate_copy)
        self._saving: asyncio.Task[None] | None = None
        self._writing: asyncio.Task[None] | None = None
        self._settling: asyncio.Task[None] | None = None
        self._saved: Position | None = None
        self._saved_ending = "", ""  # `SavedState.finish_reason` and `pending_stop_reason` of the last checkpoint
        self._resumed = None if saved is None else saved.replica.position
        self._saved_at = -math.inf
        self._worth_saving = asyncio.Event()
        self._server: grpc.aio.Server | None = None
        self._ticking: asyncio.Task[None] | None = None
        self._watching: asyncio.Task[None] | None = None
        if saved is not None and saved.finish_reason:
            self._report_ignored_options()

    def _saved_state(self) -> tuple[SavedState | None, str]:
        """The checkpoint to go on from, and the run's name; empty for a new run, or one without a name."""
        checkpoints, resume, named = self._checkpoints, self._options.resume, self._options.run_name
        if checkpoints is None:
            return None, named or ""
        try:
            there = len(checkpoints.list_paths())
            if there and not resume:
                raise ConfigError(
                    f"{checkpoints.directory} holds checkpoints of a run: go on with --resume, or name another folder"
                )
            saved = (
                checkpoints.load_selected(resume)
                if isinstance(resume, str)
                else checkpoints.load_newest()
                if resume
                else None
            )
            if saved is not None and named is None and checkpoints.run_name is not None and isinstance(resume, str):
                named = checkpoints.run_name  # A file of another run must not replace this folder's run.
            if saved is not None and saved.config.shard != self._options.config.shard:
                ours, theirs = self._options.config.shard, saved.config.shard
                raise RunMismatchError(f"the checkpoint is of shard {theirs}, not {ours}")
            if saved is not None and named is not None and saved.run_id != run_id_from_name(named):
                raise RunMismatchError(f"the checkpoint is of run {saved.run_name}, not {named}").with_hint(
                    "a new run needs a folder of its own; to go on with that one, give its --run-name"
                )
            if saved is None and there and named is None:
                # A new run would have another id, and the old run's workers could not return their state to it.
                raise ConfigError(
                    f"none of the {there} checkpoints in {checkpoints.directory} is intact: give --run-name to recover "
                    "the run from its workers, or name another folder to begin a new one"
                )
            if saved is not None:
                saved = self._restart_if_asked(checkpoints, saved)
        except BaseException:
            checkpoints.close()
            raise
        if saved is not None:
            log.info("resuming run %s from its checkpoint at %s", saved.run_name, saved.replica.position)
            return saved, named or saved.config.name
        if resume:
            log.warning("no checkpoint to resume from in %s", checkpoints.directory)
            named = named or checkpoints.run_name  # its workers may hold it
        return None, named or ""

    def _restart_if_asked(self, checkpoints: CheckpointStore, saved: SavedState) -> SavedState:
        """Roll the run back or extend it if the options ask for that, and return the state to continue from."""
        round_, config = saved.replica.position.round, self._options.config
        if isinstance(self._options.resume, str):
            text = f"rolling the run back to round {round_}; after a later restart, use --resume without a checkpoint"
        elif checkpoints.was_newest_deleted:
            text = f"rolling the run back to round {round_}, since the newer checkpoints were deleted"
        elif saved.is_extended_by(config):
            text = f"extending the finished run from round {round_}"
        else:
            if saved.finish_reason:
                log.warning(
                    "the run finished at round %d after %.0f s (%s), so this server only serves its model. To continue "
                    "it, raise --rounds, --duration or --max-steps; to start a new run from it, use --init-from",
                    *(round_, saved.elapsed_s, saved.finish_reason),
                )
            return saved
        log.warning("%s", text)
        self._has_restarted = True
        try:
            return checkpoints.restart_from(saved)
        except OSError as error:
            raise ResourceError(f"checkpoints in {checkpoints.directory}: {error.strerror or error}") from None

    def _claim_folder(self, run: str) -> None:
        if self._checkpoints is None:
            return
        try:
            self._checkpoints.set_run_name(run)
        except OSError as error:
            self._checkpoints.close()
            reason = error.strerror or error  # not a wrong option: whoever watches over this process may try again
            raise ResourceError(f"checkpoints in {self._checkpoints.directory}: {reason}") from None

    @property
    def run_id(self) -> bytes:
        return self.service.machine.run_id

    def _note(self, effect: fx.ServerEffect) -> None:
        line = format_effect(effect)
        if line is not None:
            log.log(*line)
        if self._events is not None:
            self._events.record(effect, self.service.machine.term)
        if isinstance(effect, fx.RunStarted):
            if (aggregator := self.service.machine.aggregator) is not None:
                log.info("memory policy: %s", aggregator.memory_policy.describe())
            self._report_ignored_options()
        if self._ending != self._saved_ending and not self.service.machine.members.by_peer:
            self._worth_saving.set()  # No worker would repeat the request to stop to the next server.
        # Not after every one: the few checkpoints that are kept should lie some time apart.
        due = time.monotonic() >= self._saved_at + self._options.checkpoint_every_s / 2
        if isinstance(effect, fx.RoundCommitted) and effect.plan.kind is RoundKind.FULL_SYNC and due:
            following = self.service.machine.open_round
            if following is None or following.plan.kind is not RoundKind.FULL_SYNC:
                self._worth_saving.set()
        if isinstance(effect, fx.RoundCommitted) and effect.plan.kind is RoundKind.FINAL:
            self._settle(effect.plan)
        if self._observe is not None:
            self._observe(effect)

    def _report_ignored_options(self) -> None:
        """Log the given options that differ from those of the run that was recovered."""
        given, kept = config_to_dict(self._options.config), config_to_dict(self.service.machine.config)
        ignored = [
            f"--{name.replace('_', '-')} {given[name]} (the run has {kept[name]})"
            for name in given
            if name in self._options.explicit_options and given[name] != kept[name]
        ]
        if ignored:
            log.warning("ignored, since the run keeps its configuration: %s", ", ".join(ignored))

    @property
    def _ending(self) -> tuple[str, str]:
        """The `SavedState.finish_reason` and `pending_stop_reason` that a checkpoint would have now."""
        machine = self.service.machine
        if machine.phase is Phase.FINISHED:
            return machine.stop_reason or "", ""
        return "", "" if machine.stop_request is None else machine.stop_request.reason

    def _settle(self, plan: RoundPlan) -> None:
        """A final round has made its range of a large model what it will be in the end: save that already."""
        machine, before = self.service.machine, self._settling
        if self._checkpoints is None or machine.replica is None or plan.selection is not SelectionKind.RANGE:
            return
        if machine.phase is Phase.FINISHED:
            return  # all of it is saved
        vector, checkpoints = machine.replica.vector, self._checkpoints
        where = plan.indexer(machine.config.seed, vector.size)
        assert isinstance(where, slice)

        async def settle() -> None:
            if before is not None:
                await before
            await asyncio.to_thread(checkpoints.write_final_range, vector, where)

        self._settling = asyncio.create_task(settle(), name="settle")

    async def start(self) -> str:
        """Bind and serve; returns the address.

        Raises:
            PortInUseError: the port is taken, or the host is not one of this machine's.
            ConfigError: a public address without TLS and token.
        """
        host, port = parse_address(self._options.listen, "--listen")
        missing = check_server_security(host, self._options.security)
        if missing is not None:
            log.warning("%s is served without %s: anyone who reaches it can join, read and end the run", host, missing)
        check_port_free(host, port)
        options = [*SERVER_OPTIONS, ("grpc.max_allowed_incoming_connections", raise_connection_limit())]
        server = grpc.aio.server(interceptors=(self.service.admission,), options=options)
        server.add_generic_rpc_handlers((self.service.make_rpc_handler(),))
        checks = health.aio.HealthServicer()
        health_pb2_grpc.add_HealthServicer_to_server(checks, server)
        names = (SERVICE_NAME, health.SERVICE_NAME, reflection.SERVICE_NAME)
        reflection.enable_server_reflection(names, server)
        assert pb.DESCRIPTOR.services_by_name["ParameterServer"].full_name == SERVICE_NAME
        try:
            bound = add_port(server, format_address(host, port), self._options.security)
        except RuntimeError:
            bound = 0
        if bound == 0:  # another process was faster
            raise PortInUseError(f"cannot listen on {format_address(host, port)}")
        await server.start()
        for name in ("", SERVICE_NAME):
            await checks.set(name, health_pb2.HealthCheckResponse.SERVING)
        self._server = server
        if self._events is not None:
            self._events.write("serving", self.service.machine.term, pid=os.getpid(), run=self.run_id.hex())
        self._ticking = asyncio.create_task(self.service.run_timer(), name="tick")
        self._ticking.add_done_callback(self._tick_ended)
        self._watching = asyncio.create_task(
            self.service.admission.monitor_connections(bound), name="watch connections"
        )
        if self._checkpoints is not None:
            self._saving = asyncio.create_task(self._save_regularly(self._checkpoints), name="checkpoints")
        self.address = format_address(host, bound)
        return self.address

    async def _save_regularly(self, checkpoints: CheckpointStore) -> None:
        while True:  # also after the run's end, as long as that is not saved
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._worth_saving.wait(), self._options.checkpoint_every_s)
            self._worth_saving.clear()
            if not self._ends_soon:
                await self._save(checkpoints)

    @property
    def _ends_soon(self) -> bool:
        """Whether the next checkpoint can be that of the run's end, which it would hold up: its final rounds are on,
        and have not taken long."""
        rounds = self.service.machine.aggregator
        young = time.monotonic() < self._saved_at + 2 * self._options.checkpoint_every_s
        is_ending = rounds is not None and rounds.open_round is not None and rounds.is_final_round
        return young and is_ending and bool(self.service.machine.members.by_peer)

    async def _save(self, checkpoints: CheckpointStore) -> None:
        """Write a checkpoint off the loop, unless nothing has changed since the last one."""
        machine = self.service.machine
        while self._writing is not None and not self._writing.done():
            await asyncio.wait({self._writing})  # not the task itself, which must not be cancelled
        if machine.replica is None or (machine.replica.position, self._ending) == (self._saved, self._saved_ending):
            return
        self._writing = asyncio.create_task(self._write(checkpoints), name="checkpoint")
        # A write cannot be cancelled half-way; the next one waits for it.
        await asyncio.shield(self._writing)

    async def _write(self, checkpoints: CheckpointStore) -> None:
        try:
            state = await self.service.copy_state()
            if state is None:
                return  # a recovery has begun meanwhile
            if self._settling is not None:
                await self._settling
            path = await asyncio.to_thread(checkpoints.write, state)
        except Exception as error:  # a run without checkpoints is better than none
            reason = error.strerror if isinstance(error, OSError) else repr(error)
            if self.service.machine.phase is Phase.FINISHED:
                log.error("the final model could not be saved: %s; trying again until this server ends", reason)
            else:
                log.error("no checkpoint could be written: %s; the run goes on, and the last one is kept", reason)
            return
        self._saved, self._saved_at = state.replica.position, time.monotonic()
        self._saved_ending = state.finish_reason, state.pending_stop_reason
        log.debug("checkpoint %s", path)

    def _tick_ended(self, task: asyncio.Task[None]) -> None:
        # Without its clock the machine would hang the run silently.
        if not task.cancelled() and task.exception() is not None:
            log.critical("the server's clock task died", exc_info=task.exception())
            self.service.finished.set()

    async def wait_finished(self) -> None:
        """Wait until the run is over.

        Raises:
            ServerLostError: this process stepped down for a later term, or its clock died.
        """
        await self.service.finished.wait()
        if self.service.step_down_reason is not None:
            raise ServerLostError(self.service.step_down_reason)
        if self._ticking is not None and self._ticking.done():
            self._ticking.result()

    async def close(self) -> None:
        """Tell the members, end every stream, free the port."""
        if self._ticking is not None:
            self._ticking.cancel()
            await asyncio.gather(self._ticking, return_exceptions=True)
        if self._watching is not None:
            self._watching.cancel()
            await asyncio.gather(self._watching, return_exceptions=True)
        if self._saving is not None:
            self._saving.cancel()
            await asyncio.gather(self._saving, return_exceptions=True)
        if self._server is not None:
            await self.service.shut_down()
        if self._checkpoints is not None:  # after the last commit
            await self._save(self._checkpoints)
            if self._settling is not None:
                await self._settling
            self._checkpoints.close()
            self._checkpoints = None
        if self._server is not None:
            await self._server.stop(grace=0.5)
            self._server = None
        if self._events is not None:
            self._events.close()

    def check_final_model_saved(self) -> None:
        """Raises ResourceError if, after `close`, there is no checkpoint of the run's end, but should be."""
        replica = self.service.machine.replica
        if self._options.checkpoint_dir and replica and replica.position not in (self._saved, self._resumed):
            raise ResourceError(
                f"the final model of run {self.service.machine.run_name} is not in {self._options.checkpoint_dir}: "
                "only its workers may have it"
            )

    def log_paused(self) -> None:
        """Log, after `close`, where the run's state is."""
        replica, name = self.service.machine.replica, self.service.machine.run_name
        next_one = "" if self._options.run_name else f"; to go on, start the next server with --run-name {name}"
        if replica is None:
            log.info("paused; this server had no run")
        elif replica.position == self._saved:
            log.info("paused run %s at %s, which is saved%s", name, replica.position, next_one)
        else:
            log.info("paused run %s at %s, which the workers hold%s", name, replica.position, next_one)


async def serve(
    options: ServerOptions, on_ready: Callable[[ServerProcess], None], metrics: ServerMetrics | None = None
) -> bool:
    """Run a server until its run is over and it has lingered, or a signal stops it.

    SIGTERM pauses the run: a checkpoint is written, workers are told to look for the next server, and the process ends.
    So do the other `ShutdownSignalHandler`. SIGINT does the same after `SECOND_INTERRUPT_WINDOW_S`; a second SIGINT before that ends the run for
    all workers, with its final round, and then the process. The next signal pauses a run that is still ending, and one
    more of the same kind ends the process at once.

    Args:
        on_ready: called once the server listens.
        metrics: gets every effect and the server's figures.

    Returns:
        True if the run was paused, False if it has ended.

    Raises:
        ServerLostError: see `ServerProcess.wait_finished`.
        ResourceError: see `ServerProcess.check_final_model_saved`.
    """
    loop = asyncio.get_running_loop()
    process = ServerProcess(options, None if metrics is None else metrics.record)
    if metrics is not None:
        metrics.set_service(process.service, loop)
    await process.start()
    leave = asyncio.Event()
    paused = asyncio.Event()
    interrupted: asyncio.TimerHandle | None = None

    def on_signal(number: signal.Signals, again: bool) -> None:
        nonlocal interrupted
        machine = process.service.machine
        if paused.is_set():
            if again:
                log.warning("ended at once: the workers hold what was not saved")
                os._exit(InterruptedRunError.exit_code)  # not sys.exit: that would wait for a disk that hangs
        elif machine.phase is Phase.FINISHED:  # the first ends the lingering, the second the wait for the workers' end
            (paused if leave.is_set() else leave).set()
        elif number != signal.SIGINT or leave.is_set() or not (machine.replica or len(machine.members)):
            log.info("pausing the run; once more to stop at once")
            paused.set()
            if interrupted is not None:
                interrupted.cancel()
        elif interrupted is None:
            text = "stopping in %g s: workers train on, and the next server goes on; Ctrl+C again ends the run"
            log.info(text, SECOND_INTERRUPT_WINDOW_S)
            interrupted = loop.call_later(SECOND_INTERRUPT_WINDOW_S, on_signal, signal.SIGTERM, False)
        else:
            interrupted.cancel()
            log.info("ending the run; once more to stop at once")
            leave.set()
            process.service.stop("interrupted")

    def hear(number: signal.Signals, again: bool) -> None:
        if loop.is_closed():
            os._exit(128 + number)
        loop.call_soon_threadsafe(on_signal, number, again)

    ShutdownSignalHandler(hear).install()
    on_ready(process)
    running = asyncio.create_task(process.wait_finished())
    pause = asyncio.create_task(paused.wait())
    try:
        await asyncio.wait({running, pause}, return_when=asyncio.FIRST_COMPLETED)
        if not running.done():
            await process.close()
            process.log_paused()
            return True
        running.result()
        lingering = asyncio.create_task(leave.wait())
        await asyncio.wait({lingering, pause}, timeout=options.linger_s, return_when=asyncio.FIRST_COMPLETED)
        lingering.cancel()
        ending = asyncio.create_task(_end_of(process.service, seen=leave.is_set()))
        await asyncio.wait({ending, pause}, return_when=asyncio.FIRST_COMPLETED)
        ending.cancel()
    finally:
        running.cancel()
        pause.cancel()
        await process.close()
    process.check_final_model_saved()
    return False


async def _end_of(service: ParameterService, *, seen: bool) -> None:
    """Wait until all have the run's end: workers, those who are fetching it, and those that watch it, unless there was
    time enough for them."""
    await service.wait_for_final_delivery()
    if seen:
        await service.wait_for_status_clients()
    await service.wait_for_fetches()
