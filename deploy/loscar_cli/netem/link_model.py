"""The timing model of an emulated link, which computes when bytes arrive."""

from __future__ import annotations

import math
import random
from collections.abc import Sequence
from dataclasses import dataclass

from loscar_cli.link_spec import OneWayLinkSpec
from loscar_core.split_work.ranges import merge_ranges
from loscar_proto.rpc.flow_control import MIN_WINDOW_BYTES, TARGET_QUEUE_DELAY_S

Window = tuple[float, float]

PACKET_BYTES = 1448

RETRANSMISSION_RTTS = 1.25
"""Delay of a lost packet: a round trip until later packets reveal the loss, plus the reordering window (RFC 8985)."""

MIN_TIMEOUT_S = 0.2
"""If no later packet reveals a loss, Linux waits for at least this time more than a round trip."""


class OneWayLinkModel:
    """The timing of one direction of a link. It takes the time as an argument, so it also works with a virtual clock.

    Args:
        outages: (start, end) of each outage, in seconds on the clock that is passed to `compute_arrival_time`.
        rtt_s: Round-trip time of the whole link, which determines how soon a lost packet is sent again.
    """

    def __init__(self, spec: OneWayLinkSpec, outages: Sequence[Window], rng: random.Random, rtt_s: float = 0.0) -> None:
        self._rtt_s = rtt_s
        self.spec = spec
        self._rng = rng
        self._outages = merge_ranges(outages)
        self._free_at_s = -math.inf

    def set_outages(self, outages: Sequence[Window]) -> None:
        """Replace the outages. Bytes that are already in flight keep their arrival times."""
        self._outages = merge_ranges(outages)

    def compute_arrival_time(self, now_s: float, num_bytes: int) -> float:
        """Queue `num_bytes` that are sent at `now_s`, and return the time at which the last byte arrives.

        Calls must be made in the order of sending. Zero bytes represent a packet without payload, which is queued and
        delayed by outages but uses no bandwidth. With jitter, a later call may return an earlier time, so a caller that
        needs ordered delivery must take the running maximum.
        """
        start_s = max(now_s, self._free_at_s)
        rate = self.spec.rate_bytes_per_s
        sent_s = self._transmission_end(start_s, num_bytes / (1 - self.spec.loss) / rate if rate is not None else 0.0)
        if num_bytes and rate is not None:
            self._free_at_s = sent_s
        arrival_s = sent_s + self.spec.sample_delay_s(self._rng) + self._sample_retransmission_s(num_bytes)
        for begin_s, end_s in self._outages:
            if begin_s <= arrival_s < end_s:
                return end_s
        return arrival_s

    def count_queue_beyond_window(self, now_s: float) -> float:
        """Return the seconds that the queued bytes need at `now_s`, without those that a real send window holds."""
        wait_s = max(TARGET_QUEUE_DELAY_S, MIN_WINDOW_BYTES / (self.spec.rate_bytes_per_s or math.inf))
        return max(0.0, self._free_at_s - self._transmission_end(now_s, wait_s))

    def _sample_retransmission_s(self, num_bytes: int) -> float:
        """Draw the time by which lost packets delay a chunk. TCP delivers in order, so later chunks wait as well."""
        if not self.spec.loss:
            return 0.0
        # The unluckiest of n packets is lost fewer than k times in a row with the probability (1 - loss^k)^n.
        num_packets = max(1, math.ceil(num_bytes / PACKET_BYTES))
        num_losses = int(math.log(max(1e-12, 1 - self._rng.random() ** (1 / num_packets)), self.spec.loss))
        is_last_packet = num_bytes < PACKET_BYTES
        return num_losses * (self._rtt_s + MIN_TIMEOUT_S if is_last_packet else RETRANSMISSION_RTTS * self._rtt_s)

    def _transmission_end(self, start_s: float, duration_s: float) -> float:
        """Return the end time of a transmission that starts at `start_s` and pauses during outages."""
        end_s = start_s + duration_s
        for outage_begin_s, outage_end_s in self._outages:
            if outage_begin_s > end_s:
                break
            if outage_end_s > start_s:
                end_s += outage_end_s - max(outage_begin_s, start_s)
        return end_s


@dataclass(eq=False)
class OrderedChannel:
    """One direction of a connection. Like TCP, it delivers messages in order even if the link has jitter.

    Attributes:
        bytes_sent: Total size of the messages so far, including framing.
        last_arrival_s: Time at which the latest message arrives.
    """

    model: OneWayLinkModel
    bytes_sent: int = 0
    last_arrival_s: float = 0.0
    _last_urgent_s: float = 0.0

    def send(self, now: float, num_bytes: int) -> float:
        """Account for a message of `num_bytes` that is sent at `now`, and return its arrival time."""
        self.bytes_sent += num_bytes
        self.last_arrival_s = max(self.last_arrival_s, self.model.compute_arrival_time(now, num_bytes))
        return self.last_arrival_s

    def send_urgent(self, now: float, num_bytes: int) -> float:
        """Like `send`, but the message passes the queued bytes that a real sender would still hold back."""
        saved_s = self.model.count_queue_beyond_window(now)
        self._last_urgent_s = max(self._last_urgent_s, self.send(now, num_bytes) - saved_s)
        return self._last_urgent_s
