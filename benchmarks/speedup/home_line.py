"""Train all weights of a real language model on two machines, of which the second has a home line.

The first machine runs `loscar launch`. The second runs `loscar join` as soon as the join URL appears, through an
emulated link with 10 Mbit/s of upload and 50 of download. All settings are the defaults. The text is the source code
of the installed PyTorch. A time lasts from the start of the first command to its exit.

The script also runs alone with all, half and a quarter of its steps. The time in which it reaches the run's validation
loss is interpolated between these. The simulator repeats the run with the same model, link and duration of a step.
Its time omits the start of the processes.

On CPUs, each machine has one core, and the first one's also runs the server. Two busy cores of a host slow each other
down, so the other runs take place two at a time too. A GPU serves both machines, so `--sleep` should make each pass
several times as long. The runs alone omit that sleep, and their times include it by calculation.

The benchmark fails unless both machines save the same model.

    python benchmarks/speedup/home_line.py      fine-tunes DistilGPT2 on two idle cores, for up to an hour
    python benchmarks/speedup/home_line.py --from-scratch --device cuda --sleep 0.08 --steps 6000 --batch-size 16 \\
        --learning-rate 6e-4 --output FILE
"""

from __future__ import annotations

import argparse
import filecmp
import json
import os
import random
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import numpy as np
import torch
from safetensors.torch import load_file, save_file
from threadpoolctl import threadpool_limits
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer

from benchmarks import _bench
from benchmarks.learning import _scripts, _simulation
from benchmarks.speedup import _home_line_script
from benchmarks.speedup._home_line_script import WARMUP_FRACTION
from loscar_core.system.kernel_loader import start_loading_kernels

UPLOAD_BITS_PER_S = 10_000_000
LINK = f"rtt=40ms,up={UPLOAD_BITS_PER_S}bit,down={5 * UPLOAD_BITS_PER_S}bit"
CONTEXT, VALIDATION_BLOCKS, FILES_PER_BATCH = 128, 60, 100
LENGTHS = 1.0, 0.5, 0.25
HEADINGS = "Run", "Time (s)", "Validation loss", "Speedup to an equal loss", "Steps for each average", "Upload in use"


def write_inputs(arguments: argparse.Namespace, directory: Path) -> None:
    """Write the initial model, and shuffled blocks of tokens. The validation blocks come from files of their own."""
    torch.manual_seed(0)
    if arguments.from_scratch:
        model = AutoModelForCausalLM.from_config(AutoConfig.from_pretrained(arguments.model))  # type: ignore[no-untyped-call]
    else:
        model = AutoModelForCausalLM.from_pretrained(arguments.model, dtype="float32")
    model.save_pretrained(directory)
    tokenizer: Any = AutoTokenizer.from_pretrained(arguments.model)
    sources = sorted(Path(torch.__file__).parent.rglob("*.py"))
    random.Random(0).shuffle(sources)

    def take_blocks(count: int) -> torch.Tensor:
        tokens: list[int] = []
        while len(tokens) < count * CONTEXT:
            if len(sources) < FILES_PER_BATCH:
                sys.exit("the text is too short for so many steps")
            texts = [sources.pop().read_text(encoding="utf-8").replace("    ", " ") for _ in range(FILES_PER_BATCH)]
            tokens += (token for ids in tokenizer(texts, verbose=False)["input_ids"] for token in ids)
        blocks = torch.tensor(tokens[: len(tokens) // CONTEXT * CONTEXT]).view(-1, CONTEXT)
        return blocks[torch.randperm(len(blocks))[:count]]

    counts = {"validation": VALIDATION_BLOCKS, "train": arguments.steps * arguments.batch_size}
    save_file({name: take_blocks(count) for name, count in counts.items()}, directory / "blocks.safetensors")


class Experiment:
    """Runs the script in subdirectories of `root`, and evaluates the models that it saves."""

    def __init__(self, arguments: argparse.Namespace, root: Path, cleanup: ExitStack) -> None:
        self._arguments, self._root, self._cleanup = arguments, root, cleanup
        write_inputs(arguments, root / "inputs")

    def _script(self, steps: int, sleep_s: float) -> list[str]:
        options = {name: getattr(self._arguments, name) for name in ("device", "batch_size", "learning_rate", "seed")}
        options |= {"inputs": self._root / "inputs", "steps": steps, "sleep": sleep_s}
        flags = (f"--{name.replace('_', '-')}={value}" for name, value in options.items())
        return [sys.executable, _home_line_script.__file__, *flags]

    def _start(self, name: str, core: int | None, command: list[str]) -> subprocess.Popen[bytes]:
        (directory := self._root / name).mkdir()
        if self._arguments.device == "cpu" and core is not None:
            command = ["taskset", "--cpu-list", str(sorted(os.sched_getaffinity(0))[core]), *command]
        with (directory / "log").open("wb") as log:
            environment = os.environ | {"OMP_NUM_THREADS": "1"}
            process = subprocess.Popen(command, cwd=directory, env=environment, stdout=log, stderr=log)
        self._cleanup.enter_context(process)
        self._cleanup.callback(process.terminate)
        return process

    def _read(self, path: str) -> str:
        return (self._root / path).read_text(encoding="utf-8")

    def _wait(self, name: str, process: subprocess.Popen[bytes]) -> float:
        if process.wait():
            sys.exit(f"the machine '{name}' has failed:\n{self._read(f'{name}/log')}")
        return time.monotonic()

    def _make_recipe(self, path: str) -> _scripts.Recipe:
        """Return the script's training for the simulator, starting from a saved model."""
        arguments, device = self._arguments, torch.device(self._arguments.device)
        model: Any = AutoModelForCausalLM.from_pretrained(self._root / path, use_cache=False)
        model.to(device).train().register_forward_pre_hook(lambda _, inputs: inputs[0].to(device))
        model.forward = torch.autocast(device.type, torch.bfloat16, enabled=device.type != "cpu")(model.forward)
        blocks = load_file(self._root / "inputs/blocks.safetensors")
        batches = iter(blocks["train"].split(arguments.batch_size))

        def draw(split: str, *_: object) -> _scripts.Batch:
            tokens = next(batches) if split == "train" else blocks[split]
            return tokens, tokens

        def loss(output: Any, tokens: torch.Tensor) -> torch.Tensor:
            return _scripts.cross_entropy(output.logits[:, :-1].float(), tokens[:, 1:].to(device))

        def schedule(progress: float) -> float:
            return min(progress / WARMUP_FRACTION, (1 - progress) / (1 - WARMUP_FRACTION))

        optimizer = torch.optim.AdamW(model.parameters(), arguments.learning_rate, fused=True)
        sizes = arguments.steps, arguments.batch_size
        return _scripts.Recipe(model, [optimizer], draw, *sizes, schedule, loss, max_grad_norm=1.0)

    def evaluate(self, name: str) -> float:
        recipe = self._make_recipe(f"{name}/final")
        return recipe.validate(recipe.model)

    def train_alone(self, length: float) -> dict[str, float]:
        steps = round(length * self._arguments.steps)
        name, started_s = f"alone-{steps}", time.monotonic()
        seconds = self._wait(name, self._start(name, None, self._script(steps, 0.0))) - started_s
        return {"steps": steps, "seconds": seconds + steps * self._arguments.sleep}

    def simulate(self, step_s: float) -> dict[str, float]:
        run_s = self._arguments.steps * step_s / 2
        return _simulation.simulate(lambda: self._make_recipe("inputs"), (1, 1), self._arguments.seed, run_s, LINK)

    def train_together(self) -> dict[str, Any]:
        script, started_s = ["--", *self._script(self._arguments.steps, self._arguments.sleep)], time.monotonic()
        addresses = "--listen", "127.0.0.1:0", "--dashboard", "127.0.0.1:0"
        launch = self._start("first", 0, _bench.loscar(["launch", *addresses, *script]))
        while not (url := _bench.find_join_url(self._read("first/log"))):
            if launch.poll() is not None:
                sys.exit(self._read("first/log"))
            time.sleep(0.05)
        join = self._start("home", 1, _bench.loscar(["join", url[0], "--name", "home", "--link", LINK, *script]))
        ends_s = [self._wait(*machine) - started_s for machine in (("first", launch), ("home", join))]

        passes_s = [np.array(json.loads(self._read(f"{name}/times.json"))) - started_s for name in ("first", "home")]
        statuses = [json.loads(line) for line in self._read("first/.loscar/run-1/metrics.jsonl").splitlines()]
        uploads = [(s["elapsed_s"], m["bytes_up"]) for s in statuses for m in s["members"] if m["name"] == "home"]
        (first_s, _), (last_s, num_bytes) = (uploads[0], uploads[-1]) if uploads[1:] else ((0, 0), (1, 0))
        models = [self._root / name / "final/model.safetensors" for name in ("first", "home")]
        return {
            "seconds": ends_s[0],
            "home_end_s": ends_s[1],
            "loss": self.evaluate("first"),
            "step_s": float(np.median(np.diff(passes_s[1]))),
            "steps_per_average": statuses[-1]["steps_per_average"],
            "passes": [len(times_s) for times_s in passes_s],
            "training_s": [[times_s[min(1, len(times_s) - 1)], times_s[-1]] for times_s in passes_s],
            "upload_bytes": num_bytes,
            "upload_use": 8 * num_bytes / UPLOAD_BITS_PER_S / (last_s - first_s),
            "has_same_model": filecmp.cmp(*models, shallow=False),
            "model_bytes": models[0].stat().st_size,
            "stored_bytes": sum(
                path.stat().st_size for path in self._root.glob("first/.loscar/**/*") if path.is_file()
            ),
        }


def find_equal_loss_seconds(loss: float, alone: list[dict[str, float]]) -> float:
    """Return the time in which the script alone reaches `loss`, within the times of the given runs, longest first."""
    losses, seconds = ([run[key] for run in alone] for key in ("loss", "seconds"))
    return float(2 ** np.interp(loss, losses, np.log2(seconds)))


def main() -> int:
    parser = _bench.parser(__doc__)
    parser.add_argument("--model", default="distilbert/distilgpt2", help="name or directory (default %(default)s)")
    parser.add_argument("--from-scratch", action="store_true", help="use only the model's architecture and tokenizer")
    parser.add_argument("--device", default="cpu", help="default %(default)s")
    parser.add_argument("--sleep", type=float, default=0.0, help="seconds that are added to each pass")
    parser.add_argument("--steps", type=int, default=400, help="default %(default)s")
    parser.add_argument("--batch-size", type=int, default=1, help=f"blocks of {CONTEXT} tokens (default %(default)s)")
    parser.add_argument("--learning-rate", type=float, default=1e-4, help="default %(default)s")
    parser.add_argument("--seed", type=int, default=0, help="default %(default)s")
    parser.add_argument("--runs", metavar="DIR", type=Path, help="keep the logs and the models in this new directory")
    arguments = parser.parse_args()
    start_loading_kernels().join()  # Only the first run after an installation compiles the codecs.

    with ExitStack() as cleanup:
        root = arguments.runs or Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="loscar-home-line-")))
        experiment = Experiment(arguments, root.absolute(), cleanup)
        run = experiment.train_together()
        print(json.dumps(run), file=sys.stderr, flush=True)
        # A GPU that also ran the simulation would slow down the timed runs.
        with ThreadPoolExecutor(2 if arguments.device == "cpu" else 1) as threads, threadpool_limits(1):
            simulation = threads.submit(experiment.simulate, run["step_s"])
            alone = list(threads.map(experiment.train_alone, LENGTHS))
        simulated = simulation.result()
        for each in alone:  # Loading a model changes PyTorch's global state, so it has to wait for the simulation.
            each["loss"] = experiment.evaluate(f"alone-{each['steps']}")

    rows = [
        [f"Alone, {each['steps']} steps", f"{each['seconds']:.0f}", f"{each['loss']:.3f}", "", "", ""] for each in alone
    ]
    simulated["upload_use"] = 8 * simulated["upload_bytes"] / UPLOAD_BITS_PER_S / simulated["seconds"]
    for name, each in (("Two machines", run), ("Their simulation", simulated)):
        each["speedup"] = find_equal_loss_seconds(each["loss"], alone) / each["seconds"]
        cells = f"{each['speedup']:.2f}", f"{each['steps_per_average']:.0f}", f"{each['upload_use']:.0%}"
        rows.append([name, f"{each['seconds']:.0f}", f"{each['loss']:.3f}", *cells])
    settings = {name: value for name, value in vars(arguments).items() if name not in ("json", "output", "runs")}
    result = {"settings": settings, "alone": alone, "run": run, "simulation": simulated}
    errors = [] if run["has_same_model"] else ["the two machines have saved different models"]
    return _bench.finish("home_line", arguments, result, HEADINGS, rows, errors=errors)


if __name__ == "__main__":
    sys.exit(main())
