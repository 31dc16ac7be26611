"""The lifecycle of a server process: startup, serving, signal handling and shutdown."""

from __future__ import annotations

import asyncio
import logging
import os
import secrets
import signal
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

import grpc
from grpc_health.v1 import health, health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection

from loscar_core.errors import InterruptedRunError, PortInUseError, ResourceError
from loscar_core.protocol.checkpoint import SavedState
from loscar_core.protocol.config import run_id_from_name
from loscar_core.server import effects as fx
from loscar_core.server.membership.member_table import Departure
from loscar_core.server.state import ServerPhase
from loscar_core.server.state_machine import ServerStateMachine
from loscar_core.system.log_handler import KEY_FACT
from loscar_core.system.memory import allocate_in_temp_file
from loscar_core.system.signals import ShutdownSignalHandler
from loscar_core.system.sockets import raise_connection_limit
from loscar_core.units import format_duration
from loscar_proto.rpc.address import check_port_free, format_address, local_host, parse_address
from loscar_proto.rpc.auth import check_server_security
from loscar_proto.rpc.channel import SERVER_OPTIONS, SERVICE_NAME, add_port
from loscar_proto.rpc.iroh_address import read_relay_url
from loscar_proto.rpc.join_url import JoinUrlIssuer
from loscar_server.account_file import AccountFile
from loscar_server.checkpoint import CheckpointStore
from loscar_server.checkpoint_saver import CheckpointSaver
from loscar_server.config import ServerOptions
from loscar_server.earlier_trainings import EarlierTrainings
from loscar_server.event_log import EventLog
from loscar_server.initial_model import open_initial_model
from loscar_server.resume import load_start_state, require_same_options
from loscar_server.service import ParameterService

if TYPE_CHECKING:
    from loscar_server.metrics import ServerMetrics

log = logging.getLogger("loscar.server")

SECOND_INTERRUPT_WINDOW_S = 5.0
"""Time after a first Ctrl+C within which a second one finishes the run instead of pausing it."""

INTERRUPT_REPORT_S, MAX_LAST_STEPS_WAIT_S = 1.0, 20.0
"""Seconds that a pausing server gives scripts to report that they end too, and to send their last steps."""

POLL_INTERVAL_S = 0.05


def format_effect(effect: fx.ServerEffect) -> tuple[int, str] | None:
    """Return the log level and message for an event that the state machine emits, or None if it is not logged."""
    match effect:
        case fx.MemberJoined(name, _, caller):
            return logging.INFO, f"{name} joined" + (f" ({caller})" if caller.address else "")
        case Departure() as departure:
            return logging.INFO, f"{departure.name} left" + (f": {departure.detail}" if departure.detail else "")

        case fx.RunStarted(position, members):
            action = f"resumed training at round {position.round}" if position.round > 0 else "started training"
            return logging.INFO, f"{action} with {members} worker{'' if members == 1 else 's'}"
        case fx.RoundCommitted() as commit:
            included = f"{len(commit.included)} of {commit.members}"
            text = f"round {commit.position} committed: {included} in {commit.duration_s:.3f} s"
            return logging.DEBUG, text
        case fx.RunFinished(reason):
            return logging.INFO, f"run finished: {reason}"

        case fx.LogLine(text, is_debug=True):
            return logging.DEBUG, text
        case fx.LogLine(text, is_warning):
            return logging.WARNING if is_warning else logging.INFO, text
        case _:
            return None


def _make_machine(options: ServerOptions, run_name: str, saved: SavedState | None) -> ServerStateMachine:
    check_recovered = partial(require_same_options, options.config, options.explicit_options)
    limits = replace(options.limits, file_allocator=allocate_in_temp_file, check_recovered=check_recovered)
    if options.init_from is not None:
        if saved is None:  # The file may be gone by the time a run is resumed.
            limits = replace(limits, initial_model=open_initial_model(options.init_from))
        else:
            log.info("--init-from has no effect, since the run is resumed from its checkpoint")
    run_id = run_id_from_name(run_name) if run_name else os.urandom(16)
    config = replace(options.config, name=run_name, start_id=secrets.randbits(63))
    return ServerStateMachine(
        config, limits, run_id, time.monotonic(), saved, adopts_run=not run_name and saved is None
    )


class ServerProcess:
    """A parameter server that runs on the caller's event loop: call `start`, `wait_finished` and `close`.

    Args:
        notify: Shows a message about a full disk to a user who waits for this server. If it is given, `close` waits
            until a disk has room for the run's state.

    Attributes:
        address: HOST:PORT on which the server listens; empty before `start`.
        listeners: Called with every event that the state machine emits, other than `SendToPeers` and `CloseStream`.
    """

    def __init__(self, options: ServerOptions, notify: Callable[[str], None] | None = None) -> None:
        self._options = options
        self._waits_for_space = notify is not None
        self._event_log = None if options.event_log is None else EventLog(options.event_log)
        self.address = ""
        self.listeners: list[Callable[[fx.ServerEffect], None]] = []
        self._server: grpc.aio.Server | None = None
        self._timer_task: asyncio.Task[None] | None = None
        self._tasks: list[asyncio.Task[None]] = []
        self._store: CheckpointStore | None = None
        self._saver: CheckpointSaver | None = None
        self._account_file: AccountFile | None = None

        save_final_state = allocate_copy = None
        with ExitStack() as on_failure:
            if options.checkpoint_dir is not None:
                self._store = CheckpointStore(options.checkpoint_dir, options.keep_checkpoints)
                on_failure.callback(self._store.close)
            run_name, saved = load_start_state(self._store, options)
            machine = _make_machine(options, run_name, saved)
            if self._store is not None:
                self._store.set_run_name(machine.run_name)
                self._saver = CheckpointSaver(self._store, machine, options.checkpoint_every_s, notify or log.warning)
                self.listeners.append(self._saver.on_effect)
                self._account_file = AccountFile(self._store.directory, machine)
                if options.resume:
                    self._account_file.restore()
                save_final_state = self._saver.save
                allocate_copy = self._store.allocate_file_backed_array
            on_failure.pop_all()

        self._resumed_position = None if saved is None else saved.replica.position
        self.service = ParameterService(
            machine,
            options.security.token,
            self._handle_effect,
            options.stream_limits,
            save_final_state=save_final_state,
            allocate_copy=allocate_copy,
        )
        self.service.training = options.training
        make_machine = partial(_make_machine, replace(options, init_from=None))
        self._earlier_trainings = EarlierTrainings(options, self.service, make_machine)

    def _handle_effect(self, effect: fx.ServerEffect) -> None:
        line = format_effect(effect)
        if line is not None:
            log.log(*line, extra={"is_in_status": isinstance(effect, fx.LogLine)})
        if self._event_log is not None:
            self._event_log.record(effect, self.service.machine.term)
        if isinstance(effect, fx.RunStarted):
            if self._store is not None:  # The server may have adopted the run of its workers.
                with suppress(ResourceError):  # The next checkpoint names the run too, and reports a full disk.
                    self._store.set_run_name(self.service.machine.run_name)
            aggregator = self.service.machine.handler.aggregator
            assert aggregator is not None
            log.debug("memory policy: %s", aggregator.memory_policy.name)
        for listener in self.listeners:
            listener(effect)

    async def start(self, *further_handlers: grpc.GenericRpcHandler) -> str:
        """Start serving, also the calls of `further_handlers`, and return the address that the server listens on.

        Raises:
            PortInUseError: The port is taken, or the host is not an address of this machine.
            ConfigError: The address is public, but TLS or a token is missing.
        """
        host, port = parse_address(self._options.listen, "--listen")
        warning = check_server_security(host, self._options.security)
        if warning is not None:
            log.warning("%s is served %s", host, warning)
        check_port_free(host, port)
        options = [*SERVER_OPTIONS, ("grpc.max_allowed_incoming_connections", raise_connection_limit())]
        server = grpc.aio.server(interceptors=(self.service.admission, self._earlier_trainings), options=options)
        server.add_generic_rpc_handlers((self.service.make_rpc_handler(), *further_handlers))
        health_service = health.aio.HealthServicer()
        health_pb2_grpc.add_HealthServicer_to_server(health_service, server)
        names = (SERVICE_NAME, health.SERVICE_NAME, reflection.SERVICE_NAME)
        reflection.enable_server_reflection(names, server)
        try:
            bound_port = add_port(server, format_address(host, port), self._options.security)
        except RuntimeError:  # Another process took the port after the check above.
            raise PortInUseError(f"cannot listen on {format_address(host, port)}") from None
        await server.start()
        if self._options.nat:
            from loscar_proto.rpc.iroh_tunnel import TunnelListener, bind_endpoint

            issuer = self._options.security.token
            assert isinstance(issuer, JoinUrlIssuer)
            relay = read_relay_url()
            endpoint = await bind_endpoint(relay, issuer.iroh_secret_key)
            self.service.admission.tunnels = TunnelListener(endpoint, relay, (local_host(host), bound_port))
        for name in ("", SERVICE_NAME):
            await health_service.set(name, health_pb2.HealthCheckResponse.SERVING)
        self._server = server
        if self._event_log is not None:
            self._event_log.write(
                "serving", self.service.machine.term, pid=os.getpid(), run=self.service.machine.run_id.hex()
            )
        self._timer_task = asyncio.create_task(self.service.run_timer(), name="tick")
        self._timer_task.add_done_callback(self._on_timer_done)
        monitor = asyncio.create_task(
            self.service.admission.monitor_connections(bound_port), name="monitor connections"
        )
        self._tasks = [self._timer_task, monitor]
        if self._saver is not None:
            self._tasks.append(asyncio.create_task(self._saver.run(), name="checkpoints"))
        if self._account_file is not None:
            self._tasks.append(asyncio.create_task(self._account_file.run(), name="accounts"))
        self.address = format_address(host, bound_port)
        return self.address

    def _on_timer_done(self, task: asyncio.Task[None]) -> None:
        # Without the timer no deadline would expire, and the run could hang silently.
        if not task.cancelled() and task.exception() is not None:
            log.critical("the server's timer task crashed", exc_info=task.exception())
            self.service.finished.set()

    async def wait_finished(self) -> None:
        """Wait until the run has finished. If the timer task crashed, re-raise its exception."""
        await self.service.finished.wait()
        if self._timer_task is not None and self._timer_task.done():
            self._timer_task.result()

    async def collect_last_steps(self) -> None:
        """Let all scripts stop at the same step, and wait until they have sent their training up to it."""
        machine = self.service.machine
        if self._saver is None or not machine.config.split_work:
            return
        started_s = time.monotonic()
        machine.split_run.scheduler.request_pause()
        self._saver.is_pausing = True
        await self._saver.save()  # The manager may kill this process before the wait is over.
        while machine.members.by_peer and machine.phase is ServerPhase.RUNNING:
            limit_s = MAX_LAST_STEPS_WAIT_S if machine.awaits_last_steps else INTERRUPT_REPORT_S
            if time.monotonic() > started_s + limit_s:
                return
            await asyncio.sleep(POLL_INTERVAL_S)

    async def close(self) -> None:
        """Disconnect all workers, write a last checkpoint and release the port."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        if self._server is not None:
            await asyncio.gather(self.service.shut_down(), self._earlier_trainings.close())
        if self._saver is not None:  # No round can be committed after this point.
            await self._saver.close(waits_for_space=self._waits_for_space)
            replica = self.service.machine.replica
            if self._account_file is not None and replica and replica.position == self._saver.saved_position:
                self._account_file.remove()
        if self._server is not None:
            await self._server.stop(grace=0.5)
            if self.service.admission.tunnels is not None:
                await self.service.admission.tunnels.close()
            self._server = None
        if self._event_log is not None:
            self._event_log.close()

    @property
    def is_waiting_for_space(self) -> bool:
        return self._saver is not None and self._saver.is_waiting_for_space

    def check_saved(self, what: str) -> None:
        """Raise `ResourceError` about `what` if checkpoints are enabled, but lack the model. Call after `close`."""
        replica = self.service.machine.replica
        if self._saver is None or replica is None or self.service.machine.is_model_torn:
            return
        if replica.position not in (self._saver.saved_position, self._resumed_position):
            raise ResourceError(
                f"{what} of run {self.service.machine.run_name} is not in {self._options.checkpoint_dir}: "
                "only its workers may have it"
            )

    def log_paused(self) -> None:
        """Log whether a paused run's state is in a checkpoint or only on its workers. Call after `close`."""
        replica = self.service.machine.replica
        if replica is None:
            log.info("paused; this server had no run")
            return
        name = self.service.machine.run_name
        change = "" if self._options.checkpoint_dir is None or self._options.resume else " with --resume"
        is_saved = self._saver is not None and replica.position == self._saver.saved_position
        state = "which is saved" if is_saved else "which the workers hold"
        if self._saver is not None and self.service.machine.is_model_torn:
            state += f" (without them, it resumes at step {self.service.machine.checkpoint_step})"
        text = "paused run %s at round %d, %s; to continue, repeat the command%s"
        log.info(text, name, replica.position.round, state, change, extra=KEY_FACT)


async def serve(
    options: ServerOptions,
    on_ready: Callable[[ServerProcess], None],
    metrics: ServerMetrics | None = None,
    notify: Callable[[str], None] | None = None,
    make_handlers: Callable[[ParameterService], Sequence[grpc.GenericRpcHandler]] = lambda _: (),
) -> bool:
    """Run a server until its run has finished and `--linger` has elapsed, or until a signal pauses the run.

    SIGTERM and the other shutdown signals pause the run: the server writes a checkpoint, tells the workers to wait for
    the next server, and exits. SIGINT does the same after `SECOND_INTERRUPT_WINDOW_S`. A second SIGINT within that time
    instead finishes the run with a final round, and a third pauses it after all. While the server is pausing, a
    repeated SIGINT or SIGTERM exits immediately.

    Args:
        on_ready: Called once the server is listening.
        notify: The argument of `ServerProcess`.
        make_handlers: Returns further services for the server's port.

    Returns:
        True if the run was paused, False if it finished.

    Raises:
        ResourceError: The last checkpoint could not be written.
    """
    loop = asyncio.get_running_loop()
    process = ServerProcess(options, notify)
    if metrics is not None:
        process.listeners.append(metrics.record)
        metrics.set_service(process.service, loop)
    await process.start(*make_handlers(process.service))
    exit_requested = asyncio.Event()
    pause_requested = asyncio.Event()
    pause_timer: asyncio.TimerHandle | None = None
    may_scripts_end_too = False

    def on_signal(number: signal.Signals, is_repeated: bool) -> None:
        nonlocal pause_timer, may_scripts_end_too
        machine = process.service.machine
        has_run = machine.replica is not None or len(machine.members) > 0

        if pause_requested.is_set() or process.is_waiting_for_space:
            if is_repeated or (process.is_waiting_for_space and number == signal.SIGTERM):
                log.warning("exiting immediately; only the workers hold the unsaved progress")
                os._exit(InterruptedRunError.exit_code)  # sys.exit would wait for a thread that is stuck on the disk.
        elif machine.phase is ServerPhase.FINISHED:
            # The first signal ends the linger period. The second ends the wait for workers to get the final model.
            if exit_requested.is_set():
                pause_requested.set()
            exit_requested.set()
        elif number != signal.SIGINT or exit_requested.is_set() or not has_run:
            log.info("pausing the run; repeat the signal to exit immediately")
            may_scripts_end_too = number.name != "SIGUSR1"  # `loscar launch` sends that after its script has exited.
            pause_requested.set()
            if pause_timer is not None:
                pause_timer.cancel()
        elif pause_timer is None:
            # Ctrl+C may mean to pause the run or to end it, so the server waits briefly for a second one.
            text = "stopping in %g s: workers keep training and wait for the next server; Ctrl+C again ends the run"
            log.info(text, SECOND_INTERRUPT_WINDOW_S)
            pause_timer = loop.call_later(SECOND_INTERRUPT_WINDOW_S, on_signal, signal.SIGTERM, False)
        else:
            pause_timer.cancel()
            log.info("ending the run; press Ctrl+C again to pause it instead")
            exit_requested.set()
            process.service.stop("interrupted")

    def forward_signal(number: signal.Signals, is_repeated: bool) -> None:
        if loop.is_closed():
            os._exit(128 + number)
        loop.call_soon_threadsafe(on_signal, number, is_repeated)

    ShutdownSignalHandler(forward_signal).install()
    on_ready(process)
    run_task = asyncio.create_task(process.wait_finished())
    pause_task = asyncio.create_task(pause_requested.wait())
    try:
        await asyncio.wait({run_task, pause_task}, return_when=asyncio.FIRST_COMPLETED)
        if not run_task.done():
            if may_scripts_end_too:
                await process.collect_last_steps()
            await process.close()
            process.log_paused()
            process.check_saved("the latest progress")
            return True
        run_task.result()
        if options.linger_s and not exit_requested.is_set():
            log.info("serving the final model for up to %s (--linger); Ctrl+C exits", format_duration(options.linger_s))
        linger_task = asyncio.create_task(exit_requested.wait())
        await asyncio.wait({linger_task, pause_task}, timeout=options.linger_s, return_when=asyncio.FIRST_COMPLETED)
        linger_task.cancel()
        delivery_task = asyncio.create_task(process.service.wait_for_clients(linger_skipped=exit_requested.is_set()))
        await asyncio.wait({delivery_task, pause_task}, return_when=asyncio.FIRST_COMPLETED)
        delivery_task.cancel()
    finally:
        run_task.cancel()
        pause_task.cancel()
        await process.close()
    process.check_saved("the final model")
    return False
