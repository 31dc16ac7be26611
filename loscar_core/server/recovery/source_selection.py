"""Chooses the worker's replica from which a server without state recovers the run.

Each worker reports the digests of its last committed rounds, and the checksums of its current and previous state. Once
a majority of the last round's members has reported, the server adopts the most advanced replica that continues a state
that a majority has passed, provided that a majority holds exactly that replica. A majority of a round's members has
committed the preceding round, so any majority contains a worker that is at most one round behind. A recovery therefore
undoes only rounds that the workers can still revert.

Otherwise the server waits. When all members have reported, it adopts the most advanced replica that a majority holds or
held one round earlier, so that no single worker can introduce a model. After the recovery timeout, it adopts the
replica that the most workers hold.

A report can be ahead of the majority's state without continuing it, because it is false or because the run was split
between two servers. Such a report makes the server wait while members are missing, and is ignored afterwards. Members
are missing while there are fewer reports than the last round had members.

The values come from one worker and must match the confirmed checksum. `majority_snapshot_metadata` takes all other
metadata from the majority. This is rule R5 in proto/SPEC.md.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container
from dataclasses import dataclass, replace
from statistics import median_low
from typing import TypeVar

from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.messages import Hello, SnapshotHeader
from loscar_core.protocol.term_history import Position
from loscar_core.protocol.worker_identity import worker_id_of

T = TypeVar("T")

StateId = tuple[Position, int]
"""Identifies a state of the global model by its position and its digest."""

INITIAL_STATE_ID: StateId = (Position(), 0)
"""Any state before round 1."""

ChecksummedStateId = tuple[StateId, int]
"""A state ID with the checksum of the state's values."""


@dataclass(frozen=True, slots=True)
class ReplicaReport:
    """A worker's description of its replica, which a restarted server recovers from.

    Attributes:
        position: The replica's term and round. The round is 0 if the worker knows the run but has committed no round.
        members: Number of members of its last round.
        chain: The last consecutive states that the replica passed, ending with the current one.
        checksum: Checksum of its current values.
        previous_checksum: Checksum of its values one round earlier, or None.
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
        by_round = {entry.position.round: (entry.position, entry.digest) for entry in hello.recent_rounds}
        by_round[0] = INITIAL_STATE_ID
        chain = [(hello.position, hello.digest)]
        while (previous := by_round.get(chain[-1][0].round - 1)) is not None and previous[0] < chain[-1][0]:
            chain.append(previous)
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
        """The ID and checksum of the state of the global model that the worker holds now and can send."""
        return self.chain[-1], self.checksum

    @property
    def confirmed_states(self) -> set[ChecksummedStateId]:
        """The global model states whose checksums this worker reports: its current one, and the previous if known."""
        if self.previous_checksum is None or len(self.chain) < 2:
            return {self.current_state}
        return {self.current_state, (self.chain[-2], self.previous_checksum)}


@dataclass(frozen=True, slots=True)
class RecoverySource:
    """The replica that was chosen for recovery, and how many workers confirm it.

    Attributes:
        peer: ID of the stream of the worker that holds the replica.
        confirmations: Number of connected workers that have passed the state that the replica continues.
        has_majority: Whether these workers are a majority of the members of that state's round.
    """

    peer: int
    position: Position
    digest: int
    confirmations: int
    has_majority: bool


def choose_recovery_source(reports: list[ReplicaReport], *, timed_out: bool) -> RecoverySource | None:
    """Choose the replica from which a restarted server recovers the run.

    Args:
        reports: One report for each connected worker that knows the run.
        timed_out: Whether `--recovery-timeout` has passed, so that a replica without a majority may be chosen.

    Returns:
        The choice, or None if it is too early to decide or no worker has committed a round.
    """
    holders = [report for report in reports if report.position.round > 0]
    if not holders:
        return None
    members_missing = len(reports) < max(report.members for report in holders)
    if members_missing and not timed_out and len(reports) < min(report.members for report in holders) // 2 + 1:
        return None
    confirmations = Counter(state_id for report in reports for state_id in report.chain)
    state_ids = {state_id for report in holders for state_id in report.chain}
    needed = {state_id: _majority_size(state_id, reports) for state_id in state_ids}
    # A single confirmation among several reports proves nothing, even if the round had only one member.
    safe = [
        state_id
        for state_id in state_ids
        if confirmations[state_id] >= needed[state_id] and (confirmations[state_id] > 1 or len(reports) == 1)
    ]
    if safe:
        base = max(safe, key=_by_round)
    elif members_missing and not timed_out:
        return None
    else:
        base = max(state_ids, key=lambda state_id: (confirmations[state_id], _by_round(state_id)))
    candidates = [report for report in holders if base in report.chain]
    if (
        members_missing
        and not timed_out
        and any(report.position.round > base[0].round for report in holders if report not in candidates)
    ):
        return None
    last_round = max(report.position.round for report in candidates)
    # Workers that are further behind took no part in the last round.
    recent = [report for report in reports if not 0 < report.position.round < last_round - 1]
    all_reported = not members_missing and len(recent) >= max(
        report.members for report in candidates if report.position.round == last_round
    )
    best = _best_candidate(candidates, needed[base], all_reported=all_reported, timed_out=timed_out)
    if best is None:
        return None
    return RecoverySource(
        best.peer, best.position, best.digest, confirmations[base], confirmations[base] >= needed[base]
    )


def _best_candidate(
    candidates: list[ReplicaReport], needed: int, *, all_reported: bool, timed_out: bool
) -> ReplicaReport | None:
    """Return the report of the worker whose model to recover from, or None to wait. `needed` workers are a majority."""

    def advancement(report: ReplicaReport) -> tuple[int, int, bool, int]:
        return report.position.round, report.position.term, not report.hello.is_bandwidth_limited, -report.peer

    holding = Counter(report.current_state for report in candidates)
    top = max(candidates, key=advancement)
    exact = [
        report
        for report in candidates
        if report.position.round == top.position.round and holding[report.current_state] >= needed
    ]
    # With at most two workers, neither can outvote the other.
    if exact or (all_reported and needed <= 2 and len(candidates) <= 2):
        return max(exact or candidates, key=advancement)
    if all_reported:
        confirmations = Counter(content for report in candidates for content in report.confirmed_states)
        confirmed = [report for report in candidates if confirmations[report.current_state] >= needed]
        if confirmed:
            return max(confirmed, key=advancement)
    elif not timed_out:
        return None
    return max(candidates, key=lambda report: (holding[report.current_state], advancement(report)))


def deprioritize_discarded_runs(reports: list[ReplicaReport], abandoned: Container[StateId]) -> list[ReplicaReport]:
    """Discount the workers whose model comes from an `abandoned` run, which this server had started by mistake.

    Their reports are reset to round 0 unless they outnumber the other workers with a model. This lets the original
    run win the recovery, however far the mistaken run has advanced.
    """
    others = [report for report in reports if (report.position, report.digest) not in abandoned]
    stale = [report for report in reports if (report.position, report.digest) in abandoned]
    num_holders = sum(report.position.round > 0 for report in others)
    if num_holders == 0 or num_holders < len(stale):
        return reports
    return others + [
        replace(report, position=Position(report.position.term, 0), members=0, chain=(INITIAL_STATE_ID,))
        for report in stale
    ]


def majority_snapshot_metadata(
    header: SnapshotHeader, reports: list[ReplicaReport], server_config: RunConfig
) -> SnapshotHeader:
    """Replace the metadata of the model that one worker sent for recovery by what most workers report for that
    state.

    The record of whose updates the model includes is the exception: each worker is trusted for its own entries.

    Args:
        header: The metadata that came with the model.
        reports: The reports of all workers, including the sender.
        server_config: This server's configuration, which counts as one more vote. The result has no limits of the
            run's length, because those come from the server.
    """
    state_id, round_ = (header.position, header.digest), header.position.round
    known = [report.hello for report in reports if state_id in report.chain]
    committed = Counter(entry for hello in known for entry in hello.recent_rounds if entry.position.round <= round_)
    recent = [entry for entry, count in committed.items() if 2 * count > len(known)]
    included = {
        worker_id_of(hello.incarnation): hello.inclusion
        for hello in known
        if hello.inclusion and all(entry.round <= round_ for entry in hello.inclusion.values())
    }
    table = {
        incarnation: entry
        for incarnation, entry in header.inclusion.items()
        if worker_id_of(incarnation) not in included and entry.round <= round_
    }
    for worker_id, entries in included.items():
        table |= {
            incarnation: entry for incarnation, entry in entries.items() if worker_id_of(incarnation) == worker_id
        }
    configs = [*(hello.config for hello in known if hello.config is not None), server_config]
    # The vote ignores the server's limits, or a single report that conflicts with them would fail the recovery.
    unlimited = replace(server_config, rounds=None, duration_s=None, max_steps=None)
    return replace(
        header,
        term_history=_most_common([hello.term_history.truncated(round_) for hello in known]),
        inclusion=dict(sorted(table.items(), key=lambda entry: entry[1].round)),  # Oldest entry first.
        recent_rounds=tuple(sorted(recent, key=lambda entry: entry.position.round)),
        members=_round_size(state_id, reports),
        config=_most_common([config.with_server_overrides(unlimited) for config in configs]),
        elapsed_s=median_low([hello.elapsed_s for hello in known if hello.config is not None] or [header.elapsed_s]),
    )


def _most_common(values: list[T]) -> T:
    return Counter(values).most_common(1)[0][0]


def _round_size(state_id: StateId, reports: list[ReplicaReport]) -> int:
    """Return how many workers took part in the round that produced a model state, according to most reports."""
    sizes = [report.members for report in reports if report.chain[-1] == state_id and report.members]
    sizes = sizes or [report.members for report in reports if state_id in report.chain and report.members]
    counts = Counter(sizes)
    return max(counts, key=lambda n: (counts[n], n))


def _majority_size(state_id: StateId, reports: list[ReplicaReport]) -> int:
    """Return how many workers are a majority of the round that produced a model state."""
    return _round_size(state_id, reports) // 2 + 1


def _by_round(state_id: StateId) -> tuple[int, int, int]:
    position, digest = state_id
    return position.round, position.term, digest
