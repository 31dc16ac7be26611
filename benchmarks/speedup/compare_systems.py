"""Compare LOSCAR with other distributed training systems on the same task and links.

Four machines train a character-level GPT of a million parameters, the last at half speed. Each machine is a network
namespace behind a rate-limited, delayed link. Steps are padded with sleep to 200 ms, so that two cores suffice. All
systems have the same initial model, samples, schedule and duration. The models are saved at every tenth of the run,
and their average is evaluated afterward. "Idle" is the fraction of steps that a machine lost compared with training
alone. The fraction of steps that overran shows how busy this machine was.

    sudo python benchmarks/speedup/compare_systems.py                                half an hour; records the result
    sudo python benchmarks/speedup/compare_systems.py --systems hivemind             the other results are kept
    sudo python benchmarks/speedup/compare_systems.py --link rtt=100ms,rate=5mbit    recorded as another scenario
    sudo python benchmarks/speedup/compare_systems.py --lose 0.4,0.6                 machine 1 fails and returns
    sudo python benchmarks/speedup/compare_systems.py --slowdown 1,4,10,10           a fleet with one fast machine

Requires Linux and root. The other systems need `pip install '.[race]'`. GradientMail and forgather also need Python
3.12, MinIO on the PATH, `pip install 'gradientmail[s3]'`, and forgather's src directory on the PYTHONPATH.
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
from benchmarks._charts import time_to_loss
from benchmarks._netns import Network
from benchmarks.speedup._gpt import BATCH, TEST_WINDOWS, new_model, next_token_loss, sample_windows, split, symbols
from benchmarks.speedup._system_worker import WorkerSpec
from benchmarks.speedup._systems import SYSTEMS, NodeInfo
from loscar_cli.options import parse_slowdowns
from loscar_netem.link_spec import LinkSpec, parse_links

STEP_S, LR, MARKS = 0.2, 1e-3, 10
SLOWDOWN = "1,1,1,2"
PORT, START_S = 41000, 0.5
HEADINGS = (
    "system",
    "test loss at the end",
    "seconds to baseline loss",
    "idle, worst, %",
    "sent by a machine, MB",
    "steps, fastest / slowest",
    "overrun steps, %",
)


class Trial:
    """One run of one system with one seed.

    Args:
        name: A key of `SYSTEMS`.
        seed: Seed of the model and the samples.
        links: Link of each machine.
        options: Parsed command line.
        scratch: Directory that contains `text.npy` and receives the saved models.
    """

    def __init__(
        self, name: str, seed: int, links: Sequence[LinkSpec], options: argparse.Namespace, scratch: Path
    ) -> None:
        self._name, self._system, self._seed, self._options, self._scratch = name, SYSTEMS[name], seed, options, scratch
        self._network, self._fleet_size = Network(links), len(links)
        self._machines = 1 if name == "alone" or self._system.joint else len(links)
        self._min_machines = self._machines - (options.lose is not None and self._machines > 1)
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
        node = NodeInfo(
            number,
            machines,
            self._min_machines,
            slowness,
            network.address(number + 1),
            f"{network.address(0)}:{PORT}",
            f"{network.address(1)}:{PORT}",
            str(self._scratch / "known"),
        )
        spec = WorkerSpec(
            self._name,
            asdict(node),
            self._seed,
            options.seconds,
            slowness * STEP_S,
            LR * math.sqrt(self._fleet_size) if joint else LR,  # Larger batches tolerate a higher learning rate.
            BATCH * (self._fleet_size if joint else 1),
            MARKS,
            str(self._scratch / "text.npy"),
            str(self._scratch / f"{number}.npz"),
            started,
        )
        return self._start(number + 1, [str(Path(__file__).with_name("_system_worker.py")), json.dumps(asdict(spec))])

    @staticmethod
    def _read_json(process: subprocess.Popen[str]) -> Any:
        """Return the next JSON line that `process` prints. Raise RuntimeError if it has exited."""
        assert process.stdout is not None
        line = process.stdout.readline()
        if not line:
            raise RuntimeError(f"a machine has ended with status {process.wait()}")
        return json.loads(line)

    def run(self) -> dict[str, Any]:
        """Run all processes and return their metrics, without losses. Raise RuntimeError if a machine fails."""
        network = self._network
        with network.running(), self._processes:
            if self._system.server:
                placeholders: dict[str, Any] = {
                    "machines": self._machines,
                    "min_machines": self._min_machines,
                    "seed": self._seed,
                }
                placeholders["directory"] = self._scratch
                command = self._system.server.format(listen=f"{network.address(0)}:{PORT}", **placeholders)
                server = self._start(0, shlex.split(command))
                assert server.stdout is not None
                server.stdout.readline()
            machines = [self._machine(number) for number in range(self._machines)]
            for machine in machines:
                self._read_json(machine)
            started = time.monotonic() + START_S
            before = [direction.bytes for direction in network.up]
            for machine in machines:
                assert machine.stdin is not None
                machine.stdin.write(f"{started}\n")
            if self._options.lose and self._machines > 1:
                self._replace_machine(machines, started)
            metrics = [self._read_json(machine) for machine in machines]
            sent = [direction.bytes - b for direction, b in zip(network.up, before, strict=True)]
        return {"machines": metrics, "sent": sent[1 : self._machines + 1]}

    def _replace_machine(self, machines: list[subprocess.Popen[str]], started: float) -> None:
        """Kill machine 1, and start a replacement some time later."""
        down_s, up_s = (started + fraction * self._options.seconds for fraction in self._options.lose)
        time.sleep(max(0.0, down_s - time.monotonic()))
        self._network.kill(2)  # Machine 1 runs on host 2.
        time.sleep(max(0.0, up_s - time.monotonic()))
        machines[1] = self._machine(1, started)


def loss_curve(scratch: Path, machines: int, windows: torch.Tensor) -> list[float]:
    """Return the test loss of the average of all machines' models at each mark."""
    model, saved = new_model(), [np.load(scratch / f"{number}.npz") for number in range(machines)]
    losses = []
    for mark in map(str, range(1, MARKS + 1)):
        mean = np.mean([models[mark] for models in saved if mark in models], axis=0)
        nn.utils.vector_to_parameters(torch.from_numpy(mean), model.parameters())
        with torch.no_grad():
            losses.append(next_token_loss(model, windows).item())
    return losses


def times(seconds: float) -> list[float]:
    """Return the times at which the models are saved."""
    return [mark * seconds / MARKS for mark in range(1, MARKS + 1)]


def final_losses(scenario: dict[str, Any]) -> dict[str, float]:
    """Return the mean final test loss of each system that has not failed."""
    return {
        name: statistics.fmean(run["losses"][-1] for run in runs) for name, runs in scenario["runs"].items() if runs
    }


def loscar_is_best(scenario: dict[str, Any]) -> bool:
    """Return whether LOSCAR has the lowest final loss, ignoring the baseline without links."""
    ended = {name: loss for name, loss in final_losses(scenario).items() if not SYSTEMS[name].joint}
    return min(ended, key=ended.__getitem__, default="") == "loscar"


def row(name: str, scenario: dict[str, Any]) -> list[str]:
    """Return one system's row in a scenario's table, averaged over the seeds."""
    label, mean, settings = SYSTEMS[name].label, statistics.fmean, scenario["settings"]
    runs, level, seconds = scenario["runs"][name], final_losses(scenario).get("alone"), settings["seconds"]
    if not runs:
        return [label, "failed", *[""] * (len(HEADINGS) - 2)]
    curves = [list(zip(times(seconds), run["losses"], strict=True)) for run in runs]
    reached = [None if level is None else time_to_loss(curve, level) for curve in curves]
    machines = [[m for i, m in enumerate(run["machines"]) if i != 1 or not settings["lose"]] for run in runs]
    steps = [[machine["steps"] for machine in present] for present in machines]
    factors = [factor for i, factor in enumerate(settings["slowdown"]) if i != 1 or not settings["lose"]]
    possible = [seconds / STEP_S / factor for factor in factors[: len(steps[0])]]
    return [
        label,
        _bench.spread([run["losses"][-1] for run in runs], 3),
        "not reached" if None in reached else f"{mean(t for t in reached if t is not None):.0f}",
        f"{100 * max(0.0, *(1 - n / limit for each in steps for n, limit in zip(each, possible, strict=True))):.0f}",
        f"{mean(mean(run['sent']) for run in runs) / 1e6:.0f}",
        f"{mean(each[0] for each in steps):.0f} / {mean(each[-1] for each in steps):.0f}",
        f"{100 * max(machine['late'] for present in machines for machine in present):.0f}",
    ]


def table(scenario: dict[str, Any]) -> list[list[str]]:
    return [row(name, scenario) for name in SYSTEMS if name in scenario["runs"]]


def table_of_all(recorded: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Return a table of the final test losses with one column per scenario."""
    headings, rows = ["system"], {name: [system.label] for name, system in SYSTEMS.items()}
    for scenario in recorded:
        links = " and ".join(dict.fromkeys(map(str, parse_links(scenario["settings"]["link"], 4))))
        factors = ",".join(f"{factor:g}" for factor in scenario["settings"]["slowdown"])
        fleet = "" if factors == SLOWDOWN else f", slowdowns {factors}"
        headings.append(links + ", one machine lost" * bool(scenario["settings"]["lose"]) + fleet)
        for name, cells in rows.items():
            cells.append(row(name, scenario)[1] if name in scenario["runs"] else "")
    return {"headings": headings, "rows": [cells for cells in rows.values() if any(cells[1:])]}


def run_trials(options: argparse.Namespace) -> Iterator[tuple[str, dict[str, Any]]]:
    """Run every system with every seed, and yield the system's name and the metrics."""
    links, text = parse_links(options.link, 4), symbols()
    _, test = split(torch.from_numpy(text))
    windows = sample_windows(test, TEST_WINDOWS, torch.Generator().manual_seed(0))
    for seed in map(int, options.seeds.split(",")):
        for name in options.systems:
            with tempfile.TemporaryDirectory(prefix="loscar-race-") as directory:
                scratch = Path(directory)
                np.save(scratch / "text.npy", text)
                try:
                    metrics = Trial(name, seed, links, options, scratch).run()
                except RuntimeError as error:
                    log_tail = (scratch / "log").read_text(encoding="utf-8", errors="replace")[-2000:]
                    print(f"{name}, seed {seed}: {error}\n{log_tail}", file=sys.stderr, flush=True)
                    continue
                metrics |= {"seed": seed, "losses": loss_curve(scratch, len(metrics["machines"]), windows)}
            print(f"{name}, seed {seed}: {metrics['losses'][-1]:.3f}", file=sys.stderr, flush=True)
            yield name, metrics


def main() -> int:
    parser = _bench.parser(__doc__)
    parser.add_argument("--systems", default=",".join(SYSTEMS), help="comma-separated systems (default: all)")
    parser.add_argument("--seconds", type=float, default=150.0, help="duration of each run (default 150)")
    parser.add_argument("--link", default="rtt=50ms,rate=20mbit", help="as for loscar run (default %(default)s)")
    parser.add_argument("--seeds", default="0", help="comma-separated seeds (default 0)")
    parser.add_argument("--lose", metavar="FROM,TO", help="fractions of the run between which machine 1 is down")
    parser.add_argument(
        "--slowdown", default=SLOWDOWN, help="slowdowns of the four machines, fastest first (default %(default)s)"
    )
    options = parser.parse_args()
    options.slowdown = parse_slowdowns(options.slowdown, 4)
    options.systems = [name for name in options.systems.split(",") if name]
    options.lose = [float(fraction) for fraction in options.lose.split(",")] if options.lose else None
    settings = {"link": options.link, "seconds": options.seconds, "lose": options.lose, "slowdown": options.slowdown}
    new_runs: dict[str, list[dict[str, Any]]] = {name: [] for name in options.systems}
    for name, run in run_trials(options):
        new_runs[name].append(run)
    path = options.output or _bench.RESULTS / "race.json"
    fcntl.flock(os.open(_bench.RESULTS, os.O_RDONLY), fcntl.LOCK_EX)  # Another instance may finish at the same time.
    recorded = json.loads(path.read_text(encoding="utf-8"))["races"] if path.exists() else []
    scenario = next((scenario for scenario in recorded if scenario["settings"] == settings), None)
    if scenario is None:
        recorded.append(scenario := {"settings": settings, "runs": {}})
    scenario["runs"] |= new_runs
    tables = {"links": table_of_all(recorded)}
    for other in recorded:
        if other["settings"]["slowdown"] != recorded[0]["settings"]["slowdown"]:
            tables["heterogeneous"] = {"headings": HEADINGS, "rows": table(other)}
    result = {"races": recorded, "tables": tables}
    target = _bench.Target("LOSCAR ends best in all races", all(map(loscar_is_best, recorded)), "exactly", True)
    text = "" if scenario is recorded[0] else _bench.table(HEADINGS, table(scenario))
    return _bench.finish("race", options, result, HEADINGS, table(recorded[0]), [target], text)


if __name__ == "__main__":
    sys.exit(main())
