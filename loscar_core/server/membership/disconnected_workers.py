"""Tracks the workers that have dropped out of the rounds but may still have progress to send.

A worker drops out when its stream breaks, it needs a catch-up, or it misses a deadline. It stays in the divisor of the
mean until the rounds have covered the model once without it, so that the progress that the others made alongside it
keeps its weight. The final round waits for it, since no later round could include its progress.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from loscar_core.protocol.global_model_replica import GlobalModelReplica
from loscar_core.server.membership.member import Member, MemberState


@dataclass(slots=True)
class DisconnectedWorker:
    """The record of one disconnected worker.

    Attributes:
        name: The worker's name.
        since_s: Server time at which it dropped out.
        round: The round after which the coverage of the model without this worker is counted.
    """

    name: str
    since_s: float
    round: int


class DisconnectedWorkers:
    """The workers that have dropped out. A worker returns with its incarnation, or after a restart with its name.

    Args:
        timeout_s: Number of seconds for which a worker is expected to return.
    """

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._absences: dict[bytes, DisconnectedWorker] = {}
        self._by_name: dict[str, bytes] = {}

    def add(self, incarnation: bytes, name: str, round_: int, now: float) -> None:
        """Record that the rounds after `round_` continue without a worker, unless it is already recorded."""
        if incarnation not in self._absences and name not in self._by_name:
            self._absences[incarnation] = DisconnectedWorker(name, now, round_)
            self._by_name[name] = incarnation

    def renew(self, member: Member, now: float) -> None:
        """Restart the time for which an absent worker is expected, because it was connected until `now`."""
        for incarnation in self.matching_incarnations(member):
            self._absences[incarnation].since_s = now

    def matching_incarnations(self, member: Member) -> set[bytes]:
        """Return the incarnations of the disconnected workers that have the incarnation or name of `member`."""
        return {member.incarnation, self._by_name.get(member.name, b"")} & self._absences.keys()

    def _find_connected(self, members: Collection[Member]) -> set[bytes]:
        """Return the incarnations of the recorded workers that have returned as one of `members`."""
        return {incarnation for member in members for incarnation in self.matching_incarnations(member)}

    def remove(self, member: Member) -> None:
        """Forget the absence of a member that participates again or has left permanently."""
        for incarnation in self.matching_incarnations(member):
            self._by_name.pop(self._absences.pop(incarnation).name, None)

    def on_round_opened(self, workers: Collection[Member], round_: int, now: float) -> None:
        """Update the absences when the round after `round_` opens for the connected `workers`.

        Workers that are active again or did not reconnect in time are forgotten. The others count in the divisor of
        the mean until the rounds have covered the model once. That period restarts if any worker has returned, since
        the returned worker trained alongside them.
        """
        expected = self.reconnect_deadlines(now)
        num_absent = len(self._absences)
        connected = self._find_connected(workers)
        for member in workers:
            if member.state is MemberState.ACTIVE:
                self.remove(member)
        any_returned = len(self._absences) < num_absent
        for incarnation in self._absences.keys() - connected - expected.keys():
            self._by_name.pop(self._absences.pop(incarnation).name, None)
        if any_returned:
            for absence in self._absences.values():
                absence.round = round_

    def reconnect_deadlines(self, now: float) -> dict[bytes, float]:
        """Return the server time until which each worker may return, by incarnation, omitting expired ones."""
        return {
            incarnation: deadline_s
            for incarnation, absence in self._absences.items()
            if now < (deadline_s := absence.since_s + self._timeout_s)
        }

    def names_counted_in_mean(self, state: GlobalModelReplica, present: Collection[Member]) -> list[str]:
        """Return the names of the disconnected workers that still count in the divisor of the next round's mean.

        The members in `present` are omitted, since a worker that has returned stays recorded until a round opens.
        """
        returned = self._find_connected(present)
        absences = [absence for incarnation, absence in self._absences.items() if incarnation not in returned]
        rounds = {absence.round for absence in absences}
        recent = {round_ for round_ in rounds if not _has_covered_model(state, round_)}
        return [absence.name for absence in absences if absence.round in recent]

    def names_by_worker(self) -> dict[bytes, str]:
        """Return the names of the disconnected workers, by incarnation."""
        return {incarnation: name for name, incarnation in self._by_name.items()}


def _has_covered_model(state: GlobalModelReplica, round_: int) -> bool:
    """Return whether the rounds after `round_` have together covered at least the size of the model."""
    plans = state.history.plans_since(round_, state.position.round)
    return plans is None or sum(plan.count for plan in plans) >= state.vector.size
