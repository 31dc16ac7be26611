"""Compare one server with two shards by rounds per second and CPU time.

Four client processes, each with one synthetic worker per shard, average 25 M coordinates at densities 1 and 0.01. On
two cores, servers and clients compete for the CPU, so rounds per second alone say little. The CPU time per round is
therefore reported separately for servers and clients. It gives an upper bound on the speedup of two shards when each
server has its own core and the clients run elsewhere. The measurements are interleaved, and the results are medians.
There is no target.

    python benchmarks/server/shards.py      two to three minutes
    python benchmarks/server/shards.py --params 2.5e6 --turns 1 --rounds 5
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import statistics
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import uvloop

from benchmarks import _bench
from loscar_core.protocol.model_layout import Layout, Shard, TensorSpec
from loscar_core.selection.selectors import SelectionKind
from loscar_core.worker.anchor import Anchor
from loscar_core.worker.state_machine import WorkerStateMachine
from loscar_lab.loadtest.options import LoadTestOptions
from loscar_lab.loadtest.runner import NO_BUFFERS, LoadTest, SyntheticWorker

CLIENTS = 4
# selection, density, rounds per repetition
CASES = {"dense": ("all", 1.0, 6), "0.01 sweep": ("sweep", 0.01, 60)}


def cpu_s(process: psutil.Process) -> float:
    times = process.cpu_times()
    return float(times.user + times.system)


class ShardTest(LoadTest):
    """A load test of one shard with a single worker.

    Attributes:
        samples: Wall-clock time, CPU time of this process and CPU time of each server, at the start and the end of
            the measured rounds.
    """

    def __init__(self, plan: LoadTestOptions, servers: list[psutil.Process]) -> None:
        super().__init__(plan)
        self._servers = servers
        self.samples: list[list[float]] = []

    def record_round(self, worker: SyntheticWorker, round_: int, seconds: float) -> None:
        super().record_round(worker, round_, seconds)
        if (self.window.start and not self.samples) or (self.window.end and len(self.samples) == 1):
            self.samples.append([time.monotonic(), time.process_time(), *map(cpu_s, self._servers)])


class ShardWorker(SyntheticWorker):
    """A synthetic worker for one shard of a model."""

    def __init__(self, test: ShardTest, name: str, full_layout: Layout, shard: Shard) -> None:
        super().__init__(test, 0)
        layout = shard.slice_layout(full_layout)
        self._engine = WorkerStateMachine(
            name, os.urandom(16), layout, np.zeros(1, np.float32), NO_BUFFERS, shard=shard
        )
        self._engine.set_anchor(Anchor(test.zeros, NO_BUFFERS, digest=test.digest))


async def client(number: int, addresses: list[str], pids: list[int], dimension: int, case: str, rounds: int) -> None:
    """Run one client, and print its time samples from the start and the end of the measured rounds."""
    selection, density, _ = CASES[case]
    full_layout = Layout((TensorSpec("w", (dimension,), "float32"),), ())
    servers = [psutil.Process(pid) for pid in pids]
    tests, running = [], []
    for index, address in enumerate(addresses):
        shard = Shard(index, len(addresses))
        first, end = shard.coordinate_range(dimension)
        plan = LoadTestOptions(
            1, end - first, density, SelectionKind(selection), rounds, server=address, no_reference=True
        )
        tests.append(ShardTest(plan, servers))
        running.append(ShardWorker(tests[-1], f"client-{number}", full_layout, shard).run(address))
    await asyncio.gather(*running)
    began = min(test.samples[0] for test in tests)
    ended = max(test.samples[1] for test in tests)
    print(json.dumps({"began": began, "ended": ended}), flush=True)


def measure(case: str, shards: int, dimension: int, rounds: int) -> dict[str, Any]:
    """Measure the rounds per second, and the CPU seconds per round of the clients and the servers."""
    selection, density, _ = CASES[case]
    flags = ["server", "--listen", "127.0.0.1:0", "--json", "--log-level", "warning", "--min-workers", str(CLIENTS)]
    flags += ["--density", str(density), "--selection", selection, "--final-round", "none", "--linger", "0s"]
    flags += ["--wire-dtype", "float32"]
    servers: list[subprocess.Popen[str]] = []
    try:
        addresses = []
        for index in range(shards):
            shard_flags = ["--shard", f"{index}/{shards}", "--run-name", "bench"] if shards > 1 else []
            servers.append(subprocess.Popen(_bench.loscar([*flags, *shard_flags]), stdout=subprocess.PIPE, text=True))
            out = servers[-1].stdout
            assert out is not None
            addresses.append(json.loads(out.readline())["listening"])
        command = [sys.executable, str(Path(__file__)), "--client", ";".join(addresses), "--case", case]
        command += ["--pids", *(str(server.pid) for server in servers), "--params", str(dimension)]
        command += ["--rounds", str(rounds), "--number"]
        started = [
            subprocess.Popen([*command, str(number)], stdout=subprocess.PIPE, text=True) for number in range(CLIENTS)
        ]
        outputs = [process.communicate()[0] for process in started]
        if any(process.returncode for process in started):
            sys.exit("a client failed")
    finally:
        for server in servers:
            server.kill()
        for server in servers:
            server.communicate()
    results = [json.loads(text) for text in outputs]
    began, ended = min(f["began"] for f in results), max(f["ended"] for f in results)
    per_server = [(after - before) / rounds for before, after in zip(began[2:], ended[2:], strict=True)]
    return {
        "rounds_per_s": rounds / (ended[0] - began[0]),
        "clients_cpu_s": sum(f["ended"][1] - f["began"][1] for f in results) / rounds,
        "servers_cpu_s": sum(per_server),
        "busiest_cpu_s": max(per_server),
    }


def parse_arguments() -> argparse.Namespace:
    parser = _bench.parser(__doc__)
    parser.add_argument("--params", type=float, default=25e6, help="coordinates (default 25e6)")
    parser.add_argument("--turns", type=int, default=3, help="number of repetitions (default 3)")
    parser.add_argument("--rounds", type=int, help="rounds per repetition (default 6 dense, 60 sparse)")
    parser.add_argument("--client", metavar="ADDRESSES", help="internal: run as a client of these servers")
    parser.add_argument("--case", choices=CASES, default="dense", help="internal: the client's case")
    parser.add_argument("--pids", type=int, nargs="+", default=[], help="internal: process IDs of the servers")
    parser.add_argument("--number", type=int, default=0, help="internal: index of the client")
    return parser.parse_args()


def main() -> int:
    arguments = parse_arguments()
    dimension = int(arguments.params)
    if arguments.client:
        addresses = arguments.client.split(";")
        uvloop.run(client(arguments.number, addresses, arguments.pids, dimension, arguments.case, arguments.rounds))
        return 0
    runs: list[dict[str, Any]] = []
    for _ in range(arguments.turns):
        for case in CASES:
            for shards in (1, 2):
                runs.append(
                    {
                        "case": case,
                        "servers": shards,
                        **measure(case, shards, dimension, arguments.rounds or CASES[case][2]),
                    }
                )
                rounded = {k: round(v, 4) if isinstance(v, float) else v for k, v in runs[-1].items()}
                print(rounded, file=sys.stderr, flush=True)

    def median(case: str, shards: int, key: str) -> float:
        return statistics.median(r[key] for r in runs if (r["case"], r["servers"]) == (case, shards))

    rows, gains = [], {}
    for case in CASES:
        gain = median(case, 2, "rounds_per_s") / median(case, 1, "rounds_per_s")
        max_gain = median(case, 1, "busiest_cpu_s") / median(case, 2, "busiest_cpu_s")
        gains[case] = {"here": round(gain, 3), "at_most": round(max_gain, 3)}
        for shards in (1, 2):
            rate, servers = median(case, shards, "rounds_per_s"), median(case, shards, "servers_cpu_s")
            clients = median(case, shards, "clients_cpu_s")
            rows.append(
                [
                    case,
                    str(shards),
                    f"{rate:.2f}",
                    f"{1e3 * servers:.1f}",
                    f"{1e3 * clients:.1f}",
                    f"{rate * (servers + clients):.2f}",
                    "" if shards == 1 else f"{gain:.2f}",
                    "" if shards == 1 else f"{max_gain:.2f}",
                ]
            )
    headings = ["", "servers", "rounds/s", "server CPU ms per round", "client CPU ms per round", "cores busy"]
    headings += ["× rounds/s of one server", "upper bound, one core each"]
    result = {
        "coordinates": dimension,
        "clients": CLIENTS,
        "gains": gains,
        "runs": runs,
    }
    return _bench.finish("shards", arguments, result, headings, rows)


if __name__ == "__main__":
    sys.exit(main())
