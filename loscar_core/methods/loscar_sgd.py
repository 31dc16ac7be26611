"""LOSCAR-SGD (arXiv 2605.20866), the default training method."""

from __future__ import annotations

from dataclasses import dataclass, field

from loscar_core.methods.base import MergeInput, Method
from loscar_core.methods.merge import Merge, MergeKind, merge


@dataclass(frozen=True)
class LoscarSgd(Method):
    """Sparse Local SGD that trains while rounds are in flight. `kind` selects how the late aggregate is merged."""

    name = "loscar"

    kind: MergeKind = field(default=MergeKind.DELAY_CORRECTED, metadata={"option": False})

    def merge(self, merge_input: MergeInput) -> Merge:
        return merge(self.kind, merge_input.replica, merge_input.new_replica, merge_input.sent)
