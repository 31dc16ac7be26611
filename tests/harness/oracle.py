"""The truth about a run, kept beside the machines: what every committed state is made of.

The book is told each contribution when it is taken, and reads what a server says of its rounds. What is in a state, and
whose, it takes from the account that also audits runs of real processes. From it follow the properties that everything
else serves:

    a   c + e = the parent's c + e + (1/n) Σ of the δ̂ that came in, from the round and from aside, bit for bit
    b   x − a = the worker's own steps − its contributions that are in the state that a replicates
    c   equal states are equal bit for bit
    d   a state's round follows its parent's, and no contribution is in a state twice
    e   the ledger's counters are the numbers of contributions that are in, are not in, and are undecided
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Sequence
from dataclasses import dataclass, field, replace

import numpy as np
from chaos_run import accounting
from chaos_run.accounting import Account, Closed, Content, Doubles, FromAside

from loscar_core.protocol.checkpoint import SavedState
from loscar_core.protocol.history import Position, TermHistory
from loscar_core.protocol.inclusion import InclusionEntry, decode_bitmap
from loscar_core.protocol.replica import Floats, Replica
from loscar_core.protocol.round_plan import RoundPlan
from loscar_core.protocol.sizes import Sizes
from loscar_core.server import effects as fx
from loscar_core.server.machine import ServerMachine
from loscar_core.worker.contribution_log import ContributionRecord
from loscar_core.worker.machine import WorkerEngine

Key = tuple[Position, int, frozenset[tuple[bytes, InclusionEntry]]]


@dataclass(frozen=True, slots=True, eq=False)
class Taken(accounting.Taken):
    """One contribution as its worker took it, with its statistics: NaN where it says that they are as they were."""

    statistics: Floats = field(default_factory=lambda: np.empty(0, np.float32))

    @classmethod
    def of(cls, engine: WorkerEngine, record: ContributionRecord) -> Taken:
        """What a worker has just recorded."""
        statistics = np.full(engine.layout.buffer_size, np.nan, np.float32)
        for message in record.messages:
            part = record.buckets[message.bucket]
            if part.is_buffer and message.values:
                told = np.frombuffer(message.values, "<f4")
                at = slice(part.start + message.offset, part.start + message.offset + told.size)
                statistics[at] = told
        (term,), whose = record.terms, engine.incarnation
        chosen = record.indices.copy() if record.plan.is_top_k else None
        return cls(whose, record.plan, term, engine.anchor.digest, record.sent.copy(), chosen, whose, statistics)


@dataclass(eq=False)
class Node:
    """One committed state.

    Attributes:
        content: what it is made of, and the remainder that the server had then; without `inside`.
        came_in: the contributions that came in since the state before, with a bitmap of their parts.
        own, count: by incarnation the sum of its contributions that are in, and how many are, at least in part.
    """

    position: Position
    digest: int
    parent: Node | None
    plan: RoundPlan | None
    content: Content
    statistics: Floats
    table: dict[bytes, InclusionEntry]
    lineage: TermHistory
    came_in: dict[accounting.Taken, int]
    own: dict[Hashable, Doubles] = field(init=False)
    count: Counter[bytes] = field(init=False)

    def __post_init__(self) -> None:
        content = self.content
        self.own = {owner: content.of(owner) for owner in content.carried.keys() | content.waiting.keys()}
        self.count = Counter(taken.incarnation for taken in self.came_in)
        self.count += Counter() if self.parent is None else self.parent.count

    def chain(self) -> list[Node]:
        """From the run's start to this state."""
        found: list[Node] = []
        node: Node | None = self
        while node is not None:
            found.append(node)
            node = node.parent
        return found[::-1]


@dataclass
class Held:
    """What a server has: the last committed state, and what it is made of with all that came from aside since then."""

    state: Replica
    node: Node
    content: Content
    table: dict[bytes, InclusionEntry]
    came_in: set[accounting.Taken] = field(default_factory=set)


class Book:
    """All states of a run, whichever server process closed them; `seed` is the run's."""

    def __init__(self, seed: int, dimension: int, statistics: int = 0, sizes: Sizes = Sizes()) -> None:
        self.nodes: dict[tuple[Position, int], Node] = {}
        self.taken: dict[bytes, list[Taken]] = {}
        self.adoptions = 0
        self._cut = seed, dimension, statistics, sizes
        self._account = Account(seed, dimension, sizes)
        self._held: dict[int, Held] = {}
        self._saved: dict[Key, tuple[Content, set[accounting.Taken]]] = {}

    def take(self, taken: Taken) -> None:
        self.taken.setdefault(taken.incarnation, []).append(taken)
        self._account.take(taken)

    def node_of(self, state: Replica) -> Node | None:
        return self.nodes.get((state.position, state.digest))

    # --- servers --------------------------------------------------------------------------------------------

    def hold(self, machine: ServerMachine) -> Held:
        """What a server holds; a new state must be a start, or one that some server had committed."""
        state = machine.replica
        assert state is not None
        held = self._held.get(id(machine))
        if held is None or held.state is not state:
            held = self._held[id(machine)] = self._adopted(machine, state)
        return held

    def _adopted(self, machine: ServerMachine, state: Replica) -> Held:
        node, table = self.node_of(state), state.inclusion.entries()
        if node is None:
            assert state.position.round == 0, f"a server took over {state.position}, which nobody committed"
            content = self._account.initial(state.vector)
            node = self._note(state, None, None, content)
            return Held(state, node, content, table)
        self.adoptions += 1
        assert machine.aggregator is not None
        content, came_in = self._saved.get(_key(state), (node.content, set[accounting.Taken]()))
        if machine.aggregator.residual_lost_round >= state.position.round:
            content, came_in = node.content, set()
        content = content.copy()
        for each in node.chain():
            content.inside |= each.came_in
        content.inside |= dict.fromkeys(came_in, -1)
        if machine.aggregator.residual_lost_round >= state.position.round:
            self._account.lose_remainder(content)
        return Held(state, node, content, table, came_in.copy())

    def saved(self, machine: ServerMachine, state: SavedState) -> None:
        """A server's state was saved, with its remainder."""
        held = self.hold(machine)
        self._saved[_key(state.replica)] = _without_inside(held.content), held.came_in.copy()

    def _note(self, state: Replica, plan: RoundPlan | None, parent: Held | None, content: Content) -> Node:
        key, table = (state.position, state.digest), {} if parent is None else parent.table.copy()
        assert key not in self.nodes, f"{state.position} was committed twice"
        before = None if parent is None else parent.node
        came_in = {} if parent is None else {taken: content.inside[taken] for taken in parent.came_in}
        made_of, statistics = _without_inside(content), state.buffers.copy()
        node = self.nodes[key] = Node(*key, before, plan, made_of, statistics, table, state.term_history, came_in)
        return node

    def read(self, machine: ServerMachine, effects: Sequence[fx.ServerEffect]) -> None:
        """A server has done something; at most one round of it is closed."""
        if machine.replica is None:
            return
        for effect in effects:
            match effect:
                case fx.AsyncUpdateApplied(position, plan, weights, incarnation, base):
                    held = self.hold(machine)
                    aside = FromAside(incarnation, plan, machine.term, weights, base)
                    held.came_in.add(self._account.take_in(held.content, aside))
                    parts = len(plan.buckets(*self._cut))
                    held.table[incarnation] = InclusionEntry(position.round, (1 << parts) - 1, plan.round)
                case fx.RoundCommitted():
                    self._committed(machine, self.hold(machine), effect)
        held = self.hold(machine)
        if machine.residual is not None:
            assert machine.residual.tobytes() == held.content.remainder.tobytes(), f"e after {held.node.position}"

    def _committed(self, machine: ServerMachine, held: Held, r: fx.RoundCommitted) -> None:
        state, content, parent = held.state, held.content, held.node
        assert state.position == r.position
        assert r.position.round == parent.position.round + 1
        assert r.position.term >= parent.position.term
        parts = tuple(tuple(r.roster[slot] or b"" for slot in decode_bitmap(part)) for part in r.bitmaps)
        self._account.close(content, Closed(r.plan, machine.term, r.weights, parts))
        assert state.vector.tobytes() == content.vector.tobytes(), f"c of {r.position}"
        for part, members, weights in zip(r.plan.buckets(*self._cut), parts, r.weights, strict=True):
            if part.is_buffer:
                at = slice(part.start, part.stop)
                taken = [self._account.find(incarnation, r.plan, machine.term)[-1] for incarnation in members]
                known = parent.statistics[at]
                told = [each.statistics[at] for each in taken if isinstance(each, Taken)]
                values = [np.where(np.isnan(each), known, each) for each in told]
                mean = (
                    np.average(values, axis=0, weights=weights.buffer_weights) if any(weights.buffer_weights) else known
                )
                np.testing.assert_allclose(state.buffers[at], mean, rtol=0, atol=1e-4)
        for incarnation in {incarnation for members in parts for incarnation in members}:
            mask = sum(1 << index for index, members in enumerate(parts) if incarnation in members)
            held.table[incarnation] = InclusionEntry(r.position.round, mask)
            held.came_in.add(self._account.find(incarnation, r.plan, machine.term)[-1])
        held.node, held.came_in = self._note(state, r.plan, held, content), set()

    # --- checks ---------------------------------------------------------------------------------------------

    def check_equal(self, state: Replica, node: Node, whose: str) -> None:
        """(c) a replica is the state that it says it is, bit for bit."""
        assert state.vector.tobytes() == node.content.vector.tobytes(), f"{whose}: the vector at {state.position}"
        assert state.buffers.tobytes() == node.statistics.tobytes(), f"{whose}: the statistics at {state.position}"
        # Who was aside hears at once of what was taken in after the round, the others with the next one.
        told = {i: entry for i, entry in state.inclusion.entries().items() if is_newer(entry, state)}
        assert state.inclusion.entries() == node.table | told, f"{whose}: the inclusion table at {state.position}"
        assert state.term_history == node.lineage, f"{whose}: the lineage at {state.position}"


def is_newer(entry: InclusionEntry, state: Replica) -> bool:
    """Whether a contribution was made aside, and taken in after a state's last round."""
    return entry.async_round > 0 and entry.round == state.position.round


def _without_inside(content: Content) -> Content:
    """A copy that takes the same time however long the run is."""
    return replace(content, inside={}).copy()


def _key(state: Replica) -> Key:
    return state.position, state.digest, frozenset(state.inclusion.entries().items())
