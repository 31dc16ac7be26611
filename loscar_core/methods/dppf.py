"""DPPF (arXiv 2507.20424): workers are pulled towards their average and pushed away from it.

With blocking rounds, a worker at x and the average x_A follow the paper's equation 5:

    x ← x + (x_A − x)(α − λ / max(r, ε)),   r = ‖x − x_A‖

Without gradients, r ← (1 − α) r + λ. For 0 < α ≤ 1 this converges to the valley width λ/α at any learning rate.

With overlapped rounds, let y be the worker's parameters when it contributed, m̄ the average of all y, and z the
worker's current parameters. The forces are evaluated at y, and later steps are kept, as in LOSCAR-SGD's delay
correction:

    z ← z + g (m̄ − y),   g = α − λ / max(r, ε),   r = ‖y − m̄‖

Only one round is in flight at a time, so r follows the same recursion and has the same fixed point for any delay.

Overlapped and sparse rounds extend the paper. In a sparse round, the forces act on the K selected coordinates S out
of d, and r is estimated as ‖(y − m̄)_S‖ √(d/K).

A worker whose contribution is not fully included does not move. Buffers are averaged, never pushed. The run saves the
average.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np

from loscar_core.backports import StrEnum
from loscar_core.compression.dtypes import WireDtype
from loscar_core.errors import ConfigError
from loscar_core.methods.base import Merge, MergeInput, Method

EPSILON = 1e-12
"""Below this distance the direction of the push is undefined."""
MAX_VALLEY_WIDTH = 1e6
"""Upper limit of λ/α, the distance from the average at which the workers settle."""


class PushStrengthSchedule(StrEnum):
    """How the force λ that pushes workers from their average changes with the completed fraction s of the run."""

    CONSTANT = "constant"
    INCREASING = "increasing"
    """The push is λ (1 − cos πs) / 2, which appendix C.2 of the paper recommends."""
    DECREASING = "decreasing"
    """The push is λ (1 + cos πs) / 2."""


@dataclass(frozen=True)
class Dppf(Method, built_in_name="dppf"):
    """Distributed pull-push force: keeps the workers at a fixed distance from their average.

    The defaults of α and λ are the paper's for ResNet-18.

    Attributes:
        alpha: Strength α of the pull, in (0, 1].
        push: Strength λ ≥ 0 of the push, as a distance between models. Workers settle at λ/α from their average.
        schedule: Schedule of the push. Schedules other than `constant` need a run with a known end.

    Raises:
        ConfigError: If `alpha` or `push` is out of range, so that the workers would drift apart.
    """

    defaults = {"density": 1.0, "wire_dtype": WireDtype.FLOAT32}
    ignores_catch_up = True
    requires_shared_selection = (
        "takes the distance from the average from a round's coordinates: they must not be the largest ones"
    )
    option_aliases = {"lambda": "push"}

    alpha: float = 0.1
    push: float = 0.5
    schedule: PushStrengthSchedule = PushStrengthSchedule.CONSTANT

    def __post_init__(self) -> None:
        if not 0 < self.alpha <= 1:
            raise ConfigError(
                f"method dppf: alpha must be in (0, 1], got {self.alpha:g}: the workers would not keep together"
            )
        if not (math.isfinite(self.push) and self.push >= 0):
            raise ConfigError(f"method dppf: lambda must be at least 0, got {self.push:g}")
        if self.push / self.alpha > MAX_VALLEY_WIDTH:
            raise ConfigError(
                f"method dppf: lambda/alpha = {self.push / self.alpha:g}, the distance at which the workers are held, "
                f"diverges: use at most {MAX_VALLEY_WIDTH:g}"
            )

    @property
    def requires_run_length(self) -> bool:
        return self.schedule is not PushStrengthSchedule.CONSTANT

    def push_strength_at(self, progress: float) -> float:
        """Return the force λ that pushes workers apart when the fraction `progress` of the run is complete."""
        match self.schedule:
            case PushStrengthSchedule.CONSTANT:
                return self.push
            case PushStrengthSchedule.INCREASING:
                return self.push * (1 - math.cos(math.pi * progress)) / 2
            case PushStrengthSchedule.DECREASING:
                return self.push * (1 + math.cos(math.pi * progress)) / 2

    def merge(self, merge_input: MergeInput) -> Merge | None:
        if merge_input.sent is None or not merge_input.fully_included:
            return None
        to_average = merge_input.new_replica  # Becomes m̄ − y in the next line.
        to_average -= merge_input.replica + merge_input.sent  # Exactly 0 if all workers have equal parameters.
        distance = float(np.linalg.norm(to_average)) / math.sqrt(merge_input.fraction)
        force = self.alpha - self.push_strength_at(merge_input.progress) / max(distance, EPSILON)
        to_average *= np.float32(force)
        return Merge(to_average, distance=abs(1.0 - force) * distance)
