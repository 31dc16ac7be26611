"""The same training with LOSCAR and with what people use otherwise, over the same links.

Four machines train a GPT of a million parameters on characters, the last of them at half the others' speed. Each is a
host of its own, behind a link with a rate and a delay, which carries whatever the system sends. Steps are stretched to
200 ms by sleeping, so that two cores suffice. All have the same first model, samples, schedule and time. Every tenth of
the race the machines' models are kept, and afterwards their average is tested. Idle is the share of the steps that a
machine could have taken alone and did not. Steps that took too long say how busy this machine was.

    sudo python benchmarks/speedup/compare_systems.py                                half an hour; records the result
    sudo python benchmarks/speedup/compare_systems.py --systems hivemind             the same for one system; the others' are kept
    sudo python benchmarks/speedup/compare_systems.py --link rtt=100ms,rate=5mbit    another race, kept beside the first
    sudo python benchmarks/speedup/compare_systems.py --lose 0.4,0.6                 machine 1 is gone for a fifth of the time
    sudo python benchmarks/speedup/compare_systems.py --slowdown 1,4,10,10           a fleet with one fast machine
    python benchmarks/speedup/loss_gain.py                                     without root: LOSCAR and one machine alone

It needs Linux, and for the others `pip install 'loscar[race]'`. GradientMail and forgather need Python 3.12, a
MinIO on the PATH with `pip install 'gradientmail[s3]'`, and forgather's src folder on the PYTHONPATH.
"""

from __future__ import annotations

import argparse
import contextlib
import fcntl
import json
import math
import os
import shlex
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import nn

from benchmarks import _bench
from benchmarks._netns import Network
from benchmarks.speedup._gpt_worker import BATCH, loss_of, new_model, split, windows_of
from benchmarks.speedup._system_worker import Lane
from benchmarks.speedup._systems import SYSTEMS, Seat
from benchmarks.speedup.loss_gain import WINDOWS, reached_s, symbols
from loscar_cli.options import parse_slowdowns
from loscar_netem.link_spec import LinkSpec, parse_links

STEP_S, LR, MARKS = 0.2, 1e-3, 10
SLOWDOWN = "1,1,1,2"
PORT, START_S = 41000, 0.5
PICTURE = _bench.PICTURES / "race.png"
HEADINGS = (
    "system",
    "test loss at the end",
    "seconds to one machine's",
    "idle, worst, %",
    "sent by a machine, MB",
    "steps, fastest / slowest",
    "steps that took too long, %",
)


class Race:
    """One system's race with one seed.

    Args:
        name: a key of `SYSTEMS`.
        links: the machines'.
        options: of the command line.
        scratch: a folder with `text.npy`, for the models.
    """

    def __init__(
        self, name: str, seed: int, links: Sequence[LinkSpec], options: argparse.Namespace, scratch: Path
    ) -> None:
        self._name, self._system, self._seed, self._options, self._scratch = name, SYSTEMS[name], seed, options, scratch
        self._network, self._all = Network(links), len(links)
        self._machines = 1 if name == "alone" or self._system.joint else len(links)
        self._least = self._machines - (options.lose is not None and self._machines > 1)
        self._processes = contextlib.ExitStack()

    def _start(self, host: int, command: Sequence[str]) -> subprocess.Popen[str]:
        command = self._network.command(host, [sys.executable, *command])
        log = self._processes.enter_context((self._scratch / "log").open("a", encoding="utf-8"))
        pipes: Any = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": log}
        process = subprocess.Popen(command, text=True, bufsize=1, **pipes)
        self._processes.callback(process.wait)
        self._processes.callback(process.kill)
        return process

    def _machine(self, number: int, started: float = 0.0) -> subprocess.Popen[str]:
        options, network, machines = self._options, self._network, self._machines
        joint = self._system.joint
        slowness = max(options.slowdown) if joint else options.slowdown[number]
        seat = Seat(
            number,
            machines,
            self._least,
            slowness,
            network.address(number + 1),
            f"{network.address(0)}:{PORT}",
            f"{network.address(1)}:{PORT}",
            str(self._scratch / "known"),
        )
        lane = Lane(
            self._name,
            asdict(seat),
            self._seed,
            options.seconds,
            slowness * STEP_S,
            LR * math.sqrt(self._all) if joint else LR,  # larger batches bear more
            BATCH * (self._all if joint else 1),
            MARKS,
            str(self._scratch / "text.npy"),
            str(self._scratch / f"{number}.npz"),
            started,
        )
        return self._start(number + 1, [str(Path(__file__).with_name("_system_worker.py")), json.dumps(asdict(lane))])

    @staticmethod
    def _said(process: subprocess.Popen[str]) -> Any:
        """The next line that a machine prints, from JSON. Raises RuntimeError if it has ended."""
        assert process.stdout is not None
        line = process.stdout.readline()
        if not line:
            raise RuntimeError(f"a machine has ended with status {process.wait()}")
        return json.loads(line)

    def run(self) -> dict[str, Any]:
        """The figures, without losses; the models are in the folder. Raises RuntimeError if a machine fails."""
        network = self._network
        with network.running(), self._processes:
            if self._system.server:
                told: dict[str, Any] = {"machines": self._machines, "least": self._least, "seed": self._seed}
                told["folder"] = self._scratch
                command = self._system.server.format(listen=f"{network.address(0)}:{PORT}", **told)
                server = self._start(0, shlex.split(command))
                assert server.stdout is not None
                server.stdout.readline()
            machines = [self._machine(number) for number in range(self._machines)]
            for machine in machines:
                self._said(machine)
            started = time.monotonic() + START_S
            before = [way.bytes for way in network.up]
            for machine in machines:
                assert machine.stdin is not None
                machine.stdin.write(f"{started}\n")
            if self._options.lose and self._machines > 1:
                self._lose(machines, started)
            figures = [self._said(machine) for machine in machines]
            sent = [way.bytes - b for way, b in zip(network.up, before, strict=True)]
        return {"machines": figures, "sent": sent[1 : self._machines + 1]}

    def _lose(self, machines: list[subprocess.Popen[str]], started: float) -> None:
        """Machine 1 dies, and a new process takes its place some time later."""
        gone, back = (started + share * self._options.seconds for share in self._options.lose)
        time.sleep(max(0.0, gone - time.monotonic()))
        self._network.kill(2)  # its host
        time.sleep(max(0.0, back - time.monotonic()))
        machines[1] = self._machine(1, started)


def curve_of(scratch: Path, machines: int, windows: torch.Tensor) -> list[float]:
    """The test loss of the average of all machines' models, at each mark."""
    model, kept = new_model(), [np.load(scratch / f"{number}.npz") for number in range(machines)]
    found = []
    for mark in map(str, range(1, MARKS + 1)):
        mean = np.mean([models[mark] for models in kept if mark in models], axis=0)
        nn.utils.vector_to_parameters(torch.from_numpy(mean), model.parameters())
        with torch.no_grad():
            found.append(loss_of(model, windows).item())
    return found


def times(seconds: float) -> list[float]:
    """When the marks are."""
    return [mark * seconds / MARKS for mark in range(1, MARKS + 1)]


def ends(race: dict[str, Any]) -> dict[str, float]:
    """The systems' test losses at the end, means over the seeds; without those that have failed."""
    return {name: statistics.fmean(run["losses"][-1] for run in runs) for name, runs in race["runs"].items() if runs}


def won(race: dict[str, Any]) -> bool:
    """Whether LOSCAR ends best of all that have links."""
    ended = {name: loss for name, loss in ends(race).items() if not SYSTEMS[name].joint}
    return min(ended, key=ended.__getitem__, default="") == "loscar"


def row(name: str, race: dict[str, Any]) -> list[str]:
    """The line of one system in a race's table: means over the seeds."""
    what, mean, settings = SYSTEMS[name].what, statistics.fmean, race["settings"]
    runs, level, seconds = race["runs"][name], ends(race).get("alone"), settings["seconds"]
    if not runs:
        return [what, "failed", *[""] * (len(HEADINGS) - 2)]
    curves = [list(zip(times(seconds), run["losses"], strict=True)) for run in runs]
    reached = [None if level is None else reached_s(curve, level) for curve in curves]
    machines = [[m for i, m in enumerate(run["machines"]) if i != 1 or not settings["lose"]] for run in runs]
    steps = [[machine["steps"] for machine in there] for there in machines]
    factors = [factor for i, factor in enumerate(settings["slowdown"]) if i != 1 or not settings["lose"]]
    possible = [seconds / STEP_S / factor for factor in factors[: len(steps[0])]]
    return [
        what,
        _bench.spread([run["losses"][-1] for run in runs], 3),
        "not reached" if None in reached else f"{mean(t for t in reached if t is not None):.0f}",
        f"{100 * max(0.0, *(1 - n / most for each in steps for n, most in zip(each, possible, strict=True))):.0f}",
        f"{mean(mean(run['sent']) for run in runs) / 1e6:.0f}",
        f"{mean(each[0] for each in steps):.0f} / {mean(each[-1] for each in steps):.0f}",
        f"{100 * max(machine['late'] for there in machines for machine in there):.0f}",
    ]


def table(race: dict[str, Any]) -> list[list[str]]:
    return [row(name, race) for name in SYSTEMS if name in race["runs"]]


def table_of_all(recorded: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """The test losses at the end of all races, one a column."""
    headings, rows = ["system"], {name: [system.what] for name, system in SYSTEMS.items()}
    for race in recorded:
        links = " and ".join(dict.fromkeys(map(str, parse_links(race["settings"]["link"], 4))))
        factors = ",".join(f"{factor:g}" for factor in race["settings"]["slowdown"])
        fleet = "" if factors == SLOWDOWN else f", slowdowns {factors}"
        headings.append(links + ", one machine lost" * bool(race["settings"]["lose"]) + fleet)
        for name, cells in rows.items():
            cells.append(row(name, race)[1] if name in race["runs"] else "")
    return {"headings": headings, "rows": [cells for cells in rows.values() if any(cells[1:])]}


def races(options: argparse.Namespace) -> Iterator[tuple[str, dict[str, Any]]]:
    """All systems in turn, with each seed."""
    links, text = parse_links(options.link, 4), symbols(None)
    _, test = split(torch.from_numpy(text))
    windows = windows_of(test, WINDOWS, torch.Generator().manual_seed(0))
    for seed in map(int, options.seeds.split(",")):
        for name in options.systems:
            with tempfile.TemporaryDirectory(prefix="loscar-race-") as folder:
                scratch = Path(folder)
                np.save(scratch / "text.npy", text)
                try:
                    found = Race(name, seed, links, options, scratch).run()
                except RuntimeError as error:
                    said = (scratch / "log").read_text(encoding="utf-8", errors="replace")[-2000:]
                    print(f"{name}, seed {seed}: {error}\n{said}", file=sys.stderr, flush=True)
                    continue
                found |= {"seed": seed, "losses": curve_of(scratch, len(found["machines"]), windows)}
            print(f"{name}, seed {seed}: {found['losses'][-1]:.3f}", file=sys.stderr, flush=True)
            yield name, found


def main() -> int:
    parser = _bench.parser(__doc__)
    parser.add_argument("--systems", default=",".join(SYSTEMS), help="which (default: all)")
    parser.add_argument("--seconds", type=float, default=150.0, help="length of each race (default 150)")
    parser.add_argument("--link", default="rtt=50ms,rate=20mbit", help="as for loscar run (default %(default)s)")
    parser.add_argument("--seeds", default="0", help="a race for each (default 0)")
    parser.add_argument("--lose", metavar="FROM,TO", help="shares of the race between which machine 1 is gone")
    parser.add_argument(
        "--slowdown", default=SLOWDOWN, help="of the four machines, fastest first (default %(default)s)"
    )
    options = parser.parse_args()
    options.slowdown = parse_slowdowns(options.slowdown, 4)
    options.systems = [name for name in options.systems.split(",") if name]
    options.lose = [float(share) for share in options.lose.split(",")] if options.lose else None
    settings = {"link": options.link, "seconds": options.seconds, "lose": options.lose, "slowdown": options.slowdown}
    raced: dict[str, list[dict[str, Any]]] = {name: [] for name in options.systems}
    for name, run in races(options):
        raced[name].append(run)
    path = options.output or _bench.RESULTS / "race.json"
    fcntl.flock(os.open(_bench.RESULTS, os.O_RDONLY), fcntl.LOCK_EX)  # another race may end at the same time
    recorded = json.loads(path.read_text(encoding="utf-8"))["races"] if path.exists() else []
    race = next((race for race in recorded if race["settings"] == settings), None)
    if race is None:
        recorded.append(race := {"settings": settings, "runs": {}})
    race["runs"] |= raced
    if race is recorded[0]:
        ended = {name: loss for name, loss in ends(race).items() if not SYSTEMS[name].joint}
        worst = ended.get("alone", math.inf) + 0.1  # beyond it a curve would press the others together
        shown = [name for name in sorted(ended, key=ended.__getitem__) if ended[name] < worst]
        best = {SYSTEMS[name].make: name for name in reversed(shown)}  # of each system's settings
        curves = {
            SYSTEMS[name].what: (times(options.seconds), np.mean([run["losses"] for run in race["runs"][name]], axis=0))
            for name in shown
            if best[SYSTEMS[name].make] == name
        }
        _bench.draw_losses(curves, "time / s", options.output.with_suffix(".png") if options.output else PICTURE)
    tables = {"links": table_of_all(recorded)}
    for other in recorded:
        if other["settings"]["slowdown"] != recorded[0]["settings"]["slowdown"]:
            tables["heterogeneous"] = {"headings": HEADINGS, "rows": table(other)}
    result = {"races": recorded, "tables": tables}
    target = _bench.Target("LOSCAR ends best in all races", all(map(won, recorded)), "exactly", True)
    text = "" if race is recorded[0] else _bench.table(HEADINGS, table(race))
    return _bench.finish("race", options, result, HEADINGS, table(recorded[0]), [target], text)


if __name__ == "__main__":
    sys.exit(main())
