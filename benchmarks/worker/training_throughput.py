"""Compare training throughput during back-to-back rounds with training without synchronization.

One worker trains a feed-forward network of 12.6 M parameters on one thread. Timed segments with and without a
session alternate in the same process. The session uses density 0.01, N = 1 and automatic overlap, over an emulated
link of 50 Mbit/s and 100 ms. The server, the links and an idle second worker share the other core.

The result is the median ratio of steps per second with a session to those of the adjacent segments without one.
Targets: at least 0.98 if the worker's background thread may use the other core, and 0.95 if both threads share one
core. The same ratio between segments without a session shows the measurement noise.

    python benchmarks/worker/training_throughput.py      about five minutes; needs two cores
    python benchmarks/worker/training_throughput.py --pairs 2 --seconds 3
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

from benchmarks import _bench

if TYPE_CHECKING:
    from torch import nn

CASES = {"with a core beside": 0.98, "on one core": 0.95}
"""Minimum relative throughput for each CPU allocation."""
LINK = "rtt=100ms,rate=50mbit"
DENSITY = 0.01
WIDTH, LAYERS, BATCH = 512, 6, 32
STEP_S = 0.01
DIMENSION = LAYERS * (2 * WIDTH * 4 * WIDTH + 5 * WIDTH)
TRAINING_CORE, OTHER_CORE = 0, 1


def pin_to_cores(*cores: int) -> None:
    """Pin this thread, and the threads and processes that it starts, to `cores` if the system supports it."""
    if hasattr(os, "sched_setaffinity"):
        with contextlib.suppress(OSError):
            os.sched_setaffinity(0, cores)


@contextlib.contextmanager
def run_with_a_second_worker() -> Iterator[str]:
    """Start a server, two links and an idle worker on the other core, and yield the address of the free link."""
    started: list[subprocess.Popen[str]] = []

    def start(command: list[str]) -> subprocess.Popen[str]:
        started.append(
            subprocess.Popen(command, stdout=subprocess.PIPE, text=True, preexec_fn=lambda: pin_to_cores(OTHER_CORE))
        )
        return started[-1]

    def first_line(arguments: list[str]) -> str:
        out = start(_bench.loscar(arguments)).stdout
        assert out is not None
        return out.readline()

    try:
        flags = ["server", "--listen", "127.0.0.1:0", "--json", "--log-level", "warning", "--min-workers", "2"]
        flags += ["--density", str(DENSITY), "--local-steps", "1", "--overlap-steps", "auto"]
        server = json.loads(first_line([*flags, "--final-round", "none", "--linger", "0s"]))["listening"]
        addresses = []
        for _ in range(2):
            line = first_line(["link", "--listen", "127.0.0.1:0", "--to", server, LINK])
            addresses.append(line.split("listening on ")[1].split(",")[0])
        start([sys.executable, str(Path(__file__)), "--second", addresses[1]])
        yield addresses[0]
    finally:
        for process in reversed(started):
            process.kill()
        for process in started:
            process.communicate()


def make_model() -> nn.Module:
    from torch import nn

    def block() -> nn.Module:
        return nn.Sequential(nn.Linear(WIDTH, 4 * WIDTH), nn.GELU(), nn.Linear(4 * WIDTH, WIDTH))

    return nn.Sequential(*(block() for _ in range(LAYERS)))


def run_idle_worker(address: str) -> None:
    """Run the second worker, which takes part in every round without training."""
    import loscar

    with loscar.join(address, make_model()) as session:
        while not session.finished:
            time.sleep(STEP_S)
            session.step()


def train(case: str, pairs: int, seconds: float) -> None:
    """Run the measured worker, and print the throughput and round metrics of each pair of segments."""
    extra_cores = [OTHER_CORE] if case == "with a core beside" else []
    import torch
    from torch import nn

    import loscar
    from loscar._sync.event_loop import get_shared_loop
    from loscar_proto.system.memory import tune_malloc_for_training

    tune_malloc_for_training()  # Like join(tune_allocator=True), but early enough for the first segments.
    torch.set_num_threads(1)
    torch.manual_seed(0)
    pin_to_cores(TRAINING_CORE, *extra_cores)
    get_shared_loop()  # Start the background thread now, so that it inherits these cores.
    pin_to_cores(TRAINING_CORE)

    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3, momentum=0.9)
    inputs, targets = torch.randn(BATCH, WIDTH), torch.randn(BATCH, WIDTH)

    def step() -> torch.Tensor:
        loss = nn.functional.mse_loss(model(inputs), targets)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        return loss

    def segment(session: Any = None) -> float:
        """Train for `seconds`, and return the steps per second."""
        count, started = 0, time.perf_counter()
        while (now := time.perf_counter()) < started + seconds:
            loss = step()
            if session is not None:
                session.step(loss=loss)
            count += 1
        return count / (now - started)

    segment()
    merged: list[int] = []
    results: list[dict[str, Any]] = []
    for _ in range(pairs):
        pair: dict[str, Any] = {"without": segment(), "again": segment()}
        with run_with_a_second_worker() as address:
            merged.clear()
            with loscar.join(address, model, on_round=lambda record: merged.append(record.round)) as session:
                warm_end = time.perf_counter() + max(1.0, seconds / 5)
                while time.perf_counter() < warm_end:
                    session.step(loss=step())
                rounds, overhead, idle = len(merged), session.status.overhead_s, session.status.idle_s
                pair["with"] = segment(session)
                pair["rounds_per_s"] = (len(merged) - rounds) / seconds
                pair["overhead_fraction"] = (session.status.overhead_s - overhead) / seconds
                pair["idle_fraction"] = (session.status.idle_s - idle) / seconds
                session.close()
        pair["after"] = segment()
        results.append(pair)
        print({name: round(value, 4) for name, value in pair.items()}, file=sys.stderr, flush=True)
    print(json.dumps(results), flush=True)


def parse_arguments() -> argparse.Namespace:
    parser = _bench.parser(__doc__)
    parser.add_argument("--pairs", type=int, default=5, help="pairs of segments (default 5)")
    parser.add_argument("--seconds", type=float, default=6.0, help="duration of each segment (default 6)")
    parser.add_argument("--second", metavar="ADDRESS", help="internal: run as the second worker")
    parser.add_argument("--train", metavar="CASE", help="internal: run as the measured worker")
    return parser.parse_args()


def measured(case: str, arguments: argparse.Namespace) -> list[dict[str, float]]:
    """Run the measured worker in a subprocess, and return its pairs of segments."""
    command = [sys.executable, __file__, "--train", case, "--pairs", str(arguments.pairs)]
    environment = {**os.environ, "OMP_NUM_THREADS": "1"}
    process = subprocess.run(
        [*command, "--seconds", str(arguments.seconds)], stdout=subprocess.PIPE, text=True, env=environment, check=False
    )
    if process.returncode:
        sys.exit(f"the training process ended with status {process.returncode}")
    results: list[dict[str, float]] = json.loads(process.stdout)
    return results


def main() -> int:
    arguments = parse_arguments()
    if arguments.second:
        run_idle_worker(arguments.second)
        return 0
    if arguments.train:
        train(arguments.train, arguments.pairs, arguments.seconds)
        return 0
    headings = ["", "steps/s", "× baseline", "baseline noise", "rounds/s", "in session.step()", "waiting"]
    rows, results = [], {}
    for case in CASES:
        pairs = measured(case, arguments)
        # Compare with the segments on both sides, because the machine's speed drifts.
        ratios = [2 * p["with"] / (p["again"] + p["after"]) for p in pairs]
        noise = [2 * p["again"] / (p["without"] + p["after"]) for p in pairs]
        steps, rounds, overhead, idle = (
            statistics.median(pair[key] for pair in pairs)
            for key in ("with", "rounds_per_s", "overhead_fraction", "idle_fraction")
        )
        results[case] = {
            "ratio": round(statistics.median(ratios), 4),
            "ratios": [round(r, 4) for r in ratios],
            "noise": [round(r, 4) for r in noise],
            "rounds_per_s": rounds,
            "pairs": pairs,
        }
        spans = [f"{statistics.median(each):.3f} ({min(each):.3f} to {max(each):.3f})" for each in (ratios, noise)]
        rows.append([case, f"{steps:.2f}", *spans, f"{rounds:.1f}", f"{overhead:.2%}", f"{idle:.2%}"])
    targets = [_bench.Target(case, results[case]["ratio"], "at least", min_ratio) for case, min_ratio in CASES.items()]
    rounds = min(each["rounds_per_s"] for each in results.values())
    targets.append(_bench.Target("rounds go on in all", rounds > 0, "exactly", True))
    result = {"dimension": DIMENSION, "density": DENSITY, "link": LINK, "cases": results}
    return _bench.finish("training_throughput", arguments, result, headings, rows, targets)


if __name__ == "__main__":
    sys.exit(main())
