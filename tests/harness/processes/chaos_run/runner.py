"""Runs the processes of a chaos run, and injects the planned faults."""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import os
import signal
import socket
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from pathlib import Path

import psutil

from loscar.client.retry_policy import MAX_BACKOFF_S
from loscar_cli.launch.processes import ChildProcess, start_child
from loscar_cli.link_spec import LinkSpec
from loscar_cli.options import to_arguments, to_settings
from loscar_core.errors import LoscarError, WorkerFailedError
from loscar_core.server.status import RunStatus
from loscar_proto.rpc.admin_client import AdminClient
from loscar_proto.rpc.auth import ClientSecurity
from tests.harness.networks.controlled_link import ControlledLink
from tests.harness.processes.chaos_run.faults import LEASE_S, Fault
from tests.harness.processes.chaos_run.options import ChaosOptions

log = logging.getLogger("loscar.chaos")

LINKS = ("rtt=4ms,rate=50mbit", "rtt=20ms,rate=50mbit", "rtt=60ms,rate=20mbit", "rtt=120ms,rate=20mbit")
"""The links differ, so that a commit reaches one worker while it is still in flight to the others."""

SLOW_LINK = LinkSpec.parse("rtt=2.5s,rate=1mbit")
"""A link slow enough to turn its worker into a straggler."""

START_S, RECOVERY_S, END_S = 120.0, 60.0, 60.0
STATUS_S, EVENT_S = 0.1, 0.003
AHEAD_S = 0.04
"""Time for a commit to reach the worker with the fastest link."""


def free_port() -> int:
    """Return a free port on 127.0.0.1."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port: int = probe.getsockname()[1]
        return port


@dataclass
class Process:
    """A supervised process that is restarted until it exits on its own.

    Attributes:
        child: The current or most recent child process.
        starts: Number of times the process was started.
        down_s: Delay between a kill and the restart.
        killed: Whether a fault killed the child.
        ended: Set when the process has exited on its own.
    """

    name: str
    child: ChildProcess | None = None
    starts: int = 0
    down_s: float = 0.0
    killed: bool = False
    ended: asyncio.Event = field(default_factory=asyncio.Event)

    def signal(self, number: int) -> bool:
        """Send a signal. Return False if the process is not running."""
        if self.child is None or self.child.process.returncode is not None:
            return False
        with contextlib.suppress(ProcessLookupError):
            self.child.process.send_signal(number)
            return True
        return False

    def kill(self, down_s: float) -> bool:
        self.killed, self.down_s = True, down_s
        return self.signal(signal.SIGKILL)

    async def pause(self, duration_s: float) -> bool:
        stopped = self.child
        if not self.signal(signal.SIGSTOP):
            return False
        try:
            await asyncio.sleep(duration_s)
        finally:
            if self.child is stopped:
                self.signal(signal.SIGCONT)
        return True


class ChaosRun:
    """A run of real processes into which faults are injected.

    Args:
        options: Options of the run.
        directory: Existing directory for logs and audit records.
        faults: Fault schedule, empty for a baseline run.

    Attributes:
        injected: Number of faults that took effect, by kind.
        failures: Descriptions of what went wrong.
        seconds: Time from the start of the run until all workers had recovered from the last fault.
    """

    def __init__(self, options: ChaosOptions, directory: Path, faults: list[Fault]) -> None:
        self.directory = directory
        self.injected: Counter[str] = Counter()
        self.failures: list[str] = []
        self.seconds = 0.0
        self.final_status = RunStatus()
        self.config = replace(options.config, seed=options.seed)
        self.server = Process("server")
        self.workers = [Process(f"w{i}") for i in range(options.workers)]
        self._options = options
        self._faults = faults
        self._children = contextlib.AsyncExitStack()
        self._port = free_port()
        specs = [LinkSpec.parse(LINKS[-1 - i % len(LINKS)]) for i in range(options.workers)]
        self._links = [ControlledLink("127.0.0.1", self._port, spec, seed=i) for i, spec in enumerate(specs)]
        self._ending = False
        self._seen_warnings: set[str] = set()
        self._killing = asyncio.Lock()
        self._client = AdminClient(f"127.0.0.1:{self._port}", ClientSecurity())

    async def run(self) -> None:
        """Start the run, inject the faults, wait for recovery, and stop the run and all its processes.

        Raises:
            WorkerFailedError: If the run did not start, recover or finish in time.
        """
        tasks: list[asyncio.Task[None]] = []
        try:
            for link in self._links:
                await link.start()
            tasks += [asyncio.create_task(self._supervise(process)) for process in (self.server, *self.workers)]
            await self._until("the run to start", START_S, lambda s: s.phase == "running" and s.round >= 1)
            started = time.monotonic()
            await self._inject_all(started)
            await self._wait_for_recovery()
            self.seconds = time.monotonic() - started
            self._ending = True
            await self._client.stop("the chaos is over")
            await self._wait_for_exit()
            self.final_status = await self._client.status()
        finally:
            self._ending = True
            for process in (self.server, *self.workers):
                process.signal(signal.SIGCONT)
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            await self._client.close()
            await self._children.aclose()
            for link in self._links:
                await link.close()

    # --- processes ------------------------------------------------------------------------------------------

    def _command(self, process: Process) -> tuple[str, list[str]]:
        """Return the program and arguments of a process. The server uses checkpoints only on every second start."""
        options, directory = self._options, self.directory
        if process is self.server:
            settings = {
                **to_settings(self.config),
                "listen": f"127.0.0.1:{self._port}",
                "run_name": f"chaos-{options.seed}",
                "min_workers": options.workers,
                "worker_timeout": LEASE_S,
                "round_timeout": "2s",
                "recovery_timeout": 2 * MAX_BACKOFF_S,  # Every worker must try to reconnect within this time.
                "start_delay": "500ms",
                "linger": "10m",
                "event_log": str(directory / "events.jsonl"),
            }
            if process.starts % 2 == 0:
                settings |= {"checkpoint_dir": str(directory / "checkpoints"), "checkpoint_every": "1s", "resume": True}
            return "loscar_cli server", to_arguments(settings)
        slot = self.workers.index(process)
        host, port = self._links[slot].address
        settings = {
            "server": f"{host}:{port}",
            "name": process.name,
            "slot": slot,
            "num_partitions": options.workers,
            "seed": options.seed,
            "step_time": options.step_time_s,
            "threads": 1,
            "connect_timeout": "2m",
            "server_timeout": "2m",
            "folder": str(directory),
        }
        module = "script_worker" if self.config.split_work else "worker"
        return f"{__package__}.{module}", [json.dumps(settings)]

    async def _supervise(self, process: Process) -> None:
        """Keep a process running, and record a failure if it dies without an injected fault."""
        while True:
            process.killed = False
            program, arguments = self._command(process)
            process.child = await start_child(
                self._children, program, arguments, self.directory / f"{process.name}.log"
            )
            process.starts += 1
            status = await process.child.process.wait()
            if self._ending or (status == 0 and not process.killed):
                process.ended.set()
                return
            if not process.killed:
                self.failures.append(f"{process.name} ended with status {status}; see {process.child.log}")
                process.down_s = 0.5
            await asyncio.sleep(process.down_s)

    # --- faults ---------------------------------------------------------------------------------------------

    async def _inject_all(self, started: float) -> None:
        async with asyncio.TaskGroup() as pending:
            for fault in self._faults:
                await asyncio.sleep(max(0.0, started + fault.at_s - time.monotonic()))
                pending.create_task(self._inject(fault))
            await asyncio.sleep(max(0.0, started + self._options.faulty_s - time.monotonic()))

    async def _inject(self, fault: Fault) -> None:
        if await self._apply_fault(fault):
            self.injected[fault.kind] += 1
            log.info("%.1f s: %s (w%d, %.2f s)", fault.at_s, fault.kind, fault.worker, fault.duration_s)

    async def _apply_fault(self, fault: Fault) -> bool:
        """Inject a fault. Return False if its target was not running."""
        worker, duration_s = self.workers[fault.worker], fault.duration_s
        links = self._links if "server" in fault.kind else [self._links[fault.worker]]
        match fault.kind:
            case "worker killed":
                return worker.kill(duration_s)
            case "server killed" | "server and worker killed" | "server killed with one worker ahead":
                async with self._killing:  # Serialize the kills, so that each hits a working server.
                    return await self._kill_server(fault)
            case "worker stopped":
                return await worker.pause(duration_s)
            case "server stopped":
                return await self.server.pause(duration_s)
            case "link cut" | "server cut off":
                for link in links:
                    link.start_outage(duration_s, up=fault.up, down=fault.down)
            case "link thin":
                (link,) = links
                link.set_conditions(SLOW_LINK)
                await asyncio.sleep(duration_s)
                link.set_conditions(link.spec)
            case _:
                for link in links:
                    link.reset_connections()
        return True

    async def _kill_server(self, fault: Fault) -> bool:
        """Kill the server after it has committed `fault.rounds` more rounds.

        To put one worker ahead, the last commit reaches only the worker with the fastest link. That worker is then
        paused while the others continue without it.
        """
        duration_s = fault.duration_s
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._options.patience_s):
                await self._wait_for_rounds(fault.rounds)
        if fault.kind == "server killed":
            return self.server.kill(duration_s)
        if fault.kind == "server and worker killed":
            return self.workers[fault.worker].kill(duration_s) | self.server.kill(duration_s / 2)
        ahead = min(len(LINKS), len(self._links)) - 1
        for link in self._links[:ahead] + self._links[ahead + 1 :]:
            link.reset_connections()
        hit = self.server.kill(0.0)
        await asyncio.sleep(AHEAD_S)
        return await self.workers[ahead].pause(duration_s) or hit

    async def _wait_for_rounds(self, count: int) -> None:
        """Wait until `count` more rounds appear in the event log."""
        with (self.directory / "events.jsonl").open("rb") as events:
            events.seek(0, os.SEEK_END)
            while (count := count - events.read().count(b'"event":"round"')) > 0:  # noqa: ASYNC110 - a file has no event
                await asyncio.sleep(EVENT_S)

    # --- shutdown-------------------------------------------------------------------------------------------

    def _restart_refused_workers(self, status: RunStatus) -> None:
        """Follow the server's advice for workers that have returned after it had continued from an older state."""
        for warning in set(status.warnings) - self._seen_warnings:
            self._seen_warnings.add(warning)
            for worker in self.workers:
                if warning.startswith(f"worker {worker.name} holds round"):
                    worker.kill(0.0)

    async def _until(self, what: str, timeout_s: float, condition: Callable[[RunStatus], bool]) -> RunStatus:
        """Poll the status until the condition holds."""
        reply = None
        try:
            async with asyncio.timeout(timeout_s):
                while True:
                    with contextlib.suppress(LoscarError):
                        reply = await self._client.status()
                        self._restart_refused_workers(reply)
                        if condition(reply):
                            return reply
                    if any(w.ended.is_set() for w in self.workers):
                        raise WorkerFailedError(f"a worker ended while waiting for {what}")
                    await asyncio.sleep(STATUS_S)
        except TimeoutError:
            states = "" if reply is None else f": {reply.phase}, {[(m.name, m.state) for m in reply.members]}"
            raise WorkerFailedError(f"waited {timeout_s:g} s for {what}{states}") from None

    async def _wait_for_recovery(self) -> None:
        """Wait until all workers are active or stragglers, and then for `calm_rounds` more rounds."""

        def all_active(reply: RunStatus) -> bool:
            active = sum(m.state in ("active", "straggler") for m in reply.members)
            return reply.phase == "running" and active == self._options.workers

        reply = await self._until("all workers to reconnect", RECOVERY_S, all_active)
        goal = self._options.calm_rounds + reply.round
        await self._until("rounds to advance", RECOVERY_S, lambda s: s.round >= goal and all_active(s))

    async def _wait_for_exit(self) -> None:
        """Wait until every worker has exited on its own."""
        try:
            async with asyncio.timeout(END_S):
                for worker in self.workers:
                    await worker.ended.wait()
        except TimeoutError:
            left = [w.name for w in self.workers if not w.ended.is_set()]
            raise WorkerFailedError(f"{', '.join(left)} did not end within {END_S:g} s") from None

    def leftovers(self) -> list[str]:
        """Return descriptions of leftover processes and partially written files."""
        commands = {p.pid: " ".join(p.info["cmdline"] or ()) for p in psutil.process_iter(["cmdline"])}
        processes = [f"process {pid} {text}" for pid, text in commands.items() if f"{self.directory}/" in text]
        return processes + [f"file {p.relative_to(self.directory)}" for p in sorted(self.directory.rglob("*.part"))]
