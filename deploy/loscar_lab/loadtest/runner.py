"""Measures the cost of a round with many synthetic workers on one server.

A synthetic worker has a real protocol state machine and connection, but no model. All workers share one all-zero
replica, send zeros at full size, and verify every average and checksum. Several hundred workers fit
into one process. The test measures the time from the opening of a round to its commit as each worker sees it, and,
if psutil is installed, the server's CPU time and memory. It does not need PyTorch.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import math
import os
import socket
import tempfile
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from loscar._sync.connection import Connection, ConnectionOptions
from loscar_cli.launch.processes import ChildProcesses
from loscar_core.array_pool import ArrayPool
from loscar_core.compression.dtypes import encode
from loscar_core.errors import ConfigError, WorkerFailedError
from loscar_core.protocol.buckets import make_buckets
from loscar_core.protocol.global_model_replica import state_checksum
from loscar_core.protocol.messages import LeaveReason, WorkerReport
from loscar_core.protocol.model_layout import Layout, TensorSpec
from loscar_core.worker.effects import AggregateUpdate, RoundOpened, RunEnded, WorkerEffect
from loscar_core.worker.replica import WorkerReplica
from loscar_core.worker.state_machine import WorkerStateMachine
from loscar_lab.loadtest.measurement_window import LoadTestCounters, MeasurementWindow
from loscar_lab.loadtest.options import LoadTestOptions
from loscar_netem.link_spec import LinkSpec
from loscar_proto.rpc.address import format_address, parse_address, parse_server
from loscar_proto.rpc.auth import ClientSecurity
from loscar_proto.rpc.join_url import JoinUrl

if TYPE_CHECKING:
    import psutil

PERCENTILES = (50, 95, 99)
SAMPLE_INTERVAL_S = 0.1
JOIN_INTERVAL_S = 0.01
"""Time between the starts of two workers. A server rejects more than 200 joins per second."""
NO_BUFFERS = np.empty(0, np.float32)


def check_private_address(server: str) -> None:
    """Raise ConfigError if `server` has a public address, so that a load test cannot flood someone else's server."""
    host, port = parse_address(parse_server(server, "server"), "server")
    try:
        addresses = {str(entry[4][0]) for entry in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)}
    except OSError as error:
        raise ConfigError(f"server {server}: {error.strerror or error}") from None
    public = [text for text in sorted(addresses) if not ipaddress.ip_address(text.partition("%")[0]).is_private]
    if public:
        raise ConfigError(
            f"server {server} is {public[0]}, a public address: load tests are limited to private networks"
        )


class SyntheticWorker:
    """A worker without a model that sends all-zero updates until the run ends or enough rounds have been measured.

    Attributes:
        seconds: Time from opening to commit of each round after the warm-up.
    """

    def __init__(self, test: LoadTest, index: int) -> None:
        options = test.options
        self.seconds: list[float] = []
        self._test = test
        layout = Layout((TensorSpec("w", (options.num_parameters,), "float32"),), ())
        name = f"load-{os.getpid()}-{index}"
        self._engine = WorkerStateMachine(name, os.urandom(16), layout, np.zeros(1, np.float32), NO_BUFFERS)
        self._engine.replica = WorkerReplica(test.zeros, NO_BUFFERS, digest=test.digest)
        self._open_round = 0
        self._opened_s = 0.0
        self._connection: Connection | None = None
        self._pending_contribution: asyncio.Handle | None = None
        self._pool = ArrayPool()

    async def run(self, address: str) -> None:
        options = ConnectionOptions(address, self._test.security)
        self._connection = Connection(self._engine, options, WorkerReport)
        running = asyncio.create_task(self._connection.run(self._deliver))
        done_event = asyncio.create_task(self._test.done_event.wait())
        try:
            await asyncio.wait({running, done_event}, return_when=asyncio.FIRST_COMPLETED)
            if not running.done():
                self._connection.leave(LeaveReason.FINISHED)
            await running
        finally:
            for task in (running, done_event):
                task.cancel()
            await asyncio.gather(running, done_event, return_exceptions=True)
            if self._pending_contribution is not None:
                self._pending_contribution.cancel()

    def _deliver(self, effects: Sequence[WorkerEffect]) -> None:
        for effect in effects:
            match effect:
                case RoundOpened():
                    self._open_round = effect.plan.round
                    self._opened_s = time.perf_counter()
                    if not effect.contributed:
                        self._pending_contribution = asyncio.get_running_loop().call_soon(self._contribute, effect)
                case AggregateUpdate(new_replica=aggregate) if aggregate.any():
                    raise WorkerFailedError("another worker trains in this run: a load test needs its own run")
                case AggregateUpdate(plan=plan) if plan.round == self._open_round:
                    self._test.record_round(self, plan.round, time.perf_counter() - self._opened_s)
                case RunEnded():
                    self._test.done_event.set()
                case _:
                    pass

    def _contribute(self, opened: RoundOpened) -> None:
        assert self._connection is not None
        zeros = self._pool.allocate(opened.size)
        zeros.fill(0.0)
        messages = self._engine.make_contribution(opened, zeros, NO_BUFFERS, 1, 0)
        if messages:
            self._test.contributions += 1
            # The engine omits values that are all zero, so build full-size messages as a real model would send.
            dtype = opened.plan.wire_dtype
            self._connection.send(
                replace(messages[0], bucket=bucket.index, values=encode(self._test.zeros[: bucket.size], dtype))
                for bucket in make_buckets(opened.size)
            )


class LoadTest:
    """Runs one load test.

    Args:
        limit_s: Acceptable duration of a round. The test ends early if the rounds are clearly slower.

    Attributes:
        window: Tracks the warm-up and the measured rounds.
        done_event: Set when the workers should leave the run.
        contributions: Number of updates that all workers have sent, including the warm-up.
        zeros, digest: The global model that all workers share, and its checksum. Rounds of zeros do not change it.
    """

    def __init__(
        self, options: LoadTestOptions, security: ClientSecurity = ClientSecurity(), limit_s: float = math.inf
    ) -> None:
        if options.server is not None:
            check_private_address(options.server)
        self.options = options
        self.security = security
        self.window = MeasurementWindow(options.rounds, limit_s, self._read_counters)
        self.done_event = asyncio.Event()
        self.contributions = 0
        self.zeros = np.zeros(options.num_parameters, np.float32)
        self.digest = state_checksum(self.zeros, NO_BUFFERS)
        self._peak_bytes = 0
        self._server: psutil.Process | None = None
        self._workers: list[SyntheticWorker] = []

    def __rich__(self) -> str:
        """Describe the progress. A spinner of rich calls this whenever it is drawn."""
        return f"{self.options.workers} workers: {self.window.rounds} of {self.options.rounds} rounds measured"

    def record_round(self, worker: SyntheticWorker, round_: int, seconds: float) -> None:
        """Record the time from the opening of a round to its commit, as one worker saw it."""
        self.window.on_commit(round_)
        if self.window.is_past_warmup(round_):
            worker.seconds.append(seconds)
        if self.window.end is not None:
            self.done_event.set()

    def _read_counters(self) -> LoadTestCounters:
        times = None if self._server is None else self._server.cpu_times()
        server_cpu_s = 0.0 if times is None else times.user + times.system
        return LoadTestCounters(time.perf_counter(), self.contributions, server_cpu_s, time.process_time())

    async def run(self) -> dict[str, Any]:
        """Run the test, and return the result as `loscar loadtest --json` prints it.

        Raises:
            LoscarError: If the server or a worker fails.
        """
        children = ChildProcesses()
        with tempfile.TemporaryDirectory(prefix="loscar-load-") as scratch:
            try:
                if self.options.server is None:
                    address = await self._start_server(children, Path(scratch))
                else:
                    address = parse_server(self.options.server, "server")
                await self._run_workers(await self._start_links(address, children, Path(scratch)))
            finally:
                await children.stop_all()
        return self._build_result()

    async def _start_server(self, children: ChildProcesses, directory: Path) -> str:
        options = self.options
        settings = {
            "listen": "127.0.0.1:0",
            "json": True,
            "log_level": "warning",
            "final_round": "none",
            "min_workers": options.workers,
            "density": options.density,
            "selection": options.selection.value,
            "wire_dtype": "float32",
            "linger": "1s",
        }
        child = await children.start("loscar_cli server", settings, directory / "server.log", read_stdout=True)
        address: str = (await child.read_announcement())["listening"]
        with contextlib.suppress(ImportError):
            import psutil

            self._server = psutil.Process(child.process.pid)
        return address

    async def _start_links(self, address: str, children: ChildProcesses, directory: Path) -> list[str]:
        """Start the emulated links, if there are any, and return the address that each worker connects to."""
        options = self.options
        if options.link == LinkSpec():
            return [address] * options.workers
        host, port = parse_address(address, "server")
        settings = {"host": host, "port": port, "link": str(options.link), "workers": options.workers}
        program = "loscar_lab.loadtest.link_emulator_process"
        child = await children.start(program, settings, directory / "links.log", read_stdout=True)
        targets = [format_address("127.0.0.1", port) for port in await child.read_announcement()]
        if isinstance(address, JoinUrl):  # The certificate and the token also apply behind the links.
            return [JoinUrl(target, address.fingerprint, address.token) for target in targets]
        return targets

    async def _run_workers(self, targets: Sequence[str]) -> None:
        sampling = asyncio.create_task(self._sample_memory())
        self._workers = [SyntheticWorker(self, i) for i in range(len(targets))]
        tasks = []
        try:
            for worker, target in zip(self._workers, targets, strict=True):
                tasks.append(asyncio.create_task(worker.run(target)))
                await asyncio.sleep(JOIN_INTERVAL_S)
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_EXCEPTION)
            for task in done:
                task.result()
        finally:
            for task in (*tasks, sampling):
                task.cancel()
            await asyncio.gather(*tasks, sampling, return_exceptions=True)
        if self.window.end is None:
            raise WorkerFailedError(f"the run ended after {self.window.last_round} rounds, before enough were measured")

    async def _sample_memory(self) -> None:
        while self._server is not None:
            self._peak_bytes = max(self._peak_bytes, self._server.memory_info().rss)
            await asyncio.sleep(SAMPLE_INTERVAL_S)

    @property
    def _coordinates(self) -> int:
        return max(1, round(self.options.density * self.options.num_parameters))

    def _build_result(self) -> dict[str, Any]:
        options = self.options
        totals = self.window.totals
        seconds = totals.seconds
        times = np.concatenate([np.asarray(w.seconds) for w in self._workers]) * 1e3
        payload = 4 * self._coordinates * (totals.contributions + self.window.rounds * options.workers)
        cpu_ms = None
        if self._server is not None:
            cpu_ms = round(totals.server_cpu_s / max(1, totals.contributions) * 1e3, 4)
        return {
            "workers": options.workers,
            "num_parameters": options.num_parameters,
            "coordinates": self._coordinates,
            "link": str(options.link),
            "rounds": self.window.rounds,
            "seconds": round(seconds, 3),
            "rounds_per_s": round(self.window.rounds / seconds, 3),
            "contributions": totals.contributions,
            "round_ms": {f"p{p}": round(float(np.percentile(times, p)), 3) for p in PERCENTILES},
            "payload_bytes_per_s": round(payload / seconds),
            "server_cpu_ms_per_contribution": cpu_ms,
            "server_peak_bytes": self._peak_bytes or None,
            "workers_cpu": round(totals.workers_cpu_s / seconds, 3),
            "model_bytes": 4 * options.num_parameters,
        }
