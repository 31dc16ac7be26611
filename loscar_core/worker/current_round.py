"""A worker's view of the open round: encodes the worker's contribution and collects the aggregate."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import cached_property, lru_cache

import numpy as np

from loscar_core.array_pool import ArrayPool
from loscar_core.compression.bfloat16 import bfloat16_to_float32
from loscar_core.compression.dtypes import (
    WireDtype,
    decode,
    decode_into,
    encode_view,
    require_finite,
    validate_payload,
    value_count,
)
from loscar_core.errors import MalformedMessageError, NonFiniteError
from loscar_core.protocol.buckets import Bucket, chunk_ranges
from loscar_core.protocol.global_model_replica import Floats
from loscar_core.protocol.messages import AggregateChunk, Contribution
from loscar_core.protocol.model_buffers import from_bytes, to_bytes
from loscar_core.protocol.model_size_policy import MemoryPolicy
from loscar_core.protocol.round_plan import RoundPlan
from loscar_core.protocol.topk_chunks import SparseBucket, encode_sparse_chunks
from loscar_core.protocol.transfer_sizes import TransferSizes
from loscar_core.selection.selectors import Indexer, as_indices, indexer_size
from loscar_core.selection.topk import top_k
from loscar_core.worker.contribution_log import ContributionRecord
from loscar_core.worker.effects import BFloat16Bits, RoundOpened
from loscar_core.worker.encoded_vector import EncodedChunk, EncodedVector

NEGLIGIBLE_MAGNITUDE = 1e-12
"""Progress below this magnitude counts as sent, because a low-precision wire dtype never sends a change exactly."""


MAX_CACHED_PAYLOAD_BYTES = 1 << 16
"""Maximum size of an aggregate chunk that is decoded only once for all workers in a process."""

_cached_decode = lru_cache(maxsize=4)(decode)


def _to_float32(values: Floats | BFloat16Bits, out: Floats | None = None) -> Floats:
    """Return `values` as float32. Values in bfloat16 are converted into a new array, or into the start of `out`."""
    if values.dtype == np.float32:
        return values.view(np.float32)
    return bfloat16_to_float32(values.view(np.uint16), out)


class WorkerRound:
    """Encodes a worker's update and collects the average, for a round in which all workers send the same coordinates.

    Attributes:
        announcement: The latest request to copy the local model for this round, or None.
        candidate_indexer: Coordinates that this copy must contain.
        checksum: Checksum of the selection, with which the server verifies that it has derived the same one.
        buckets: The ranges of values that are averaged separately, parameters first and buffers last.
        parameter_buckets: The buckets that hold parameters.
        encoded_delta: The aggregate as it has arrived, so that it is added to the global model without a decoded copy.
            None unless the model is large, the coordinates are contiguous, and a value has at most 8 bits.
        included: For each bucket, a bitmap of the workers that its aggregate includes.
        filled: For each bucket, the number of aggregate values that have arrived. For the parameters of a top-k round,
            it stays 0 until the bucket is complete.
    """

    def __init__(
        self,
        plan: RoundPlan,
        seed: int,
        num_parameters: int,
        buffer_size: int,
        sizes: TransferSizes = TransferSizes(),
        array_pool: ArrayPool | None = None,
    ) -> None:
        self.plan = plan
        self.announcement: RoundOpened | None = None
        self.candidate_indexer: Indexer = plan.indexer(seed, num_parameters)
        self.checksum = plan.checksum(seed, num_parameters, sizes)
        self.buckets = plan.buckets(seed, num_parameters, buffer_size, sizes)
        self.parameter_buckets = [bucket for bucket in self.buckets if not bucket.is_buffer]
        self._array_pool = array_pool or ArrayPool()
        policy = MemoryPolicy.for_model(num_parameters, sizes)
        is_range = isinstance(self.candidate_indexer, slice) and not plan.is_top_k
        stays_encoded = policy.merges_from_payloads and is_range and plan.wire_dtype.itemsize <= 1
        self.encoded_delta = EncodedVector(plan.wire_dtype) if stays_encoded else None
        self._caches_values = self.encoded_delta is None and not policy.keeps_contributions_encoded
        self._new_buffers: dict[int, Floats] = {}  # New values of the changed buffer buckets, by bucket index.
        self._skipped_buckets: list[Bucket] = []
        self.included = [b""] * len(self.buckets)
        self.filled = [0] * len(self.buckets)

    @cached_property
    def delta(self) -> Floats:
        """The round's averaged update at the coordinates `indexer`, float32; valid once `is_complete`."""
        delta = self._array_pool.allocate(0 if self.plan.is_top_k else indexer_size(self.candidate_indexer))
        return delta if self.encoded_delta is None else self.encoded_delta.decode_into(delta)

    def request_capture(self, *, contributed: bool, pause_s: float) -> RoundOpened:
        """Return a request that the training thread copy its model for this round. Earlier requests become invalid."""
        self.announcement = RoundOpened(self.plan, self.candidate_indexer, contributed, pause_s)
        return self.announcement

    # --- Contribution ---------------------------------------------------------------------------------------

    def contribute(
        self,
        delta: Floats | BFloat16Bits,
        buffers: Floats | None,
        *,
        term: int = 0,
        local_steps: int = 0,
        overlap_steps: int = 0,
        total_steps: int = 0,
        update_steps: int = 0,
        samples_per_step: int = 0,
        run_steps: int = 0,
        missed_steps: int = 0,
        message_bytes: int,
    ) -> ContributionRecord:
        """Encode this worker's contribution and return its record. The counts become fields of its first message.

        Args:
            delta: Local minus global model at `candidate_indexer`. A float32 array may be kept and overwritten.
            buffers: Changed buffer values from `diff_buffers`, or None to send none.

        Raises:
            NonFiniteError: If `delta` contains NaN or infinity.
        """
        template = Contribution(term, self.plan.round, 0, 0, b"", self.checksum)
        record = self._encode(delta, template, message_bytes)
        messages = list(record.messages)
        for bucket in self.buckets:
            if not bucket.is_buffer:
                continue
            changes = None if buffers is None else buffers[bucket.start : bucket.stop]
            if changes is None or np.isnan(changes).all():
                messages.append(replace(template, bucket=bucket.index))
                continue
            for offset, length in chunk_ranges(bucket, message_bytes // 4):
                values = to_bytes(changes[offset : offset + length])
                messages.append(replace(template, bucket=bucket.index, offset=offset, values=values))
        messages[0] = replace(
            messages[0],
            local_steps=local_steps,
            overlap_steps=overlap_steps,
            total_steps=total_steps,
            update_steps=update_steps,
            samples_per_step=samples_per_step,
            run_steps=run_steps,
            missed_steps=missed_steps,
        )
        record.messages = tuple(messages)
        record.terms = {term}
        return record

    def _encode(self, delta: Floats | BFloat16Bits, template: Contribution, message_bytes: int) -> ContributionRecord:
        """Encode the parameter changes `delta` as messages of about `message_bytes`, with the header of `template`."""
        dtype = self.plan.wire_dtype
        messages: list[Contribution] = []
        cache_values = self._caches_values and delta.dtype == np.float32
        # The page faults of a new array for each chunk would cost more than encoding it. The pool has this size free.
        scratch = self._array_pool.allocate(0 if delta.dtype == np.float32 else delta.size)
        for bucket in self.parameter_buckets:
            # The first value usually shows that a bucket has progress, which saves a pass over all of it.
            if not (delta[bucket.start] or delta[bucket.start : bucket.stop].any()):
                messages.append(replace(template, bucket=bucket.index))
                continue
            chunks = []
            has_progress = False
            for offset, length in chunk_ranges(bucket, int(message_bytes / dtype.itemsize)):
                start = bucket.start + offset
                # A float32 payload is a view of the values. Other dtypes reuse the part that is in the cache.
                values = _to_float32(
                    delta[start : start + length], scratch[start:] if dtype is WireDtype.FLOAT32 else scratch
                )
                try:
                    payload = encode_view(values, dtype)
                except NonFiniteError:  # Describe the entire update in the error, and not only this chunk.
                    require_finite(_to_float32(delta), "the model's progress")
                    raise
                if dtype is not WireDtype.FLOAT32 and cache_values:
                    decode_into(payload, dtype, values)
                has_progress = has_progress or bool(values[0] or values.any())
                chunks.append(
                    Contribution(template.term, template.round, bucket.index, offset, payload, template.checksum)
                )
            # A bucket without progress is sent as one empty message.
            messages += chunks if has_progress else [replace(template, bucket=bucket.index)]
        return ContributionRecord(
            self.plan,
            self.candidate_indexer,
            _to_float32(delta) if cache_values else None,
            self.buckets,
            tuple(messages),
        )

    def restore_record(self, messages: Sequence[Contribution]) -> ContributionRecord:
        """Rebuild the record of a saved contribution by decoding its messages.

        Raises:
            MalformedMessageError: If the messages do not match this round or are incomplete.
            NonFiniteError: If they contain NaN or infinity.
        """
        for message in messages:
            if not message.values and self._try_fill_zeros(message):
                continue
            chunk = AggregateChunk(
                round=message.round,
                bucket=message.bucket,
                offset=message.offset,
                values=message.values,
                included=b"",
                indices=message.indices,
                base=message.base,
                total=message.total,
            )
            self.add_chunk(chunk)
        if not self.is_complete:
            raise MalformedMessageError(f"the saved contribution to round {self.plan.round} is incomplete")
        return ContributionRecord(self.plan, self.indexer, self.delta, self._buckets_for(self.indexer), tuple(messages))

    def _try_fill_zeros(self, message: Contribution | AggregateChunk) -> bool:
        """Fill the bucket that an empty message stands for with zeros. Return False if it must not be empty."""
        if self.plan.is_top_k or not 0 <= message.bucket < len(self.buckets):
            return False
        bucket = self.buckets[message.bucket]
        if bucket.is_buffer or message.offset or self.filled[bucket.index]:
            return False
        if self.encoded_delta is None:
            self.delta[bucket.start : bucket.stop] = 0
        self.filled[bucket.index] = bucket.size
        return True

    def _buckets_for(self, indexer: Indexer) -> tuple[Bucket, ...]:
        """Return the round's buckets as ranges of positions in an update at the coordinates `indexer`."""
        return self.buckets

    # --- Aggregate ------------------------------------------------------------------------------------------

    @property
    def indexer(self) -> Indexer:
        """Coordinates of the aggregate; valid once `is_complete`."""
        return self.candidate_indexer

    @property
    def is_complete(self) -> bool:
        return all(filled == bucket.size for filled, bucket in zip(self.filled, self.buckets, strict=True))

    @property
    def min_contributors(self) -> int:
        """Smallest number of workers whose updates were averaged in any part of this round."""
        return min(int.from_bytes(bitmap, "little").bit_count() for bitmap in self.included)

    def add_chunk(self, chunk: AggregateChunk) -> None:
        """Store a chunk of the aggregate.

        Raises:
            MalformedMessageError: If the chunk is out of order or does not match its bucket.
            NonFiniteError: If it contains NaN or infinity.
        """
        if not 0 <= chunk.bucket < len(self.buckets):
            raise MalformedMessageError(
                f"received an aggregate for bucket {chunk.bucket}, but the round has {len(self.buckets)} buckets"
            )
        bucket = self.buckets[chunk.bucket]
        if bucket.is_buffer:
            self._add_dense_chunk(bucket, chunk)
        else:
            self._add_parameter_chunk(bucket, chunk)

    def try_skip_chunk(self, chunk: AggregateChunk) -> bool:
        """If `chunk` is an empty placeholder, mark its range of the round's values as skipped and return True.

        While a worker downloads the global model, the server omits a round's update for the coordinates that the
        rest of the download will deliver.
        """
        if chunk.values or not self._try_fill_zeros(chunk):
            return False
        self.included[chunk.bucket] = chunk.included
        self._skipped_buckets.append(self.buckets[chunk.bucket])
        return True

    def has_skipped_bucket_in(self, positions: slice) -> bool:
        """Return whether the server omitted this round's update for any of these positions in the selection."""
        return any(bucket.start < positions.stop and positions.start < bucket.stop for bucket in self._skipped_buckets)

    def _add_parameter_chunk(self, bucket: Bucket, chunk: AggregateChunk) -> None:
        self._add_dense_chunk(bucket, chunk)

    def _add_dense_chunk(self, bucket: Bucket, chunk: AggregateChunk) -> None:
        """Store a chunk of the averaged update that has no indices, because both sides can derive its coordinates."""
        if chunk.indices:
            raise MalformedMessageError(
                f"the aggregate for bucket {bucket.index} has indices, although the plan defines them"
            )
        dtype = WireDtype.FLOAT32 if bucket.is_buffer else self.plan.wire_dtype
        filled = self.filled[bucket.index]
        count = value_count(dtype, len(chunk.values), bucket.size - filled)
        unchanged = bucket.is_buffer and not chunk.values and filled == 0
        if chunk.offset != filled or not (unchanged or 0 < count <= bucket.size - filled):
            raise MalformedMessageError(
                f"bucket {bucket.index}: got {count} values at offset {chunk.offset}, expected offset {filled}"
            )
        if unchanged:
            count = bucket.size
        elif bucket.is_buffer:
            new_values = self._new_buffers.setdefault(bucket.index, np.empty(bucket.size, np.float32))
            new_values[filled : filled + count] = from_bytes(chunk.values)
        elif self.encoded_delta is not None:
            validate_payload(chunk.values, dtype, count)
            self.encoded_delta.insert(EncodedChunk(bucket.start + filled, bucket.start + filled + count, chunk.values))
        else:
            start = bucket.start + filled
            target = self.delta[start : start + count]
            if isinstance(chunk.values, bytes) and len(chunk.values) <= MAX_CACHED_PAYLOAD_BYTES:
                target[:] = _cached_decode(chunk.values, dtype, count)
            else:
                decode_into(chunk.values, dtype, target)
        if filled == 0:
            self.included[bucket.index] = chunk.included
        self.filled[bucket.index] = filled + count

    def updated_buffers(self, previous: Floats) -> Floats | None:
        """Return a copy of the buffers `previous` with this round's changes, or None if the round changed no buffer."""
        if not self._new_buffers:
            return None
        after: Floats = previous.copy()
        for index, values in self._new_buffers.items():
            after[self.buckets[index].start : self.buckets[index].stop] = values
        return after

    def included_values(self, record: ContributionRecord, mask: int) -> Floats | None:
        """Return the float32 values of `record` at `indexer`, with 0 outside the buckets whose bit is set in `mask`.

        The result is None if `mask` selects no parameters.
        """
        return record.values_of_buckets(mask)


class TopKWorkerRound(WorkerRound):
    """A round in which each worker chooses its own coordinates. The aggregate covers the union of all choices."""

    def __init__(
        self,
        plan: RoundPlan,
        seed: int,
        num_parameters: int,
        buffer_size: int,
        sizes: TransferSizes = TransferSizes(),
        array_pool: ArrayPool | None = None,
    ) -> None:
        super().__init__(plan, seed, num_parameters, buffer_size, sizes, array_pool)
        self._sparse_buckets: dict[int, SparseBucket] = {}
        self._union_indices: Indexer | None = None

    def _encode(self, delta: Floats | BFloat16Bits, template: Contribution, message_bytes: int) -> ContributionRecord:
        delta = _to_float32(delta)
        try:
            chosen = top_k(delta, self.plan.count)
        except NonFiniteError:
            require_finite(delta, "the model's progress")
            raise
        dtype = self.plan.wire_dtype
        values = delta[chosen]
        has_zero = not np.abs(values).min() > 0
        messages = []
        local_buckets = self._buckets_for(chosen)
        for bucket in self.parameter_buckets:
            local_bucket = local_buckets[bucket.index]
            positions = slice(local_bucket.start, local_bucket.stop)
            for chunk in encode_sparse_chunks(bucket, chosen[positions], values[positions], dtype, message_bytes):
                if dtype is not WireDtype.FLOAT32:
                    start = local_bucket.start + chunk.offset
                    decode_into(chunk.values, dtype, values[start : start + chunk.count])
                message = replace(
                    template,
                    bucket=bucket.index,
                    offset=chunk.offset,
                    values=chunk.values,
                    indices=chunk.indices,
                    base=chunk.base,
                    total=chunk.total,
                )
                messages.append(message)
        record = ContributionRecord(self.plan, chosen, values, local_buckets, tuple(messages))
        record.sent_all_progress = has_zero or not np.abs(values).max() > NEGLIGIBLE_MAGNITUDE
        return record

    def _buckets_for(self, indexer: Indexer) -> tuple[Bucket, ...]:
        bounds = np.searchsorted(as_indices(indexer), [bucket.start for bucket in self.parameter_buckets]).tolist()
        bounds.append(indexer_size(indexer))
        return tuple(
            bucket if bucket.is_buffer else Bucket(bucket.index, bounds[bucket.index], bounds[bucket.index + 1])
            for bucket in self.buckets
        )

    @property
    def indexer(self) -> Indexer:
        if self._union_indices is None:
            raise AssertionError("the coordinates of a top-k round are unknown until its aggregate is complete")
        return self._union_indices

    @property
    def is_complete(self) -> bool:
        if self._union_indices is None and super().is_complete:
            decoded = [self._sparse_buckets[bucket.index].concatenate() for bucket in self.parameter_buckets]
            self._union_indices = np.concatenate([indices for indices, _ in decoded])
            self.delta = np.concatenate([values for _, values in decoded])
            self._sparse_buckets.clear()
        return self._union_indices is not None

    def _add_parameter_chunk(self, bucket: Bucket, chunk: AggregateChunk) -> None:
        if self._union_indices is not None:
            raise MalformedMessageError(f"received an aggregate for bucket {bucket.index}, which is already complete")
        sparse_bucket = self._sparse_buckets.get(bucket.index)
        if sparse_bucket is None:
            sparse_bucket = SparseBucket(bucket, self.plan.wire_dtype, chunk.total)
            sparse_bucket.add(chunk)
            self._sparse_buckets[bucket.index] = sparse_bucket
            self.included[bucket.index] = chunk.included
        else:
            sparse_bucket.add(chunk)
        if sparse_bucket.is_complete:
            self.filled[bucket.index] = bucket.size

    def included_values(self, record: ContributionRecord, mask: int) -> Floats | None:
        """Spread the included values of `record` over the union of all workers' coordinates.

        Raises:
            MalformedMessageError: If a bucket in `mask` lacks coordinates that this worker sent.
        """
        included = record.buckets_in_mask(mask)
        if not included:
            return None
        union_indices = self.indexer
        sent_indices = record.indices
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
            sent[positions] = record.sent[bucket.start : bucket.stop]
        return sent


def make_worker_round(
    plan: RoundPlan,
    seed: int,
    num_parameters: int,
    buffer_size: int,
    sizes: TransferSizes = TransferSizes(),
    array_pool: ArrayPool | None = None,
) -> WorkerRound:
    cls = TopKWorkerRound if plan.is_top_k else WorkerRound
    return cls(plan, seed, num_parameters, buffer_size, sizes, array_pool)
