"""The merges of LOSCAR-SGD (arXiv 2605.20866): how a worker applies an aggregate that is several steps old.

On the round's coordinates, let z be the worker's current parameters and y its parameters when it contributed. Let a and
a_new be the global model before and after the round, and δ̂ the quantized update y − a that the worker sent.

    delay-corrected   z ← z + ((a_new − a) − δ̂)    the paper's m̄ + (z − y), which keeps the overlap steps
    overwrite         z ← a_new                    the naive merge, for comparison

Because δ̂ is the value after quantization, the quantization error stays in z − a_new and is sent in a later round.

Every merge has the form z ← keep · z + values. The I/O thread computes `values` when the aggregate arrives, so the
training thread only has to copy one array to the model's device and add it.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from loscar_core.backports import StrEnum
from loscar_core.compression.codecs import Floats


@dataclass(frozen=True, slots=True)
class Merge:
    """The change that a round makes to a worker's parameters z: `z ← keep * z + values`, on the selected coordinates.

    The delay-corrected merge of LOSCAR-SGD (arXiv 2605.20866) is `Merge(new_replica - replica - sent)`. Overwriting the
    parameters with the average is `Merge(new_replica, keep=0.0)`.

    Args:
        values: Values to add, float32 of shape (K,), like the arrays of the `MergeInput`.
        keep: Factor for the current parameters. 1 keeps the steps taken while the round was in flight; 0 discards them.
        distance: Estimated Euclidean distance between this worker and the average after the merge, over the whole
            model. It is only reported, and is meant for methods that keep the workers apart.

    Example:
        >>> import numpy as np
        >>> from loscar.methods import Merge
        >>> Merge(np.float32([1, 2]), keep=0.5)(np.float32([4, 4])).tolist()
        [3.0, 4.0]
    """

    values: Floats
    keep: float = 1.0
    distance: float | None = None

    def __call__(self, live: Floats) -> Floats:
        """Return `keep * live + values` as a new array.

        Args:
            live: The worker's current parameters on the selected coordinates, float32 of shape (K,).

        Raises:
            ValueError: If the shapes of `live` and `values` cannot be broadcast together.
        """
        merged: Floats = live * np.float32(self.keep) + self.values
        return merged


class MergeKind(StrEnum):
    """How a worker applies a late average: keeping the steps that it has taken since, or overwriting them."""

    DELAY_CORRECTED = "delay-corrected"
    OVERWRITE = "overwrite"


def rejoin_projection_factor(progress_dot_gain: float, gain_dot_gain: float) -> float:
    """Return the factor β with which a worker rejoins after an absence, in x = c + u − βg.

    Here c is the current global model, u is the worker's unsent local change, and g is the change of the global model
    during the absence. β = clip(⟨u, g⟩ / ⟨g, g⟩, 0, 1) removes the progress that the other workers have made too. After
    a long absence, u and g point in nearly the same direction, so x = c + u would overshoot.

    Args:
        progress_dot_gain: ⟨u, g⟩.
        gain_dot_gain: ⟨g, g⟩.
    """
    if not gain_dot_gain > 0:  # Also true for NaN.
        return 0.0
    return min(1.0, max(0.0, progress_dot_gain / gain_dot_gain))


def merge(kind: MergeKind, replica: Floats, new_replica: Floats, sent: Floats | None) -> Merge:
    """Return the delay-corrected or the overwriting merge for one round. All arrays are float32 of shape (K,).

    Args:
        replica: The global model before the round.
        new_replica: The global model after the round. Its memory is reused for the result.
        sent: This worker's contribution, with zeros where the aggregate does not contain it; None if it contains none.
    """
    if kind is MergeKind.OVERWRITE:
        return Merge(new_replica, keep=0.0)
    change = np.subtract(new_replica, replica, out=new_replica)
    if sent is not None:
        change -= sent
    return Merge(change)
