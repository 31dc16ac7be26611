"""What every state of a run is made of: which contribution is in it, once, and whose.

The account is told facts only: what each worker has taken for a round (`Taken`), and what a server has closed a round
with (`Closed`). From these it works out each state anew: the consensus c and the remainder e, which later rounds still
have to carry, equal to the server's bit for bit; and for each owner the sum of its contributions in both. So digests
tell whether a server has added up what it says, and a worker's own sums tell whether all that it has learned is there.

It has no I/O and knows neither machines nor processes: schedules in memory and the audit of real processes share it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray

from loscar_core.compression.dtypes import WireDtype, decode, encode_view
from loscar_core.protocol.buckets import Bucket, chunk_ranges
from loscar_core.protocol.identity import worker_id_of
from loscar_core.protocol.replica import Floats
from loscar_core.protocol.round_plan import RoundPlan
from loscar_core.protocol.sizes import Sizes
from loscar_core.selection.selectors import Indices, as_indices
from loscar_core.server.aggregation.update_rule import BucketWeights, aggregate

Doubles = NDArray[np.float64]


class UnaccountedError(AssertionError):
    """The facts contradict each other."""


@dataclass(frozen=True, slots=True, eq=False)
class Taken:
    """One contribution, as its worker took it.

    Attributes:
        incarnation: the worker's.
        plan: of its round.
        term: of the server that it was taken for.
        base: digest of the state that its progress is measured from.
        sent: δ̂ as the server decodes it, float32.
        chosen: with an explicit selection its coordinates, int64 ascending; otherwise None.
        owner: whose progress it is; None if nobody asks.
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
    """A server has taken in what a member contributed to a round of its own.

    Attributes:
        incarnation: the member's.
        plan: of that round.
        term: the server's.
        weights: of the contributions, per part.
        base: digest of the member's state before that round.
    """

    incarnation: bytes
    plan: RoundPlan
    term: int
    weights: tuple[BucketWeights, ...]
    base: int


@dataclass(frozen=True, slots=True)
class Closed:
    """A server has committed a round.

    Attributes:
        plan: of the round.
        term: the server's.
        weights: of the contributions, per part.
        parts: for each part who is in its sum, by slot.
        aside: what came from aside since the round before, in order.
        remainder_lost: the server went on from a worker's copy of the state before, which has no remainder.
    """

    plan: RoundPlan
    term: int
    weights: tuple[BucketWeights, ...]
    parts: tuple[tuple[bytes, ...], ...]
    aside: tuple[FromAside, ...] = ()
    remainder_lost: bool = False


@dataclass
class Content:
    """What one state is made of.

    Attributes:
        vector: c, d float32.
        remainder: e, d float32.
        carried, waiting: by owner the sum of its contributions in c, and in e; d float64.
        inside: the contributions that are in, with a bitmap of their parts.
    """

    vector: Floats
    remainder: Floats
    carried: dict[Hashable, Doubles] = field(default_factory=dict)
    waiting: dict[Hashable, Doubles] = field(default_factory=dict)
    inside: dict[Taken, int] = field(default_factory=dict)

    def copy(self) -> Content:
        carried, waiting = ({whose: sum_.copy() for whose, sum_ in of.items()} for of in (self.carried, self.waiting))
        return Content(self.vector.copy(), self.remainder.copy(), carried, waiting, self.inside.copy())

    def of(self, owner: Hashable) -> Doubles:
        """All that an owner has in it, d float64."""
        return self.carried.get(owner, np.zeros(self.vector.size)) + self.waiting.get(owner, 0.0)

    def count(self, taken: Taken, parts: int) -> None:
        """These parts of a contribution get in, as a bitmap. Raises UnaccountedError if one is in already."""
        if self.inside.get(taken, 0) & parts:
            raise UnaccountedError(f"round {taken.plan.round}: a contribution is in twice")
        self.inside[taken] = self.inside.get(taken, 0) | parts

    def add(self, to: dict[Hashable, Doubles], taken: Taken, where: Indices, values: Floats) -> None:
        """Add values of a contribution to its owner's sum in c or e."""
        if taken.owner is not None:
            to.setdefault(taken.owner, np.zeros(self.vector.size))[where] += values

    def carry(self, where: Indices) -> None:
        """A round has carried what was waiting at these coordinates."""
        for owner, values in self.waiting.items():
            self.carried.setdefault(owner, np.zeros(self.vector.size))[where] += values[where]
            values[where] = 0


class Account:
    """All contributions of a run, and the content of its states.

    Args:
        seed: the run's.
        dimension: d.
        sizes: how the model is cut.
    """

    def __init__(self, seed: int, dimension: int, sizes: Sizes) -> None:
        self._sizes = sizes
        self._seed = seed
        self._dimension = dimension
        self._taken: dict[tuple[bytes, RoundPlan], list[Taken]] = defaultdict(list)

    def initial(self, vector: Floats) -> Content:
        """The content of the run's first state."""
        return Content(vector.copy(), np.zeros_like(vector))

    def take(self, taken: Taken) -> None:
        """A worker has taken a contribution; tell them in order."""
        for whose in {taken.incarnation, worker_id_of(taken.incarnation)}:
            self._taken[whose, taken.plan].append(taken)

    def where(self, taken: Taken) -> Indices:
        """A contribution's coordinates."""
        return as_indices(taken.plan.indexer(self._seed, self._dimension)) if taken.chosen is None else taken.chosen

    def find(self, incarnation: bytes, plan: RoundPlan, term: int) -> list[Taken]:
        """What a member contributed to a round: usually the last of these. One that was resumed from a saved state may
        have sent again what its former process took. Raises UnaccountedError if there is nothing."""
        for whose in (incarnation, worker_id_of(incarnation)):
            found = [taken for taken in self._taken.get((whose, plan), ()) if taken.term <= term]
            if found:
                return found
        raise UnaccountedError(f"round {plan.round} has a contribution of {incarnation.hex()} that nobody took")

    def lose_remainder(self, content: Content) -> None:
        """A server goes on with this state from a worker's copy."""
        content.remainder[:] = 0
        content.waiting.clear()

    def take_in(self, content: Content, aside: FromAside) -> Taken:
        """A contribution that was made aside gets into the remainder. Returns it.

        Raises:
            UnaccountedError: nobody has taken it, or it is in already.
        """
        found = self.find(aside.incarnation, aside.plan, aside.term)
        # Who was aside twice may have been in two rounds with the same plan.
        taken = next((taken for taken in reversed(found) if taken.base == aside.base), found[-1])
        where = self.where(taken)
        content.count(taken, -1)
        content.add(content.waiting, taken, where, taken.sent)
        parts = aside.plan.buckets(self._seed, self._dimension, sizes=self._sizes)
        for part, weights in zip(parts, aside.weights, strict=False):  # The last weights are those of the buffers.
            positions = slice(part.start, part.stop)
            content.remainder[where[positions]] += aggregate(weights, [taken.sent[positions]], part.size)
        return taken

    def close(self, content: Content, closed: Closed) -> Indices:
        """Turn the content of a state into that of the next one; returns the round's coordinates.

        Raises:
            UnaccountedError: nobody has taken one of its contributions, or one is in already.
        """
        if closed.remainder_lost:
            self.lose_remainder(content)
        for aside in closed.aside:
            self.take_in(content, aside)
        plan, changed = closed.plan, [np.empty(0, np.int64)]
        selected = as_indices(plan.indexer(self._seed, self._dimension))
        parts = plan.buckets(self._seed, self._dimension, sizes=self._sizes)
        for index, members in enumerate(closed.parts):
            taken = [self.find(incarnation, plan, closed.term)[-1] for incarnation in members]
            for each in taken:
                content.count(each, 1 << index)
            if index >= len(parts):
                continue  # statistics
            part = parts[index]
            pieces = [_piece(each, part) for each in taken]
            where = selected[part.start : part.stop]
            if plan.is_top_k:
                where = np.unique(np.concatenate([changed[0], *(chosen for chosen, _ in pieces if chosen is not None)]))
            updates = np.zeros((len(taken), where.size), np.float32)
            for each, update, (chosen, values) in zip(taken, updates, pieces, strict=True):
                update[slice(None) if chosen is None else np.searchsorted(where, chosen)] = values
                content.add(content.carried, each, where if chosen is None else chosen, values)
            mean = aggregate(closed.weights[index], updates, where.size) + content.remainder[where]
            answer = self._rounded(mean, part, plan.wire_dtype)
            content.vector[where] += answer
            content.remainder[where] = mean - answer
            content.carry(where)
            changed.append(where)
        return np.concatenate(changed)

    def _rounded(self, mean: Floats, part: Bucket, kind: WireDtype) -> Floats:
        """What of a part's mean is in its answer, each message of which is encoded by itself."""
        answer, whole = np.empty_like(mean), Bucket(part.index, 0, mean.size, alignment=part.alignment)
        for offset, length in chunk_ranges(whole, int(self._sizes.message_bytes / kind.itemsize)):
            piece = slice(offset, offset + length)
            answer[piece] = decode(encode_view(mean[piece], kind), kind, length)
        return answer


def _piece(taken: Taken, part: Bucket) -> tuple[Indices | None, Floats]:
    """A contribution's values in a part, and their coordinates if it has chosen them."""
    if taken.chosen is None:
        return None, taken.sent[part.start : part.stop]
    start, stop = np.searchsorted(taken.chosen, (part.start, part.stop))
    return taken.chosen[start:stop], taken.sent[start:stop]
