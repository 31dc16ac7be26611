"""Invariants of an in-memory run, checked against the `oracle` during the run and at its end."""

from __future__ import annotations

import math
from dataclasses import dataclass, field

import numpy as np

from loscar._torch.flat_model import FlatModel
from loscar_core.compression.dtypes import WireDtype
from loscar_core.methods.loscar_sgd import MergeKind
from loscar_core.protocol.bitmaps import has_bit
from loscar_core.protocol.config import FinalRound
from loscar_core.protocol.round_plan import RoundKind, ends_with_async_round
from loscar_core.server import effects as fx
from loscar_core.server.aggregation.accumulator import RoundAccumulator
from loscar_core.server.membership.member import MemberState
from loscar_core.server.state import ServerPhase
from loscar_core.server.state_machine import ServerStateMachine
from loscar_core.worker.effects import AggregateUpdate
from tests.harness.protocol.oracle import Node, Oracle
from tests.harness.protocol.sim_worker import SimWorker, Stream


@dataclass
class ServerObservations:
    """Observations about one server process.

    Attributes:
        open: The server's open round.
        since: Time at which that round was first seen open, or at which a final round last received a bucket.
        num_received: Number of buckets that the final round had received by then, from all workers together.
        missed: Number of consecutive rounds that did not include the member, by connected peer.
    """

    open: RoundAccumulator | None = None
    since: float = 0.0
    num_received: int = 0
    missed: dict[int, int] = field(default_factory=dict)


class InvariantChecker:
    """Base class that checks the invariants of a cluster. The subclass provides the servers and workers.

    Attributes:
        check_continuously: Whether to check after every change rather than only at the end.
        missed_rounds_limit: Number of consecutive rounds that a connected member may miss, or None for no limit.
        max_missed_rounds: Largest number of consecutive rounds that any member has missed.
        expect_all_progress: Whether the final model must include all progress of every finished worker.
        has_late_workers: Whether workers may return to a restarted server after it has recovered.
    """

    server: ServerStateMachine | None
    workers: list[SimWorker]
    streams: dict[int, Stream]
    events: list[fx.ServerEffect]
    oracle: Oracle | None
    now: float
    scratch_model: FlatModel
    tolerance = 1e-3
    check_continuously = True
    missed_rounds_limit: int | None = None
    max_missed_rounds = 0
    expect_all_progress = False
    has_late_workers = False

    def __init__(self) -> None:
        self._observations: dict[ServerStateMachine, ServerObservations] = {}

    @property
    def finished(self) -> bool:
        return self.server is not None and self.server.phase is ServerPhase.FINISHED

    def check_worker(self, worker: SimWorker) -> None:
        """Check the oracle's properties (b), (c) and (e) for one worker."""
        engine = worker.engine
        if self.oracle is None or not engine.run.initialized or worker.crashed:
            return
        replica, contribution_log, incarnation = engine.replica, engine.contribution_log, engine.membership.incarnation
        spent = self.oracle.spent_by(engine)
        assert contribution_log.sent == len(self.oracle.contributions.get(incarnation, []))
        assert contribution_log.included == spent.num_included, "included"
        if ends_with_async_round(replica.history.last(1)):
            return  # This state is private to a straggler.
        node = self.oracle.node_of(replica)
        assert node is not None, f"{worker.name} holds {replica.position}, which nobody committed"
        self.oracle.check_equal(replica, node, worker.name)
        if worker.finished and engine.run.config is not None and engine.run.config.final_round is FinalRound.DENSE:
            assert worker.live.tobytes() == replica.vector.tobytes(), "the final local model is not the global model"
            return
        merged = worker.merged_parameters(self.scratch_model)
        if (
            merged is not None
            and engine.run.config is not None
            and engine.run.config.merge is MergeKind.DELAY_CORRECTED
        ):
            error = merged - replica.vector.astype(np.float64) - worker.progress + spent.values
            error[worker.overwritten] = 0
            for update in worker.updates:
                if isinstance(update, AggregateUpdate) and update.plan.kind is RoundKind.FINAL:
                    error[update.plan.indexer(engine.run.config.seed, merged.size)] = 0
            worst = float(np.abs(error).max())
            scale = 1 + float(np.abs(worker.progress).max()) / 10
            assert worst <= self.tolerance * scale, (
                f"{worker.name} at {replica.position}: the progress is off by {worst}"
            )

    def on_worker_event(self, worker: SimWorker) -> None:
        """Check a worker after an event, if continuous checking is enabled."""
        if self.check_continuously:
            self.check_worker(worker)

    def check(self) -> None:
        """Check the server and all workers. This is valid at any time."""
        if self.server is not None and self.server.replica is not None:
            self.check_server(self.server)
        for worker in self.workers:
            self.check_worker(worker)

    def check_server(self, server: ServerStateMachine) -> Node:
        assert self.oracle is not None
        assert server.replica is not None
        node = self.oracle.track(server).node
        self.oracle.check_equal(server.replica, node, "the server")
        return node

    def check_end(self) -> None:
        """Check a finished run: every worker has finished, crashed or reported an error, and all invariants hold."""
        self.check()
        assert self.oracle is not None
        assert self.server is not None
        assert self.finished, self.server.phase
        for worker in self.workers:
            ended = worker.finished or worker.crashed or worker.malicious or str(worker.error or "")
            assert ended, f"{worker.name} has not ended"
        last = self.check_server(self.server)
        self._check_last_steps(last)

    def _check_last_steps(self, last: Node) -> None:
        """Check that no worker trained after its final contribution, since the global model overwrites such steps."""
        assert self.oracle is not None
        if last.plan is None or last.plan.kind is not RoundKind.FINAL:
            return
        ends = [
            {t.incarnation for t in n.newly_included} for n in last.chain() if n.plan and n.plan.kind is last.plan.kind
        ]
        for worker in self.workers:
            spent = self.oracle.spent_by(worker.engine)  # It is empty if the worker joined at the very end.
            if worker.joined_round and not all(worker.engine.membership.incarnation in end for end in ends):
                continue  # The worker joined after the final rounds had begun.
            if ends_with_async_round(worker.engine.replica.history.last(1)):
                continue  # A straggler with top-k messages gives up its small changes.
            lacks = f"the final model lacks progress of worker {worker.name}"
            skipped: tuple[str, ...] = (
                f"{lacks}: it has taken no steps",
                f"{lacks}: its script or its connection stood still at the end",
            )
            if self.has_late_workers:  # A restarted server does not wait for a worker that it has never seen.
                skipped += (f"{lacks}: it returned after the end",)
            if any(isinstance(event, fx.LogLine) and event.text.startswith(skipped) for event in self.events):
                continue  # The worker was idle, or passed the deadline of split work, and the server logged that.
            if self.expect_all_progress and worker.finished and spent.num_included:
                lost, largest = (
                    float(np.abs(values).max()) for values in (worker.progress - spent.values, worker.progress)
                )
                last_plans = {
                    sent.plan
                    for node in last.chain()
                    for sent in node.newly_included
                    if sent.incarnation == worker.engine.membership.incarnation and sent.plan.kind.ends_training
                }
                if any(plan.kind.is_async and plan.top_k for plan in last_plans):
                    continue  # It has given up its small changes, and received the final model after a reconnection.
                # A straggler sends its last updates in the dtype of its own link.
                dtypes = {plan.wire_dtype for plan in last_plans}
                rounded = largest / (13 if WireDtype.INT4 in dtypes else 100)
                assert lost <= 0.3 + rounded, f"{worker.name}: {lost} of its progress is not in the final model"

    def active(self) -> list[SimWorker]:
        """Return the workers that the server considers active."""
        if self.server is None:
            return []
        states = {m.incarnation: m.state for m in self.server.members.by_peer.values()}
        return [w for w in self.workers if states.get(w.engine.membership.incarnation) is MemberState.ACTIVE]

    # --- waiting --------------------------------------------------------------------------------------------

    def on_server_effect(self, server: ServerStateMachine, effect: fx.ServerEffect) -> None:
        """After a commit, check that no connected member is starved."""
        if not isinstance(effect, fx.RoundCommitted) or server is not self.server or server.replica is None:
            return
        missed = self._observations_of(server).missed
        for peer, member in server.members.by_peer.items():
            if peer in self.streams:
                included = effect.slots.get(member.slot) == member.incarnation and any(
                    has_bit(bitmap, member.slot) for bitmap in effect.bitmaps
                )
                missed[peer] = 0 if included else missed.get(peer, 0) + 1
                self.max_missed_rounds = max(self.max_missed_rounds, missed[peer])
                assert self.missed_rounds_limit is None or missed[peer] <= self.missed_rounds_limit, (
                    f"{member.name} starves"
                )

    def _observations_of(self, server: ServerStateMachine) -> ServerObservations:
        return self._observations.setdefault(server, ServerObservations())

    def check_waiting(self, server: ServerStateMachine) -> float:
        """Check that the server does not wait longer than it should.

        No round waits for a member that cannot contribute, no timer is overdue, and no round stays open past its
        timeout once half of the active members have contributed.

        Returns:
            The time until which these conditions hold if no event reaches the server.
        """
        catching_up = [
            m.name
            for m in server.members.active()
            if not (m.is_ready and m.is_streaming and m.replication.transfer is None)
        ]
        assert not catching_up, f"rounds wait for {catching_up}, which are still catching up"
        observed, current = self._observations_of(server), server.current_round
        if observed.open is not current:
            observed.open, observed.since, observed.num_received = current, self.now, 0
        due = server.next_wakeup()
        assert due is None or due > self.now, f"the server sleeps through {due}: it is {self.now}"
        if current is None or server.phase is not ServerPhase.RUNNING:
            return math.inf
        assert server.handler.aggregator is not None
        if current.plan.kind is RoundKind.FINAL:  # Its timeout begins again with each bucket that arrives.
            num_received = sum(len(current.contributors(bucket.index)) for bucket in current.buckets)
            if num_received > observed.num_received:
                observed.since, observed.num_received = self.now, num_received
            stragglers = (m for m in server.members.workers() if m.state is MemberState.STRAGGLER)
            observed.since = max([observed.since, *(m.stats.last_contribution_s for m in stragglers)])
        deadline = max(observed.since, server.handler.aggregator.pause_end_s) + server.limits.round_timeout_s
        if self.now <= deadline:
            return deadline
        expected = [m for m in server.members.active() if current.slots.get(m.slot) == m.incarnation]
        num_contributed = min(
            (len(current.contributors(i)) for i in current.unaggregated_buckets()), default=len(expected)
        )
        assert not expected or 2 * num_contributed < len(expected), (
            f"round {current.plan.round} waits for more than a quorum"
        )
        return math.inf
