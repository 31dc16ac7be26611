"""Local MixVR (arXiv 2606.01128): its options, its run settings and its merge. `loscar.optim.MixVR` is its optimizer.

Each worker uses double momentum. A budget of minibatches is split between local steps and one large minibatch
at the synchronization. The components and schedules are the paper's; how they fit together is reconstructed:

    state: weights w, query point x (the model), estimator d, step t = 1; at the start w = x, d = averaged gradient
    local step, sample z:  w ← w − η t d;  x' = γ w + (1 − γ) x;  t ← t + 1;
                           d ← ∇f(x'; z) + (1 − β)(d − ∇f(x; z));  x ← x'
    synchronization:       w, x' and t as above; w and x' are averaged;
                           d ← ∇f(x̄; B) + (1 − β)(d − ∇f(x; B)) on the worker's minibatch B; d is averaged

Each of the two averages is one round of the run. Rounds block, because the estimator d is valid only at the point where
it was computed, and a delayed merge would move that point.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from loscar_core.backports import StrEnum
from loscar_core.errors import ConfigError
from loscar_core.methods.base import Merge, MergeInput, Method
from loscar_core.selection.selectors import SelectionKind

MAX_BUDGET = 10**9

STATE_BUFFERS = ("mixvr_w", "mixvr_d", "mixvr_d_round")
"""Names of the model's buffers that hold w, the averaged d, and the number of the round in which d was averaged."""


class MixVrSchedule(StrEnum):
    """How MixVR's averaging weight γ, its momentum parameter β and its step size depend on the step number t."""

    THEORY = "theory"
    """β = 1/t, γ = 2/(t + 2), and the step size is η t. The steps grow, so η must be far smaller than for SGD."""
    FIXED = "fixed"
    """β, γ and the step size η are constant, as in the paper's experiments."""


@dataclass(frozen=True)
class MixVr(Method, built_in_name="mixvr"):
    """Local MixVR: variance reduction with double momentum and an averaged gradient estimator.

    Attributes:
        budget: Number K of minibatches that each worker uses from one synchronization to the next.
        sync_fraction: Fraction α of the budget that the synchronization uses.
        schedule: Schedule of γ, β and the step size.
        gamma: Weight γ of w in the next query point, with `schedule=fixed`.
        beta: Momentum parameter β of the estimator, with `schedule=fixed`.

    Raises:
        ConfigError: If an option is out of range, or if the budget leaves no local step.
    """

    fixed = {"local_steps": None, "overlap_steps": 0, "density": 1.0, "selection": SelectionKind.ALL}
    syncs_explicitly = True

    budget: int = 16
    sync_fraction: float = 0.1
    schedule: MixVrSchedule = MixVrSchedule.FIXED
    gamma: float = 0.1
    beta: float = 0.9

    def __post_init__(self) -> None:
        if not 0 < self.sync_fraction < 1:
            raise ConfigError(f"method mixvr: sync_fraction must be in (0, 1), got {self.sync_fraction:g}")
        if not 0 < self.budget <= MAX_BUDGET:
            raise ConfigError(f"method mixvr: a budget of {self.budget!s:.20} is not in 1..{MAX_BUDGET:g}")
        if self.local_steps < 1:
            raise ConfigError(
                f"method mixvr: budget={self.budget} and sync_fraction={self.sync_fraction:g} leave "
                f"{self.local_steps} local steps and {self.averaging_batches} minibatches for the synchronization: "
                "both must be at least 1"
            )
        for name, value in (("gamma", self.gamma), ("beta", self.beta)):
            if not 0 < value <= 1:
                raise ConfigError(f"method mixvr: {name} must be in (0, 1], got {value:g}")

    @property
    def averaging_batches(self) -> int:
        """Number of minibatches that the synchronization uses, ⌈`sync_fraction` · `budget`⌉."""
        # The product may be rounded to just above an integer, as in 0.07 · 100.
        return math.ceil(self.sync_fraction * self.budget - 1e-9)

    @property
    def local_steps(self) -> int:
        """Number of local steps: the minibatches of `budget` that the synchronization does not use."""
        return self.budget - self.averaging_batches

    def step_coefficients(self, t: int) -> tuple[float, float, float]:
        """Return (learning rate factor, averaging weight γ, momentum parameter β) for step `t` ≥ 1.

        β is 1 in the first step, when there is no gradient estimate yet.
        """
        if self.schedule is MixVrSchedule.THEORY:
            return float(t), 2.0 / (t + 2), 1.0 / t
        return 1.0, self.gamma, self.beta if t > 1 else 1.0

    def merge(self, merge_input: MergeInput) -> Merge:
        """Overwrite the parameters with the average, even if it does not contain this worker's contribution."""
        return Merge(merge_input.new_replica, keep=0.0)
