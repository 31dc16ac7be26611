"""Random schedules: in-memory runs with seeded disconnects and crashes, checked against the oracle throughout.

A server may die at any time. The oracle checks that nothing ever counts twice, and that only a restart loses progress.
Unless workers return late, each crash of a server may cost each worker one synchronous contribution.
"""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import dataclass, field, replace
from unittest import mock

import numpy as np

from loscar_core.compression.dtypes import WireDtype
from loscar_core.errors import RejectedError, RoundMismatchError, SupersededError
from loscar_core.protocol.config import FinalRound, RunConfig
from loscar_core.protocol.messages import (
    Commit,
    SnapshotChunk,
    SnapshotKind,
    make_incarnation_id,
)
from loscar_core.protocol.round_plan import ends_with_async_round
from loscar_core.protocol.transfer_sizes import TransferSizes
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server.config import ServerLimits
from loscar_core.server.coordination import link_verdict
from loscar_core.server.membership.participation import Participation
from loscar_core.server.state import ServerPhase
from loscar_core.worker.replica import ReplicaStatus
from loscar_core.worker.state_machine import WorkerStateMachine
from tests.harness.protocol.cluster import Cluster, SimWorker
from tests.harness.protocol.split_loop import PER_STEP


@dataclass
class RandomSchedule:
    """Specification of a random schedule. Probabilities are per event, and each run draws one value from a tuple.

    Attributes:
        workers: Possible numbers of workers.
        rounds: Number of rounds before the final round.
        script_steps: Split the work of a script with this many steps, which ends the run in place of `rounds`.
        cut: Probability that a stream breaks, at most `cuts` times.
        kill: Probability that the server dies, at most `kills` times.
        crash: Probability that a worker crashes and is replaced, at most `crashes` times.
        kill_after_minority_commit: Kill the server only when a minority of the workers has received the last commit.
        late: After a crash, some workers return after the server has recovered, so that their rounds may be lost.
        zombies: A killed server may only be partitioned. It keeps running, and workers may reconnect to it.
        restarts: Probability that a majority of the workers crash and restart at once.
        corrupt_commit: Probability that a commit's digest is corrupted, which makes the worker request a snapshot.
        saves: Probability that the server writes a checkpoint. Its successor loads the newest readable one.
        replays: Probability that a worker resends an earlier contribution.
        jumps: Probability that the clock jumps ahead, sometimes past all leases. Enables heartbeats.
        deadlines: Use a short round timeout.
        slow: Make some workers train or receive much more slowly than others.
        link_change: Probability that the speed of a link changes.
        backlog: Value of `max_backlog_rounds`.
        joiners: Number of additional workers that join during the run.
        top_k_joiners: Give these workers the initial model, and rounds of their own with top-k messages.
        stops: Request an early stop at some point, and again after a server crash.
        attackers: Number of additional workers that turn malicious at some point (see `_Schedule._misbehave`).
        betrayal: Probability per event that such a worker turns malicious.
        worker_requests_stop: Run without a round limit until one worker requests the end.
        unready: Make one worker never report that it is ready.
        step_choices: Possible local steps (N) and overlap steps (Q). None lets the server choose.
        late_captures: Delay the handoff of a snapshot to the I/O thread.
        sizes: Bucket and message sizes of the run.
    """

    workers: tuple[int, ...] = (2, 3, 4, 5)
    rounds: int = 12
    script_steps: int | None = None
    cut: float = 0.0
    kill: float = 0.0
    crash: float = 0.0
    cuts: int = 12
    kills: int = 4
    crashes: int = 3
    kill_after_minority_commit: bool = False
    late: bool = False
    zombies: bool = False
    restarts: float = 0.0
    corrupt_commit: float = 0.0
    saves: float = 0.0
    replays: float = 0.0
    jumps: float = 0.0
    deadlines: bool = False
    slow: bool = False
    link_change: float = 0.0
    backlog: int = 8
    joiners: int = 0
    top_k_joiners: bool = False
    stops: bool = False
    attackers: int = 0
    betrayal: float = 0.001
    worker_requests_stop: bool = False
    unready: bool = False
    step_choices: tuple[tuple[int | None, ...], tuple[int | None, ...]] = ((0, 1, 3, None, None), (None, None, 1, 4))
    late_captures: bool = True
    buffer_sizes: tuple[int, ...] = (0, 3)
    num_parameters: int = 40
    density: tuple[float | None, ...] = (0.2, 0.5, 1.0, None, None)
    selections: tuple[SelectionKind, ...] = (
        SelectionKind.SWEEP,
        SelectionKind.RANDOM,
        SelectionKind.ALL,
        SelectionKind.TOPK,
    )
    wire_dtype: WireDtype | None = WireDtype.FLOAT32
    final: FinalRound = FinalRound.DENSE
    limits: dict[str, float] = field(default_factory=dict)
    sizes: TransferSizes = TransferSizes()
    events: int = 60_000

    def run(self, seed: int, *, check_continuously: bool = True) -> Cluster:
        """Run one schedule to its end and return the cluster.

        Args:
            seed: Seed of the schedule.
            check_continuously: Check the invariants after every change rather than only at the end.

        Raises:
            AssertionError: If an invariant is violated or the run does not finish.
            LoscarError: If a worker was rejected unexpectedly.
        """
        schedule = _Schedule(self, seed)
        schedule.cluster.check_continuously = check_continuously
        # The links of so small a model are never judged, so the server would choose no catch-up itself.
        catch_up_dtype = random.Random(seed).choice([None, WireDtype.INT2])
        with mock.patch.object(link_verdict, "choose_catch_up_dtype", return_value=catch_up_dtype):
            return schedule.run()


class _Schedule:
    def __init__(self, chaos: RandomSchedule, seed: int) -> None:
        self.chaos = chaos
        self.random = random.Random(f"schedule {seed}")
        pick = self.random.choice
        n = pick(chaos.workers)
        config = RunConfig(
            seed=seed,
            rounds=None if chaos.worker_requests_stop or chaos.script_steps else chaos.rounds,
            steps=chaos.script_steps,
            density=pick(chaos.density),
            selection=pick(chaos.selections),
            wire_dtype=chaos.wire_dtype,
            local_steps=pick(chaos.step_choices[0]),
            overlap_steps=pick(chaos.step_choices[1]),
            final_round=chaos.final,
        )
        limits = ServerLimits(
            min_workers=n,
            worker_timeout_s=30.0 if chaos.jumps else 1e6,
            heartbeat_s=10.0 if chaos.script_steps else 1.0,  # A worker that misses two heartbeats loses its work.
            round_timeout_s=2.0 if chaos.deadlines else 1e6,
            recovery_timeout_s=100.0,
            start_delay_s=1.0,
            slot_ttl_s=20.0,
            min_sync_workers=1,  # Stragglers then occur in more of the schedules.
            max_backlog_rounds=chaos.backlog,
        )
        limits = replace(limits, **chaos.limits)  # type: ignore[arg-type]
        self.cluster = Cluster(
            n,
            config,
            num_parameters=chaos.num_parameters,
            buffer_size=pick(chaos.buffer_sizes),
            seed=seed,
            limits=limits,
            sizes=chaos.sizes,
        )
        self.cluster.late_captures = chaos.late_captures
        # A worker that misses the final round loses progress. That can happen with a round timeout or a stale server.
        self.cluster.expect_all_progress = limits.round_timeout_s >= 1e6 and not chaos.zombies
        self.cluster.has_late_workers = chaos.late
        self.cluster.retried_errors = (RoundMismatchError, RejectedError)  # These errors make a worker reconnect.
        self.attackers = [self.cluster.add_worker(f"t{i}", seed=seed * 1000) for i in range(chaos.attackers)]
        if self.attackers:
            for worker in self.cluster.workers:
                worker.engine.membership.requested_slot = None  # A malicious worker might occupy the slot.
        if chaos.slow:
            for worker in self.cluster.workers:
                worker.speed = pick([1.0, 1.0, 0.2, 0.05])
                worker.link = pick([1.0, 1.0, 0.3, 0.1])
        if chaos.unready:
            self.cluster.workers[-1].engine.membership.withholds_ready = True
        self.stop_requester: SimWorker | None = None
        self.joiners = chaos.joiners
        self.cuts = self.kills = self.crashes = 0
        self.max_lost: Counter[SimWorker] = Counter()  # Contributions that the crashes may cost each worker.
        self.max_lost_steps = 0  # Steps that only a crashed server's model may have held.
        self.stopping = False
        self.absent_until: dict[SimWorker, float] = {}
        self.leave_at: dict[SimWorker, float] = {}

    def run(self) -> Cluster:
        cluster, chaos = self.cluster, self.chaos
        cluster.expected_errors = (SupersededError,) if chaos.crash else ()
        for worker in cluster.workers:
            self._reconnect(worker)
        for _ in range(chaos.events):
            if all(w.stopped for w in cluster.workers):
                break
            self._inject_faults()
            cluster.step()
        else:
            raise AssertionError(f"no end\n{cluster.describe()}")
        cluster.check_end()
        if not (chaos.late or chaos.zombies):
            self._check_losses()
        cluster.faults += self.cuts + self.kills + self.crashes
        if chaos.script_steps:
            self._check_micro_batches(chaos.script_steps * PER_STEP)
        if chaos.attackers:
            worst = max(float(np.abs(w.live).max()) for w in cluster.workers if not w.malicious)
            assert worst < 1e4, f"a model was corrupted: {worst}"
        return cluster

    def _check_losses(self) -> None:
        cluster = self.cluster
        assert cluster.oracle is not None
        last = cluster.check_server(cluster.machine)
        for worker in cluster.workers:
            num_lost = cluster.oracle.count_lost(worker.engine.membership.incarnation, last)
            assert num_lost <= self.max_lost[worker], f"{self.kills} crashes have cost {worker.name} {num_lost} updates"

    def _check_micro_batches(self, total: int) -> None:
        """Compare the server's account of the micro-batches with what the loops have really trained."""
        trained = [number for worker in self.cluster.workers if worker.loop for number in worker.loop.trained]
        num_missing = total - len(set(trained))
        counts = self.cluster.machine.split_run.scheduler.counts
        assert counts.never_trained >= num_missing, f"{counts} hides some of {num_missing} untrained micro-batches"
        assert counts.trained + counts.never_trained == total, counts
        if not self.crashes:  # A crashed worker may not have reported its last micro-batches.
            # The count includes the steps that the server has dropped from late updates.
            max_dropped = PER_STEP * sum(self.cluster.machine.ending.dropped_steps.values())
            max_dropped += PER_STEP * self.max_lost_steps
            max_dropped += self._count_micro_batches_without_last_update()
            assert counts.never_trained <= num_missing + max_dropped, (counts, num_missing, max_dropped)
        if not self.cluster.faults:
            assert sorted(trained) == list(range(total)), counts

    def _count_micro_batches_without_last_update(self) -> int:
        """Count the micro-batches of the workers that missed the end, all of which the final model may lack."""
        num_delivered: Counter[bytes] = Counter()  # A large model ends with several rounds.
        for node in self.cluster.check_server(self.cluster.machine).chain():
            for sent in node.newly_included:
                if sent.plan.kind.ends_training:
                    num_delivered[sent.incarnation] += sent.plan.count
        return sum(
            len(worker.loop.trained)
            for worker in self.cluster.workers
            if worker.loop and num_delivered[worker.engine.membership.incarnation] < self.chaos.num_parameters
        )

    # --- fault injection ------------------------------------------------------------------------------------

    def _inject_faults(self) -> None:
        cluster, chaos, chance = self.cluster, self.chaos, self.random.random
        while cluster.refused:  # A supervisor starts such a worker again.
            assert chaos.late or chaos.zombies, "a worker that returned at once was refused"
            if not (worker := cluster.refused.pop()).stopped:
                self._reconnect(cluster.crash(worker))
        may_cut = chaos.late or not cluster.machine.handler.is_recovering  # A cut could make the donor late.
        if chance() < chaos.cut and self.cuts < chaos.cuts and may_cut:
            worker = self.random.choice(cluster.workers)
            if not worker.stopped:
                cluster.cut(worker, noticed=chance() < 0.5)
                self.cuts += 1
        for worker in cluster.workers:
            if (
                worker.stream is None
                and not worker.stopped
                and chance() < 0.02
                and self.absent_until.get(worker, 0) <= cluster.now
            ):
                self._reconnect(worker)
        if self.joiners and chance() < 0.003 and self._round() > 0:
            self.joiners -= 1
            joiner = cluster.add_worker(f"j{self.joiners}", seed=None if chaos.top_k_joiners else self.joiners + 1)
            if chaos.top_k_joiners:
                record = link_verdict.ensure_record(cluster.machine, joiner.engine.make_hello())
                record.participation = Participation.ASYNCHRONOUS_TOP_K
            self._reconnect(joiner)
        if chance() < chaos.crash and self.crashes < chaos.crashes and cluster.machine.phase is ServerPhase.RUNNING:
            worker = self.random.choice(cluster.workers)
            if not worker.stopped and any(other is not worker for other in cluster.active() if not other.stopped):
                self.crashes += 1
                self._reconnect(cluster.crash(worker, noticed=chance() < 0.5))
        if chaos.restarts and chance() < chaos.restarts and cluster.machine.phase is ServerPhase.RUNNING:
            self._restart_majority()
        if chaos.saves and chance() < chaos.saves:  # Draw only if enabled, to keep other schedules stable.
            cluster.save()
        if chance() < chaos.kill and self.kills < chaos.kills and self._may_kill():
            self.kills += 1
            self._kill(zombie=chaos.zombies and self._round() > 0 and chance() < 0.5)
            self.stopping = False
        if chaos.stops and not self.stopping and self._round() > chaos.rounds // 3 and chance() < 0.005:
            self.stopping = True
            cluster.apply_effects(cluster.machine, cluster.machine.request_stop("enough", cluster.now))
        if chaos.worker_requests_stop and (self.stop_requester is None or self.stop_requester.crashed):
            self._request_stop()
        self._leave_idle_servers()
        for attacker in self.attackers:
            self._misbehave(attacker)
        if chaos.link_change and chance() < chaos.link_change:
            self.random.choice(cluster.workers).link = self.random.choice([1.0, 0.2, 0.05])
        if chance() < chaos.replays:
            self._replay(self.random.choice(cluster.workers))
        if chaos.corrupt_commit and chance() < chaos.corrupt_commit:
            self._corrupt_commit(self.random.choice(cluster.workers))
        if chaos.jumps:
            self._heartbeat_and_jump_clock()
        elif cluster.config.density is None and chance() < 0.03:
            self.random.choice(cluster.workers).send_heartbeat()

    def _restart_majority(self) -> None:
        """Restart a majority of the workers. The server survives, so no committed progress is lost."""
        cluster = self.cluster
        live = [w for w in cluster.workers if not w.stopped]
        if len(live) > 1 and self.crashes < self.chaos.crashes and self._round() > 0:
            self.crashes += 1
            for worker in self.random.sample(live, self.random.randint(len(live) // 2 + 1, len(live))):
                self._reconnect(cluster.crash(worker, noticed=self.random.random() < 0.5))

    def _kill(self, *, zombie: bool) -> None:
        cluster = self.cluster
        # No server recovers from a straggler or a crashed worker, so they also lose the rounds that only they have had.
        holders = self._replica_holders()
        num_unheld = max(0, self._round() - max((w.engine.replica.position.round for w in holders), default=0))
        self.max_lost.update({w: 1 if w in holders else 1 + num_unheld for w in cluster.workers})
        if cluster.machine.replica is not None:
            held_steps = min((w.engine.replica.steps for w in holders), default=0)
            self.max_lost_steps += max(0, cluster.machine.replica.steps - held_steps)

        cluster.kill_server(zombie=zombie)
        cluster.start_server()
        if self.chaos.late:
            self._choose_reconnect_order()
            return
        running = [w for w in cluster.workers if not w.stopped]
        for worker in self.random.sample(running, len(running)):
            cluster.connect(worker)
            cluster.deliver_up(worker)
            cluster.pass_time(cluster.limits.start_delay_s / (len(running) + 1))

    def _leave_idle_servers(self) -> None:
        """Disconnect workers that have waited too long at a stale server."""
        cluster = self.cluster
        for worker in cluster.workers:
            stream = worker.stream
            if stream is None or worker.engine.plan is not None or worker.stopped:
                self.leave_at.pop(worker, None)
                continue
            if stream.server is cluster.server:
                continue
            until = self.leave_at.setdefault(worker, cluster.now + self.random.uniform(5, 15))
            if cluster.now >= until:
                cluster.cut(worker, noticed=self.random.random() < 0.5)

    def _replay(self, worker: SimWorker) -> None:
        """Make the worker resend a contribution that it has already sent to this server."""
        record, stream = worker.engine.contribution_log.record, worker.stream
        if stream is not None and record is not None and worker.engine.plan == record.plan:
            stream.up.extend(record.messages)

    def _misbehave(self, attacker: SimWorker) -> None:
        """Turn a worker malicious at random, or let it act if it already is.

        A malicious worker keeps reporting that it is ready but contributes nothing and withholds requested
        snapshots. It also starts new workers with the names of other workers.
        """
        cluster, stream = self.cluster, attacker.stream
        if not attacker.malicious:
            attacker.malicious = self.random.random() < self.chaos.betrayal
            return
        if stream is None:
            return
        held_back = (SnapshotKind.INITIAL_MODEL, SnapshotKind.REPLICA)
        kept = [m for m in stream.up if not isinstance(m, SnapshotChunk) or m.kind not in held_back]
        stream.up.clear()
        stream.up.extend(kept)
        if self.random.random() < 0.02:
            victim = self.random.choice([w for w in cluster.workers if not w.malicious])
            claimed = make_incarnation_id(self.random.randbytes(12))
            size = cluster.layout.num_parameters, cluster.layout.buffer_size
            vectors = (np.zeros(n, np.float32) for n in size)
            impostor = WorkerStateMachine(victim.name, claimed, cluster.layout, *vectors)
            cluster.send_anonymously(impostor.make_hello())
        # It may delay the first round, the round after its last contribution, and the final round.
        member = cluster.machine.members.by_peer.get(stream.peer)
        assert member is None or member.stats.rounds_missed <= 3, f"rounds wait for {attacker.name} again and again"

    def _corrupt_commit(self, worker: SimWorker) -> None:
        stream, engine = worker.stream, worker.engine
        # Two mismatches in a row are fatal, and a worker does not compare digests while it catches up.
        if (
            stream is None
            or not stream.wire
            or engine.replica.status is not ReplicaStatus.IN_SYNC
            or engine.snapshot is not None
        ):
            return
        commit = stream.wire[0]
        if isinstance(commit, Commit) and commit.round > 2:  # An earlier mismatch looks like a different run.
            stream.wire[0] = replace(commit, digest=commit.digest ^ 1)

    def _heartbeat_and_jump_clock(self) -> None:
        cluster = self.cluster
        if self.random.random() < 0.03:
            self.random.choice(cluster.workers).send_heartbeat()
        if self.random.random() < self.chaos.jumps and cluster.machine.phase is ServerPhase.RUNNING:
            cluster.pass_time(self.random.choice([1.0, 20.0, 100.0]))

    def _request_stop(self) -> None:
        """Make a worker request the end of the run, even if it is disconnected."""
        worker = self.random.choice(self.cluster.workers)
        if worker.engine.replica.position.round > self.chaos.rounds // 3 and not worker.stopped:
            self.stop_requester = worker
            worker.send(worker.engine.request_stop("enough"))

    def _round(self) -> int:
        state = self.cluster.machine.replica
        return 0 if state is None else state.position.round

    def _choose_reconnect_order(self) -> None:
        """Choose which workers reconnect late after a server crash.

        The order decides which state the new server recovers. Sometimes the most advanced worker comes last, and
        sometimes the least advanced comes first.
        """
        holders = [w for w in self.cluster.workers if not w.stopped]
        holders.sort(key=lambda w: w.engine.replica.position.round)
        draw = self.random.random()
        now = self.cluster.now
        late = holders[-1:] if draw < 0.4 else holders[1:] if draw < 0.6 else []
        self.absent_until = {w: now + self.random.uniform(0, 15) for w in late}

    def _reconnect(self, worker: SimWorker) -> None:
        """Reconnect a worker, sometimes to a stale server, which must reject a worker with a later replica."""
        cluster = self.cluster
        for zombie in cluster.zombies:
            if worker.last_server is cluster.machine and self.random.random() < 0.3:
                expected, cluster.expected_errors = cluster.expected_errors, (RoundMismatchError,)
                cluster.connect(worker, zombie)
                cluster.deliver_up(worker)
                cluster.expected_errors = expected
                if worker.stream is not None:
                    return  # The stale server accepted the worker.
                worker.error = None
        cluster.connect(worker)

    def _replica_holders(self) -> list[SimWorker]:
        """Return the running workers that do not hold a straggler's private state."""
        return [w for w in self.cluster.workers if not (w.stopped or has_straggler_state(w))]

    def _may_kill(self) -> bool:
        """Return whether the run is unfinished, and would not have to start again after a crash of its server."""
        rounds_held = [w.engine.replica.position.round for w in self._replica_holders()]
        if self.chaos.kill_after_minority_commit and not 0 < 2 * rounds_held.count(self._round()) < len(rounds_held):
            return False
        has_rounds = any(w.engine.replica.position.round for w in self.cluster.workers)
        return self.cluster.machine.phase is not ServerPhase.FINISHED and (any(rounds_held) or not has_rounds)


def has_straggler_state(worker: SimWorker) -> bool:
    """Return whether the worker holds a straggler's private state."""
    return ends_with_async_round(worker.engine.replica.history.last(1))


DEFAULTS = RandomSchedule(
    cut=0.003,
    slow=True,
    link_change=0.001,
    rounds=30,
    density=(None,),
    selections=(SelectionKind.SWEEP,),
    wire_dtype=None,
    step_choices=((None,), (None,)),
    events=200_000,
)
"""The default settings of `loscar run`, with slow workers and links of changing speed."""
