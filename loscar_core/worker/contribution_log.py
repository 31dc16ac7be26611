"""Tracks which of a worker's contributions the global model includes, so that each one counts exactly once.

A worker's progress is its local model minus its replica. The invariant, for each coordinate, is

    progress = (sum of the worker's local steps) - (its contributions that the global model includes)

A contribution is taken once per round and is resent unchanged. For each of its buckets, a bit records whether it has
been subtracted from the progress. When the worker learns what a state includes, it subtracts the included buckets that
are not subtracted yet, and adds back the subtracted buckets that a recovery has dropped.
"""

from __future__ import annotations

from collections.abc import Container
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from loscar_core.compression.encoded_vector import EncodedVector
from loscar_core.protocol.buckets import Bucket
from loscar_core.protocol.global_model_replica import Floats
from loscar_core.protocol.inclusion_table import InclusionEntry
from loscar_core.protocol.messages import NUM_RECENT_ROUNDS, Contribution
from loscar_core.protocol.round_plan import RoundKind, RoundPlan
from loscar_core.protocol.term_history import TermHistory
from loscar_core.selection.selectors import Indexer, Indices, as_indices, indexer_size


@dataclass(slots=True)
class ContributionRecord:
    """An update that this worker sent for a round, and what is known about whether the global model includes it.

    Attributes:
        plan: Plan of the round that it was made for.
        indexer: Its K coordinates, as int64 indices or a slice.
        buckets: The round's buckets, as ranges of positions in `indexer`.
        messages: The encoded messages. They are the only copy of its values.
        subtracted_mask: Bit mask of the buckets that have been subtracted from the worker's unsent local changes.
        decided: Whether the round is known to be committed, with or without this contribution.
        terms: Terms of the servers that it was sent to. No other server can have included it.
        outcomes: Bit mask of the included buckets, for each term in which the round closed.
        async_applied: For a straggler's update, the round of the run after which the server applied it; 0 if unknown.
        outdated: Whether it is for a final round and lacks progress that has since been added back to the model.
    """

    plan: RoundPlan
    indexer: Indexer
    buckets: tuple[Bucket, ...]
    messages: tuple[Contribution, ...]
    subtracted_mask: int = 0
    decided: bool = False
    terms: set[int] = field(default_factory=set)
    outcomes: dict[int, int] = field(default_factory=dict)
    async_applied: int = 0
    outdated: bool = False

    @property
    def sort_key(self) -> tuple[int, int]:
        """(round of the run, straggler's own round or 0), which orders updates like `InclusionEntry.sort_key`."""
        return (self.async_applied, self.plan.round) if self.plan.kind.is_async else (self.plan.round, 0)

    @property
    def indices(self) -> Indices:
        return as_indices(self.indexer)

    @property
    def sent(self) -> Floats:
        """The contribution's values as the server decodes them, K float32."""
        return self.encoded_values().decode()

    def resend(self, term: int) -> tuple[Contribution, ...]:
        """Return the same messages for the server of `term`, and record that this server may have them."""
        self.messages = tuple(replace(message, term=term) for message in self.messages)
        self.terms.add(term)
        return self.messages

    def encoded_values(self, mask: int = -1) -> EncodedVector:
        """Return the sent values in their wire dtype, with 0 outside the buckets whose bit is set in `mask`."""
        vector = self.plan.make_vector(indexer_size(self.indexer))
        for message in self.messages:
            bucket = self.buckets[message.bucket]
            if not bucket.is_buffer and mask >> bucket.index & 1:
                vector.insert(bucket.start, bucket.size, message.values)
        return vector

    def buckets_in_mask(self, mask: int) -> list[Bucket]:
        """Return the buckets of parameters whose bit is set in `mask`."""
        return [bucket for bucket in self.buckets if not bucket.is_buffer and mask >> bucket.index & 1]

    def values_of_buckets(self, mask: int) -> Floats | None:
        """Return the sent values with 0 outside the buckets in `mask`, or None if it selects no parameters."""
        return self.encoded_values(mask).decode() if self.buckets_in_mask(mask) else None


class Correction(NamedTuple):
    """Bit masks of the buckets of `record` that must now be subtracted from the worker's progress, or added back."""

    record: ContributionRecord
    subtract: int
    add_back: int


class LostUpdate(NamedTuple):
    """A straggler's update that was in the server's error-feedback residual when a recovery lost that residual.

    Attributes:
        mask: Bit mask of the buckets that the server had applied.
        plans: The rounds between the update and the loss. They moved their coordinates into the global model.
    """

    record: ContributionRecord
    mask: int
    plans: tuple[RoundPlan, ...]


@dataclass(slots=True)
class ContributionLog:
    """A worker's recent contributions (model updates), kept until it is final whether the global model has them.

    Attributes:
        records: The current contribution to each round, by round.
        superseded: Contributions to rounds that were planned again after a recovery. They are kept because another
            recovery may return to a state that includes them.
        lost: Updates whose lost part has been added back to the worker's progress. They are kept for the same reason.
        sent: Number of contributions that were taken. It always equals `included + deferred + outstanding`.
        included: Number of contributions of which the global model includes at least one bucket.
        deferred: Number of contributions that missed their round, so that a later round sends their changes.
    """

    records: dict[int, ContributionRecord] = field(default_factory=dict)
    superseded: list[ContributionRecord] = field(default_factory=list)
    lost: list[LostUpdate] = field(default_factory=list)
    sent: int = 0
    included: int = 0
    deferred: int = 0

    @property
    def outstanding(self) -> int:
        return self.sent - self.included - self.deferred

    def all_records(self) -> list[ContributionRecord]:
        return [*self.superseded, *self.records.values()]

    def add(self, record: ContributionRecord) -> None:
        self.records[record.plan.round] = record
        self.sent += 1

    def in_flight_record(self, round_: int) -> ContributionRecord | None:
        """Return the update sent for `round_` if it is still unknown whether the server averaged it, otherwise None."""
        record = self.records.get(round_)
        return record if record is not None and not record.decided else None

    def last_in_flight_round_after(self, round_: int) -> int | None:
        """Return the last round after `round_` for which a sent update still awaits its result, or None."""
        in_flight = (record.plan.round for record in self.all_records() if not record.decided)
        return max((number for number in in_flight if number > round_), default=None)

    def on_round_opened(self, plan: RoundPlan) -> bool:
        """Set aside an earlier update with this round number if it has its result or was made for another `plan`.

        Returns:
            Whether this gave up an update in flight, so that the worker must stop waiting for its result.
        """
        existing = self.records.get(plan.round)
        if existing is not None and (existing.plan != plan or existing.decided):  # Asynchronous rounds reuse numbers.
            self.superseded.append(self.records.pop(plan.round))
        deferred = [record for record in self.superseded if record.plan.round == plan.round and not record.decided]
        for record in deferred:
            self.record_outcome(record, 0)
        return bool(deferred) and plan.round not in self.records

    def mark_final_contributions_outdated(self) -> None:
        """Mark the updates sent for the run's final rounds as lacking local changes that a recovery has restored."""
        for record in self.records.values():
            if record.plan.kind is RoundKind.FINAL:
                record.outdated = True

    def supersede_if_outdated(self, round_: int, term: int) -> bool:
        """Give up the update for `round_` if it is marked outdated, unless the server of `term` may already have it.

        An outdated update lacks local changes that a recovery has restored. No round follows a final round, so
        resending the old values would lose those changes.

        Returns:
            Whether the worker has to compute a new update.
        """
        record = self.in_flight_record(round_)
        if record is None or not record.outdated or term in record.terms:
            return False
        self.superseded.append(self.records.pop(round_))
        self.record_outcome(record, 0)
        return True

    def record_outcome(self, record: ContributionRecord, mask: int, term: int | None = None) -> Correction:
        """Record that the global model includes the buckets in `mask` of a contribution, and return what changes.

        `term` is the term that committed the round, or None if the contribution was given up without a commit.
        """
        if term is not None:
            record.outcomes[term] = mask
        previous_mask = record.subtracted_mask
        if record.decided:
            self._count(previous_mask, -1)
        self._count(mask, +1)
        record.decided = True
        record.subtracted_mask = mask
        return Correction(record, subtract=mask & ~previous_mask, add_back=previous_mask & ~mask)

    def revert_outcome(self, record: ContributionRecord) -> Correction:
        """Mark a contribution as in flight again, because the run was recovered from a state before its round."""
        previous_mask = record.subtracted_mask
        if record.decided:
            self._count(previous_mask, -1)
        record.decided = False
        record.subtracted_mask = 0
        return Correction(record, subtract=0, add_back=previous_mask)

    def reconcile(self, entry: InclusionEntry | None, round_: int, term_history: TermHistory) -> list[Correction]:
        """Update the outcomes of all records from a downloaded global model, and return those that have changed.

        Args:
            entry: This worker's last contribution that the model includes; None if that is unknown.
            round_: Last committed round of the model.
            term_history: Which term committed which of its rounds.
        """
        corrections = []
        # A straggler's rounds are numbered separately, so its entry may be ahead of `round_`.
        last_round = round_ if entry is None else max(round_, entry.round)
        entry_term = None if entry is None else self._find_applying_term(entry)

        for record in self.all_records():
            if record.plan.kind.is_async and not record.async_applied:
                if entry is None or entry.async_round != record.plan.round:
                    if not record.decided and record.plan.round != round_ + 1:  # The next round may still be open.
                        self.record_outcome(record, 0)
                    continue
                record.async_applied = entry.round

            # The inclusion table has only this worker's last included contribution. Compare the record with it.
            run_round = record.sort_key[0]
            term = term_history.term_of(run_round)
            if run_round > last_round:
                correction = self.revert_outcome(record)
            elif entry is None or entry.sort_key > record.sort_key:
                # If a later contribution is included, the worker knew this record's outcome when it sent that one.
                mask = record.outcomes.get(term, 0)
                if record.plan.kind.is_async and record.terms == {entry_term}:
                    # One server has applied both updates. A recovery from an older checkpoint of the same round may
                    # have overwritten the outcome since, because asynchronous updates do not change the position.
                    mask = (1 << len(record.buckets)) - 1
                correction = self.record_outcome(record, mask, term)
            elif entry.sort_key == record.sort_key:
                correction = self.record_outcome(record, entry.buckets if term in record.terms else 0, term)
            else:
                correction = self.record_outcome(record, 0, term)

            if correction.subtract or correction.add_back:
                corrections.append(correction)
        return corrections

    def _find_applying_term(self, entry: InclusionEntry) -> int | None:
        """Return the term of the server that applied the update which `entry` names, or None if that is ambiguous."""
        key = bool(entry.async_round), entry.async_round or entry.round
        candidates = [record for record in self.all_records() if (record.plan.kind.is_async, record.plan.round) == key]
        terms = {term for record in candidates for term in record.terms}
        return terms.pop() if len(terms) == 1 else None

    def clear(self) -> None:
        """Forget all records. The counters stay unchanged."""
        self.records.clear()
        self.superseded.clear()
        self.lost.clear()

    def drop(self, record_ids: Container[int]) -> None:
        """Remove the records whose `id()` is in `record_ids`."""
        self.records = {round_: record for round_, record in self.records.items() if id(record) not in record_ids}
        self.superseded = [record for record in self.superseded if id(record) not in record_ids]
        self.lost = [update for update in self.lost if id(update.record) not in record_ids]

    def prune_before(self, round_: int) -> None:
        """Remove the decided records of the rounds before `round_`, which no recovery can undo anymore."""

        def is_durable(record: ContributionRecord) -> bool:
            # An asynchronous update can be lost with the server's residual until later rounds have covered it.
            extra_rounds = NUM_RECENT_ROUNDS if record.plan.kind.is_async else 0
            return record.decided and record.sort_key[0] + extra_rounds < round_

        records = [*self.all_records(), *(update.record for update in self.lost)]
        self.drop({id(record) for record in records if is_durable(record)})

    def _count(self, mask: int, change: int) -> None:
        if mask:
            self.included += change
        else:
            self.deferred += change
