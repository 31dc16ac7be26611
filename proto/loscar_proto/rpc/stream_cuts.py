"""Recognizes streams that end in the same way again and again, and names the setting that probably causes it."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median

from loscar_core.units import format_bytes

NUM_SIMILAR_CUTS = 3
NUM_SIMILAR_STALLS = 2
"""Numbers of consecutive streams that make a pattern. A stall takes a whole timeout, so fewer of them suffice."""

AGE_TOLERANCE = 1.1
SIZE_TOLERANCE = 1.5
"""Largest ratios between similar ages and sizes. Sizes are imprecise, because data is in flight at the cut."""

MIN_AGE_LIMIT_S = 0.9
MIN_SIZE_LIMIT_BYTES = 32 << 10
"""Smaller values are no plausible settings."""

AGE_ADVICE = (
    "a proxy probably limits the duration of a call (Traefik: respondingTimeouts.readTimeout=0; Envoy: `timeout: 0s` "
    "on the route)"
)
UPLOAD_ADVICE = "a proxy probably limits the size of a request (nginx: client_max_body_size 0)"
DOWNLOAD_ADVICE = "a proxy or a firewall probably limits the size of a response"
UPSTREAM_ADVICE = "a proxy gets no reply from the server"
MTU_ADVICE = (
    "the path probably drops large packets silently: lower the MTU of the tunnel or VPN, for example to 1280 for "
    "WireGuard"
)


@dataclass(frozen=True, slots=True)
class StreamCut:
    """A stream that reached its peer, and that neither side ended on purpose.

    Attributes:
        age_s: Seconds from the call to its end.
        sent_bytes: Total size of the messages that were passed to gRPC.
        acked_bytes: Total size of the messages that the peer confirmed.
        received_bytes: Total size of the messages that arrived.
        stalled: Whether the stream fell silent without progress, rather than broke.
    """

    age_s: float
    sent_bytes: int = 0
    acked_bytes: int = 0
    received_bytes: int = 0
    stalled: bool = False


class CutHistory(deque[StreamCut]):
    """The latest consecutive cuts of a client's streams."""

    def __init__(self) -> None:
        super().__init__(maxlen=NUM_SIMILAR_CUTS)

    def diagnose(self) -> str | None:
        """Return what the latest cuts have in common and what to change, or None if they show no pattern."""
        cuts = list(self)
        if sum(cut.stalled for cut in cuts[-NUM_SIMILAR_STALLS:]) == NUM_SIMILAR_STALLS:
            if not cuts[-1].received_bytes:
                return f"connections open, but nothing arrives. Either {UPSTREAM_ADVICE}, or {MTU_ADVICE}"
            return f"connections open, but large messages never arrive; {MTU_ADVICE}"
        if len(cuts) < NUM_SIMILAR_CUTS or any(cut.stalled for cut in cuts):
            return None
        # At a steady rate, a limit on the age looks like a limit on the size, so all matches are named.
        findings = []
        if age_s := _common_value([cut.age_s for cut in cuts], AGE_TOLERANCE, MIN_AGE_LIMIT_S):
            findings.append(f"after about {age_s:.0f} s, so {AGE_ADVICE}")
        acked = [cut.acked_bytes for cut in cuts]
        if _common_size(acked) or (all(acked) and _common_size([cut.sent_bytes for cut in cuts])):
            sent = int(median(cut.sent_bytes + cut.acked_bytes for cut in cuts) / 2)  # The limit is between the two.
            findings.append(f"after sending about {format_bytes(sent)}, so {UPLOAD_ADVICE}")
        elif not findings and (received := _common_size([cut.received_bytes for cut in cuts])):
            findings.append(f"after receiving about {format_bytes(received)}, so {DOWNLOAD_ADVICE}")
        return f"the last {len(cuts)} streams were cut {'; or '.join(findings)}" if findings else None


def _common_size(sizes: Sequence[int]) -> int:
    return int(_common_value(sizes, SIZE_TOLERANCE, MIN_SIZE_LIMIT_BYTES))


def _common_value(values: Sequence[float], tolerance: float, minimum: float) -> float:
    """Return the median of `values` if they are at least `minimum` and within a factor of `tolerance`, or else 0."""
    return median(values) if min(values) >= minimum and max(values) <= tolerance * min(values) else 0
