"""An independent model of a run that knows which contributions each committed state includes.

The oracle records every contribution and observes the server's effects. It recomputes the states with
`chaos_run.accounting`, which also audits real processes. With global model c, residual e, local model x and replica
a, the checked properties are:

(a) c + e equals the parent's c + e plus the aggregate of the new synchronous and straggler updates δ̂, bit for bit.
(b) x − a equals the worker's steps minus its contributions that any server has included, and minus those that were in
    flight when it changed servers. No progress can thus be sent again once any state may include it.
(c) Replicas of the same state are bitwise equal.
(d) A state's round follows its parent's round, and no state includes a contribution twice.
(e) The contribution log counts the included and deferred contributions correctly.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

import numpy as np

from loscar_core.protocol.bitmaps import decode_bitmap
from loscar_core.protocol.checkpoint import SavedState
from loscar_core.protocol.global_model_replica import Floats, GlobalModelReplica
from loscar_core.protocol.position import Position
from loscar_core.protocol.round_plan import RoundPlan
from loscar_core.protocol.transfer_sizes import TransferSizes
from loscar_core.server import effects as fx
from loscar_core.server.state_machine import ServerStateMachine
from loscar_core.worker.contribution_log import ContributionRecord
from loscar_core.worker.state_machine import WorkerStateMachine
from tests.harness.processes.chaos_run import accounting
from tests.harness.processes.chaos_run.accounting import (
    Accountant,
    AppliedAsyncUpdate,
    CommittedRound,
    Float64Array,
    StateContent,
)

Key = tuple[Position, int, bytes]


@dataclass(frozen=True, slots=True, eq=False)
class ObservedContribution(accounting.SentContribution):
    """A contribution together with its buffer values, which are NaN where the worker reported no change."""

    buffers: Floats = field(default_factory=lambda: np.empty(0, np.float32))

    @classmethod
    def from_record(cls, engine: WorkerStateMachine, record: ContributionRecord) -> ObservedContribution:
        """Create the contribution from a record that the worker has just made."""
        buffers = np.full(engine.layout.buffer_size, np.nan, np.float32)
        for message in record.messages:
            bucket = record.buckets[message.bucket]
            if bucket.is_buffer and message.values:
                buffers[bucket.start : bucket.stop] = np.frombuffer(message.values, "<f4")
        term, incarnation = engine.progress.term, engine.membership.incarnation
        return cls(
            incarnation,
            record.plan,
            term,
            engine.replica.digest,
            record.sent.copy(),
            incarnation,
            buffers,
            wire_dtype=record.messages[0].wire_dtype,
            server_id=record.server_id,
        )


@dataclass(eq=False)
class Node:
    """A committed state.

    Attributes:
        content: Breakdown of the state, with the server's residual at that time and an empty `included`.
        newly_included: Bucket bitmap of each contribution that was included since the parent state.
    """

    position: Position
    digest: int
    parent: Node | None
    plan: RoundPlan | None
    content: StateContent
    buffers: Floats
    newly_included: dict[accounting.SentContribution, int]

    def chain(self) -> list[Node]:
        """Return the states from the start of the run up to this one."""
        nodes: list[Node] = []
        node: Node | None = self
        while node is not None:
            nodes.append(node)
            node = node.parent
        return nodes[::-1]


@dataclass
class TrackedServer:
    """A server's last committed state and its content, including the straggler updates applied since."""

    state: GlobalModelReplica
    node: Node
    content: StateContent
    newly_included: set[accounting.SentContribution] = field(default_factory=set)


@dataclass
class Spent:
    """What a worker must have subtracted from its progress for its first `num_resolved` contributions."""

    values: Float64Array
    num_resolved: int = 0
    num_included: int = 0


class Oracle:
    """Tracks the states that any server process of a run has committed. `seed` is the seed of the run."""

    def __init__(
        self, seed: int, num_parameters: int, buffer_size: int = 0, sizes: TransferSizes = TransferSizes()
    ) -> None:
        self.nodes: dict[tuple[Position, int], Node] = {}
        self.contributions: dict[bytes, list[ObservedContribution]] = {}
        self.adoptions = 0
        self._spent_masks: dict[accounting.SentContribution, int] = defaultdict(int)
        self._spent: dict[bytes, Spent] = defaultdict(lambda: Spent(np.zeros(num_parameters)))
        self._bucket_args = seed, num_parameters, buffer_size, sizes
        self._accountant = Accountant(seed, num_parameters, sizes)
        self._tracked: dict[int, TrackedServer] = {}
        self._saved: dict[Key, tuple[StateContent, set[accounting.SentContribution]]] = {}

    def record(self, taken: ObservedContribution) -> None:
        self.contributions.setdefault(taken.incarnation, []).append(taken)
        self._accountant.record(taken)

    def on_server_changed(self, in_flight: ObservedContribution) -> None:
        """Record that a worker has caught up with another server while this contribution was in flight."""
        self._spent_masks[in_flight] = -1

    def spent_by(self, engine: WorkerStateMachine) -> Spent:
        """Return the sum of a worker's contributions that it must not send again, except for the one in flight."""
        spent = self._spent[engine.membership.incarnation]
        contributions = self.contributions.get(engine.membership.incarnation, [])
        for taken in contributions[
            spent.num_resolved : len(contributions) - (engine.contribution_log.record is not None)
        ]:
            spent.values[self._accountant.indices_of(taken)] += self._accountant.values_in(
                taken, self._spent_masks[taken]
            )
            spent.num_resolved += 1
            spent.num_included += self._spent_masks[taken] != 0
        return spent

    def count_lost(self, incarnation: bytes, last: Node) -> int:
        """Count a worker's synchronous contributions that it will not send again, although `last` lacks some values."""
        included = {taken: mask for node in last.chain() for taken, mask in node.newly_included.items()}
        return sum(
            bool(self._accountant.values_in(taken, self._spent_masks[taken] & ~included.get(taken, 0)).any())
            for taken in self.contributions.get(incarnation, [])
            if not taken.plan.kind.is_async
        )

    def node_of(self, state: GlobalModelReplica) -> Node | None:
        return self.nodes.get((state.position, state.digest))

    # --- servers --------------------------------------------------------------------------------------------

    def track(self, machine: ServerStateMachine) -> TrackedServer:
        """Return the tracked state of a server. A new replica must be an initial or previously committed state."""
        state = machine.replica
        assert state is not None
        tracked = self._tracked.get(id(machine))
        if tracked is None or tracked.state is not state:
            tracked = self._tracked[id(machine)] = self._adopted(machine, state)
        return tracked

    def _adopted(self, machine: ServerStateMachine, state: GlobalModelReplica) -> TrackedServer:
        if state.position.round == 0:
            content = self._accountant.initial(state.vector)
            return TrackedServer(state, self._add_node(state, None, None, content), content)
        node = self.node_of(state)
        assert node is not None, f"a server took over {state.position}, which nobody committed"
        assert machine.term > state.position.term, "a server continues the term of its predecessor"
        self.adoptions += 1
        saved = self._saved.get(_key(state, machine.residual))
        content, newly_included = saved or (node.content, set[accounting.SentContribution]())
        content = content.copy()
        for ancestor in node.chain():
            content.included |= ancestor.newly_included
        content.included |= dict.fromkeys(newly_included, -1)
        if saved is None:
            self._accountant.drop_residual(content)
        return TrackedServer(state, node, content, newly_included.copy())

    def on_checkpoint(self, machine: ServerStateMachine, state: SavedState) -> None:
        """Record that a server saved a checkpoint, which includes its residual."""
        tracked = self.track(machine)
        self._saved[_key(state.replica, state.residual)] = (
            _copy_without_included(tracked.content),
            tracked.newly_included.copy(),
        )

    def _add_node(
        self, state: GlobalModelReplica, plan: RoundPlan | None, parent: TrackedServer | None, content: StateContent
    ) -> Node:
        key = state.position, state.digest
        before = None if parent is None else parent.node
        newly_included = {} if parent is None else {taken: content.included[taken] for taken in parent.newly_included}
        content_copy, buffers = _copy_without_included(content), state.buffers.copy()
        node = self.nodes[key] = Node(*key, before, plan, content_copy, buffers, newly_included)
        return node

    def on_effects(self, machine: ServerStateMachine, effects: Sequence[fx.ServerEffect]) -> None:
        """Process the effects of one server event."""
        if machine.replica is None:
            return
        commits = [effect for effect in effects if isinstance(effect, fx.RoundCommitted)]
        # The end of a run does not wait for workers without unsent progress, so one event can commit several rounds.
        assert not any(any(map(any, commit.bitmaps)) for commit in commits[1:]), "nobody knew of this round"
        for effect in effects:
            match effect:
                case fx.AsyncUpdateApplied(_, plan, weights, incarnation, base):
                    tracked = self.track(machine)
                    update = AppliedAsyncUpdate(incarnation, plan, machine.term, weights, base)
                    taken = self._accountant.apply_async_update(tracked.content, update)
                    tracked.newly_included.add(taken)
                    self._spent_masks[taken] = -1
                case fx.RoundCommitted():
                    self._committed(machine, self.track(machine), effect)
        tracked = self.track(machine)
        if commits:
            assert (tracked.state.position, tracked.state.digest) == (tracked.node.position, tracked.node.digest)
            assert tracked.state.vector.tobytes() == tracked.content.vector.tobytes(), f"c of {tracked.node.position}"
        if machine.residual is not None:
            assert machine.residual.tobytes() == tracked.content.residual.tobytes(), f"e after {tracked.node.position}"

    def _committed(self, machine: ServerStateMachine, tracked: TrackedServer, r: fx.RoundCommitted) -> None:
        state = replace(tracked.state, position=r.position, digest=r.digest)
        content, parent = tracked.content, tracked.node
        assert r.position.round == parent.position.round + 1
        assert r.position.term >= parent.position.term
        contributors = tuple(tuple(r.slots[slot] for slot in decode_bitmap(bitmap)) for bitmap in r.bitmaps)
        self._accountant.commit_round(content, CommittedRound(r.plan, machine.term, r.weights, contributors))
        for bucket, members, weights in zip(r.plan.buckets(*self._bucket_args), contributors, r.weights, strict=True):
            if bucket.is_buffer:
                span = slice(bucket.start, bucket.stop)
                taken = [self._accountant.find(incarnation, r.plan, machine.term)[-1] for incarnation in members]
                known = parent.buffers[span]
                reported = [item.buffers[span] for item in taken if isinstance(item, ObservedContribution)]
                values = [np.where(np.isnan(item), known, item) for item in reported]
                mean = (
                    np.average(values, axis=0, weights=weights.buffer_weights) if any(weights.buffer_weights) else known
                )
                if not weights.counts_unchanged_buffers and reported:
                    changed = np.ma.masked_invalid(reported)
                    mean = np.ma.average(changed, axis=0, weights=weights.buffer_weights).filled(known)
                if r.plan.kind.ends_training:  # The last buffers of stragglers pull the mean towards them.
                    stragglers = (item for item in tracked.newly_included if isinstance(item, ObservedContribution))
                    bounds = [mean, *(np.where(np.isnan(s.buffers[span]), known, s.buffers[span]) for s in stragglers)]
                    mean = state.buffers[span].clip(np.min(bounds, axis=0), np.max(bounds, axis=0))
                np.testing.assert_allclose(state.buffers[span], mean, rtol=0, atol=1e-4)
        for incarnation in {incarnation for members in contributors for incarnation in members}:
            contribution = self._accountant.find(incarnation, r.plan, machine.term)[-1]
            tracked.newly_included.add(contribution)
            self._spent_masks[contribution] |= content.included[contribution]
        tracked.node, tracked.newly_included = self._add_node(state, r.plan, tracked, content), set()

    # --- checks ---------------------------------------------------------------------------------------------

    def check_equal(self, state: GlobalModelReplica, node: Node, holder: str) -> None:
        """Check property (c): the replica is bitwise equal to the state that it claims to hold."""
        assert state.vector.tobytes() == node.content.vector.tobytes(), f"{holder}: the vector at {state.position}"
        assert state.buffers.tobytes() == node.buffers.tobytes(), f"{holder}: the buffers at {state.position}"


def _copy_without_included(content: StateContent) -> StateContent:
    """Copy `content` without `included`, so that the cost does not grow with the length of the run."""
    return replace(content, included={}).copy()


def _key(state: GlobalModelReplica, residual: Floats | None) -> Key:
    return state.position, state.digest, b"" if residual is None else residual.tobytes()
