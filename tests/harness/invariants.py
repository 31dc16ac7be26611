"""What must hold in a run in memory, at any moment and at its end: see `book`, which knows the truth."""

from __future__ import annotations

import math
from dataclasses import dataclass, field

import numpy as np
from oracle import Book, Node, is_newer
from sim_worker import SimWorker, Stream

from loscar._torch.flat_model import FlatModel
from loscar_core.compression.dtypes import WireDtype
from loscar_core.methods.merge import MergeKind
from loscar_core.protocol.config import FinalRound
from loscar_core.protocol.round_plan import RoundKind, ends_with_async_round
from loscar_core.server import effects as fx
from loscar_core.server.aggregation.accumulator import RoundAccumulator
from loscar_core.server.machine import ServerMachine
from loscar_core.server.membership.member import MemberState
from loscar_core.server.phases.handler import Phase


@dataclass
class Watch:
    """What is remembered of one server process.

    Attributes:
        open: its open round.
        since: when that was opened.
        missed: rounds in a row without a member, for each stream that was there when they opened.
    """

    open: RoundAccumulator | None = None
    since: float = 0.0
    missed: dict[int, int] = field(default_factory=dict)


class Audit:
    """The checks of a cluster; it says who there is.

    Attributes:
        watchful: everything is checked whenever it changes; otherwise only at the end.
        starving: rounds in a row that a member may be left out of, though its stream never broke.
        left_out: the most rounds in a row that any was.
        complete: the final model must have all that the workers have learned, whoever was cut off on the way.
        kept: states that the end must go on from.
    """

    server: ServerMachine | None
    workers: list[SimWorker]
    streams: dict[int, Stream]
    events: list[fx.ServerEffect]
    book: Book | None
    now: float
    twin: FlatModel
    tolerance = 1e-3
    watchful = True
    starving: int | None = None
    left_out = 0
    complete = False

    def __init__(self) -> None:
        self._watches: dict[ServerMachine, Watch] = {}
        self._terms: dict[bytes, int] = {}
        self._newest = 0
        self._after: dict[ServerMachine, int] = {}
        self.kept: list[Node] = []

    @property
    def finished(self) -> bool:
        return self.server is not None and self.server.phase is Phase.FINISHED

    def check_worker(self, worker: SimWorker) -> None:
        """(b), (c) and (e) for one worker, at any moment."""
        engine = worker.engine
        if self.book is None or not engine.initialized or worker.crashed:
            return
        anchor, ledger = engine.anchor, engine.contribution_log
        if ends_with_async_round(anchor.history.last(1)) or is_newer(
            anchor.inclusion.entry_for(engine.incarnation), anchor
        ):
            return  # nobody else has this state
        node = self.book.node_of(anchor)
        assert node is not None, f"{worker.name} holds {anchor.position}, which nobody committed"
        self.book.check_equal(anchor, node, worker.name)
        assert engine.term >= self._terms.get(engine.incarnation, 0), "a term that was met is forgotten"
        self._terms[engine.incarnation] = engine.term
        taken = self.book.taken.get(engine.incarnation, [])
        assert ledger.sent == len(taken)
        assert ledger.included == node.count.get(engine.incarnation, 0), "included"
        assert ledger.deferred + ledger.outstanding == len(taken) - ledger.included
        assert min(ledger.included, ledger.deferred, ledger.outstanding) >= 0
        if worker.finished and engine.config is not None and engine.config.final_round is FinalRound.DENSE:
            assert worker.live.tobytes() == anchor.vector.tobytes(), "the end is not the consensus"
            return
        settled = worker.settled(self.twin)
        if settled is not None and engine.config is not None and engine.config.merge is MergeKind.DELAY_CORRECTED:
            # A server that goes on without the remainder gives back what no round had carried.
            sums, nothing = (node.own, node.content.carried), np.zeros(settled.size)
            own = np.stack([each.get(engine.incarnation, nothing) for each in sums])
            left = settled - anchor.vector.astype(np.float64) - worker.progress + own
            for plan in [each.plan for each in node.chain() if each.plan is not None]:
                if plan.kind is RoundKind.FINAL:  # there the model has given way to the consensus
                    left[:, plan.indices(engine.config.seed, settled.size)] = 0
            worst = float(np.abs(left).max(1).min())
            scale = 1 + float(np.abs(worker.progress).max()) / 10
            assert worst <= self.tolerance * scale, f"{worker.name} at {anchor.position}: the ledger is off by {worst}"

    def look_at(self, worker: SimWorker) -> None:
        """Something has happened to a worker."""
        if self.watchful:
            self.check_worker(worker)

    def check(self) -> None:
        """Everything, at any moment."""
        if self.server is not None and self.server.replica is not None:
            self.check_server(self.server)
        for worker in self.workers:
            self.check_worker(worker)

    def check_server(self, server: ServerMachine) -> Node:
        assert self.book is not None
        assert server.replica is not None
        node = self.book.hold(server).node
        self.book.check_equal(server.replica, node, "the server")
        return node

    def check_end(self) -> None:
        """Everything about a finished run: every worker has ended or says why, and holds the consensus."""
        self.check()
        assert self.book is not None
        assert self.server is not None
        assert self.finished, self.server.phase
        for worker in self.workers:
            ended = worker.finished or worker.crashed or worker.turned or str(worker.error or "")
            assert ended, f"{worker.name} has not ended"
        last = self.check_server(self.server)
        self._check_last_steps(last)
        for node in self.kept:
            assert node in last.chain(), f"{node.position}, which a majority held when its server died, is lost"

    def _check_last_steps(self, last: Node) -> None:
        """Nothing is trained after what goes into the final round, since the model gives way to the consensus."""
        if last.plan is None or last.plan.kind is not RoundKind.FINAL:
            return
        ends = [{t.incarnation for t in n.came_in} for n in last.chain() if n.plan and n.plan.kind is last.plan.kind]
        for worker in self.workers:
            own = last.own.get(worker.engine.incarnation)  # none if it came at the very end
            if worker.began and not all(worker.engine.incarnation in end for end in ends):
                continue  # it came when the end had begun
            skipped = f"the final model lacks the last progress of worker {worker.name}: it has taken no steps"
            if any(isinstance(event, fx.Notice) and event.text.startswith(skipped) for event in self.events):
                continue  # An idle worker has no weight, and the log has said so.
            if self.complete and worker.finished and own is not None:
                lost, most = (float(np.abs(values).max()) for values in (worker.progress - own, worker.progress))
                rounded = most / (13 if last.plan.wire_dtype is WireDtype.INT4 else 100)
                assert lost <= 0.3 + rounded, f"{worker.name}: {lost} of its progress is not in the final model"

    def active(self) -> list[SimWorker]:
        """Workers that the server counts."""
        if self.server is None:
            return []
        states = {m.incarnation: m.state for m in self.server.members.by_peer.values()}
        return [w for w in self.workers if states.get(w.engine.incarnation) is MemberState.ACTIVE]

    # --- waiting --------------------------------------------------------------------------------------------

    def note(self, server: ServerMachine, effect: fx.ServerEffect) -> None:
        """A server has closed a round: the run is one, and nobody that keeps sending is left out for long."""
        if isinstance(effect, fx.RoundCommitted):
            self.check_one_run(server, effect.position.term)
        if not isinstance(effect, fx.RoundCommitted) or server is not self.server or server.replica is None:
            return
        missed = self._watch(server).missed
        for peer, member in server.members.by_peer.items():
            if peer in self.streams:
                included = server.replica.inclusion.entry_for(member.incarnation).round == effect.position.round
                missed[peer] = 0 if included else missed.get(peer, 0) + 1
                self.left_out = max(self.left_out, missed[peer])
                assert self.starving is None or missed[peer] <= self.starving, f"{member.name} starves"

    def check_one_run(self, server: ServerMachine, term: int) -> None:
        """Where workers know two addresses, a server closes at most the round that was open when the run went on at the
        other one."""
        if term < self._newest and any(w.engine._route.has_other_servers for w in self.workers):
            self._after[server] = self._after.get(server, 0) + 1
            assert self._after[server] <= 1, f"the run is split: {server.replica and server.replica.position}"
        self._newest = max(self._newest, term)

    def _watch(self, server: ServerMachine) -> Watch:
        return self._watches.setdefault(server, Watch())

    def check_waiting(self, server: ServerMachine) -> float:
        """Nobody waits past a deadline: a round in which a quorum of those who are there is whole is not open for
        longer than any member may hold it up; and what is due has been done. No round waits for a member that cannot
        contribute. Returns until when this holds if nothing reaches the server."""
        cannot = [
            m.name
            for m in server.members.active()
            if not (m.is_ready and m.is_streaming and m.replication.transfer is None)
        ]
        assert not cannot, f"rounds wait for {cannot}, which are still being brought to the state"
        watch, current = self._watch(server), server.open_round
        if watch.open is not current:
            watch.open, watch.since = current, self.now
        due = server.next_wakeup()
        assert due is None or due > self.now, f"the server sleeps through {due}: it is {self.now}"
        if current is None or server.phase is not Phase.RUNNING:
            return math.inf
        assert server.aggregator is not None
        late = max(watch.since, server.aggregator.pause_end_s) + server.limits.round_timeout_s
        if self.now <= late:
            return late
        there = [m for m in server.members.active() if current.slots.get(m.slot) == m.incarnation]
        have = min((len(current.contributors(i)) for i in current.open_buckets()), default=len(there))
        assert not there or 2 * have < len(there), f"round {current.plan.round} waits for more than a quorum"
        return math.inf
