"""What a worker says of its model's statistics, and what the run makes of it.

Statistics are tensors that no optimizer moves: running means, codebooks, tables of positions, masks. They are averaged
as they are. Most of them never change, and those cost nothing: a part that is as it was travels without values, and
within other parts NaN stands for each value that is as it was. So what nobody changes stays as it is to the last bit,
whatever it is, infinity included.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from loscar_core.errors import DivergedError, MalformedMessageError, NonFiniteError

Floats = NDArray[np.float32]

MAX_MAGNITUDE = 1e30
"""Largest value of a contribution, so that sums of thousands stay far below float32's maximum."""

UNCHANGED = np.float32(np.nan)


def diff_buffers(values: Floats, previous: Floats) -> Floats | None:
    """What a worker has to say.

    Args:
        values: its model's, float32.
        previous: those of its anchor.

    Returns:
        The values that have changed, NaN in place of the others; None if there are none. A value that cannot be
        averaged, such as infinity, counts as unchanged.

    Raises:
        NonFiniteError: training has made NaN of a value.
    """
    if not values.size:
        return None
    changed = values.view(np.int32) != previous.view(np.int32)
    if not changed.any():
        return None
    lost = np.flatnonzero(changed & np.isnan(values) & ~np.isnan(previous))
    if lost.size:
        raise NonFiniteError(f"the model's statistics: {lost.size} of {values.size} are NaN, the first at {lost[0]}")
    changed &= np.abs(values) <= MAX_MAGNITUDE
    return np.where(changed, values, UNCHANGED) if changed.any() else None


def to_bytes(values: Floats) -> bytes:
    """Little-endian float32; NaN and infinity are allowed."""
    return values.astype("<f4", copy=False).tobytes()


def from_bytes(payload: bytes | memoryview) -> Floats:
    """The inverse; read-only. Raises MalformedMessageError for a fraction of a value."""
    if len(payload) % 4:
        raise MalformedMessageError(f"statistics of {len(payload)} bytes")
    return np.frombuffer(payload, "<f4").astype(np.float32, copy=False)


def validate_buffer_changes(values: Floats) -> None:
    """Check what a worker says. Raises DivergedError if a value is too large."""
    largest = np.nanmax(np.abs(values), initial=0.0)
    if not np.isfinite(largest):
        raise NonFiniteError("received statistics hold infinity")
    if largest > MAX_MAGNITUDE:
        raise DivergedError(f"statistics beyond ±{MAX_MAGNITUDE:g}")


def average_buffers(
    changes: Sequence[Floats], weights: Sequence[float], total_weight: float, previous: Floats
) -> Floats:
    """Return the weighted mean of the workers' buffers, summed in the given order.

    Args:
        changes: Result of `diff_buffers` for each worker that has changed a value.
        weights: Positive weight of each entry of `changes`.
        total_weight: Sum of the weights of all workers, including those without changes.
        previous: The current values. Where a value is not finite, only the workers that report a number count.
    """
    total, changed_weight = np.zeros_like(previous), np.zeros_like(previous)
    for values, weight in zip(changes, weights, strict=True):
        is_new = ~np.isnan(values)
        np.add(total, np.float32(weight) * values, out=total, where=is_new)
        np.add(changed_weight, np.float32(weight), out=changed_weight, where=is_new)
    is_finite = np.abs(previous) <= MAX_MAGNITUDE
    rest = np.where(is_finite, np.maximum(np.float32(total_weight) - changed_weight, 0), np.float32(0))
    total += rest * np.where(is_finite, previous, np.float32(0))
    mean: Floats = previous.copy()
    return np.divide(total, changed_weight + rest, out=mean, where=changed_weight > 0)
