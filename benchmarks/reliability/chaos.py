"""Run `tests/harness/processes/chaos_run`, which injects process and link failures into a run, with several seeds.

A seed fails unless no contribution counts twice, only restarts lose any, and the final model contains all other
progress. All models must be bitwise identical, nothing may be left behind, and the accuracy must be within one point
of a fault-free run of the same duration. Each seed takes about three minutes.

    python benchmarks/reliability/chaos.py
    python benchmarks/reliability/chaos.py --seeds 1
    python benchmarks/reliability/chaos.py --deaths 500 --seconds 110 --faults 1 --workers 3 --parallel 4

With `--deaths`, the only faults are server and worker crashes. A server crash counts if the server held the run and
its successor resumed it. The processes mostly wait for each other, so parallel runs take hardly longer than one.
"""

from __future__ import annotations

import json
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

from benchmarks import _bench

CHAOS_RUN = "tests.harness.processes.chaos_run"
HEADINGS = (
    "seed",
    "faults",
    "servers died",
    "workers died",
    "rounds closed",
    "rounds abandoned",
    "contributions included",
    "asynchronous",
    "lost in restarts",
    "lost otherwise",
    "counted twice",
    "audit error",
    "accuracy",
    "without faults",
)


CRASH_OPTIONS = ["--no-baseline", "--patience=1m", "--kinds"]
CRASH_OPTIONS += ["server killed,server killed with one worker ahead,server and worker killed"]
"""Options for many crashes in little time. They favor servers, which restart much faster than workers."""


def run(seed: int, options: list[str]) -> dict[str, Any]:
    """Execute one chaos run and return its verdict."""
    command = [sys.executable, "-m", CHAOS_RUN, "--json", "--log-level", "warning", "--seed", str(seed), *options]
    process = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False)
    if not process.stdout:
        sys.exit(f"the chaos run with seed {seed} ended with status {process.returncode}")
    verdict: dict[str, Any] = json.loads(process.stdout)
    print(
        f"seed {seed}: {verdict['faults_total']} faults, {deaths([verdict])} deaths, {verdict['rounds']} rounds, "
        f"{verdict['contributions_lost']} contributions lost, {verdict['contributions_doubled']} counted twice",
        *(f"  FAILED: {text}" for text in verdict["failures"]),
        sep="\n",
        file=sys.stderr,
        flush=True,
    )
    return verdict


def row(verdict: dict[str, Any]) -> list[str]:
    def accuracy(name: str) -> str:
        return "–" if verdict[name] is None else f"{verdict[name]:.4f}"

    return [
        str(verdict["seed"]),
        str(verdict["faults_total"]),
        str(verdict["deaths"]["server"]),
        str(verdict["deaths"]["worker"]),
        str(verdict["rounds"]),
        str(verdict["rounds_abandoned"]),
        str(verdict["contributions_in_consensus"]),
        str(verdict["async_contributions"]),
        str(verdict["contributions_lost_in_restarts"]),
        str(verdict["contributions_lost"]),
        str(verdict["contributions_doubled"]),
        f"{max((w['error'] for w in verdict['ledger']), default=float('nan')):.0e}",
        accuracy("accuracy"),
        accuracy("accuracy_undisturbed"),
    ]


def deaths(verdicts: list[dict[str, Any]]) -> int:
    """Return the number of processes that crashed in these runs."""
    return sum(sum(verdict["deaths"].values()) for verdict in verdicts)


def main() -> int:
    parser = _bench.parser(__doc__)
    parser.add_argument("--seeds", metavar="N", type=int, default=5, help="seeds 0 to N-1 (default 5)")
    parser.add_argument("--deaths", metavar="N", type=int, help="run seeds until N processes have crashed")
    parser.add_argument(
        "--seconds", metavar="S", type=float, default=60.0, help="fault injection time per run (default 60)"
    )
    parser.add_argument("--faults", metavar="F", type=float, default=0.8, help="faults per second (default 0.8)")
    parser.add_argument("--workers", metavar="N", type=int, default=8, help="workers per run (default 8)")
    parser.add_argument("--parallel", metavar="N", type=int, default=1, help="runs at a time (default 1)")
    arguments = parser.parse_args()
    options = [f"--{name}={getattr(arguments, name)}" for name in ("seconds", "faults", "workers")]
    name, min_deaths = ("chaos", None) if arguments.deaths is None else ("chaos_deaths", arguments.deaths)
    options += [] if min_deaths is None else CRASH_OPTIONS
    verdicts: list[dict[str, Any]] = []
    started = time.monotonic()
    with ThreadPoolExecutor(arguments.parallel) as pool:
        while len(verdicts) < arguments.seeds if min_deaths is None else deaths(verdicts) < min_deaths:
            seeds = range(len(verdicts), len(verdicts) + arguments.parallel)
            batch = list(pool.map(partial(run, options=options), seeds))
            verdicts += batch
            if min_deaths is not None and not deaths(batch):
                break  # Without crashes, the loop would never end.
    rows = [row(verdict) for verdict in verdicts]
    result = {
        "seconds": arguments.seconds,
        "workers": arguments.workers,
        "deaths": deaths(verdicts),
        "minutes": round((time.monotonic() - started) / 60, 1),
        "faults": {
            kind: sum(v["faults"].get(kind, 0) for v in verdicts)
            for kind in sorted({kind for v in verdicts for kind in v["faults"]})
        },
        "runs": verdicts,
    }
    errors = [f"seed {verdict['seed']} failed its checks" for verdict in verdicts if not verdict["passed"]]
    return _bench.finish(name, arguments, result, HEADINGS, rows, errors=errors)


if __name__ == "__main__":
    sys.exit(main())
