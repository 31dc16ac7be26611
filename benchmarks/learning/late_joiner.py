"""Test whether a worker that joins halfway, without optimizer state, should contribute immediately.

Three replicas train with AdamW, and a quarter of the coordinates are averaged after each step. Halfway through, a
fourth replica joins with the global model, the current learning rate and an empty optimizer state. It either
contributes immediately, or is excluded for some steps, after which its progress is kept or dropped. As baselines, it
receives the other replicas' optimizer state, or does not join. The results are test losses of the global model some
steps later.

    python benchmarks/learning/late_joiner.py --data-dir DIR      three minutes on one core
"""

from __future__ import annotations

import math
import sys

import torch
from torch.nn.attention import SDPBackend, sdpa_kernel

from benchmarks import _bench, _simulated
from benchmarks.learning.learning_rate import Text, make_gradient_fn
from loscar.tasks import Task, load_task

JOIN_STEP = 200
EVERY = 4
BETAS = (0.9, 0.999)
DECAY = 0.1
EVAL_STEPS = (5, 20, 50, 100, JOIN_STEP)
# label, steps before the new worker contributes, whether the progress of those steps is kept
VARIANTS = [
    ("counts at once", 0, True),
    ("after 20 steps, kept", 20, True),
    ("after 20 steps, dropped", 20, False),
    ("after 100 steps, kept", 100, True),
    ("after 100 steps, dropped", 100, False),
    ("at once, with the others' optimizer state", 0, True),
    ("does not join", JOIN_STEP, True),
]


def train(task: Task, rate: float, seed: int) -> dict[str, list[float]]:
    """Return each variant's test losses at `EVAL_STEPS` steps after the join."""
    model, generator = task.make_model(seed), torch.Generator().manual_seed(seed)
    gradients = make_gradient_fn(task, model)
    names = [name for name, _ in model.named_parameters()]
    x = [p.detach().expand(1, 3, *p.shape).clone() for p in model.parameters()]
    m, v = [torch.zeros_like(p) for p in x], [torch.zeros_like(p) for p in x]
    global_model = [p[:, 0].clone() for p in x]
    step_counts = torch.zeros(1, 3)
    losses: dict[str, list[float]] = {name: [] for name, _, _ in VARIANTS}
    for step in range(2 * JOIN_STEP):
        since = step - JOIN_STEP
        if since == 0:  # From here on, each variant has its own row and a fourth replica.
            for tensors, initial in ((x, global_model), (m, None), (v, None)):
                for i, p in enumerate(tensors):
                    new = p.mean(1, keepdim=True) if initial is None else initial[i][:, None]
                    tensors[i] = torch.cat([p, new], 1).repeat(len(VARIANTS), *[1] * (p.ndim - 1))
                    if initial is None:
                        tensors[i][:5, 3] = 0
            global_model = [c.repeat(len(VARIANTS), *[1] * (c.ndim - 1)) for c in global_model]
            step_counts = torch.full((len(VARIANTS), 4), float(JOIN_STEP))
            step_counts[:5, 3] = 0
        num_replicas = step_counts.shape[1]
        counts = torch.ones_like(step_counts)
        if since >= 0:
            counts[:, 3] = torch.tensor([float(since >= wait) for _, wait, _ in VARIANTS])
            for row, (_, wait, kept) in enumerate(VARIANTS):
                if since == wait and not kept:
                    for p, c in zip(x, global_model, strict=True):
                        p[row, 3] = c[row]
        samples = torch.randint(0, len(task.train), (4 * task.batch_size,), generator=generator)
        inputs, targets = (t.unflatten(0, (4, -1))[:num_replicas] for t in task.train.take(samples, generator))
        grads = gradients(dict(zip(names, x, strict=True)), inputs, targets)
        step_counts += 1
        lr = rate * min(1.0, step / 20) * (1.1 + 0.9 * math.cos(math.pi * step / (2 * JOIN_STEP))) / 2
        for i, name in enumerate(names):
            p, g = x[i], grads[name]
            m[i].lerp_(g, 1 - BETAS[0])
            v[i].lerp_(g * g, 1 - BETAS[1])
            first, second = (1 - b ** step_counts.view(*step_counts.shape, *[1] * (p.ndim - 2)) for b in BETAS)
            p.mul_(1 - lr * DECAY).sub_(lr * (m[i] / first) / ((v[i] / second).sqrt() + 1e-8))
            selected, c = (
                p.flatten(2)[..., step % EVERY :: EVERY],
                global_model[i].flatten(1)[..., step % EVERY :: EVERY],
            )
            mean = (selected * counts[..., None]).sum(1) / counts.sum(1)[:, None]
            # An excluded replica follows the global model and keeps its own progress.
            selected.copy_(torch.where(counts[..., None] > 0, mean[:, None], selected + (mean - c)[:, None]))
            c.copy_(mean)
        if since + 1 in EVAL_STEPS:
            for row, (variant, _, _) in enumerate(VARIANTS):
                model.load_state_dict({name: c[row] for name, c in zip(names, global_model, strict=True)}, strict=False)
                losses[variant].append(task.evaluate(model).loss)
    return losses


def main() -> int:
    parser = _simulated.parser(__doc__, seeds="0,1,2")
    arguments = parser.parse_args()
    rows, runs = [], []
    for name, task, rate in (("digits", load_task("digits"), 0.03), ("text", Text(arguments.data_dir), 0.016)):
        task.batch_size = 4
        with sdpa_kernel(SDPBackend.MATH):
            seed_losses = [train(task, rate, seed) for seed in _bench.parse_seeds(arguments)]
        for variant, _, _ in VARIANTS:
            losses = [by_variant[variant] for by_variant in seed_losses]
            runs.append({"task": name, "way": variant, "losses": losses})
            rows.append((name, variant, *(_bench.spread(at) for at in zip(*losses, strict=True))))
            print(*rows[-1], file=sys.stderr, flush=True)
    headings = ("task", "new worker", *(f"{steps} steps later" for steps in EVAL_STEPS))
    return _bench.finish("newcomer", arguments, {"runs": runs}, headings, rows)


if __name__ == "__main__":
    sys.exit(main())
