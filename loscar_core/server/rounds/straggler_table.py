"""The lanes of a run: the common one, and one for each worker whose link would hold that up, see `aside`."""

from __future__ import annotations

import numpy as np

from loscar_core.protocol.messages import Hello
from loscar_core.protocol.round_plan import RoundKind
from loscar_core.server.membership.members import Member, MemberState
from loscar_core.server.rounds.straggler_aggregator import StragglerAggregator
from loscar_core.server.rounds.sync_aggregator import SyncAggregator


class StragglerTable:
    """Makes the lanes aside, finds and ends them, and frees their memory.

    Args:
        sync_aggregator: the lane of all others.
    """

    def __init__(self, sync_aggregator: SyncAggregator) -> None:
        self._common = sync_aggregator
        self._aside: dict[
            bytes, StragglerAggregator
        ] = {}  # by worker (see `worker_of`); also of those who may come back

    def __contains__(self, worker: bytes) -> bool:
        """Whether a worker has a lane of its own."""
        return worker in self._aside

    @property
    def connected(self) -> list[StragglerAggregator]:
        """Those of members that are here."""
        return [aside for aside in self._aside.values() if aside.member.state is MemberState.STRAGGLER]

    def aggregator_for(self, member: Member) -> StragglerAggregator | None:
        """A member's own lane, or None."""
        return None if member.straggler_aggregator is None else self._aside.get(member.worker_id)

    # --- members change lanes -------------------------------------------------------------------------------

    def demote(self, member: Member, now: float) -> bool:
        """Let the others go on without a member. Returns False if neither memory nor a file can hold its replica."""
        common = self._common
        dimension, limits = common.replica.vector.size, common.limits
        fits_in_memory = len(self._aside) < common.memory_policy.max_stragglers_in_memory
        storage = np.empty(dimension, np.float32) if fits_in_memory else limits.file_allocator(dimension)
        if storage is None:
            return False
        aside = self._aside[member.worker_id] = StragglerAggregator(common, member, now, storage)
        member.become_straggler(aside)
        member.num_demotions += 1
        common.disconnected.remove(member)
        return True

    def try_resume(self, member: Member, hello: Hello) -> bool:
        """A member has joined. Returns whether it goes on in a lane of its own, which is given up otherwise."""
        aside = self._aside.get(member.worker_id)
        if aside is None:
            return False
        if not aside.try_resume(member, hello):
            del self._aside[member.worker_id]
            return False
        member.become_straggler(aside)
        self._common.disconnected.remove(member)
        return True

    def promote(self, member: Member, now: float) -> None:
        """A member belongs to the common lane again, and has to be sent its state."""
        self.remove(member)
        self._common.disconnected.add(member.worker_id, member.name, self._common.replica.position.round, now)
        member.become_joining()

    # --- ends -----------------------------------------------------------------------------------------------

    def remove(self, member: Member) -> None:
        """A member will not go on in its own lane."""
        if member.straggler_aggregator is not None:
            del self._aside[member.worker_id]

    def clear(self) -> None:
        """Nobody will."""
        self._aside.clear()

    def disconnected_deadlines(self) -> dict[bytes, float]:
        """The workers that are gone, and until when they may come back."""
        reserve_s, gone = self._common.limits.slot_ttl_s, MemberState.GONE
        return {w: a.member.last_seen_s + reserve_s for w, a in self._aside.items() if a.member.state is gone}

    def remove_expired(self, now: float) -> None:
        """Free the memory of those that have not come back in time."""
        for worker, until_s in self.disconnected_deadlines().items():
            if now >= until_s:
                del self._aside[worker]

    @property
    def unfinished(self) -> list[StragglerAggregator]:
        """The lanes of members that are here, and that have not sent all that they have learned at the end."""
        # Who has just been put aside may have missed the last round, and has not contributed since.
        working = [aside for aside in self.connected if not self._common.is_idle(aside.member)]
        return [a for a in working if (a.member.is_contributing or a.member.rounds_contributed) and not a.ended]

    def blocks_final_round(self, now: float) -> bool:
        """Whether the first final round still waits for what members aside have learned; not for longer than one member
        can hold up any round."""
        current = self._common.open_round
        if current is None or current.plan.kind is not RoundKind.FINAL or current.has_closed_buckets:
            return False
        if now < self._common.hard_deadline_s:
            return bool(self.unfinished)
        for aside in self.unfinished:
            aside.end()
        return False

    def end(self) -> None:
        """No round follows aside."""
        for aside in self._aside.values():
            aside.end()
