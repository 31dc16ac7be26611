"""The worker's half of the protocol as a state machine: it turns messages into messages and updates for the model.

It has no sockets, threads or clock, and does not use torch. A connection passes messages in both directions. A session
applies the updates to the live model between two steps, and provides snapshots. The engine's parts never call it:

    anchor       the worker's copy of the consensus
    open_round   the contribution to the open round, and its answer
    ledger       this worker's contributions: sent, included, subtracted
    transfer     a state that is arriving by value
    settlement   finds out which of the worker's contributions such a state contains
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace

import numpy as np

from loscar_core.array_pool import ArrayPool
from loscar_core.errors import (
    MalformedMessageError,
    NonFiniteError,
    ProtocolError,
    RoundMismatchError,
    RunFinishedError,
    RunMismatchError,
)
from loscar_core.protocol.buffers import diff_buffers
from loscar_core.protocol.config import PROTOCOL_VERSION, FinalRound, RunConfig
from loscar_core.protocol.history import Position
from loscar_core.protocol.layout import Layout, Shard
from loscar_core.protocol.memory_policy import MemoryPolicy
from loscar_core.protocol.messages import (
    NUM_RECENT_ROUNDS,
    AggregateChunk,
    CatchUp,
    Commit,
    Contribution,
    Goodbye,
    Heartbeat,
    HeartbeatReply,
    Hello,
    LogMessage,
    OpenRound,
    Ready,
    ResyncRequest,
    RosterChange,
    ServerMessage,
    SnapshotChunk,
    SnapshotKind,
    SnapshotRequest,
    StopRun,
    Welcome,
    WorkerMessage,
    WorkerReport,
)
from loscar_core.protocol.replica import Floats, read_only_view, slice_indexer
from loscar_core.protocol.round_plan import RoundKind, RoundPlan, ends_with_async_round
from loscar_core.protocol.sizes import Sizes
from loscar_core.selection.selectors import SelectionKind, indexer_size
from loscar_core.worker.anchor import Anchor, AnchorStatus
from loscar_core.worker.catch_up import IncomingSnapshot, SnapshotReceiver, snapshot_chunks
from loscar_core.worker.contribution_log import ContributionLog
from loscar_core.worker.effects import (
    AggregateUpdate,
    BFloat16Bits,
    CatchUpUpdate,
    GoodbyeReceived,
    HeartbeatAcked,
    InitializeModel,
    InitialModelRequested,
    LogWarning,
    ResetUpdate,
    RoundOpened,
    RoundResolved,
    RunEnded,
    SendMessage,
    WorkerEffect,
)
from loscar_core.worker.low_precision import LowPrecisionRounder
from loscar_core.worker.reconcile import PredecessorState, discard_progress, last_included, reconcile
from loscar_core.worker.roster import EMPTY_ROSTER, Roster
from loscar_core.worker.round import WorkerRound, make_worker_round
from loscar_core.worker.unsent_steps import UnsentSteps


class WorkerEngine:
    """One worker of one run.

    Args:
        name: the worker's name.
        incarnation: 16 bytes, new in every process: random, or from `history.make_incarnation`.
        layout: the model's.
        vector: its parameters, d float32; kept as the anchor and changed in place.
        buffers: its statistics, float32.
        run_id: 16 bytes, to insist on one run; or empty to join any.
        slot: the wanted slot, or None.
        shard: the shard of the server that it connects to.
        secret: 16 random bytes that prove the ownership of incarnation and name (R10); or empty.
        run_finished: the `RunConfig.end_marker` of a run that it does not join, since it has seen that end; or empty.
        sizes: how the model is cut; the server must have the same.
        array_pool: see below.

    Attributes:
        run_id: of the run that it is in, or shall join.
        accepts_any_run: whether it may join another one, as long as it holds no round of this one.
        initialized: whether the anchor is a state of the run, and no longer this worker's own model.
        term: the latest server term in which this worker has seen a round open.
        highest_seen_term: the latest term that any server has named; its run may never have continued in that term.
        plan: of the open round, or None.
        elapsed_s: run time at its opening; negative before the run.
        term_start_s: run time when this worker saw the first round of `term`.
        has_other_servers: whether the worker knows several addresses, so that the run may be at another server (R9).
        is_fallback_address: whether the present server is not at the first of them.
        probed_position: see `Hello`; a process that `has_never_contributed` has to look before each stream.
        unsent_steps: counts the steps that a contribution contains.
        ready_withheld: whether rounds do not wait for this worker yet, see `announce_ready`.
        predecessor_may_be_active: whether the worker was resumed from a saved state, and the process that saved it may have
            contributed to the open round, or to one that was missed.
        pending_workers: number of workers that the run's start, or its end, still waits for, as the server last said.
        global_steps: the most optimizer steps that any worker has taken, as a server last said.
        global_round: while this worker is aside, the last round of the run that a server has told it; otherwise 0.
        message_bytes: approximate size of a contribution's messages; the connection fits it to the link.
        wanted: the last request for this worker's progress, until every coordinate was in a round since.
        buffers: provides the memory of its large arrays, and of the copies for it.
        rounder: rounds values as the model stores them.
        bytes_up, bytes_down: payload of contributions and answers so far.
    """

    def __init__(
        self,
        name: str,
        incarnation: bytes,
        layout: Layout,
        vector: Floats,
        buffers: Floats,
        *,
        run_id: bytes = b"",
        slot: int | None = None,
        shard: Shard = Shard(),
        secret: bytes = b"",
        finished_run_marker: bytes = b"",
        sizes: Sizes = Sizes(),
        array_pool: ArrayPool | None = None,
    ) -> None:
        self.name = name
        self.secret = secret
        self.incarnation = incarnation
        self.layout = layout
        self.sizes = sizes
        self.run_id = run_id
        self.accepts_any_run = not run_id
        self._over = finished_run_marker
        self.requested_slot = slot
        self.shard = shard
        self.anchor = Anchor.initial(vector, buffers)
        self.open_round: WorkerRound | None = None
        self.contribution_log = ContributionLog()
        self.unsent_steps = UnsentSteps(layout.num_parameters)
        self.array_pool = array_pool or ArrayPool()
        self.snapshot_receiver = SnapshotReceiver(sizes, self.array_pool)
        self.initialized = False
        self.term = 0
        self.highest_seen_term = 0
        self.slot = -1
        self.welcome: Welcome | None = None
        self.config: RunConfig | None = None
        self.plan: RoundPlan | None = None
        self.elapsed_s = -1.0
        self.term_start_s = -1.0
        self.has_other_servers = False
        self.is_fallback_address = False
        self.probed_position: Position | None = None
        self.ready_withheld = False
        self.predecessor_may_be_active = False
        self.pending_workers = 0
        self.global_steps = 0
        self.global_round = 0
        self.message_bytes = sizes.message_bytes
        self.bytes_up = 0
        self.bytes_down = 0
        self._ready_held = False
        self._pause_s = 0.0  # of the open round
        self._stop: StopRun | None = None  # the request for the run's end, once this worker knows of one
        self._next_generation: RunConfig | None = None  # replaces `config` once its state has arrived
        self.rounder = LowPrecisionRounder(layout)

    # --- the connection -------------------------------------------------------------------------------------

    def make_hello(self) -> Hello:
        """The first message of a new stream."""
        self.on_disconnect()
        anchor = self.anchor
        checksum, previous = anchor.checksums()
        return Hello(
            protocol_version=PROTOCOL_VERSION,
            run_id=self.run_id,
            name=self.name,
            incarnation=self.incarnation,
            slot=self.slot if self.slot >= 0 else self.requested_slot,
            layout=self.layout,
            vector_checksum=checksum,
            term=max(self.term, self.highest_seen_term),
            members=anchor.members,
            position=anchor.position if self.initialized else Position(),
            digest=anchor.reported_digest,
            term_history=anchor.term_history,
            recent_rounds=anchor.history.last(NUM_RECENT_ROUNDS),
            other_servers=self.has_other_servers,
            further_address=self.is_fallback_address,
            any_run=self._is_free,
            partial_snapshot=self.snapshot_receiver.partial_snapshot(anchor.vector.size),
            shard=self.shard,
            secret=self.secret,
            previous_checksum=previous,
            config=self.config if self.initialized else None,
            elapsed_s=max(0.0, self.elapsed_s),
            inclusion=anchor.inclusion.entries_for_worker(self.incarnation),
            probed_position=self.probed_position,
        )

    @property
    def memory_policy(self) -> MemoryPolicy:
        """The memory policy for this worker's model."""
        return MemoryPolicy.for_model(self.layout.num_parameters, self.sizes)

    @property
    def _is_free(self) -> bool:
        """Whether it may join another run, such as that of a restarted server: it has nothing to lose there."""
        return self.accepts_any_run and self.anchor.position.round == 0

    @property
    def has_never_contributed(self) -> bool:
        """Whether no round that this worker knows of has a contribution of this process."""
        return self.anchor.inclusion.entry_for(self.incarnation).round == 0

    def on_disconnect(self) -> None:
        """The stream broke. Training goes on, and the contribution in flight will be resent (R6)."""
        self.plan = self.open_round = None
        self._ready_held = False
        self.snapshot_receiver.interrupt()
        self.array_pool.clear()

    def make_heartbeat(self, timestamp_ns: int, report: WorkerReport) -> Heartbeat:
        return Heartbeat(timestamp_ns, self.anchor.position.round, report)

    def request_stop(self, reason: str) -> list[WorkerMessage]:
        """Ask for the run's end. This is repeated with every further round (R16), since the server may be away, or be
        killed before it has ended the run."""
        if self._stop is None or not self._stop.relayed:
            self._stop = StopRun(reason, relayed=self.shard.index > 0)  # Only shard 0 decides when a run ends.
        return [] if self.plan is None else [self._stop]

    @property
    def download_progress(self) -> float:
        """The share of a state, or of the open round's answer, that has arrived. Any thread may call it."""
        state, current = self.snapshot_receiver.incoming, self.open_round
        if state is not None:
            return state.filled / max(1, state.values.size)
        return 0.0 if current is None else sum(current.filled) / max(1, sum(p.size for p in current.buckets))

    def run_progress(self, elapsed_s: float, steps: int) -> float | None:
        """The share of the run that is over at this run time, when a worker has taken so many steps; None if its end is
        not known."""
        return None if self.config is None else self.config.progress(self.last_round, elapsed_s, steps)

    @property
    def last_round(self) -> int:
        """The run's last round that this worker knows of. Aside, its own rounds have other numbers."""
        return self.global_round or self.anchor.position.round

    @property
    def run_finished(self) -> bool:
        """Whether the run has ended, and its model is here or on its way. Any thread may call it."""
        plan = self.plan
        return plan is not None and plan.kind is RoundKind.END

    def on_message(self, message: ServerMessage) -> list[WorkerEffect]:
        """Process a message from the server.

        Raises:
            ProtocolError: the server broke the protocol's rules.
            RoundMismatchError: the server is stale: this worker has met a later term (R4).
            ReplicaDivergedError: the anchor left the digest chain twice in a row.
        """
        match message:
            case AggregateChunk() | Commit() | OpenRound() if self._awaits_refresh:
                return []  # about a state that was given up
            case AggregateChunk():
                self._answer(message)
            case Commit():
                return self._commit(message)
            case SnapshotChunk():
                return self._vector_chunk(message)
            case OpenRound():
                return self._open(message.plan, message.elapsed_s, message.pause_ms)
            case HeartbeatReply():
                self.pending_workers = message.pending_workers
                self.global_steps = max(self.global_steps, message.steps)
                self.global_round = message.round or self.global_round
                return [HeartbeatAcked(message.timestamp_ns, message.data)]
            case RosterChange():
                self._roster_changed(message)
            case Welcome():
                self._welcome(message)
            case CatchUp():
                return self._catch_up(message)
            case SnapshotRequest():
                return self._send_state(message.kind)
            case StopRun():
                self._stop = message
                return [SendMessage(message)]
            case LogMessage():
                return [LogWarning(message.text)]
            case Goodbye():
                return [GoodbyeReceived(message)]
        return []

    @property
    def _awaits_refresh(self) -> bool:
        return self.anchor.status is AnchorStatus.RESYNCING and self.snapshot_receiver.incoming is None

    def _configured(self) -> RunConfig:
        if self.config is None:
            raise MalformedMessageError("the first message of a server must be a welcome")
        return self.config

    # --- membership -----------------------------------------------------------------------------------------

    def _welcome(self, welcome: Welcome) -> None:
        if self.run_id and welcome.run_id != self.run_id:
            if not self._is_free:
                raise ProtocolError("the server answered for another run")
            self.term = self.highest_seen_term = 0
        self._next_generation = None
        if self._is_outdated_by(welcome):
            # Terms, steps and a request to stop all belong to the history that was abandoned.
            self._next_generation, self._stop = welcome.config, None
            self.term = self.highest_seen_term = self.global_steps = 0
        if welcome.term < self.term and not welcome.recovering:
            raise RoundMismatchError(f"the server is in term {welcome.term}; this worker has been in {self.term}")
        if welcome.config.shard != self.shard:  # checked here, since a server without shards accepts every worker
            raise RunMismatchError(f"the server is shard {welcome.config.shard} of the run, not {self.shard}")
        if self._over.startswith(welcome.run_id) and welcome.config.end_marker(welcome.run_id) <= self._over:
            name = welcome.config.name or welcome.run_id.hex()
            error = RunFinishedError(f"run {name} is over: this worker has been there")
            error.participated = True
            raise error
        self.run_id = welcome.run_id
        self.welcome = welcome
        self.pending_workers = welcome.pending_workers
        self.global_steps = max(self.global_steps, welcome.steps)
        self.slot = welcome.slot
        self.highest_seen_term = max(self.highest_seen_term, welcome.term)
        roster = Roster(i or None for i in welcome.roster) if welcome.roster else EMPTY_ROSTER
        self.anchor.set_roster(roster, self.incarnation)
        if not (welcome.recovering and self.initialized) and self._next_generation is None:
            # A server without a state gets configuration and run time from the workers, so its own do not count.
            self.config = welcome.config
            self.elapsed_s = welcome.elapsed_s

    def _is_outdated_by(self, welcome: Welcome) -> bool:
        """Return whether the run was rolled back or extended since this worker received its state."""
        if self.config is None or not self.initialized or welcome.recovering:
            return False
        return welcome.config.generation > self.config.generation

    def _roster_changed(self, change: RosterChange) -> None:
        self.anchor.set_roster(self.anchor.roster.with_change(change), self.incarnation)
        if self.predecessor_may_be_active and self.snapshot_receiver.incoming is None:
            # Once it has a slot, the next round belongs to this incarnation.
            self.predecessor_may_be_active = all(taken.incarnation != self.incarnation for taken in change.slots)

    def announce_ready(self) -> list[WorkerMessage]:
        """Tell the server that rounds may wait for this worker, which was held back until now."""
        self.ready_withheld = False
        return self._ready() if self._ready_held else []

    def _ready(self) -> list[WorkerMessage]:
        self._ready_held = self.ready_withheld
        return [] if self.ready_withheld else [Ready(self.anchor.position)]

    # --- a round, from its opening to its commit ------------------------------------------------------------

    def _open(self, plan: RoundPlan, elapsed_s: float, pause_ms: int) -> list[WorkerEffect]:
        config, state = self._configured(), self.snapshot_receiver.incoming
        below = self.anchor.position if state is None else state.catch_up.position
        if plan.round != below.round + 1:
            raise MalformedMessageError(f"round {plan.round} is opened on top of {below}")
        if self.welcome is not None and self.welcome.term > self.term:
            # Not before a round opens: a server may open a term and never get a majority.
            self.term, self.term_start_s = self.welcome.term, elapsed_s
        self.plan, self.elapsed_s, self.open_round = plan, elapsed_s, None
        self._pause_s = pause_ms / 1000
        effects: list[WorkerEffect] = [] if self._stop is None else [SendMessage(self._stop)]  # R16
        if self.contribution_log.on_round_opened(plan):
            effects.append(RoundResolved(plan.round))  # planned again after a recovery: the progress is sent later
        if plan.kind is not RoundKind.END:
            dimension, statistics = self.anchor.vector.size, self.anchor.buffers.size
            if plan.count > dimension:
                raise MalformedMessageError(f"round {plan.round} selects {plan.count} of {dimension} coordinates")
            self.open_round = make_worker_round(plan, config.seed, dimension, statistics, self.sizes, self.array_pool)
        return effects if state is not None else effects + self._announce()

    def _announce(self) -> list[WorkerEffect]:
        """The anchor has reached the state that the open round builds on: take part in it, or end with it."""
        current = self.open_round
        if current is None:
            return [] if self.plan is None else self._end()
        if self.predecessor_may_be_active:
            return []  # the former process may have contributed to it: take part from the next one on
        effects: list[WorkerEffect] = []
        if self.contribution_log.supersede_if_outdated(current.plan.round, self.term):
            effects.append(RoundResolved(current.plan.round))
        record = self.contribution_log.in_flight_record(current.plan.round)
        if record is not None:  # R6: the same bytes again
            record.messages = tuple(replace(m, term=self.term) for m in record.messages)
            record.terms.add(self.term)
            effects += map(SendMessage, record.messages)
        elif (later := self.contribution_log.last_in_flight_round_after(current.plan.round)) is not None:
            effects.append(
                RoundResolved(later)
            )  # the run was recovered from before that round: do not wait for its answer
        current.announcement = RoundOpened(current.plan, current.candidate_indexer, record is not None, self._pause_s)
        return [*effects, current.announcement]

    def _end(self) -> list[WorkerEffect]:
        self.array_pool.clear()
        if self._configured().final_round is FinalRound.DENSE:
            return [RunEnded(self.anchor.vector, self.anchor.buffers)]
        return [RunEnded(None, None)]

    def anchor_reader(self, plan: RoundPlan) -> Callable[[slice], Floats] | None:
        """The anchor's values at positions of a round's range, as the model holds them, to copy no more than the
        progress since. None if the values are to be copied as they are: of models that are not very large, without
        ranges, and at the run's end, where what is rounded off would be lost.

        Another thread may call both: if the anchor changes meanwhile, the copy is old, and is not contributed.
        """
        if self.config is None or plan.kind.ends_training or not self.memory_policy.stages_in_bfloat16:
            return None
        where = plan.indexer(self.config.seed, self.anchor.vector.size)
        if not isinstance(where, slice):
            return None

        def values(here: slice) -> Floats:
            at = slice_indexer(where, here)
            return self.rounder.rounded(at, self.anchor.vector[at])

        return values

    def make_contribution(
        self,
        opened: RoundOpened,
        values: Floats | BFloat16Bits | None,
        buffers: Floats,
        local_steps: int,
        overlap_steps: int,
        total_steps: int = 0,
    ) -> Sequence[Contribution] | None:
        """Make this worker's contribution to the open round.

        Args:
            opened: the effect that asked for the snapshot.
            values: x at its coordinates, float32, taken after all earlier updates of these were merged; the engine
                keeps and changes the array. Or x − a there as bfloat16, see `anchor_reader`. None if there is no progress
                since the last contribution of these.
            buffers: the model's statistics, float32.
            local_steps, overlap_steps, total_steps: see `Contribution`.

        Returns:
            The messages. None if the round was closed meanwhile, or announced again with another state or plan: then
            the progress stays in x − a.

        Raises:
            NonFiniteError: the model holds NaN or infinity.
        """
        current, round_ = self.open_round, opened.plan.round
        if current is None or current.announcement is not opened:
            return None
        if round_ in self.contribution_log.records:
            return []  # R6: a contribution is taken only once
        if values is None:
            delta: Floats | BFloat16Bits = np.broadcast_to(np.uint16(0), indexer_size(current.candidate_indexer))
        elif values.dtype == np.uint16:
            delta = values
        else:
            anchor = self.anchor.gather(opened.plan, current.candidate_indexer, 0, values.size)
            delta = self.rounder.subtract_rounded(current.candidate_indexer, anchor, values.view(np.float32))
        news, plan = diff_buffers(buffers, self.anchor.buffers), opened.plan
        if news is not None and plan.kind.is_regular and round_ % -(-np.count_nonzero(~np.isnan(news)) // plan.count):
            news = None  # they cost as much as the progress at most: large ones are told less often
        try:
            record = current.contribute(
                delta,
                news,
                term=self.term,
                local_steps=local_steps,
                overlap_steps=overlap_steps,
                total_steps=total_steps,
                update_steps=0 if values is None else self.unsent_steps.steps_in(plan.count, total_steps),
                message_bytes=self.message_bytes,
            )
        except NonFiniteError as error:
            raise NonFiniteError(f"round {round_}: {error}; nothing was sent") from None
        self.bytes_up += sum(len(m.values) + len(m.indices) for m in record.messages)
        self.contribution_log.add(record)
        return record.messages

    def _answer(self, answer: AggregateChunk) -> None:
        current, state = self.open_round, self.snapshot_receiver.incoming
        if current is None or answer.round != current.plan.round:
            raise MalformedMessageError(f"an answer to round {answer.round}, which is not open")
        if state is None or not current.try_skip_chunk(answer):
            current.add_chunk(answer)
        self.bytes_down += len(answer.values) + len(answer.indices)

    def _commit(self, commit: Commit) -> list[WorkerEffect]:
        current, state = self.open_round, self.snapshot_receiver.incoming
        if current is None or commit.round != current.plan.round:
            raise MalformedMessageError(f"a commit of round {commit.round}, which is not open")
        if not current.is_complete:
            raise MalformedMessageError(f"round {commit.round} is committed before all of it was answered")
        if current.has_skipped_below(self.layout.num_parameters if state is None else state.filled):
            raise MalformedMessageError(
                f"round {commit.round} is committed without the values of coordinates that are here"
            )
        if state is None:
            effects = self._take_average(current, commit)
            if self._awaits_refresh:
                return effects
        else:
            state.apply_round(self.term, current, commit, self.anchor.roster)
            effects = []
        return effects + self._open(commit.plan, commit.elapsed_ms / 1000, commit.pause_ms)

    def _take_average(self, current: WorkerRound, commit: Commit) -> list[WorkerEffect]:
        anchor, ledger, plan, where = self.anchor, self.contribution_log, current.plan, current.indexer
        number, record = plan.round, ledger.in_flight_record(plan.round)
        if plan.kind.is_async:
            if self.incarnation not in commit.async_applied:
                raise MalformedMessageError(f"round {number}, which was made aside, is committed and was not taken in")
            number = commit.async_applied[self.incarnation].round
        mask = anchor.included_bucket_mask(current.included)
        complete, covers = mask == (1 << len(current.buckets)) - 1, None
        undecoded = record if complete and record is not None and record.cached_values is None else None
        if undecoded is not None:
            sent: Floats | None = np.empty(0, np.float32)
        else:
            sent = None if record is None else current.included_values(record, mask)
        known = anchor.buffers
        moved = anchor.apply_round(self.term, current, commit, self.array_pool)
        if moved is None:
            self.plan = self.open_round = None
            return [SendMessage(ResyncRequest(commit.round))]
        if plan.kind.is_async:
            self.global_round = number
        if record is not None:
            record.async_applied = number if plan.kind.is_async else 0
            ledger.record_outcome(record, mask, self.term)
            if mask and any(m.values for m in record.messages if m.bucket < len(current.parameter_buckets)):
                self.unsent_steps.on_included(plan.count, record.messages[0].total_steps)
        if 2 * current.min_contributors > commit.members:  # R7: a majority has committed the round before
            size = anchor.vector.size if self.memory_policy.keeps_unconfirmed_sum else 0
            ledger.prune(number, anchor.term_history, self.term_start_s, self.elapsed_s, size)
        if complete and record is not None and plan.is_top_k:
            covers = slice(0, anchor.vector.size) if record.sent_all_progress else record.indexer
        indices = None if plan.selection is SelectionKind.ALL else where
        before, after = moved[0], self.rounder.round_in_place(indices, moved[1])
        statistics = None if anchor.buffers is known else anchor.buffers
        contributed = record is not None
        before, sent = read_only_view(before), None if sent is None else read_only_view(sent)
        effects: list[WorkerEffect] = [
            AggregateUpdate(
                plan, indices, before, after, sent, statistics, contributed, complete and contributed, covers, undecoded
            )
        ]
        if self.predecessor_may_be_active:
            self.predecessor_may_be_active = False
            if record is None and mask:
                effects.append(ResetUpdate(indices, after.copy()))  # a merge uses the memory of the other
        if not complete:
            effects += map(SendMessage, self._ready())  # the server may have stopped waiting for this worker
        return effects

    # --- states by value ------------------------------------------------------------------------------------

    def _catch_up(self, told: CatchUp) -> list[WorkerEffect]:
        config = self._configured()
        self.on_disconnect()  # drop everything that came before on this stream
        state = self.snapshot_receiver.begin(told, config, self.anchor, is_first=not self.initialized)
        if not self.initialized and state.indices is None and state.values.size:
            self.anchor.begin_receiving(state.values[: self.layout.num_parameters])
        return self._take_state(state) if state.is_complete else []

    def _vector_chunk(self, chunk: SnapshotChunk) -> list[WorkerEffect]:
        state = self.snapshot_receiver.incoming
        if state is None or chunk.kind is not SnapshotKind.CATCH_UP:
            raise MalformedMessageError("values that were not announced")
        state.add_chunk(chunk)
        return self._take_state(state) if state.is_complete else []

    def _take_state(self, state: IncomingSnapshot) -> list[WorkerEffect]:
        """All values have arrived: move the anchor, settle the ledger, and tell the model and the server."""
        anchor, told, indices = self.anchor, state.catch_up, state.indices
        self.snapshot_receiver.incoming = None
        missed = told.position.round - self.last_round
        last = last_included(anchor, self.incarnation)
        before, after = anchor.apply_snapshot(state)
        if not ends_with_async_round(told.recent_rounds):
            self.global_round = 0
        effects: list[WorkerEffect] = []
        if not self.initialized:
            self.initialized = True
            # If nothing was missing, the run's state is this worker's own model.
            effects.append(InitializeModel(anchor.vector if after.size else None, anchor.buffers))
            if after.size:
                source = (
                    f"the global model of round {told.position.round}" if told.position.round else "the initial model"
                )
                effects.append(
                    LogWarning(
                        f"the weights of worker {self.name} differed from {source} and were replaced; the server's "
                        "--init-from-worker or --init-from chooses the initial model"
                    )
                )
        elif self._next_generation is not None:
            self.config, self._next_generation = self._next_generation, None
            effects += discard_progress(self.contribution_log, anchor, anchor.buffers)
            text = f"the run was restarted from round {self.config.generation_round}"
            effects.append(LogWarning(f"{text}: worker {self.name} discards its own state and takes the global model"))
        else:
            former = PredecessorState(told.base_round, last) if self.predecessor_may_be_active else None
            seed, lost = self._configured().seed, told.residual_lost_round
            settled = reconcile(
                self.contribution_log, anchor, self.incarnation, seed=seed, residual_lost_round=lost, predecessor=former
            )
            if after.size and not any(isinstance(update, ResetUpdate) for update in settled):
                least = min((e.plan.count for e in told.recent_rounds if e.plan.count), default=1)
                long_absence = missed > -(-anchor.vector.size // least)
                effects.append(CatchUpUpdate(indices, before, after, anchor.buffers, long_absence))
            effects += settled
        if self.incarnation in anchor.roster:
            self.predecessor_may_be_active = False
        if self._awaits_refresh:  # only some values came, but a whole state is needed
            return [*effects, SendMessage(ResyncRequest(anchor.position.round))]
        return [*effects, *map(SendMessage, self._ready()), *self._announce()]

    def _send_state(self, purpose: SnapshotKind) -> list[WorkerEffect]:
        """Send the anchor: as the initial model, or to a server that lost its state (R5)."""
        anchor = self.anchor
        if purpose is SnapshotKind.INITIAL_MODEL and anchor.status is AnchorStatus.RECEIVING:
            return [InitialModelRequested()]
        effects: list[WorkerEffect] = []
        if purpose is SnapshotKind.ANCHOR:
            offer = anchor.snapshot_header(self._configured(), self.elapsed_s, NUM_RECENT_ROUNDS)
            effects.append(SendMessage(replace(offer, digest=anchor.reported_digest)))
        return [*effects, *map(SendMessage, snapshot_chunks(anchor, purpose, self.sizes.snapshot_chunk_size))]

    def initial_model_chunks(self, vector: Floats) -> Iterator[SnapshotChunk]:
        """Messages with this worker's model, which is the anchor again; `vector` as for the engine."""
        self.anchor.vector, self.anchor.status = vector, AnchorStatus.IN_SYNC
        return snapshot_chunks(self.anchor, SnapshotKind.INITIAL_MODEL, self.sizes.snapshot_chunk_size)
