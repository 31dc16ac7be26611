"""Merges of related published methods, as baselines.

They do with an average what their papers do, on this project's rounds. They have no outer optimizers and no gradient
compression.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from loscar_core.errors import ConfigError
from loscar_core.methods.base import Arrival, Method, having
from loscar_core.methods.merge import Merge, MergeKind, merge
from loscar_core.selection.selectors import SelectionKind


@dataclass(frozen=True)
class LocalSgd(Method):
    """All workers stop, average all coordinates, and continue from the average."""

    name = "local-sgd"
    summary = "blocking Local SGD: all coordinates are averaged while everybody waits"
    source = "Local SGD, arXiv 1805.09767"
    fixed = having(overlap_steps=0)
    defaults = having(density=1.0)

    def merge(self, arrival: Arrival) -> Merge:
        # No steps are in flight: the corrected merge is the average, plus what quantisation left out.
        return merge(MergeKind.DELAY_CORRECTED, arrival.anchor, arrival.new_anchor, arrival.sent)


@dataclass(frozen=True)
class Cocod(Method):
    """All coordinates, sent at the start of each period and corrected for the steps of that period."""

    name = "cocod"
    summary = "CoCoD-SGD: dense averages, sent right after each merge, with the steps in flight kept"
    source = "CoCoD-SGD, arXiv 1906.12043"
    fixed = having(local_steps=0, selection=SelectionKind.ALL)
    defaults = having(density=1.0)

    def merge(self, arrival: Arrival) -> Merge:
        return merge(MergeKind.DELAY_CORRECTED, arrival.anchor, arrival.new_anchor, arrival.sent)


@dataclass(frozen=True)
class OverlapLocalSgd(Method):
    """Workers are pulled back to an anchor that is one period old.

    Attributes:
        alpha: the pull, in (0, 1].

    Raises:
        ConfigError: a pull outside of that.
    """

    name = "overlap-local-sgd"
    summary = "Overlap-Local-SGD: pulled back to the average of one period ago"
    source = "Overlap-Local-SGD, arXiv 2002.09539, without the anchor's momentum"
    fixed = having(local_steps=0, selection=SelectionKind.ALL)
    defaults = having(density=1.0)
    stays = True

    alpha: float = 0.6

    def __post_init__(self) -> None:
        if not 0 < self.alpha <= 1:
            raise ConfigError(f"method overlap-local-sgd: alpha={self.alpha:g} is outside (0, 1]")

    def merge(self, arrival: Arrival) -> Merge:
        # Also when this worker is not in the average.
        return Merge(arrival.new_anchor * np.float32(self.alpha), keep=1.0 - self.alpha)


@dataclass(frozen=True)
class Blend(Method):
    """A fragment's late average is blended with the live values.

    Attributes:
        keep: the share of the live values, in [0, 1); 0 overwrites them.

    Raises:
        ConfigError: a share outside of that.
    """

    name = "blend"
    summary = "as Streaming DiLoCo merges: a late average of a fragment is blended with the live values"
    source = "Streaming DiLoCo, arXiv 2501.18512, without its outer optimizer"
    stays = True

    keep: float = 0.5

    def __post_init__(self) -> None:
        if not 0 <= self.keep < 1:
            raise ConfigError(f"method blend: keep={self.keep:g} is outside [0, 1): nothing would ever be averaged")

    def merge(self, arrival: Arrival) -> Merge:
        # Also when this worker is not in the average.
        return Merge(arrival.new_anchor * np.float32(1.0 - self.keep), self.keep)


@dataclass(frozen=True)
class Sparta(Method):
    """A few coordinates after every step, overwritten with their average."""

    name = "sparta"
    summary = "as SPARTA: after every step a few random coordinates are overwritten with their average"
    source = "SPARTA, EXO Labs 2025"
    fixed = having(local_steps=1)
    defaults = having(density=0.005, selection=SelectionKind.RANDOM, overlap_steps=0)
    in_common = "overwrites the same coordinates in all workers"

    def merge(self, arrival: Arrival) -> Merge:
        return Merge(arrival.new_anchor, keep=0.0)
