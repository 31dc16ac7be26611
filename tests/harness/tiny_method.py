"""A method of one's own, for tests."""

from dataclasses import dataclass

from loscar.methods import Merge, MergeInput, Method


@dataclass(frozen=True)
class Still(Method):
    """Workers learn nothing from each other."""

    def merge(self, merge_input: MergeInput) -> Merge | None:
        return None
