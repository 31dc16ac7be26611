"""Audits a run: was anything that a worker has learned lost, or counted twice?

It compares three independent records: the server's event log lists who is in each committed round, the workers' books
hold the contributions themselves, and at the end each worker writes its model and the sum of what it has learned (see
`audit_log`). From these it finds the history of the final state along the digest chain, works out each state anew (see
`accounting`), and checks

- replicas: all workers hold the same state, and after a final round their models are this state, to the bit;
- rounds: each round's digest is that of the contributions that the server says are in it, each of them once;
- balance: for each worker, what it has learned and still has (x − a, nothing after a final round) and what the final
  state has of its contributions make all that it has learned.

This holds for any settings, for members aside, and for workers that were resumed from a saved state: what a killed
process did after its last save is lost, and not in the books. The model must have no buffers.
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

from chaos_run.accounting import Account, Closed, Content, Doubles, FromAside, Taken, UnaccountedError
from chaos_run.audit_log import read_sent
from loscar_core.compression.dtypes import WireDtype
from loscar_core.protocol.replica import Floats, Replica
from loscar_core.protocol.sizes import Sizes
from loscar_server.event_log import plan_from_fields, read_events, weights_from_fields

Event = dict[str, Any]

ROUNDING = 2e-5
"""Largest rounding error per coordinate after thousands of merges in float32; contributions are about 1e-2."""

LAST_ROUNDING = {WireDtype.FLOAT32: 0.0, WireDtype.INT4: 1 / 13}
"""Nobody sends what the last contribution rounds off: at most this share of its largest value, by type; int8 and others
have `OTHERS`."""
OTHERS = 1 / 250


@dataclass(frozen=True, slots=True)
class Ending:
    """A worker's final record.

    Attributes:
        values: the contents of its JSON file.
        live, anchor, learned: see `audit_log`.
    """

    values: dict[str, Any]
    live: Doubles
    anchor: Floats
    learned: Doubles

    @property
    def name(self) -> str:
        return str(self.values["name"])


@dataclass
class Evidence:
    """All records of a run.

    Attributes:
        events: the server's event log.
        sent: every contribution, by the name of its file, see `audit_log`.
        endings: of the workers that ended properly.
    """

    events: list[Event]
    sent: dict[str, list[Taken]]
    endings: list[Ending]

    @classmethod
    def read(cls, folder: Path, names: Sequence[str]) -> Evidence:
        endings = []
        for path in (folder / f"{name}.json" for name in names):
            if path.exists():
                with np.load(path.with_suffix(".npz")) as arrays:
                    endings.append(Ending(json.loads(path.read_text(encoding="utf-8")), **arrays))
        sent = {path.name: list(read_sent(path)) for path in sorted(folder.glob("*.sent"))}
        return cls(read_events(folder / "events.jsonl"), sent, endings)

    def owned(self) -> Iterator[Taken]:
        """The contributions, each with the worker in whose final balance it counts."""
        owners: dict[tuple[str, int], str] = {}
        for ending in self.endings:
            for file, first, end in ending.values["lives"]:
                owners |= dict.fromkeys(((file, number) for number in range(first, end)), ending.name)
        for file, contributions in self.sent.items():
            for number, taken in enumerate(contributions):
                yield replace(taken, owner=owners.get((file, number)))


@dataclass
class Audit:
    """The result of an audit; `failures` is empty if everything is accounted for. `servers` is the number of server
    processes that had the run, one after the other."""

    failures: list[str] = field(default_factory=list)
    rounds: int = 0
    committed: int = 0
    included: int = 0
    aside: int = 0
    lost: int = 0
    doubled: int = 0
    servers: int = 0
    ledgers: list[dict[str, Any]] = field(default_factory=list)
    live_mean: Doubles | None = None

    def figures(self) -> dict[str, Any]:
        """The audit's part of the verdict."""
        return {
            "rounds": self.rounds,
            "rounds_committed": self.committed,
            "rounds_abandoned": self.committed - self.rounds,
            "contributions_in_consensus": self.included,
            "async_contributions": self.aside,
            "contributions_lost": self.lost,
            "contributions_doubled": self.doubled,
            "ledger": self.ledgers,
        }


def history(events: Sequence[Event], digest: int, round_: int) -> list[tuple[Event, Closed]]:
    """The rounds that lead to a state, oldest first, found by their digests."""
    committed: dict[tuple[int, int], tuple[Event, Closed]] = {}
    taken_in: dict[tuple[int, int], list[FromAside]] = defaultdict(list)  # by the position that they came after
    aside: list[FromAside] = []  # since the last round of this process, or in the checkpoint that it went on from
    lost = False
    for e in events:
        match e["event"]:
            case "running":
                lost, known = not e["has_residual"], e["async_applied"]
                before = taken_in[tuple(e["position"])] if e["has_residual"] else []
                aside = [each for each in before if each.plan.round <= known.get(each.incarnation.hex(), 0)]
            case "async-update":
                weights = weights_from_fields(e)
                aside.append(
                    FromAside(bytes.fromhex(e["member"]), plan_from_fields(e), e["term"], weights, e["previous"])
                )
                taken_in[tuple(e["position"])].append(aside[-1])
            case "round":
                parts = tuple(tuple(map(bytes.fromhex, part)) for part in e["buckets"])
                closed = Closed(plan_from_fields(e), e["term"], weights_from_fields(e), parts, tuple(aside), lost)
                committed[e["round"], e["digest"]] = e, closed
                aside, lost = [], False
    found: list[tuple[Event, Closed]] = []
    while entry := committed.get((round_, digest)):
        found.append(entry)
        round_, digest = round_ - 1, entry[0]["previous"]
    return found[::-1]


def replay(account: Account, initial: Floats, rounds: Sequence[tuple[Event, Closed]]) -> Content:
    """Work out the last state. Raises UnaccountedError if a round is not what the server says."""
    content, nothing = account.initial(initial), np.empty(0, np.float32)
    digest = Replica.initial(initial, nothing).digest
    for event, closed in rounds:
        if event["previous"] != digest:
            raise UnaccountedError(f"round {closed.plan.round} does not build on the state before it")
        where = account.close(content, closed)
        before = Replica(initial, nothing, digest=digest)
        digest = before.next_digest(closed.plan, where, content.vector[where], None)
        if digest != event["digest"]:
            raise UnaccountedError(f"round {closed.plan.round} cannot be computed from what was sent")
    return content


def balance(ending: Ending, own: Sequence[Taken], account: Account, content: Content) -> dict[str, Any]:
    """Balance a worker's books: compare all that it has learned with what the final state has of it, and what it kept.

    Args:
        own: its contributions that count.
        content: of the final state.
    """
    kept = ending.live - ending.anchor.astype(np.float64)
    error = ending.learned - kept - content.of(ending.name)
    rounded = (LAST_ROUNDING.get(t.plan.wire_dtype, OTHERS) * _largest(t) for t in own if t.plan.kind.ends_training)
    allowed = ROUNDING + max(rounded, default=0.0)
    worst = float(np.abs(error).max())
    lost = doubled = 0
    for taken in own if not worst <= allowed else ():
        where = account.where(taken)
        sign = -1 if taken in content.inside else 1
        if _largest(taken) > 2 * allowed and np.abs(error[where] - sign * taken.sent).max() <= allowed:
            error[where] -= sign * taken.sent
            lost, doubled = lost + (sign > 0), doubled + (sign < 0)
    told = ending.values
    return {
        **{key: told[key] for key in ("name", "steps", "reconnects")},
        "lives": len(told["lives"]),
        "sent": told["contributions"]["sent"],
        "in_consensus": sum(taken in content.inside for taken in own),
        "lost": lost,
        "doubled": doubled,
        "error": worst,
        "allowed": allowed,
        "learned": float(np.abs(ending.learned).max()),
    }


def _largest(taken: Taken) -> float:
    return float(np.abs(taken.sent).max(initial=0.0))


def audit(evidence: Evidence, names: Sequence[str], seed: int, initial: Floats, sizes: Sizes = Sizes()) -> Audit:
    """Check a finished run.

    Args:
        evidence: the run's records.
        names: workers that must have ended properly.
        seed: the run's.
        initial: the run's initial model.
        sizes: how it was cut.
    """
    result = Audit()
    say = result.failures.append
    endings = evidence.endings
    result.committed = sum(e["event"] == "round" for e in evidence.events)
    lives = [e["event"] for e in evidence.events if e["event"] in ("serving", "running")]
    result.servers = list(pairwise(lives)).count(("serving", "running"))
    silent = set(names) - {e.name for e in endings}
    if silent:
        say(f"{', '.join(sorted(silent))} did not end in order")
    if not endings:
        return result
    first = endings[0]
    for e in endings:
        same = e.values["position"] == first.values["position"] and e.values["digest"] == first.values["digest"]
        if not same or e.anchor.tobytes() != first.anchor.tobytes():
            say(f"{e.name} holds another state than {first.name}")
    rounds = history(evidence.events, first.values["digest"], first.values["position"][1])
    if not rounds or rounds[0][1].plan.round != 1:
        say("the final state does not go back to round 1 in the server's log")
        return result
    result.rounds = rounds[-1][1].plan.round
    account, own = Account(seed, initial.size, sizes), defaultdict[str, list[Taken]](list)
    for taken in evidence.owned():
        account.take(taken)
        if taken.owner is not None:
            own[str(taken.owner)].append(taken)
    try:
        content = replay(account, initial, rounds)
    except UnaccountedError as error:
        say(str(error))
        return result
    if content.vector.tobytes() != first.anchor.tobytes():
        say("the replayed consensus is not the one that the workers hold")
    result.included = len(content.inside)
    result.aside = sum(taken.plan.kind.is_async for taken in content.inside)
    for e in endings:
        if rounds[-1][1].plan.kind.ends_training and e.live.astype(np.float32).tobytes() != e.anchor.tobytes():
            say(f"{e.name}: its model is not the run's")
        ledger = balance(e, own[e.name], account, content)
        result.ledgers.append(ledger)
        if not ledger["error"] <= ledger["allowed"]:
            lost, doubled = ledger["lost"], ledger["doubled"]
            why = f": {lost} contributions lost, {doubled} counted twice" if lost or doubled else ""
            say(f"{e.name}: its books are out of balance by {ledger['error']:.3g}{why}")
            result.lost += lost or not doubled  # if nothing explains it, something is lost
            result.doubled += doubled
    result.live_mean = np.mean([e.live for e in endings], axis=0)
    return result
