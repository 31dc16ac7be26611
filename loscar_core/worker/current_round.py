"""A worker's view of the open round: encodes the worker's contribution and collects the aggregate."""

from __future__ import annotations

from dataclasses import replace
from functools import cached_property

import numpy as np
from numpy.typing import NDArray

from loscar_core.compression.dtypes import Payload, encode, require_finite, validate_payload
from loscar_core.compression.encoded_vector import EncodedVector
from loscar_core.errors import ConfigError, MalformedMessageError, NonFiniteError
from loscar_core.protocol.buckets import Bucket
from loscar_core.protocol.global_model_replica import Floats
from loscar_core.protocol.messages import AggregateChunk, Contribution
from loscar_core.protocol.model_buffers import from_bytes, to_bytes
from loscar_core.protocol.round_plan import RoundPlan
from loscar_core.protocol.sparse_buckets import decode_sparse_indices, encode_sparse_bucket
from loscar_core.protocol.transfer_sizes import TransferSizes
from loscar_core.selection.selectors import Indexer, Indices, as_indices, indexer_size
from loscar_core.worker.contribution_log import ContributionRecord
from loscar_core.worker.effects import RoundOpened

NEGLIGIBLE_MAGNITUDE = 1e-12
"""Progress below this magnitude counts as sent, because a low-precision wire dtype never sends a change exactly."""


class WorkerRound:
    """Encodes a worker's update and collects the average, for a round in which all workers send the same coordinates.

    Attributes:
        announcement: The latest request to copy the local model for this round, or None.
        candidate_indexer: Coordinates that this copy must contain.
        checksum: Checksum of the selection, with which the server verifies that it has derived the same one.
        buckets: The ranges of values that are averaged separately, parameters first and buffers last.
        parameter_buckets: The buckets that hold parameters.
        indexer: Coordinates of the aggregate; valid once `is_complete`.
        aggregate: The parameters' aggregate at the coordinates `indexer`, as far as it has arrived.
        included: For each bucket, a bitmap of the workers that its aggregate includes.
        received: Indices of the buckets whose aggregate has arrived.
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
        self.candidate_indexer: Indexer = plan.indexer(seed, num_parameters)
        self.checksum = plan.checksum(seed, num_parameters, sizes)
        self.buckets = plan.buckets(seed, num_parameters, buffer_size, sizes)
        self.parameter_buckets = [bucket for bucket in self.buckets if not bucket.is_buffer]
        self.indexer = self.candidate_indexer
        self.aggregate = EncodedVector(plan.wire_dtype, indexer_size(self.candidate_indexer))
        self._new_buffers: dict[int, Floats] = {}  # New values of the changed buffer buckets, by bucket index.
        self._skipped_buckets: list[Bucket] = []
        self.included = [b""] * len(self.buckets)
        self.received: set[int] = set()

    def request_capture(self, *, contributed: bool, pause_s: float) -> RoundOpened:
        """Return a request that the training thread copy its model for this round. Earlier requests become invalid."""
        self.announcement = RoundOpened(self.plan, self.candidate_indexer, contributed, pause_s)
        return self.announcement

    # --- Contribution ---------------------------------------------------------------------------------------

    def contribute(self, delta: Floats | None, buffers: Floats | None, term: int = 0) -> ContributionRecord:
        """Encode this worker's contribution as one message per bucket, and return its record.

        Args:
            delta: Local minus global model at `candidate_indexer`, which the messages may share; None for no progress.
            buffers: Changed buffer values from `diff_buffers`, or None to send none.

        Raises:
            NonFiniteError: If `delta` contains NaN or infinity.
        """
        template = Contribution(term, self.plan.round, 0, b"", self.checksum)
        try:
            record = self._encode(delta, template)
        except NonFiniteError:  # Describe the entire update in the error, and not only one message.
            assert delta is not None
            require_finite(delta, "the model's progress")
            raise
        record.terms = {term}
        for bucket in self.buckets[len(self.parameter_buckets) :]:
            changes = None if buffers is None else buffers[bucket.start : bucket.stop]
            values = b"" if changes is None or np.isnan(changes).all() else to_bytes(changes)
            record.messages += (replace(template, bucket=bucket.index, values=values),)
        return record

    def _encode(self, delta: Floats | None, template: Contribution) -> ContributionRecord:
        """Encode the parameter changes `delta` as one message per bucket, with the header of `template`."""
        messages = []
        for bucket in self.parameter_buckets:
            payload: Payload = b""
            # The first value usually shows that a bucket has progress, which saves a pass over all of it.
            if delta is not None and (delta[bucket.start] or delta[bucket.start : bucket.stop].any()):
                payload = encode(delta[bucket.start : bucket.stop], self.plan.wire_dtype)
            messages.append(replace(template, bucket=bucket.index, values=payload))
        return ContributionRecord(self.plan, self.candidate_indexer, self.buckets, tuple(messages))

    # --- Aggregate ------------------------------------------------------------------------------------------

    @property
    def is_complete(self) -> bool:
        return len(self.received) == len(self.buckets)

    @property
    def min_contributors(self) -> int:
        """Smallest number of workers whose updates were averaged in any part of this round."""
        return min(int.from_bytes(bitmap, "little").bit_count() for bitmap in self.included)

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
        if may_be_empty and not (chunk.values or bucket.is_buffer or self.plan.is_top_k):
            self._skipped_buckets.append(bucket)
        elif not bucket.is_buffer:
            self._add_parameters(bucket, chunk)
        elif chunk.values:
            self._new_buffers[bucket.index] = from_bytes(chunk.values, bucket.size)
        self.included[bucket.index] = chunk.included
        self.received.add(bucket.index)

    def has_skipped_bucket_in(self, positions: slice) -> bool:
        """Return whether the server omitted this round's update for any of these positions in the selection.

        It does so while a worker downloads the global model, for the coordinates that the download will deliver.
        """
        return any(bucket.start < positions.stop and positions.start < bucket.stop for bucket in self._skipped_buckets)

    def _add_parameters(self, bucket: Bucket, chunk: AggregateChunk) -> None:
        if chunk.indices:
            raise MalformedMessageError(
                f"the aggregate for bucket {bucket.index} has indices, although the plan defines them"
            )
        validate_payload(chunk.values, self.plan.wire_dtype, bucket.size)
        self.aggregate.insert(bucket.start, bucket.size, chunk.values)

    def updated_buffers(self, previous: Floats) -> Floats | None:
        """Return a copy of the buffers `previous` with this round's changes, or None if the round changed no buffer."""
        if not self._new_buffers:
            return None
        after: Floats = previous.copy()
        for index, values in self._new_buffers.items():
            after[self.buckets[index].start : self.buckets[index].stop] = values
        return after

    def included_values(self, record: ContributionRecord, mask: int) -> EncodedVector | None:
        """Return the values of `record` at `indexer`, with 0 outside the buckets whose bit is set in `mask`.

        The result is None if `mask` selects no parameters.
        """
        return record.encoded_values(mask) if record.buckets_in_mask(mask) else None


class TopKWorkerRound(WorkerRound):
    """A round in which each worker chooses its own coordinates. The aggregate covers the union of all choices."""

    @cached_property
    def _sparse_buckets(self) -> dict[int, tuple[Indices, Payload]]:
        """The coordinates and the values of the aggregate's buckets, until all of them have arrived."""
        return {}

    def _encode(self, delta: Floats | None, template: Contribution) -> ContributionRecord:
        delta = np.zeros(indexer_size(self.candidate_indexer), np.float32) if delta is None else delta
        chosen = top_k(delta, self.plan.count)
        dtype = self.plan.wire_dtype
        values = delta[chosen]
        has_zero = not np.abs(values).min() > 0
        messages = []
        local_buckets = self._buckets_for(chosen)
        for bucket in self.parameter_buckets:
            local_bucket = local_buckets[bucket.index]
            positions = slice(local_bucket.start, local_bucket.stop)
            empty = replace(template, bucket=bucket.index)
            messages.append(encode_sparse_bucket(empty, bucket, chosen[positions], values[positions], dtype))
        record = ContributionRecord(self.plan, chosen, local_buckets, tuple(messages))
        record.sent_all_progress = has_zero or not np.abs(values).max() > NEGLIGIBLE_MAGNITUDE
        return record

    def _buckets_for(self, indexer: Indexer) -> tuple[Bucket, ...]:
        """Return the round's buckets as ranges of positions in an update at the coordinates `indexer`."""
        bounds = np.searchsorted(as_indices(indexer), [bucket.start for bucket in self.parameter_buckets]).tolist()
        bounds.append(indexer_size(indexer))
        return tuple(
            bucket if bucket.is_buffer else Bucket(bucket.index, bounds[bucket.index], bounds[bucket.index + 1])
            for bucket in self.buckets
        )

    def _add_parameters(self, bucket: Bucket, chunk: AggregateChunk) -> None:
        indices = decode_sparse_indices(chunk, bucket)
        validate_payload(chunk.values, self.plan.wire_dtype, indices.size)
        arrived = self._sparse_buckets
        arrived[bucket.index] = indices, chunk.values
        if len(arrived) == len(self.parameter_buckets):
            self.indexer = np.concatenate([arrived[index][0] for index in sorted(arrived)])
            self.aggregate = EncodedVector(self.plan.wire_dtype, self.indexer.size)
            for part in self._buckets_for(self.indexer)[: len(arrived)]:
                self.aggregate.insert(part.start, part.size, arrived.pop(part.index)[1])

    def included_values(self, record: ContributionRecord, mask: int) -> EncodedVector | None:
        """Spread the included values of `record` over the union of all workers' coordinates.

        Raises:
            MalformedMessageError: If a bucket in `mask` lacks coordinates that this worker sent.
        """
        included = record.buckets_in_mask(mask)
        if not included:
            return None
        union_indices = self.indexer
        sent_indices, sent_values = record.indices, record.sent
        assert isinstance(union_indices, np.ndarray)
        sent = np.zeros(union_indices.size, np.float32)
        for bucket in included:
            indices = sent_indices[bucket.start : bucket.stop]
            positions = np.searchsorted(union_indices, indices)
            if indices.size and (
                int(positions[-1]) >= union_indices.size or not np.array_equal(union_indices[positions], indices)
            ):
                raise MalformedMessageError(
                    f"bucket {bucket.index} is marked as including this worker's contribution, but lacks its indices"
                )
            sent[positions] = sent_values[bucket.start : bucket.stop]
        return EncodedVector.from_float32(sent)


def make_worker_round(
    plan: RoundPlan,
    seed: int,
    num_parameters: int,
    buffer_size: int,
    sizes: TransferSizes = TransferSizes(),
) -> WorkerRound:
    cls = TopKWorkerRound if plan.is_top_k else WorkerRound
    return cls(plan, seed, num_parameters, buffer_size, sizes)


def top_k(values: NDArray[np.float32], count: int) -> NDArray[np.int64]:
    """Return the positions of the `count` largest magnitudes in a 1-D array, in ascending order.

    Ties are broken in favor of lower positions.

    Raises:
        ConfigError: If `count` is not in [1, len(values)].
        NonFiniteError: If a value is NaN or infinite.
    """
    if not 1 <= count <= values.size:
        raise ConfigError(f"top-k count {count} is not in [1, {values.size}]")
    if not np.isfinite(values).all():
        raise NonFiniteError("NaN or infinity among the values of a top-k selection")
    # Most values are often zero, and partitioning is ten times slower if these come first than if they come last.
    keys = -np.abs(values)
    # `np.argpartition` would break ties arbitrarily, so partition only to find the threshold.
    threshold = np.partition(keys, count - 1)[count - 1]
    selected = keys < threshold
    num_ties = count - np.count_nonzero(selected)
    selected[np.flatnonzero(keys == threshold)[:num_ties]] = True
    return np.flatnonzero(selected)
