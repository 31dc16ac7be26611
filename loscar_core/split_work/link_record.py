"""What the server knows about the link of a worker in a run that splits work. `link_verdict` makes the decisions."""

from __future__ import annotations

import math
from dataclasses import dataclass
from enum import Enum, auto

from loscar_core.compression.dtypes import WireDtype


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


@dataclass(frozen=True, slots=True)
class ThinLink:
    """The verdict that a link suits only asynchronous rounds with top-k messages.

    Attributes:
        has_initial_model: Whether the worker begins from its own copy of the run's initial model, without a download.
        catch_up_dtype: The dtype in which it first receives what the run has learned; None if that is too little.
    """

    has_initial_model: bool = False
    catch_up_dtype: WireDtype | None = None


class Admission(Enum):
    """The verdict on a link."""

    WAITING = auto()
    """The worker may not join."""
    ADMITTED = auto()
    """The worker may join, and gets work."""
    DRAINING = auto()
    """The link has become too slow. The worker gets no work, and stays a member until its updates have arrived."""
    DISMISSED = auto()
    """The worker has drained, and may not join until its link has become faster."""


@dataclass(slots=True)
class LinkRecord:
    """The link of one worker process, which outlives its streams.

    Attributes:
        vector_checksum: Checksum of the model with which the worker has first asked to join.
        speed: The worker's measurement on which the verdict rests, or None if it has sent none.
        asked_s: Server time at which the worker last asked for the verdict with a measurement, or None.
        obstacle: The warning that says why the worker gets no work; empty if there is none.
        thin_link: How an admitted worker takes part if its link is too slow for dense rounds, and otherwise None.
    """

    name: str
    vector_checksum: int
    admission: Admission
    speed: LinkSpeed | None = None
    asked_s: float | None = None
    obstacle: str = ""
    thin_link: ThinLink | None = None
