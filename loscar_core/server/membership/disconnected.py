"""Workers without which the rounds go on for now, though more of their progress may come.

Such a worker was in a round and is not in a later one: its stream broke, it is being sent what it has missed, or it was
late. What the others have learned beside it keeps its weight, so it counts among n until each coordinate was in a round
without it. And the final round waits for it, since none follows that could take its progress in.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from loscar_core.protocol.replica import Replica
from loscar_core.server.membership.members import Member, MemberState


@dataclass(slots=True)
class Absence:
    """One of them.

    Attributes:
        name: its name; empty if it was never at this server.
        since_s: server clock when it was last in a round.
        round: only the rounds after this one were learned without it.
    """

    name: str
    since_s: float
    round: int


class DisconnectedWorkers:
    """All of them. One that was started again is known by its saved state, or else by its name.

    Args:
        timeout_s: how long after its loss a worker may still come back.
    """

    def __init__(self, timeout_s: float) -> None:
        self._patience_s = timeout_s
        self._absences: dict[bytes, Absence] = {}
        self._by_name: dict[str, bytes] = {}

    def add(self, worker_id: bytes, name: str, round_: int, now: float) -> None:
        """The rounds after this one go on without a worker (see `worker_of`)."""
        if worker_id not in self._absences and name not in self._by_name:
            self._absences[worker_id] = Absence(name, now, round_)
            if name:
                self._by_name[name] = worker_id

    def ids_for(self, member: Member) -> set[bytes]:
        """The missing workers that a member is: none, or usually one."""
        return {member.worker_id, self._by_name.get(member.name, b"")} & self._absences.keys()

    def remove(self, member: Member) -> None:
        """It takes part again, or has left for good."""
        for key in self.ids_for(member):
            self._by_name.pop(self._absences.pop(key).name, None)

    def on_round_opened(self, workers: Collection[Member], round_: int, now: float) -> None:
        """The round after this one is open for those of these workers that are active. What they have learned beside
        the ones that are still missing counts anew, and so do these."""
        expected, before = self.return_deadlines(now), len(self._absences)
        here = {key for member in workers for key in self.ids_for(member)}
        for member in workers:
            if member.state is MemberState.ACTIVE:
                self.remove(member)
        is_back = len(self._absences) < before
        for key in self._absences.keys() - here - expected.keys():
            self._by_name.pop(self._absences.pop(key).name, None)
        for absence in self._absences.values() if is_back else ():
            absence.round = round_

    def return_deadlines(self, now: float) -> dict[bytes, float]:
        """Those that may still come back, and until when."""
        ends = {key: absence.since_s + self._patience_s for key, absence in self._absences.items()}
        return {key: end for key, end in ends.items() if now < end}

    def display_name(self, worker_id: bytes) -> str:
        """What the log calls one of them."""
        absence = self._absences.get(worker_id)
        return "a worker of the last server" if absence is None or not absence.name else absence.name

    def counted_names(self, state: Replica) -> list[str]:
        """Return the names of the missing workers that count among n in the round after this state's."""
        rounds = {absence.round for absence in self._absences.values()}
        recent = {round_ for round_ in rounds if not _has_carried_everything(state, round_)}
        return [absence.name for absence in self._absences.values() if absence.round in recent]

    def names_by_worker(self) -> dict[bytes, str]:
        """Return the names of the missing workers that were members of this server, by worker."""
        return {worker: name for name, worker in self._by_name.items()}

    def names(self) -> list[str]:
        """Return the names of all missing workers whose names are known."""
        return list(self._by_name)


def _has_carried_everything(state: Replica, round_: int) -> bool:
    """Whether the rounds after this one have carried as many coordinates as there are."""
    plans = state.history.plans_since(round_, state.position.round)
    return plans is None or sum(plan.count for plan in plans) >= state.vector.size
