"""Claim: the steady-state variance among workers is V* = η²σ²(1 − 1/n)[Q + (q/p)H] per coordinate.

Here n is the number of workers, η the step size, σ² the gradient noise variance, p = 1 − q the density, and H = N +
Q the sum of local and overlap steps. A noise-dominated quadratic is simulated until it is stationary. The variance
among the workers (with divisor n) is measured right after a merge and averaged over all coordinates. For the
overwriting merge, the formula has no Q term. With `sweep`, a coordinate's age is uniform instead of geometric, so
q/2p replaces q/p.

    python benchmarks/papers/claim_disagreement.py      about two minutes
"""

from __future__ import annotations

import sys

import numpy as np
import torch
from torch import Tensor, nn

from benchmarks import _bench, _simulated
from loscar_lab.tasks.base import ArrayDataset, Batch, Evaluation, Task

WORKERS = 8
DIMENSION = 12_000
ETA, SIGMA, CURVATURE = 0.1, 1.0, 1e-5
CASES = [
    (p, selection, n, q, merge)
    for p, selection in ((1.0, "random"), (0.2, "random"), (0.05, "random"), (0.05, "sweep"))
    for n, q in ((4, 0), (4, 4), (1, 7))
    for merge in ("delay-corrected", "overwrite")
]


class Point(nn.Module):
    """A parameter vector that starts at the optimum."""

    def __init__(self) -> None:
        super().__init__()
        self.w = nn.Parameter(torch.zeros(DIMENSION))


class NoisyQuadratic(Task):
    """½ h ‖w‖², with gradients h w + σ ξ, ξ standard normal."""

    def __init__(self) -> None:
        def noise(inputs: Tensor, generator: torch.Generator | None) -> Tensor:
            return torch.randn(len(inputs), DIMENSION, generator=generator)

        data = ArrayDataset(torch.zeros(1024, 1), torch.zeros(1024), noise, has_random_transform=True)
        super().__init__("noisy quadratic", data, data, batch_size=1, lr=ETA)

    def build_model(self) -> nn.Module:
        return Point()

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        assert isinstance(model, Point)
        return CURVATURE / 2 * (model.w @ model.w) + SIGMA * (model.w @ batch[0].mean(0))

    def evaluate(self, model: nn.Module) -> Evaluation:
        assert isinstance(model, Point)
        return Evaluation(CURVATURE / 2 * float(model.w.detach().square().sum()), 0.0)


def theory(p: float, selection: str, local: int, overlap: int, merge: str) -> float:
    age = (1 - p) / p * (0.5 if selection == "sweep" else 1.0)
    overlap_term = 0 if merge == "overwrite" else overlap
    return ETA**2 * SIGMA**2 * (1 - 1 / WORKERS) * (overlap_term + age * (local + overlap))


def main() -> int:
    parser = _simulated.parser(__doc__, seeds="0")
    arguments = parser.parse_args()
    task = NoisyQuadratic()
    rows, runs = [], []
    for p, selection, local, overlap, merge in CASES:
        expected = theory(p, selection, local, overlap, merge)
        measured = []
        for seed in _bench.parse_seeds(arguments):
            outcome = _simulated.simulate(
                task,
                workers=WORKERS,
                rounds=round(6 / p),
                density=p,
                selection=selection,
                merge=merge,
                local_steps=local,
                overlap_steps=overlap,
                seed=seed,
            )
            vectors = np.stack(outcome.vectors).astype(np.float64)
            measured.append(float(vectors.var(axis=0).mean()))
        mean = sum(measured) / len(measured)
        # If the predicted variance is zero, only float32 rounding errors may remain.
        error = mean / expected - 1 if expected else float(mean >= 1e-9)
        case = {"density": p, "selection": selection, "local_steps": local, "overlap_steps": overlap, "merge": merge}
        runs.append({**case, "theory": expected, "measured": measured, "off": error})
        row = (f"{p:g}", selection, local, overlap, merge, f"{expected:.4f}", f"{mean:.4f}", f"{error:+.1%}")
        rows.append(row)
        print(*row, file=sys.stderr, flush=True)
    headings = ("density", "selection", "N", "Q", "merge", "theory", "measured", "off")
    return _bench.finish("claim_disagreement", arguments, {"runs": runs}, headings, rows)


if __name__ == "__main__":
    sys.exit(main())
