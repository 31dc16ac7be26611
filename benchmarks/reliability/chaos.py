"""What becomes of a run whose processes and links fail all the time: `tests/harness/chaos_run`, seed after seed.

Target: no contribution lost or counted twice, all that each worker has learned in the final model, all models equal to
the bit, nothing left behind, and an accuracy within one point of a run of equal duration in peace; for every seed.
About three minutes a seed.

    python benchmarks/reliability/chaos.py
    python benchmarks/reliability/chaos.py --seeds 1
    python benchmarks/reliability/chaos.py --deaths 500 --seconds 110 --faults 1 --workers 3 --parallel 4

With `--deaths` servers and workers die, and nothing else happens. A server's death counts if it had the run, and the
next one went on with it. Most of the time all wait for each other, so several runs at a time take hardly longer.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

from benchmarks import _bench

HEADINGS = (
    "seed",
    "faults",
    "servers died",
    "workers died",
    "rounds closed",
    "abandoned, undone",
    "contributions in",
    "made aside",
    "lost",
    "counted twice",
    "books off by",
    "accuracy",
    "in peace",
)


DEADLY = ["--no-baseline", "--patience=1m", "--kinds"]
DEADLY += ["server killed,server killed with one worker ahead,server and worker killed"]
"""For many deaths in little time: a worker's start takes seconds of computing time, a server's takes little."""


def run(seed: int, options: list[str]) -> dict[str, Any]:
    """One chaos run; its verdict."""
    command = [sys.executable, "-m", "chaos_run", "--json", "--log-level", "warning", "--seed", str(seed), *options]
    paths = [str(_bench.ROOT / "tests" / "harness"), *filter(None, [os.environ.get("PYTHONPATH")])]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(paths)}
    done = subprocess.run(command, stdout=subprocess.PIPE, text=True, env=environment, check=False)
    if not done.stdout:
        sys.exit(f"the chaos run with seed {seed} ended with status {done.returncode}")
    verdict: dict[str, Any] = json.loads(done.stdout)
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
        str(verdict["contributions_lost"]),
        str(verdict["contributions_doubled"]),
        f"{max((w['error'] for w in verdict['ledger']), default=float('nan')):.0e}",
        accuracy("accuracy"),
        accuracy("accuracy_undisturbed"),
    ]


def deaths(verdicts: list[dict[str, Any]]) -> int:
    """How many processes have died in these runs."""
    return sum(sum(verdict["deaths"].values()) for verdict in verdicts)


def main() -> int:
    parser = _bench.parser(__doc__)
    parser.add_argument("--seeds", metavar="N", type=int, default=5, help="seeds 0 to N-1 (default 5)")
    parser.add_argument("--deaths", metavar="N", type=int, help="instead, go on until so many processes have died")
    parser.add_argument("--seconds", metavar="S", type=float, default=60.0, help="of faults, each (default 60)")
    parser.add_argument("--faults", metavar="F", type=float, default=0.8, help="a second (default 0.8)")
    parser.add_argument("--workers", metavar="N", type=int, default=8, help="in each run (default 8)")
    parser.add_argument("--parallel", metavar="N", type=int, default=1, help="runs at a time (default 1)")
    arguments = parser.parse_args()
    options = [f"--{name}={getattr(arguments, name)}" for name in ("seconds", "faults", "workers")]
    name, wanted = ("chaos", None) if arguments.deaths is None else ("chaos_deaths", arguments.deaths)
    options += [] if wanted is None else DEADLY
    verdicts: list[dict[str, Any]] = []
    started = time.monotonic()
    with ThreadPoolExecutor(arguments.parallel) as pool:
        while len(verdicts) < arguments.seeds if wanted is None else deaths(verdicts) < wanted:
            seeds = range(len(verdicts), len(verdicts) + arguments.parallel)
            found = list(pool.map(partial(run, options=options), seeds))
            verdicts += found
            if wanted is not None and not deaths(found):
                break  # it would go on for ever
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
    target = _bench.Target("failed audits", sum(not v["passed"] for v in verdicts), "exactly", 0)
    return _bench.finish(name, arguments, result, HEADINGS, rows, [target])


if __name__ == "__main__":
    sys.exit(main())
