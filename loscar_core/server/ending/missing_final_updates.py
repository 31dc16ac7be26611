"""Finds the workers whose last training steps the final model lacks, so that logs, status and summary can say so."""

from __future__ import annotations

from collections.abc import Set

from loscar_core.server.aggregation.accumulator import RoundAccumulator
from loscar_core.server.membership.member import Member
from loscar_core.server.rounds.sync_aggregator import SyncAggregator


def describe_missing_final_update(name: str, reason: str) -> str:
    return f"the final model lacks progress of worker {name}: {reason}"


class MissingFinalUpdateTracker:
    """Finds the workers that have trained but missed the final rounds, which collect all training not yet averaged."""

    def __init__(self, aggregator: SyncAggregator, complete_stragglers: Set[bytes]) -> None:
        self._aggregator = aggregator
        self._contributors: set[bytes] | None = None  # Workers in every final round that this server has committed.
        self._complete_stragglers = complete_stragglers  # A live view of `StragglerTable.completed`.
        self._abandoned: set[bytes] = set()
        self._disconnected: dict[bytes, str] = {}

    def on_final_round(self, final_round: RoundAccumulator) -> None:
        """Record the contributors of a committed final round."""
        included = {final_round.slots[slot] for slot in final_round.fully_contributed_slots()}
        self._contributors = included if self._contributors is None else self._contributors & included
        self._abandoned |= self._aggregator.abandoned
        self._disconnected |= self._aggregator.disconnected.names_by_worker()

    def on_run_finished(self) -> dict[str, str]:
        """Return, by worker name, why the final model lacks a worker's last training. Call this when the run ends."""
        complete, members = self.complete_workers(), self._aggregator.members
        disconnected = self._disconnected | self._aggregator.disconnected.names_by_worker()
        reasons = {
            name: "it was disconnected"
            for incarnation, name in disconnected.items()
            if incarnation not in complete and members.names.by_name.get(name) is None
        }
        for member in members.workers():
            has_trained = (
                member.stats.report.steps > 0 or member.hello.position.round > 0 or member.incarnation in disconnected
            )
            if self._aggregator.weighting.guard.is_quarantined(member.name):
                reasons[member.name] = "its updates were discarded as harmful"
            elif has_trained and member.incarnation not in complete and not self._has_nothing_left(member):
                reasons[member.name] = self._late_reason(member)
        return reasons

    def _has_nothing_left(self, member: Member) -> bool:
        """Return whether a worker has been given no work for so long that regular rounds have taken all its steps."""
        return self._aggregator.policy.needs_every_update and self._aggregator.has_sent_all_steps(member)

    def missed_final_round(self, member: Member) -> bool:
        """Return whether a worker that joins the finished run had trained in it without contributing to its end."""
        position = member.hello.position
        is_behind = position.term > 0 and position != self._aggregator.replica.position
        return is_behind and member.incarnation not in self.complete_workers()

    def complete_workers(self) -> set[bytes]:
        """Return the IDs of the workers whose local training is completely included in the final model."""
        if self._contributors is not None:
            return self._contributors | self._complete_stragglers
        # If an earlier server has held the final rounds, a worker that has got as far as the last one was in them.
        replica, workers = self._aggregator.replica, self._aggregator.members.workers()
        if not any(entry.plan.kind.ends_training for entry in replica.history.last(1)):
            return set(self._complete_stragglers)
        return {member.incarnation for member in workers if member.hello.position.round >= replica.position.round - 1}

    def _late_reason(self, member: Member) -> str:
        if member.incarnation in self._abandoned:
            return "its script or its connection stood still at the end, and waiting would have prolonged the run"
        if self._aggregator.is_idle(member):
            return "it has taken no steps recently, so the final round did not wait for it"
        return f"its contribution did not arrive within --round-timeout ({self._aggregator.limits.round_timeout_s:g} s)"
