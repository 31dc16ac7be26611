"""Train a language model with LOSCAR over slow links, and compare it with two baselines on equally many tokens.

    python benchmarks/speedup/language_model.py      a few minutes on two cores
    python benchmarks/speedup/language_model.py --from openai-community/gpt2      fine-tune a pretrained model
    python benchmarks/speedup/language_model.py --size large --device cuda --link rtt=50ms,rate=100mbit --price 2

The text is the source code of the installed Python packages, without comments and docstrings. It is tokenized by
byte-pair encoding, with the pretrained model's vocabulary if there is one. LOSCAR is run by `loscar run`, whose
workers share the device. Each baseline is one process without a network: the combined batch, which is equivalent to
averaging gradients at every step, and DiLoCo, whose workers take turns. Their traffic and waiting time are
calculated for a ring all-reduce over the same links. Finally, the model trained by LOSCAR generates a few samples.

On CPUs, each worker and each baseline has one thread, so their tokens per second are not comparable. With `--device
cuda` or another GPU, everything runs on that device, and training uses bfloat16. The script has not been run on a
GPU yet. It requires Linux and `loscar[huggingface]`.
"""

from __future__ import annotations

import argparse
import atexit
import copy
import json
import math
import multiprocessing
import os
import random
import re
import statistics
import sys
import sysconfig
import tempfile
import time
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from tokenizers import ByteLevelBPETokenizer, Tokenizer
from torch import Tensor, nn

from benchmarks import _bench
from loscar_cli.link_spec import LinkSpec, parse_links
from loscar_core.methods import LoscarSgd
from loscar_core.system.memory import tune_malloc_for_training
from loscar_lab.saved_model import load_model
from loscar_lab.tasks import Task
from loscar_lab.tasks.base import Batch, Evaluation
from loscar_lab.tasks.charlm import CharLm, WindowDataset
from loscar_lab.tasks.models import Gpt
from loscar_lab.tasks.partition import BatchIterator, partition
from loscar_lab.trainer import Trainer

SIZES = {
    "small": {"vocabulary": 1024, "context": 64, "width": 128, "layers": 2, "heads": 4},
    "large": {"vocabulary": 6144, "context": 1024, "width": 960, "layers": 10, "heads": 15},
    "pretrained": {"context": 128},
}
"""Architectures with 0.67 and 123 million parameters, and the context length for `--from`."""
DEFAULTS = {
    "small": {"batch": 8, "steps": 1200, "lr": 2e-3, "megabytes": 20},
    "large": {"batch": 16, "steps": 20_000, "lr": 6e-4, "megabytes": 100},
    "pretrained": {"batch": 2, "steps": 24, "lr": 1e-4, "megabytes": 2, "tested": 1 << 12, "diloco_steps": 12}
    | {"link": "rtt=50ms,rate=100mbit", "size": "pretrained"},
}
PROSE = re.compile(r'^[ \t]*(#.*|[rR]?"""[\s\S]*?""")[ \t]*\n|  #.*', re.MULTILINE)
"""Matches comments and docstrings. It also matches some code after a string that ends on its own line."""
WARMUP_RATIO, MIN_LR_RATIO = 0.05, 0.1
"""Fraction of the steps used for warmup, and the final learning rate relative to the peak."""
DILOCO = 0.7, 0.9
"""Learning rate and momentum of the outer Nesterov step, as in arXiv 2311.08105."""
PROMPTS = "import os\n", "class Node(", "def __init__(self", "for name in"
"""Prompts for the samples that are generated at the end."""


class Uint16Windows(WindowDataset):
    """Windows of a text that stays uint16 in memory."""

    def take(self, indices: Tensor, generator: torch.Generator | None = None) -> Batch:
        inputs, targets = super().take(indices, generator)
        return inputs.long(), targets.long()


class Text(CharLm):
    """Next-token prediction. `data_dir` contains the text and the settings, and receives each worker's peak memory."""

    eval_batch_size = 4

    def __init__(self, data_dir: Path) -> None:
        self._directory = data_dir
        settings = json.loads((data_dir / "settings.json").read_text())
        self.steps, self.device, self.network = settings["steps"], settings["device"], settings["network"]
        self.pretrained, tested = settings["pretrained"], settings["tested"]
        path, context = data_dir / "text", self.network["context"]
        tokens = path.stat().st_size // 2
        text = torch.from_file(str(path), size=tokens, dtype=torch.uint16)  # Memory-mapped, so processes share it.
        train = Uint16Windows(text[:-tested], context, jitter=True)
        Task.__init__(self, "text", train, Uint16Windows(text[-tested:], context, jitter=False), batch_size=1, lr=1.0)

    def build_model(self) -> nn.Module:
        return pretrained(self.pretrained) if self.pretrained else Gpt(**self.network)

    def make_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        optimizer = super().make_optimizer(model)
        warm_up = max(1, round(WARMUP_RATIO * self.steps))
        warmup = torch.optim.lr_scheduler.LinearLR(optimizer, 1 / warm_up, total_iters=warm_up)
        decay = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, self.steps - warm_up, MIN_LR_RATIO * self.lr)
        schedule = torch.optim.lr_scheduler.SequentialLR(optimizer, [warmup, decay], [warm_up])
        optimizer.register_step_post_hook(lambda *_: schedule.step())
        atexit.register(lambda: (self._directory / f"{os.getpid()}.memory").write_text(str(peak_memory())))
        return optimizer

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        device = next(model.parameters()).device.type
        with torch.autocast(device, torch.bfloat16, enabled=device != "cpu"):
            return super().loss(model, batch)

    def evaluate(self, model: nn.Module) -> Evaluation:
        return super().evaluate(copy.deepcopy(model).to(self.device))  # `loscar run` evaluates on the CPU.


def pretrained(name: str) -> nn.Module:
    """Load a model from the Hugging Face Hub or a directory. Like `Gpt`, it returns logits and has no dropout."""
    from transformers import AutoModelForCausalLM

    model: nn.Module = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32, use_cache=False)
    for module in model.modules():
        if isinstance(module, nn.Dropout):
            module.p = 0.0
    # `generate` uses the cache and needs the complete output.
    model.register_forward_hook(lambda _, _inputs, output: output.logits if output.past_key_values is None else output)
    return model


def peak_memory() -> int:
    """Return the peak memory of this process in bytes, on the GPU if it uses one."""
    gpu = torch.get_device_module()
    if hasattr(gpu, "max_memory_allocated") and gpu.is_initialized():
        return int(gpu.max_memory_allocated())
    status = re.search(r"VmHWM:\s+(\d+) kB", Path("/proc/self/status").read_text())
    assert status is not None
    return 1024 * int(status[1])


def write_text(directory: Path, options: argparse.Namespace) -> ByteLevelBPETokenizer | Tokenizer:
    """Tokenize randomly ordered source files of Python and its packages into `directory`, and return the tokenizer.

    Each indentation level becomes a tab, which is one token. Pretrained models have rarely seen tabs and get a space
    instead.
    """
    size, level = 1e6 * options.megabytes, " " if options.pretrained else "\t"
    roots = {Path(torch.__file__).parents[1], Path(sysconfig.get_path("stdlib"))}
    sources = sorted({source for root in roots for source in root.rglob("*.py")})
    random.Random(0).shuffle(sources)
    texts: list[str] = []
    while sources and size > 0:
        code = PROSE.sub("", sources.pop().read_text(errors="replace"))
        texts.append(re.sub("^(    )+", lambda match: level * (len(match[0]) // 4), code, flags=re.MULTILINE))
        size -= len(code)
    if options.pretrained:
        from transformers import AutoTokenizer

        tokenizer = AutoTokenizer.from_pretrained(options.pretrained).backend_tokenizer
    else:
        tokenizer = ByteLevelBPETokenizer()
        tokenizer.train_from_iterator(texts[:500], SIZES[options.size]["vocabulary"], show_progress=False)
    with (directory / "text").open("wb") as file:
        for text in texts:
            file.write(np.array(tokenizer.encode(text).ids, np.uint16).tobytes())
    return tokenizer


def train_baseline(
    directory: Path, *, lr: float, batch: int, workers: int, every: int, outer: tuple[float, float]
) -> dict[str, Any]:
    """Train a baseline in this process, with the workers taking turns.

    After `every` steps, the workers' mean progress is applied as a Nesterov step with the learning rate and momentum
    in `outer`. With (1, 0), the workers continue from their plain average.
    """
    torch.set_num_threads(1)
    tune_malloc_for_training()  # As in `loscar join`.
    task = Text(directory)
    task.configure(lr=lr, batch_size=batch)
    models = [task.make_model(0).to(task.device) for _ in range(workers)]
    trainers = []
    for slot, model in enumerate(models):
        indices = partition(task.labels(), "iid", workers, slot, 0)
        trainers.append(Trainer(task, model, LoscarSgd(), BatchIterator(task.train, indices, batch, seed=0, slot=slot)))

    def values(model: nn.Module) -> Tensor:
        return nn.utils.parameters_to_vector(model.parameters()).detach()

    global_model = values(models[0])
    momentum = torch.zeros_like(global_model)
    before = task.evaluate(models[0]).loss
    curve, busy_s, done = [], 0.0, 0
    while done < task.steps:
        started = time.monotonic()
        steps = min(every, task.steps - done)
        for trainer in trainers:
            for _ in range(steps):
                trainer.step()
        progress = torch.stack([values(model) for model in models]).mean(0) - global_model
        momentum = outer[1] * momentum + progress
        global_model = global_model + outer[0] * (progress + outer[1] * momentum)
        for model in models:
            nn.utils.vector_to_parameters(global_model.clone(), model.parameters())
        done += steps
        global_model.sum().item()  # Synchronize with the device.
        busy_s += time.monotonic() - started
        tokens = done * workers * batch * task.network["context"]
        curve.append((tokens, task.evaluate(models[0]).loss))
    metrics = {"before": before, "curve": curve, "loss": curve[-1][1], "tokens": tokens, "busy_s": busy_s}
    return metrics | {"memory_bytes": peak_memory()}


def ring_all_reduce_cost(size: int, times: int, links: Sequence[LinkSpec]) -> dict[str, float]:
    """Return the total bytes and seconds of `times` ring all-reduces of `size` float32 values over `links`."""
    passes, rates = (
        2 * (len(links) - 1),
        [direction.rate_bytes_per_s for link in links for direction in (link.up, link.down)],
    )
    slowest = min((rate for rate in rates if rate), default=float("inf"))
    pass_s = 4 * size / len(links) / slowest + max(link.rtt_s for link in links) / 2
    return {"traffic_bytes": 4.0 * size * passes * times, "waiting_s": passes * pass_s * times}


def train_loscar(directory: Path, options: argparse.Namespace) -> dict[str, Any]:
    """Train with `loscar run`, which writes to the subdirectory `run`, and return the metrics."""
    flags = {"task": "benchmarks.speedup.language_model:Text", "data-dir": directory, "max-steps": options.steps}
    flags |= {"slowdown": 1, "step-time": 0, "batch-size": options.batch}
    flags |= {name: getattr(options, name) for name in ("workers", "link", "device", "lr")}
    summary = _bench.run_summary([f"--{name}={value}" for name, value in flags.items()], directory / "run")
    per_step = options.batch * SIZES[options.size]["context"]
    waiting_s = statistics.fmean(summary["idle_fraction"]) * summary["wall_seconds"]
    tokens = per_step * sum(summary["steps"])
    return {
        "curve": [(tokens, summary["loss"])],
        "loss": summary["loss"],
        "tokens": tokens,
        "busy_s": summary["wall_seconds"] - waiting_s,
        "devices": len(set(options.device.split(","))),
        "waiting_s": waiting_s,
        "memory_bytes": max(int(path.read_text()) for path in directory.glob("*.memory")),
        "traffic_bytes": sum(summary["bytes_wire_up"]) + sum(summary["bytes_wire_down"]),
    }


@torch.no_grad()
def generate_samples(model: Any, tokenizer: ByteLevelBPETokenizer | Tokenizer, context: int) -> str:
    """Return each prompt continued by 80 generated tokens."""
    torch.manual_seed(0)
    texts = []
    for prompt in PROMPTS:
        text = torch.tensor([tokenizer.encode(prompt).ids])
        if isinstance(model, Gpt):
            for _ in range(80):
                probabilities = (model(text[:, -context:])[:, -1] / 0.6).softmax(-1)  # Sample at temperature 0.6.
                text = torch.cat([text, torch.multinomial(probabilities, 1)], 1)
        else:
            text = model.generate(text, max_new_tokens=80, use_cache=True, do_sample=True, temperature=0.8)
        texts.append(tokenizer.decode(text[0].tolist()).expandtabs(4))
    return "\n\n".join(texts)


def parse_options() -> argparse.Namespace:
    parser = _bench.parser(__doc__)
    model_group = parser.add_mutually_exclusive_group()
    model_group.add_argument(
        "--size", choices=["small", "large"], default="small", help="0.67 or 123 million parameters (default small)"
    )
    model_group.add_argument(
        "--from", dest="pretrained", metavar="MODEL", help="Hub name or directory of a model to fine-tune"
    )
    parser.add_argument("--workers", type=int, default=2, help="default 2")
    parser.add_argument("--link", default="rtt=50ms,rate=20mbit", help="as for loscar run (default %(default)s)")
    parser.add_argument("--device", default="cpu", help="cpu, cuda, or cuda:0,cuda:1,… for each worker (default cpu)")
    parser.add_argument("--batch", type=int, help="batch size of each worker")
    parser.add_argument("--steps", type=int, help="steps of each worker")
    parser.add_argument("--lr", type=float, help="peak learning rate of all systems")
    parser.add_argument("--megabytes", type=float, help="amount of source code to train on")
    parser.add_argument("--tested", type=int, default=1 << 14, help="number of test tokens")
    parser.add_argument("--diloco-steps", type=int, default=50, help="steps between DiLoCo's averages (default 50)")
    parser.add_argument("--price", type=float, default=0.0, help="price per device hour")
    parser.add_argument("--price-gb", type=float, default=0.0, help="price per gigabyte of traffic")
    options = parser.parse_args()
    parser.set_defaults(**DEFAULTS["pretrained" if options.pretrained else options.size])
    return parser.parse_args()


def main() -> int:
    options = parse_options()
    workers, network = options.workers, SIZES[options.size]
    links = parse_links(options.link, workers)
    with tempfile.TemporaryDirectory(prefix="loscar-bench-") as scratch:
        directory = Path(scratch)
        tokenizer = write_text(directory, options)
        settings = {name: getattr(options, name) for name in ("steps", "pretrained", "tested")}
        settings |= {"network": network, "device": options.device.split(",")[0]}
        (directory / "settings.json").write_text(json.dumps(settings))
        systems = {"LOSCAR": train_loscar(directory, options)}
        model, text = Text(directory).make_model(0), ""
        if options.pretrained:
            text = f"{generate_samples(model, tokenizer, network['context'])}\n\n{' after the training ':-^80}\n\n"
        load_model(directory / "run" / "model.safetensors", model)
        size = sum(parameter.numel() for parameter in model.parameters())
        # Separate processes give separate memory peaks. On a GPU, they run one after the other.
        at_once = 2 if options.device == "cpu" else 1
        with ProcessPoolExecutor(at_once, multiprocessing.get_context("spawn"), max_tasks_per_child=1) as processes:
            start = partial(processes.submit, train_baseline, directory, lr=options.lr)
            joint = start(batch=workers * options.batch, workers=1, every=options.diloco_steps, outer=(1.0, 0.0))
            diloco = start(batch=options.batch, workers=workers, every=options.diloco_steps, outer=DILOCO)
            for system, future, averages in (
                ("gradients averaged at every step", joint, options.steps),
                ("DiLoCo", diloco, math.ceil(options.steps / options.diloco_steps)),
            ):
                systems[system] = future.result() | ring_all_reduce_cost(size, averages, links)
    headings = ["", "M tokens", "test loss", "tokens/s", "MB of memory", "MB of traffic", "s waiting for links"]
    rows = [["before the training", "0", f"{joint.result()['before']:.3f}", "", "", "", "", ""]]
    for system, metrics in systems.items():
        # Compute time is paid per device in use. Waiting time is paid for every worker, as if each had its own device.
        hours = (metrics.get("devices", 1) * metrics["busy_s"] + workers * metrics["waiting_s"]) / 3600
        metrics["cost"] = options.price * hours + options.price_gb * metrics["traffic_bytes"] / 1e9
        row = [system, f"{metrics['tokens'] / 1e6:.3g}", f"{metrics['loss']:.3f}"]
        row += [f"{metrics['tokens'] / metrics['busy_s']:.0f}", f"{metrics['memory_bytes'] / 1e6:.0f}"]
        row += [f"{metrics['traffic_bytes'] / 1e6:.0f}", f"{metrics['waiting_s']:.0f}", f"{metrics['cost']:.4g}"]
        rows.append(row)
    if options.price or options.price_gb:
        headings.append("cost")
    rows = [row[: len(headings)] for row in rows]
    text += generate_samples(model, tokenizer, network["context"])
    chosen = {name: value for name, value in vars(options).items() if name not in ("json", "output")}
    result = {"settings": chosen, "parameters": size, "ways": systems, "text": text}
    name = "language_model_pretrained" if options.pretrained else "language_model"
    return _bench.finish(name, options, result, headings, rows, text=f"\n{text}\n")


if __name__ == "__main__":
    sys.exit(main())
