"""A method of one's own, for tests."""

from dataclasses import dataclass

from loscar_core.methods import Arrival, Merge, Method


@dataclass(frozen=True)
class Still(Method):
    """Workers learn nothing from each other."""

    def merge(self, arrival: Arrival) -> Merge | None:
        return None
