"""A worker's record of a merged round: a line of its rounds log."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class RoundRecord:
    """One merged round, as one worker saw it; times in seconds of run time.

    Attributes:
        round: its number.
        kind: its purpose.
        steps: all optimizer steps up to its merge.
        local_steps: steps from the previous merge to the snapshot (0 without a snapshot).
        overlap_steps: steps from the snapshot to the merge.
        snapshot_s: when the snapshot was taken, None without one.
        received_s: when the aggregate was ready to be merged.
        merged_s: when the merge was done.
        merge_s: how long the merge blocked the training thread.
        waited_s: how long the training thread waited for the service in this round; 0 for the final one.
        waits: (from, to) of each wait, also in the final round.
        included: whether the contribution is in the average.
        bytes_up, bytes_down: payload so far.
        distance: to the average just after the merge, for methods that keep workers apart (`dppf`); else None.
        shard: the shard whose round it was.
    """

    round: int
    kind: str
    steps: int
    local_steps: int
    overlap_steps: int
    snapshot_s: float | None
    received_s: float
    merged_s: float
    merge_s: float
    waited_s: float
    waits: tuple[tuple[float, float], ...]
    included: bool
    bytes_up: int
    bytes_down: int
    distance: float | None = None
    shard: int = 0
