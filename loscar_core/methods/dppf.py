"""DPPF: workers are pulled to their average and pushed away from it (arXiv 2507.20424).

The paper gives the forces; their form here, acting every round on all coordinates at once, is reconstructed:

    x ← x + (x_A − x)(α − λ / max(r, ε)),   r = ‖x − x_A‖                                        (blocking)

Without gradients r ← (1 − α) r + λ, which converges to the width λ/α for 0 < α ≤ 1, whatever the learning rate is.

Overlapped. Let y be where the worker was at the snapshot, m̄ the average of all y, and z = y + p where it is now, after
the steps p in flight. The forces are those of the blocking form at the snapshot, and the steps since are kept, as in
LOSCAR-SGD's delay correction:

    z ← (y + g (m̄ − y)) + (z − y) = z + g (m̄ − y),   g = α − λ / max(r, ε),   r = ‖y − m̄‖

One round is in flight at a time, so with p = 0 the next snapshot finds y' − m̄ = (1 − g)(y − m̄): the same recursion
of r, and the same fixed point λ/α, for any delay.

Sparse (ours): the forces act on the round's selection S, and r is estimated from it, r ≈ ‖(y − m̄)_S‖ √(d/K).

A worker that is not completely in the average stays where it is. Statistics are averaged, never pushed. The run saves
the average.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from enum import StrEnum

import numpy as np

from loscar_core.compression.dtypes import WireDtype
from loscar_core.errors import ConfigError
from loscar_core.methods.base import MergeInput, Method, frozen_dict
from loscar_core.methods.merge import Merge

EPSILON = 1e-12
"""Below this distance the direction of the push is undefined."""
MAX_VALLEY_WIDTH = 1e6


class PushSchedule(StrEnum):
    """How λ changes over the run; s is the share of the run that is over."""

    CONSTANT = "constant"
    INCREASING = "increasing"
    """λ s"""
    DECREASING = "decreasing"
    """λ (1 − s)"""


@dataclass(frozen=True)
class Dppf(Method):
    """Pull and push.

    Attributes:
        alpha: α, the pull, in (0, 1].
        push: λ ≥ 0, the push, as a distance between models; workers settle at the distance λ/α from their average.
        schedule: of λ; all but `constant` need a run whose end is known.

    Raises:
        ConfigError: a pull or a push under which the workers would not keep together.
    """

    name = "dppf"
    summary = "pulls workers to their average and pushes them away from it, which holds them in a wide valley"
    source = "DPPF, arXiv 2507.20424; the form of the update is reconstructed"
    defaults = frozen_dict(density=1.0, wire_dtype=WireDtype.FLOAT32)
    ignores_catch_up = True
    requires_shared_selection = (
        "takes the distance from the average from a round's coordinates: they must not be the largest ones"
    )
    option_aliases = frozen_dict(**{"lambda": "push"})

    alpha: float = 0.1
    push: float = 0.1
    schedule: PushSchedule = PushSchedule.CONSTANT

    def __post_init__(self) -> None:
        if not 0 < self.alpha <= 1:
            raise ConfigError(
                f"method dppf: alpha={self.alpha:g} is outside (0, 1]: the workers would not keep together"
            )
        if not (math.isfinite(self.push) and self.push >= 0):
            raise ConfigError(f"method dppf: lambda={self.push:g} is not a number of at least 0")
        if self.push / self.alpha > MAX_VALLEY_WIDTH:
            raise ConfigError(
                f"method dppf: lambda/alpha = {self.push / self.alpha:g}, the distance at which the workers are held, "
                f"diverges: use at most {MAX_VALLEY_WIDTH:g}"
            )

    @property
    def requires_run_length(self) -> bool:
        return self.schedule is not PushSchedule.CONSTANT

    def push_at(self, progress: float) -> float:
        """λ at this share of the run."""
        match self.schedule:
            case PushSchedule.CONSTANT:
                return self.push
            case PushSchedule.INCREASING:
                return self.push * progress
            case PushSchedule.DECREASING:
                return self.push * (1.0 - progress)

    def merge(self, merge_input: MergeInput) -> Merge | None:
        if merge_input.sent is None or not merge_input.fully_included:
            return None
        back = merge_input.new_anchor  # m̄ − y, once y is subtracted
        back -= merge_input.anchor + merge_input.sent  # exactly 0 if all workers are in one place
        r = float(np.linalg.norm(back)) / math.sqrt(merge_input.fraction)
        force = self.alpha - self.push_at(merge_input.progress) / max(r, EPSILON)
        back *= np.float32(force)
        return Merge(back, distance=abs(1.0 - force) * r)
