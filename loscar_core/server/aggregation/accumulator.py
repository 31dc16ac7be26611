"""Collects the contributions to one open round on the server, and aggregates them bucket by bucket.

A bucket is a range of the round's values (buckets.py), and a slot is a worker's index in the run.

A bucket's weights depend on all of its contributions, so these are stored until it is closed (aggregated). They are
then added in slot order, which makes the result independent of the order of arrival. The global model and the residual
change only when the round is committed. The server then adds the encoded aggregate to its model, as the workers do.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, replace
from itertools import starmap

import numpy as np

from loscar_core.compression.checksum import crc32
from loscar_core.compression.dtypes import (
    QUANTIZATION_BLOCK_SIZE,
    Payload,
    WireDtype,
    widest,
)
from loscar_core.compression.encoded_vector import EncodedVector, SparseVector
from loscar_core.compression.sparse import encode_payload
from loscar_core.errors import MalformedMessageError, RoundMismatchError, SelectionMismatchError
from loscar_core.protocol.bitmaps import encode_bitmap
from loscar_core.protocol.buckets import Bucket
from loscar_core.protocol.global_model_replica import Floats, GlobalModelReplica, slice_indexer
from loscar_core.protocol.messages import AggregateChunk, Contribution
from loscar_core.protocol.model_buffers import (
    MAX_MAGNITUDE,
    average_buffers,
    from_bytes,
    to_bytes,
    validate_buffer_changes,
)
from loscar_core.protocol.round_plan import RoundPlan
from loscar_core.selection.selectors import Indexer, Indices, indexer_size
from loscar_core.server.aggregation.encodings import WIDEST_OWN_DTYPE
from loscar_core.server.aggregation.gain_control import GainController
from loscar_core.server.aggregation.rare_rows import Progress, RowIndex, find_rare_rows
from loscar_core.server.aggregation.update_rule import BucketWeights, aggregate
from loscar_core.server.config import ServerLimits
from loscar_core.server.inclusion_table import Inclusion
from loscar_core.units import ceil_div

WeightFn = Callable[[Bucket, Mapping[int, float]], BucketWeights]
"""Returns the weights of a bucket's contributions, given their root mean squares by slot, in slot order."""

ALL_ZERO_BUCKET_CRC = -1
"""Stands in for the CRC of a bucket that was sent without values, because the worker had no changes in it."""

MAX_STEP_COUNT_RISE = 1 << 24
"""Largest rise of the run's step count in one round, so that false reports cannot make the count overflow."""

_NO_WEIGHTS = BucketWeights(scales=(), total_weight=1.0)


@dataclass(slots=True)
class BucketSum:
    """The contributions to one bucket, by slot. The bucket is open until they have been aggregated.

    Attributes:
        updates: The contributions. In a bucket of buffers, NaN marks an unchanged value.
        received: CRC of each contribution, or `ALL_ZERO_BUCKET_CRC`.
        norms: `block_norms` of each contribution that has parameter values.
        weights: Weights of the contributions; empty while the bucket is open.
        result: The encoded aggregate; None while the bucket is open.
    """

    bucket: Bucket
    updates: dict[int, EncodedVector] = field(default_factory=dict)
    received: dict[int, int] = field(default_factory=dict)
    norms: dict[int, Floats] = field(default_factory=dict)
    weights: BucketWeights = _NO_WEIGHTS
    result: AggregateChunk | None = None

    @property
    def included(self) -> list[int]:
        """The slots whose contributions the aggregate includes, in ascending order."""
        return sorted(self.received.keys() - self.weights.deferred_slots)

    def update_rms_by_worker_slot(self) -> dict[int, float]:
        """Return the root mean square of each contribution; 0 if it has no parameter values."""
        squares = {slot: np.square(norms, dtype=np.float64).sum() for slot, norms in self.norms.items()}
        return {slot: math.sqrt(squares.get(slot, 0.0) / self.bucket.size) for slot in sorted(self.received)}

    def progress_by_slot(self, stepped_slots: Collection[int]) -> dict[int, Progress]:
        """Return the contributions that have a weight, and that contain either changes or optimizer steps."""
        assert self.weights.speeds is not None
        progress = {}
        for slot, speed, scale in zip(self.included, self.weights.speeds, self.weights.scales, strict=True):
            if speed * scale > 0 and (slot in self.norms or slot in stepped_slots):
                norms = self._norms_of(slot)
                progress[slot] = Progress(self.updates[slot], norms, speed, noise_norms=norms)
        return progress

    def aggregate(self, out: Floats) -> None:
        """Combine the contributions in slot order, and write the result into `out`."""
        slots = self.included
        updates = [self.updates[slot] for slot in slots]
        aggregate(self.weights, updates, self.bucket.size, map(self._norms_of, slots), out)

    def _norms_of(self, slot: int) -> Floats:
        """Return the `block_norms` of a contribution, which are zero if it has no values."""
        if slot in self.norms:
            return self.norms[slot]
        return np.zeros(ceil_div(self.bucket.size, QUANTIZATION_BLOCK_SIZE), np.float32)


class RoundAccumulator:
    """Accumulates the contributions to one round.

    Args:
        replica: The server's replica. Only `commit` changes it and the residual.
        residual: The server's error-feedback residual, float32 of shape (num_parameters,), or None if it has none.
            It may be set later, until the first bucket closes.
        slots: Incarnation of each worker that the round is opened for, by slot.
        weight_fn: Called when a bucket is closed, to get the weights of its contributions.
        reusable_array: `residual_storage` of an earlier round. Reusing it avoids page faults.
        rows: The rows of the model, or None to average rare rows like all others.
        momentum: The outer step's moving average, float32 of shape (num_parameters,), or None without an outer step.
            Closing a bucket updates it in place.
        gain_controller: Observes the outer steps on ranges of coordinates. An outer step requires it.

    Attributes:
        residual_storage: Holds the residual on the selection after the round, for the closed buckets. It may be longer
            than the selection, and is None until it is needed.
        reopened: Whether the round was restarted with other members.
        straggler_buffers: Further weights and changes for the mean of the buffers, by bucket start and worker name.
    """

    def __init__(
        self,
        plan: RoundPlan,
        seed: int,
        replica: GlobalModelReplica,
        residual: Floats | None,
        slots: dict[int, bytes],
        limits: ServerLimits,
        weight_fn: WeightFn,
        reusable_array: Floats | None = None,
        rows: RowIndex | None = None,
        momentum: Floats | None = None,
        gain_controller: GainController | None = None,
    ) -> None:
        num_parameters = replica.vector.size
        self.plan = plan
        self.slots = dict(slots)
        self.indexer: Indexer = plan.indexer(seed, num_parameters)
        self.checksum = plan.checksum(seed, num_parameters, limits.sizes)
        self.buckets = plan.buckets(seed, num_parameters, replica.buffers.size, limits.sizes)
        self.residual_storage = reusable_array
        self._aggregate_values = plan.make_vector(indexer_size(self.indexer))
        self.reopened = False
        self._momentum = momentum
        self._gain_controller = gain_controller
        self.straggler_buffers: Mapping[int, Mapping[str, tuple[float, Floats]]] = {}
        self._new_buffers: list[tuple[Bucket, Floats]] = []  # The closed buckets of buffers that have changed.
        self._sums = [BucketSum(bucket) for bucket in self.buckets]
        self._num_open = len(self._sums)
        self._num_received: Counter[int] = Counter()  # Buckets by slot.
        self._num_entries: Counter[int] = Counter()  # Top-k values by slot.
        self._run_steps: dict[int, int] = {}  # The plausible part of `Contribution.run_steps`, by slot.
        self._numbers: dict[int, int] = {}  # `Contribution.number` by slot.
        self._replica = replica
        self.residual = residual
        self._weight_fn = weight_fn
        self._rows = rows
        self._stepped_slots: set[int] = set()

    @property
    def members(self) -> int:
        """Number of members that the round was opened for, at least 1."""
        return max(1, len(self.slots))

    @property
    def is_complete(self) -> bool:
        """Whether all buckets are closed."""
        return self._num_open == 0

    @property
    def has_aggregated_buckets(self) -> bool:
        return self._num_open < len(self._sums)

    @property
    def is_empty(self) -> bool:
        """Whether no worker has sent anything for this round and nothing has been averaged."""
        return not self._num_received and not self.has_aggregated_buckets

    @property
    def num_incomplete(self) -> int:
        """Number of participants that are missing in the bucket with the fewest contributions."""
        return len(self.slots) - min(len(state.received) for state in self._sums)

    def has_received_all_buckets(self, slot: int) -> bool:
        return self._num_received[slot] == len(self._sums)

    def has_sent_values(self, slot: int, num_turns: int = 1) -> bool:
        """Return whether the complete contribution of `slot` has top-k values, or changes in most of its buckets."""
        crcs = [state.received[slot] for state in self._sums if not state.bucket.is_buffer]
        num_changed = len(crcs) - crcs.count(ALL_ZERO_BUCKET_CRC)
        return 2 * num_changed * num_turns > len(crcs) or self._num_entries[slot] > 0

    def fully_contributed_slots(self) -> set[int]:
        return set.intersection(*(set(state.received) for state in self._sums))

    def unaggregated_buckets(self) -> list[int]:
        return [index for index, state in enumerate(self._sums) if state.result is None]

    def has_received_bucket(self, slot: int, bucket: int) -> bool:
        return slot in self._sums[bucket].received

    def update_of(self, slot: int, bucket: int) -> EncodedVector:
        """Return the contribution of `slot` to a bucket that is still open."""
        return self._sums[bucket].updates[slot]

    def contributors(self, bucket: int) -> set[int]:
        """Return the slots that have completed `bucket`."""
        return set(self._sums[bucket].received)

    def contributor_bitmaps(self) -> list[bytes]:
        """Return one bitmap per bucket; bit i is set if it includes the contribution of slot i."""
        num_slots = max(self.slots, default=0) + 1
        return [encode_bitmap(state.included, num_slots) for state in self._sums]

    def inclusions(self) -> dict[bytes, Inclusion]:
        """Return what the closed buckets include of each contribution that has arrived, by incarnation."""
        excluded: defaultdict[int, list[int]] = defaultdict(list)
        for index, state in enumerate(self._sums):
            for slot in self._numbers.keys() - state.included:
                excluded[slot].append(index)
        return {
            self.slots[slot]: Inclusion(number, encode_bitmap(excluded[slot], len(self._sums)))
            for slot, number in self._numbers.items()
        }

    def weights(self) -> list[BucketWeights]:
        """Return the weights of each closed bucket."""
        return [state.weights for state in self._sums if state.result is not None]

    @property
    def aggregate_bytes(self) -> int:
        """Payload size of the averages that were computed so far."""
        return sum(len(chunk.values) for chunk in self.aggregated_chunks())

    def aggregated_chunks(self) -> list[AggregateChunk]:
        """Return the messages with all averages that this round has produced so far, for a worker that missed them."""
        return [state.result for state in self._sums if state.result is not None]

    def add(self, slot: int, message: Contribution) -> bool:
        """Add one bucket of the contribution of `slot`, and return whether it was still missing.

        A resent bucket is only checked, and one that was already averaged is ignored. An error changes nothing.

        Raises:
            RoundMismatchError: If the message belongs to another round.
            SelectionMismatchError: If the worker selected other coordinates than the server.
            MalformedMessageError: If the bucket or its payload is invalid, or it was resent with other bytes.
            DivergedError: If a value is too large or not finite.
        """
        if message.round != self.plan.round:
            raise RoundMismatchError(f"contribution to round {message.round}; round {self.plan.round} is open")
        if message.checksum != self.checksum:
            raise SelectionMismatchError(f"round {self.plan.round}: the contribution selects other coordinates")
        if not 0 <= message.bucket < len(self.buckets):
            raise MalformedMessageError(f"bucket index must be below {len(self.buckets)}, got {message.bucket}")
        state = self._sums[message.bucket]
        if message.update_steps:
            self._stepped_slots.add(slot)
        crc = crc32(message.values) if message.values else ALL_ZERO_BUCKET_CRC
        if state.received.get(slot, crc) != crc:
            raise MalformedMessageError(f"bucket {message.bucket} was resent with different bytes")
        if slot in state.received or state.result is not None:
            return False  # If the bucket was closed without this member, it sends the progress in a later round.
        self._store(state, slot, message.values, message.wire_dtype)
        state.received[slot] = crc
        self._num_received[slot] += 1
        self._numbers[slot] = message.number
        if message.bucket == 0:
            # The count never falls, so a claim must be backed by steps. The factor lets a count that lags catch up.
            max_rise = min(2 * message.update_steps, MAX_STEP_COUNT_RISE)
            self._run_steps[slot] = min(message.run_steps, self._replica.steps + max_rise)
        return True

    def _store(self, state: BucketSum, slot: int, payload: Payload, dtype: WireDtype | None) -> None:
        """Validate and store a worker's update of one bucket. The payload is empty if nothing has changed."""
        bucket = state.bucket
        limit = widest(self.plan.wire_dtype, WIDEST_OWN_DTYPE)
        if widest(limit, dtype) is not limit:
            raise MalformedMessageError(f"round {self.plan.round} allows no wider dtype than {limit.value}")
        update = self.plan.make_vector(bucket.size, dtype)
        if payload and bucket.is_buffer:
            changes = from_bytes(payload, bucket.size)
            validate_buffer_changes(changes)
            update = EncodedVector.from_float32(changes)
        elif payload:
            norms = update.receive_all(payload, MAX_MAGNITUDE)
            if isinstance(update, SparseVector):
                if (total := self._num_entries[slot] + update.num_entries) > self.plan.top_k:
                    raise MalformedMessageError(
                        f"round {self.plan.round} allows at most {self.plan.top_k} indices per worker, got {total}"
                    )
                self._num_entries[slot] = total
            state.norms[slot] = norms
        state.updates[slot] = update

    def aggregate_bucket(self, index: int) -> AggregateChunk:
        """Close a bucket, and return its aggregate, which is encoded once for all members."""
        state = self._sums[index]
        state.weights = self._weight_fn(state.bucket, state.update_rms_by_worker_slot())
        included = encode_bitmap(state.included, max(self.slots, default=0) + 1)
        close = self._close_buffers if state.bucket.is_buffer else self._close_parameters
        state.result = close(state, AggregateChunk(self.plan.round, index, b"", included))
        state.updates.clear()
        state.norms.clear()
        self._num_open -= 1
        return state.result

    def commit(self, term: int) -> None:
        """Apply the round atomically to the server's replica and to its residual.

        All buckets must be closed.
        """
        replica = self._replica
        values = self._apply_aggregate()
        buffers = replica.buffers.copy() if self._new_buffers else None
        for bucket, new_values in self._new_buffers:
            assert buffers is not None
            buffers[bucket.start : bucket.stop] = new_values
            if replica.mutable_buffer_size is not None:
                replica.mutable_buffer_size = max(replica.mutable_buffer_size, bucket.stop)
        digest = replica.next_digest(values, buffers)
        replica.commit(term, self.plan, self.indexer, values, buffers, digest, self.members)
        first = self._sums[0]
        for slot, scale in zip(first.included, first.weights.scales, strict=True):
            if scale > 0:
                replica.steps = max(replica.steps, self._run_steps[slot])

    def _apply_aggregate(self) -> Floats:
        """Update the residual, and return the new values at `indexer`. Those of a range are computed in place."""
        size = indexer_size(self.indexer)
        values = self._replica.gather(self.indexer)
        self._aggregate_values.add_to(values)
        if self.residual is not None and self.residual_storage is not None:
            self.residual[self.indexer] = self.residual_storage[:size]
        return values

    def _aggregate(self, state: BucketSum, out: Floats) -> None:
        """Write the update of the global model for the bucket of `state` into `out`."""
        state.aggregate(out)
        constrained = self._find_constrained(state)
        plain_update = out[constrained]
        out[constrained] = 0
        self._apply_outer_step(state, out, slice_indexer(self.indexer, slice(state.bucket.start, state.bucket.stop)))
        out[constrained] = plain_update

    def _find_constrained(self, state: BucketSum) -> Indices:
        """Return the positions in a bucket of the coordinates that the loops keep editing."""
        ends = np.array(state.weights.constrained, np.int64)
        if ends.size:
            selected = slice_indexer(self.indexer, slice(state.bucket.start, state.bucket.stop))
            if isinstance(selected, slice):
                ends = (ends - selected.start).clip(0, state.bucket.size)
            else:
                ends = np.searchsorted(selected, ends)
        return np.concatenate([ends[:0], *starmap(np.arange, ends.reshape(-1, 2))])

    def _apply_outer_step(self, state: BucketSum, update: Floats, selected: Indexer) -> None:
        """Apply the bucket's outer step, if it has one, to its `update` of the coordinates `selected`, in place."""
        if state.weights.outer_step is None or not update.size:
            return
        assert self._momentum is not None
        assert self._gain_controller is not None
        momentum = self._momentum[selected]
        outer_step = state.weights.outer_step
        if isinstance(selected, slice):
            with self._gain_controller.observe(update, selected.start, outer_step.num_steps):
                outer_step.apply(update, momentum)
        else:
            outer_step.apply(update, momentum)
            self._momentum[selected] = momentum  # An index array has produced a copy.

    def _progress_to_compare(self, state: BucketSum, selected: Indexer) -> dict[int, Progress]:
        """Return the updates, by slot, that show who has trained the rows at the coordinates `selected`."""
        return state.progress_by_slot(self._stepped_slots)

    def _mark_rare_rows(self, state: BucketSum) -> None:
        if self._rows is None or state.weights.speeds is None or state.weights.is_sum:
            return
        selected = slice_indexer(self.indexer, slice(state.bucket.start, state.bucket.stop))
        progress = self._progress_to_compare(state, selected)
        if len(progress) < 2:
            return
        model = self._replica.vector[selected]
        noise_dtype = WireDtype.FLOAT32 if self.plan.top_k else self.plan.contribution_dtype  # Top-k spreads no noise.
        found = find_rare_rows(list(progress.values()), self._rows.starts(selected), model, noise_dtype)
        by_slot = dict(zip(progress, found, strict=True))
        rare_rows = tuple(by_slot.get(slot, ()) for slot in state.included)
        if any(rare_rows):
            state.weights = replace(state.weights, rare_rows=rare_rows)

    def _close_parameters(self, state: BucketSum, empty: AggregateChunk) -> AggregateChunk:
        """Close a bucket of parameters, and return the message `empty` with the result, quantized with error feedback.

        The update is computed in `residual_storage`, where encoding leaves its quantization error until the commit.
        """
        bucket, wire_dtype = state.bucket, self.plan.wire_dtype
        positions = slice(bucket.start, bucket.stop)
        self._mark_rare_rows(state)
        if self.residual is None:
            update = np.empty(bucket.size, np.float32)
        else:
            if self.residual_storage is None or self.residual_storage.size != self.plan.count:
                self.residual_storage = np.empty(self.plan.count, np.float32)
            update = self.residual_storage[positions]
        self._aggregate(state, update)
        top_k = self._count_aggregate_entries(state, update) if self.plan.top_k else None
        if self.residual is not None:
            update += self.residual[slice_indexer(self.indexer, positions)]
        if (slot := state.weights.constraining_slot) in state.included:
            constrained = self._find_constrained(state)
            update[constrained] = state.updates[slot].decode()[constrained]

        payload = encode_payload(update, wire_dtype, top_k)
        self._aggregate_values.insert(bucket.start, bucket.size, payload)
        if self.residual is not None:
            self._aggregate_values.add_to(update, -1.0, bucket.start)
        return replace(empty, values=payload)

    def _count_aggregate_entries(self, state: BucketSum, update: Floats) -> int:
        """Return how many values the top-k aggregate of a bucket may have, given its update without the residual."""
        # If the aggregate omitted coordinates of a worker, that worker would subtract progress and not get it back.
        return int(np.count_nonzero(update)) + state.weights.num_stragglers * self.plan.top_k_within(update.size)

    def _close_buffers(self, state: BucketSum, empty: AggregateChunk) -> AggregateChunk:
        """Close a bucket of buffers, and return the message `empty` with its new values if any have changed."""
        bucket = state.bucket
        new_values = self._average_buffers(state, self._replica.buffers[bucket.start : bucket.stop])
        if new_values is None:
            return empty
        self._new_buffers.append((bucket, new_values.copy()))
        return replace(empty, values=to_bytes(new_values))

    def _average_buffers(self, state: BucketSum, current: Floats, /) -> Floats | None:
        """Return the average of a bucket of buffers, or None if no worker has changed `current`."""
        weights = dict(zip(state.included, state.weights.buffer_weights, strict=True))
        changed = [slot for slot, weight in weights.items() if weight and state.received[slot] != ALL_ZERO_BUCKET_CRC]
        # A straggler trains on while the final round waits for it, which overstates its speed.
        limit = max(weights.values(), default=0.0) or 1.0
        stragglers = self.straggler_buffers.get(state.bucket.start, {}).values()
        others = [(min(weight, limit), values) for weight, values in stragglers]
        entries = [*((weights[slot], state.updates[slot].decode()) for slot in changed), *others]
        if not entries:
            return None
        total_weight = 0.0
        if state.weights.counts_unchanged_buffers:
            total_weight = sum(weights.values()) + sum(weight for weight, _ in others)
        return average_buffers([values for _, values in entries], [w for w, _ in entries], total_weight, current)
