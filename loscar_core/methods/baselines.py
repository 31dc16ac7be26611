"""The merges of related published methods, as baselines.

Each method treats an average as its paper does, but runs on LOSCAR's rounds. The papers' outer optimizers and gradient
compression are not implemented.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from loscar_core.errors import ConfigError
from loscar_core.methods.base import Merge, MergeInput, Method
from loscar_core.methods.loscar_sgd import MergeKind, merge


@dataclass(frozen=True)
class LocalSgd(Method, built_in_name="local-sgd"):
    """Local SGD (arXiv 1805.09767): all workers stop, average all coordinates, and continue from the average."""

    fixed = {"overlap_steps": 0}
    defaults = {"density": 1.0}

    def merge(self, merge_input: MergeInput) -> Merge:
        # No steps are in flight, so this yields the average plus the worker's quantization error.
        return merge(MergeKind.DELAY_CORRECTED, merge_input.replica, merge_input.new_replica, merge_input.sent)


@dataclass(frozen=True)
class Blend(Method, built_in_name="blend"):
    """Streaming DiLoCo's merge (arXiv 2501.18512): blends the late average of some weights with the current values.

    Attributes:
        keep: Weight of the current parameters, in [0, 1); 0 overwrites them.

    Raises:
        ConfigError: If `keep` is out of range.
    """

    ignores_catch_up = True
    requires_shared_selection = "would discard a part of the changes that have not been sent yet"

    keep: float = 0.5

    def __post_init__(self) -> None:
        if not 0 <= self.keep < 1:
            raise ConfigError(
                f"method blend: keep must be in [0, 1), got {self.keep:g}: nothing would ever be averaged"
            )

    def merge(self, merge_input: MergeInput) -> Merge:
        # This applies even if the average does not contain this worker's contribution.
        return Merge(merge_input.new_replica * np.float32(1.0 - self.keep), self.keep)
