"""Audits a finished run for worker progress that was lost or counted twice.

The audit compares three independent records: the server's event log lists the contributors of each round, the
workers' audit logs hold the contributions, and each worker's final record holds its model and the sum of its steps
(see `audit_log`). It follows the digest chain back from the final state, recomputes each state (see `accounting`),
and checks:

- Replicas: all workers hold the same state. After a final round, their models equal it bit for bit.
- Rounds: each digest matches the contributions that the server reported, each included once.
- Balance: a worker's unsent progress (x − a) plus its included contributions equal the sum of its steps, except for
  what a restart may lose: its last contribution to a server, those in abandoned rounds, and those in the residual.

The checks hold for any settings and for stragglers. A killed process leaves no final record, so its contributions are
replayed but it has no balance. The model must have no buffers.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np

from loscar_core.compression.dtypes import WireDtype
from loscar_core.protocol.global_model_replica import Floats, GlobalModelReplica
from loscar_core.protocol.round_plan import RoundPlan
from loscar_core.protocol.transfer_sizes import TransferSizes
from tests.harness.processes.chaos_run.accounting import (
    Accountant,
    AccountingError,
    AppliedAsyncUpdate,
    CommittedRound,
    Float64Array,
    SentContribution,
    StateContent,
)
from tests.harness.processes.chaos_run.audit_log import read_sent
from tests.harness.processes.event_log_reader import plan_from_fields, read_events, weights_from_fields

Event = dict[str, Any]

ROUNDING = 2e-5
"""Largest rounding error per coordinate after thousands of merges in float32; contributions are about 1e-2."""

FINAL_ROUNDING = {WireDtype.FLOAT32: 0.0, WireDtype.INT4: 1 / 13}
"""Bound on the rounding error of a worker's last contribution, as a fraction of its largest value. No later round
corrects this error. Other dtypes use `DEFAULT_FINAL_ROUNDING`.
"""
DEFAULT_FINAL_ROUNDING = 1 / 250


@dataclass(frozen=True, slots=True)
class FinalRecord:
    """The record that a worker writes when it exits.

    Attributes:
        values: Contents of the worker's JSON file.
        live: Parameters of the local model.
        replica: The worker's replica of the global model.
        learned: Sum of the worker's optimizer steps.
    """

    values: dict[str, Any]
    live: Float64Array
    replica: Floats
    learned: Float64Array

    @property
    def name(self) -> str:
        return str(self.values["name"])


@dataclass
class RunRecords:
    """All records of a run.

    Attributes:
        events: The server's event log.
        sent: Contributions by the name of the file that holds them (see `audit_log`).
        final_records: Records of the workers that exited cleanly.
    """

    events: list[Event]
    sent: dict[str, list[SentContribution]]
    final_records: list[FinalRecord]

    @classmethod
    def read(cls, directory: Path, names: Sequence[str]) -> RunRecords:
        final_records = []
        for path in (directory / f"{name}.json" for name in names):
            if path.exists():
                with np.load(path.with_suffix(".npz")) as arrays:
                    final_records.append(FinalRecord(json.loads(path.read_text(encoding="utf-8")), **arrays))
        sent = {path.name: list(read_sent(path)) for path in sorted(directory.glob("*.sent"))}
        return cls(read_events(directory / "events.jsonl"), sent, final_records)

    def owned_contributions(self) -> Iterator[SentContribution]:
        """Yield each contribution with `owner` set to the worker in whose final balance it counts."""
        owners = {final_record.values["file"]: final_record.name for final_record in self.final_records}
        for file, contributions in self.sent.items():
            yield from (replace(contribution, owner=owners.get(file)) for contribution in contributions)


@dataclass
class AuditResult:
    """Result of an audit.

    `failures` is empty if the audit passed. `servers` counts the server processes that served the run in succession.
    `forfeited` counts the contributions that their restarts have lost, and `lost` those that are missing otherwise.
    """

    failures: list[str] = field(default_factory=list)
    rounds: int = 0
    committed: int = 0
    included: int = 0
    async_included: int = 0
    forfeited: int = 0
    lost: int = 0
    doubled: int = 0
    servers: int = 0
    balances: list[dict[str, Any]] = field(default_factory=list)
    live_mean: Float64Array | None = None

    def summary(self) -> dict[str, Any]:
        """Return the fields that the audit adds to the verdict."""
        return {
            "rounds": self.rounds,
            "rounds_committed": self.committed,
            "rounds_abandoned": self.committed - self.rounds,
            "contributions_in_consensus": self.included,
            "async_contributions": self.async_included,
            "contributions_lost_in_restarts": self.forfeited,
            "contributions_lost": self.lost,
            "contributions_doubled": self.doubled,
            "ledger": self.balances,
        }


def history(events: Sequence[Event], digest: int, round_: int) -> list[tuple[Event, CommittedRound]]:
    """Return the rounds that lead to a state, oldest first, by following the digest chain."""
    committed: dict[tuple[int, int], tuple[Event, CommittedRound]] = {}
    applied_at: dict[tuple[int, int], list[AppliedAsyncUpdate]] = defaultdict(list)  # Keyed by the preceding position.
    async_updates: list[AppliedAsyncUpdate] = []  # Applied since this server's last round.
    start: dict[str, Any] = {}  # What this server's first round has to know about the residual.
    lost_at: set[tuple[int, int]] = set()  # The positions at which a server has started without a residual.
    for e in events:
        match e["event"]:
            case "running":
                checksum, position = e["residual_checksum"], tuple(e["position"])
                if checksum is None:
                    start = {"residual_lost": True}
                    lost_at.add(position)
                else:
                    saved_residual = checksum, tuple(applied_at[position])
                    start = {"saved_residual": saved_residual, "follows_loss": position in lost_at}
                async_updates = []
            case "async-update":
                weights = weights_from_fields(e)
                async_updates.append(
                    AppliedAsyncUpdate(
                        bytes.fromhex(e["member"]), plan_from_fields(e), e["term"], weights, e["previous"]
                    )
                )
                applied_at[tuple(e["position"])].append(async_updates[-1])
            case "round":
                contributors = tuple(tuple(map(bytes.fromhex, bucket)) for bucket in e["buckets"])
                committed_round = CommittedRound(
                    plan_from_fields(e), e["term"], weights_from_fields(e), contributors, tuple(async_updates), **start
                )
                committed[e["round"], e["digest"]] = e, committed_round
                async_updates, start = [], {}
    rounds: list[tuple[Event, CommittedRound]] = []
    while entry := committed.get((round_, digest)):
        rounds.append(entry)
        round_, digest = round_ - 1, entry[0]["previous"]
    return rounds[::-1]


def replay(accountant: Accountant, initial: Floats, rounds: Sequence[tuple[Event, CommittedRound]]) -> StateContent:
    """Recompute the final state. Raises AccountingError if a round differs from the server's log."""
    content, no_buffers = accountant.initial(initial), np.empty(0, np.float32)
    digest = GlobalModelReplica.initial(initial, no_buffers).digest
    for event, committed_round in rounds:
        if event["previous"] != digest:
            raise AccountingError(f"round {committed_round.plan.round} does not build on the state before it")
        indices = accountant.commit_round(content, committed_round)
        before = GlobalModelReplica(initial, no_buffers, digest=digest)
        digest = before.next_digest(content.vector[indices], None)
        if digest != event["digest"]:
            raise AccountingError(f"round {committed_round.plan.round} cannot be computed from what was sent")
    return content


def balance(
    final_record: FinalRecord,
    contributions: Sequence[SentContribution],
    at_risk: Sequence[SentContribution],
    accountant: Accountant,
    content: StateContent,
) -> dict[str, Any]:
    """Compare the sum of a worker's steps with its included contributions plus its unsent progress.

    Args:
        final_record: Final record of the worker.
        contributions: Contributions that count toward the worker's balance.
        at_risk: Those of them that a restart may have lost.
        accountant: Holds all contributions of the run.
        content: Content of the final state.
    """
    unsent = final_record.live - final_record.replica.astype(np.float64)
    error = final_record.learned - unsent - content.total_of(final_record.name)
    error -= content.dropped.get(final_record.name, 0.0)
    forfeited = _subtract_lost(error, at_risk, accountant, content)
    rounded = (
        FINAL_ROUNDING.get(t.plan.wire_dtype, DEFAULT_FINAL_ROUNDING) * _largest(t)
        for t in contributions
        if t.plan.kind.ends_training
    )
    allowed = ROUNDING + max(rounded, default=0.0)
    worst = float(np.abs(error).max())
    lost = doubled = 0
    for contribution in contributions if not worst <= allowed else ():
        indices = accountant.indices_of(contribution)
        sign = -1 if contribution in content.included else 1
        if _largest(contribution) > 2 * allowed and np.abs(error[indices] - sign * contribution.sent).max() <= allowed:
            error[indices] -= sign * contribution.sent
            lost, doubled = lost + (sign > 0), doubled + (sign < 0)
    values = final_record.values
    return {
        **{key: values[key] for key in ("name", "steps", "reconnects")},
        "sent": values["contributions"]["sent"],
        "in_consensus": sum(contribution in content.included for contribution in contributions),
        "forfeited": forfeited,
        "lost": lost,
        "doubled": doubled,
        "error": worst,
        "allowed": allowed,
        "learned": float(np.abs(final_record.learned).max()),
    }


def _subtract_lost(
    error: Float64Array, at_risk: Sequence[SentContribution], accountant: Accountant, content: StateContent
) -> int:
    """Subtract from `error` the contributions that explain it best, as far as `content` lacks them, and count them."""
    missing = np.zeros((len(at_risk), error.size))
    for row, contribution in zip(missing, at_risk, strict=True):
        row[accountant.indices_of(contribution)] = accountant.values_in(
            contribution, ~content.included.get(contribution, 0)
        )
    is_lost = np.linalg.lstsq(missing.T, error, rcond=None)[0] > 0.5
    error -= missing[is_lost].sum(0)
    return int(is_lost.sum())


def find_contributions_at_risk(
    events: Sequence[Event], rounds: Sequence[tuple[Event, CommittedRound]], contributions: Sequence[SentContribution]
) -> list[SentContribution]:
    """Return those of one worker's contributions that the restarts of the server may have lost.

    These are its last contribution to each earlier server, and those that such a server has taken after the last round
    that survives in `rounds`.
    """
    last_term = max(e["term"] for e in events if e["event"] == "running")
    surviving = {(e["round"], e["digest"]) for e, _ in rounds}
    taken: dict[int, list[tuple[str, RoundPlan]]] = defaultdict(list)  # By term, since its last surviving round.
    taken_earlier: list[tuple[int, str, RoundPlan]] = []  # By a server whose term a later one has used again.
    for e in events:
        if e["event"] == "running":
            taken_earlier += [(e["term"], *entry) for entry in taken.pop(e["term"], ())]
        elif e["event"] == "round" and (e["round"], e["digest"]) in surviving:
            taken[e["term"]].clear()
        elif e["event"] in ("round", "async-update"):
            members = {e["member"]} if "member" in e else set().union(*e["buckets"])
            taken[e["term"]] += [(member, plan_from_fields(e)) for member in members]
    lost = {*taken_earlier, *((term, *entry) for term, entries in taken.items() for entry in entries)}
    last = {(sent.term, sent.server_id): sent for sent in contributions}
    return [
        sent
        for sent in contributions
        if sent.term < last_term or sent.server_id != contributions[-1].server_id
        if sent is last[sent.term, sent.server_id] or (sent.term, sent.incarnation.hex(), sent.plan) in lost
    ]


def _largest(contribution: SentContribution) -> float:
    return float(np.abs(contribution.sent).max(initial=0.0))


def audit(
    records: RunRecords, names: Sequence[str], seed: int, initial: Floats, sizes: TransferSizes = TransferSizes()
) -> AuditResult:
    """Audit a finished run.

    Args:
        records: Records of the run.
        names: Workers that must have exited cleanly.
        seed: Seed of the run.
        initial: Initial parameters of the model.
        sizes: Bucket and message sizes of the run.
    """
    result = AuditResult()
    fail = result.failures.append
    final_records = records.final_records
    result.committed = sum(e["event"] == "round" for e in records.events)
    server_events = [e["event"] for e in records.events if e["event"] in ("serving", "running")]
    result.servers = list(pairwise(server_events)).count(("serving", "running"))
    missing = set(names) - {e.name for e in final_records}
    if missing:
        fail(f"{', '.join(sorted(missing))} did not end in order")
    if not final_records:
        return result
    first = final_records[0]
    for e in final_records:
        same = e.values["position"] == first.values["position"] and e.values["digest"] == first.values["digest"]
        if not same or e.replica.tobytes() != first.replica.tobytes():
            fail(f"{e.name} holds another state than {first.name}")
    rounds = history(records.events, first.values["digest"], first.values["position"][1])
    if not rounds or rounds[0][1].plan.round != 1:
        fail("the final state does not go back to round 1 in the server's log")
        return result
    result.rounds = rounds[-1][1].plan.round
    accountant, contributions_of = Accountant(seed, initial.size, sizes), defaultdict[str, list[SentContribution]](list)
    for contribution in records.owned_contributions():
        accountant.record(contribution)
        if contribution.owner is not None:
            contributions_of[str(contribution.owner)].append(contribution)
    try:
        content = replay(accountant, initial, rounds)
    except AccountingError as error:
        fail(str(error))
        return result
    if content.vector.tobytes() != first.replica.tobytes():
        fail("the replayed consensus is not the one that the workers hold")
    result.included = len(content.included)
    result.async_included = sum(contribution.plan.kind.is_async for contribution in content.included)
    for e in final_records:
        if rounds[-1][1].plan.kind.ends_training and e.live.astype(np.float32).tobytes() != e.replica.tobytes():
            fail(f"{e.name}: its model is not the run's")
        at_risk = find_contributions_at_risk(records.events, rounds, contributions_of[e.name])
        worker_balance = balance(e, contributions_of[e.name], at_risk, accountant, content)
        result.forfeited += worker_balance["forfeited"]
        result.balances.append(worker_balance)
        if not worker_balance["error"] <= worker_balance["allowed"]:
            lost, doubled = worker_balance["lost"], worker_balance["doubled"]
            detail = f": {lost} contributions lost, {doubled} counted twice" if lost or doubled else ""
            fail(f"{e.name}: its books are out of balance by {worker_balance['error']:.3g}{detail}")
            result.lost += lost or not doubled  # An unexplained imbalance counts as a loss.
            result.doubled += doubled
    result.live_mean = np.mean([e.live for e in final_records], axis=0)
    return result
