"""The merges of related published methods, as baselines.

Each method treats an average as its paper does, but runs on LOSCAR's rounds. The papers' outer optimizers and gradient
compression are not implemented.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from loscar_core.errors import ConfigError
from loscar_core.methods.base import MergeInput, Method
from loscar_core.methods.merge import Merge, MergeKind, merge
from loscar_core.selection.selectors import SelectionKind


@dataclass(frozen=True)
class LocalSgd(Method):
    """All workers stop, average all coordinates, and continue from the average."""

    name = "local-sgd"
    summary = "blocking Local SGD: all coordinates are averaged while everybody waits"
    source = "Local SGD, arXiv 1805.09767"
    fixed = {"overlap_steps": 0}
    defaults = {"density": 1.0}

    def merge(self, merge_input: MergeInput) -> Merge:
        # No steps are in flight, so this yields the average plus the worker's quantization error.
        return merge(MergeKind.DELAY_CORRECTED, merge_input.anchor, merge_input.new_anchor, merge_input.sent)


@dataclass(frozen=True)
class Cocod(Method):
    """CoCoD-SGD: all coordinates are sent at the start of each period, and the period's steps are kept in the merge."""

    name = "cocod"
    summary = "CoCoD-SGD: dense averages, sent right after each merge, with the steps in flight kept"
    source = "CoCoD-SGD, arXiv 1906.12043"
    fixed = {"local_steps": 0, "selection": SelectionKind.ALL}
    defaults = {"density": 1.0}

    def merge(self, merge_input: MergeInput) -> Merge:
        return merge(MergeKind.DELAY_CORRECTED, merge_input.anchor, merge_input.new_anchor, merge_input.sent)


@dataclass(frozen=True)
class OverlapLocalSgd(Method):
    """Overlap-Local-SGD: each worker is pulled towards the average of one period ago.

    Attributes:
        alpha: Strength of the pull, in (0, 1].

    Raises:
        ConfigError: If `alpha` is out of range.
    """

    name = "overlap-local-sgd"
    summary = "Overlap-Local-SGD: pulled back to the average of one period ago"
    source = "Overlap-Local-SGD, arXiv 2002.09539, without the anchor's momentum"
    fixed = {"local_steps": 0, "selection": SelectionKind.ALL}
    defaults = {"density": 1.0}
    ignores_catch_up = True

    alpha: float = 0.6

    def __post_init__(self) -> None:
        if not 0 < self.alpha <= 1:
            raise ConfigError(f"method overlap-local-sgd: alpha must be in (0, 1], got {self.alpha:g}")

    def merge(self, merge_input: MergeInput) -> Merge:
        # This applies even if the average does not contain this worker's contribution.
        return Merge(merge_input.new_anchor * np.float32(self.alpha), keep=1.0 - self.alpha)


@dataclass(frozen=True)
class Blend(Method):
    """The merge of Streaming DiLoCo: the late average of a fragment is blended with the current parameters.

    Attributes:
        keep: Weight of the current parameters, in [0, 1); 0 overwrites them.

    Raises:
        ConfigError: If `keep` is out of range.
    """

    name = "blend"
    summary = "as Streaming DiLoCo merges: a late average of a fragment is blended with the live values"
    source = "Streaming DiLoCo, arXiv 2501.18512, without its outer optimizer"
    ignores_catch_up = True

    keep: float = 0.5

    def __post_init__(self) -> None:
        if not 0 <= self.keep < 1:
            raise ConfigError(
                f"method blend: keep must be in [0, 1), got {self.keep:g}: nothing would ever be averaged"
            )

    def merge(self, merge_input: MergeInput) -> Merge:
        # This applies even if the average does not contain this worker's contribution.
        return Merge(merge_input.new_anchor * np.float32(1.0 - self.keep), self.keep)


@dataclass(frozen=True)
class Sparta(Method):
    """SPARTA: after every step, a few random coordinates are overwritten with their average."""

    name = "sparta"
    summary = "as SPARTA: after every step a few random coordinates are overwritten with their average"
    source = "SPARTA, EXO Labs 2025"
    fixed = {"local_steps": 1}
    defaults = {"density": 0.005, "selection": SelectionKind.RANDOM, "overlap_steps": 0}
    requires_shared_selection = "overwrites the same coordinates in all workers"

    def merge(self, merge_input: MergeInput) -> Merge:
        return Merge(merge_input.new_anchor, keep=0.0)
