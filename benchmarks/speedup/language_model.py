"""A language model on real text, trained by several workers over slow links, and in two other ways on as many tokens.

    python benchmarks/speedup/language_model.py                             writes Python after some minutes on two cores
    python benchmarks/speedup/language_model.py --from openai-community/gpt2    the same with a pretrained model
    python benchmarks/speedup/language_model.py --size large --device cuda --link rtt=50ms,rate=100mbit --price 2

The text is the code of the Python packages on this machine, without comments and docstrings; byte-pair encoding makes
tokens of it, with the pretrained model's own vocabulary if there is one. The first way is `loscar run`, whose workers
share the device. The others are one process each, without a network: the joint batch, which is what gradients averaged
at every step give, and DiLoCo, whose workers take turns. Their traffic and their waiting are computed, for a ring over
the same links. At the end the model that the workers have trained together writes a few lines.

On CPUs a worker has one thread, and so has each of the other ways: their tokens a second do not compare. With
`--device cuda`, or another GPU, everything computes there, the training in bfloat16. This has not run on a GPU yet. It
needs Linux, and `loscar[huggingface]`.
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
from loscar._runner.trainer import Trainer
from loscar.tasks import Task
from loscar.tasks.base import Batch, Evaluation
from loscar.tasks.charlm import CharLm, WindowDataset
from loscar.tasks.models import Gpt
from loscar.tasks.partition import BatchIterator, partition
from loscar_cli.run_dir.saved_model import load_model
from loscar_core.methods import LoscarSgd
from loscar_netem.link_spec import LinkSpec, parse_links
from loscar_proto.system.memory import tune_malloc_for_training

SIZES = {
    "small": {"vocabulary": 1024, "context": 64, "width": 128, "layers": 2, "heads": 4},
    "large": {"vocabulary": 6144, "context": 1024, "width": 960, "layers": 10, "heads": 15},
    "pretrained": {"context": 128},
}
"""The networks, of 0.67 and 123 million parameters, and that of `--from`."""
DEFAULTS = {
    "small": {"batch": 8, "steps": 1200, "lr": 2e-3, "megabytes": 20},
    "large": {"batch": 16, "steps": 20_000, "lr": 6e-4, "megabytes": 100},
    "pretrained": {"batch": 2, "steps": 24, "lr": 1e-4, "megabytes": 2, "tested": 1 << 12, "diloco_steps": 12}
    | {"link": "rtt=50ms,rate=100mbit", "eval_every": 0, "size": "pretrained"},
}
PROSE = re.compile(r'^[ \t]*(#.*|[rR]?"""[\s\S]*?""")[ \t]*\n|  #.*', re.MULTILINE)
"""Comments and docstrings. Some code is taken for one, after a string that ends on a line of its own."""
WARM_UP, LEAST_RATE = 0.05, 0.1
"""Share of the steps in which the learning rate rises, and what is left of it at the end."""
DILOCO = 0.7, 0.9
"""Rate and momentum of the outer Nesterov step, as in arXiv 2311.08105."""
BEGINNINGS = "import os\n", "class Node(", "def __init__(self", "for name in"
"""Of what the model writes at the end."""
PICTURE = _bench.PICTURES / "language-model.png"


class NarrowWindows(WindowDataset):
    """Windows of a text that stays uint16 in memory."""

    def take(self, indices: Tensor, generator: torch.Generator | None = None) -> Batch:
        inputs, targets = super().take(indices, generator)
        return inputs.long(), targets.long()


class Text(CharLm):
    """Predict the next token. The folder has the text and the settings, and gets each worker's peak memory."""

    eval_batch_size = 4

    def __init__(self, data_dir: Path) -> None:
        self._folder = data_dir
        settings = json.loads((data_dir / "settings.json").read_text())
        self.steps, self.device, self.network = settings["steps"], settings["device"], settings["network"]
        self.pretrained, tested = settings["pretrained"], settings["tested"]
        path, context = data_dir / "text", self.network["context"]
        tokens = path.stat().st_size // 2
        text = torch.from_file(str(path), size=tokens, dtype=torch.uint16)  # mapped: all share its memory
        train = NarrowWindows(text[:-tested], context, jitter=True)
        Task.__init__(self, "text", train, NarrowWindows(text[-tested:], context, jitter=False), batch_size=1, lr=1.0)

    def build_model(self) -> nn.Module:
        return pretrained(self.pretrained) if self.pretrained else Gpt(**self.network)

    def make_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        optimizer = super().make_optimizer(model)
        warm_up = max(1, round(WARM_UP * self.steps))
        rise = torch.optim.lr_scheduler.LinearLR(optimizer, 1 / warm_up, total_iters=warm_up)
        fall = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, self.steps - warm_up, LEAST_RATE * self.lr)
        schedule = torch.optim.lr_scheduler.SequentialLR(optimizer, [rise, fall], [warm_up])
        optimizer.register_step_post_hook(lambda *_: schedule.step())
        atexit.register(lambda: (self._folder / f"{os.getpid()}.memory").write_text(str(peak_memory())))
        return optimizer

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        device = next(model.parameters()).device.type
        with torch.autocast(device, torch.bfloat16, enabled=device != "cpu"):
            return super().loss(model, batch)

    def evaluate(self, model: nn.Module) -> Evaluation:
        return super().evaluate(copy.deepcopy(model).to(self.device))  # `loscar run` tests on the CPU


def pretrained(name: str) -> nn.Module:
    """A model of the Hugging Face Hub, or in a folder, that gives logits as `Gpt` does. No dropout either."""
    from transformers import AutoModelForCausalLM

    model: nn.Module = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32, use_cache=False)
    for module in model.modules():
        if isinstance(module, nn.Dropout):
            module.p = 0.0
    # `generate` uses the cache, and needs the whole output.
    model.register_forward_hook(lambda _, _inputs, output: output.logits if output.past_key_values is None else output)
    return model


def peak_memory() -> int:
    """The most bytes that this process has had, on the GPU if it uses one."""
    gpu = torch.get_device_module()
    if hasattr(gpu, "max_memory_allocated") and gpu.is_initialized():
        return int(gpu.max_memory_allocated())
    status = re.search(r"VmHWM:\s+(\d+) kB", Path("/proc/self/status").read_text())
    assert status is not None
    return 1024 * int(status[1])


def write_text(folder: Path, options: argparse.Namespace) -> ByteLevelBPETokenizer | Tokenizer:
    """Write the code of installed packages and of Python itself as tokens, in a random order, until there is enough.
    A level of indentation is a tab, which is one token. Pretrained models hardly know tabs: for them it is a space."""
    size, level = 1e6 * options.megabytes, " " if options.pretrained else "\t"
    places = {Path(torch.__file__).parents[1], Path(sysconfig.get_path("stdlib"))}
    sources = sorted({source for place in places for source in place.rglob("*.py")})
    random.Random(0).shuffle(sources)
    texts: list[str] = []
    while sources and size > 0:
        code = PROSE.sub("", sources.pop().read_text(errors="replace"))
        texts.append(re.sub("^(    )+", lambda found: level * (len(found[0]) // 4), code, flags=re.MULTILINE))
        size -= len(code)
    if options.pretrained:
        from transformers import AutoTokenizer

        tokenizer = AutoTokenizer.from_pretrained(options.pretrained).backend_tokenizer
    else:
        tokenizer = ByteLevelBPETokenizer()
        tokenizer.train_from_iterator(texts[:500], SIZES[options.size]["vocabulary"], show_progress=False)
    with (folder / "text").open("wb") as file:
        for text in texts:
            file.write(np.array(tokenizer.encode(text).ids, np.uint16).tobytes())
    return tokenizer


def without_network(
    folder: Path, *, lr: float, batch: int, workers: int, every: int, outer: tuple[float, float]
) -> dict[str, Any]:
    """Train in this process. The workers take turns; after `every` steps their progress is averaged, and all take a
    Nesterov step with it, of this rate and momentum. With (1, 0) they continue from the average."""
    torch.set_num_threads(1)
    tune_malloc_for_training()  # as workers do
    task = Text(folder)
    task.configure(lr=lr, batch_size=batch)
    models = [task.make_model(0).to(task.device) for _ in range(workers)]
    trainers = []
    for slot, model in enumerate(models):
        share = partition(task.labels(), "iid", workers, slot, 0)
        trainers.append(Trainer(task, model, LoscarSgd(), BatchIterator(task.train, share, batch, seed=0, slot=slot)))

    def values(model: nn.Module) -> Tensor:
        return nn.utils.parameters_to_vector(model.parameters()).detach()

    consensus = values(models[0])
    momentum = torch.zeros_like(consensus)
    before = task.evaluate(models[0]).loss
    curve, busy_s, done = [], 0.0, 0
    while done < task.steps:
        started = time.monotonic()
        steps = min(every, task.steps - done)
        for trainer in trainers:
            for _ in range(steps):
                trainer.step()
        progress = torch.stack([values(model) for model in models]).mean(0) - consensus
        momentum = outer[1] * momentum + progress
        consensus = consensus + outer[0] * (progress + outer[1] * momentum)
        for model in models:
            nn.utils.vector_to_parameters(consensus.clone(), model.parameters())
        done += steps
        consensus.sum().item()  # waits for the device
        busy_s += time.monotonic() - started
        tokens = done * workers * batch * task.network["context"]
        curve.append((tokens, task.evaluate(models[0]).loss))
    figures = {"before": before, "curve": curve, "loss": curve[-1][1], "tokens": tokens, "busy_s": busy_s}
    return figures | {"memory_bytes": peak_memory()}


def ring(size: int, times: int, links: Sequence[LinkSpec]) -> dict[str, float]:
    """What averages of so many float32 values cost over the links: bytes of all workers together, and seconds."""
    passes, rates = 2 * (len(links) - 1), [way.rate_bytes_per_s for link in links for way in (link.up, link.down)]
    slowest = min((rate for rate in rates if rate), default=float("inf"))
    pass_s = 4 * size / len(links) / slowest + max(link.rtt_s for link in links) / 2
    return {"traffic_bytes": 4.0 * size * passes * times, "waiting_s": passes * pass_s * times}


def with_loscar(folder: Path, options: argparse.Namespace) -> dict[str, Any]:
    """`loscar run`; its folder is `run`."""
    flags = {"task": "benchmarks.speedup.language_model:Text", "data-dir": folder, "max-steps": options.steps}
    flags |= {"slowdown": 1, "step-time": 0, "eval-every": options.eval_every, "batch-size": options.batch}
    flags |= {name: getattr(options, name) for name in ("workers", "link", "device", "lr")}
    summary = _bench.run_summary([f"--{name}={value}" for name, value in flags.items()], folder / "run")
    per_step = options.batch * SIZES[options.size]["context"]
    lines = [json.loads(line) for path in folder.glob("run/evaluations.jsonl") for line in path.open()]
    waiting_s = statistics.fmean(summary["idle_fraction"]) * summary["wall_seconds"]
    tokens = per_step * sum(summary["steps"])
    return {
        "curve": [*((per_step * sum(line["steps"]), line["loss"]) for line in lines), (tokens, summary["loss"])],
        "loss": summary["loss"],
        "tokens": tokens,
        "busy_s": summary["wall_seconds"] - waiting_s,
        "devices": len(set(options.device.split(","))),
        "waiting_s": waiting_s,
        "memory_bytes": max(int(path.read_text()) for path in folder.glob("*.memory")),
        "traffic_bytes": sum(summary["bytes_wire_up"]) + sum(summary["bytes_wire_down"]),
    }


@torch.no_grad()
def written(model: Any, tokenizer: ByteLevelBPETokenizer | Tokenizer, context: int) -> str:
    """Texts that the model continues by 80 tokens."""
    torch.manual_seed(0)
    texts = []
    for beginning in BEGINNINGS:
        text = torch.tensor([tokenizer.encode(beginning).ids])
        if isinstance(model, Gpt):
            for _ in range(80):
                chances = (model(text[:, -context:])[:, -1] / 0.6).softmax(-1)  # below 1: likely tokens become likelier
                text = torch.cat([text, torch.multinomial(chances, 1)], 1)
        else:
            text = model.generate(text, max_new_tokens=80, use_cache=True, do_sample=True, temperature=0.8)
        texts.append(tokenizer.decode(text[0].tolist()).expandtabs(4))
    return "\n\n".join(texts)


def draw(ways: dict[str, dict[str, Any]], path: Path) -> None:
    """The losses over tokens."""
    curves = {}
    for way, found in ways.items():
        tokens, losses = zip(*found["curve"], strict=True)
        curves[way] = [count / 1e6 for count in tokens], losses
    _bench.draw_losses(curves, "tokens of all workers / million", path)


def options_of() -> argparse.Namespace:
    parser = _bench.parser(__doc__)
    which = parser.add_mutually_exclusive_group()
    which.add_argument(
        "--size", choices=["small", "large"], default="small", help="0.67 or 123 million parameters (default small)"
    )
    which.add_argument(
        "--from", dest="pretrained", metavar="MODEL", help="fine-tune this one: its name on the Hub, or a folder"
    )
    parser.add_argument("--workers", type=int, default=2, help="default 2")
    parser.add_argument("--link", default="rtt=50ms,rate=20mbit", help="as for loscar run (default %(default)s)")
    parser.add_argument("--device", default="cpu", help="cpu, cuda, or cuda:0,cuda:1,… for each worker (default cpu)")
    parser.add_argument("--batch", type=int, help="windows a step of each worker")
    parser.add_argument("--steps", type=int, help="of each worker")
    parser.add_argument("--lr", type=float, help="the highest learning rate, in all ways")
    parser.add_argument("--megabytes", type=float, help="of code")
    parser.add_argument("--tested", type=int, default=1 << 14, help="tokens at the text's end to test with")
    parser.add_argument("--diloco-steps", type=int, default=50, help="between DiLoCo's averages (default 50)")
    parser.add_argument("--eval-every", type=int, default=100, help="rounds between tests (default 100)")
    parser.add_argument("--price", type=float, default=0.0, help="of an hour of a device")
    parser.add_argument("--price-gb", type=float, default=0.0, help="of a gigabyte of traffic")
    options = parser.parse_args()
    parser.set_defaults(**DEFAULTS["pretrained" if options.pretrained else options.size])
    return parser.parse_args()


def main() -> int:
    options = options_of()
    workers, network = options.workers, SIZES[options.size]
    links = parse_links(options.link, workers)
    with tempfile.TemporaryDirectory(prefix="loscar-bench-") as scratch:
        folder = Path(scratch)
        tokenizer = write_text(folder, options)
        settings = {name: getattr(options, name) for name in ("steps", "pretrained", "tested")}
        settings |= {"network": network, "device": options.device.split(",")[0]}
        (folder / "settings.json").write_text(json.dumps(settings))
        ways = {"LOSCAR": with_loscar(folder, options)}
        model, text = Text(folder).make_model(0), ""
        if options.pretrained:
            text = f"{written(model, tokenizer, network['context'])}\n\n{' after the training ':-^80}\n\n"
        load_model(folder / "run" / "model.safetensors", model)
        size = sum(parameter.numel() for parameter in model.parameters())
        # Each in a process of its own, for its peak of memory; a GPU has them one after the other.
        at_once = 2 if options.device == "cpu" else 1
        with ProcessPoolExecutor(at_once, multiprocessing.get_context("spawn"), max_tasks_per_child=1) as processes:
            start = partial(processes.submit, without_network, folder, lr=options.lr)
            joint = start(batch=workers * options.batch, workers=1, every=options.diloco_steps, outer=(1.0, 0.0))
            diloco = start(batch=options.batch, workers=workers, every=options.diloco_steps, outer=DILOCO)
            for way, found, averages in (
                ("gradients averaged at every step", joint, options.steps),
                ("DiLoCo", diloco, math.ceil(options.steps / options.diloco_steps)),
            ):
                ways[way] = found.result() | ring(size, averages, links)
    headings = ["", "M tokens", "test loss", "tokens/s", "MB of memory", "MB of traffic", "s waiting for links"]
    rows = [["before the training", "0", f"{joint.result()['before']:.3f}", "", "", "", "", ""]]
    for way, figures in ways.items():
        # Workers share the device while they compute; with one each, all of them pay for waiting.
        hours = (figures.get("devices", 1) * figures["busy_s"] + workers * figures["waiting_s"]) / 3600
        figures["cost"] = options.price * hours + options.price_gb * figures["traffic_bytes"] / 1e9
        row = [way, f"{figures['tokens'] / 1e6:.3g}", f"{figures['loss']:.3f}"]
        row += [f"{figures['tokens'] / figures['busy_s']:.0f}", f"{figures['memory_bytes'] / 1e6:.0f}"]
        row += [f"{figures['traffic_bytes'] / 1e6:.0f}", f"{figures['waiting_s']:.0f}", f"{figures['cost']:.4g}"]
        rows.append(row)
    if options.price or options.price_gb:
        headings.append("cost")
    rows = [row[: len(headings)] for row in rows]
    text += written(model, tokenizer, network["context"])
    if not options.pretrained:
        draw(ways, options.output.with_suffix(".png") if options.output else PICTURE)
    chosen = {name: value for name, value in vars(options).items() if name not in ("json", "output")}
    result = {"settings": chosen, "parameters": size, "ways": ways, "text": text}
    name = "language_model_pretrained" if options.pretrained else "language_model"
    return _bench.finish(name, options, result, headings, rows, text=f"\n{text}\n")


if __name__ == "__main__":
    sys.exit(main())
