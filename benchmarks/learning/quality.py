"""Compare the validation loss of nine scripts under `loscar launch` and `loscar join` with their loss alone.

All runs use real processes and default settings. Machines are emulated by sleeping, so that each script would take
40 s on the fastest machine, and they begin to train together unless the fleet says otherwise. Three scripts are held
out from all tuning. A difference within the range of one machine's seeds counts as equal.

Targets: two equal machines end no higher on average, and no script more than 2 % higher. Unequal and four machines end
no higher on average, and no script more than 5 %. The limit is 5 % behind a slow link, and 3 % after a late join.

Each run saves its result in `--runs`, and is not repeated while that file exists. The benchmark downloads CIFAR-10,
MNIST, tiny Shakespeare and Pythia-14M.

Simultaneous runs slow each other down, so first measure the fleet whose speedups are reported:

    python benchmarks/learning/quality.py --fleets two --jobs 1 --output runs/two.json      30 minutes
    python benchmarks/learning/quality.py      two more hours on two cores
"""

from __future__ import annotations

import json
import math
import os
import re
import shlex
import shutil
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch.nn import functional

from benchmarks import _bench
from benchmarks.learning import _scripts
from benchmarks.learning._scripts import HELD_OUT, SCRIPTS, VOCABULARY
from loscar.tasks import load_task
from loscar.tasks.charlm import CharLm
from loscar.tasks.download import resolve_data_dir
from loscar.tasks.registry import download_task

ALONE_S = 40.0
TIMEOUT_S = 600.0
PRETRAINED = "EleutherAI/pythia-14m"


@dataclass(frozen=True)
class Fleet:
    """The machines of a run. The first runs `launch`, and the others join at the fraction `joins_at` of its loop."""

    label: str
    max_excess: float | None
    speeds: tuple[float, ...] = (1, 1)
    link: str = ""
    joins_at: float = 0.0
    options: tuple[str, ...] = ()


FLEETS = {
    "two": Fleet("Two", 0.02),
    "unequal": Fleet("Speeds 1, ½, ¼", 0.05, speeds=(1, 0.5, 0.25)),
    "four": Fleet("Four", 0.05, speeds=(1, 1, 1, 1)),
    "delay": Fleet("200 ms", 0.05, link="rtt=200ms"),
    "bandwidth": Fleet("5 Mbit/s", 0.05, link="rtt=50ms,rate=5mbit"),
    "join50": Fleet("Joins at 50%", 0.03, joins_at=0.5),
    "join80": Fleet("Joins at 80%", 0.03, joins_at=0.8),
    "topk": Fleet("Two, with top-k", None, options=("--selection", "topk")),
    "one": Fleet("One, with the outer step", None, speeds=(1,), options=("--no-split-work",)),
}

Results = Mapping[tuple[str, str], Sequence[Mapping[str, Any]]]
"""The result of each seed, by script and fleet."""


def prepare_data(data_dir: Path | None) -> Path:
    """Write images of half the size, tokenized text, and Pythia with only the text's most frequent tokens."""
    directory = resolve_data_dir(data_dir) / "quality"
    if (directory / "pythia").exists():
        return directory
    from transformers import AutoModelForCausalLM, AutoTokenizer

    directory.mkdir(parents=True, exist_ok=True)
    for name in ("cifar10", "mnist"):
        download_task(name, data_dir)
        task = load_task(name, data_dir=data_dir)
        images = {
            split: (functional.avg_pool2d(dataset.inputs[:20_000].float(), 2).byte(), dataset.targets[:20_000].clone())
            for split, dataset in (("train", task.train), ("validation", task.test))
        }
        torch.save(images, directory / f"{name}.pt")

    download_task("charlm", data_dir)
    text = CharLm.files[0].find(data_dir).read_text(encoding="ascii")
    tokens = torch.tensor(AutoTokenizer.from_pretrained(PRETRAINED)(text, verbose=False)["input_ids"])
    frequent = tokens.bincount().argsort(descending=True, stable=True)[:VOCABULARY].sort().values
    ranks = torch.searchsorted(frequent, tokens[torch.isin(tokens, frequent)])
    for name, codes in (("tokens", ranks.short()), ("characters", torch.tensor(list(text.encode())).short())):
        is_validation = torch.arange(len(codes)) // 256 % 10 == 0
        torch.save({"train": codes[~is_validation], "validation": codes[is_validation]}, directory / f"{name}.pt")
    model = AutoModelForCausalLM.from_pretrained(PRETRAINED, dtype="float32", use_cache=False)
    for layer in (model.get_input_embeddings(), model.get_output_embeddings()):
        layer.weight.data = layer.weight.data[frequent]
    model.config.vocab_size = VOCABULARY
    model.save_pretrained(directory / "pythia")
    return directory


class Commands(ExitStack):
    """The commands of one run, each with a directory and a log. Leaving the context ends them."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self._directory = directory
        self._deadline_s = time.monotonic() + TIMEOUT_S

    def start(self, name: str, command: Sequence[str]) -> None:
        home = self._directory / name
        home.mkdir(parents=True)
        self.allow([name], 0)
        with (home / "log").open("wb") as log:
            environment = os.environ | {"OMP_NUM_THREADS": "1"}
            process = subprocess.Popen(command, cwd=home, env=environment, stdout=log, stderr=log)
        self.processes[name] = self.enter_context(process)
        self.callback(process.terminate)

    def allow(self, names: Sequence[str], fraction: float = math.inf) -> None:
        """Let the scripts train up to this fraction of their loops."""
        for name in names:
            (self._directory / name / "limit").write_text(str(fraction))

    def wait_for_progress(self, names: Sequence[str], fraction: float) -> None:
        def read_progress(name: str) -> float:
            return float(self.read(f"{name}/progress").rpartition("\n")[2] or -1)

        self.wait_until(lambda: min(map(read_progress, names)) >= fraction)

    def read(self, file: str) -> str:
        path = self._directory / file
        return path.read_text(encoding="utf-8") if path.exists() else ""

    def wait_until(self, condition: Callable[[], Any]) -> Any:
        while not (result := condition()):
            if any(process.poll() for process in self.processes.values()) or time.monotonic() > self._deadline_s:
                sys.exit(f"a run has failed; see the logs in {self._directory}")
            time.sleep(0.05)
        return result


def train(
    script: Sequence[str], fleet: Fleet | None, options: Sequence[str], directory: Path, alone_s: float = ALONE_S
) -> dict[str, Any]:
    """Run a script on a fleet, or without LOSCAR. Return its loss, and the first machine's share of the batches."""
    with Commands(directory) as commands:
        if fleet is None:
            commands.start("0", [*script, "0"])
        else:
            options = ["--listen", "127.0.0.1:0", "--dashboard", "127.0.0.1:0", *fleet.options, *options]
            commands.start("0", _bench.loscar(["launch", *options, "--", *script, str(alone_s)]))
            match = commands.wait_until(lambda: re.search(r"loscar://([^/]+)/[^\s']+", commands.read("0/log")))
            url, server = match[0], match[1]
            if fleet.link:
                commands.start("link", _bench.loscar(["link", fleet.link, "--to", server]))
                link = commands.wait_until(lambda: re.search(r"listening on ([\d.]+:\d+)", commands.read("link/log")))
                url = url.replace(server, link[1])
            for index, speed in enumerate(fleet.speeds[1:], start=1):
                join = ["join", url, "--name", f"machine{index}"]
                commands.start(str(index), _bench.loscar([*join, "--", *script, str(alone_s / speed)]))
        machines = [name for name in commands.processes if name != "link"]
        commands.wait_for_progress(machines, 0)
        if fleet is not None and fleet.joins_at:
            # The first machine waits while the second skips forward, which could take the rest of so short a run.
            for name in machines:
                commands.allow([name], fleet.joins_at)
                commands.wait_for_progress([name], fleet.joins_at)
        commands.allow(machines)
        commands.wait_until(lambda: all(commands.processes[name].poll() == 0 for name in machines))
        return dict(json.loads(commands.read("0/result.json")))


def compare(results: Results, script: str, fleet: str) -> tuple[float, bool]:
    """Return the relative difference of the mean losses, and whether it exceeds the range of one machine's seeds."""
    alone, together = ([run["loss"] for run in results[script, name]] for name in ("alone", fleet))
    difference = statistics.fmean(together) - statistics.fmean(alone)
    return difference / statistics.fmean(alone), not difference <= max(alone) - min(alone)


def summarize(results: Results, script: str, fleet: str) -> dict[str, Any]:
    """Return the change of the loss, and the time from the first pass to the end of the validation."""
    seconds = statistics.fmean(run["seconds"] for run in results[script, fleet])
    label, change = str(SCRIPTS[script].__doc__).partition(",")[0], compare(results, script, fleet)[0]
    return {"label": label, "seconds": seconds, "speedup": ALONE_S / seconds, "loss_change": change}


def make_table(results: Results, scripts: Sequence[str], fleets: Sequence[str]) -> list[list[str]]:
    rows = []
    for label, is_held_out in (("Mean of the scripts above", False), ("Mean of the held-out scripts", True)):
        group = [script for script in scripts if (script in HELD_OUT) == is_held_out]
        for script in group:
            alone = _bench.spread([run["loss"] for run in results[script, "alone"]], digits=4)
            rows.append(
                [str(SCRIPTS[script].__doc__), alone, *(f"{compare(results, script, f)[0]:+.1%}" for f in fleets)]
            )
        if group:
            means = (statistics.fmean(compare(results, script, fleet)[0] for script in group) for fleet in fleets)
            rows.append([f"**{label}**", "", *(f"{mean:+.1%}" for mean in means)])
    shares = (statistics.fmean(run["share"] for script in scripts for run in results[script, f]) for f in fleets)
    return [*rows, ["Batches of the first machine", "100%", *(f"{share:.0%}" for share in shares)]]


def make_targets(results: Results, scripts: Sequence[str], name: str) -> list[_bench.Target]:
    fleet, comparisons = FLEETS[name], [compare(results, script, name) for script in scripts]
    if fleet.max_excess is None:
        return []
    worst = max((excess for excess, is_higher in comparisons if is_higher), default=0.0)
    targets = [_bench.Target(f"{name}_worst", round(worst, 4), "at most", fleet.max_excess)]
    if not fleet.link and not fleet.joins_at:
        mean = statistics.fmean(excess for excess, _ in comparisons)
        targets.append(_bench.Target(f"{name}_mean", round(mean, 4), "at most", 0.0))
    return targets


def main() -> int:
    parser = _bench.parser(__doc__, seeds="0,1,2")
    parser.add_argument("--scripts", nargs="+", choices=SCRIPTS, default=list(SCRIPTS))
    parser.add_argument("--fleets", nargs="+", choices=FLEETS, default=list(FLEETS))
    parser.add_argument("--launch-options", type=shlex.split, default=[], help="for example '--outer-step off'")
    parser.add_argument("--data-dir", type=Path, help="directory of the datasets")
    parser.add_argument("--runs", type=Path, default=Path("runs", f"quality-{_bench.commit()}"), help="%(default)s")
    parser.add_argument("--jobs", type=int, default=os.cpu_count(), help="simultaneous runs (default %(default)s)")
    arguments = parser.parse_args()
    scripts, fleets, seeds = arguments.scripts, arguments.fleets, _bench.parse_seeds(arguments)
    data = prepare_data(arguments.data_dir)

    def measure(script: str, fleet: str, seed: int) -> Any:
        directory = arguments.runs / "".join([f"{script}-{fleet}-{seed}", *arguments.launch_options])
        saved = directory / "result.json"
        if not saved.exists():
            shutil.rmtree(directory, ignore_errors=True)
            command = [sys.executable, _scripts.__file__, script, str(data), str(seed)]
            saved.write_text(json.dumps(train(command, FLEETS.get(fleet), arguments.launch_options, directory)))
            print(directory.name, saved.read_text(), file=sys.stderr)
        return json.loads(saved.read_text())

    cases = [(script, fleet) for fleet in ("alone", *fleets) for script in scripts]
    with ThreadPoolExecutor(arguments.jobs) as pool:
        futures = {(case, seed): pool.submit(measure, *case, seed) for seed in seeds for case in cases}
    results = {case: [futures[case, seed].result() for seed in seeds] for case in cases}
    targets = [target for fleet in fleets for target in make_targets(results, scripts, fleet)]
    headings = ["Script", "Loss alone", *(FLEETS[fleet].label for fleet in fleets)]
    losses = {" ".join(case): [round(run["loss"], 5) for run in runs] for case, runs in results.items()}
    record = {"seeds": seeds, "losses": losses, "cases": {s: summarize(results, s, fleets[0]) for s in scripts}}
    name = "quality" if fleets == list(FLEETS) else "_".join(["quality", *fleets])
    return _bench.finish(name, arguments, record, headings, make_table(results, scripts, fleets), targets)


if __name__ == "__main__":
    sys.exit(main())
