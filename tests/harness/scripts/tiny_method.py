"""A custom method for tests."""

from dataclasses import dataclass

from loscar.methods import Merge, MergeInput, Method


@dataclass(frozen=True)
class Still(Method):
    """A method that never merges, so workers do not learn from each other."""

    def merge(self, merge_input: MergeInput) -> Merge | None:
        return None
