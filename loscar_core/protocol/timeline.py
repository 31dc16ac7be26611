"""Encodes the spans of a worker's timeline, which the dashboard draws.

A span is a little-endian 64-bit integer. From the lowest bit, it holds the activity (3 bits), the duration (24 bits)
and the run time at its end (37 bits), both in units of 0.1 ms. Every bit pattern can be decoded, so the server checks
only the length of a timeline, and stores it as it arrives.
"""

from __future__ import annotations

from enum import IntEnum

SPAN_BYTES = 8
MAX_TIMELINE_SPANS = 128
"""Most spans in a heartbeat, and in what the server keeps of a worker."""
MAX_TIMELINE_BYTES = MAX_TIMELINE_SPANS * SPAN_BYTES
TIMELINE_PERIOD_S = 5.0
"""Workers record the beginning of each such period of the run time, so that their spans cover the same moments."""

_UNITS_PER_S = 10_000
_MAX_DURATION = (1 << 24) - 1  # 28 minutes.
_MAX_END = (1 << 37) - 1  # 159 days.


class Activity(IntEnum):
    """What a span shows. The training thread is always in one of the first four, which `IN_FLIGHT` overlaps."""

    COMPUTING = 0
    SKIPPING = 1
    SYNCHRONIZING = 2
    WAITING = 3
    IN_FLIGHT = 4


def encode_span(activity: Activity, start_s: float, end_s: float) -> bytes:
    """Encode the span between two run times, clipped to what the format can hold."""
    end = min(max(0, round(end_s * _UNITS_PER_S)), _MAX_END)
    duration = min(max(0, end - round(start_s * _UNITS_PER_S)), _MAX_DURATION)
    return (end << 27 | duration << 3 | activity).to_bytes(SPAN_BYTES, "little")


def decode_spans(timeline: bytes) -> list[tuple[int, float, float]]:
    """Return the number of each span's activity, which may be unknown, and its start and end in seconds of run time."""
    spans = []
    for offset in range(0, len(timeline), SPAN_BYTES):
        bits = int.from_bytes(timeline[offset : offset + SPAN_BYTES], "little")
        end = bits >> 27
        start = end - (bits >> 3 & _MAX_DURATION)
        spans.append((bits & 7, start / _UNITS_PER_S, end / _UNITS_PER_S))
    return spans
