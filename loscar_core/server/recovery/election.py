"""Chooses the anchor from which a server without a state recovers the run (R5).

A worker's claim has the digests of the last rounds that it committed, and the checksums of its present state and of the
state one round before. The rule: once a majority of the last round's members has said hello, adopt the furthest anchor
whose digest chain continues a state that a majority has passed, if a majority holds exactly that anchor. A majority of
a round's members has committed the round before it, so any majority contains a worker that is at most one round behind
the furthest. So a recovery undoes only rounds that workers can still take back.

Otherwise the server waits. When all members are there, it takes the furthest anchor that a majority holds, or held one
round before, so that no worker can introduce a model that no other has. When the wait is over, it takes the one that
most workers hold.

A claim may be further than the majority's without continuing it. Then it is false, or its worker was cut off at a
standby server, or the majority was. Such a claim makes the server wait while a member is missing; otherwise it is
refused. A member counts as missing while there are fewer claims than the last round had members. Workers that are
further behind than the round before it do not count, since they had no part in it.

The values come from one worker, and must have the checksum that the others vouch for. All else about the state is taken
from what most of them say, see `agreed`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container
from dataclasses import dataclass, replace
from statistics import median_low
from typing import TypeVar

from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.history import Position
from loscar_core.protocol.identity import worker_id_of
from loscar_core.protocol.messages import Hello, SnapshotHeader

T = TypeVar("T")

StateId = tuple[Position, int]
"""The position and digest of a state."""

INITIAL_STATE_ID: StateId = (Position(), 0)
"""Any state before round 1."""

ChecksummedStateId = tuple[StateId, int]
"""A point, and the checksum of the state's values."""


@dataclass(frozen=True, slots=True)
class ReplicaReport:
    """What a worker says about its anchor.

    Attributes:
        peer: the worker's stream.
        hello: its first message.
        position, digest: of the anchor; round 0 if the worker knows the run, but has committed no round.
        members: n of the last round.
        chain: the last points that it passed, without gaps; the last one is the anchor.
        checksum: of the anchor's values.
        previous_checksum: of the values at the point before, or None.
    """

    peer: int
    hello: Hello
    position: Position
    digest: int
    members: int
    chain: tuple[StateId, ...]
    checksum: int = 0
    previous_checksum: int | None = None

    @classmethod
    def from_hello(cls, peer: int, hello: Hello) -> ReplicaReport:
        if hello.position.round == 0:
            return cls(peer, hello, hello.position, hello.digest, 0, (INITIAL_STATE_ID,))
        by_round = {e.position.round: (e.position, e.digest) for e in hello.recent_rounds}
        by_round[0] = INITIAL_STATE_ID
        chain = [(hello.position, hello.digest)]
        while (before := by_round.get(chain[-1][0].round - 1)) is not None and before[0] < chain[-1][0]:
            chain.append(before)
        return cls(
            peer,
            hello,
            hello.position,
            hello.digest,
            max(1, hello.members),
            tuple(chain[::-1]),
            hello.vector_checksum,
            hello.previous_checksum,
        )

    @property
    def current_state(self) -> ChecksummedStateId:
        """The state that the worker can send."""
        return self.chain[-1], self.checksum

    @property
    def confirmed_states(self) -> set[ChecksummedStateId]:
        """The states whose values this claim confirms."""
        before = self.previous_checksum
        return {self.current_state} | (
            {(self.chain[-2], before)} if before is not None and len(self.chain) > 1 else set()
        )


@dataclass(frozen=True, slots=True)
class RecoverySource:
    """The chosen anchor, and its support.

    Attributes:
        peer: the worker that has it.
        position, digest, checksum: of the anchor.
        confirmations: the number of workers here that have passed the point that it continues.
        has_majority: whether these are a majority of that point's members.
    """

    peer: int
    position: Position
    digest: int
    checksum: int
    confirmations: int
    has_majority: bool


def choose_recovery_source(reports: list[ReplicaReport], *, timed_out: bool) -> RecoverySource | None:
    """Pick the anchor to adopt.

    Args:
        reports: one per worker that knows the run.
        timed_out: `--recovery-timeout` has passed, so a state without a majority may be chosen.

    Returns:
        None if it is too early to decide, or if no worker has committed a round.
    """
    holders = [c for c in reports if c.position.round > 0]
    if not holders:
        return None
    missing = len(reports) < max(c.members for c in holders)
    if missing and not timed_out and len(reports) < min(c.members for c in holders) // 2 + 1:
        return None
    vouchers = Counter(point for c in reports for point in c.chain)
    points = {point for c in holders for point in c.chain}
    needed = {point: _needed(point, reports) for point in points}
    # A single voucher among several claims proves nothing, even if the round had only one member.
    safe = [p for p in points if vouchers[p] >= needed[p] and (vouchers[p] > 1 or len(reports) == 1)]
    if safe:
        base = max(safe, key=_by_round)
    elif missing and not timed_out:
        return None
    else:
        base = max(points, key=lambda p: (vouchers[p], _by_round(p)))
    connected = [c for c in holders if base in c.chain]
    if missing and not timed_out and any(c.position.round > base[0].round for c in holders if c not in connected):
        return None
    last = max(c.position.round for c in connected)
    members = [c for c in reports if not 0 < c.position.round < last - 1]  # the others were in no later round than that
    all_here = not missing and len(members) >= max(c.members for c in connected if c.position.round == last)
    best = _best(connected, needed[base], all_here=all_here, waited=timed_out)
    if best is None:
        return None
    return RecoverySource(
        best.peer, best.position, best.digest, best.checksum, vouchers[base], vouchers[base] >= needed[base]
    )


def _best(connected: list[ReplicaReport], needed: int, *, all_here: bool, waited: bool) -> ReplicaReport | None:
    """The claim whose anchor to adopt, or None.

    Args:
        needed: number of workers that have to confirm its values.
    """

    def furthest(c: ReplicaReport) -> tuple[int, int, int]:
        return c.position.round, c.position.term, -c.peer

    holding = Counter(c.current_state for c in connected)
    top = max(connected, key=furthest)
    exact = [c for c in connected if c.position.round == top.position.round and holding[c.current_state] >= needed]
    if exact or (all_here and needed <= 2 >= len(connected)):  # of two, neither can vouch against the other
        return max(exact or connected, key=furthest)
    if all_here:
        knowing = Counter(content for c in connected for content in c.confirmed_states)
        vouched = [c for c in connected if knowing[c.current_state] >= needed]
        if vouched:
            return max(vouched, key=furthest)
    elif not waited:
        return None
    return max(connected, key=lambda c: (holding[c.current_state], furthest(c)))


def deprioritize_abandoned(reports: list[ReplicaReport], abandoned: Container[StateId]) -> list[ReplicaReport]:
    """The claims, with those to abandoned states changed to claims without a committed round.

    So the older run wins against one that was begun anew by mistake, however far that has come, if it has as many
    claims.

    Args:
        abandoned: points of runs that were begun here and given up.
    """
    others = [c for c in reports if (c.position, c.digest) not in abandoned]
    own = [c for c in reports if (c.position, c.digest) in abandoned]
    if not 0 < len([c for c in others if c.position.round > 0]) >= len(own):
        return reports
    return others + [
        replace(c, position=Position(c.position.term, 0), members=0, chain=(INITIAL_STATE_ID,)) for c in own
    ]


def majority_header(header: SnapshotHeader, reports: list[ReplicaReport], server_config: RunConfig) -> SnapshotHeader:
    """An offered state as the workers describe it that have passed it: most of them, but for one thing. Each knows best
    which of its own contributions are in.

    Args:
        reports: with that of the worker that offers it.
        server_config: this server's configuration, which decides between two workers.
    """
    point, round_ = (header.position, header.digest), header.position.round
    known = [c.hello for c in reports if point in c.chain]
    committed = Counter(e for h in known for e in h.recent_rounds if e.position.round <= round_)
    recent = [entry for entry, count in committed.items() if 2 * count > len(known)]
    included = {
        worker_id_of(h.incarnation): h.inclusion
        for h in known
        if h.inclusion and all(entry.round <= round_ for entry in h.inclusion.values())
    }
    table = {i: e for i, e in header.inclusion.items() if worker_id_of(i) not in included and e.round <= round_}
    for worker, entries in included.items():
        table |= {i: entry for i, entry in entries.items() if worker_id_of(i) == worker}
    return replace(
        header,
        term_history=_most([h.term_history.truncated(round_) for h in known]),
        inclusion=dict(sorted(table.items(), key=lambda entry: entry[1].round)),  # the longest absent first
        recent_rounds=tuple(sorted(recent, key=lambda entry: entry.position.round)),
        members=_members(point, reports),
        config=_most(
            [
                config.with_server_overrides(server_config)
                for config in (*(h.config for h in known), server_config)
                if config is not None
            ]
        ),
        elapsed_s=median_low([h.elapsed_s for h in known if h.config is not None] or [header.elapsed_s]),
    )


def _most(said: list[T]) -> T:
    """What most of them say."""
    return Counter(said).most_common(1)[0][0]


def _members(point: StateId, claims: list[ReplicaReport]) -> int:
    """The number of members of a point's round: what most workers say that stopped there, or else that passed it."""
    told = [c.members for c in claims if c.chain[-1] == point and c.members]
    told = told or [c.members for c in claims if point in c.chain and c.members]
    counts = Counter(told)
    return max(counts, key=lambda n: (counts[n], n))


def _needed(point: StateId, claims: list[ReplicaReport]) -> int:
    """The majority of the members of a point's round."""
    return _members(point, claims) // 2 + 1


def _by_round(point: StateId) -> tuple[int, int, int]:
    position, digest = point
    return position.round, position.term, digest
