"""Merges of related published methods, as baselines.

They do with an average what their papers do, on this project's rounds. They have no outer optimizers and no gradient
compression.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from loscar_core.errors import ConfigError
from loscar_core.methods.base import MergeInput, Method, frozen_dict
from loscar_core.methods.merge import Merge, MergeKind, merge
from loscar_core.selection.selectors import SelectionKind


@dataclass(frozen=True)
class LocalSgd(Method):
    """All workers stop, average all coordinates, and continue from the average."""

    name = "local-sgd"
    summary = "blocking Local SGD: all coordinates are averaged while everybody waits"
    source = "Local SGD, arXiv 1805.09767"
    fixed = frozen_dict(overlap_steps=0)
    defaults = frozen_dict(density=1.0)

    def merge(self, merge_input: MergeInput) -> Merge:
        # No steps are in flight: the corrected merge is the average, plus what quantisation left out.
        return merge(MergeKind.DELAY_CORRECTED, merge_input.anchor, merge_input.new_anchor, merge_input.sent)


@dataclass(frozen=True)
class Cocod(Method):
    """All coordinates, sent at the start of each period and corrected for the steps of that period."""

    name = "cocod"
    summary = "CoCoD-SGD: dense averages, sent right after each merge, with the steps in flight kept"
    source = "CoCoD-SGD, arXiv 1906.12043"
    fixed = frozen_dict(local_steps=0, selection=SelectionKind.ALL)
    defaults = frozen_dict(density=1.0)

    def merge(self, merge_input: MergeInput) -> Merge:
        return merge(MergeKind.DELAY_CORRECTED, merge_input.anchor, merge_input.new_anchor, merge_input.sent)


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
    fixed = frozen_dict(local_steps=0, selection=SelectionKind.ALL)
    defaults = frozen_dict(density=1.0)
    ignores_catch_up = True

    alpha: float = 0.6

    def __post_init__(self) -> None:
        if not 0 < self.alpha <= 1:
            raise ConfigError(f"method overlap-local-sgd: alpha={self.alpha:g} is outside (0, 1]")

    def merge(self, merge_input: MergeInput) -> Merge:
        # Also when this worker is not in the average.
        return Merge(merge_input.new_anchor * np.float32(self.alpha), keep=1.0 - self.alpha)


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
    ignores_catch_up = True

    keep: float = 0.5

    def __post_init__(self) -> None:
        if not 0 <= self.keep < 1:
            raise ConfigError(f"method blend: keep={self.keep:g} is outside [0, 1): nothing would ever be averaged")

    def merge(self, merge_input: MergeInput) -> Merge:
        # Also when this worker is not in the average.
        return Merge(merge_input.new_anchor * np.float32(1.0 - self.keep), self.keep)


@dataclass(frozen=True)
class Sparta(Method):
    """A few coordinates after every step, overwritten with their average."""

    name = "sparta"
    summary = "as SPARTA: after every step a few random coordinates are overwritten with their average"
    source = "SPARTA, EXO Labs 2025"
    fixed = frozen_dict(local_steps=1)
    defaults = frozen_dict(density=0.005, selection=SelectionKind.RANDOM, overlap_steps=0)
    requires_shared_selection = "overwrites the same coordinates in all workers"

    def merge(self, merge_input: MergeInput) -> Merge:
        return Merge(merge_input.new_anchor, keep=0.0)
