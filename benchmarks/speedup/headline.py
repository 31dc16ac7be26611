"""Measure how much sooner two machines fine-tune a pretrained model with an unchanged `Trainer` script.

Each machine is one core and one network namespace behind a rate-limited, delayed link. The first machine runs
`loscar launch`, so its core also runs the server. The second runs `loscar join` as soon as the join URL appears.
Nothing sleeps: a machine at half speed shares its core with a busy process. A time lasts from the start of the first
command to the exit of the last. The saved models are evaluated afterward, on text that training has not seen.

    lora    SmolLM2-135M with LoRA at 20 Mbit/s and 50 ms: alone, two equal machines, the second at half speed, and
            `torchrun` with DDP and the second machine at half speed. DDP runs only with the first seed.
    full    all weights of Pythia-14M at 100 Mbit/s and 50 ms: alone and two equal machines, with the first seed.

Targets with LoRA: equal machines are at least 1.75 times as fast as one, and with the second at half speed at least
1.35 times, both at no higher validation loss. With the second at half speed, LOSCAR is at least 1.5 times as fast
as DDP. It needs Linux, root and two idle cores, and downloads the models and tiny Shakespeare.

    sudo python benchmarks/speedup/headline.py      about an hour
    sudo python benchmarks/speedup/headline.py --steps 20 --seeds 0 --output FILE      a check of the setup

With only a few steps, the run ends before the slower machine has joined, and the benchmark fails.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from huggingface_hub import snapshot_download
from peft import PeftModel
from transformers import AutoModelForCausalLM

from benchmarks import _bench
from benchmarks._netns import Network
from benchmarks.speedup import _headline_script
from loscar.tasks.charlm import CharLm
from loscar.tasks.download import download_missing
from loscar_lab.netem.link_spec import LinkSpec

TRAIN_CHARACTERS = 600_000
"""Length of the training text. It has more blocks than a run uses, and the validation text follows it."""
VALIDATION_CHARACTERS = 100_000
VALIDATION_BLOCKS = 64
TIMEOUT_S = 3600
POLL_INTERVAL_S = 0.05


@dataclass(frozen=True)
class Workload:
    """A model and how it is trained. All setups use the same learning rate."""

    label: str
    model: str
    uses_lora: bool
    learning_rate: float
    batch_size: int
    link: str


@dataclass(frozen=True)
class Setup:
    """How the script is started: `system` is "alone", "loscar" or "ddp". `slowdowns` has a factor per machine."""

    label: str
    system: str
    slowdowns: tuple[int, ...]


WORKLOADS = {
    "lora": Workload("SmolLM2-135M, LoRA", "HuggingFaceTB/SmolLM2-135M", True, 7e-3, 1, "rtt=50ms,rate=20mbit"),
    "full": Workload("Pythia-14M, all weights", "EleutherAI/pythia-14m", False, 1e-4, 4, "rtt=50ms,rate=100mbit"),
}
SETUPS = {
    "alone": Setup("One machine", "alone", (1,)),
    "equal": Setup("LOSCAR, two equal machines", "loscar", (1, 1)),
    "half": Setup("LOSCAR, second at half speed", "loscar", (1, 2)),
    "ddp": Setup("DDP, second at half speed", "ddp", (1, 2)),
}
REPEATED_CASES = [("lora", "alone"), ("lora", "equal"), ("lora", "half")]
FIRST_SEED_CASES = [("lora", "ddp"), ("full", "alone"), ("full", "equal")]

TIME_PARTS = {
    "Start-up (s)": ".1f",
    "Training (s)": ".1f",
    "End (s)": ".1f",
    "Step (s)": ".2f",
    "Training thread's share of the core": ".1%",
    "Micro-batches": ".0f",
    "CPU time per micro-batch (s)": ".3f",
    "Sent (MB)": ".0f",
}
"""The heading and the format of each value of `time_parts`."""

Run = dict[str, Any]
"""The record of one run in the result file."""


class Machines:
    """Starts the commands of one run, each on its machine's core and in its namespace and directory."""

    def __init__(self, network: Network, directory: Path, cleanup: contextlib.ExitStack) -> None:
        self._network = network
        self._directory = directory
        self._cleanup = cleanup
        self._cores = sorted(os.sched_getaffinity(0))

    def log_path(self, machine: int) -> Path:
        return self._directory / str(machine) / "log"

    def start(self, machine: int, command: Sequence[str]) -> subprocess.Popen[bytes]:
        log_path = self.log_path(machine)
        log_path.parent.mkdir(parents=True, exist_ok=True)
        pinned = ["taskset", "--cpu-list", str(self._cores[machine]), *command]
        environment = os.environ | {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1", "GLOO_SOCKET_IFNAME": "eth0"}
        with log_path.open("ab") as log:
            process = subprocess.Popen(
                self._network.command(machine + 1, pinned), cwd=log_path.parent, env=environment, stdout=log, stderr=log
            )
        self._cleanup.enter_context(process)
        self._cleanup.callback(self._network.kill, machine + 1)
        return process

    def start_script(self, setup: Setup, script: Sequence[str]) -> Iterator[subprocess.Popen[bytes]]:
        """Start a script with its arguments on each machine, as a user of the setup's system would."""
        address = self._network.address(1)
        if setup.system == "alone":
            yield self.start(0, [sys.executable, *script])
        elif setup.system == "ddp":
            torchrun = [sys.executable, "-m", "torch.distributed.run", "--nnodes", "2", "--master-addr", address]
            for machine in range(2):
                yield self.start(machine, [*torchrun, "--node-rank", str(machine), *script])
        else:
            launch = self.start(0, _bench.loscar(["launch", "--advertise", address, "--", sys.executable, *script]))
            yield launch
            while not (url := re.search(r"(loscar://\S+) --", self.log_path(0).read_text(encoding="utf-8"))):
                if launch.poll() is not None:
                    return
                time.sleep(POLL_INTERVAL_S)
            yield self.start(1, _bench.loscar(["join", url[1], "--", sys.executable, *script]))


def train(workload: Workload, setup: Setup, script: Sequence[str], directory: Path) -> Run:
    """Run the script, and return its times in seconds since the start. Exit with the log of a machine that fails."""
    network = Network([LinkSpec.parse(workload.link)] * 2)
    with network.running(), contextlib.ExitStack() as cleanup:
        machines = Machines(network, directory, cleanup)
        for machine, slowdown in enumerate(setup.slowdowns):
            for _ in range(slowdown - 1):
                machines.start(machine, [sys.executable, "-c", "while True: pass"])
        started_s = time.monotonic()
        for machine, process in enumerate(list(machines.start_script(setup, script))):
            if process.wait(TIMEOUT_S):
                sys.exit(f"{setup.label}: machine {machine} failed:\n{machines.log_path(machine).read_text('utf-8')}")
        duration_s = time.monotonic() - started_s
    timings = [json.loads(path.read_text(encoding="utf-8")) for path in sorted(directory.glob("*/timing.json"))]
    return {
        "seconds": round(duration_s, 2),
        "step_ends_s": [round(time_s - started_s, 2) for time_s in timings[0]["times_s"]],
        "training_cpu_s": [round(timing["cpu_times_s"][-1] - timing["cpu_times_s"][0], 2) for timing in timings],
        "micro_batches": [timing["micro_batches"] for timing in timings],
        "sent_bytes": [direction.bytes for direction in network.up[1:]],
    }


class Experiment:
    """Trains and evaluates one workload. Creating it downloads the model, and evaluates it to fill the file cache."""

    def __init__(self, workload: Workload, steps: int, text_dir: Path) -> None:
        self._workload = workload
        self._steps = steps
        self._text_dir = text_dir
        self._model_dir = snapshot_download(workload.model, allow_patterns=["*.json", "*.txt", "model.safetensors"])
        blocks = _headline_script.read_blocks(self._model_dir, text_dir / "validation.txt")
        self._validation = blocks[:: len(blocks) // VALIDATION_BLOCKS][:VALIDATION_BLOCKS]
        self._initial_loss = self._validation_loss(self._load(None))

    def _load(self, saved: Path | None) -> torch.nn.Module:
        """Load a model that the script has saved, or the pretrained model."""
        has_all_weights = saved is not None and not self._workload.uses_lora
        model = AutoModelForCausalLM.from_pretrained(saved if has_all_weights else self._model_dir, dtype="float32")
        return model if saved is None or has_all_weights else PeftModel.from_pretrained(model, saved)

    @torch.no_grad()
    def _validation_loss(self, model: torch.nn.Module) -> float:
        losses = [model(input_ids=batch, labels=batch).loss.item() for batch in self._validation.split(4)]
        return round(statistics.fmean(losses), 5)

    def measure(self, setup: Setup, seed: int, directory: Path, *, with_curve: bool) -> Run:
        """Run one setup. With `with_curve`, also evaluate the checkpoints that the first machine saved on the way."""
        workload = self._workload
        script = [_headline_script.__file__, "--model", self._model_dir, "--text", str(self._text_dir / "train.txt")]
        script += ["--learning-rate", str(workload.learning_rate), "--batch-size", str(workload.batch_size)]
        script += ["--steps", str(self._steps), "--seed", str(seed), *(["--lora"] if workload.uses_lora else [])]
        run = train(workload, setup, script, directory)
        step_ends_s = run.pop("step_ends_s")
        run |= {"training_start_s": step_ends_s[0], "training_end_s": step_ends_s[-1]}
        first, last = self._steps // 4, self._steps - 1  # All machines have joined, and the final round has not begun.
        run["step_s"] = round((step_ends_s[last] - step_ends_s[first]) / (last - first), 4)
        final = self._load(directory / "0" / "final")
        run["loss"] = self._validation_loss(final)
        run["parameters"] = sum(
            value.numel() for name, value in final.named_parameters() if "lora_" in name or not workload.uses_lora
        )
        if with_curve:
            run["curve"] = [[step_ends_s[0], self._initial_loss]]
            for step in range(1, self._steps):
                if (checkpoint := directory / "0" / "output" / f"checkpoint-{step}").exists():
                    run["curve"].append([step_ends_s[step], self._validation_loss(self._load(checkpoint))])
            run["curve"].append([run["seconds"], run["loss"]])
        return run


def select(runs: Sequence[Run], workload: str, setup: str) -> list[Run]:
    return [run for run in runs if (run["workload"], run["setup"]) == (workload, setup)]


def ratios(runs: Sequence[Run], baselines: Sequence[Run], key: str) -> list[float]:
    """Return the value of `key` in each run, divided by its value in the baseline with the same seed."""
    return [run[key] / baseline[key] for run in runs for baseline in baselines if run["seed"] == baseline["seed"]]


def summarize(runs: Sequence[Run]) -> dict[str, Any]:
    """Return each case's speedups and relative loss changes, and the tables of the results and of the time's parts."""
    cases, result_rows, time_rows = {}, [], []
    for workload, setup in dict.fromkeys((run["workload"], run["setup"]) for run in runs):
        selected, alone = select(runs, workload, setup), select(runs, workload, "alone")
        speedups = [1 / ratio for ratio in ratios(selected, alone, "seconds")]
        loss_change = statistics.fmean(ratios(selected, alone, "loss")) - 1
        cases[f"{workload} {setup}"] = {"speedup": statistics.fmean(speedups), "loss_change": loss_change}
        labels = [WORKLOADS[workload].label, SETUPS[setup].label]
        seconds = _bench.spread([run["seconds"] for run in selected], 0)
        loss = _bench.spread([run["loss"] for run in selected])
        result_rows.append([*labels, len(selected), seconds, _bench.spread(speedups, 2), loss, f"{loss_change:+.2%}"])
        parts = zip(*map(time_parts, selected), strict=True)
        cells = [
            format(statistics.fmean(values), spec) for values, spec in zip(parts, TIME_PARTS.values(), strict=True)
        ]
        time_rows.append([*labels, *cells])
    tables = {"time": {"headings": ["Model", "Setup", *TIME_PARTS], "rows": time_rows}}
    return {"cases": cases, "rows": result_rows, "tables": tables}


def time_parts(run: Run) -> tuple[float, ...]:
    """Return where the first machine's time went."""
    training_s = run["training_end_s"] - run["training_start_s"]
    return (
        run["training_start_s"],
        training_s,
        run["seconds"] - run["training_end_s"],
        run["step_s"],
        run["training_cpu_s"][0] / training_s,
        run["micro_batches"][0],
        run["training_cpu_s"][0] / run["micro_batches"][0],
        run["sent_bytes"][0] / 1e6,
    )


def main() -> int:
    parser = _bench.parser(__doc__, seeds="0,1,2")
    parser.add_argument("--steps", type=int, default=80, help="optimizer steps of a run (default %(default)s)")
    parser.add_argument("--data-dir", metavar="DIR", type=Path, help="directory for tiny Shakespeare")
    parser.add_argument("--full-only", action="store_true", help="measure only `full`, as the result headline_full")
    arguments = parser.parse_args()
    if os.geteuid() != 0 or len(os.sched_getaffinity(0)) < 2:
        parser.error("this benchmark needs root for its network namespaces, and two cores")
    seeds = _bench.parse_seeds(arguments)
    jobs = [(*case, seed) for seed in seeds for case in REPEATED_CASES]
    jobs += [(*case, seeds[0]) for case in FIRST_SEED_CASES]
    workloads = ["full"] if arguments.full_only else list(WORKLOADS)
    jobs = [job for job in jobs if job[0] in workloads]
    download_missing(CharLm.files, arguments.data_dir)
    text = CharLm.files[0].find(arguments.data_dir).read_text(encoding="utf-8")
    runs = []
    with tempfile.TemporaryDirectory(prefix="loscar-headline-") as name:
        scratch = Path(name)
        (scratch / "train.txt").write_text(text[:TRAIN_CHARACTERS], encoding="utf-8")
        (scratch / "validation.txt").write_text(text[TRAIN_CHARACTERS:][:VALIDATION_CHARACTERS], encoding="utf-8")
        experiments = {key: Experiment(WORKLOADS[key], arguments.steps, scratch) for key in workloads}
        for number, (workload, setup, seed) in enumerate(jobs):
            run = experiments[workload].measure(SETUPS[setup], seed, scratch / str(number), with_curve=seed == seeds[0])
            runs.append({"workload": workload, "setup": setup, "seed": seed, **run})
            print(json.dumps(runs[-1]), file=sys.stderr, flush=True)

    summary = summarize(runs)
    headings = ["Model", "Setup", "Seeds", "Time (s)", "Speedup", "Validation loss", "Loss change"]
    rows = summary.pop("rows")
    result = {"steps": arguments.steps, "runs": runs, **summary}
    if arguments.full_only:
        return _bench.finish("headline_full", arguments, result, headings, rows)
    equal, half = summary["cases"]["lora equal"], summary["cases"]["lora half"]
    [over_ddp] = ratios(select(runs, "lora", "ddp"), select(runs, "lora", "half"), "seconds")
    targets = [
        _bench.Target("speedup_equal", equal["speedup"], "at least", 1.75),
        _bench.Target("loss_change_equal", equal["loss_change"], "at most", 0.0),
        _bench.Target("speedup_half", half["speedup"], "at least", 1.35),
        _bench.Target("loss_change_half", half["loss_change"], "at most", 0.0),
        _bench.Target("speedup_over_ddp", over_ddp, "at least", 1.5),
    ]
    return _bench.finish("headline", arguments, result, headings, rows, targets)


if __name__ == "__main__":
    sys.exit(main())
