"""The worker's side of the protocol: a state machine that turns server messages into replies and model updates.

The engine has no sockets, threads or clock, and does not use PyTorch. The I/O thread owns it, feeds it messages and
executes its effects. The training thread applies the model updates between two steps and captures local values.

The engine coordinates these components, none of which calls it back:

    Membership            the worker's identity, slot and readiness
    JoinedRun             the run's ID and configuration
    RunProgress           the run's term, run time and step count
    WorkerReplica         the worker's replica of the global model
    WorkerRound           the open round and its aggregate
    ContributionBuilder   encodes the captured values
    ContributionLog       tracks the contribution in flight
    IncomingSnapshot      receives the global model during a catch-up
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

import numpy as np

from loscar_core.array_pool import ArrayPool
from loscar_core.errors import MalformedMessageError, ProtocolError, RunMismatchError
from loscar_core.protocol.blocks import count_values
from loscar_core.protocol.buckets import Turn
from loscar_core.protocol.config import PROTOCOL_VERSION, FinalRound
from loscar_core.protocol.global_model_replica import Floats, as_bytes, read_only_view
from loscar_core.protocol.messages import (
    NUM_RECENT_ROUNDS,
    AggregateChunk,
    CatchUp,
    Commit,
    Contribution,
    Goodbye,
    GradientBlock,
    Heartbeat,
    HeartbeatReply,
    Hello,
    LogMessage,
    OpenRound,
    Ready,
    ResyncRequest,
    ServerMessage,
    SnapshotChunk,
    SnapshotKind,
    SnapshotRequest,
    StopRun,
    Welcome,
    WorkerMessage,
    WorkerReport,
)
from loscar_core.protocol.model_layout import Layout
from loscar_core.protocol.model_size_policy import MemoryPolicy
from loscar_core.protocol.position import Position
from loscar_core.protocol.round_plan import RoundKind, RoundPlan, ends_with_async_round
from loscar_core.protocol.shard import Shard
from loscar_core.protocol.transfer_sizes import TransferSizes
from loscar_core.split_work.micro_batches import MicroBatchAssignment
from loscar_core.units import ceil_div
from loscar_core.worker.catch_up import IncomingSnapshot
from loscar_core.worker.contribution_builder import ContributionBuilder
from loscar_core.worker.contribution_log import ContributionLog
from loscar_core.worker.current_round import WorkerRound
from loscar_core.worker.effects import (
    AggregateUpdate,
    CatchUpUpdate,
    ContributionsResolved,
    CorrectionUpdate,
    InitializeModel,
    InitialModelRequested,
    LogWarning,
    RoundOpened,
    RunEnded,
    SendMessage,
    WorkerEffect,
)
from loscar_core.worker.replica import ReplicaStatus, UnreadParameters, WorkerReplica
from loscar_core.worker.run_state import JoinedRun, RunProgress


@dataclass(slots=True)
class Membership:
    """The identity of a worker, its slot (its index in the run), and whether rounds may wait for it.

    Attributes:
        incarnation: ID of this process, 16 bytes.
        requested_slot: Slot to request in the first hello, or None for any.
        slot: Slot that the server assigned; -1 before the first welcome.
        withholds_ready: Whether the Ready message, after which rounds wait for this worker, is held back.
    """

    name: str
    incarnation: bytes
    requested_slot: int | None
    slot: int = -1
    withholds_ready: bool = False
    _has_pending_ready: bool = False

    @property
    def preferred_slot(self) -> int | None:
        """The worker index to request on connecting: the last assigned one, or else the one that the user requested."""
        return self.slot if self.slot >= 0 else self.requested_slot

    def ready_messages(self, position: Position) -> list[WorkerMessage]:
        """Return the message that the worker can join rounds from `position` on, unless it is held back."""
        self._has_pending_ready = self.withholds_ready
        return [] if self.withholds_ready else [Ready(position)]

    def release_ready_message(self, position: Position) -> list[WorkerMessage]:
        """Stop holding back the message that the worker can join rounds, and return it if one is pending."""
        self.withholds_ready = False
        return self.ready_messages(position) if self._has_pending_ready else []

    def on_disconnect(self) -> None:
        """Drop a held-back Ready message, because the worker must first catch up again after it reconnects."""
        self._has_pending_ready = False


class WorkerStateMachine:
    """A state machine without I/O that turns the server's messages into a worker's replies and model updates.

    A worker has one for each server. The module's docstring lists its components, which are public attributes.

    Args:
        incarnation: ID of this process, 16 bytes: random, or from `make_incarnation_id`.
        vector: The model's parameters, flat float32. The array becomes `replica` and is changed in place. Pass
            `UnreadParameters` to copy them only if they are needed.
        buffers: The model's buffers, flat float32.
        run_id: ID of the run to join, 16 bytes; empty to join any run.
        slot: Worker index to request, or None for any.
        shard: The shard that the server must serve.
        sizes: Sizes of the pieces in which a round is sent, which must equal the server's.

    Attributes:
        plan: Description of the open round; None while the worker is disconnected or no round is open.
        open_round: State of the open round; None if `plan` is None or announces the end of the run.
        snapshot: The catch-up that the current stream is delivering, or None.
        bytes_down: Payload bytes of all aggregates that were received.
    """

    def __init__(
        self,
        name: str,
        incarnation: bytes,
        layout: Layout,
        vector: Floats | UnreadParameters,
        buffers: Floats,
        *,
        run_id: bytes = b"",
        slot: int | None = None,
        shard: Shard = Shard(),
        sizes: TransferSizes = TransferSizes(),
        array_pool: ArrayPool | None = None,
    ) -> None:
        self.layout = layout
        self.shard = shard
        self.sizes = sizes
        self.array_pool = array_pool or ArrayPool()
        if isinstance(vector, UnreadParameters):
            self.replica = WorkerReplica.from_unread(vector, layout.num_parameters, buffers)
        else:
            self.replica = WorkerReplica.initial(vector, buffers)
        self.contribution_log = ContributionLog()
        self.snapshot: IncomingSnapshot | None = None
        self._interrupted_snapshot: IncomingSnapshot | None = None
        self.plan: RoundPlan | None = None
        self.open_round: WorkerRound | None = None
        self.bytes_down = 0
        self.membership = Membership(name, incarnation, requested_slot=slot)
        self.run = JoinedRun(run_id)
        self.progress = RunProgress()
        self.builder = ContributionBuilder(layout)

    @property
    def memory_policy(self) -> MemoryPolicy:
        """The trade-offs between memory use and speed or precision that apply to a model of this size."""
        return MemoryPolicy.for_model(self.layout.num_parameters, self.sizes)

    @property
    def last_round(self) -> int:
        """Last known round of the run. A straggler numbers its own asynchronous rounds separately from it."""
        return self.progress.global_round or self.replica.position.round

    @property
    def download_progress(self) -> float:
        """Received fraction of the model download, or else of the open round's average."""
        snapshot = self.snapshot
        if snapshot is not None:
            return 1 - count_values(snapshot.stale) / snapshot.values.size
        open_round = self.open_round
        if open_round is None:
            return 0.0
        return len(open_round.received) / len(open_round.buckets)

    @property
    def _may_switch_run(self) -> bool:
        """Whether the worker may join another run, such as that of a restarted server, because it loses nothing."""
        return self.run.accepts_any_run and self.replica.position.round == 0

    @property
    def _awaits_resync(self) -> bool:
        """Whether this worker's replica has diverged, and the server has not begun to resend it."""
        return self.replica.status is ReplicaStatus.RESYNCING and self.snapshot is None

    # --- Setup and teardown ---------------------------------------------------------------------------------

    def restrict_to_run(self, run_id: bytes, slot: int) -> None:
        """Join only the run `run_id` and request the worker index `slot`, both as another server has assigned them."""
        self.run.run_id = run_id
        self.run.accepts_any_run = False
        self.membership.slot = slot

    def send_ready_message(self) -> list[WorkerMessage]:
        """Clear `Membership.withholds_ready`, and return the Ready message if the worker has caught up."""
        return self.membership.release_ready_message(self.replica.position)

    # --- Connection -----------------------------------------------------------------------------------------

    def make_hello(self) -> Hello:
        """Discard the state of the previous stream, and return the first message of a new stream."""
        self.on_disconnect()
        replica = self.replica
        return Hello(
            protocol_version=PROTOCOL_VERSION,
            run_id=self.run.run_id,
            name=self.membership.name,
            incarnation=self.membership.incarnation,
            slot=self.membership.preferred_slot,
            layout=self.layout,
            vector_checksum=replica.checksum(),
            term=self.progress.term,
            position=replica.position if self.run.initialized else Position(),
            digest=replica.reported_digest,
            recent_rounds=replica.history.last(NUM_RECENT_ROUNDS),
            any_run=self._may_switch_run,
            partial_snapshot=None if self._interrupted_snapshot is None else self._interrupted_snapshot.describe(),
            shard=self.shard,
            config=self.run.config if self.run.initialized else None,
            num_contributions=self.contribution_log.sent,
            steps=replica.steps,
        )

    def on_disconnect(self) -> None:
        """Discard the state of a broken stream. A contribution in flight is kept, to be sent again."""
        self.plan = self.open_round = None
        self.membership.on_disconnect()
        if self.snapshot is not None:
            self._interrupted_snapshot, self.snapshot = self.snapshot, None
        self.array_pool.clear()

    def make_heartbeat(self, timestamp_ns: int, report: WorkerReport) -> Heartbeat:
        return Heartbeat(timestamp_ns, self.replica.position.round, report)

    def align_steps(self, own_steps: int) -> None:
        """Relate the worker's own step count to the replica's. Call this whenever the replica may have changed."""
        if self.run.initialized:
            self.builder.run_steps.align(self.replica.steps, own_steps)

    def request_stop(self, reason: str, *, relayed: bool = False) -> list[WorkerMessage]:
        """Request the end of the run, and return the messages to send now.

        The request is repeated in every further round, because the server may be unreachable or may crash before it
        has ended the run.
        """
        request = self.run.stop_request
        if request is None or not request.relayed:
            request = StopRun(reason, relayed=relayed)
            self.run.stop_request = request
        return [] if self.plan is None else [request]

    def on_message(self, message: ServerMessage) -> list[WorkerEffect]:
        """Process a message from the server, and return the actions (such as sends and merges) to execute in order.

        Raises:
            ProtocolError: If the server violates the protocol.
            RunMismatchError: If the server serves another shard.
            ReplicaDivergedError: If the worker's replica diverges twice in a row.
        """
        match message:
            case AggregateChunk() | Commit() | OpenRound() if self._awaits_resync:
                return []  # The message refers to the diverged replica.

            # These messages advance the replica of the global model.
            case AggregateChunk():
                return self._on_aggregate_chunk(message)
            case Commit():
                return self._on_commit(message)
            case SnapshotChunk():
                return self._on_snapshot_chunk(message)
            case OpenRound():
                return self._open_round(message.plan, message.elapsed_s, message.pause_ms, message.slot)

            case HeartbeatReply():
                self.progress.on_heartbeat_reply(message)
                self.builder.upload_dtype = message.upload_dtype
                if message.is_discarded:
                    self.builder.run_steps.reset()
                return [message]

            # These concern membership and recovery.
            case Welcome():
                self._on_welcome(message)
            case CatchUp():
                return self._on_catch_up(message)
            case SnapshotRequest():
                return self._on_snapshot_request(message)

            case StopRun():
                self.run.stop_request = message
                return [SendMessage(message)]
            case LogMessage():
                return [LogWarning(message.text, message.is_informational, is_from_server=True)]
            case GradientBlock():
                self.bytes_down += len(message.values)
                return [message]
            case MicroBatchAssignment():
                self.builder.turn = Turn(message.turn, message.num_turns or 1)
                return [message]
            case Goodbye():
                return [message]
        return []

    # --- Membership -----------------------------------------------------------------------------------------

    def _on_welcome(self, welcome: Welcome) -> None:
        if self.run.run_id not in (b"", welcome.run_id) and not self._may_switch_run:
            raise ProtocolError(f"the server is in another run: {welcome.run_id.hex()}, not {self.run.run_id.hex()}")
        if welcome.config.shard != self.shard:  # A server without shards accepts every worker, so the worker checks.
            raise RunMismatchError(f"the server is shard {welcome.config.shard} of the run, not {self.shard}")
        self.membership.slot = welcome.slot
        self.builder.turn = Turn()  # A restarted server knows nothing of the turns.
        self.progress.on_welcome(welcome, use_run_time=self.run.trusts_config_of(welcome))
        self.run.on_welcome(welcome)

    def _send_ready(self) -> list[WorkerEffect]:
        return [SendMessage(message) for message in self.membership.ready_messages(self.replica.position)]

    # --- Rounds ---------------------------------------------------------------------------------------------

    def _open_round(self, plan: RoundPlan, elapsed_s: float, pause_ms: int, slot: int | None) -> list[WorkerEffect]:
        self.run.require_config()
        snapshot = self.snapshot
        position = self.replica.position if snapshot is None else snapshot.position
        if plan.round != position.round + 1:
            raise MalformedMessageError(f"the server opened round {plan.round}, but the worker is at {position}")
        self.progress.on_round_opened(elapsed_s, pause_ms / 1000)
        self.plan = plan
        self.open_round = None
        effects: list[WorkerEffect] = []
        if self.run.stop_request is not None:  # Repeat the request, in case the server has lost it.
            effects.append(SendMessage(self.run.stop_request))
        if plan.kind is not RoundKind.END:
            self.open_round = self._make_round(plan)
            self.open_round.slot = slot
        if snapshot is None:
            effects += self._enter_round()
        return effects

    def _make_round(self, plan: RoundPlan) -> WorkerRound:
        size, seed = self.replica.vector.size, self.run.require_config().seed
        if not 0 < plan.count <= size:
            raise MalformedMessageError(f"round {plan.round} selects {plan.count} of {size} coordinates")
        return WorkerRound(plan, seed, size, self.replica.buffers.size, self.sizes)

    def _enter_round(self) -> list[WorkerEffect]:
        """Take part in the open round, or end the run, now that the worker has the previous round's global model."""
        effects = self._resolve_missed_contribution()
        open_round, record = self.open_round, self.contribution_log.record
        if open_round is None:
            return effects if self.plan is None else effects + self._end_run()
        if record is not None:  # Send the same values again instead of capturing new ones.
            effects += map(SendMessage, record.messages)
        effects.append(
            open_round.request_capture(contributed=record is not None, pause_s=self.progress.sync_interval_s)
        )
        return effects

    def _resolve_missed_contribution(self) -> list[WorkerEffect]:
        """Return the updates that settle the contribution in flight, unless its round can still include it."""
        record = self.contribution_log.record
        if record is None:
            return []

        # Every state of the run has only one round with this number, so even a restarted server may get the same
        # contribution again. Asynchronous rounds reuse numbers, and a restarted server may have the update already.
        is_next = record.plan.round == self.replica.position.round + 1 and self.plan in (None, record.plan)
        if is_next and not (record.plan.kind.is_async and record.included_mask):
            return []

        self.contribution_log.resolve()
        resolved = ContributionsResolved(record.plan.round)
        included, first = record.included_values(), record.messages[0]
        if included is not None and first.update_steps:  # The next update does not contain these steps either.
            self.builder.unsent_steps.on_included(record.count, first.total_steps)
        return [resolved] if included is None else [CorrectionUpdate(record.indexer, -included.decode()), resolved]

    def _end_run(self) -> list[WorkerEffect]:
        self.array_pool.clear()
        has_final_round = self.run.require_config().final_round is FinalRound.DENSE
        if not has_final_round or ends_with_async_round(self.replica.history.last(1)):
            return [RunEnded(None, None)]
        return [RunEnded(self.replica.vector, self.replica.buffers)]

    def make_contribution(
        self,
        opened: RoundOpened,
        values: Floats | None,
        buffers: Floats,
        local_steps: int,
        overlap_steps: int,
        total_steps: int = 0,
        samples_per_step: int = 0,
    ) -> Sequence[Contribution] | None:
        """Turn captured values of the local model into this worker's contribution to the open round.

        Args:
            opened: The request for the values, as returned by `on_message`.
            values: The local model at the round's coordinates, float32, read after all earlier updates of these
                coordinates were merged. The engine keeps and overwrites the array. None sends no progress.
            buffers: The model's buffers, flat float32.
            local_steps: Steps from the previous merge to this capture (N).
            overlap_steps: Steps from the previous capture to the previous merge (Q).
            total_steps: Number of optimizer steps that the worker has taken.
            samples_per_step: Samples or tokens in one of its recent steps; 0 if unknown.

        Returns:
            The messages to send; empty if the worker has already contributed to the round. None if the round was closed
            or announced again since `opened`; the changes then stay in the local model.

        Raises:
            NonFiniteError: If the values contain NaN or infinity.
        """
        open_round = self.open_round
        if open_round is None or open_round.announcement is not opened:
            return None
        if self.contribution_log.record is not None:
            return []  # A worker takes at most one contribution per round.
        record = self.builder.build(
            open_round,
            self.replica,
            values,
            buffers,
            number=self.contribution_log.sent + 1,
            local_steps=local_steps,
            overlap_steps=overlap_steps,
            total_steps=total_steps,
            samples_per_step=samples_per_step,
        )
        record.server_id = self.progress.server_id
        self.contribution_log.record = record
        return record.messages

    def _on_aggregate_chunk(self, chunk: AggregateChunk) -> list[WorkerEffect]:
        self.bytes_down += len(chunk.values)
        snapshot = self.snapshot
        if snapshot is not None and snapshot.is_replaying:
            snapshot.add_replayed_chunk(chunk)
            return self._apply_snapshot_if_complete(snapshot)
        self._require_open_round(chunk.round, "an aggregate for").add_chunk(chunk, may_be_empty=snapshot is not None)
        return []

    def _require_open_round(self, round_: int, message_name: str) -> WorkerRound:
        if self.open_round is None or round_ != self.open_round.plan.round:
            raise MalformedMessageError(f"received {message_name} round {round_}, which is not open")
        return self.open_round

    def _on_commit(self, commit: Commit) -> list[WorkerEffect]:
        open_round = self._require_open_round(commit.round, "a commit of")
        self.progress.wants_gradients = commit.wants_gradients
        snapshot = self.snapshot
        if not open_round.is_complete:
            raise MalformedMessageError(f"round {commit.round} was committed before its aggregate was complete")
        if snapshot is None:
            if open_round.has_skipped_bucket_in(slice(0, self.layout.num_parameters)):
                raise MalformedMessageError(f"round {commit.round} was committed without the values of a bucket")
            effects = self._apply_round(open_round, commit)
            if self._awaits_resync:
                return effects
        else:
            snapshot.apply_round(self.progress.term, open_round, commit)
            self.contribution_log.on_commit(open_round.plan, open_round.own_included_mask)
            effects = []
        return effects + self._open_round(commit.plan, commit.elapsed_ms / 1000, commit.pause_ms, self.membership.slot)

    def _apply_round(self, open_round: WorkerRound, commit: Commit) -> list[WorkerEffect]:
        """Apply a committed round to the worker's replica, and return updates for the local model."""
        replica = self.replica
        old_buffers = replica.buffers
        change = replica.apply_round(self.progress.term, open_round, commit, self.array_pool)
        if change is None:
            self.plan = self.open_round = None
            return [SendMessage(ResyncRequest(commit.round))]

        mask = open_round.own_included_mask
        all_included = mask == (1 << len(open_round.buckets)) - 1
        self.progress.global_round = commit.sync_round or self.progress.global_round
        self.builder.is_quarantined = self.progress.is_discarded  # A restarted server's earlier replies know nothing.
        self.contribution_log.on_commit(open_round.plan, mask)
        record = self.contribution_log.resolve()
        if record is not None and record.included_mask:
            self.builder.on_contribution_included(record, open_round, commit.steps)

        before, after = change
        update = AggregateUpdate(
            plan=open_round.plan,
            indices=open_round.indexer,
            replica=before,
            new_replica=read_only_view(after),
            aggregate=open_round.aggregate,
            sent=None if record is None else record.included_values(),
            buffers=None if replica.buffers is old_buffers else replica.buffers,
            contributed=record is not None,
            fully_included=all_included and record is not None,
            turn_buckets=() if record is None else record.turn_buckets,
        )
        effects: list[WorkerEffect] = [update]
        if not all_included:
            effects += self._send_ready()  # The server may have stopped waiting for this worker.
        return effects

    # --- Snapshots of the global model ----------------------------------------------------------------------

    def _on_catch_up(self, catch_up: CatchUp) -> list[WorkerEffect]:
        self.run.require_config()
        self.on_disconnect()  # A catch-up supersedes everything that came before it on this stream.
        if not catch_up.resumes:
            self._interrupted_snapshot = None  # Free its memory before allocating the new snapshot.
        elif self._interrupted_snapshot is None:
            raise MalformedMessageError("the server resumes a catch-up, but none was interrupted")
        snapshot = self._interrupted_snapshot or self._allocate_snapshot(catch_up)
        snapshot.begin(catch_up)
        self.contribution_log.on_catch_up(catch_up, self.progress.server_id)
        self.snapshot, self._interrupted_snapshot = snapshot, None
        if snapshot.previous is None:  # The replica receives the download, so that no second copy is needed.
            self.replica.replace_vector(snapshot.parameters, ReplicaStatus.RECEIVING)
        else:
            self.replica.read_own_parameters()
        return self._apply_snapshot_if_complete(snapshot)

    def _allocate_snapshot(self, catch_up: CatchUp) -> IncomingSnapshot:
        # A first download of everything becomes the replica. Others are copies, for which memory may be too scarce.
        is_copy = self.run.initialized or not catch_up.replaces(self.replica.vector.size + self.replica.buffers.size)
        on_disk = is_copy and self.memory_policy.spills_to_disk and not catch_up.is_empty
        allocate = self.array_pool.allocate_on_disk if on_disk else lambda size: np.empty(size, np.float32)
        return IncomingSnapshot(catch_up, self.replica, allocate, self._make_round, is_first=not self.run.initialized)

    def _on_snapshot_chunk(self, chunk: SnapshotChunk) -> list[WorkerEffect]:
        snapshot = self.snapshot
        if snapshot is None or chunk.kind is not SnapshotKind.CATCH_UP:
            raise MalformedMessageError("received snapshot values that were not announced")
        snapshot.add_chunk(chunk)
        return self._apply_snapshot_if_complete(snapshot)

    def _apply_snapshot_if_complete(self, snapshot: IncomingSnapshot) -> list[WorkerEffect]:
        """Adopt a completely downloaded global model, correct the local model accordingly, and rejoin the rounds."""
        if not snapshot.is_complete:
            return []
        replica = self.replica
        catch_up = snapshot.catch_up
        self.snapshot = None
        missed_rounds = catch_up.position.round - self.last_round
        before, after = replica.apply_snapshot(snapshot)
        if not ends_with_async_round(catch_up.recent_rounds):
            self.progress.global_round = 0

        effects: list[WorkerEffect] = []
        if not self.run.initialized:
            effects += self._initialize_model(weights_differ=after.size > 0)
        elif not catch_up.is_empty:
            min_count = min((entry.plan.count for entry in catch_up.recent_rounds if entry.plan.count), default=1)
            long_absence = missed_rounds > ceil_div(replica.vector.size, min_count)
            effects.append(CatchUpUpdate(snapshot.changed, before, after, replica.buffers, long_absence))

        if self._awaits_resync:  # The snapshot was partial, but a diverged replica needs a full one.
            return [*effects, SendMessage(ResyncRequest(replica.position.round))]
        return [*effects, *self._send_ready(), *self._enter_round()]

    def _initialize_model(self, *, weights_differ: bool) -> list[WorkerEffect]:
        self.run.initialized = True
        effects: list[WorkerEffect] = [
            InitializeModel(self.replica.vector if weights_differ else None, self.replica.buffers)
        ]
        if weights_differ and self.replica.position.round == 0:  # Later, the weights differ as a matter of course.
            text = f"{self.membership.name} starts from the run's initial model in place of its own weights"
            effects.append(LogWarning(text, is_informational=True))
        return effects

    def _on_snapshot_request(self, request: SnapshotRequest) -> list[WorkerEffect]:
        """Upload the worker's replica, either as the run's initial model or to a recovering server."""
        replica = self.replica
        if request.kind is SnapshotKind.INITIAL_MODEL and replica.status is ReplicaStatus.RECEIVING:
            return [InitialModelRequested(request)]
        replica.read_own_parameters()
        effects: list[WorkerEffect] = []
        if request.kind is SnapshotKind.REPLICA:
            header = replica.snapshot_header(self.run.require_config(), self.progress.elapsed_s, NUM_RECENT_ROUNDS)
            effects.append(SendMessage(replace(header, digest=replica.reported_digest)))
        return [*effects, *map(SendMessage, self._upload_chunks(request))]

    def initial_model_chunks(self, request: SnapshotRequest, vector: Floats) -> Iterator[SnapshotChunk]:
        """Adopt `vector`, the model's flat float32 parameters, as the global model and return its upload messages."""
        self.replica.replace_vector(vector)
        return self._upload_chunks(request)

    def _upload_chunks(self, request: SnapshotRequest) -> Iterator[SnapshotChunk]:
        """Yield the requested values of the replica as messages, which may share its memory."""
        total, chunk_size = self.replica.vector.size + self.replica.buffers.size, self.sizes.snapshot_chunk_size
        for start in range(request.offset, total, chunk_size):
            values = self.replica.snapshot_values(start, min(start + chunk_size, total))
            yield SnapshotChunk(request.kind, start, total, as_bytes(values))
