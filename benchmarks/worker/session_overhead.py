"""Measure the time that the training thread spends in `session.step()` with a large model.

A server and two worker processes run on the loopback interface. The model is one linear layer with 10⁷ parameters,
and the density is 0.01. A training step sleeps for 50 ms and changes the bias slightly. There are two sync
schedules:

    default         a snapshot 250 ms after each merge
    back-to-back    a snapshot at the first step after each merge, which gives a round every two steps

Target with the default schedule: `session.step()`, including waits, takes on average at most 2 % of a 50 ms step,
excluding each worker's first ten steps. The back-to-back schedule is the fastest possible and so bounds the cost of
any schedule. The table also shows the median time of calls that take a snapshot or merge, and the slowest call.

    python benchmarks/worker/session_overhead.py      about a minute
"""

from __future__ import annotations

import json
import os
import statistics
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

from benchmarks import _bench

MAX_OVERHEAD_FRACTION = 0.02
STEP_S = 0.05
WORKERS = 2
DENSITY = 0.01
WARM_UP = 10
SCHEDULES = {
    "default": ["--local-steps", "auto", "--sync-interval", "250ms"],
    "back-to-back": ["--local-steps", "1"],
}
IN, OUT = 9_999, 1_000
DIMENSION = OUT * (IN + 1)


def work(address: str, name: str, steps: int) -> None:
    """Run one worker for `steps` steps, and print the durations of its `session.step()` calls."""
    import torch

    import loscar

    torch.set_num_threads(1)
    torch.manual_seed(0)
    model = torch.nn.Linear(IN, OUT)
    durations: list[float] = []
    idle: list[float] = []
    merged = [0]
    with loscar.join(address, model, name=name, on_round=lambda _: merged.append(merged.pop() + 1)) as session:
        while not session.finished and len(durations) < steps:
            time.sleep(STEP_S)
            with torch.no_grad():
                model.bias.add_(1e-6)
            waited = session.idle_s
            started = time.perf_counter()
            session.step(loss=0.0)
            durations.append(time.perf_counter() - started)
            idle.append(session.idle_s - waited)
        metrics = {
            "name": name,
            "dimension": session._engine.layout.num_parameters,
            "rounds_merged": merged[0],
            "contributions": session.contributions,
            "bytes_up": session._engine.bytes_up,
            "step_seconds": durations,
            "idle_seconds": sum(idle[WARM_UP:]),
            "overhead_seconds": session.overhead_s,
        }
        session.close()
    print(json.dumps(metrics), flush=True)


def evaluate(metrics: dict[str, Any]) -> dict[str, Any]:
    """Summarize the call durations of one worker."""
    durations = metrics.pop("step_seconds")
    counted = durations[WARM_UP:]
    busy = [t for t in counted if t > 1e-4]  # Calls that took a snapshot or merged. The others take microseconds.
    mean = statistics.fmean(counted)
    return {
        **metrics,
        "steps": len(durations),
        "step_call_ms_mean": round(mean * 1e3, 4),
        "step_call_ms_max": round(max(counted) * 1e3, 3),
        "step_call_ms_max_with_warm_up": round(max(durations) * 1e3, 3),
        "working_calls": len(busy),
        "working_call_ms_median": round(statistics.median(busy) * 1e3, 3) if busy else None,
        "share": round(mean / STEP_S, 5),
    }


def measure(schedule: list[str], steps: int) -> list[dict[str, Any]]:
    environment = dict(os.environ, OMP_NUM_THREADS="1")
    options = ["--listen", "127.0.0.1:0", "--min-workers", str(WORKERS), "--json", "--log-level", "warning"]
    options += ["--density", str(DENSITY), *schedule, "--overlap-steps", "auto"]
    options += ["--final-round", "none", "--linger", "1s"]
    server = subprocess.Popen(_bench.loscar(["server", *options]), stdout=subprocess.PIPE, text=True, env=environment)
    workers: list[subprocess.Popen[str]] = []
    try:
        assert server.stdout is not None
        address = json.loads(server.stdout.readline())["listening"]
        for i in range(WORKERS):
            command = [sys.executable, str(Path(__file__)), "--steps", str(steps), "--worker", address, f"w{i}"]
            workers.append(subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment))
        results = []
        for worker in workers:
            output, _ = worker.communicate(timeout=120 + 4 * STEP_S * steps)
            if worker.returncode:
                sys.exit(f"a worker ended with status {worker.returncode}")
            results.append(evaluate(json.loads(output)))
        return results
    finally:
        for process in (*workers, server):
            if process.poll() is None:
                process.terminate()
        for process in (*workers, server):
            process.wait(30)


def main() -> int:
    parser = _bench.parser(__doc__)
    parser.add_argument("--steps", type=int, default=400, help="steps of each worker (default 400)")
    parser.add_argument("--worker", nargs=2, metavar=("ADDRESS", "NAME"), help="internal: run as a worker")
    arguments = parser.parse_args()
    if arguments.worker:
        work(*arguments.worker, arguments.steps)
        return 0
    schedules = {name: measure(options, arguments.steps) for name, options in SCHEDULES.items()}
    worst = {name: max(w["share"] for w in workers) for name, workers in schedules.items()}
    result = {
        "dimension": DIMENSION,
        "density": DENSITY,
        "step_seconds": STEP_S,
        "share_max": worst,
        "step_call_ms_max": {name: max(w["step_call_ms_max"] for w in workers) for name, workers in schedules.items()},
        "paces": schedules,
    }
    rows = [
        (
            schedule,
            w["name"],
            w["steps"],
            w["rounds_merged"],
            f"{w['step_call_ms_mean']:.3f} ms",
            f"{w['working_call_ms_median'] or 0:.2f} ms",
            f"{w['step_call_ms_max']:.2f} ms",
            f"{w['share']:.2%}",
        )
        for schedule, workers in schedules.items()
        for w in workers
    ]
    headings = (
        "schedule",
        "worker",
        "steps",
        "rounds",
        "step() mean",
        "snapshot or merge call",
        "slowest call",
        "fraction of 50 ms",
    )
    targets = [
        _bench.Target("share", worst["default"], "at most", MAX_OVERHEAD_FRACTION),
        _bench.Target("rounds of each worker", min(w["rounds_merged"] for w in schedules["default"]), "at least", 1),
    ]
    return _bench.finish("session_overhead", arguments, result, headings, rows, targets)


if __name__ == "__main__":
    sys.exit(main())
