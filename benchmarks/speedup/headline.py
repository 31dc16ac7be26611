"""Measure how much sooner two machines finish an unchanged training script.

Each machine is one core and one network namespace behind a rate-limited, delayed link. The first machine runs
`loscar launch`, so its core also runs the server. The second runs `loscar join` as soon as the join URL appears.
Nothing sleeps: a machine at half speed shares its core with a busy process. A time lasts from the start of the first
command to the exit of the last. The saved models are evaluated afterward, on text that training has not seen.

    lora    SmolLM2-135M with LoRA under `Trainer`, at 20 Mbit/s and 50 ms.
    full    all weights of Pythia-14M under `Trainer`, at 100 Mbit/s and 50 ms.
    thin    the same, but the second machine has 2 Mbit/s of upload and 8 Mbit/s of download.
    images  a ResNet in a plain loop that decodes and augments JPEG files, at 100 Mbit/s and 50 ms.

`--workload` selects one of these scripts, and `--setups` the machines:

    equal   two equal machines.
    half    the second machine at half speed.
    copies  two independent copies of the script. This control shows how much two busy cores slow each other down.
    ddp     `torchrun` with DDP, and the second machine at half speed. This needs a script with `Trainer`.

Each run is paired with the script alone. If their CPU times per computed micro-batch differ by more than 3 %, and a
fixed matrix product beside each micro-batch has changed in that direction too, the host has changed its speed, and the
pair is repeated. Each pair is saved in `--runs`, and is not measured again while its file exists.

If a run ends with a higher loss, the script also runs alone with half of its steps. The time that one machine needs for
that loss is interpolated between the two lengths, and gives the speedup to an equal loss.

The benchmark needs Linux, root and two idle cores, and downloads the models, tiny Shakespeare and CIFAR-10.

    sudo python benchmarks/speedup/headline.py --setups equal half copies      about an hour
    sudo python benchmarks/speedup/headline.py --workload images --seeds 0 --steps 30 --output FILE      three minutes

With only a few steps, the run ends before the slower machine has joined, and the benchmark fails.
"""

from __future__ import annotations

import contextlib
import functools
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from typing import Any

import torch
from huggingface_hub import snapshot_download
from peft import PeftModel
from PIL import Image
from transformers import AutoModelForCausalLM

from benchmarks import _bench
from benchmarks._netns import Network
from benchmarks.speedup import _headline_script, _image_script
from loscar_cli.link_spec import LinkSpec
from loscar_core.system.kernel_loader import start_loading_kernels
from loscar_lab.tasks import load_task
from loscar_lab.tasks.charlm import CharLm
from loscar_lab.tasks.download import download_missing
from loscar_lab.tasks.registry import download_task

TRAIN_CHARACTERS = 600_000
"""Length of the training text. It has more blocks than a run uses, and the validation text follows it."""
VALIDATION_CHARACTERS = 100_000
VALIDATION_BLOCKS = 64
TIMEOUT_S = 3600
POLL_INTERVAL_S = 0.05
MAX_CPU_TIME_CHANGE = 0.03
PHOTO_SIDE, IMAGE_STEPS_PER_STEP = 288, 7


@dataclass(frozen=True)
class Workload:
    """A model and how it is trained. All setups use the same learning rate.

    Both machines have `link`, unless `first_link` describes that of the first machine.
    """

    label: str
    model: str
    uses_lora: bool
    learning_rate: float
    batch_size: int
    link: str
    first_link: str = ""


@dataclass(frozen=True)
class Setup:
    """How the script is started: `system` is "alone", "loscar" or "ddp". `slowdowns` has a factor per machine."""

    label: str
    system: str
    slowdowns: tuple[int, ...]

    @property
    def uses_loscar(self) -> bool:
        return self.system == "loscar"


WORKLOADS = {
    "lora": Workload("SmolLM2-135M, LoRA", "HuggingFaceTB/SmolLM2-135M", True, 7e-3, 1, "rtt=50ms,rate=20mbit"),
    "full": Workload("Pythia-14M, all weights", "EleutherAI/pythia-14m", False, 1e-4, 4, "rtt=50ms,rate=100mbit"),
    "thin": Workload(
        "Pythia-14M, all weights, 2 Mbit/s",
        "EleutherAI/pythia-14m",
        False,
        1e-4,
        4,
        "rtt=50ms,up=2mbit,down=8mbit",
        "lan",
    ),
    "images": Workload("ResNet, JPEG files", "", False, 0.1, 64, "rtt=50ms,rate=100mbit"),
}
SETUPS = {
    "alone": Setup("One machine", "alone", (1,)),
    "equal": Setup("LOSCAR, two equal machines", "loscar", (1, 1)),
    "half": Setup("LOSCAR, second at half speed", "loscar", (1, 2)),
    "copies": Setup("Two independent copies", "alone", (1, 1)),
    "ddp": Setup("DDP, second at half speed", "ddp", (1, 2)),
}

TIME_PARTS = {
    "Start-up (s)": ".1f",
    "Training (s)": ".1f",
    "End (s)": ".1f",
    "Step (s)": ".2f",
    "Training thread's share of the core": ".1%",
    "Micro-batches": ".0f",
    "CPU time per micro-batch (s)": ".3f",
    "Matrix product beside it (ms)": ".2f",
    "Sent (MB)": ".0f",
    "Repetitions per pair": ".1f",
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
        environment["PYTHONPATH"] = str(_bench.ROOT)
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
            for machine in range(len(setup.slowdowns)):
                yield self.start(machine, [sys.executable, *script])
        elif setup.system == "ddp":
            torchrun = [sys.executable, "-m", "torch.distributed.run", "--nnodes", "2", "--master-addr", address]
            for machine in range(2):
                yield self.start(machine, [*torchrun, "--node-rank", str(machine), *script])
        else:
            launch = self.start(0, _bench.loscar(["launch", "--advertise", address, "--", sys.executable, *script]))
            yield launch
            while not (url := _bench.find_join_url(self.log_path(0).read_text(encoding="utf-8"))):
                if launch.poll() is not None:
                    return
                time.sleep(POLL_INTERVAL_S)
            yield self.start(1, _bench.loscar(["join", url[0], "--", sys.executable, *script]))


def train(workload: Workload, setup: Setup, script: Sequence[str], directory: Path) -> Run:
    """Run the script, and return its times in seconds since the start. Exit with the log of a machine that fails."""
    network = Network([LinkSpec.parse(workload.first_link or workload.link), LinkSpec.parse(workload.link)])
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
    step_ends_s = [round(time_s - started_s, 2) for time_s in timings[0]["times_s"]]
    steady_s = step_ends_s[len(step_ends_s) // 4 : -1]  # All machines have joined, and the final round has not begun.
    return {
        "seconds": round(duration_s, 2),
        "step_ends_s": step_ends_s,
        "training_start_s": step_ends_s[0],
        "training_end_s": step_ends_s[-1],
        "step_s": round((steady_s[-1] - steady_s[0]) / (len(steady_s) - 1), 4),
        "training_cpu_s": [round(timing["cpu_times_s"][-1] - timing["cpu_times_s"][0], 2) for timing in timings],
        "micro_batches": [timing["micro_batches"] for timing in timings],
        **{key: statistics.fmean(timing[key] for timing in timings) for key in ("pass_cpu_s", "probe_cpu_s")},
        **timings[0]["results"],
        "sent_bytes": [direction.bytes for direction in network.up[1:]],
    }


class Experiment:
    """Trains and evaluates one workload. Creating it downloads the model, and evaluates it to fill the file cache."""

    def __init__(self, workload: Workload, steps: int, text_dir: Path, data_dir: Path | None) -> None:
        download_missing(CharLm.files, data_dir)
        text = CharLm.files[0].find(data_dir).read_text(encoding="utf-8")
        (text_dir / "train.txt").write_text(text[:TRAIN_CHARACTERS], encoding="utf-8")
        (text_dir / "validation.txt").write_text(text[TRAIN_CHARACTERS:][:VALIDATION_CHARACTERS], encoding="utf-8")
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


class ImageExperiment:
    """Trains on enlarged images of CIFAR-10, which it writes as JPEG files. The script evaluates its model itself."""

    def __init__(self, workload: Workload, steps: int, image_dir: Path, data_dir: Path | None) -> None:
        self._workload = workload
        self._script = [_image_script.__file__, str(image_dir), str(IMAGE_STEPS_PER_STEP * steps)]
        download_task("cifar10", data_dir)
        task = load_task("cifar10", data_dir=data_dir)
        for split, dataset, count in (("train", task.train, 10_000), ("test", task.test, 1000)):
            (image_dir / split).mkdir()
            for index in range(count):
                image = Image.fromarray(dataset.inputs[index].permute(1, 2, 0).numpy()).resize((PHOTO_SIDE, PHOTO_SIDE))
                image.save(image_dir / split / f"{dataset.targets[index]}-{index}.jpg")

    def measure(self, setup: Setup, seed: int, directory: Path, **_: bool) -> Run:
        run = train(self._workload, setup, [*self._script, str(seed)], directory)
        del run["step_ends_s"]
        return run


def measure_pair(measure: Callable[[str], Run], setup: str, max_repeats: int, baselines: list[Run]) -> list[Run]:
    """Return a run of the script alone and one of `setup`, at the same speed of the host if that is possible.

    The first attempt reuses the last of `baselines`, which are earlier runs of the script alone.
    """
    for num_repeats in range(max_repeats + 1):
        alone, run = baselines[-1] if baselines and not num_repeats else measure("alone"), measure(setup)
        change, host_change = (run[key] / alone[key] - 1 for key in ("pass_cpu_s", "probe_cpu_s"))
        is_disturbed = abs(change) > MAX_CPU_TIME_CHANGE and host_change / change > 0.5
        run |= {"speedup": alone["seconds"] / run["seconds"], "repeats": num_repeats, "is_disturbed": is_disturbed}
        print(json.dumps([alone, run]), file=sys.stderr, flush=True)
        # The micro-batches of DDP include its communication, and the control is there to show a disturbance.
        if not is_disturbed or not SETUPS[setup].uses_loscar:
            break
    return [alone, run]


def select(runs: Sequence[Run], setup: str) -> list[Run]:
    return [run for run in runs if run["setup"] == setup]


def ratios(runs: Sequence[Run], baselines: Sequence[Run], key: str) -> list[float]:
    """Return the value of `key` in each run, divided by its value in the baseline with the same seed."""
    return [run[key] / baseline[key] for run in runs for baseline in baselines if run["seed"] == baseline["seed"]]


def speedup_to_equal_loss(run: Run, alone: Run, short: Run | None) -> float:
    """Return the run's speedup over one machine that ends as low. `short` is the run alone with half of the steps."""
    speedup: float = run.get("speedup", 1.0)
    if short is None or run["loss"] <= alone["loss"]:
        return speedup
    loss_range = short["loss"] - alone["loss"]
    halvings = (run["loss"] - alone["loss"]) / loss_range if loss_range > 0 else 1.0
    # Only training shrinks. The short run's own time is not used, because the host may have changed its speed.
    training_fraction = (alone["training_end_s"] - alone["training_start_s"]) / alone["seconds"]
    return float(speedup * (1 - training_fraction * (1 - 0.5**halvings)))


def summarize(workload: str, runs: Sequence[Run], short_runs: Sequence[Run]) -> dict[str, Any]:
    """Return each case's speedups and relative loss changes, and the tables of the results and of the time's parts."""
    cases, result_rows, time_rows = {}, [], []
    alone = select(runs, "alone")
    full, short = ({run["seed"]: run for run in group} for group in (alone, short_runs))
    for setup in dict.fromkeys(run["setup"] for run in runs):
        selected = select(runs, setup)
        speedups = [run.get("speedup", 1.0) for run in selected]
        loss_change = statistics.fmean(ratios(selected, alone, "loss")) - 1
        to_equal_loss = [speedup_to_equal_loss(run, full[run["seed"]], short.get(run["seed"])) for run in selected]
        cases[f"{workload} {setup}"] = {
            "speedup": statistics.fmean(speedups),
            "speedup_to_equal_loss": statistics.fmean(to_equal_loss),
            "loss_change": loss_change,
        }
        labels = [WORKLOADS[workload].label, SETUPS[setup].label]
        seconds = _bench.spread([run["seconds"] for run in selected], 0)
        loss = _bench.spread([run["loss"] for run in selected])
        result_rows.append(
            [
                *labels,
                len({run["seed"] for run in selected}),
                seconds,
                _bench.spread(speedups, 2),
                _bench.spread(to_equal_loss, 2),
                loss,
                f"{loss_change:+.2%}",
            ]
        )
        parts = zip(*map(time_parts, selected), strict=True)
        cells = [
            format(statistics.fmean(values), spec) for values, spec in zip(parts, TIME_PARTS.values(), strict=True)
        ]
        time_rows.append([*labels, *cells])
    tables = {"time": {"headings": ["Model", "Setup", *TIME_PARTS], "rows": time_rows}}
    return {"cases": cases, "short_runs": short_runs, "rows": result_rows, "tables": tables}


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
        run["pass_cpu_s"],
        1000 * run["probe_cpu_s"],
        run["sent_bytes"][0] / 1e6,
        run.get("repeats", 0),
    )


def main() -> int:
    parser = _bench.parser(__doc__, seeds="0,1,2")
    parser.add_argument("--steps", type=int, default=80, help="optimizer steps of a run (default %(default)s)")
    parser.add_argument("--data-dir", metavar="DIR", type=Path, help="directory of the datasets")
    parser.add_argument("--workload", choices=WORKLOADS, default="lora", help="what to train (default %(default)s)")
    parser.add_argument("--setups", nargs="+", choices=list(SETUPS)[1:], default=["equal"], help="default: equal")
    parser.add_argument("--runs", type=Path, default=Path("runs", f"headline-{_bench.commit()}"), help="%(default)s")
    parser.add_argument("--max-repeats", type=int, default=2, help="repetitions of a pair (default %(default)s)")
    arguments = parser.parse_args()
    if os.geteuid() != 0 or len(os.sched_getaffinity(0)) < 2:
        parser.error("this benchmark needs root for its network namespaces, and two cores")
    if arguments.workload == "images" and "ddp" in arguments.setups:
        parser.error("the script of --workload images does not support DDP")
    seeds = _bench.parse_seeds(arguments)
    workload = arguments.workload
    start_loading_kernels().join()  # Only the first run after an installation compiles the codecs.
    arguments.runs.mkdir(parents=True, exist_ok=True)
    runs: list[Run] = []
    short_runs: dict[Path, Run] = {}
    with tempfile.TemporaryDirectory(prefix="loscar-headline-") as scratch:

        @functools.cache
        def prepare(steps: int) -> Experiment | ImageExperiment:
            cls = ImageExperiment if workload == "images" else Experiment
            return cls(WORKLOADS[workload], steps, Path(tempfile.mkdtemp(dir=scratch)), arguments.data_dir)

        def measure(seed: int, setup: str, steps: int = arguments.steps) -> Run:
            directory = Path(tempfile.mkdtemp(dir=scratch))
            run = prepare(steps).measure(SETUPS[setup], seed, directory, with_curve=seed == seeds[0])
            return {"workload": workload, "setup": setup, "seed": seed, **run}

        for seed, setup in product(seeds, arguments.setups):
            saved = arguments.runs / f"{workload}-{setup}-{seed}-{arguments.steps}.json"
            if not saved.exists():
                baselines = [run for run in select(runs, "alone") if run["seed"] == seed]
                pair = measure_pair(functools.partial(measure, seed), setup, arguments.max_repeats, baselines)
                saved.write_text(json.dumps(pair), encoding="utf-8")
            alone, shared = pair = json.loads(saved.read_text(encoding="utf-8"))
            runs += [run for run in pair if run not in runs]
            if shared["loss"] > alone["loss"] and SETUPS[setup].uses_loscar:  # The others omit no step.
                saved = arguments.runs / f"{workload}-short-{seed}-{arguments.steps}.json"
                if not saved.exists():
                    short = measure(seed, "alone", arguments.steps // 2)
                    saved.write_text(json.dumps(short), encoding="utf-8")
                short_runs[saved] = json.loads(saved.read_text(encoding="utf-8"))

    summary = summarize(workload, runs, list(short_runs.values()))
    headings = [
        "Model",
        "Setup",
        "Seeds",
        "Time (s)",
        "Throughput",
        "To an equal loss",
        "Validation loss",
        "Loss change",
    ]
    rows = summary.pop("rows")
    result = {"steps": arguments.steps, "runs": runs, **summary}
    return _bench.finish(f"headline_{workload}", arguments, result, headings, rows)


if __name__ == "__main__":
    sys.exit(main())
