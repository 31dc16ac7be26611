"""A worker that joins half-way has no optimizer state: should its steps count at once?

Three copies train with AdamW, and a quarter of the coordinates is averaged after each step. Half-way a fourth copy
joins, with the consensus, the others' learning rate and an empty optimizer state. Either it counts at once; or the
others are averaged without it for some steps, and then what it has learned meanwhile is kept or dropped. For comparison
it gets the others' optimizer state, or does not come. The results are test losses of the consensus, some steps later.

    python benchmarks/learning/late_joiner.py --data-dir DIR      three minutes on one core
"""

from __future__ import annotations

import math
import sys

import torch
from torch.nn.attention import SDPBackend, sdpa_kernel

from benchmarks import _bench, _simulated
from benchmarks.learning.learning_rate import Text, gradients_of
from loscar.tasks import Task, load_task

HALF = 200
EVERY = 4
BETAS = (0.9, 0.999)
DECAY = 0.1
LOOKS = (5, 20, 50, 100, HALF)
# how it joins, steps without counting, whether their progress is kept
WAYS = [
    ("counts at once", 0, True),
    ("after 20 steps, kept", 20, True),
    ("after 20 steps, dropped", 20, False),
    ("after 100 steps, kept", 100, True),
    ("after 100 steps, dropped", 100, False),
    ("at once, with the others' optimizer state", 0, True),
    ("does not join", HALF, True),
]


def train(task: Task, rate: float, seed: int) -> dict[str, list[float]]:
    """For each way the test losses at `LOOKS`."""
    model, draws = task.make_model(seed), torch.Generator().manual_seed(seed)
    gradients = gradients_of(task, model)
    names = [name for name, _ in model.named_parameters()]
    x = [p.detach().expand(1, 3, *p.shape).clone() for p in model.parameters()]
    m, v = [torch.zeros_like(p) for p in x], [torch.zeros_like(p) for p in x]
    consensus = [p[:, 0].clone() for p in x]
    taken = torch.zeros(1, 3)
    losses: dict[str, list[float]] = {name: [] for name, _, _ in WAYS}
    for step in range(2 * HALF):
        since = step - HALF
        if since == 0:  # from here on each way has a row of its own, and a fourth copy
            for tensors, own in ((x, consensus), (m, None), (v, None)):
                for i, p in enumerate(tensors):
                    new = p.mean(1, keepdim=True) if own is None else own[i][:, None]
                    tensors[i] = torch.cat([p, new], 1).repeat(len(WAYS), *[1] * (p.ndim - 1))
                    if own is None:
                        tensors[i][:5, 3] = 0
            consensus = [c.repeat(len(WAYS), *[1] * (c.ndim - 1)) for c in consensus]
            taken = torch.full((len(WAYS), 4), float(HALF))
            taken[:5, 3] = 0
        copies = taken.shape[1]
        counts = torch.ones_like(taken)
        if since >= 0:
            counts[:, 3] = torch.tensor([float(since >= wait) for _, wait, _ in WAYS])
            for row, (_, wait, kept) in enumerate(WAYS):
                if since == wait and not kept:
                    for p, c in zip(x, consensus, strict=True):
                        p[row, 3] = c[row]
        samples = torch.randint(0, len(task.train), (4 * task.batch_size,), generator=draws)
        inputs, targets = (t.unflatten(0, (4, -1))[:copies] for t in task.train.take(samples, draws))
        found = gradients(dict(zip(names, x, strict=True)), inputs, targets)
        taken += 1
        now = rate * min(1.0, step / 20) * (1.1 + 0.9 * math.cos(math.pi * step / (2 * HALF))) / 2
        for i, name in enumerate(names):
            p, g = x[i], found[name]
            m[i].lerp_(g, 1 - BETAS[0])
            v[i].lerp_(g * g, 1 - BETAS[1])
            first, second = (1 - b ** taken.view(*taken.shape, *[1] * (p.ndim - 2)) for b in BETAS)
            p.mul_(1 - now * DECAY).sub_(now * (m[i] / first) / ((v[i] / second).sqrt() + 1e-8))
            part, c = p.flatten(2)[..., step % EVERY :: EVERY], consensus[i].flatten(1)[..., step % EVERY :: EVERY]
            mean = (part * counts[..., None]).sum(1) / counts.sum(1)[:, None]
            # Whoever does not count moves with the consensus, and keeps its own progress.
            part.copy_(torch.where(counts[..., None] > 0, mean[:, None], part + (mean - c)[:, None]))
            c.copy_(mean)
        if since + 1 in LOOKS:
            for row, (way, _, _) in enumerate(WAYS):
                model.load_state_dict({name: c[row] for name, c in zip(names, consensus, strict=True)}, strict=False)
                losses[way].append(task.evaluate(model).loss)
    return losses


def main() -> int:
    parser = _simulated.parser(__doc__, seeds="0,1,2")
    arguments = parser.parse_args()
    rows, runs = [], []
    for name, task, rate in (("digits", load_task("digits"), 0.03), ("text", Text(arguments.data_dir), 0.016)):
        task.batch_size = 4
        with sdpa_kernel(SDPBackend.MATH):
            found = [train(task, rate, seed) for seed in _bench.seeds_of(arguments)]
        for way, _, _ in WAYS:
            losses = [of[way] for of in found]
            runs.append({"task": name, "way": way, "losses": losses})
            rows.append((name, way, *(_bench.spread(at) for at in zip(*losses, strict=True))))
            print(*rows[-1], file=sys.stderr, flush=True)
    headings = ("task", "the newcomer", *(f"{look} steps later" for look in LOOKS))
    return _bench.finish("newcomer", arguments, {"runs": runs}, headings, rows)


if __name__ == "__main__":
    sys.exit(main())
