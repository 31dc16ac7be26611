"""Encodes and averages a model's buffers.

Buffers are tensors that no optimizer updates, such as running means, codebooks, position tables and masks. Their values
are averaged directly, not as differences. Most buffers never change: an unchanged bucket is sent without values, and in
other buckets NaN marks each unchanged value. A value that no worker changes is thus preserved exactly, even if
infinite.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain, pairwise

import numpy as np

from loscar_core.compression.codecs import Floats as Floats
from loscar_core.errors import DivergedError, MalformedMessageError, NonFiniteError
from loscar_core.protocol.model_layout import TensorSpec, tensor_offsets

MAX_MAGNITUDE = 1e30
"""Largest accepted magnitude of a contributed value. A sum of thousands of them still fits in float32."""

UNCHANGED_VALUE_MARKER = np.float32(np.nan)


def diff_buffers(values: Floats, previous: Floats) -> Floats | None:
    """Return the buffer values that a worker has changed, with NaN in place of the others; None if none changed.

    A value that is too large to average, such as infinity, counts as unchanged.

    Args:
        values: The buffers of the worker's model, as a flat float32 vector.
        previous: The buffers of the global model, with the same shape.

    Raises:
        NonFiniteError: If a value has become NaN.
    """
    changed = values.view(np.int32) != previous.view(np.int32)
    if not changed.any():
        return None
    new_nans = np.flatnonzero(changed & np.isnan(values) & ~np.isnan(previous))
    if new_nans.size:
        raise NonFiniteError(
            f"the model's buffers: {new_nans.size} of {values.size} are NaN, the first at {new_nans[0]}"
        )
    changed &= np.abs(values) <= MAX_MAGNITUDE
    return np.where(changed, values, UNCHANGED_VALUE_MARKER) if changed.any() else None


class RunningStatistics:
    """The positions of the normalization layers' statistics in the flat vector of the given buffers."""

    def __init__(self, buffers: Sequence[TensorSpec]) -> None:
        bounds = pairwise(tensor_offsets(buffers))
        spans = {spec.name: slice(*span) for spec, span in zip(buffers, bounds, strict=True)}
        prefixes = [name.removesuffix("running_var") for name in spans if name.endswith("running_var")]
        self._layers = [
            (spans[f"{prefix}running_mean"], spans[f"{prefix}running_var"])
            for prefix in prefixes
            if f"{prefix}running_mean" in spans
        ]

    def without_resets(self, values: Floats, previous: Floats) -> Floats:
        """Return a worker's buffers, with the global values `previous` for each layer that is reset.

        A mean of exactly 0 and a variance of exactly 1 show that the worker has computed no forward pass since its
        script reset the layer. Such values describe no data, and would distort the other workers' statistics.
        """
        reset = [(mean, var) for mean, var in self._layers if not values[mean].any() and (values[var] == 1).all()]
        if reset:
            values = values.copy()
        for span in chain.from_iterable(reset):
            values[span] = previous[span]
        return values


def to_bytes(values: Floats) -> bytes:
    """Encode values as little-endian float32. NaN and infinity are allowed."""
    return values.astype("<f4", copy=False).tobytes()


def from_bytes(payload: bytes | memoryview, count: int) -> Floats:
    """Return a read-only float32 view of a payload. Raise MalformedMessageError unless it has `count` values."""
    if len(payload) != 4 * count:
        raise MalformedMessageError(f"{count} buffer values take {4 * count} bytes, not {len(payload)}")
    return np.frombuffer(payload, "<f4").astype(np.float32, copy=False)


def validate_buffer_changes(values: Floats) -> None:
    """Raise DivergedError if a received buffer value is infinite or exceeds `MAX_MAGNITUDE`. NaN is allowed."""
    largest = np.nanmax(np.abs(values), initial=0.0)
    if not np.isfinite(largest):
        raise NonFiniteError("received buffers contain infinity")
    if largest > MAX_MAGNITUDE:
        raise DivergedError(f"buffer values beyond ±{MAX_MAGNITUDE:g}")


def average_buffers(
    changes: Sequence[Floats], weights: Sequence[float], total_weight: float, previous: Floats
) -> Floats:
    """Return the weighted mean of the workers' buffers, summed in the given order.

    Args:
        changes: Result of `diff_buffers` for each worker that has changed a value.
        weights: Positive weight of each entry of `changes`.
        total_weight: Sum of the weights of all workers, including those without changes, or 0 to leave those out.
        previous: The current values. Where a value is not finite, only the workers that report a number count.
    """
    total, changed_weight = np.zeros_like(previous), np.zeros_like(previous)
    for values, weight in zip(changes, weights, strict=True):
        is_new = ~np.isnan(values)
        np.add(total, np.float32(weight) * values, out=total, where=is_new)
        np.add(changed_weight, np.float32(weight), out=changed_weight, where=is_new)
    is_finite = np.abs(previous) <= MAX_MAGNITUDE
    unchanged_weight = np.where(is_finite, np.maximum(np.float32(total_weight) - changed_weight, 0), np.float32(0))
    total += unchanged_weight * np.where(is_finite, previous, np.float32(0))
    mean: Floats = previous.copy()
    np.divide(total, changed_weight + unchanged_weight, out=mean, where=changed_weight > 0)
    return mean
