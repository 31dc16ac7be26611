"""Robust alternatives to the mean: the coordinate-wise median and trimmed mean.

Both lose progress: what they leave out is not in the global model, although its worker has subtracted it. They are off
by default.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import StrEnum

import numpy as np
from numpy.typing import NDArray

from loscar_core.errors import ConfigError

Floats = NDArray[np.float32]


class Aggregate(StrEnum):
    """How the contributions to a part are combined."""

    MEAN = "mean"
    MEDIAN = "median"
    TRIMMED = "trimmed"


def parse_aggregate(text: str) -> tuple[Aggregate, float]:
    """`mean`, `median` or `trimmed:F`, where the share F of the lowest and of the highest values is left out.

    Raises:
        ConfigError: something else, or F outside (0, 0.5).
    """
    name, separator, share = text.partition(":")
    try:
        kind = Aggregate(name)
        trim = float(share) if separator else 0.1
    except ValueError:
        raise ConfigError(f"aggregate {text!r} is not mean, median or trimmed:F") from None
    if (separator and kind is not Aggregate.TRIMMED) or not 0 < trim < 0.5:
        raise ConfigError(f"aggregate {text!r}: only trimmed takes a share, between 0 and 0.5")
    return kind, trim


def combine(kind: Aggregate, trim: float, contributions: Sequence[Floats]) -> Floats:
    """The coordinate-wise median or trimmed mean of some contributions, each of the same size; float32.

    Absent members have no vote, other than in the plain mean, where they count as zero. A trimmed mean leaves out
    ⌊n · trim⌋ values at each end, so none if n < 1/trim.
    """
    stacked = np.stack(contributions)
    if kind is Aggregate.MEDIAN:
        median: Floats = np.median(stacked, axis=0).astype(np.float32)
        return median
    cut = int(len(contributions) * trim + 1e-9)  # floating point gives 100 · 0.29 < 29
    stacked.sort(axis=0)
    kept = stacked[cut : len(contributions) - cut]
    mean: Floats = kept.mean(axis=0, dtype=np.float32)
    return mean
