"""Random schedules of the two state machines, far more of them than the test suite runs: does everything add up?

Each schedule drives a server and some workers through lost, late and repeated messages, broken streams, crashes,
servers that die, stale servers and clock jumps, as its kind says; a book that has seen everything checks the invariants
after every event (see `tests/harness/invariants.py`). Size and pace of the rounds are drawn, the automatic ones most often; one
kind has nothing but default settings. Target: no violation in 1,000 schedules with at least three faults each: streams
that break, servers and workers that die. (`make test-all` shows that schedules notice each rule that is switched off.)

    make schedules                              ten minutes of computing time, on all cores
    make schedules ARGS="--schedules 10000"
"""

from __future__ import annotations

import sys
import time
from concurrent.futures import ProcessPoolExecutor
from functools import partial

from random_schedules import Chaos
from test_recovery import DEATHS
from test_schedules import SCHEDULES

from benchmarks import _bench
from loscar_core.errors import LoscarError

FIRST_SEED = 10_000
"""Not those of the suite."""

FAULTS = 3
"""Only schedules with so many count."""

KINDS: dict[str, Chaos] = {
    **{name: chaos for name, chaos in SCHEDULES.items() if chaos.cut},
    **{f"{name}, servers die" if name in SCHEDULES else name: chaos for name, chaos in DEATHS.items()},
}

HEADINGS = ("schedules with", "run", f"with {FAULTS} faults or more", "faults", "violations", "rounds committed")


def run(name: str, seed: int) -> tuple[int, int, str]:
    """One schedule: its faults, its rounds, and what went wrong."""
    try:
        found = KINDS[name].run(seed)
        assert found.machine.replica is not None
        return found.faults, found.machine.replica.position.round, ""
    except (AssertionError, LoscarError) as error:
        return 0, 0, f"{name}, seed {seed}: {type(error).__name__}: {error!s:.200}"


def row(name: str, found: list[tuple[int, int, str]]) -> list[str]:
    faults, rounds, failures = zip(*found, strict=True)
    many = sum(n >= FAULTS for n in faults)
    return [name, *map(str, (len(found), many, sum(faults), sum(map(bool, failures)), sum(rounds)))]


def main() -> int:
    parser = _bench.parser(__doc__)
    parser.add_argument("--schedules", metavar="N", type=int, default=1000, help="with three faults (default 1000)")
    parser.add_argument("--minutes", metavar="M", type=float, default=120.0, help="begin none after so long")
    parser.add_argument("--seed", metavar="N", type=int, default=FIRST_SEED, help=f"the first (default {FIRST_SEED})")
    arguments = parser.parse_args()
    started, seed, many = time.monotonic(), arguments.seed, 0
    found: dict[str, list[tuple[int, int, str]]] = {name: [] for name in KINDS}
    with ProcessPoolExecutor() as pool:
        while many < arguments.schedules and time.monotonic() < started + 60 * arguments.minutes:
            for name, result in zip(KINDS, pool.map(partial(run, seed=seed), KINDS), strict=True):
                found[name].append(result)
                many += result[0] >= FAULTS
                if result[2]:
                    print(result[2], file=sys.stderr, flush=True)
            seed += 1
            print(f"seed {seed}: {many} schedules with {FAULTS} faults or more", file=sys.stderr, flush=True)
    everything = [result for each in found.values() for result in each]
    failures = [text for _, _, text in everything if text]
    rows = [*(row(name, each) for name, each in found.items()), row("all", everything)]
    result = {
        "minutes": round((time.monotonic() - started) / 60, 1),
        "seeds": [arguments.seed, seed - 1],
        "failures": failures,
    }
    targets = [
        _bench.Target("violations", len(failures), "exactly", 0),
        _bench.Target(f"schedules with {FAULTS} faults", many, "at least", arguments.schedules),
    ]
    return _bench.finish("schedules", arguments, result, HEADINGS, rows, targets)


if __name__ == "__main__":
    sys.exit(main())
