"""Local SGD, as a baseline that runs on LOSCAR's rounds."""

from __future__ import annotations

from dataclasses import dataclass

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
