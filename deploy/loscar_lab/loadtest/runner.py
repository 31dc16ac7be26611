"""`loscar loadtest`: measures the cost of a round with many synthetic workers on one server.

A synthetic worker has a worker's engine and connection, but no model. Its anchor is all zeros and shared by all
workers, its contributions are zeros of the real size, and it checks every answer and digest. Several hundred of them
fit into one process. The test measures the time from a round's opening to its commit, as each worker sees it, and the
server's processor time and memory. It needs no PyTorch, and without psutil it leaves the latter out.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import json
import math
import os
import socket
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from loscar._sync.connection import Connection, ConnectionOptions
from loscar_cli.launch.processes import ChildProcess, ChildProcesses
from loscar_core.array_pool import ArrayPool
from loscar_core.compression.dtypes import encode_view
from loscar_core.errors import ConfigError, WorkerFailedError
from loscar_core.protocol.buckets import chunk_ranges, make_buckets
from loscar_core.protocol.layout import Layout, TensorSpec
from loscar_core.protocol.messages import Reason, WorkerReport
from loscar_core.protocol.replica import state_checksum
from loscar_core.worker.anchor import Anchor
from loscar_core.worker.effects import AggregateUpdate, RoundOpened, RunEnded, WorkerEffect
from loscar_core.worker.machine import WorkerEngine
from loscar_lab.loadtest.echo_baseline import echo_cost
from loscar_lab.loadtest.options import LoadPlan
from loscar_netem.link_spec import LinkSpec
from loscar_proto.rpc.address import format_address, parse_address, parse_server
from loscar_proto.rpc.auth import ClientSecurity
from loscar_proto.rpc.join_url import JoinUrl
from loscar_proto.rpc.outbox import MAX_MESSAGE_BYTES

if TYPE_CHECKING:
    import psutil

MOST_WORKERS = 1024
WARM_UP = 0.1
PERCENTILES = (50, 95, 99)
HOPELESS, BEFORE = 2.0, 10
"""Measuring ends early when so many rounds have taken so many times the limit on average."""
SAMPLE_S = 0.1
NOTHING = np.empty(0, np.float32)


def check_near(server: str) -> None:
    """Raises ConfigError for public addresses, so that a load test cannot attack a foreign server."""
    host, port = parse_address(parse_server(server, "--server"), "--server")
    try:
        found = {str(entry[4][0]) for entry in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)}
    except OSError as error:
        raise ConfigError(f"--server {server}: {error.strerror or error}") from None
    far = [text for text in sorted(found) if not ipaddress.ip_address(text.partition("%")[0]).is_private]
    if far:
        raise ConfigError(f"--server {server} is {far[0]}, a public address: load tests stay in one's own network")


def message_sizes(selected: int, message_bytes: int) -> Iterator[tuple[int, int, int]]:
    """How a contribution of so many values is sent: part, offset and number of values of each message."""
    for part in make_buckets(selected):
        for offset, length in chunk_ranges(part, message_bytes // 4):
            yield part.index, offset, length


class SyntheticWorker:
    """One synthetic worker; takes part until the run is over or enough rounds are measured.

    Attributes:
        seconds: from opening to commit, of each round after the warm-up.
    """

    def __init__(self, test: LoadTest, number: int) -> None:
        plan = test.plan
        self.seconds: list[float] = []
        self._test = test
        layout = Layout((TensorSpec("w", (plan.dimension,), "float32"),), ())
        name = f"load-{os.getpid()}-{number}"
        self._engine = WorkerEngine(name, os.urandom(16), layout, np.zeros(1, np.float32), NOTHING)
        self._engine.anchor = Anchor(test.zeros, NOTHING, digest=test.digest)
        self._opened = (0, 0.0)
        self._connection: Connection | None = None
        self._later: asyncio.TimerHandle | None = None
        self._buffers = ArrayPool()

    async def live(self, address: str) -> None:
        options = ConnectionOptions((address,), self._test.security)
        self._connection = Connection(self._engine, options, WorkerReport)
        running = asyncio.create_task(self._connection.run(self._deliver))
        over = asyncio.create_task(self._test.over.wait())
        try:
            await asyncio.wait({running, over}, return_when=asyncio.FIRST_COMPLETED)
            if not running.done():
                self._connection.leave(Reason.FINISHED)
            await running
        finally:
            for task in (running, over):
                task.cancel()
            await asyncio.gather(running, over, return_exceptions=True)
            if self._later is not None:
                self._later.cancel()

    def _deliver(self, effects: Sequence[WorkerEffect]) -> None:
        for effect in effects:
            self._on_effect(effect)

    def _on_effect(self, effect: WorkerEffect) -> None:
        match effect:
            case RoundOpened():
                self._opened = effect.plan.round, time.perf_counter()
                if not effect.contributed:
                    pause = self._test.plan.pause_s
                    self._later = asyncio.get_running_loop().call_later(pause, self._contribute, effect)
            case AggregateUpdate(new_anchor=average) if average.any():
                raise WorkerFailedError("another worker trains in this run: a load test needs its own run")
            case AggregateUpdate(plan=plan):
                if plan.round == self._opened[0]:
                    self._test.note(self, plan.round, time.perf_counter() - self._opened[1])
            case RunEnded():
                self._test.over.set()
            case _:
                pass

    def _contribute(self, opened: RoundOpened) -> None:
        assert self._connection is not None
        zeros = self._buffers.allocate(opened.size)
        zeros.fill(0.0)
        messages = self._engine.make_contribution(opened, zeros, NOTHING, 1, 0)
        if messages:
            self._test.contributions += 1
            # The engine leaves values out where all are 0. Those of a trained model travel.
            kind, cut = opened.plan.wire_dtype, message_sizes(opened.size, self._engine.message_bytes)
            self._connection.send(
                replace(messages[0], bucket=part, offset=offset, values=encode_view(self._test.zeros[:length], kind))
                for part, offset, length in cut
            )


class LoadTest:
    """Runs one load test.

    Attributes:
        plan: the options.
        security: token and certificates for the server.
        limit_s: the longest time that a round should take, if there is one.
        over: set when enough rounds are measured.
        contributions: sent by all workers.
        measured: rounds so far.
        zeros, digest: the model, which is the anchor of all workers; rounds of zeros do not change it.
    """

    def __init__(self, plan: LoadPlan, security: ClientSecurity = ClientSecurity(), limit_s: float = math.inf) -> None:
        if plan.server is not None:
            check_near(plan.server)
        self.plan = plan
        self.security = security
        self.limit_s = limit_s
        self.over = asyncio.Event()
        self.contributions = 0
        self.measured = 0
        self.zeros = np.zeros(plan.dimension, np.float32)
        self.digest = state_checksum(self.zeros, NOTHING)
        self._warm = max(1, int(plan.rounds * WARM_UP))
        self._first = 0
        self._round = 0
        self._started = 0.0
        self._ended = 0.0
        self._contributions_before = 0
        self._cpu: tuple[float, float] = (0.0, 0.0)
        self._own_cpu_s = 0.0
        self._peak_bytes = 0
        self._server: psutil.Process | None = None
        self._workers: list[SyntheticWorker] = []

    def note(self, worker: SyntheticWorker, round_: int, seconds: float) -> None:
        """Record the time of a round, from its opening to its commit, as one worker saw it."""
        self._first = self._first or round_
        if round_ >= self._first + self._warm:
            worker.seconds.append(seconds)
        if round_ <= self._round:
            return
        self._round = round_
        if round_ == self._first + self._warm - 1:
            self._started, self._contributions_before = time.perf_counter(), self.contributions
            self._cpu, self._own_cpu_s = (self._server_cpu_s(), 0.0), time.process_time()
        elif round_ >= self._first + self._warm and not self._ended:
            self.measured = round_ - self._first - self._warm + 1
            mean_s = (time.perf_counter() - self._started) / self.measured
            if self.measured < self.plan.rounds and (self.measured < BEFORE or mean_s < HOPELESS * self.limit_s):
                return
            self._ended = time.perf_counter()
            self._cpu = self._cpu[0], self._server_cpu_s()
            self._own_cpu_s = time.process_time() - self._own_cpu_s
            self.contributions -= self._contributions_before
            self.over.set()

    def _server_cpu_s(self) -> float:
        if self._server is None:
            return 0.0
        times = self._server.cpu_times()
        return times.user + times.system

    async def run(self) -> dict[str, Any]:
        """Run the test; returns the result in the form of the command's JSON.

        Raises:
            LoscarError: the error of the server or of a worker.
        """
        children = ChildProcesses()
        with tempfile.TemporaryDirectory(prefix="loscar-load-") as scratch:
            try:
                if self.plan.server is None:
                    address = await self._start_server(children, Path(scratch))
                else:
                    address = parse_server(self.plan.server, "--server")
                await self._drive(await self._targets(address, children, Path(scratch)))
            finally:
                await children.stop_all()
        reference = None
        if not self.plan.no_reference:
            sizes = [4 * length for _, _, length in message_sizes(self._coordinates, MAX_MESSAGE_BYTES)]
            round_s = (self._ended - self._started) / self.measured
            reference = await echo_cost(self.plan.workers, sizes, self.measured, round_s)
        return self._result(reference)

    async def _start_server(self, children: ChildProcesses, folder: Path) -> str:
        plan = self.plan
        settings = {
            "listen": "127.0.0.1:0",
            "json": True,
            "log_level": "warning",
            "final_round": "none",
            "min_workers": plan.workers,
            "density": plan.density,
            "selection": plan.selection.value,
            "wire_dtype": "float32",
            "linger": "1s",
            "streams_per_host": 2 * MOST_WORKERS,
            "joins_per_second": 10_000,
        }
        child, said = await _started(children, "loscar_cli server", settings, folder / "server.log")
        with contextlib.suppress(ImportError):
            import psutil

            self._server = psutil.Process(child.process.pid)
        address: str = said["listening"]
        return address

    async def _targets(self, address: str, children: ChildProcesses, folder: Path) -> list[str]:
        """Where each worker connects to: the server, or a link to it."""
        plan = self.plan
        if plan.link == LinkSpec():
            return [address] * plan.workers
        host, port = parse_address(address, "--server")
        settings = {"host": host, "port": port, "link": str(plan.link), "workers": plan.workers}
        _, ports = await _started(children, "loscar_lab.loadtest.link_process", settings, folder / "links.log")
        targets = [format_address("127.0.0.1", port) for port in ports]
        if isinstance(address, JoinUrl):
            return [JoinUrl(target, address.fingerprint, address.token) for target in targets]
        return targets

    async def _drive(self, targets: Sequence[str]) -> None:
        sampling = asyncio.create_task(self._sample())
        self._workers = [SyntheticWorker(self, i) for i in range(len(targets))]
        tasks = [asyncio.create_task(w.live(t)) for w, t in zip(self._workers, targets, strict=True)]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_EXCEPTION)
            for task in done:
                task.result()
        finally:
            for task in (*tasks, sampling):
                task.cancel()
            await asyncio.gather(*tasks, sampling, return_exceptions=True)
        if not self._ended:
            raise WorkerFailedError(f"the run was over after {self._round} rounds, before enough were measured")

    async def _sample(self) -> None:
        while self._server is not None:
            self._peak_bytes = max(self._peak_bytes, self._server.memory_info().rss)
            await asyncio.sleep(SAMPLE_S)

    # --- the result -----------------------------------------------------------------------------------------

    @property
    def _coordinates(self) -> int:
        return max(1, round(self.plan.density * self.plan.dimension))

    def _result(self, reference: tuple[float, list[float]] | None) -> dict[str, Any]:
        plan, seconds = self.plan, self._ended - self._started
        times = np.concatenate([np.asarray(w.seconds) for w in self._workers]) * 1e3
        payload = 4 * self._coordinates * (self.contributions + self.measured * plan.workers)
        cpu_ms = echo_ms = None
        if self._server is not None:
            cpu_ms = round((self._cpu[1] - self._cpu[0]) / max(1, self.contributions) * 1e3, 4)
        if reference is not None:
            echo_ms = round(1e3 * reference[0], 4)
        return {
            "workers": plan.workers,
            "dimension": plan.dimension,
            "coordinates": self._coordinates,
            "link": str(plan.link),
            "rounds": self.measured,
            "seconds": round(seconds, 3),
            "rounds_per_s": round(self.measured / seconds, 3),
            "contributions": self.contributions,
            "round_ms": _percentiles(times),
            "payload_bytes_per_s": round(payload / seconds),
            "server_cpu_ms_per_contribution": cpu_ms,
            "server_peak_bytes": self._peak_bytes or None,
            "workers_cpu": round(self._own_cpu_s / seconds, 3),
            "model_bytes": 4 * plan.dimension,
            "echo_cpu_ms_per_contribution": echo_ms,
            "echo_ms": None if reference is None else _percentiles(np.asarray(reference[1]) * 1e3),
            "cpu_ratio": round(cpu_ms / echo_ms, 3) if cpu_ms and echo_ms else None,
        }


async def _started(
    children: ChildProcesses, program: str, settings: dict[str, Any], log: Path
) -> tuple[ChildProcess, Any]:
    """Start a child of the load test, and read its first line, which is JSON."""
    child = await children.start(program, settings, log, read_stdout=True)
    line = await child.process.stdout.readline() if child.process.stdout is not None else b""
    if not line:
        raise WorkerFailedError(f"the {child.name} of the load test ended: {child.last_error()}")
    return child, json.loads(line)


def _percentiles(values: Any) -> dict[str, float]:
    return {f"p{p}": round(float(v), 3) for p, v in zip(PERCENTILES, np.percentile(values, PERCENTILES), strict=True)}
