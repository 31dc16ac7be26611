"""Finds the values with the largest magnitudes."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from loscar_core.errors import ConfigError, NonFiniteError


def top_k(values: NDArray[np.float32], count: int) -> NDArray[np.int64]:
    """Return the positions of the `count` largest magnitudes in a 1-D array, in ascending order.

    Ties are broken in favor of lower positions.

    Raises:
        ConfigError: If `count` is not in [1, len(values)].
        NonFiniteError: If a value is NaN or infinite.
    """
    if not 1 <= count <= values.size:
        raise ConfigError(f"top-k count {count} is not in [1, {values.size}]")
    if not np.isfinite(values).all():
        raise NonFiniteError("NaN or infinity among the values of a top-k selection")
    # Most values are often zero, and partitioning is ten times slower if these come first than if they come last.
    keys = -np.abs(values)
    # `np.argpartition` would break ties arbitrarily, so partition only to find the threshold.
    threshold = np.partition(keys, count - 1)[count - 1]
    selected = keys < threshold
    num_ties = count - np.count_nonzero(selected)
    selected[np.flatnonzero(keys == threshold)[:num_ties]] = True
    return np.flatnonzero(selected)
