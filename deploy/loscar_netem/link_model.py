"""The model of an emulated link: computes when bytes arrive."""

from __future__ import annotations

import math
import random
from collections.abc import Sequence

from loscar_netem.link_spec import DirectionSpec

Window = tuple[float, float]


class DirectionModel:
    """One direction of a link. The time is an argument, so it works with virtual clocks too.

    `outages` are (start, end) in seconds on the clock of `transit`.
    """

    def __init__(self, spec: DirectionSpec, outages: Sequence[Window], rng: random.Random) -> None:
        self.spec = spec
        self._rng = rng
        self._outages = _merged(outages)
        self._free_at_s = -math.inf

    def set_outages(self, outages: Sequence[Window]) -> None:
        """Replace the outages. Bytes that are already travelling keep their arrival times."""
        self._outages = _merged(outages)

    def transit(self, now_s: float, n_bytes: int) -> float:
        """The time in seconds at which the last of `n_bytes` sent at `now_s` arrives at the other end.

        Call it in the order of sending. 0 bytes stand for a packet without payload: it is queued and delayed by
        outages, but takes no capacity. Jitter may give a later call an earlier arrival; to keep the order, use the
        maximum so far.
        """
        start_s = max(now_s, self._free_at_s)
        rate = self.spec.rate_bytes_per_s
        sent_s = self._transmitted(start_s, n_bytes / rate if rate is not None else 0.0)
        if n_bytes and rate is not None:
            self._free_at_s = sent_s
        arrival_s = sent_s + self.spec.sample_delay_s(self._rng)
        for begin_s, end_s in self._outages:
            if begin_s <= arrival_s < end_s:
                return end_s
        return arrival_s

    def _transmitted(self, start_s: float, duration_s: float) -> float:
        """The end of a transmission that begins at `start_s` and pauses during outages."""
        end_s = start_s + duration_s
        for outage_begin_s, outage_end_s in self._outages:
            if outage_begin_s > end_s:
                break
            if outage_end_s > start_s:
                end_s += outage_end_s - max(outage_begin_s, start_s)
        return end_s


def _merged(outages: Sequence[Window]) -> list[Window]:
    merged: list[Window] = []
    for begin_s, end_s in sorted(outages):
        if merged and begin_s <= merged[-1][1]:
            merged[-1] = (merged[-1][0], max(end_s, merged[-1][1]))
        else:
            merged.append((begin_s, end_s))
    return merged
