"""Positions and term histories, which let two replicas of a run be compared, as in Raft.

A position (term, round) says how far a replica has advanced. Every server process opens a new term, so two servers
that both commit round 12 produce different positions. A term history lists which term committed which rounds, and so
determines the last round that two replicas have in common.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import pairwise

from loscar_core.errors import MalformedMessageError


@dataclass(frozen=True, slots=True, order=True)
class Position:
    """How far a replica is: it has committed `round` rounds, the last of them in server term `term`.

    Positions are ordered by term first. A worker that has never joined is at (0, 0).
    """

    term: int = 0
    round: int = 0

    def __str__(self) -> str:
        return f"{self.term}:{self.round}"


@dataclass(frozen=True, slots=True)
class TermHistory:
    """Records which term committed which rounds.

    Attributes:
        term_starts: (term, first round of that term) pairs, strictly increasing in both. A term that committed no round
            has no entry.
    """

    term_starts: tuple[tuple[int, int], ...] = ()

    def __post_init__(self) -> None:
        for (term, first_round), (next_term, next_first_round) in pairwise(self.term_starts):
            if next_term <= term or next_first_round <= first_round:
                raise MalformedMessageError(f"term history {self.term_starts} is not strictly increasing")

    def with_commit(self, position: Position) -> TermHistory:
        """Return the term history after a round was committed at `position`."""
        if self.term_starts and self.term_starts[-1][0] == position.term:
            return self
        return TermHistory((*self.term_starts, (position.term, position.round)))

    def term_of(self, round_: int) -> int:
        """Return the term that committed a round, or 0 if the round precedes the first entry."""
        return next((term for term, first in reversed(self.term_starts) if first <= round_), 0)

    def last_common_round(self, round_: int, other: TermHistory, other_round: int) -> int:
        """Return the last round that this history, at `round_`, has in common with `other`, at `other_round`."""
        limit = min(round_, other_round)
        for first in sorted({start_round for _, start_round in (*self.term_starts, *other.term_starts)}):
            if first > limit:
                break
            if self.term_of(first) != other.term_of(first):
                return first - 1
        return limit
