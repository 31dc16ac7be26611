"""Soak test: check that the server's memory and latency stay constant for an hour while workers join and leave.

One `loscar server` process runs on the loopback interface with default settings. This process runs 32 synthetic
workers with the real engine and connection, 32,768 coordinates and no model. A worker contributes after the sync
interval and reports steps in its heartbeats, so the server auto-tunes as in a real run. After a few hundred rounds,
a worker departs in one of three equally likely ways: it leaves gracefully, it is disconnected and resumes with its
state, or it is disconnected and loses its state. Its replacement has the same name or a new one.

The test fails after any error, and if the server's resident memory exceeds its peak in the first tenth of the run by
more than 3 %. It also fails if the median, 95th or 99th percentile of the latency from contribution to commit changes
by more than 20 % from the first tenth to the last.

Other processes on the machine can change latencies by far more than that. Therefore, every 40 rounds, the workers
hold their contributions while 32 streams measure a plain gRPC echo as a reference. A change of the percentiles is
accepted if their ratios to the reference stay within 20 %.

    python benchmarks/reliability/soak.py                   an hour
    python benchmarks/reliability/soak.py --seconds 60      a quick check
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import random
import subprocess
import sys
import time
from collections.abc import Sequence
from typing import Any

import numpy as np
import psutil
import uvloop

from benchmarks import _bench
from benchmarks.reliability._soak_echo import Echo
from loscar.client.connection import Connection, ConnectionOptions
from loscar_core.errors import LoscarError
from loscar_core.protocol.messages import LeaveReason, WorkerReport
from loscar_core.protocol.model_layout import Layout, TensorSpec
from loscar_core.protocol.round_plan import RoundKind
from loscar_core.worker.effects import AggregateUpdate, RoundOpened, RunEnded, WorkerEffect
from loscar_core.worker.state_machine import WorkerStateMachine

MAX_MEMORY_GROWTH = 0.03
MAX_LATENCY_CHANGE = 0.20
WORKERS = 32
DIMENSION = 1 << 15
STEP_S = 0.02
"""Step time that the workers report."""

LIFE_ROUNDS = 400
MEAN_DOWNTIME_S = 1.0
REFERENCE_EVERY = 40
TENTHS = 10
PERCENTILES = (50, 95, 99)
LAYOUT = Layout((TensorSpec("w", (DIMENSION,), "float32"),))
NO_BUFFERS = np.empty(0, np.float32)


class Worker:
    """A synthetic worker that repeatedly joins and departs."""

    def __init__(self, soak: Soak, number: int) -> None:
        self._soak = soak
        self._number = number
        self._names = 0
        self._rng = random.Random(soak.seed * 1000 + number)
        self._noise = np.random.default_rng(number).normal(size=DIMENSION).astype(np.float32) * np.float32(1e-3)
        self._engine: WorkerStateMachine | None = None
        self._connection: Connection | None = None
        self._rounds_left = 0
        self._departing = asyncio.Event()
        self._sent: tuple[int, float] = (0, 0.0)
        self._contribution_timer: asyncio.TimerHandle | None = None
        self._began = 0.0

    def _new_engine(self) -> WorkerStateMachine:
        if self._rng.random() < 0.5:
            self._names += 1
        name = f"w{self._number}.{self._names}"
        self._began = time.perf_counter()
        return WorkerStateMachine(name, os.urandom(16), LAYOUT, np.zeros(DIMENSION, np.float32), NO_BUFFERS)

    async def run(self, address: str) -> None:
        """Join and depart until the run finishes."""
        options = ConnectionOptions(address, connect_timeout_s=600.0)
        while not self._soak.finished:
            if self._engine is None:
                self._engine = self._new_engine()
            self._connection = Connection(self._engine, options, self._report)
            self._rounds_left = 1 + int(self._rng.expovariate(1 / LIFE_ROUNDS))
            self._departing.clear()
            self._soak.present += 1
            running = asyncio.create_task(self._connection.run(self._deliver))
            leaving = asyncio.create_task(self._departing.wait())
            await asyncio.wait({running, leaving}, return_when=asyncio.FIRST_COMPLETED)
            leaving.cancel()
            self._soak.present -= 1
            await self._depart(running)
            if not self._soak.finished:
                await asyncio.sleep(self._rng.uniform(0.0, 2 * MEAN_DOWNTIME_S))

    def _report(self) -> WorkerReport:
        """Return the report of a worker that trains continuously."""
        assert self._engine is not None
        seconds, log = time.perf_counter() - self._began, self._engine.contribution_log
        return WorkerReport(int(seconds / STEP_S), None, 0.0, seconds, log.sent, log.included, log.deferred)

    async def _depart(self, running: asyncio.Task[None]) -> None:
        assert self._connection is not None
        if self._contribution_timer is not None:
            self._contribution_timer.cancel()
        departure = self._rng.choice(("leaves", "is cut off", "is lost"))
        if self._soak.finished or departure == "leaves":
            self._connection.leave(LeaveReason.FINISHED if self._soak.finished else LeaveReason.LEFT)
        else:
            running.cancel()
        if not running.done():
            self._soak.departures[departure] += 1
        try:
            await running
        except asyncio.CancelledError:
            pass
        except LoscarError as error:
            if not self._soak.finished:  # After the run has finished, a failure to join is expected.
                self._soak.errors.append(f"{type(error).__name__}: {error}")
            departure = "is lost"
        if departure != "is cut off":
            self._engine = None

    def _deliver(self, effects: Sequence[WorkerEffect]) -> None:
        for effect in effects:
            self._on_effect(effect)

    def _on_effect(self, effect: WorkerEffect) -> None:
        assert self._engine is not None
        assert self._connection is not None
        match effect:
            case RoundOpened():
                if not effect.contributed:
                    pause_s = effect.pause_s if effect.plan.kind.is_regular else 0.0
                    self._contribution_timer = asyncio.get_running_loop().call_later(
                        pause_s, self._on_sync_interval, effect
                    )
            case AggregateUpdate(plan=plan):
                if plan.kind.is_async:
                    self._soak.async_rounds += 1
                elif plan.round == self._sent[0]:
                    self._soak.record_latency(plan.round, time.perf_counter() - self._sent[1])
                self._rounds_left -= 1
                if self._rounds_left == 0:
                    self._departing.set()
            case RunEnded():
                self._soak.finished = True
                self._departing.set()
            case _:
                pass

    def _on_sync_interval(self, opened: RoundOpened) -> None:
        if not self._soak.hold_for_reference(self, opened):
            self.contribute(opened)

    def contribute(self, opened: RoundOpened) -> None:
        """Contribute a small update to the round, if it is still open."""
        engine, plan = self._engine, opened.plan
        if engine is None or self._connection is None:
            return
        size = opened.size
        values = engine.replica.gather(opened.indexer) + self._noise[:size]
        messages = engine.make_contribution(opened, values, NO_BUFFERS, 1, 0)
        if messages:
            self._sent = plan.round, time.perf_counter()
            self._connection.send(messages)


class Soak:
    """The server, the workers and the measurements of a soak test."""

    def __init__(self, seconds: float, seed: int) -> None:
        self.seconds = seconds
        self.seed = seed
        self.finished = False
        self.present = 0
        self.round = 0
        self.async_rounds = 0
        self.departures = {"leaves": 0, "is cut off": 0, "is lost": 0}
        self.errors: list[str] = []
        self.latencies: list[list[float]] = [[] for _ in range(TENTHS)]
        self.references: list[list[float]] = [[] for _ in range(TENTHS)]
        self.samples: list[tuple[int, float, int, float, int]] = []  # round, time, RSS, CPU seconds, workers
        self._echo = Echo(WORKERS)
        self._began = 0.0
        self._held: list[tuple[Worker, RoundOpened]] = []
        self._held_round = 0
        self._releasing: asyncio.Task[None] | None = None

    def record_latency(self, round_: int, seconds: float) -> None:
        self.round = max(self.round, round_)
        self._began = self._began or time.perf_counter()
        self.latencies[self._tenth(time.perf_counter())].append(seconds)

    def _tenth(self, now: float) -> int:
        return min(TENTHS - 1, int((now - self._began) * TENTHS / self.seconds))

    def hold_for_reference(self, worker: Worker, opened: RoundOpened) -> bool:
        """Hold back a contribution if the reference is being measured before this round, and return whether it is
        held.
        """
        round_ = opened.plan.round
        if opened.plan.kind is not RoundKind.TRAIN or round_ % REFERENCE_EVERY or round_ < self._held_round:
            return False
        if round_ > self._held_round:
            self._held_round = round_
            self._held.clear()
            self._releasing = asyncio.create_task(self._release(round_))
        elif self._releasing is None:
            return False
        self._held.append((worker, opened))
        return True

    async def _release(self, round_: int) -> None:
        seconds = await self._echo.round_trips()
        self.references[self._tenth(time.perf_counter())] += seconds
        self._releasing = None
        held, self._held = self._held, []
        for worker, opened in held:
            worker.contribute(opened)

    def _start_server(self) -> subprocess.Popen[str]:
        options = ["--listen", "127.0.0.1:0", "--json", "--duration", f"{self.seconds:g}s", "--linger", "1s"]
        options += ["--log-level", "warning"]
        environment = dict(os.environ, OMP_NUM_THREADS="1")
        return subprocess.Popen(_bench.loscar(["server", *options]), stdout=subprocess.PIPE, text=True, env=environment)

    async def run(self) -> None:
        server = self._start_server()
        try:
            assert server.stdout is not None
            address = json.loads(server.stdout.readline())["listening"]
            await self._echo.open()
            sampling = asyncio.create_task(self._sample(psutil.Process(server.pid)))
            await asyncio.gather(*(Worker(self, i).run(address) for i in range(WORKERS)))
            sampling.cancel()
            await asyncio.to_thread(server.wait, 60)
        finally:
            await self._echo.close()
            if server.poll() is None:
                server.kill()
                server.wait()

    async def _sample(self, server: psutil.Process) -> None:
        reported_tenths = 0
        while True:
            with server.oneshot():
                times = server.cpu_times()
                sample = (server.memory_info().rss, times.user + times.system)
            self.samples.append((self.round, time.perf_counter(), *sample, self.present))
            if self.round and self._tenth(time.perf_counter()) > reported_tenths:
                reported_tenths += 1
                print(f"{self.round} rounds, {sample[0] / 1e6:.1f} MB", file=sys.stderr, flush=True)
            await asyncio.sleep(0.25)

    # --- Results ---

    def tenths(self) -> list[dict[str, Any]]:
        tenths, until = [], self._began + self.seconds
        for i in range(TENTHS):
            inside = [s for s in self.samples if s[0] > 0 and self._tenth(s[1]) == i and s[1] < until]
            if len(inside) < 2 or not self.latencies[i] or not self.references[i]:
                raise SystemExit(f"tenth {i + 1} was too short to measure: increase --seconds")
            first, last = inside[0], inside[-1]
            rounds = max(1, last[0] - first[0])
            plain = np.percentile(self.latencies[i], PERCENTILES) * 1e3
            reference = np.percentile(self.references[i], PERCENTILES) * 1e3
            tenths.append(
                {
                    "rounds_per_s": round(rounds / (last[1] - first[1]), 2),
                    "members": round(sum(s[4] for s in inside) / len(inside), 1),
                    "latency_ms": dict(zip(map(str, PERCENTILES), plain.round(3).tolist(), strict=True)),
                    "reference_ms": dict(zip(map(str, PERCENTILES), reference.round(3).tolist(), strict=True)),
                    "contributions": len(self.latencies[i]),
                    "server_cpu_ms_a_round": round((last[3] - first[3]) / rounds * 1e3, 3),
                    "server_rss_bytes_max": max(s[2] for s in inside),
                    "server_rss_bytes_end": last[2],
                }
            )
        return tenths

    def result(self) -> tuple[dict[str, Any], list[str]]:
        """Return the measurements, and a description of each check that has failed."""
        tenths = self.tenths()
        first, last = tenths[0], tenths[-1]
        memory = max(t["server_rss_bytes_max"] for t in tenths[1:]) / first["server_rss_bytes_max"] - 1
        plain = {p: last["latency_ms"][p] / first["latency_ms"][p] - 1 for p in map(str, PERCENTILES)}
        relative = {
            p: (last["latency_ms"][p] / last["reference_ms"][p]) / (first["latency_ms"][p] / first["reference_ms"][p])
            - 1
            for p in map(str, PERCENTILES)
        }
        failures = [f"{len(self.errors)} errors occurred"] if self.errors else []
        if memory > MAX_MEMORY_GROWTH:
            failures.append(f"the server's memory grew by {memory:.1%}")
        if not (_within(plain) or _within(relative)):
            failures.append(f"the latencies changed by more than {MAX_LATENCY_CHANGE:.0%}")
        result = {
            "workers": WORKERS,
            "dimension": DIMENSION,
            "seconds": round(self.samples[-1][1] - self._began),
            "rounds": self.round,
            "async_rounds": self.async_rounds,
            "departures": self.departures,
            "latency_change": {p: round(v, 4) for p, v in plain.items()},
            "latency_change_by_reference": {p: round(v, 4) for p, v in relative.items()},
            "memory_growth": round(memory, 4),
            "server_cpu_change": round(last["server_cpu_ms_a_round"] / first["server_cpu_ms_a_round"] - 1, 4),
            "errors": self.errors[:20],
            "tenths": tenths,
        }
        return result, failures


def _within(changes: dict[str, float]) -> bool:
    return all(1 / (1 + MAX_LATENCY_CHANGE) - 1 <= change <= MAX_LATENCY_CHANGE for change in changes.values())


HEADINGS = ("tenth", "rounds/s", "workers", "ms p50/p95/p99", "echo p50/p95/p99", "server CPU ms", "max RSS MB")


def table_rows(tenths: list[dict[str, Any]]) -> list[list[str]]:
    rows = []
    for i, t in enumerate(tenths):
        plain, reference = t["latency_ms"].values(), t["reference_ms"].values()
        rows.append(
            [
                str(i + 1),
                f"{t['rounds_per_s']:.1f}",
                f"{t['members']:.1f}",
                "/".join(f"{v:.1f}" for v in plain),
                "/".join(f"{v:.1f}" for v in reference),
                f"{t['server_cpu_ms_a_round']:.2f}",
                f"{t['server_rss_bytes_max'] / 1e6:.1f}",
            ]
        )
    return rows


def summary_text(result: dict[str, Any]) -> str:
    def changes(values: dict[str, float]) -> str:
        return ", ".join(f"p{p} {v:+.1%}" for p, v in values.items())

    return (
        f"latency, last tenth to first: {changes(result['latency_change'])}; "
        f"relative to the echo {changes(result['latency_change_by_reference'])}; "
        f"server CPU per round {result['server_cpu_change']:+.1%}\n"
        f"{result['rounds']} rounds in {result['seconds']} s, {sum(result['departures'].values())} departures, "
        f"{len(result['errors'])} errors" + "".join(f"\n  {e}" for e in result["errors"])
    )


def main() -> int:
    parser = _bench.parser(__doc__)
    parser.add_argument("--seconds", type=float, default=3600.0, help="duration (default an hour)")
    parser.add_argument("--seed", type=int, default=0)
    arguments = parser.parse_args()
    logging.basicConfig(level=logging.WARNING)
    soak = Soak(arguments.seconds, arguments.seed)
    uvloop.run(soak.run())
    result, failures = soak.result()
    return _bench.finish(
        "soak", arguments, result, HEADINGS, table_rows(result["tenths"]), summary_text(result), errors=failures
    )


if __name__ == "__main__":
    sys.exit(main())
