"""The ledger of a worker's contributions: whether each is in the consensus, and whether it was subtracted.

The invariant, per coordinate: x − a = (this worker's local steps) − (its contributions that are in c). A contribution
is taken once per round, and resent byte for byte. For each of its parts a bit says whether it was *subtracted* from the
progress x − a. When the worker learns what a state includes, it corrects the difference: included but not subtracted →
subtract; subtracted but not included (a recovery has abandoned the round) → add back.
"""

from __future__ import annotations

from collections.abc import Container, Iterator
from dataclasses import dataclass, field

import numpy as np

from loscar_core.array_pool import ArrayPool
from loscar_core.compression.dtypes import decode_into, value_count
from loscar_core.protocol.buckets import Bucket
from loscar_core.protocol.history import TERM_CONFIRMATION_S, TermHistory
from loscar_core.protocol.inclusion import InclusionEntry
from loscar_core.protocol.messages import NUM_RECENT_ROUNDS, Contribution
from loscar_core.protocol.replica import Floats
from loscar_core.protocol.round_plan import RoundKind, RoundPlan
from loscar_core.selection.selectors import Indexer, Indices, as_indices, indexer_size


@dataclass(slots=True)
class ContributionRecord:
    """One contribution.

    Attributes:
        plan: of its round.
        indexer: its coordinates, K int64 or a range of them.
        cached_values: δ̂, or None if `sent` has to decode it.
        buckets: the round's parts, in positions of `where`.
        messages: as they were sent, to be resent unchanged.
        subtracted_mask: bitmap of the parts that are subtracted from x − a.
        decided: whether the state that the worker follows has closed the round, with or without it.
        terms: server terms that it was sent to; other servers cannot have it.
        outcomes: the included parts, for each term that has closed the round.
        sent_all_progress: whether there was no progress on other coordinates.
        async_applied: if it was made aside: the run's round after which it was taken in; 0 as long as that is unknown.
        outdated: whether it belongs to a final round and lacks progress that was added back to the model since.
    """

    plan: RoundPlan
    indexer: Indexer
    cached_values: Floats | None
    buckets: tuple[Bucket, ...]
    messages: tuple[Contribution, ...]
    subtracted_mask: int = 0
    decided: bool = False
    terms: set[int] = field(default_factory=set)
    outcomes: dict[int, int] = field(default_factory=dict)
    sent_all_progress: bool = False
    async_applied: int = 0
    outdated: bool = False

    @property
    def sort_key(self) -> tuple[int, int]:
        """As that of its entry in the inclusion table."""
        return (self.async_applied, self.plan.round) if self.plan.kind.is_async else (self.plan.round, 0)

    @property
    def indices(self) -> Indices:
        return as_indices(self.indexer)

    @property
    def sent(self) -> Floats:
        """δ̂ as the server decodes it, K float32."""
        if self.cached_values is not None:
            return self.cached_values
        sent = ArrayPool().allocate(indexer_size(self.indexer))
        for here, values in self.iter_decoded():
            sent[here] = values
        return sent

    def iter_decoded(self) -> Iterator[tuple[slice, Floats]]:
        """Positions and δ̂ of each part, decoded from the messages."""
        kind = self.plan.wire_dtype
        for part in self.buckets:
            if part.is_buffer:
                continue
            values = np.zeros(part.size, np.float32)
            for message in self.messages:
                if message.bucket == part.index and message.values:
                    rest = values[message.offset :]
                    decode_into(message.values, kind, rest[: value_count(kind, len(message.values), rest.size)])
            yield slice(part.start, part.stop), values

    def buckets_in_mask(self, mask: int) -> list[Bucket]:
        """The parts of a bitmap that have values."""
        return [p for p in self.buckets if not p.is_buffer and mask >> p.index & 1]

    def masked_values(self, mask: int) -> Floats | None:
        """δ̂ on the parts of a bitmap and 0 elsewhere; None if the bitmap has none."""
        chosen = self.buckets_in_mask(mask)
        if not chosen:
            return None
        sent = self.sent
        if len(chosen) == sum(not p.is_buffer for p in self.buckets):
            return sent
        masked = np.zeros_like(sent)
        for p in chosen:
            masked[p.start : p.stop] = sent[p.start : p.stop]
        return masked


@dataclass(slots=True)
class UnconfirmedSum:
    """The sum of dropped contributions to rounds of a new server term, which may still be abandoned as a whole.

    Attributes:
        term_start_s: run time when this worker saw the term's first round.
        first_round: the first of those rounds.
        values: their sum, d float32; empty for a large model, whose worker would lose this progress.
        count: their number.
    """

    term_start_s: float
    first_round: int
    values: Floats
    count: int = 0


@dataclass(slots=True)
class ContributionLog:
    """The records that may still change, by round, and the number of all contributions by outcome.

    `sent` = `included` + `deferred` + `outstanding` at any time.

    A round may be planned again after a recovery, for example as the final one. A contribution by the earlier plan is
    kept as `superseded`, since the next recovery may return to a state that has it.
    """

    records: dict[int, ContributionRecord] = field(default_factory=dict)
    superseded: list[ContributionRecord] = field(default_factory=list)
    sent: int = 0
    included: int = 0
    deferred: int = 0
    unconfirmed_sums: dict[int, UnconfirmedSum] = field(default_factory=dict)
    """By term."""

    @property
    def outstanding(self) -> int:
        return self.sent - self.included - self.deferred

    def counts(self) -> dict[str, int]:
        """sent = included + deferred + outstanding"""
        return {
            "sent": self.sent,
            "included": self.included,
            "deferred": self.deferred,
            "outstanding": self.outstanding,
        }

    def all_records(self) -> list[ContributionRecord]:
        return [*self.superseded, *self.records.values()]

    def add(self, record: ContributionRecord) -> None:
        self.records[record.plan.round] = record
        self.sent += 1

    def in_flight_record(self, round_: int) -> ContributionRecord | None:
        """The contribution to a round that is not decided yet."""
        record = self.records.get(round_)
        return record if record is not None and not record.decided else None

    def last_in_flight_round_after(self, round_: int) -> int | None:
        """The last round after this one with an undecided contribution, or None."""
        return max((r.plan.round for r in self.all_records() if not r.decided and r.plan.round > round_), default=None)

    def on_round_opened(self, plan: RoundPlan) -> bool:
        """A round is open with this plan; set aside a contribution that was taken by another plan.

        Returns:
            Whether a contribution in flight was set aside.
        """
        current = self.records.get(plan.round)
        if current is not None and (current.plan != plan or current.decided):  # aside, numbers may come again
            self.superseded.append(self.records.pop(plan.round))
        given_back = [r for r in self.superseded if r.plan.round == plan.round and not r.decided]
        for record in given_back:
            self.record_outcome(record, 0)
        return bool(given_back) and plan.round not in self.records

    def mark_final_contributions_outdated(self) -> None:
        """Record that the model has regained progress that the contributions to final rounds do not contain."""
        for record in self.records.values():
            if record.plan.kind is RoundKind.FINAL:
                record.outdated = True

    def supersede_if_outdated(self, round_: int, term: int) -> bool:
        """Give up an outdated contribution to this round, unless the server of this term may have it already.

        No round follows a final round, so resending the old values (R6) would lose the regained progress.

        Returns:
            Whether the worker has to take a new contribution.
        """
        record = self.in_flight_record(round_)
        if record is None or not record.outdated or term in record.terms:
            return False
        self.superseded.append(self.records.pop(round_))
        self.record_outcome(record, 0)
        return True

    def record_outcome(self, record: ContributionRecord, mask: int, term: int | None = None) -> tuple[int, int]:
        """The followed state has closed the record's round, and includes the parts in `mask`.

        Args:
            term: the server term that closed it; None if the round is planned again.

        Returns:
            Bitmaps of the parts to subtract now and of the parts to add back now.
        """
        if term is not None:
            record.outcomes[term] = mask
        was = record.subtracted_mask
        if not record.decided:
            record.decided = True
            self._count(mask, +1)
        elif bool(was) != bool(mask):
            self._count(was, -1)
            self._count(mask, +1)
        record.subtracted_mask = mask
        return mask & ~was, was & ~mask

    def revert_outcome(self, record: ContributionRecord) -> int:
        """The followed state went back to before the record's round: the contribution is in flight again.

        Returns:
            Bitmap of the parts to add back now.
        """
        was = record.subtracted_mask
        if record.decided:
            self._count(was, -1)
        record.decided = False
        record.subtracted_mask = 0
        return was

    def reconcile(
        self, entry: InclusionEntry | None, round_: int, term_history: TermHistory
    ) -> list[tuple[ContributionRecord, int, int]]:
        """Make all records agree with a state that was received by value.

        Args:
            entry: this worker's entry in the state's inclusion table; None if the table may have forgotten it.
            round_: the state's round.
            term_history: the state's lineage.

        Returns:
            (record, parts to subtract, parts to add back) for each record that needs a correction.
        """
        todo = []
        last = round_ if entry is None else max(round_, entry.round)  # the exchange aside has numbers of its own
        for record in self.all_records():
            if record.plan.kind.is_async and not record.async_applied:
                if entry is None or entry.async_round != record.plan.round:
                    if not record.decided and record.plan.round != round_ + 1:  # else its round may go on
                        self.record_outcome(record, 0)
                    continue
                record.async_applied = entry.round
            number = record.sort_key[0]
            term = term_history.term_of(number)
            if number > last:
                subtract, add_back = 0, self.revert_outcome(record)
            elif entry is None:
                subtract, add_back = self.record_outcome(record, record.outcomes.get(term, 0), term)
            elif entry.sort_key == record.sort_key:
                subtract, add_back = self.record_outcome(record, entry.buckets if term in record.terms else 0, term)
            elif entry.sort_key > record.sort_key:
                # A later contribution is in. When it was taken, this worker knew whether the state has this one.
                subtract, add_back = self.record_outcome(record, record.outcomes.get(term, 0), term)
            else:
                subtract, add_back = self.record_outcome(record, 0, term)
            if subtract or add_back:
                todo.append((record, subtract, add_back))
        return todo

    def drop(self, record_ids: Container[int]) -> None:
        """Forget these records, by their `id`."""
        self.records = {n: r for n, r in self.records.items() if id(r) not in record_ids}
        self.superseded = [r for r in self.superseded if id(r) not in record_ids]

    def prune_before(self, round_: int, *, term_unconfirmed: bool) -> list[ContributionRecord]:
        """Drop the decided records of rounds before this one, which can no longer be abandoned one by one (R7).

        Args:
            term_unconfirmed: whether the newest term may still be abandoned as a whole. Then records that were sent to an earlier
                term are kept, since the state before this term may have them.

        Returns:
            The dropped records.
        """

        def over(record: ContributionRecord) -> bool:
            kept = NUM_RECENT_ROUNDS if record.plan.kind.is_async else 0  # until the run's rounds have carried it
            over = record.sort_key[0] + kept < round_
            return over and record.decided and not (term_unconfirmed and len(record.terms) > 1)

        forgotten = [r for r in self.all_records() if over(r)]
        self.drop({id(r) for r in forgotten})
        return forgotten

    def prune(self, round_: int, term_history: TermHistory, term_start_s: float, now_s: float, size: int) -> None:
        """Drop records that a majority has gone on from, since their rounds can no longer be abandoned one by one (R7).
        While the newest term can still be abandoned as a whole, the sum of the dropped records is kept.

        Args:
            term_history: of the followed state.
            term_start_s, now_s: run time when the newest term began here, and now.
            size: of the sum: d, or 0 for a large model, which has none.
        """
        self.unconfirmed_sums = {
            term: e for term, e in self.unconfirmed_sums.items() if now_s < e.term_start_s + TERM_CONFIRMATION_S
        }
        young = now_s < term_start_s + TERM_CONFIRMATION_S
        forgotten = self.prune_before(round_, term_unconfirmed=young)
        term = term_history.term_starts[-1][0] if term_history.term_starts else 0
        for record in forgotten if young else ():
            if not record.buckets_in_mask(record.subtracted_mask) or term_history.term_of(record.sort_key[0]) != term:
                continue
            if term not in self.unconfirmed_sums:
                self.unconfirmed_sums[term] = UnconfirmedSum(
                    term_start_s, record.sort_key[0], np.zeros(size, np.float32)
                )
            early = self.unconfirmed_sums[term]
            sent = record.masked_values(record.subtracted_mask) if size else None
            if sent is not None and sent.any():  # otherwise the zeros are never written, and take no memory
                early.values[record.indexer] += sent
            early.count += 1

    def pop_abandoned_sums(self, entry: InclusionEntry | None, term_history: TermHistory) -> list[Floats]:
        """Remove the sums that a new state does not contain: those of terms that its lineage lacks, or without an entry
        in its inclusion table (two servers may have used the same term number).

        Args:
            entry: as in `resolve`.

        Returns:
            The removed sums, d float32 each, which have to be added to the model again.
        """
        known = {term for term, _ in term_history.term_starts}
        missing = [
            term
            for term, e in self.unconfirmed_sums.items()
            if term not in known or (entry is not None and entry.round < e.first_round)
        ]
        given_up = [self.unconfirmed_sums.pop(term) for term in missing]
        for early in given_up:
            self.included -= early.count
            self.deferred += early.count
        return [early.values for early in given_up if early.values.size]

    def _count(self, mask: int, by: int) -> None:
        if mask:
            self.included += by
        else:
            self.deferred += by
