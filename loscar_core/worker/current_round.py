"""A worker's view of the open round: encodes the worker's contribution and collects the aggregate."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from loscar_core.compression.dtypes import Payload, WireDtype, encode, require_finite, widest
from loscar_core.compression.sparse import encode_sparse, select_largest
from loscar_core.errors import MalformedMessageError, NonFiniteError
from loscar_core.protocol.bitmaps import has_bit
from loscar_core.protocol.buckets import Bucket, Turn
from loscar_core.protocol.global_model_replica import Floats
from loscar_core.protocol.messages import AggregateChunk, Contribution
from loscar_core.protocol.model_buffers import from_bytes, to_bytes
from loscar_core.protocol.round_plan import RoundKind, RoundPlan
from loscar_core.protocol.transfer_sizes import TransferSizes
from loscar_core.selection.selectors import Indexer, indexer_size, rounds_to_cover_model
from loscar_core.worker.contribution_log import ContributionRecord
from loscar_core.worker.effects import RoundOpened


class WorkerRound:
    """Encodes a worker's update and collects the average of one round.

    Attributes:
        announcement: The latest request to copy the local model for this round, or None.
        indexer: Coordinates that this copy must contain.
        checksum: Checksum of the selection, with which the server verifies that it has derived the same one.
        buckets: The ranges of values that are averaged separately, parameters first and buffers last.
        parameter_buckets: The buckets that hold parameters.
        aggregate: The parameters' aggregate at the coordinates `indexer`, as far as it has arrived.
        included: For each bucket, a bitmap of the workers that its aggregate includes.
        received: Indices of the buckets whose aggregate has arrived.
        slot: The bit of `included` that stands for this worker, or None if the round was opened without it.
    """

    def __init__(
        self,
        plan: RoundPlan,
        seed: int,
        num_parameters: int,
        buffer_size: int,
        sizes: TransferSizes = TransferSizes(),
    ) -> None:
        self.plan = plan
        self.announcement: RoundOpened | None = None
        self.indexer: Indexer = plan.indexer(seed, num_parameters)
        self.checksum = plan.checksum(seed, num_parameters, sizes)
        self.buckets = plan.buckets(seed, num_parameters, buffer_size, sizes)
        self.parameter_buckets = [bucket for bucket in self.buckets if not bucket.is_buffer]
        self.aggregate = plan.make_vector(indexer_size(self.indexer))
        self._new_buffers: dict[int, Floats] = {}  # New values of the changed buffer buckets, by bucket index.
        self._skipped_buckets: list[Bucket] = []
        self.included = [b""] * len(self.buckets)
        self.received: set[int] = set()
        self.slot: int | None = None
        self._sweep = (plan.round - 1) // rounds_to_cover_model(num_parameters, plan.count)

    def request_capture(self, *, contributed: bool, pause_s: float) -> RoundOpened:
        """Return a request that the training thread copy its model for this round. Earlier requests become invalid."""
        self.announcement = RoundOpened(self.plan, self.indexer, contributed, pause_s)
        return self.announcement

    # --- Contribution ---------------------------------------------------------------------------------------

    def contribute(
        self,
        delta: Floats | None,
        buffers: Floats | None,
        number: int = 0,
        own_dtype: WireDtype | None = None,
        turn: Turn = Turn(),
    ) -> ContributionRecord:
        """Encode this worker's contribution as one message per bucket, and return its record.

        Args:
            delta: Local minus global model at `indexer`, which the messages may share; None for no progress.
            buffers: Changed buffer values from `diff_buffers`, or None to send none.
            number: Count of the worker's contributions, including this one.
            own_dtype: A dtype for which this worker's link has room, or None.
            turn: The worker's turn. In a dense training round, the buckets of the other turns stay empty.

        Raises:
            NonFiniteError: If `delta` contains NaN or infinity.
        """
        plan = self.plan
        dtype = plan.wire_dtype if plan.top_k else widest(plan.contribution_dtype, own_dtype)
        named_dtype = None if dtype is plan.wire_dtype else dtype
        template = Contribution(number, plan.round, 0, b"", self.checksum, wire_dtype=named_dtype)
        has_turns = plan.kind is RoundKind.TRAIN and isinstance(self.indexer, slice) and not plan.top_k
        own_buckets = turn.select(self.parameter_buckets, self._sweep) if has_turns else self.parameter_buckets
        try:
            record = self._encode(delta, template, own_buckets)
        except NonFiniteError:  # Describe the entire update in the error, and not only one message.
            assert delta is not None
            require_finite(delta, "the model's progress")
            raise
        for bucket in self.buckets[len(self.parameter_buckets) :]:
            changes = None if buffers is None else buffers[bucket.start : bucket.stop]
            values = b"" if changes is None or np.isnan(changes).all() else to_bytes(changes)
            record.messages += (replace(template, bucket=bucket.index, values=values),)
        return record

    def _encode(
        self, delta: Floats | None, template: Contribution, own_buckets: Sequence[Bucket]
    ) -> ContributionRecord:
        """Encode `delta` in `own_buckets`. Each bucket of parameters gets a message with the header of `template`."""
        payloads: list[Payload] = [b""] * len(self.parameter_buckets)
        dtype = template.wire_dtype or self.plan.wire_dtype
        largest = select_largest(delta, self.plan.top_k) if delta is not None and self.plan.top_k else None
        for bucket in own_buckets:
            if largest is not None:
                payloads[bucket.index] = encode_sparse(largest.within(bucket.start, bucket.stop), dtype)
            # The first value usually shows that a bucket has progress, which saves a pass over all of it.
            elif delta is not None and (delta[bucket.start] or delta[bucket.start : bucket.stop].any()):
                payloads[bucket.index] = encode(delta[bucket.start : bucket.stop], dtype)
        messages = tuple(replace(template, bucket=index, values=values) for index, values in enumerate(payloads))
        turn_buckets = tuple(own_buckets) if len(own_buckets) < len(messages) else ()
        return ContributionRecord(self.plan, self.indexer, self.buckets, messages, turn_buckets=turn_buckets)

    # --- Aggregate ------------------------------------------------------------------------------------------

    @property
    def is_complete(self) -> bool:
        return len(self.received) == len(self.buckets)

    @property
    def own_included_mask(self) -> int:
        """Bit mask of the buckets whose aggregate includes this worker's contribution."""
        if self.slot is None:
            return 0
        return sum(has_bit(bitmap, self.slot) << index for index, bitmap in enumerate(self.included))

    def add_chunk(self, chunk: AggregateChunk, *, may_be_empty: bool = False) -> None:
        """Store one bucket of the aggregate. With `may_be_empty`, a message without values stands for zeros.

        Raises:
            MalformedMessageError: If the bucket has already arrived, or the values do not match it.
            NonFiniteError: If it contains NaN or infinity.
        """
        if not 0 <= chunk.bucket < len(self.buckets):
            raise MalformedMessageError(
                f"received an aggregate for bucket {chunk.bucket}, but the round has {len(self.buckets)} buckets"
            )
        bucket = self.buckets[chunk.bucket]
        if bucket.index in self.received:
            raise MalformedMessageError(f"received a second aggregate for bucket {bucket.index}")
        if may_be_empty and not (chunk.values or bucket.is_buffer or self.plan.top_k):
            self._skipped_buckets.append(bucket)
        elif not bucket.is_buffer:
            self.aggregate.receive(bucket.start, bucket.size, chunk.values)
        elif chunk.values:
            self._new_buffers[bucket.index] = from_bytes(chunk.values, bucket.size)
        self.included[bucket.index] = chunk.included
        self.received.add(bucket.index)

    def has_skipped_bucket_in(self, positions: slice) -> bool:
        """Return whether the server omitted this round's update for any of these positions in the selection.

        It does so while a worker downloads the global model, for the coordinates that the download will deliver.
        """
        return any(bucket.start < positions.stop and positions.start < bucket.stop for bucket in self._skipped_buckets)

    def updated_buffers(self, previous: Floats) -> Floats | None:
        """Return a copy of the buffers `previous` with this round's changes, or None if the round changed no buffer."""
        if not self._new_buffers:
            return None
        after: Floats = previous.copy()
        for index, values in self._new_buffers.items():
            after[self.buckets[index].start : self.buckets[index].stop] = values
        return after
