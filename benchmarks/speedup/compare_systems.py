"""Compare LOSCAR with torchft's Streaming DiLoCo and with Hivemind, on similar and on very unequal machines.

Four machines train a character-level GPT of a million parameters. Each machine is a network namespace behind a
rate-limited, delayed link. Steps are padded with sleep to 200 ms on the fastest machine, so that two cores suffice. All
systems have the same initial model, samples, schedule and duration. The models are saved at every tenth of the run. A
system's loss is that of the mean of its models or that of the fastest machine's model, whichever is lower.

torchft and Hivemind are tuned for each fleet with five full runs: each run changes the best settings so far, as
`_systems.py` lists. LOSCAR keeps its defaults. Tuning has a seed of its own. Only one run trains at a time,
because steps overrun their time on a busy host.

It needs Linux, root and `pip install '.[race]'`.

    sudo python benchmarks/speedup/compare_systems.py      20 runs for tuning, and 7 for each seed
    sudo python benchmarks/speedup/compare_systems.py --reuse-peers      3 runs for each seed

`--reuse-peers` keeps the recorded runs of torchft and Hivemind. The machine alone runs again, as a check that this host
and its copy of the training text are comparable. `--repeat torchft` repeats that system with its tuned settings.

`--simulate` runs only LOSCAR, under the simulator's virtual clock. That needs neither root nor idle cores.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from importlib import metadata
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import nn

from benchmarks import _bench
from benchmarks._netns import Network
from benchmarks.learning._simulation import RACE_LINK, simulate_race
from benchmarks.speedup import _system_worker
from benchmarks.speedup._gpt import TEST_WINDOWS, new_model, next_token_loss, sample_windows, split, symbols
from benchmarks.speedup._systems import SYSTEMS, NodeInfo
from loscar_cli.link_spec import LinkSpec

FLEETS = {"1, 1, 1, 0.5": (1, 1, 1, 2), "1, 0.25, 0.1, 0.1": (1, 4, 10, 10)}
"""The slowdowns of each fleet's machines, by their speeds."""
PEERS = ("torchft", "hivemind")
STEP_S = 0.2
DEFAULT_SETTINGS = {"lr": 1e-3}
NUM_MARKS = 10
TUNING_SEED = 100
PORT = 41000
START_DELAY_S = 0.5
HEADINGS = ("Speeds", "System", "Final test loss", "Steps, fastest / slowest", "Sent per machine (MB)", "Overrun steps")

Run = dict[str, Any]
"""The record of one run in the result file."""


@dataclass(frozen=True)
class Trial:
    """One run of the system `name` on machines with these `slowdowns`. `options` is the parsed command line."""

    name: str
    settings: dict[str, Any]
    slowdowns: Sequence[float]
    seed: int
    options: argparse.Namespace

    def run(self, *, with_curve: bool = True) -> Run:
        """Train and evaluate. Raise RuntimeError with the end of the log if a machine fails."""
        with tempfile.TemporaryDirectory(prefix="loscar-race-") as directory:
            scratch = Path(directory)
            np.save(scratch / "text.npy", symbols())
            run = {"seed": self.seed, "settings": self.settings, **self._train(scratch)}
            marks = range(1, NUM_MARKS + 1) if with_curve else [NUM_MARKS]
            run["losses"] = [evaluate(scratch, mark) for mark in marks]
        print(self.name, self.slowdowns, json.dumps(run), file=sys.stderr, flush=True)
        return run

    def _train(self, scratch: Path) -> Run:
        num_machines = len(self.slowdowns)
        network = Network([LinkSpec.parse(self.options.link)] * num_machines)
        log_path = scratch / "log"

        def start(host: int, arguments: Sequence[str]) -> subprocess.Popen[str]:
            command = network.command(host, [sys.executable, *arguments])
            process = subprocess.Popen(command, text=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log)
            cleanup.enter_context(process)
            cleanup.callback(process.kill)
            return process

        def read_line(process: subprocess.Popen[str]) -> str:
            assert process.stdout is not None
            if line := process.stdout.readline():
                return line
            raise RuntimeError(f"{self.name} failed with {self.settings}:\n{log_path.read_text('utf-8')[-3000:]}")

        with network.running(), log_path.open("ab") as log, contextlib.ExitStack() as cleanup:
            if server := SYSTEMS[self.name].server:
                read_line(start(0, server.format(listen=f"{network.address(0)}:{PORT}", machines=num_machines).split()))
            machines = [start(i + 1, self._worker_arguments(i, network, scratch)) for i in range(num_machines)]
            for machine in machines:
                read_line(machine)
            started_s = time.monotonic() + START_DELAY_S
            bytes_before = sum(direction.bytes for direction in network.up[1:])
            for machine in machines:
                print(started_s, file=machine.stdin, flush=True)
            reports = [json.loads(read_line(machine)) for machine in machines]
        return {
            "steps": [report["steps"] for report in reports],
            "overrun_fraction": round(max(report["late"] for report in reports), 4),
            "sent_bytes": (sum(direction.bytes for direction in network.up[1:]) - bytes_before) // num_machines,
        }

    def _worker_arguments(self, number: int, network: Network, scratch: Path) -> list[str]:
        node = NodeInfo(
            number=number,
            slowdowns=self.slowdowns,
            address=network.address(number + 1),
            server=f"{network.address(0)}:{PORT}",
            peers_file=str(scratch / "peers"),
        )
        spec = _system_worker.WorkerSpec(
            system=self.name,
            node=asdict(node),
            seed=self.seed,
            seconds=self.options.seconds,
            step_s=self.slowdowns[number] * STEP_S,
            settings=self.settings,
            marks=NUM_MARKS,
            text=str(scratch / "text.npy"),
            out=str(scratch / f"{number}.npz"),
        )
        return [_system_worker.__file__, json.dumps(asdict(spec))]


@torch.no_grad()
def evaluate(scratch: Path, mark: int) -> float:
    """Return the lower of two test losses at a mark: that of the mean model, and that of the fastest machine."""
    _, test = split(torch.from_numpy(np.load(scratch / "text.npy")))
    batches = sample_windows(test, TEST_WINDOWS, torch.Generator().manual_seed(0)).split(16)
    saved = [np.load(path)[str(mark)] for path in sorted(scratch.glob("*.npz"))]
    model = new_model()
    losses = []
    for vector in (np.mean(saved, axis=0), saved[0]):
        nn.utils.vector_to_parameters(torch.from_numpy(vector), model.parameters())
        losses.append(statistics.fmean(next_token_loss(model, batch).item() for batch in batches))
    return round(min(losses), 4)


def final_loss(run: Run) -> float:
    return float(run["losses"][-1])


def tune(fleet: str, name: str, options: argparse.Namespace) -> list[Run]:
    """Try each of a system's changes on top of the best settings so far, and return all runs."""
    best = DEFAULT_SETTINGS | SYSTEMS[name].settings
    runs = []
    for change in ({}, *SYSTEMS[name].changes):
        runs.append(Trial(name, best | change, FLEETS[fleet], TUNING_SEED, options).run(with_curve=False))
        best = min(runs, key=final_loss)["settings"]
    return runs


def make_row(fleet: str, name: str, runs: Sequence[Run]) -> list[str]:
    """Return the cells under `HEADINGS`. Steps that overran their time show that the host was too busy."""
    steps = np.mean([run["steps"] for run in runs], axis=0)
    return [
        fleet,
        SYSTEMS[name].label,
        _bench.spread([final_loss(run) for run in runs]),
        f"{steps[0]:.0f} / {steps[-1]:.0f}",
        f"{statistics.fmean(run['sent_bytes'] for run in runs) / 1e6:.0f}",
        f"{max(run['overrun_fraction'] for run in runs):.0%}",
    ]


def make_tuning_table(tuning: dict[tuple[str, str], list[Run]]) -> dict[str, Any]:
    rows = []
    for (fleet, name), runs in tuning.items():
        for run in runs:
            settings = ", ".join(f"{key}={value}" for key, value in run["settings"].items())
            remark = " (chosen)" if run is min(runs, key=final_loss) else ""
            rows.append([*make_row(fleet, name, [run]), f"`{settings}`{remark}"])
    return {"headings": [*HEADINGS, "Settings"], "rows": rows}


def run_peers(seeds: Sequence[int], options: argparse.Namespace) -> dict[str, Any]:
    """Tune and run the other systems, and return their part of the result file."""
    tuning = {(fleet, name): tune(fleet, name, options) for fleet in FLEETS for name in PEERS}
    runs: dict[str, dict[str, list[Run]]] = {fleet: {} for fleet in FLEETS}
    for (fleet, name), tried in tuning.items():
        settings = min(tried, key=final_loss)["settings"]
        runs[fleet][name] = [Trial(name, settings, FLEETS[fleet], seed, options).run() for seed in seeds]
    return {
        "seconds": options.seconds,
        "link": options.link,
        "versions": {name: metadata.version(name) for name in PEERS},
        "runs": runs,
        "tables": {"tuning": make_tuning_table(tuning)},
    }


def simulate(options: argparse.Namespace) -> int:
    torch.set_num_threads(1)
    rows = []
    for fleet, slowdowns in FLEETS.items():
        speeds = [1 / slowdown for slowdown in slowdowns]
        losses = [simulate_race(speeds, seed, options.seconds, options.link) for seed in _bench.parse_seeds(options)]
        rows.append([fleet, _bench.spread(losses)])
    return _bench.finish("race_simulated", options, {}, ["Speeds", "Final test loss of LOSCAR, simulated"], rows)


def main() -> int:
    parser = _bench.parser(__doc__, seeds="0,1")
    parser.add_argument("--seconds", type=float, default=60.0, help="duration of each run (default %(default)s)")
    parser.add_argument("--link", default=RACE_LINK, help="link of each machine (default %(default)s)")
    parser.add_argument("--reuse-peers", action="store_true", help="keep the recorded runs of the other systems")
    parser.add_argument("--repeat", nargs="+", choices=PEERS, default=[], help="with --reuse-peers, run these again")
    parser.add_argument("--simulate", action="store_true", help="only simulate LOSCAR's runs")
    options = parser.parse_args()
    if options.simulate:
        return simulate(options)
    if os.geteuid() != 0 or not all(map(find_spec, options.repeat if options.reuse_peers else PEERS)):
        parser.error("this benchmark needs root for its network namespaces, and `pip install '.[race]'`")
    seeds = _bench.parse_seeds(options)
    recorded = _bench.RESULTS / "race.json"
    peers = json.loads(recorded.read_bytes()) if options.reuse_peers else run_peers(seeds, options)
    peer_seeds = [run["seed"] for run in peers["runs"][next(iter(FLEETS))][PEERS[0]]]
    if (peers["seconds"], peers["link"], peer_seeds) != (options.seconds, options.link, list(seeds)):
        parser.error("--reuse-peers needs the same --seconds, --link and --seeds as the recorded runs")
    alone = [Trial("alone", DEFAULT_SETTINGS, [1], seed, options).run() for seed in seeds]
    runs = peers["runs"]
    for fleet, slowdowns in FLEETS.items():
        own = [Trial("loscar", DEFAULT_SETTINGS, slowdowns, seed, options).run() for seed in seeds]
        for name in options.repeat:
            settings = runs[fleet][name][0]["settings"]
            runs[fleet][name] = [Trial(name, settings, slowdowns, seed, options).run() for seed in seeds]
        runs[fleet] = {"loscar": own, **{name: runs[fleet][name] for name in PEERS}, "alone": alone}
    result = {key: peers[key] for key in ("seconds", "link", "versions", "tables")} | {"runs": runs}
    rows = [make_row(fleet, name, runs[fleet][name]) for fleet in FLEETS for name in SYSTEMS]
    return _bench.finish("race", options, result, HEADINGS, rows)


if __name__ == "__main__":
    sys.exit(main())
