"""Time one averaging of a vector among four local processes with LOSCAR, a lower bound, gloo and torchft.

LOSCAR is measured with synthetic workers in separate processes, from the opening of a round to its commit, including
all checks and digests. The cases are dense float32, bfloat16 and int8, and density 0.01 with each selection. The
lower bound ("floor") is a plain gRPC echo of the same bytes in 1 MiB messages, plus a NumPy gather and scatter of
the same coordinates. gloo does a dense float32 all-reduce. If torchft is installed (`loscar[bench]`), its LocalSGD
and DiLoCo each do one sync over gloo. The measurements are interleaved, and the results are medians.

Target: at most 1.3 times the floor. Below a million coordinates, the target is that dense float32 is no slower than
gloo.

    python benchmarks/server/averaging.py      about six minutes
    python benchmarks/server/averaging.py --params 250e3 --rounds 100
"""

from __future__ import annotations

import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks import _bench
from benchmarks.server import _torchft, goodput
from loscar_core.compression.dtypes import WireDtype, payload_size
from loscar_core.protocol.round_plan import RoundKind, RoundPlan
from loscar_core.selection.selectors import SelectionKind

TARGET = 1.3
SMALL = 1_000_000
PROCESSES = 4
TORCHFT = {"localsgd": "torchft LocalSGD", "diloco": "torchft DiLoCo"}
CASES = {
    "dense float32": ("all", 1.0, "float32"),
    "dense bfloat16": ("all", 1.0, "bfloat16"),
    "dense int8": ("all", 1.0, "int8"),
    "0.01 random": ("random", 0.01, "float32"),
    "0.01 sweep": ("sweep", 0.01, "float32"),
}


def ours(case: tuple[str, float, str], coordinates: int, rounds: int) -> float:
    """Return LOSCAR's milliseconds per round, as the median over rounds and workers."""
    selection, density, dtype = case
    flags = ["--density", str(density), "--selection", selection, "--wire-dtype", dtype]
    return goodput.ours(coordinates, rounds, flags, selection, density)["round_ms"]


def floor_ms(case: tuple[str, float, str], coordinates: int, rounds: int) -> float:
    """Return the milliseconds for an echo of the same bytes plus a gather and scatter of the same coordinates."""
    selection, density, dtype = case
    kind, count = SelectionKind(selection), max(1, round(density * coordinates))
    plan = RoundPlan(1, RoundKind.TRAIN, kind, count, WireDtype(dtype))
    indexer = plan.indexer(1, coordinates)
    vector = np.zeros(coordinates, np.float32)
    times = []
    for _ in range(5):
        started = time.perf_counter()
        vector[indexer] = vector[indexer]
        times.append(time.perf_counter() - started)
    size = payload_size(WireDtype(dtype), count)
    return goodput.echo(-(-size // 4), rounds)["round_ms"] + 1e3 * statistics.median(times)


def gloo(coordinates: int, rounds: int) -> float:
    with tempfile.TemporaryDirectory() as directory:
        command = [sys.executable, __file__, "--rank"]
        environment = {**os.environ, "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
        rest = ["--store", str(Path(directory) / "store"), "--params", str(coordinates), "--rounds", str(rounds)]
        started = [
            subprocess.Popen([*command, str(rank), *rest], stdout=subprocess.PIPE, text=True, env=environment)
            for rank in range(PROCESSES)
        ]
        outputs = [process.communicate()[0] for process in started]
        if any(process.returncode for process in started):
            sys.exit("gloo's processes failed")
        return statistics.median(json.loads(text) for text in outputs)


def gloo_rank(rank: int, store: str, coordinates: int, rounds: int) -> None:
    """Run one gloo rank and print its median milliseconds per all-reduce."""
    import torch
    import torch.distributed as dist

    dist.init_process_group("gloo", init_method=f"file://{store}", rank=rank, world_size=PROCESSES)
    vector = torch.zeros(coordinates)
    times = []
    for number in range(rounds + 2):
        dist.barrier()
        started = time.perf_counter()
        dist.all_reduce(vector)
        vector /= PROCESSES
        if number >= 2:
            times.append(1e3 * (time.perf_counter() - started))
    dist.barrier()
    dist.destroy_process_group()
    print(statistics.median(times))


def main() -> int:
    parser = _bench.parser(__doc__)
    parser.add_argument("--params", type=float, default=25e6, help="coordinates (default 25e6)")
    parser.add_argument("--rounds", type=int, default=5, help="rounds per repetition (default 5)")
    parser.add_argument("--turns", type=int, default=3, help="number of repetitions (default 3)")
    parser.add_argument("--rank", type=int, help="internal: run as this gloo rank")
    parser.add_argument("--store", help="internal: rendezvous file of the gloo ranks")
    arguments = parser.parse_args()
    coordinates, rounds = int(arguments.params), arguments.rounds
    if arguments.rank is not None:
        gloo_rank(arguments.rank, arguments.store, coordinates, rounds)
        return 0
    baselines = {"gloo": lambda: gloo(coordinates, rounds)}
    if _torchft.installed():
        for kind, label in TORCHFT.items():
            baselines[label] = partial(_torchft.averaging_ms, kind, PROCESSES, coordinates, rounds)
    turns: list[dict[str, Any]] = []
    for _ in range(arguments.turns):
        turn: dict[str, Any] = {name: measure() for name, measure in baselines.items()}
        for name, case in CASES.items():
            turn[name] = ours(case, coordinates, rounds), floor_ms(case, coordinates, rounds)
        turns.append(turn)
        print(turn, file=sys.stderr, flush=True)
    rows, cases = [], {}
    done = {name: [turn for turn in turns if turn[name] is not None] for name in baselines}
    baseline_ms = {name: statistics.median(turn[name] for turn in done[name]) for name in baselines if done[name]}
    for name in ("gloo", *TORCHFT.values()):
        if name not in baseline_ms:
            reason = "failed" if name in baselines else "not installed"
            rows.append([f"{name}, dense float32", reason, "", "", ""])
            continue
        to_gloo = statistics.median(turn["gloo"] / turn[name] for turn in done[name])
        rows.append([f"{name}, dense float32", f"{baseline_ms[name]:.1f}", "", "", f"{to_gloo:.2f}"])
    for name in CASES:
        loscar_ms = statistics.median(turn[name][0] for turn in turns)
        ratio = statistics.median(turn[name][0] / turn[name][1] for turn in turns)
        to_gloo = statistics.median(turn["gloo"] / turn[name][0] for turn in turns)
        floor = statistics.median(turn[name][1] for turn in turns)
        cases[name] = {"ms": round(loscar_ms, 2), "floor_ms": round(floor, 2), "ratio": round(ratio, 3)}
        cases[name]["times_as_fast_as_gloo"] = round(to_gloo, 3)
        rows.append([name, f"{loscar_ms:.1f}", f"{floor:.1f}", f"{ratio:.2f}", f"{to_gloo:.2f}"])
    headings = ["", "ms", "floor ms", "× floor", "× as fast as gloo"]
    if coordinates < SMALL:
        to_gloo = cases["dense float32"]["times_as_fast_as_gloo"]
        target = _bench.Target("dense float32 against gloo", to_gloo, "at least", 1.0)
    else:
        target = _bench.Target("floor", max(case["ratio"] for case in cases.values()), "at most", TARGET)
    result = {
        "coordinates": coordinates,
        "others_ms": {name: round(ms, 2) for name, ms in baseline_ms.items()},
        "cases": cases,
        "turns": turns,
    }
    name = "averaging" if coordinates == 25_000_000 else f"averaging_{coordinates}"
    return _bench.finish(name, arguments, result, headings, rows, [target])


if __name__ == "__main__":
    sys.exit(main())
