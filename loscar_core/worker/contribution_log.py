"""Tracks a worker's contribution in flight, until the worker knows how much of it counts as included.

A worker's progress is its local model minus its replica. A contribution stays part of that progress while it is in
flight, and is resent unchanged. Its included buckets are then subtracted, and a later round sends the others again.

Only the server that has received a contribution knows whether it was included. After a restart, the contribution
therefore counts as included. It may thus be lost, but no state of the run can ever include it twice.
"""

from __future__ import annotations

from dataclasses import dataclass

from loscar_core.compression.encoded_vector import EncodedVector
from loscar_core.protocol.buckets import Bucket
from loscar_core.protocol.global_model_replica import Floats
from loscar_core.protocol.messages import CatchUp, Contribution
from loscar_core.protocol.round_plan import RoundPlan
from loscar_core.selection.selectors import Indexer, indexer_size

ALL_BUCKETS = -1
"""The bit mask that has every bucket of any round."""


@dataclass(slots=True)
class ContributionRecord:
    """An update that this worker has sent for a round.

    Attributes:
        plan: Plan of the round that it was made for.
        indexer: Its K coordinates, as int64 indices or a slice.
        buckets: The round's buckets, as ranges of positions in `indexer`.
        messages: The encoded messages. They are the only copy of its values.
        server_id: ID of the server process that it was made for.
        included_mask: Bit mask of the buckets that count as included. A bit is never cleared.
        turn_buckets: The only buckets of parameters that it covers; empty if it covers all.
    """

    plan: RoundPlan
    indexer: Indexer
    buckets: tuple[Bucket, ...]
    messages: tuple[Contribution, ...]
    server_id: int = 0
    included_mask: int = 0
    turn_buckets: tuple[Bucket, ...] = ()

    @property
    def count(self) -> int:
        """Number of coordinates that it covers."""
        return sum(bucket.size for bucket in self.turn_buckets) or self.plan.count

    @property
    def sent(self) -> Floats:
        """The contribution's values as the server decodes them, K float32."""
        return self._encoded_values(ALL_BUCKETS).decode()

    def included_values(self) -> EncodedVector | None:
        """Return the sent values with 0 outside of the included buckets, or None if no parameter is included."""
        has_parameters = any(self.included_mask >> bucket.index & 1 for bucket in self.buckets if not bucket.is_buffer)
        return self._encoded_values(self.included_mask) if has_parameters else None

    def _encoded_values(self, mask: int) -> EncodedVector:
        vector = self.plan.make_vector(indexer_size(self.indexer), self.messages[0].wire_dtype)
        for message in self.messages:
            bucket = self.buckets[message.bucket]
            if not bucket.is_buffer and mask >> bucket.index & 1:
                vector.insert(bucket.start, bucket.size, message.values)
        return vector


@dataclass(slots=True)
class ContributionLog:
    """A worker's contribution in flight, and the counts of all its contributions.

    Attributes:
        record: The contribution in flight, or None. A worker makes the next one only after `resolve`.
        included: Number of contributions of which at least one bucket counts as included.
        deferred: Number of contributions that missed their round, so that a later round sends their changes.
    """

    record: ContributionRecord | None = None
    included: int = 0
    deferred: int = 0

    @property
    def sent(self) -> int:
        """Number of contributions that the worker has made."""
        return self.included + self.deferred + (self.record is not None)

    def on_catch_up(self, catch_up: CatchUp, server_id: int) -> None:
        """Record what the server with this ID knows about the contribution in flight."""
        record = self.record
        if record is None:
            return
        if record.server_id != server_id:
            record.included_mask = ALL_BUCKETS
        elif catch_up.last_included == self.sent:
            record.included_mask |= ~int.from_bytes(catch_up.excluded_buckets, "little")

    def on_commit(self, plan: RoundPlan, mask: int) -> None:
        """Record that the round of `plan` has included the buckets in `mask` from this worker."""
        if self.record is not None and self.record.plan == plan:
            self.record.included_mask |= mask

    def resolve(self) -> ContributionRecord | None:
        """Count and return the contribution in flight, if any, whose included values the caller must subtract."""
        record, self.record = self.record, None
        if record is not None:
            record.included_mask &= (1 << len(record.buckets)) - 1
            self.included += record.included_mask != 0
            self.deferred += record.included_mask == 0
        return record
