"""The speed of a link between a worker and its server."""

from __future__ import annotations

import math
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class LinkSpeed:
    """A link's rates to and from the server in bytes per second, and its round-trip time."""

    upload_rate: float
    download_rate: float
    rtt_s: float

    def limited_to(self, max_rate: float | None) -> LinkSpeed:
        """Return the speed under a bandwidth limit in bytes per second. None and 0 mean no limit."""
        max_rate = max_rate or math.inf
        return LinkSpeed(min(self.upload_rate, max_rate), min(self.download_rate, max_rate), self.rtt_s)

    @property
    def rate(self) -> float:
        """The rate of the slower direction. A round's buckets travel in both directions at the same time."""
        return min(self.upload_rate, self.download_rate)
