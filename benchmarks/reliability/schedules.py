"""Test the server and worker state machines with far more random schedules than the test suite runs.

Each schedule drives a server and several workers through the faults of its kind: lost, delayed and duplicated
messages, broken streams, worker and server crashes, stale servers and clock jumps. The invariants in
`tests/harness/protocol` are checked after every event. Round size and sync schedule are random, most often
auto-tuned, and one kind uses only default settings. The benchmark runs until 1,000 schedules have each had at
least three broken streams or crashes, and fails after any violation. `make test-all` verifies that the schedules detect
every disabled protocol rule.

    make bench NAME=schedules      ten minutes of CPU time, on all cores
    make bench NAME=schedules ARGS="--schedules 10000"
"""

from __future__ import annotations

import sys
import time
from concurrent.futures import ProcessPoolExecutor
from functools import partial

from benchmarks import _bench
from loscar_core.errors import LoscarError
from tests.harness.protocol.random_schedules import RandomSchedule
from tests.protocol.test_recovery import DEATHS
from tests.protocol.test_schedules import SCHEDULES

FIRST_SEED = 10_000
"""The seeds differ from those of the test suite."""

MIN_FAULTS = 3
"""Only schedules with at least this many faults count toward `--schedules`."""

KINDS: dict[str, RandomSchedule] = {
    **{name: chaos for name, chaos in SCHEDULES.items() if chaos.cut},
    **{f"{name}, servers die" if name in SCHEDULES else name: chaos for name, chaos in DEATHS.items()},
}

HEADINGS = ("schedules with", "run", f"with {MIN_FAULTS} faults or more", "faults", "violations", "rounds committed")


def run(name: str, seed: int) -> tuple[int, int, str]:
    """Run one schedule, and return its fault count, its round count, and an error message or ""."""
    try:
        cluster = KINDS[name].run(seed)
        assert cluster.machine.replica is not None
        return cluster.faults, cluster.machine.replica.position.round, ""
    except (AssertionError, LoscarError) as error:
        return 0, 0, f"{name}, seed {seed}: {type(error).__name__}: {error!s:.200}"


def row(name: str, results: list[tuple[int, int, str]]) -> list[str]:
    faults, rounds, failures = zip(*results, strict=True)
    num_counted = sum(n >= MIN_FAULTS for n in faults)
    return [name, *map(str, (len(results), num_counted, sum(faults), sum(map(bool, failures)), sum(rounds)))]


def main() -> int:
    parser = _bench.parser(__doc__)
    parser.add_argument(
        "--schedules", metavar="N", type=int, default=1000, help="schedules with 3+ faults (default 1000)"
    )
    parser.add_argument("--minutes", metavar="M", type=float, default=120.0, help="start no schedule after this time")
    parser.add_argument("--seed", metavar="N", type=int, default=FIRST_SEED, help=f"first seed (default {FIRST_SEED})")
    arguments = parser.parse_args()
    started, seed, num_counted = time.monotonic(), arguments.seed, 0
    results: dict[str, list[tuple[int, int, str]]] = {name: [] for name in KINDS}
    with ProcessPoolExecutor() as pool:
        while num_counted < arguments.schedules and time.monotonic() < started + 60 * arguments.minutes:
            for name, result in zip(KINDS, pool.map(partial(run, seed=seed), KINDS), strict=True):
                results[name].append(result)
                num_counted += result[0] >= MIN_FAULTS
                if result[2]:
                    print(result[2], file=sys.stderr, flush=True)
            seed += 1
            print(f"seed {seed}: {num_counted} schedules with {MIN_FAULTS} faults or more", file=sys.stderr, flush=True)
    all_results = [result for kind_results in results.values() for result in kind_results]
    failures = [text for _, _, text in all_results if text]
    rows = [*(row(name, kind_results) for name, kind_results in results.items()), row("all", all_results)]
    result = {
        "minutes": round((time.monotonic() - started) / 60, 1),
        "seeds": [arguments.seed, seed - 1],
        "failures": failures,
    }
    return _bench.finish("schedules", arguments, result, HEADINGS, rows, errors=failures)


if __name__ == "__main__":
    sys.exit(main())
