"""Recomputes the states of a run from its contributions, and tracks which contributions each state includes.

The inputs are the contributions of the workers (`SentContribution`) and the rounds that the server committed
(`CommittedRound`). From these, `Accountant` recomputes the global model c and the error-feedback residual e bit for
bit, as well as the sum of each owner's contributions in both. The digests then show whether the server aggregated
what it reported, and the sums show whether all progress of a worker is accounted for.

The module performs no I/O. In-memory schedules and the audit of real processes both use it. Below, d is the number
of parameters.
"""

from __future__ import annotations

import zlib
from collections import defaultdict
from collections.abc import Hashable
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray

from loscar_core.compression.dtypes import WireDtype, block_norms
from loscar_core.compression.encoded_vector import EncodedVector
from loscar_core.compression.sparse import encode_payload
from loscar_core.protocol.global_model_replica import Floats
from loscar_core.protocol.round_plan import RoundPlan
from loscar_core.protocol.transfer_sizes import TransferSizes
from loscar_core.selection.selectors import Indices, as_indices
from loscar_core.server.aggregation.update_rule import BucketWeights, aggregate

Float64Array = NDArray[np.float64]


class AccountingError(AssertionError):
    """The records of a run contradict each other."""


@dataclass(frozen=True, slots=True, eq=False)
class SentContribution:
    """A contribution as recorded by its worker.

    Attributes:
        incarnation: Incarnation of the worker.
        plan: Plan of the round.
        term: Term of the server that the contribution was made for.
        base_digest: Digest of the state that the progress is measured from.
        sent: The update δ̂ as the server decodes it, float32.
        owner: Key under which the progress is summed, or None to leave it out of the sums.
        wire_dtype: The dtype that its messages name, or None for the plan's.
        server_id: ID of the server that it was made for. Two servers may have used the same term.
    """

    incarnation: bytes
    plan: RoundPlan
    term: int
    base_digest: int
    sent: Floats
    owner: Hashable = None
    wire_dtype: WireDtype | None = field(default=None, kw_only=True)
    server_id: int = field(default=0, kw_only=True)


@dataclass(frozen=True, slots=True)
class AppliedAsyncUpdate:
    """A straggler's contribution that the server applied to its residual.

    Attributes:
        incarnation: Incarnation of the straggler.
        plan: Plan of the asynchronous round.
        term: Term of the server.
        weights: Aggregation weights of each bucket.
        base_digest: Digest of the straggler's state before the round.
    """

    incarnation: bytes
    plan: RoundPlan
    term: int
    weights: tuple[BucketWeights, ...]
    base_digest: int


@dataclass(frozen=True, slots=True)
class CommittedRound:
    """A round that a server committed.

    Attributes:
        plan: Plan of the round.
        term: Term of the server.
        weights: Aggregation weights of each bucket.
        contributors: For each bucket, the incarnations included in its sum, ordered by slot.
        async_updates: Straggler updates applied since the previous round, in order.
        residual_lost: Whether the server recovered the previous state from a worker, which has no residual.
        saved_residual: If it resumed from a checkpoint instead, the CRC-32 of that residual, and the straggler updates
            of the previous server after the same round, of which the checkpoint has the first few.
        follows_loss: Whether an earlier server had recovered that state from a worker, and may have saved it since.
    """

    plan: RoundPlan
    term: int
    weights: tuple[BucketWeights, ...]
    contributors: tuple[tuple[bytes, ...], ...]
    async_updates: tuple[AppliedAsyncUpdate, ...] = ()
    residual_lost: bool = False
    saved_residual: tuple[int, tuple[AppliedAsyncUpdate, ...]] | None = None
    follows_loss: bool = False


@dataclass
class StateContent:
    """A state of the run, broken down by contribution.

    Attributes:
        vector: Global model c, float32 of shape (d,).
        residual: Error-feedback residual e, float32 of shape (d,).
        in_model: Sum of each owner's contributions in c, float64 of shape (d,).
        in_residual: Sum of each owner's contributions in e, float64 of shape (d,).
        included: Bitmap of the included buckets of each contribution.
        dropped: Sum of each owner's contributions that were in e when a restart lost it. A copy has none.
        momentum: The outer step's moving average, by term. A copy has none, like a server that adopts the state.
    """

    vector: Floats
    residual: Floats
    in_model: dict[Hashable, Float64Array] = field(default_factory=dict)
    in_residual: dict[Hashable, Float64Array] = field(default_factory=dict)
    included: dict[SentContribution, int] = field(default_factory=dict)
    dropped: dict[Hashable, Float64Array] = field(default_factory=dict)
    momentum: dict[int, Floats] = field(default_factory=dict)

    def copy(self) -> StateContent:
        carried, waiting = (
            {key: sum_.copy() for key, sum_ in sums.items()} for sums in (self.in_model, self.in_residual)
        )
        return StateContent(self.vector.copy(), self.residual.copy(), carried, waiting, self.included.copy())

    def total_of(self, owner: Hashable) -> Float64Array:
        """Return the sum of an owner's contributions in the model and the residual, float64 of shape (d,)."""
        return self.in_model.get(owner, np.zeros(self.vector.size)) + self.in_residual.get(owner, 0.0)

    def mark_included(self, contribution: SentContribution, bucket_mask: int) -> None:
        """Mark the buckets in a bitmap as included. Raises AccountingError if one is already included."""
        if self.included.get(contribution, 0) & bucket_mask:
            raise AccountingError(f"round {contribution.plan.round}: a contribution is in twice")
        self.included[contribution] = self.included.get(contribution, 0) | bucket_mask

    def add(
        self, sums: dict[Hashable, Float64Array], contribution: SentContribution, indices: Indices, values: Floats
    ) -> None:
        """Add values of a contribution to its owner's sum in `in_model` or `in_residual`."""
        if contribution.owner is not None:
            sums.setdefault(contribution.owner, np.zeros(self.vector.size))[indices] += values

    def move_to_model(self, indices: Indices) -> None:
        """Move the owners' sums at the given coordinates from the residual to the model."""
        for owner, values in self.in_residual.items():
            self.in_model.setdefault(owner, np.zeros(self.vector.size))[indices] += values[indices]
            values[indices] = 0


class Accountant:
    """Stores the contributions of a run and recomputes its states from them.

    Args:
        seed: Seed of the run.
        num_parameters: Number of parameters of the model.
        sizes: Bucket and message sizes of the run.
    """

    def __init__(self, seed: int, num_parameters: int, sizes: TransferSizes) -> None:
        self._sizes = sizes
        self._seed = seed
        self._num_parameters = num_parameters
        self._contributions: dict[tuple[bytes, RoundPlan], list[SentContribution]] = defaultdict(list)

    def initial(self, vector: Floats) -> StateContent:
        """Return the content of the run's initial state."""
        return StateContent(vector.copy(), np.zeros_like(vector))

    def record(self, contribution: SentContribution) -> None:
        """Record a contribution. Contributions must be recorded in the order in which they were made."""
        self._contributions[contribution.incarnation, contribution.plan].append(contribution)

    def indices_of(self, contribution: SentContribution) -> Indices:
        """Return the coordinates of a contribution."""
        return as_indices(contribution.plan.indexer(self._seed, self._num_parameters))

    def values_in(self, contribution: SentContribution, mask: int) -> Floats:
        """Return the values of a contribution, with 0 outside of the buckets whose bit is set in `mask`."""
        values = contribution.sent.copy()
        for bucket in contribution.plan.buckets(self._seed, self._num_parameters, sizes=self._sizes):
            if not mask >> bucket.index & 1:
                values[bucket.start : bucket.stop] = 0
        return values

    def find(self, incarnation: bytes, plan: RoundPlan, term: int) -> list[SentContribution]:
        """Return a member's contributions to a round, oldest first.

        The last one is usually the one that the server included.

        Raises:
            AccountingError: If no such contribution was recorded.
        """
        recorded = self._contributions.get((incarnation, plan), ())
        candidates = [contribution for contribution in recorded if contribution.term <= term]
        candidates = candidates or list(recorded)  # A stale server may get a contribution for its successor.
        if not candidates:
            raise AccountingError(f"round {plan.round} has a contribution of {incarnation.hex()} that nobody took")
        return candidates

    def drop_residual(self, content: StateContent) -> None:
        """Discard the residual, as a server does when it recovers the state from a worker."""
        content.residual[:] = 0
        for owner, values in content.in_residual.items():
            content.dropped[owner] = content.dropped.get(owner, 0.0) + values
        content.in_residual.clear()

    def apply_async_update(self, content: StateContent, update: AppliedAsyncUpdate) -> SentContribution:
        """Apply a straggler's contribution to the residual, and return the contribution.

        Raises:
            AccountingError: If the contribution was never recorded or is already included.
        """
        candidates = self.find(update.incarnation, update.plan, update.term)
        # A worker that was demoted twice may have had two asynchronous rounds with the same plan.
        contribution = next(
            (contribution for contribution in reversed(candidates) if contribution.base_digest == update.base_digest),
            candidates[-1],
        )
        indices = self.indices_of(contribution)
        deferred = sum(1 << index for index, weights in enumerate(update.weights) if weights.speeds in ((), []))
        content.mark_included(contribution, ~deferred)
        content.add(content.in_residual, contribution, indices, self.values_in(contribution, ~deferred))
        buckets = update.plan.buckets(self._seed, self._num_parameters, sizes=self._sizes)
        for bucket, weights in zip(buckets, update.weights, strict=False):  # The last weights are those of the buffers.
            if deferred >> bucket.index & 1:
                continue  # The divergence guard has deferred this bucket, so the worker sends it again.
            positions = slice(bucket.start, bucket.stop)
            sent = contribution.sent[positions]
            norms = [_block_norms(sent, contribution)]
            content.residual[indices[positions]] += aggregate(
                weights, [EncodedVector.from_float32(sent)], bucket.size, norms
            )
        return contribution

    def commit_round(self, content: StateContent, committed: CommittedRound) -> Indices:
        """Advance `content` by one round in place, and return the coordinates of the round.

        Raises:
            AccountingError: If a contribution of the round was never recorded or is already included.
        """
        if committed.residual_lost:
            self.drop_residual(content)
        if committed.saved_residual is not None:
            checksum, earlier_updates = committed.saved_residual
            if committed.follows_loss and checksum == zlib.crc32(bytes(content.residual.nbytes)):
                self.drop_residual(content)
            for async_update in earlier_updates:
                if zlib.crc32(content.residual.tobytes()) != checksum:
                    self.apply_async_update(content, async_update)
        for async_update in committed.async_updates:
            self.apply_async_update(content, async_update)
        plan, changed = committed.plan, [np.empty(0, np.int64)]
        selected = as_indices(plan.indexer(self._seed, self._num_parameters))
        buckets = plan.buckets(self._seed, self._num_parameters, sizes=self._sizes)
        for index, members in enumerate(committed.contributors):
            contributions = [self.find(incarnation, plan, committed.term)[-1] for incarnation in members]
            for contribution in contributions:
                content.mark_included(contribution, 1 << index)
            if index >= len(buckets):
                continue  # This bucket holds buffers.
            bucket = buckets[index]
            indices = selected[bucket.start : bucket.stop]
            updates = [contribution.sent[bucket.start : bucket.stop] for contribution in contributions]
            for contribution, update in zip(contributions, updates, strict=True):
                content.add(content.in_model, contribution, indices, update)
            norms = list(map(_block_norms, updates, contributions))
            vectors = [EncodedVector.from_float32(update) for update in updates]
            mean = aggregate(committed.weights[index], vectors, indices.size, norms)
            if (outer_step := committed.weights[index].outer_step) is not None and indices.size:
                momentum = content.momentum.setdefault(committed.term, np.zeros_like(content.vector))
                selected_momentum = momentum[indices]
                outer_step.apply(mean, selected_momentum)
                momentum[indices] = selected_momentum
            top_k = int(np.count_nonzero(mean)) + committed.weights[index].num_stragglers * plan.top_k_within(mean.size)
            mean += content.residual[indices]
            encoded = plan.make_vector(mean.size)
            encoded.insert(0, mean.size, encode_payload(mean, plan.wire_dtype, top_k if plan.top_k else None))
            decoded = encoded.decode()
            content.vector[indices] += decoded
            content.residual[indices] = mean - decoded
            content.move_to_model(indices)
            changed.append(indices)
        return np.concatenate(changed)


def _block_norms(values: Floats, contribution: SentContribution) -> Floats:
    """Return the norms with the server's precision, which for top-k is that of the packed dtypes."""
    plan = contribution.plan
    return block_norms(values, WireDtype.INT2 if plan.top_k else contribution.wire_dtype or plan.wire_dtype)
