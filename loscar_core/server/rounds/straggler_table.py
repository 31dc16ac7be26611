"""Tracks the stragglers of a run, and moves members between the synchronous and the asynchronous rounds."""

from __future__ import annotations

import numpy as np

from loscar_core.protocol.messages import Hello
from loscar_core.server.membership.member import Member, MemberState
from loscar_core.server.rounds.straggler_aggregator import StragglerAggregator
from loscar_core.server.rounds.sync_aggregator import SyncAggregator


class StragglerTable:
    """The stragglers, each with an aggregator that runs asynchronous rounds for it alone."""

    def __init__(self, sync_aggregator: SyncAggregator) -> None:
        self._sync = sync_aggregator
        self._aggregators: dict[bytes, StragglerAggregator] = {}  # By incarnation, including disconnected stragglers.

    def __contains__(self, incarnation: bytes) -> bool:
        """Return whether the worker with this ID is a straggler, whether or not it is connected."""
        return incarnation in self._aggregators

    @property
    def connected(self) -> list[StragglerAggregator]:
        return [
            aggregator for aggregator in self._aggregators.values() if aggregator.member.state is MemberState.STRAGGLER
        ]

    def aggregator_for(self, member: Member) -> StragglerAggregator | None:
        return None if member.straggler_aggregator is None else self._aggregators.get(member.incarnation)

    def demote_to_straggler(self, member: Member, now: float) -> bool:
        """Switch a slow worker to asynchronous rounds. Return False if there is no space for its copy of the model."""
        sync = self._sync
        num_parameters, limits = sync.replica.vector.size, sync.limits
        fits_in_memory = len(self._aggregators) < sync.memory_policy.max_stragglers_in_memory
        storage = np.empty(num_parameters, np.float32) if fits_in_memory else limits.file_allocator(num_parameters)
        if storage is None:
            return False
        aggregator = self._aggregators[member.incarnation] = StragglerAggregator(sync, member, now, storage)
        member.become_straggler(aggregator)
        member.stats.num_demotions += 1
        sync.disconnected.remove(member)
        return True

    def try_resume(self, member: Member, hello: Hello) -> bool:
        """Resume a reconnected straggler's asynchronous rounds and return True, or discard them if that fails."""
        aggregator = self._aggregators.get(member.incarnation)
        if aggregator is None or not aggregator.try_resume(member, hello):
            self._aggregators.pop(member.incarnation, None)
            return False
        member.become_straggler(aggregator)
        self._sync.disconnected.remove(member)
        return True

    def promote_to_sync_rounds(self, member: Member, now: float) -> None:
        """Return a straggler to the synchronous rounds. The caller must send it the whole global model."""
        self.remove(member)
        self._sync.disconnected.add(member.incarnation, member.name, self._sync.replica.position.round, now)
        member.become_joining()

    def remove(self, member: Member) -> None:
        """Discard the state of the worker's asynchronous rounds, if it is a straggler."""
        if member.straggler_aggregator is not None:
            del self._aggregators[member.incarnation]

    def clear(self) -> None:
        self._aggregators.clear()

    def disconnected_deadlines(self) -> dict[bytes, float]:
        """Return the server time until which each disconnected straggler may return, by incarnation."""
        return {
            incarnation: aggregator.member.last_seen_s + self._sync.limits.slot_ttl_s
            for incarnation, aggregator in self._aggregators.items()
            if aggregator.member.state is MemberState.GONE
        }

    def remove_expired(self, now: float) -> None:
        """Discard the state of the stragglers that have not reconnected in time."""
        for incarnation, until_s in self.disconnected_deadlines().items():
            if now >= until_s:
                del self._aggregators[incarnation]

    @property
    def unfinished(self) -> list[StragglerAggregator]:
        """The asynchronous rounds of the connected stragglers that still have updates to send before the run ends."""
        # A new straggler may have missed the last round, so earlier contributions count too.
        working = [aggregator for aggregator in self.connected if not self._sync.is_idle(aggregator.member)]
        return [
            aggregator
            for aggregator in working
            if (aggregator.member.is_contributing or aggregator.member.stats.rounds_contributed)
            and not aggregator.ended
            and aggregator.member.incarnation not in self._sync.abandoned
        ]

    def end_overdue_stragglers(self, now: float) -> None:
        """End the rounds of the stragglers that the final round has stopped waiting for."""
        barrier = self._sync.barrier
        if barrier is not None and barrier.is_final_round_without_aggregates and now >= barrier.hard_deadline_s:
            for aggregator in self.unfinished:
                aggregator.end()

    def end(self) -> None:
        for aggregator in self._aggregators.values():
            aggregator.end()
