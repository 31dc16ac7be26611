"""Test whether the best learning rate for one machine is also the best for several, with SGD, momentum and AdamW.

n replicas of a model train on their own batches. After each step, a quarter of the coordinates or fewer are averaged
with the server's default rule (`loscar_core/server/aggregation/update_rule.py`). This corresponds to a run without
link delays and quantization. The result is the test loss of the replicas' average after a fixed number of steps, so
n workers see n times as many samples in the same time. All learning rates are trained in one batched computation,
with warmup and cosine decay. `digits` is the built-in task; `text` is a GPT of 30,000 parameters on Tiny
Shakespeare.

    python benchmarks/learning/learning_rate.py --data-dir DIR      six minutes on one core
"""

from __future__ import annotations

import math
import statistics
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from types import SimpleNamespace

import torch
from torch import Tensor, nn
from torch.func import functional_call, grad, vmap
from torch.nn import functional
from torch.nn.attention import SDPBackend, sdpa_kernel

import loscar
from benchmarks import _bench, _simulated
from loscar.tasks import Task, load_task
from loscar.tasks.charlm import CharLm, WindowDataset
from loscar.tasks.models import Gpt
from loscar_core.compression.dtypes import QUANTIZATION_BLOCK_SIZE
from loscar_core.server.aggregation.update_rule import EXTRAPOLATION_EXPONENT

WORKERS = [(1, 4), (2, 4), (4, 4), (8, 4), (8, 32)]
"""Pairs of the number of workers and the number of steps between two averages of a coordinate."""

OPTIMIZERS: dict[str, Callable[[list[Tensor]], torch.optim.Optimizer]] = {
    "sgd": lambda tensors: torch.optim.SGD(tensors, lr=1.0),
    "momentum": lambda tensors: torch.optim.SGD(tensors, lr=1.0, momentum=0.9),
    "adamw": lambda tensors: torch.optim.AdamW(tensors, lr=1.0, betas=(0.9, 0.99), weight_decay=0.1),
}
CASES = [
    # task, batch size, optimizer, smallest learning rate, number of rates (doubling each time), steps, number of seeds
    ("digits", 2, "sgd", 0.05, 8, 400, 2),
    ("digits", 2, "momentum", 0.005, 8, 400, 2),
    ("digits", 2, "adamw", 0.002, 8, 400, 2),
    ("digits", 16, "adamw", 0.016, 7, 200, 2),
    ("text", 4, "adamw", 0.004, 6, 250, 1),
]
FACTORS = (0.25, 0.5, 1, 2, 4, 8, 16)


class Text(CharLm):
    """`charlm` with a smaller model and a context of 32."""

    context = 32

    def __init__(self, data_dir: Path | None) -> None:
        super().__init__(data_dir)
        text = [torch.cat([data.inputs[0, :1], data.targets.flatten()]) for data in (self.train, self.test)]
        self.train = WindowDataset(text[0], self.context, jitter=True)
        self.test = WindowDataset(text[1][: 1000 * self.context + 1], self.context, jitter=False)

    def build_model(self) -> nn.Module:
        return Gpt(self.vocabulary_size, context=self.context, width=32, layers=2, heads=2)


def make_gradient_fn(task: Task, model: nn.Module) -> Callable[[dict[str, Tensor], Tensor, Tensor], dict[str, Tensor]]:
    """Return a function that maps parameters (rates, workers, …), inputs and targets (workers, batch, …) to
    gradients.
    """

    def loss(parameters: dict[str, Tensor], inputs: Tensor, targets: Tensor) -> Tensor:
        return task.criterion(functional_call(model, parameters, (inputs,)), targets)

    return vmap(vmap(grad(loss)), in_dims=(0, None, None))


def train(
    task: Task, optimizer: str, rates: Sequence[float], workers: int, every: int, steps: int, seed: int
) -> list[float]:
    """Train, and return the test loss of the workers' average for each learning rate."""
    model = task.make_model(seed)
    shape, scale = (len(rates), workers), torch.tensor(rates)
    tensors = {name: p.detach().expand(*shape, *p.shape).clone() for name, p in model.named_parameters()}

    gradients, run, parameters = make_gradient_fn(task, model), SimpleNamespace(progress=0.0), list(tensors.values())
    anchors = [p[:, 0].clone() for p in parameters]
    stepper = OPTIMIZERS[optimizer](parameters)
    scheduler = loscar.lr_scheduler(stepper, run)
    generator = torch.Generator().manual_seed(seed)
    for step in range(steps):
        samples = torch.randint(0, len(task.train), (workers * task.batch_size,), generator=generator)
        inputs, targets = (torch.unflatten(t, 0, (workers, -1)) for t in task.train.take(samples, generator))
        grads, before = gradients(tensors, inputs, targets), [p.clone() for p in parameters]
        for name, p in tensors.items():
            p.grad = grads[name]
        stepper.step()
        for p, old in zip(parameters, before, strict=True):
            p.sub_(old).mul_(scale.view(-1, *[1] * (p.ndim - 1))).add_(old)  # An update is linear in the learning rate.
        average([(p.flatten(2), a.flatten(1)) for p, a in zip(parameters, anchors, strict=True)], step % every, every)
        run.progress = (step + 1) / steps
        scheduler.step()
    losses = []
    for i in range(len(rates)):
        model.load_state_dict({name: p[i].mean(0) for name, p in tensors.items()}, strict=False)
        losses.append(task.evaluate(model).loss)
    return losses


def average(tensors: Sequence[tuple[Tensor, Tensor]], first: int, every: int) -> None:
    """Average every `every`-th coordinate in place, starting at index `first`.

    Args:
        tensors: Pairs of the workers' values, shape (rates, workers, n), and the last average, shape (rates, n).
    """
    slices = [(values[..., first::every], anchor[:, first::every]) for values, anchor in tensors]
    sent = torch.cat([values - anchor.unsqueeze(1) for values, anchor in slices], -1)
    size, workers = sent.shape[-1], sent.shape[1]
    blocks = functional.pad(sent, (0, -size % QUANTIZATION_BLOCK_SIZE)).view(
        *sent.shape[:2], -1, QUANTIZATION_BLOCK_SIZE
    )
    ratios = blocks.norm(dim=-1).sum(1) / blocks.sum(1).norm(dim=-1).clamp(min=1e-30)
    extrapolation = (ratios.clamp(1, workers**0.5) ** EXTRAPOLATION_EXPONENT).repeat_interleave(
        QUANTIZATION_BLOCK_SIZE, -1
    )[:, :size]
    changes = (extrapolation * sent.mean(1)).split([anchor.shape[-1] for _, anchor in slices], -1)
    for (values, anchor), change in zip(slices, changes, strict=True):
        anchor += change
        values.copy_(anchor.unsqueeze(1).expand_as(values))


def main() -> int:
    parser = _simulated.parser(__doc__, seeds="0,1")
    arguments = parser.parse_args()
    rows, runs = [], []
    for name, samples, optimizer, lowest, count, steps, num_seeds in CASES:
        task = Text(arguments.data_dir) if name == "text" else load_task(name)
        task.batch_size = samples
        rates, best = [lowest * 2**i for i in range(count)], 0
        for workers, every in WORKERS:
            with sdpa_kernel(SDPBackend.MATH):  # vmap supports only this backend.
                seed_losses = [
                    train(task, optimizer, rates, workers, every, steps, seed)
                    for seed in _bench.parse_seeds(arguments)[:num_seeds]
                ]
            losses = list(zip(*seed_losses, strict=True))  # Indexed by learning rate, then by seed.
            means = [statistics.fmean(values) if all(map(math.isfinite, values)) else math.inf for values in losses]
            if workers == 1:
                best = means.index(min(means))
            curve = {factor: best + int(math.log2(factor)) for factor in FACTORS}
            cells = [f"{means[i]:.3f}" if 0 <= i < count else "" for i in curve.values()]
            rows.append((name, samples, optimizer, workers, every, *cells))
            case = {"task": name, "samples": samples, "optimizer": optimizer, "workers": workers, "every": every}
            runs.append({**case, "losses": dict(zip(map(str, rates), losses, strict=True))})
            print(*rows[-1], file=sys.stderr, flush=True)
    headings = (
        "task",
        "batch size",
        "optimizer",
        "workers",
        "averaged every",
        *(f"{factor:g}x" for factor in FACTORS),
    )
    return _bench.finish("learning_rate", arguments, {"runs": runs}, headings, rows)


if __name__ == "__main__":
    sys.exit(main())
