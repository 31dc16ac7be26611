"""Positions and term histories, which let two replicas of a run be compared, as in Raft.

A position (term, round) says how far a replica has advanced. Every server process opens a new term (R4), so two servers
that both commit round 12 produce different positions. A term history lists which term committed which rounds, and so
determines the last round that two replicas have in common.
"""

from __future__ import annotations

from dataclasses import dataclass

from loscar_core.errors import ConfigError, MalformedMessageError


@dataclass(frozen=True, slots=True, order=True)
class Position:
    """How far a state has come: `round` rounds are committed, the last of them by server term `term`.

    Ordered by term first. (0, 0) is a worker that has never joined.
    """

    term: int = 0
    round: int = 0

    def __str__(self) -> str:
        return f"{self.term}:{self.round}"


def parse_position(text: str) -> Position:
    """`TERM:ROUND`. Raises ConfigError for anything else."""
    term, _, round_ = text.partition(":")
    if not (term.isdecimal() and round_.isdecimal()):
        raise ConfigError(f"{text!r} is not a position: write it as the server's log does, such as 2:1543")
    return Position(int(term), int(round_))


@dataclass(frozen=True, slots=True)
class TermHistory:
    """Which term closed which rounds: pairs (term, first round that it closed), both strictly growing.

    Terms that closed no round leave no entry.
    """

    term_starts: tuple[tuple[int, int], ...] = ()

    def __post_init__(self) -> None:
        for (e0, r0), (e1, r1) in zip(self.term_starts, self.term_starts[1:], strict=False):
            if e1 <= e0 or r1 <= r0:
                raise MalformedMessageError(f"lineage {self.term_starts} does not grow")

    def with_commit(self, position: Position) -> TermHistory:
        """The lineage after a round was committed at `position`."""
        if self.term_starts and self.term_starts[-1][0] == position.term:
            return self
        return TermHistory((*self.term_starts, (position.term, position.round)))

    def term_of(self, round_: int) -> int:
        """The term that closed a round; 0 for rounds before the first."""
        term = 0
        for e, first in self.term_starts:
            if first > round_:
                break
            term = e
        return term

    def truncated(self, round_: int) -> TermHistory:
        """The lineage of the same history at an earlier round."""
        return TermHistory(tuple(span for span in self.term_starts if span[1] <= round_))

    def last_common_round(self, round_: int, other: TermHistory, other_round: int) -> int:
        """The last round that is in both histories, which are at `round_` and `other_round`."""
        limit = min(round_, other_round)
        for first in sorted({f for _, f in (*self.term_starts, *other.term_starts)}):
            if first > limit:
                break
            if self.term_of(first) != other.term_of(first):
                return first - 1
        return limit


TERM_CONFIRMATION_S = 120.0
"""Run time after which a term is final. Before, all its rounds may be given up for another state of the run, and
workers can undo them."""
