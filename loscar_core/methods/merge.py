"""The merges: how a worker applies an average that is several steps old.

Let y be the worker's values on the selection S when it took the snapshot, z its values now, δ̂ = what it sent of y − a,
a the anchor that y was compared with, and Δ̂ the average that came back, so that the new anchor is a_new = a + Δ̂:

    delay-corrected   z ← z + ((a_new − a) − δ̂)         the paper's m̄ + (z − y) (arXiv 2605.20866), since m̄ = a_new and
                                                       y = a + δ; keeps the steps taken in flight
    overwrite         z ← a_new                         the naive merge, kept to compare with

δ̂ is the decoded value that was sent. So what quantisation left out stays in z − a_new and goes out later. A worker that
is not in the answer passes sent=None and subtracts nothing.

Every merge here has the form z ← k z + v. The loop computes v when the average arrives; the training thread needs
nothing else, and the model's device gets one array.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

import numpy as np

from loscar_core.compression.codecs import Floats


@dataclass(frozen=True, slots=True)
class Merge:
    """z ← keep · z + values, on a round's coordinates.

    Attributes:
        values: K float32.
        keep: 1 keeps the steps taken in flight, 0 overwrites them.
        distance: ‖x − x_A‖ over all coordinates just after the merge, for methods that keep workers apart; else None.
    """

    values: Floats
    keep: float = 1.0
    distance: float | None = None

    def __call__(self, live: Floats) -> Floats:
        """The live values after the merge, K float32."""
        return live * np.float32(self.keep) + self.values


class MergeKind(StrEnum):
    """The merges by their names on the command line."""

    DELAY_CORRECTED = "delay-corrected"
    OVERWRITE = "overwrite"


def projection(progress_dot_gain: float, gain_dot_gain: float) -> float:
    """β of x = c + u − β(c − a), with u = x − a the worker's progress and g = c − a what the run gained meanwhile.

    β = clip(⟨u, g⟩ / ⟨g, g⟩, 0, 1), so that progress that the others made too is not added twice. After a long absence
    u and g have nearly the same direction, and x = c + u would overshoot.
    """
    if not gain_dot_gain > 0:
        return 0.0
    return min(1.0, max(0.0, progress_dot_gain / gain_dot_gain))


def merge(kind: MergeKind, anchor: Floats, new_anchor: Floats, sent: Floats | None) -> Merge:
    """What a round does to a worker's values on its selection.

    Args:
        kind: which merge.
        anchor: a, the anchor before the round; K float32.
        new_anchor: a_new, the anchor after it; K float32. Its memory is used for the result.
        sent: δ̂, what this worker contributed to the round's sum (zero where it is not in it), or None.
    """
    if kind is MergeKind.OVERWRITE:
        return Merge(new_anchor, keep=0.0)
    change = np.subtract(new_anchor, anchor, out=new_anchor)
    if sent is not None:
        change -= sent
    return Merge(change)
