"""Compare the gain that `loscar launch` shows with the gain over a real run of the script alone.

Both times run from the script's first pass to its final evaluation. Sleeps stand for most of the computation. It needs
an otherwise idle host.

    python benchmarks/speedup/shown_gain.py      three minutes
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks import _bench
from benchmarks.learning import _scripts
from benchmarks.learning._runs import Commands, Fleet, train

RECIPE, RECIPE_STEPS = "teacher+adam+constant", 600


class Case(NamedTuple):
    fleet: Fleet
    pass_s: float
    steps: int
    is_busy: bool = False


CASES = (
    Case(Fleet("Speeds 1, ½, passes of 50 ms", (1, 0.5), rtt_ms=150), 0.05, 1200),
    Case(Fleet("Speeds 1, 1, ½, passes of 200 ms", (1, 1, 0.5), rtt_ms=150), 0.2, 300),
    Case(Fleet("Two, passes of 5 ms"), 0.005, 600),
    Case(Fleet("Two, passes of 50 ms, busy host"), 0.05, 200, is_busy=True),
)


def make_command(case: Case) -> list[str]:
    return [sys.executable, _scripts.__file__, RECIPE, ".", "0", "1", str(case.steps / RECIPE_STEPS)]


def time_alone(case: Case) -> float:
    with tempfile.TemporaryDirectory() as directory, Commands(Path(directory)) as commands:
        commands.start("0", [*make_command(case), str(case.pass_s * case.steps)])
        commands.allow(["0"])
        commands.wait_until(lambda: commands.processes["0"].poll() == 0)
        return float(json.loads(commands.read("0/result.json"))["seconds"])


def run_fleet(case: Case) -> dict[str, Any]:
    with tempfile.TemporaryDirectory() as directory, ExitStack() as load:
        for _ in range(2 * (os.cpu_count() or 1) if case.is_busy else 0):
            process = load.enter_context(subprocess.Popen([sys.executable, "-c", "while True: pass"]))
            load.callback(process.kill)
        return train(
            make_command(case), case.fleet, [], Path(directory), case.pass_s * case.steps / sum(case.fleet.speeds)
        )


def main() -> int:
    arguments = _bench.parser(__doc__).parse_args()
    with ThreadPoolExecutor() as pool:  # These runs mostly sleep.
        times_alone_s = list(pool.map(time_alone, CASES))

    rows, runs = [], []
    for case, alone_s in zip(CASES, times_alone_s, strict=True):
        runs.append(run := run_fleet(case))
        gain = alone_s / run["seconds"]
        low, high = (run["speedup"] or run[bound] for bound in ("min_speedup", "max_speedup"))
        shown = f"{low:.2f}" if run["speedup"] else f"{low:.2f} to {high:.2f}"
        rows.append([case.fleet.label, f"{alone_s:.1f}", f"{gain:.2f}", shown])
    headings = ["Machines", "Alone (s)", "True gain", "Shown gain"]
    return _bench.finish("shown_gain", arguments, {"runs": runs}, headings, rows)


if __name__ == "__main__":
    sys.exit(main())
