"""Measure which fraction of unequal machines' total speed a run uses, and where the remaining time goes.

The first machine runs `loscar launch`, and the others `loscar join` through an emulated link. Sleeps stand for the
computation. The time runs from the first step to the final model, without imports. The efficiency is the ideal time,
which follows from the script's step time alone, divided by that time. It needs idle cores.

The lost seconds are averaged over the machines by their speeds. *Joining* lasts until a machine's first assigned pass,
and *the end* from its last pass to the final model. In between, *steps* is the CPU time that the run adds to the
training thread, and *waiting* is the rest: for an assignment, a core or the interpreter's lock.

    python benchmarks/speedup/efficiency.py [--baseline OTHER/.venv/bin/python]      ten minutes for each build
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from benchmarks import _bench

SCRIPT = str(Path(__file__).with_name("_fleet_script.py").absolute())
TIMEOUT_S = 300
THROTTLED_SPEED = 0.25
PARTS = "Joining", "Steps", "Waiting", "End"


class Fleet(NamedTuple):
    """Machines with relative `speeds`, whose run would ideally take `ideal_s`.

    If `is_throttled`, the last machine slows down to a quarter after half of that time.
    """

    speeds: tuple[float, ...]
    pass_s: float
    is_throttled: bool = False
    ideal_s: float = 41.0

    def __str__(self) -> str:
        return ", ".join(f"{speed:g}" for speed in self.speeds) + f" → {THROTTLED_SPEED}" * self.is_throttled


FLEETS = {
    "pair": Fleet((1, 0.5), 0.05),
    "four": Fleet((1, 1, 0.5, 0.25), 0.1),
    "slow-main": Fleet((0.1, 1, 1), 0.1),
    "eight": Fleet((1, 1, 1, 0.5, 0.5, 0.5, 0.25, 0.25), 0.2),
    "eight-long": Fleet((1, 1, 1, 0.5, 0.5, 0.5, 0.25, 0.25), 0.2, ideal_s=200.0),
    "short-steps": Fleet((1, 1), 0.03),
    "throttled": Fleet((1, 1), 0.1, is_throttled=True),
}


def run_fleet(python: str, fleet: Fleet, steps: int, link: str, root: Path) -> list[dict[str, Any]]:
    """Train the script on a fleet, and return the `times.json` of each machine."""
    deadline_s = time.monotonic() + TIMEOUT_S + fleet.ideal_s
    script = ["--", python, SCRIPT, str(steps)]

    def start(name: str, arguments: list[str], speed: float = 1.0) -> subprocess.Popen[bytes]:
        (root / name).mkdir()
        environment = os.environ | {
            "PASS_S": str(fleet.pass_s / speed),
            "OMP_NUM_THREADS": "1",
            "PYTHONUNBUFFERED": "1",
        }
        log = stack.enter_context((root / name / "log").open("w"))
        process = subprocess.Popen(
            _bench.loscar(arguments, python), cwd=root / name, env=environment, stdout=log, stderr=log
        )
        stack.enter_context(process)
        stack.callback(process.terminate)
        return process

    def wait_for(condition: Callable[[], Any]) -> Any:
        while not (result := condition()):
            if time.monotonic() > deadline_s:
                sys.exit((root / "0/log").read_text())
            time.sleep(0.1)
        return result

    with ExitStack() as stack:
        machines = [
            start("0", ["launch", "--listen", "127.0.0.1:0", "--dashboard", "127.0.0.1:0", *script], fleet.speeds[0])
        ]
        url = wait_for(lambda: _bench.find_join_url((root / "0/log").read_text()))
        start("link", ["link", link, "--to", url[1]])
        address = wait_for(lambda: re.search(r"listening on ([\d.]+:\d+)", (root / "link/log").read_text()))[1]
        for index, speed in enumerate(fleet.speeds[1:], 1):
            arguments = ["join", url[0].replace(url[1], address), "--name", f"machine{index}", *script]
            machines.append(start(str(index), arguments, speed))

        wait_for(lambda: len(list(root.glob("*/ready"))) == len(machines))
        (root / "go").touch()
        if fleet.is_throttled:
            time.sleep(fleet.ideal_s / 2)
            (root / f"{len(machines) - 1}/throttle").touch()
        for index, machine in enumerate(machines):
            if machine.wait(deadline_s - time.monotonic()):
                sys.exit((root / f"{index}/log").read_text())
    return [json.loads((root / f"{index}/times.json").read_text()) for index in range(len(machines))]


def measure_fixed_s() -> float:
    """Return the seconds that a step of the script alone takes beyond its sleep."""
    pass_s = 0.05
    with tempfile.TemporaryDirectory() as scratch:
        (home := Path(scratch, "go")).mkdir()
        environment = os.environ | {"PASS_S": str(pass_s), "OMP_NUM_THREADS": "1"}
        subprocess.run([sys.executable, SCRIPT, "40"], cwd=home, env=environment, check=True)
        passes = np.array(json.loads((home / "times.json").read_text())["passes"])
    return float(np.diff(passes[:, 0]).mean()) - pass_s


def measure(python: str, fleet: Fleet, link: str, fixed_s: float) -> dict[str, float]:
    """Return the time, the efficiency, the speedup over the fastest machine, and the lost seconds of `PARTS`."""
    rates = 1 / (fleet.pass_s / np.array(fleet.speeds) + fixed_s)
    if fleet.is_throttled:
        rates[-1] = (rates[-1] + 1 / (fleet.pass_s / fleet.speeds[-1] / THROTTLED_SPEED + fixed_s)) / 2
    steps = round(fleet.ideal_s * rates.sum())
    with tempfile.TemporaryDirectory() as scratch:
        machines = run_fleet(python, fleet, steps, link, Path(scratch))

    started_s, ended_s = machines[0]["started_s"], machines[0]["ended_s"]
    lost_s = []
    for machine in machines:
        # Every machine computes the first pass before it joins.
        starts_s, ends_s, cpu_s = np.array(machine["passes"][1:] or [(ended_s, ended_s, 0.0)]).T
        between_s = (starts_s[1:] - ends_s[:-1] - fixed_s).sum()
        added_s = (np.diff(cpu_s) - fixed_s).sum()
        lost_s.append([starts_s[0] - started_s, added_s, between_s - added_s, ended_s - ends_s[-1]])
    time_s = ended_s - started_s
    result = {"Time": time_s, "Efficiency": steps / rates.sum() / time_s, "Speedup": steps / rates.max() / time_s}
    return result | dict(zip(PARTS, np.average(lost_s, axis=0, weights=rates), strict=True))


def main() -> int:
    parser = _bench.parser(__doc__)
    _bench.add_baseline_option(parser)
    parser.add_argument("--fleets", nargs="+", choices=FLEETS, default=list(FLEETS))
    parser.add_argument("--link", default="rtt=200ms", help="link of the joining machines")
    arguments = parser.parse_args()
    fixed_s = measure_fixed_s()

    def measure_row(python: str, fleet: Fleet) -> list[str]:
        result = measure(python, fleet, arguments.link, fixed_s)
        row = [str(fleet), f"{1000 * fleet.pass_s:g} ms", f"{fleet.ideal_s:g}"]
        row += [f"{value:.2f}" for value in result.values()]
        print(*row, sep="  ", file=sys.stderr)
        return row

    headings = ["Speeds", "Fastest pass", "Ideal (s)", "Time (s)", "Efficiency", "Speedup"]
    headings += [f"{part} (s)" for part in PARTS]
    rows, baseline_rows = [], []
    for name in arguments.fleets:
        rows.append(measure_row(sys.executable, FLEETS[name]))
        if arguments.baseline:
            baseline_rows.append(measure_row(arguments.baseline, FLEETS[name]))
    return _bench.finish("efficiency", arguments, {}, headings, rows, baseline_rows=baseline_rows)


if __name__ == "__main__":
    sys.exit(main())
