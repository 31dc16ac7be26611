"""Recomputes the states of a run from its contributions, and tracks which contributions each state includes.

The inputs are the contributions of the workers (`SentContribution`) and the rounds that the server committed
(`CommittedRound`). From these, `Accountant` recomputes the global model c and the error-feedback residual e bit for
bit, as well as the sum of each owner's contributions in both. The digests then show whether the server aggregated
what it reported, and the sums show whether all progress of a worker is accounted for.

The module performs no I/O. In-memory schedules and the audit of real processes both use it. Below, d is the number
of parameters.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray

from loscar_core.compression.dtypes import WireDtype, decode, encode_view
from loscar_core.protocol.buckets import Bucket, chunk_ranges
from loscar_core.protocol.global_model_replica import Floats
from loscar_core.protocol.round_plan import RoundPlan
from loscar_core.protocol.transfer_sizes import TransferSizes
from loscar_core.protocol.worker_identity import worker_id_of
from loscar_core.selection.selectors import Indices, as_indices
from loscar_core.server.aggregation.update_rule import BucketWeights, aggregate

Doubles = NDArray[np.float64]


class UnaccountedError(AssertionError):
    """The records of a run contradict each other."""


@dataclass(frozen=True, slots=True, eq=False)
class Taken:
    """A contribution as recorded by its worker.

    Attributes:
        incarnation: Incarnation of the worker.
        plan: Plan of the round.
        term: Term of the server that the contribution was made for.
        base_digest: Digest of the state that the progress is measured from.
        sent: The update δ̂ as the server decodes it, float32.
        indices: Ascending int64 coordinates for a top-k selection, otherwise None.
        owner: Key under which the progress is summed, or None to leave it out of the sums.
    """

    incarnation: bytes
    plan: RoundPlan
    term: int
    base: int
    sent: Floats
    chosen: Indices | None = None
    owner: Hashable = None


@dataclass(frozen=True, slots=True)
class FromAside:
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
    base: int


@dataclass(frozen=True, slots=True)
class Closed:
    """A round that a server committed.

    Attributes:
        plan: Plan of the round.
        term: Term of the server.
        weights: Aggregation weights of each bucket.
        contributors: For each bucket, the incarnations included in its sum, ordered by slot.
        async_updates: Straggler updates applied since the previous round, in order.
        residual_lost: Whether the server recovered the previous state from a worker, which has no residual.
    """

    plan: RoundPlan
    term: int
    weights: tuple[BucketWeights, ...]
    parts: tuple[tuple[bytes, ...], ...]
    aside: tuple[FromAside, ...] = ()
    remainder_lost: bool = False


@dataclass
class Content:
    """A state of the run, broken down by contribution.

    Attributes:
        vector: Global model c, float32 of shape (d,).
        residual: Error-feedback residual e, float32 of shape (d,).
        in_model: Sum of each owner's contributions in c, float64 of shape (d,).
        in_residual: Sum of each owner's contributions in e, float64 of shape (d,).
        included: Bitmap of the included buckets of each contribution.
    """

    vector: Floats
    remainder: Floats
    carried: dict[Hashable, Doubles] = field(default_factory=dict)
    waiting: dict[Hashable, Doubles] = field(default_factory=dict)
    inside: dict[Taken, int] = field(default_factory=dict)

    def copy(self) -> Content:
        carried, waiting = ({key: sum_.copy() for key, sum_ in sums.items()} for sums in (self.carried, self.waiting))
        return Content(self.vector.copy(), self.remainder.copy(), carried, waiting, self.inside.copy())

    def of(self, owner: Hashable) -> Doubles:
        """Return the sum of an owner's contributions in the model and the residual, float64 of shape (d,)."""
        return self.carried.get(owner, np.zeros(self.vector.size)) + self.waiting.get(owner, 0.0)

    def count(self, contribution: Taken, bucket_mask: int) -> None:
        """Mark the buckets in a bitmap as included. Raises AccountingError if one is already included."""
        if self.inside.get(contribution, 0) & bucket_mask:
            raise UnaccountedError(f"round {contribution.plan.round}: a contribution is in twice")
        self.inside[contribution] = self.inside.get(contribution, 0) | bucket_mask

    def add(self, sums: dict[Hashable, Doubles], contribution: Taken, indices: Indices, values: Floats) -> None:
        """Add values of a contribution to its owner's sum in `in_model` or `in_residual`."""
        if contribution.owner is not None:
            sums.setdefault(contribution.owner, np.zeros(self.vector.size))[indices] += values

    def carry(self, indices: Indices) -> None:
        """Move the owners' sums at the given coordinates from the residual to the model."""
        for owner, values in self.waiting.items():
            self.carried.setdefault(owner, np.zeros(self.vector.size))[indices] += values[indices]
            values[indices] = 0


class Account:
    """Stores the contributions of a run and recomputes its states from them.

    Args:
        seed: Seed of the run.
        num_parameters: Number of parameters of the model.
        sizes: Bucket and message sizes of the run.
    """

    def __init__(self, seed: int, dimension: int, sizes: TransferSizes) -> None:
        self._sizes = sizes
        self._seed = seed
        self._dimension = dimension
        self._taken: dict[tuple[bytes, RoundPlan], list[Taken]] = defaultdict(list)

    def initial(self, vector: Floats) -> Content:
        """Return the content of the run's initial state."""
        return Content(vector.copy(), np.zeros_like(vector))

    def take(self, contribution: Taken) -> None:
        """Record a contribution. Contributions must be recorded in the order in which they were made."""
        for key in {contribution.incarnation, worker_id_of(contribution.incarnation)}:
            self._taken[key, contribution.plan].append(contribution)

    def where(self, contribution: Taken) -> Indices:
        """Return the coordinates of a contribution."""
        return (
            as_indices(contribution.plan.indexer(self._seed, self._dimension))
            if contribution.chosen is None
            else contribution.chosen
        )

    def find(self, incarnation: bytes, plan: RoundPlan, term: int) -> list[Taken]:
        """Return a member's contributions to a round, oldest first.

        The last one is usually the one that the server included. A worker that resumed from a checkpoint may have
        resent a contribution of its previous process.

        Raises:
            AccountingError: If no such contribution was recorded.
        """
        for key in (incarnation, worker_id_of(incarnation)):
            candidates = [
                contribution for contribution in self._taken.get((key, plan), ()) if contribution.term <= term
            ]
            if candidates:
                return candidates
        raise UnaccountedError(f"round {plan.round} has a contribution of {incarnation.hex()} that nobody took")

    def lose_remainder(self, content: Content) -> None:
        """Discard the residual, as a server does when it recovers the state from a worker."""
        content.remainder[:] = 0
        content.waiting.clear()

    def take_in(self, content: Content, update: FromAside) -> Taken:
        """Apply a straggler's contribution to the residual, and return the contribution.

        Raises:
            AccountingError: If the contribution was never recorded or is already included.
        """
        candidates = self.find(update.incarnation, update.plan, update.term)
        # A worker that was demoted twice may have had two asynchronous rounds with the same plan.
        contribution = next(
            (contribution for contribution in reversed(candidates) if contribution.base == update.base), candidates[-1]
        )
        indices = self.where(contribution)
        content.count(contribution, -1)
        content.add(content.waiting, contribution, indices, contribution.sent)
        buckets = update.plan.buckets(self._seed, self._dimension, sizes=self._sizes)
        for bucket, weights in zip(buckets, update.weights, strict=False):  # The last weights are those of the buffers.
            positions = slice(bucket.start, bucket.stop)
            content.remainder[indices[positions]] += aggregate(weights, [contribution.sent[positions]], bucket.size)
        return contribution

    def close(self, content: Content, committed: Closed) -> Indices:
        """Advance `content` by one round in place, and return the coordinates of the round.

        Raises:
            AccountingError: If a contribution of the round was never recorded or is already included.
        """
        if committed.remainder_lost:
            self.lose_remainder(content)
        for async_update in committed.aside:
            self.take_in(content, async_update)
        plan, changed = committed.plan, [np.empty(0, np.int64)]
        selected = as_indices(plan.indexer(self._seed, self._dimension))
        buckets = plan.buckets(self._seed, self._dimension, sizes=self._sizes)
        for index, members in enumerate(committed.parts):
            contributions = [self.find(incarnation, plan, committed.term)[-1] for incarnation in members]
            for contribution in contributions:
                content.count(contribution, 1 << index)
            if index >= len(buckets):
                continue  # This bucket holds buffers.
            bucket = buckets[index]
            bucket_values = [_bucket_values(contribution, bucket) for contribution in contributions]
            indices = selected[bucket.start : bucket.stop]
            if plan.is_top_k:
                indices = np.unique(
                    np.concatenate(
                        [
                            changed[0],
                            *(top_k_indices for top_k_indices, _ in bucket_values if top_k_indices is not None),
                        ]
                    )
                )
            updates = np.zeros((len(contributions), indices.size), np.float32)
            for contribution, update, (top_k_indices, values) in zip(
                contributions, updates, bucket_values, strict=True
            ):
                update[slice(None) if top_k_indices is None else np.searchsorted(indices, top_k_indices)] = values
                content.add(content.carried, contribution, indices if top_k_indices is None else top_k_indices, values)
            mean = aggregate(committed.weights[index], updates, indices.size) + content.remainder[indices]
            decoded = self._rounded(mean, bucket, plan.wire_dtype)
            content.vector[indices] += decoded
            content.remainder[indices] = mean - decoded
            content.carry(indices)
            changed.append(indices)
        return np.concatenate(changed)

    def _rounded(self, mean: Floats, bucket: Bucket, dtype: WireDtype) -> Floats:
        """Return the mean of a bucket after a round trip through the codec, which encodes each chunk separately."""
        decoded, full_bucket = np.empty_like(mean), Bucket(bucket.index, 0, mean.size, alignment=bucket.alignment)
        for offset, length in chunk_ranges(full_bucket, int(self._sizes.message_bytes / dtype.itemsize)):
            chunk = slice(offset, offset + length)
            decoded[chunk] = decode(encode_view(mean[chunk], dtype), dtype, length)
        return decoded


def _bucket_values(contribution: Taken, bucket: Bucket) -> tuple[Indices | None, Floats]:
    """Return the top-k coordinates (or None) and the values of a contribution within a bucket."""
    if contribution.chosen is None:
        return None, contribution.sent[bucket.start : bucket.stop]
    start, stop = np.searchsorted(contribution.chosen, (bucket.start, bucket.stop))
    return contribution.chosen[start:stop], contribution.sent[start:stop]
