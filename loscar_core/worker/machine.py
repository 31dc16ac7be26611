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

from loscar_core.array_pool import Buffers
from loscar_core.errors import (
    MalformedError,
    NonFiniteError,
    ProtocolError,
    RunOverError,
    WrongRoundError,
    WrongRunError,
)
from loscar_core.protocol.buffers import news_of
from loscar_core.protocol.config import PROTOCOL_VERSION, FinalRound, RunConfig
from loscar_core.protocol.history import Position
from loscar_core.protocol.layout import Layout, Shard
from loscar_core.protocol.messages import (
    RECENT_SENT,
    Answer,
    CatchUp,
    Commit,
    Contribution,
    Goodbye,
    Heartbeat,
    HeartbeatReply,
    Hello,
    LogMessage,
    OpenRound,
    Purpose,
    Ready,
    Refresh,
    RosterChange,
    SendState,
    ServerMessage,
    StopRun,
    VectorChunk,
    Welcome,
    WorkerMessage,
    WorkerReport,
)
from loscar_core.protocol.replica import Floats, lent, part_of
from loscar_core.protocol.round_plan import RoundKind, RoundPlan, is_aside
from loscar_core.protocol.sizes import Sizes
from loscar_core.selection.selectors import SelectionKind, size_of
from loscar_core.worker.anchor import Anchor, Trust
from loscar_core.worker.catch_up import ArrivingState, Transfer, state_chunks
from loscar_core.worker.contribution_log import Ledger
from loscar_core.worker.effects import (
    Averaged,
    Dismissed,
    Emit,
    Halves,
    Initialise,
    ModelWanted,
    Moved,
    Reset,
    RoundOpen,
    RoundTrip,
    RunEnded,
    Settled,
    Warn,
    WorkerEffect,
)
from loscar_core.worker.low_precision import Narrow
from loscar_core.worker.reconcile import Former, discard_progress, last_included, settle
from loscar_core.worker.roster import NOBODY, Roster
from loscar_core.worker.round import WorkerRound, worker_round
from loscar_core.worker.unsent_steps import UnsentSteps


class WorkerEngine:
    """One worker of one run.

    Args:
        name: the worker's name.
        incarnation: 16 bytes, new in every process: random, or from `history.incarnation_of`.
        layout: the model's.
        vector: its parameters, d float32; kept as the anchor and changed in place.
        statistics: its statistics, float32.
        run_id: 16 bytes, to insist on one run; or empty to join any.
        slot: the wanted slot, or None.
        shard: the shard of the server that it connects to.
        secret: 16 random bytes that prove the ownership of incarnation and name (R10); or empty.
        over: the `RunConfig.end_marker` of a run that it does not join, since it has seen that end; or empty.
        sizes: how the model is cut; the server must have the same.
        buffers: see below.

    Attributes:
        run_id: of the run that it is in, or shall join.
        any_run: whether it may join another one, as long as it holds no round of this one.
        initialised: whether the anchor is a state of the run, and no longer this worker's own model.
        term: the latest server term in which this worker has seen a round open.
        term_heard: the latest term that any server has named; its run may never have continued in that term.
        plan: of the open round, or None.
        elapsed_s: run time at its opening; negative before the run.
        term_began_s: run time when this worker saw the first round of `term`.
        other_servers: whether the worker knows several addresses, so that the run may be at another server (R9).
        further_address: whether the present server is not at the first of them.
        looked: see `Hello`; a process that `is_new` has to look before each stream.
        unsent_steps: counts the steps that a contribution contains.
        held_back: whether rounds do not wait for this worker yet, see `let_count`.
        former_at_work: whether the worker was resumed from a saved state, and the process that saved it may have
            contributed to the open round, or to one that was missed.
        awaited: number of workers that the run's start, or its end, still waits for, as the server last said.
        run_steps: the most optimizer steps that any worker has taken, as a server last said.
        run_round: while this worker is aside, the last round of the run that a server has told it; otherwise 0.
        message_bytes: approximate size of a contribution's messages; the connection fits it to the link.
        wanted: the last request for this worker's progress, until every coordinate was in a round since.
        buffers: provides the memory of its large arrays, and of the copies for it.
        narrow: rounds values as the model stores them.
        bytes_up, bytes_down: payload of contributions and answers so far.
    """

    def __init__(
        self,
        name: str,
        incarnation: bytes,
        layout: Layout,
        vector: Floats,
        statistics: Floats,
        *,
        run_id: bytes = b"",
        slot: int | None = None,
        shard: Shard = Shard(),
        secret: bytes = b"",
        over: bytes = b"",
        sizes: Sizes = Sizes(),
        buffers: Buffers | None = None,
    ) -> None:
        self.name = name
        self.secret = secret
        self.incarnation = incarnation
        self.layout = layout
        self.sizes = sizes
        self.run_id = run_id
        self.any_run = not run_id
        self._over = over
        self.wanted_slot = slot
        self.shard = shard
        self.anchor = Anchor.initial(vector, statistics)
        self.open_round: WorkerRound | None = None
        self.ledger = Ledger()
        self.unsent_steps = UnsentSteps(layout.dimension)
        self.buffers = buffers or Buffers()
        self.transfer = Transfer(sizes, self.buffers)
        self.initialised = False
        self.term = 0
        self.term_heard = 0
        self.slot = -1
        self.welcome: Welcome | None = None
        self.config: RunConfig | None = None
        self.plan: RoundPlan | None = None
        self.elapsed_s = -1.0
        self.term_began_s = -1.0
        self.other_servers = False
        self.further_address = False
        self.looked: Position | None = None
        self.held_back = False
        self.former_at_work = False
        self.awaited = 0
        self.run_steps = 0
        self.run_round = 0
        self.message_bytes = sizes.message_bytes
        self.bytes_up = 0
        self.bytes_down = 0
        self._ready_held = False
        self._pause_s = 0.0  # of the open round
        self._stop: StopRun | None = None  # the request for the run's end, once this worker knows of one
        self._next_generation: RunConfig | None = None  # replaces `config` once its state has arrived
        self.narrow = Narrow(layout)

    # --- the connection -------------------------------------------------------------------------------------

    def hello(self) -> Hello:
        """The first message of a new stream."""
        self.disconnected()
        anchor = self.anchor
        checksum, previous = anchor.checksums()
        return Hello(
            protocol_version=PROTOCOL_VERSION,
            run_id=self.run_id,
            name=self.name,
            incarnation=self.incarnation,
            slot=self.slot if self.slot >= 0 else self.wanted_slot,
            layout=self.layout,
            vector_checksum=checksum,
            term=max(self.term, self.term_heard),
            members=anchor.members,
            position=anchor.position if self.initialised else Position(),
            digest=anchor.claimed_digest,
            lineage=anchor.lineage,
            recent=anchor.history.last(RECENT_SENT),
            other_servers=self.other_servers,
            further_address=self.further_address,
            any_run=self._is_free,
            partial=self.transfer.partial(anchor.vector.size),
            shard=self.shard,
            secret=self.secret,
            previous_checksum=previous,
            config=self.config if self.initialised else None,
            elapsed_s=max(0.0, self.elapsed_s),
            included=anchor.inclusion.all_of_worker(self.incarnation),
            looked=self.looked,
        )

    @property
    def _is_free(self) -> bool:
        """Whether it may join another run, such as that of a restarted server: it has nothing to lose there."""
        return self.any_run and self.anchor.position.round == 0

    @property
    def is_new(self) -> bool:
        """Whether no round that this worker knows of has a contribution of this process."""
        return self.anchor.inclusion.of(self.incarnation).round == 0

    def disconnected(self) -> None:
        """The stream broke. Training goes on, and the contribution in flight will be resent (R6)."""
        self.plan = self.open_round = None
        self._ready_held = False
        self.transfer.interrupt()
        self.buffers.clear()

    def heartbeat(self, stamp_ns: int, report: WorkerReport) -> Heartbeat:
        return Heartbeat(stamp_ns, self.anchor.position.round, report)

    def stop_run(self, why: str) -> list[WorkerMessage]:
        """Ask for the run's end. This is repeated with every further round (R16), since the server may be away, or be
        killed before it has ended the run."""
        if self._stop is None or not self._stop.relayed:
            self._stop = StopRun(why, relayed=self.shard.index > 0)  # Only shard 0 decides when a run ends.
        return [] if self.plan is None else [self._stop]

    @property
    def arrived(self) -> float:
        """The share of a state, or of the open round's answer, that has arrived. Any thread may call it."""
        state, current = self.transfer.state, self.open_round
        if state is not None:
            return state.filled / max(1, state.values.size)
        return 0.0 if current is None else sum(current.filled) / max(1, sum(p.size for p in current.parts))

    def done(self, elapsed_s: float, steps: int) -> float | None:
        """The share of the run that is over at this run time, when a worker has taken so many steps; None if its end is
        not known."""
        return None if self.config is None else self.config.progress(self.last_round, elapsed_s, steps)

    @property
    def last_round(self) -> int:
        """The run's last round that this worker knows of. Aside, its own rounds have other numbers."""
        return self.run_round or self.anchor.position.round

    @property
    def over(self) -> bool:
        """Whether the run has ended, and its model is here or on its way. Any thread may call it."""
        plan = self.plan
        return plan is not None and plan.kind is RoundKind.END

    def received(self, message: ServerMessage) -> list[WorkerEffect]:
        """Process a message from the server.

        Raises:
            ProtocolError: the server broke the protocol's rules.
            WrongRoundError: the server is stale: this worker has met a later term (R4).
            ReplicaDivergedError: the anchor left the digest chain twice in a row.
        """
        match message:
            case Answer() | Commit() | OpenRound() if self._awaits_refresh:
                return []  # about a state that was given up
            case Answer():
                self._answer(message)
            case Commit():
                return self._commit(message)
            case VectorChunk():
                return self._vector_chunk(message)
            case OpenRound():
                return self._open(message.plan, message.elapsed_s, message.pause_ms)
            case HeartbeatReply():
                self.awaited = message.awaited
                self.run_steps = max(self.run_steps, message.steps)
                self.run_round = message.round or self.run_round
                return [RoundTrip(message.stamp_ns, message.data)]
            case RosterChange():
                self._roster_changed(message)
            case Welcome():
                self._welcome(message)
            case CatchUp():
                return self._catch_up(message)
            case SendState():
                return self._send_state(message.purpose)
            case StopRun():
                self._stop = message
                return [Emit(message)]
            case LogMessage():
                return [Warn(message.text)]
            case Goodbye():
                return [Dismissed(message)]
        return []

    @property
    def _awaits_refresh(self) -> bool:
        return self.anchor.trust is Trust.REFRESHING and self.transfer.state is None

    def _configured(self) -> RunConfig:
        if self.config is None:
            raise MalformedError("the first message of a server must be a welcome")
        return self.config

    # --- membership -----------------------------------------------------------------------------------------

    def _welcome(self, welcome: Welcome) -> None:
        if self.run_id and welcome.run_id != self.run_id:
            if not self._is_free:
                raise ProtocolError("the server answered for another run")
            self.term = self.term_heard = 0
        self._next_generation = None
        if self._is_outdated_by(welcome):
            # Terms, steps and a request to stop all belong to the history that was abandoned.
            self._next_generation, self._stop = welcome.config, None
            self.term = self.term_heard = self.run_steps = 0
        if welcome.term < self.term and not welcome.recovering:
            raise WrongRoundError(f"the server is in term {welcome.term}; this worker has been in {self.term}")
        if welcome.config.shard != self.shard:  # checked here, since a server without shards accepts every worker
            raise WrongRunError(f"the server is shard {welcome.config.shard} of the run, not {self.shard}")
        if self._over.startswith(welcome.run_id) and welcome.config.end_marker(welcome.run_id) <= self._over:
            name = welcome.config.name or welcome.run_id.hex()
            error = RunOverError(f"run {name} is over: this worker has been there")
            error.been_there = True
            raise error
        self.run_id = welcome.run_id
        self.welcome = welcome
        self.awaited = welcome.waiting_for
        self.run_steps = max(self.run_steps, welcome.steps)
        self.slot = welcome.slot
        self.term_heard = max(self.term_heard, welcome.term)
        roster = Roster(i or None for i in welcome.roster) if welcome.roster else NOBODY
        self.anchor.set_roster(roster, self.incarnation)
        if not (welcome.recovering and self.initialised) and self._next_generation is None:
            # A server without a state gets configuration and run time from the workers, so its own do not count.
            self.config = welcome.config
            self.elapsed_s = welcome.elapsed_s

    def _is_outdated_by(self, welcome: Welcome) -> bool:
        """Return whether the run was rolled back or extended since this worker received its state."""
        if self.config is None or not self.initialised or welcome.recovering:
            return False
        return welcome.config.generation > self.config.generation

    def _roster_changed(self, change: RosterChange) -> None:
        self.anchor.set_roster(self.anchor.roster.changed(change), self.incarnation)
        if self.former_at_work and self.transfer.state is None:
            # Once it has a slot, the next round belongs to this incarnation.
            self.former_at_work = all(taken.incarnation != self.incarnation for taken in change.slots)

    def let_count(self) -> list[WorkerMessage]:
        """Tell the server that rounds may wait for this worker, which was held back until now."""
        self.held_back = False
        return self._ready() if self._ready_held else []

    def _ready(self) -> list[WorkerMessage]:
        self._ready_held = self.held_back
        return [] if self.held_back else [Ready(self.anchor.position)]

    # --- a round, from its opening to its commit ------------------------------------------------------------

    def _open(self, plan: RoundPlan, elapsed_s: float, pause_ms: int) -> list[WorkerEffect]:
        config, state = self._configured(), self.transfer.state
        below = self.anchor.position if state is None else state.told.position
        if plan.round != below.round + 1:
            raise MalformedError(f"round {plan.round} is opened on top of {below}")
        if self.welcome is not None and self.welcome.term > self.term:
            # Not before a round opens: a server may open a term and never get a majority.
            self.term, self.term_began_s = self.welcome.term, elapsed_s
        self.plan, self.elapsed_s, self.open_round = plan, elapsed_s, None
        self._pause_s = pause_ms / 1000
        effects: list[WorkerEffect] = [] if self._stop is None else [Emit(self._stop)]  # R16
        if self.ledger.opened(plan):
            effects.append(Settled(plan.round))  # planned again after a recovery: the progress is sent later
        if plan.kind is not RoundKind.END:
            dimension, statistics = self.anchor.vector.size, self.anchor.statistics.size
            if plan.count > dimension:
                raise MalformedError(f"round {plan.round} selects {plan.count} of {dimension} coordinates")
            self.open_round = worker_round(plan, config.seed, dimension, statistics, self.sizes, self.buffers)
        return effects if state is not None else effects + self._announce()

    def _announce(self) -> list[WorkerEffect]:
        """The anchor has reached the state that the open round builds on: take part in it, or end with it."""
        current = self.open_round
        if current is None:
            return [] if self.plan is None else self._end()
        if self.former_at_work:
            return []  # the former process may have contributed to it: take part from the next one on
        effects: list[WorkerEffect] = []
        if self.ledger.supersede_if_outdated(current.plan.round, self.term):
            effects.append(Settled(current.plan.round))
        record = self.ledger.in_flight(current.plan.round)
        if record is not None:  # R6: the same bytes again
            record.messages = tuple(replace(m, term=self.term) for m in record.messages)
            record.terms.add(self.term)
            effects += map(Emit, record.messages)
        elif (later := self.ledger.in_flight_after(current.plan.round)) is not None:
            effects.append(Settled(later))  # the run was recovered from before that round: do not wait for its answer
        current.announced = RoundOpen(current.plan, current.offered, record is not None, self._pause_s)
        return [*effects, current.announced]

    def _end(self) -> list[WorkerEffect]:
        self.buffers.clear()
        if self._configured().final_round is FinalRound.DENSE:
            return [RunEnded(self.anchor.vector, self.anchor.statistics)]
        return [RunEnded(None, None)]

    def anchor_for(self, plan: RoundPlan) -> Callable[[slice], Floats] | None:
        """The anchor's values at positions of a round's range, as the model holds them, to copy no more than the
        progress since. None if the values are to be copied as they are: of models that are not very large, without
        ranges, and at the run's end, where what is rounded off would be lost.

        Another thread may call both: if the anchor changes meanwhile, the copy is old, and is not contributed.
        """
        if self.config is None or plan.kind.ends or not self.sizes.is_very_large(self.anchor.vector.size):
            return None
        where = plan.where(self.config.seed, self.anchor.vector.size)
        if not isinstance(where, slice):
            return None

        def values(here: slice) -> Floats:
            at = part_of(where, here)
            return self.narrow.held(at, self.anchor.vector[at])

        return values

    def snapshot(
        self,
        opened: RoundOpen,
        values: Floats | Halves | None,
        statistics: Floats,
        local_steps: int,
        overlap_steps: int,
        total_steps: int = 0,
    ) -> Sequence[Contribution] | None:
        """Make this worker's contribution to the open round.

        Args:
            opened: the effect that asked for the snapshot.
            values: x at its coordinates, float32, taken after all earlier updates of these were merged; the engine
                keeps and changes the array. Or x − a there as bfloat16, see `anchor_for`. None if there is no progress
                since the last contribution of these.
            statistics: the model's statistics, float32.
            local_steps, overlap_steps, total_steps: see `Contribution`.

        Returns:
            The messages. None if the round was closed meanwhile, or announced again with another state or plan: then
            the progress stays in x − a.

        Raises:
            NonFiniteError: the model holds NaN or infinity.
        """
        current, round_ = self.open_round, opened.plan.round
        if current is None or current.announced is not opened:
            return None
        if round_ in self.ledger.records:
            return []  # R6: a contribution is taken only once
        if values is None:
            delta: Floats | Halves = np.broadcast_to(np.uint16(0), size_of(current.offered))
        elif values.dtype == np.uint16:
            delta = values
        else:
            anchor = self.anchor.gather(opened.plan, current.offered, 0, values.size)
            delta = self.narrow.subtract(current.offered, anchor, values.view(np.float32))
        news, plan = news_of(statistics, self.anchor.statistics), opened.plan
        if news is not None and plan.kind.ordinary and round_ % -(-np.count_nonzero(~np.isnan(news)) // plan.count):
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
        self.ledger.add(record)
        return record.messages

    def _answer(self, answer: Answer) -> None:
        current, state = self.open_round, self.transfer.state
        if current is None or answer.round != current.plan.round:
            raise MalformedError(f"an answer to round {answer.round}, which is not open")
        if state is None or not current.skip(answer):
            current.take(answer)
        self.bytes_down += len(answer.values) + len(answer.indices)

    def _commit(self, commit: Commit) -> list[WorkerEffect]:
        current, state = self.open_round, self.transfer.state
        if current is None or commit.round != current.plan.round:
            raise MalformedError(f"a commit of round {commit.round}, which is not open")
        if not current.whole:
            raise MalformedError(f"round {commit.round} is committed before all of it was answered")
        if current.lacks(self.layout.dimension if state is None else state.filled):
            raise MalformedError(f"round {commit.round} is committed without the values of coordinates that are here")
        if state is None:
            effects = self._take_average(current, commit)
            if self._awaits_refresh:
                return effects
        else:
            state.take_round(self.term, current, commit, self.anchor.roster)
            effects = []
        return effects + self._open(commit.plan, commit.elapsed_ms / 1000, commit.pause_ms)

    def _take_average(self, current: WorkerRound, commit: Commit) -> list[WorkerEffect]:
        anchor, ledger, plan, where = self.anchor, self.ledger, current.plan, current.where
        number, record = plan.round, ledger.in_flight(plan.round)
        if plan.kind.aside:
            if self.incarnation not in commit.taken_in:
                raise MalformedError(f"round {number}, which was made aside, is committed and was not taken in")
            number = commit.taken_in[self.incarnation].round
        mask = anchor.own_parts(current.included)
        complete, covers = mask == (1 << len(current.parts)) - 1, None
        undecoded = record if complete and record is not None and record.kept is None else None
        if undecoded is not None:
            sent: Floats | None = np.empty(0, np.float32)
        else:
            sent = None if record is None else current.sent_of(record, mask)
        known = anchor.statistics
        moved = anchor.take_round(self.term, current, commit, self.buffers)
        if moved is None:
            self.plan = self.open_round = None
            return [Emit(Refresh(commit.round))]
        if plan.kind.aside:
            self.run_round = number
        if record is not None:
            record.taken_in = number if plan.kind.aside else 0
            ledger.decide(record, mask, self.term)
            if mask and any(m.values for m in record.messages if m.part < len(current.value_parts)):
                self.unsent_steps.on_included(plan.count, record.messages[0].total_steps)
        if 2 * current.contributors > commit.members:  # R7: a majority has committed the round before
            size = 0 if self.sizes.is_large(anchor.vector.size) else anchor.vector.size
            ledger.forget(number, anchor.lineage, self.term_began_s, self.elapsed_s, size)
        if complete and record is not None and plan.explicit:
            covers = slice(0, anchor.vector.size) if record.exhausted else record.where
        indices = None if plan.selection is SelectionKind.ALL else where
        before, after = moved[0], self.narrow.round(indices, moved[1])
        statistics = None if anchor.statistics is known else anchor.statistics
        contributed = record is not None
        before, sent = lent(before), None if sent is None else lent(sent)
        effects: list[WorkerEffect] = [
            Averaged(
                plan, indices, before, after, sent, statistics, contributed, complete and contributed, covers, undecoded
            )
        ]
        if self.former_at_work:
            self.former_at_work = False
            if record is None and mask:
                effects.append(Reset(indices, after.copy()))  # a merge uses the memory of the other
        if not complete:
            effects += map(Emit, self._ready())  # the server may have stopped waiting for this worker
        return effects

    # --- states by value ------------------------------------------------------------------------------------

    def _catch_up(self, told: CatchUp) -> list[WorkerEffect]:
        config = self._configured()
        self.disconnected()  # drop everything that came before on this stream
        state = self.transfer.begin(told, config, self.anchor, first=not self.initialised)
        if not self.initialised and state.indices is None and state.values.size:
            self.anchor.become(state.values[: self.layout.dimension])
        return self._take_state(state) if state.whole else []

    def _vector_chunk(self, chunk: VectorChunk) -> list[WorkerEffect]:
        state = self.transfer.state
        if state is None or chunk.purpose is not Purpose.CATCH_UP:
            raise MalformedError("values that were not announced")
        state.take(chunk)
        return self._take_state(state) if state.whole else []

    def _take_state(self, state: ArrivingState) -> list[WorkerEffect]:
        """All values have arrived: move the anchor, settle the ledger, and tell the model and the server."""
        anchor, told, indices = self.anchor, state.told, state.indices
        self.transfer.state = None
        missed = told.position.round - self.last_round
        last = last_included(anchor, self.incarnation)
        before, after = anchor.take_state(state)
        if not is_aside(told.recent):
            self.run_round = 0
        effects: list[WorkerEffect] = []
        if not self.initialised:
            self.initialised = True
            # If nothing was missing, the run's state is this worker's own model.
            effects.append(Initialise(anchor.vector if after.size else None, anchor.statistics))
            if after.size:
                source = (
                    f"the global model of round {told.position.round}" if told.position.round else "the initial model"
                )
                effects.append(
                    Warn(
                        f"the weights of worker {self.name} differed from {source} and were replaced; the server's "
                        "--init-from-worker or --init-from chooses the initial model"
                    )
                )
        elif self._next_generation is not None:
            self.config, self._next_generation = self._next_generation, None
            effects += discard_progress(self.ledger, anchor, anchor.statistics)
            text = f"the run was restarted from round {self.config.generation_round}"
            effects.append(Warn(f"{text}: worker {self.name} discards its own state and takes the global model"))
        else:
            former = Former(told.base_round, last) if self.former_at_work else None
            seed, lost = self._configured().seed, told.remainder_lost
            settled = settle(self.ledger, anchor, self.incarnation, seed=seed, remainder_lost=lost, former=former)
            if after.size and not any(isinstance(update, Reset) for update in settled):
                least = min((e.plan.count for e in told.recent if e.plan.count), default=1)
                long_absence = missed > -(-anchor.vector.size // least)
                effects.append(Moved(indices, before, after, anchor.statistics, long_absence))
            effects += settled
        if self.incarnation in anchor.roster:
            self.former_at_work = False
        if self._awaits_refresh:  # only some values came, but a whole state is needed
            return [*effects, Emit(Refresh(anchor.position.round))]
        return [*effects, *map(Emit, self._ready()), *self._announce()]

    def _send_state(self, purpose: Purpose) -> list[WorkerEffect]:
        """Send the anchor: as the initial model, or to a server that lost its state (R5)."""
        anchor = self.anchor
        if purpose is Purpose.INITIAL_MODEL and anchor.trust is Trust.ARRIVING:
            return [ModelWanted()]
        effects: list[WorkerEffect] = []
        if purpose is Purpose.ANCHOR:
            offer = anchor.offer(self._configured(), self.elapsed_s, RECENT_SENT)
            effects.append(Emit(replace(offer, digest=anchor.claimed_digest)))
        return [*effects, *map(Emit, state_chunks(anchor, purpose, self.sizes.stream))]

    def initial_model(self, vector: Floats) -> Iterator[VectorChunk]:
        """Messages with this worker's model, which is the anchor again; `vector` as for the engine."""
        self.anchor.vector, self.anchor.trust = vector, Trust.SOUND
        return state_chunks(self.anchor, Purpose.INITIAL_MODEL, self.sizes.stream)
