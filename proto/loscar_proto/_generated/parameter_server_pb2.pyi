from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class RoundKind(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    ROUND_KIND_TRAIN: _ClassVar[RoundKind]
    ROUND_KIND_FINAL: _ClassVar[RoundKind]
    ROUND_KIND_END: _ClassVar[RoundKind]
    ROUND_KIND_ASYNC: _ClassVar[RoundKind]
    ROUND_KIND_ASYNC_FINAL: _ClassVar[RoundKind]

class SnapshotKind(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    SNAPSHOT_KIND_INITIAL_MODEL: _ClassVar[SnapshotKind]
    SNAPSHOT_KIND_CATCH_UP: _ClassVar[SnapshotKind]
    SNAPSHOT_KIND_REPLICA: _ClassVar[SnapshotKind]
ROUND_KIND_TRAIN: RoundKind
ROUND_KIND_FINAL: RoundKind
ROUND_KIND_END: RoundKind
ROUND_KIND_ASYNC: RoundKind
ROUND_KIND_ASYNC_FINAL: RoundKind
SNAPSHOT_KIND_INITIAL_MODEL: SnapshotKind
SNAPSHOT_KIND_CATCH_UP: SnapshotKind
SNAPSHOT_KIND_REPLICA: SnapshotKind

class WorkerMessage(_message.Message):
    __slots__ = ("contribution", "heartbeat", "hello", "snapshot_chunk", "ready", "resync_request", "stop_run", "leave", "snapshot_header", "gradient_block", "frame")
    CONTRIBUTION_FIELD_NUMBER: _ClassVar[int]
    HEARTBEAT_FIELD_NUMBER: _ClassVar[int]
    HELLO_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOT_CHUNK_FIELD_NUMBER: _ClassVar[int]
    READY_FIELD_NUMBER: _ClassVar[int]
    RESYNC_REQUEST_FIELD_NUMBER: _ClassVar[int]
    STOP_RUN_FIELD_NUMBER: _ClassVar[int]
    LEAVE_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOT_HEADER_FIELD_NUMBER: _ClassVar[int]
    GRADIENT_BLOCK_FIELD_NUMBER: _ClassVar[int]
    FRAME_FIELD_NUMBER: _ClassVar[int]
    contribution: Contribution
    heartbeat: Heartbeat
    hello: Hello
    snapshot_chunk: SnapshotChunk
    ready: Ready
    resync_request: ResyncRequest
    stop_run: StopRun
    leave: Leave
    snapshot_header: SnapshotHeader
    gradient_block: GradientBlock
    frame: Frame
    def __init__(self, contribution: _Optional[_Union[Contribution, _Mapping]] = ..., heartbeat: _Optional[_Union[Heartbeat, _Mapping]] = ..., hello: _Optional[_Union[Hello, _Mapping]] = ..., snapshot_chunk: _Optional[_Union[SnapshotChunk, _Mapping]] = ..., ready: _Optional[_Union[Ready, _Mapping]] = ..., resync_request: _Optional[_Union[ResyncRequest, _Mapping]] = ..., stop_run: _Optional[_Union[StopRun, _Mapping]] = ..., leave: _Optional[_Union[Leave, _Mapping]] = ..., snapshot_header: _Optional[_Union[SnapshotHeader, _Mapping]] = ..., gradient_block: _Optional[_Union[GradientBlock, _Mapping]] = ..., frame: _Optional[_Union[Frame, _Mapping]] = ...) -> None: ...

class ServerMessage(_message.Message):
    __slots__ = ("aggregate_chunk", "commit", "heartbeat_reply", "welcome", "snapshot_chunk", "catch_up", "open_round", "snapshot_request", "goodbye", "stop_run", "log_message", "gradient_block", "micro_batch_assignment", "frame", "batched")
    AGGREGATE_CHUNK_FIELD_NUMBER: _ClassVar[int]
    COMMIT_FIELD_NUMBER: _ClassVar[int]
    HEARTBEAT_REPLY_FIELD_NUMBER: _ClassVar[int]
    WELCOME_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOT_CHUNK_FIELD_NUMBER: _ClassVar[int]
    CATCH_UP_FIELD_NUMBER: _ClassVar[int]
    OPEN_ROUND_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOT_REQUEST_FIELD_NUMBER: _ClassVar[int]
    GOODBYE_FIELD_NUMBER: _ClassVar[int]
    STOP_RUN_FIELD_NUMBER: _ClassVar[int]
    LOG_MESSAGE_FIELD_NUMBER: _ClassVar[int]
    GRADIENT_BLOCK_FIELD_NUMBER: _ClassVar[int]
    MICRO_BATCH_ASSIGNMENT_FIELD_NUMBER: _ClassVar[int]
    FRAME_FIELD_NUMBER: _ClassVar[int]
    BATCHED_FIELD_NUMBER: _ClassVar[int]
    aggregate_chunk: AggregateChunk
    commit: Commit
    heartbeat_reply: HeartbeatReply
    welcome: Welcome
    snapshot_chunk: SnapshotChunk
    catch_up: CatchUp
    open_round: OpenRound
    snapshot_request: SnapshotRequest
    goodbye: Goodbye
    stop_run: StopRun
    log_message: LogMessage
    gradient_block: GradientBlock
    micro_batch_assignment: MicroBatchAssignment
    frame: Frame
    batched: _containers.RepeatedCompositeFieldContainer[ServerMessage]
    def __init__(self, aggregate_chunk: _Optional[_Union[AggregateChunk, _Mapping]] = ..., commit: _Optional[_Union[Commit, _Mapping]] = ..., heartbeat_reply: _Optional[_Union[HeartbeatReply, _Mapping]] = ..., welcome: _Optional[_Union[Welcome, _Mapping]] = ..., snapshot_chunk: _Optional[_Union[SnapshotChunk, _Mapping]] = ..., catch_up: _Optional[_Union[CatchUp, _Mapping]] = ..., open_round: _Optional[_Union[OpenRound, _Mapping]] = ..., snapshot_request: _Optional[_Union[SnapshotRequest, _Mapping]] = ..., goodbye: _Optional[_Union[Goodbye, _Mapping]] = ..., stop_run: _Optional[_Union[StopRun, _Mapping]] = ..., log_message: _Optional[_Union[LogMessage, _Mapping]] = ..., gradient_block: _Optional[_Union[GradientBlock, _Mapping]] = ..., micro_batch_assignment: _Optional[_Union[MicroBatchAssignment, _Mapping]] = ..., frame: _Optional[_Union[Frame, _Mapping]] = ..., batched: _Optional[_Iterable[_Union[ServerMessage, _Mapping]]] = ...) -> None: ...

class Frame(_message.Message):
    __slots__ = ("receipt", "fragment")
    RECEIPT_FIELD_NUMBER: _ClassVar[int]
    FRAGMENT_FIELD_NUMBER: _ClassVar[int]
    receipt: Receipt
    fragment: Fragment
    def __init__(self, receipt: _Optional[_Union[Receipt, _Mapping]] = ..., fragment: _Optional[_Union[Fragment, _Mapping]] = ...) -> None: ...

class Receipt(_message.Message):
    __slots__ = ("received_bytes", "timestamp_ns")
    RECEIVED_BYTES_FIELD_NUMBER: _ClassVar[int]
    TIMESTAMP_NS_FIELD_NUMBER: _ClassVar[int]
    received_bytes: int
    timestamp_ns: int
    def __init__(self, received_bytes: _Optional[int] = ..., timestamp_ns: _Optional[int] = ...) -> None: ...

class Fragment(_message.Message):
    __slots__ = ("data", "is_first", "is_last")
    DATA_FIELD_NUMBER: _ClassVar[int]
    IS_FIRST_FIELD_NUMBER: _ClassVar[int]
    IS_LAST_FIELD_NUMBER: _ClassVar[int]
    data: bytes
    is_first: bool
    is_last: bool
    def __init__(self, data: _Optional[bytes] = ..., is_first: bool = ..., is_last: bool = ...) -> None: ...

class TensorSpec(_message.Message):
    __slots__ = ("name", "shape", "dtype", "non_persistent", "fingerprint", "aliases")
    NAME_FIELD_NUMBER: _ClassVar[int]
    SHAPE_FIELD_NUMBER: _ClassVar[int]
    DTYPE_FIELD_NUMBER: _ClassVar[int]
    NON_PERSISTENT_FIELD_NUMBER: _ClassVar[int]
    FINGERPRINT_FIELD_NUMBER: _ClassVar[int]
    ALIASES_FIELD_NUMBER: _ClassVar[int]
    name: str
    shape: _containers.RepeatedScalarFieldContainer[int]
    dtype: str
    non_persistent: bool
    fingerprint: _containers.RepeatedScalarFieldContainer[float]
    aliases: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, name: _Optional[str] = ..., shape: _Optional[_Iterable[int]] = ..., dtype: _Optional[str] = ..., non_persistent: bool = ..., fingerprint: _Optional[_Iterable[float]] = ..., aliases: _Optional[_Iterable[str]] = ...) -> None: ...

class Layout(_message.Message):
    __slots__ = ("parameters", "buffers", "frozen", "metadata", "non_persistent", "has_unsaved_state")
    PARAMETERS_FIELD_NUMBER: _ClassVar[int]
    BUFFERS_FIELD_NUMBER: _ClassVar[int]
    FROZEN_FIELD_NUMBER: _ClassVar[int]
    METADATA_FIELD_NUMBER: _ClassVar[int]
    NON_PERSISTENT_FIELD_NUMBER: _ClassVar[int]
    HAS_UNSAVED_STATE_FIELD_NUMBER: _ClassVar[int]
    parameters: _containers.RepeatedCompositeFieldContainer[TensorSpec]
    buffers: _containers.RepeatedCompositeFieldContainer[TensorSpec]
    frozen: _containers.RepeatedCompositeFieldContainer[TensorSpec]
    metadata: _containers.RepeatedCompositeFieldContainer[MetadataEntry]
    non_persistent: _containers.RepeatedCompositeFieldContainer[TensorSpec]
    has_unsaved_state: bool
    def __init__(self, parameters: _Optional[_Iterable[_Union[TensorSpec, _Mapping]]] = ..., buffers: _Optional[_Iterable[_Union[TensorSpec, _Mapping]]] = ..., frozen: _Optional[_Iterable[_Union[TensorSpec, _Mapping]]] = ..., metadata: _Optional[_Iterable[_Union[MetadataEntry, _Mapping]]] = ..., non_persistent: _Optional[_Iterable[_Union[TensorSpec, _Mapping]]] = ..., has_unsaved_state: bool = ...) -> None: ...

class MetadataEntry(_message.Message):
    __slots__ = ("key", "value")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    key: str
    value: str
    def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...

class Position(_message.Message):
    __slots__ = ("term", "round")
    TERM_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    term: int
    round: int
    def __init__(self, term: _Optional[int] = ..., round: _Optional[int] = ...) -> None: ...

class Plan(_message.Message):
    __slots__ = ("round", "kind", "selection", "count", "wire_dtype", "has_large_buckets", "top_k", "upload_dtype")
    ROUND_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    SELECTION_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    WIRE_DTYPE_FIELD_NUMBER: _ClassVar[int]
    HAS_LARGE_BUCKETS_FIELD_NUMBER: _ClassVar[int]
    TOP_K_FIELD_NUMBER: _ClassVar[int]
    UPLOAD_DTYPE_FIELD_NUMBER: _ClassVar[int]
    round: int
    kind: RoundKind
    selection: int
    count: int
    wire_dtype: str
    has_large_buckets: bool
    top_k: int
    upload_dtype: str
    def __init__(self, round: _Optional[int] = ..., kind: _Optional[_Union[RoundKind, str]] = ..., selection: _Optional[int] = ..., count: _Optional[int] = ..., wire_dtype: _Optional[str] = ..., has_large_buckets: bool = ..., top_k: _Optional[int] = ..., upload_dtype: _Optional[str] = ...) -> None: ...

class CommittedRound(_message.Message):
    __slots__ = ("position", "plan", "digest")
    POSITION_FIELD_NUMBER: _ClassVar[int]
    PLAN_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    position: Position
    plan: Plan
    digest: int
    def __init__(self, position: _Optional[_Union[Position, _Mapping]] = ..., plan: _Optional[_Union[Plan, _Mapping]] = ..., digest: _Optional[int] = ...) -> None: ...

class Shard(_message.Message):
    __slots__ = ("index", "count")
    INDEX_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    index: int
    count: int
    def __init__(self, index: _Optional[int] = ..., count: _Optional[int] = ...) -> None: ...

class RunConfig(_message.Message):
    __slots__ = ("seed", "density", "selection", "wire_dtype", "merge", "local_steps", "sync_interval_s", "overlap_steps", "rounds", "duration_s", "max_steps", "final_round", "method", "shard", "name", "aggregation", "split_work", "steps", "outer_step", "start_id", "main_worker", "drift_correction")
    SEED_FIELD_NUMBER: _ClassVar[int]
    DENSITY_FIELD_NUMBER: _ClassVar[int]
    SELECTION_FIELD_NUMBER: _ClassVar[int]
    WIRE_DTYPE_FIELD_NUMBER: _ClassVar[int]
    MERGE_FIELD_NUMBER: _ClassVar[int]
    LOCAL_STEPS_FIELD_NUMBER: _ClassVar[int]
    SYNC_INTERVAL_S_FIELD_NUMBER: _ClassVar[int]
    OVERLAP_STEPS_FIELD_NUMBER: _ClassVar[int]
    ROUNDS_FIELD_NUMBER: _ClassVar[int]
    DURATION_S_FIELD_NUMBER: _ClassVar[int]
    MAX_STEPS_FIELD_NUMBER: _ClassVar[int]
    FINAL_ROUND_FIELD_NUMBER: _ClassVar[int]
    METHOD_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    AGGREGATION_FIELD_NUMBER: _ClassVar[int]
    SPLIT_WORK_FIELD_NUMBER: _ClassVar[int]
    STEPS_FIELD_NUMBER: _ClassVar[int]
    OUTER_STEP_FIELD_NUMBER: _ClassVar[int]
    START_ID_FIELD_NUMBER: _ClassVar[int]
    MAIN_WORKER_FIELD_NUMBER: _ClassVar[int]
    DRIFT_CORRECTION_FIELD_NUMBER: _ClassVar[int]
    seed: int
    density: float
    selection: int
    wire_dtype: str
    merge: str
    local_steps: int
    sync_interval_s: float
    overlap_steps: int
    rounds: int
    duration_s: float
    max_steps: int
    final_round: str
    method: str
    shard: Shard
    name: str
    aggregation: str
    split_work: bool
    steps: int
    outer_step: str
    start_id: int
    main_worker: str
    drift_correction: bool
    def __init__(self, seed: _Optional[int] = ..., density: _Optional[float] = ..., selection: _Optional[int] = ..., wire_dtype: _Optional[str] = ..., merge: _Optional[str] = ..., local_steps: _Optional[int] = ..., sync_interval_s: _Optional[float] = ..., overlap_steps: _Optional[int] = ..., rounds: _Optional[int] = ..., duration_s: _Optional[float] = ..., max_steps: _Optional[int] = ..., final_round: _Optional[str] = ..., method: _Optional[str] = ..., shard: _Optional[_Union[Shard, _Mapping]] = ..., name: _Optional[str] = ..., aggregation: _Optional[str] = ..., split_work: bool = ..., steps: _Optional[int] = ..., outer_step: _Optional[str] = ..., start_id: _Optional[int] = ..., main_worker: _Optional[str] = ..., drift_correction: bool = ...) -> None: ...

class Hello(_message.Message):
    __slots__ = ("protocol_version", "run_id", "name", "incarnation", "slot", "layout", "vector_checksum", "term", "position", "digest", "recent_rounds", "any_run", "partial_snapshot", "shard", "config", "is_bandwidth_limited", "trains_all_batches", "measures_link", "link", "num_contributions", "steps")
    PROTOCOL_VERSION_FIELD_NUMBER: _ClassVar[int]
    RUN_ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    SLOT_FIELD_NUMBER: _ClassVar[int]
    LAYOUT_FIELD_NUMBER: _ClassVar[int]
    VECTOR_CHECKSUM_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    RECENT_ROUNDS_FIELD_NUMBER: _ClassVar[int]
    ANY_RUN_FIELD_NUMBER: _ClassVar[int]
    PARTIAL_SNAPSHOT_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    CONFIG_FIELD_NUMBER: _ClassVar[int]
    IS_BANDWIDTH_LIMITED_FIELD_NUMBER: _ClassVar[int]
    TRAINS_ALL_BATCHES_FIELD_NUMBER: _ClassVar[int]
    MEASURES_LINK_FIELD_NUMBER: _ClassVar[int]
    LINK_FIELD_NUMBER: _ClassVar[int]
    NUM_CONTRIBUTIONS_FIELD_NUMBER: _ClassVar[int]
    STEPS_FIELD_NUMBER: _ClassVar[int]
    protocol_version: int
    run_id: bytes
    name: str
    incarnation: bytes
    slot: int
    layout: Layout
    vector_checksum: int
    term: int
    position: Position
    digest: int
    recent_rounds: _containers.RepeatedCompositeFieldContainer[CommittedRound]
    any_run: bool
    partial_snapshot: PartialSnapshot
    shard: Shard
    config: RunConfig
    is_bandwidth_limited: bool
    trains_all_batches: bool
    measures_link: bool
    link: LinkSpeed
    num_contributions: int
    steps: int
    def __init__(self, protocol_version: _Optional[int] = ..., run_id: _Optional[bytes] = ..., name: _Optional[str] = ..., incarnation: _Optional[bytes] = ..., slot: _Optional[int] = ..., layout: _Optional[_Union[Layout, _Mapping]] = ..., vector_checksum: _Optional[int] = ..., term: _Optional[int] = ..., position: _Optional[_Union[Position, _Mapping]] = ..., digest: _Optional[int] = ..., recent_rounds: _Optional[_Iterable[_Union[CommittedRound, _Mapping]]] = ..., any_run: bool = ..., partial_snapshot: _Optional[_Union[PartialSnapshot, _Mapping]] = ..., shard: _Optional[_Union[Shard, _Mapping]] = ..., config: _Optional[_Union[RunConfig, _Mapping]] = ..., is_bandwidth_limited: bool = ..., trains_all_batches: bool = ..., measures_link: bool = ..., link: _Optional[_Union[LinkSpeed, _Mapping]] = ..., num_contributions: _Optional[int] = ..., steps: _Optional[int] = ...) -> None: ...

class LinkSpeed(_message.Message):
    __slots__ = ("upload_rate", "download_rate", "rtt_s")
    UPLOAD_RATE_FIELD_NUMBER: _ClassVar[int]
    DOWNLOAD_RATE_FIELD_NUMBER: _ClassVar[int]
    RTT_S_FIELD_NUMBER: _ClassVar[int]
    upload_rate: float
    download_rate: float
    rtt_s: float
    def __init__(self, upload_rate: _Optional[float] = ..., download_rate: _Optional[float] = ..., rtt_s: _Optional[float] = ...) -> None: ...

class Block(_message.Message):
    __slots__ = ("start", "stop")
    START_FIELD_NUMBER: _ClassVar[int]
    STOP_FIELD_NUMBER: _ClassVar[int]
    start: int
    stop: int
    def __init__(self, start: _Optional[int] = ..., stop: _Optional[int] = ...) -> None: ...

class PartialSnapshot(_message.Message):
    __slots__ = ("position", "digest", "stale")
    POSITION_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    STALE_FIELD_NUMBER: _ClassVar[int]
    position: Position
    digest: int
    stale: _containers.RepeatedCompositeFieldContainer[Block]
    def __init__(self, position: _Optional[_Union[Position, _Mapping]] = ..., digest: _Optional[int] = ..., stale: _Optional[_Iterable[_Union[Block, _Mapping]]] = ...) -> None: ...

class Contribution(_message.Message):
    __slots__ = ("number", "round", "bucket", "values", "checksum", "local_steps", "overlap_steps", "total_steps", "update_steps", "samples_per_step", "run_steps", "missed_steps", "loss", "num_edits", "has_unknown_momentum", "first_loss", "is_leaving", "has_averaged_momentum", "is_quarantined", "wire_dtype", "num_turns")
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    BUCKET_FIELD_NUMBER: _ClassVar[int]
    VALUES_FIELD_NUMBER: _ClassVar[int]
    CHECKSUM_FIELD_NUMBER: _ClassVar[int]
    LOCAL_STEPS_FIELD_NUMBER: _ClassVar[int]
    OVERLAP_STEPS_FIELD_NUMBER: _ClassVar[int]
    TOTAL_STEPS_FIELD_NUMBER: _ClassVar[int]
    UPDATE_STEPS_FIELD_NUMBER: _ClassVar[int]
    SAMPLES_PER_STEP_FIELD_NUMBER: _ClassVar[int]
    RUN_STEPS_FIELD_NUMBER: _ClassVar[int]
    MISSED_STEPS_FIELD_NUMBER: _ClassVar[int]
    LOSS_FIELD_NUMBER: _ClassVar[int]
    NUM_EDITS_FIELD_NUMBER: _ClassVar[int]
    HAS_UNKNOWN_MOMENTUM_FIELD_NUMBER: _ClassVar[int]
    FIRST_LOSS_FIELD_NUMBER: _ClassVar[int]
    IS_LEAVING_FIELD_NUMBER: _ClassVar[int]
    HAS_AVERAGED_MOMENTUM_FIELD_NUMBER: _ClassVar[int]
    IS_QUARANTINED_FIELD_NUMBER: _ClassVar[int]
    WIRE_DTYPE_FIELD_NUMBER: _ClassVar[int]
    NUM_TURNS_FIELD_NUMBER: _ClassVar[int]
    number: int
    round: int
    bucket: int
    values: bytes
    checksum: int
    local_steps: int
    overlap_steps: int
    total_steps: int
    update_steps: int
    samples_per_step: int
    run_steps: int
    missed_steps: int
    loss: float
    num_edits: int
    has_unknown_momentum: bool
    first_loss: float
    is_leaving: bool
    has_averaged_momentum: bool
    is_quarantined: bool
    wire_dtype: str
    num_turns: int
    def __init__(self, number: _Optional[int] = ..., round: _Optional[int] = ..., bucket: _Optional[int] = ..., values: _Optional[bytes] = ..., checksum: _Optional[int] = ..., local_steps: _Optional[int] = ..., overlap_steps: _Optional[int] = ..., total_steps: _Optional[int] = ..., update_steps: _Optional[int] = ..., samples_per_step: _Optional[int] = ..., run_steps: _Optional[int] = ..., missed_steps: _Optional[int] = ..., loss: _Optional[float] = ..., num_edits: _Optional[int] = ..., has_unknown_momentum: bool = ..., first_loss: _Optional[float] = ..., is_leaving: bool = ..., has_averaged_momentum: bool = ..., is_quarantined: bool = ..., wire_dtype: _Optional[str] = ..., num_turns: _Optional[int] = ...) -> None: ...

class WorkerReport(_message.Message):
    __slots__ = ("steps", "loss", "idle_s", "elapsed_s", "sent", "included", "deferred", "bytes_up", "bytes_down", "rtt_s", "done", "overhead_s", "device", "batch_fingerprint", "step_offset", "work", "compute_s", "skip_s", "timeline", "constrained", "tables")
    STEPS_FIELD_NUMBER: _ClassVar[int]
    LOSS_FIELD_NUMBER: _ClassVar[int]
    IDLE_S_FIELD_NUMBER: _ClassVar[int]
    ELAPSED_S_FIELD_NUMBER: _ClassVar[int]
    SENT_FIELD_NUMBER: _ClassVar[int]
    INCLUDED_FIELD_NUMBER: _ClassVar[int]
    DEFERRED_FIELD_NUMBER: _ClassVar[int]
    BYTES_UP_FIELD_NUMBER: _ClassVar[int]
    BYTES_DOWN_FIELD_NUMBER: _ClassVar[int]
    RTT_S_FIELD_NUMBER: _ClassVar[int]
    DONE_FIELD_NUMBER: _ClassVar[int]
    OVERHEAD_S_FIELD_NUMBER: _ClassVar[int]
    DEVICE_FIELD_NUMBER: _ClassVar[int]
    BATCH_FINGERPRINT_FIELD_NUMBER: _ClassVar[int]
    STEP_OFFSET_FIELD_NUMBER: _ClassVar[int]
    WORK_FIELD_NUMBER: _ClassVar[int]
    COMPUTE_S_FIELD_NUMBER: _ClassVar[int]
    SKIP_S_FIELD_NUMBER: _ClassVar[int]
    TIMELINE_FIELD_NUMBER: _ClassVar[int]
    CONSTRAINED_FIELD_NUMBER: _ClassVar[int]
    TABLES_FIELD_NUMBER: _ClassVar[int]
    steps: int
    loss: float
    idle_s: float
    elapsed_s: float
    sent: int
    included: int
    deferred: int
    bytes_up: int
    bytes_down: int
    rtt_s: float
    done: bool
    overhead_s: float
    device: str
    batch_fingerprint: int
    step_offset: int
    work: WorkReport
    compute_s: float
    skip_s: float
    timeline: bytes
    constrained: _containers.RepeatedScalarFieldContainer[int]
    tables: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, steps: _Optional[int] = ..., loss: _Optional[float] = ..., idle_s: _Optional[float] = ..., elapsed_s: _Optional[float] = ..., sent: _Optional[int] = ..., included: _Optional[int] = ..., deferred: _Optional[int] = ..., bytes_up: _Optional[int] = ..., bytes_down: _Optional[int] = ..., rtt_s: _Optional[float] = ..., done: bool = ..., overhead_s: _Optional[float] = ..., device: _Optional[str] = ..., batch_fingerprint: _Optional[int] = ..., step_offset: _Optional[int] = ..., work: _Optional[_Union[WorkReport, _Mapping]] = ..., compute_s: _Optional[float] = ..., skip_s: _Optional[float] = ..., timeline: _Optional[bytes] = ..., constrained: _Optional[_Iterable[int]] = ..., tables: _Optional[_Iterable[int]] = ...) -> None: ...

class WorkReport(_message.Message):
    __slots__ = ("batches", "amount", "alone_s", "total_steps", "script", "validation", "alone_error_s")
    BATCHES_FIELD_NUMBER: _ClassVar[int]
    AMOUNT_FIELD_NUMBER: _ClassVar[int]
    ALONE_S_FIELD_NUMBER: _ClassVar[int]
    TOTAL_STEPS_FIELD_NUMBER: _ClassVar[int]
    SCRIPT_FIELD_NUMBER: _ClassVar[int]
    VALIDATION_FIELD_NUMBER: _ClassVar[int]
    ALONE_ERROR_S_FIELD_NUMBER: _ClassVar[int]
    batches: int
    amount: float
    alone_s: float
    total_steps: int
    script: str
    validation: Validation
    alone_error_s: float
    def __init__(self, batches: _Optional[int] = ..., amount: _Optional[float] = ..., alone_s: _Optional[float] = ..., total_steps: _Optional[int] = ..., script: _Optional[str] = ..., validation: _Optional[_Union[Validation, _Mapping]] = ..., alone_error_s: _Optional[float] = ...) -> None: ...

class Validation(_message.Message):
    __slots__ = ("loss", "step", "is_final")
    LOSS_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    IS_FINAL_FIELD_NUMBER: _ClassVar[int]
    loss: float
    step: int
    is_final: bool
    def __init__(self, loss: _Optional[float] = ..., step: _Optional[int] = ..., is_final: bool = ...) -> None: ...

class MicroBatchLedger(_message.Message):
    __slots__ = ("done", "position", "num_trained", "num_repeated", "lost_ticks", "num_dropped", "is_estimate")
    DONE_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    NUM_TRAINED_FIELD_NUMBER: _ClassVar[int]
    NUM_REPEATED_FIELD_NUMBER: _ClassVar[int]
    LOST_TICKS_FIELD_NUMBER: _ClassVar[int]
    NUM_DROPPED_FIELD_NUMBER: _ClassVar[int]
    IS_ESTIMATE_FIELD_NUMBER: _ClassVar[int]
    done: _containers.RepeatedScalarFieldContainer[int]
    position: int
    num_trained: int
    num_repeated: int
    lost_ticks: int
    num_dropped: int
    is_estimate: bool
    def __init__(self, done: _Optional[_Iterable[int]] = ..., position: _Optional[int] = ..., num_trained: _Optional[int] = ..., num_repeated: _Optional[int] = ..., lost_ticks: _Optional[int] = ..., num_dropped: _Optional[int] = ..., is_estimate: bool = ...) -> None: ...

class Watermark(_message.Message):
    __slots__ = ("tick", "lost_ticks", "num_dropped")
    TICK_FIELD_NUMBER: _ClassVar[int]
    LOST_TICKS_FIELD_NUMBER: _ClassVar[int]
    NUM_DROPPED_FIELD_NUMBER: _ClassVar[int]
    tick: int
    lost_ticks: int
    num_dropped: int
    def __init__(self, tick: _Optional[int] = ..., lost_ticks: _Optional[int] = ..., num_dropped: _Optional[int] = ...) -> None: ...

class StepFingerprint(_message.Message):
    __slots__ = ("step", "num_micro_batches", "num_samples", "order", "dataset_size", "learning_rate", "first_sample", "sketch", "input_sketch")
    STEP_FIELD_NUMBER: _ClassVar[int]
    NUM_MICRO_BATCHES_FIELD_NUMBER: _ClassVar[int]
    NUM_SAMPLES_FIELD_NUMBER: _ClassVar[int]
    ORDER_FIELD_NUMBER: _ClassVar[int]
    DATASET_SIZE_FIELD_NUMBER: _ClassVar[int]
    LEARNING_RATE_FIELD_NUMBER: _ClassVar[int]
    FIRST_SAMPLE_FIELD_NUMBER: _ClassVar[int]
    SKETCH_FIELD_NUMBER: _ClassVar[int]
    INPUT_SKETCH_FIELD_NUMBER: _ClassVar[int]
    step: int
    num_micro_batches: int
    num_samples: int
    order: int
    dataset_size: int
    learning_rate: float
    first_sample: int
    sketch: bytes
    input_sketch: bytes
    def __init__(self, step: _Optional[int] = ..., num_micro_batches: _Optional[int] = ..., num_samples: _Optional[int] = ..., order: _Optional[int] = ..., dataset_size: _Optional[int] = ..., learning_rate: _Optional[float] = ..., first_sample: _Optional[int] = ..., sketch: _Optional[bytes] = ..., input_sketch: _Optional[bytes] = ...) -> None: ...

class DatasetProbe(_message.Message):
    __slots__ = ("step", "dataset_size", "batches")
    STEP_FIELD_NUMBER: _ClassVar[int]
    DATASET_SIZE_FIELD_NUMBER: _ClassVar[int]
    BATCHES_FIELD_NUMBER: _ClassVar[int]
    step: int
    dataset_size: int
    batches: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, step: _Optional[int] = ..., dataset_size: _Optional[int] = ..., batches: _Optional[_Iterable[bytes]] = ...) -> None: ...

class ScriptSetting(_message.Message):
    __slots__ = ("name", "value", "must_match", "is_argument")
    NAME_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    MUST_MATCH_FIELD_NUMBER: _ClassVar[int]
    IS_ARGUMENT_FIELD_NUMBER: _ClassVar[int]
    name: str
    value: str
    must_match: bool
    is_argument: bool
    def __init__(self, name: _Optional[str] = ..., value: _Optional[str] = ..., must_match: bool = ..., is_argument: bool = ...) -> None: ...

class MicroBatchReport(_message.Message):
    __slots__ = ("per_step", "total_steps", "takes_whole_steps", "position", "frontier", "held", "trained", "compute_s", "skip_s", "steps", "settings", "is_interrupted", "next_pause", "steps_per_group", "num_omitted", "empty", "watermark", "busy_s", "num_prefetched", "is_early", "has_ended", "num_timed", "probes", "num_ranks", "samples_per_step", "is_failing", "is_leaving", "num_spoiled")
    PER_STEP_FIELD_NUMBER: _ClassVar[int]
    TOTAL_STEPS_FIELD_NUMBER: _ClassVar[int]
    TAKES_WHOLE_STEPS_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    FRONTIER_FIELD_NUMBER: _ClassVar[int]
    HELD_FIELD_NUMBER: _ClassVar[int]
    TRAINED_FIELD_NUMBER: _ClassVar[int]
    COMPUTE_S_FIELD_NUMBER: _ClassVar[int]
    SKIP_S_FIELD_NUMBER: _ClassVar[int]
    STEPS_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    IS_INTERRUPTED_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAUSE_FIELD_NUMBER: _ClassVar[int]
    STEPS_PER_GROUP_FIELD_NUMBER: _ClassVar[int]
    NUM_OMITTED_FIELD_NUMBER: _ClassVar[int]
    EMPTY_FIELD_NUMBER: _ClassVar[int]
    WATERMARK_FIELD_NUMBER: _ClassVar[int]
    BUSY_S_FIELD_NUMBER: _ClassVar[int]
    NUM_PREFETCHED_FIELD_NUMBER: _ClassVar[int]
    IS_EARLY_FIELD_NUMBER: _ClassVar[int]
    HAS_ENDED_FIELD_NUMBER: _ClassVar[int]
    NUM_TIMED_FIELD_NUMBER: _ClassVar[int]
    PROBES_FIELD_NUMBER: _ClassVar[int]
    NUM_RANKS_FIELD_NUMBER: _ClassVar[int]
    SAMPLES_PER_STEP_FIELD_NUMBER: _ClassVar[int]
    IS_FAILING_FIELD_NUMBER: _ClassVar[int]
    IS_LEAVING_FIELD_NUMBER: _ClassVar[int]
    NUM_SPOILED_FIELD_NUMBER: _ClassVar[int]
    per_step: int
    total_steps: int
    takes_whole_steps: bool
    position: int
    frontier: int
    held: _containers.RepeatedScalarFieldContainer[int]
    trained: _containers.RepeatedScalarFieldContainer[int]
    compute_s: float
    skip_s: float
    steps: _containers.RepeatedCompositeFieldContainer[StepFingerprint]
    settings: _containers.RepeatedCompositeFieldContainer[ScriptSetting]
    is_interrupted: bool
    next_pause: int
    steps_per_group: int
    num_omitted: int
    empty: _containers.RepeatedScalarFieldContainer[int]
    watermark: Watermark
    busy_s: float
    num_prefetched: int
    is_early: bool
    has_ended: bool
    num_timed: int
    probes: _containers.RepeatedCompositeFieldContainer[DatasetProbe]
    num_ranks: int
    samples_per_step: int
    is_failing: bool
    is_leaving: bool
    num_spoiled: int
    def __init__(self, per_step: _Optional[int] = ..., total_steps: _Optional[int] = ..., takes_whole_steps: bool = ..., position: _Optional[int] = ..., frontier: _Optional[int] = ..., held: _Optional[_Iterable[int]] = ..., trained: _Optional[_Iterable[int]] = ..., compute_s: _Optional[float] = ..., skip_s: _Optional[float] = ..., steps: _Optional[_Iterable[_Union[StepFingerprint, _Mapping]]] = ..., settings: _Optional[_Iterable[_Union[ScriptSetting, _Mapping]]] = ..., is_interrupted: bool = ..., next_pause: _Optional[int] = ..., steps_per_group: _Optional[int] = ..., num_omitted: _Optional[int] = ..., empty: _Optional[_Iterable[int]] = ..., watermark: _Optional[_Union[Watermark, _Mapping]] = ..., busy_s: _Optional[float] = ..., num_prefetched: _Optional[int] = ..., is_early: bool = ..., has_ended: bool = ..., num_timed: _Optional[int] = ..., probes: _Optional[_Iterable[_Union[DatasetProbe, _Mapping]]] = ..., num_ranks: _Optional[int] = ..., samples_per_step: _Optional[int] = ..., is_failing: bool = ..., is_leaving: bool = ..., num_spoiled: _Optional[int] = ...) -> None: ...

class MicroBatchReceipt(_message.Message):
    __slots__ = ("num_trained", "checkpoint_step", "different_tensors")
    NUM_TRAINED_FIELD_NUMBER: _ClassVar[int]
    CHECKPOINT_STEP_FIELD_NUMBER: _ClassVar[int]
    DIFFERENT_TENSORS_FIELD_NUMBER: _ClassVar[int]
    num_trained: int
    checkpoint_step: int
    different_tensors: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, num_trained: _Optional[int] = ..., checkpoint_step: _Optional[int] = ..., different_tensors: _Optional[_Iterable[int]] = ...) -> None: ...

class MicroBatchAssignment(_message.Message):
    __slots__ = ("frontier", "held", "watermark", "cells_per_step", "largest_share", "run_position", "loop_end", "window_s", "report_at", "trained_end", "rate_backoff", "rate_decisions", "is_last", "turn", "num_turns")
    FRONTIER_FIELD_NUMBER: _ClassVar[int]
    HELD_FIELD_NUMBER: _ClassVar[int]
    WATERMARK_FIELD_NUMBER: _ClassVar[int]
    CELLS_PER_STEP_FIELD_NUMBER: _ClassVar[int]
    LARGEST_SHARE_FIELD_NUMBER: _ClassVar[int]
    RUN_POSITION_FIELD_NUMBER: _ClassVar[int]
    LOOP_END_FIELD_NUMBER: _ClassVar[int]
    WINDOW_S_FIELD_NUMBER: _ClassVar[int]
    REPORT_AT_FIELD_NUMBER: _ClassVar[int]
    TRAINED_END_FIELD_NUMBER: _ClassVar[int]
    RATE_BACKOFF_FIELD_NUMBER: _ClassVar[int]
    RATE_DECISIONS_FIELD_NUMBER: _ClassVar[int]
    IS_LAST_FIELD_NUMBER: _ClassVar[int]
    TURN_FIELD_NUMBER: _ClassVar[int]
    NUM_TURNS_FIELD_NUMBER: _ClassVar[int]
    frontier: int
    held: _containers.RepeatedScalarFieldContainer[int]
    watermark: Watermark
    cells_per_step: int
    largest_share: float
    run_position: int
    loop_end: int
    window_s: float
    report_at: int
    trained_end: int
    rate_backoff: float
    rate_decisions: RateDecisions
    is_last: bool
    turn: int
    num_turns: int
    def __init__(self, frontier: _Optional[int] = ..., held: _Optional[_Iterable[int]] = ..., watermark: _Optional[_Union[Watermark, _Mapping]] = ..., cells_per_step: _Optional[int] = ..., largest_share: _Optional[float] = ..., run_position: _Optional[int] = ..., loop_end: _Optional[int] = ..., window_s: _Optional[float] = ..., report_at: _Optional[int] = ..., trained_end: _Optional[int] = ..., rate_backoff: _Optional[float] = ..., rate_decisions: _Optional[_Union[RateDecisions, _Mapping]] = ..., is_last: bool = ..., turn: _Optional[int] = ..., num_turns: _Optional[int] = ...) -> None: ...

class RateChange(_message.Message):
    __slots__ = ("step", "optimizer", "rates")
    STEP_FIELD_NUMBER: _ClassVar[int]
    OPTIMIZER_FIELD_NUMBER: _ClassVar[int]
    RATES_FIELD_NUMBER: _ClassVar[int]
    step: int
    optimizer: int
    rates: _containers.RepeatedScalarFieldContainer[float]
    def __init__(self, step: _Optional[int] = ..., optimizer: _Optional[int] = ..., rates: _Optional[_Iterable[float]] = ...) -> None: ...

class RateDecisions(_message.Message):
    __slots__ = ("decided_step", "changes")
    DECIDED_STEP_FIELD_NUMBER: _ClassVar[int]
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    decided_step: int
    changes: _containers.RepeatedCompositeFieldContainer[RateChange]
    def __init__(self, decided_step: _Optional[int] = ..., changes: _Optional[_Iterable[_Union[RateChange, _Mapping]]] = ...) -> None: ...

class Heartbeat(_message.Message):
    __slots__ = ("timestamp_ns", "round", "report", "micro_batches", "rate_decisions")
    TIMESTAMP_NS_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    REPORT_FIELD_NUMBER: _ClassVar[int]
    MICRO_BATCHES_FIELD_NUMBER: _ClassVar[int]
    RATE_DECISIONS_FIELD_NUMBER: _ClassVar[int]
    timestamp_ns: int
    round: int
    report: WorkerReport
    micro_batches: MicroBatchReport
    rate_decisions: RateDecisions
    def __init__(self, timestamp_ns: _Optional[int] = ..., round: _Optional[int] = ..., report: _Optional[_Union[WorkerReport, _Mapping]] = ..., micro_batches: _Optional[_Union[MicroBatchReport, _Mapping]] = ..., rate_decisions: _Optional[_Union[RateDecisions, _Mapping]] = ...) -> None: ...

class SnapshotChunk(_message.Message):
    __slots__ = ("kind", "offset", "total", "values", "deflated_size")
    KIND_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    TOTAL_FIELD_NUMBER: _ClassVar[int]
    VALUES_FIELD_NUMBER: _ClassVar[int]
    DEFLATED_SIZE_FIELD_NUMBER: _ClassVar[int]
    kind: SnapshotKind
    offset: int
    total: int
    values: bytes
    deflated_size: int
    def __init__(self, kind: _Optional[_Union[SnapshotKind, str]] = ..., offset: _Optional[int] = ..., total: _Optional[int] = ..., values: _Optional[bytes] = ..., deflated_size: _Optional[int] = ...) -> None: ...

class Ready(_message.Message):
    __slots__ = ("position",)
    POSITION_FIELD_NUMBER: _ClassVar[int]
    position: Position
    def __init__(self, position: _Optional[_Union[Position, _Mapping]] = ...) -> None: ...

class ResyncRequest(_message.Message):
    __slots__ = ("round",)
    ROUND_FIELD_NUMBER: _ClassVar[int]
    round: int
    def __init__(self, round: _Optional[int] = ...) -> None: ...

class StopRun(_message.Message):
    __slots__ = ("reason", "relayed")
    REASON_FIELD_NUMBER: _ClassVar[int]
    RELAYED_FIELD_NUMBER: _ClassVar[int]
    reason: str
    relayed: bool
    def __init__(self, reason: _Optional[str] = ..., relayed: bool = ...) -> None: ...

class Leave(_message.Message):
    __slots__ = ("reason", "detail")
    REASON_FIELD_NUMBER: _ClassVar[int]
    DETAIL_FIELD_NUMBER: _ClassVar[int]
    reason: str
    detail: str
    def __init__(self, reason: _Optional[str] = ..., detail: _Optional[str] = ...) -> None: ...

class SnapshotHeader(_message.Message):
    __slots__ = ("position", "digest", "recent_rounds", "members", "config", "elapsed_s", "steps")
    POSITION_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    RECENT_ROUNDS_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    CONFIG_FIELD_NUMBER: _ClassVar[int]
    ELAPSED_S_FIELD_NUMBER: _ClassVar[int]
    STEPS_FIELD_NUMBER: _ClassVar[int]
    position: Position
    digest: int
    recent_rounds: _containers.RepeatedCompositeFieldContainer[CommittedRound]
    members: int
    config: RunConfig
    elapsed_s: float
    steps: int
    def __init__(self, position: _Optional[_Union[Position, _Mapping]] = ..., digest: _Optional[int] = ..., recent_rounds: _Optional[_Iterable[_Union[CommittedRound, _Mapping]]] = ..., members: _Optional[int] = ..., config: _Optional[_Union[RunConfig, _Mapping]] = ..., elapsed_s: _Optional[float] = ..., steps: _Optional[int] = ...) -> None: ...

class Welcome(_message.Message):
    __slots__ = ("run_id", "term", "slot", "config", "heartbeat_s", "lease_s", "elapsed_s", "pending_workers", "recovering", "steps", "stop_denied", "server_id")
    RUN_ID_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    SLOT_FIELD_NUMBER: _ClassVar[int]
    CONFIG_FIELD_NUMBER: _ClassVar[int]
    HEARTBEAT_S_FIELD_NUMBER: _ClassVar[int]
    LEASE_S_FIELD_NUMBER: _ClassVar[int]
    ELAPSED_S_FIELD_NUMBER: _ClassVar[int]
    PENDING_WORKERS_FIELD_NUMBER: _ClassVar[int]
    RECOVERING_FIELD_NUMBER: _ClassVar[int]
    STEPS_FIELD_NUMBER: _ClassVar[int]
    STOP_DENIED_FIELD_NUMBER: _ClassVar[int]
    SERVER_ID_FIELD_NUMBER: _ClassVar[int]
    run_id: bytes
    term: int
    slot: int
    config: RunConfig
    heartbeat_s: float
    lease_s: float
    elapsed_s: float
    pending_workers: int
    recovering: bool
    steps: int
    stop_denied: bool
    server_id: int
    def __init__(self, run_id: _Optional[bytes] = ..., term: _Optional[int] = ..., slot: _Optional[int] = ..., config: _Optional[_Union[RunConfig, _Mapping]] = ..., heartbeat_s: _Optional[float] = ..., lease_s: _Optional[float] = ..., elapsed_s: _Optional[float] = ..., pending_workers: _Optional[int] = ..., recovering: bool = ..., steps: _Optional[int] = ..., stop_denied: bool = ..., server_id: _Optional[int] = ...) -> None: ...

class SnapshotRequest(_message.Message):
    __slots__ = ("kind", "offset")
    KIND_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    kind: SnapshotKind
    offset: int
    def __init__(self, kind: _Optional[_Union[SnapshotKind, str]] = ..., offset: _Optional[int] = ...) -> None: ...

class CatchUp(_message.Message):
    __slots__ = ("position", "digest", "recent_rounds", "members", "steps", "resumes", "num_replayed", "stale", "last_included", "excluded_buckets")
    POSITION_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    RECENT_ROUNDS_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    STEPS_FIELD_NUMBER: _ClassVar[int]
    RESUMES_FIELD_NUMBER: _ClassVar[int]
    NUM_REPLAYED_FIELD_NUMBER: _ClassVar[int]
    STALE_FIELD_NUMBER: _ClassVar[int]
    LAST_INCLUDED_FIELD_NUMBER: _ClassVar[int]
    EXCLUDED_BUCKETS_FIELD_NUMBER: _ClassVar[int]
    position: Position
    digest: int
    recent_rounds: _containers.RepeatedCompositeFieldContainer[CommittedRound]
    members: int
    steps: int
    resumes: bool
    num_replayed: int
    stale: _containers.RepeatedCompositeFieldContainer[Block]
    last_included: int
    excluded_buckets: bytes
    def __init__(self, position: _Optional[_Union[Position, _Mapping]] = ..., digest: _Optional[int] = ..., recent_rounds: _Optional[_Iterable[_Union[CommittedRound, _Mapping]]] = ..., members: _Optional[int] = ..., steps: _Optional[int] = ..., resumes: bool = ..., num_replayed: _Optional[int] = ..., stale: _Optional[_Iterable[_Union[Block, _Mapping]]] = ..., last_included: _Optional[int] = ..., excluded_buckets: _Optional[bytes] = ...) -> None: ...

class OpenRound(_message.Message):
    __slots__ = ("plan", "elapsed_s", "pause_ms", "slot")
    PLAN_FIELD_NUMBER: _ClassVar[int]
    ELAPSED_S_FIELD_NUMBER: _ClassVar[int]
    PAUSE_MS_FIELD_NUMBER: _ClassVar[int]
    SLOT_FIELD_NUMBER: _ClassVar[int]
    plan: Plan
    elapsed_s: float
    pause_ms: int
    slot: int
    def __init__(self, plan: _Optional[_Union[Plan, _Mapping]] = ..., elapsed_s: _Optional[float] = ..., pause_ms: _Optional[int] = ..., slot: _Optional[int] = ...) -> None: ...

class AggregateChunk(_message.Message):
    __slots__ = ("round", "bucket", "values", "included")
    ROUND_FIELD_NUMBER: _ClassVar[int]
    BUCKET_FIELD_NUMBER: _ClassVar[int]
    VALUES_FIELD_NUMBER: _ClassVar[int]
    INCLUDED_FIELD_NUMBER: _ClassVar[int]
    round: int
    bucket: int
    values: bytes
    included: bytes
    def __init__(self, round: _Optional[int] = ..., bucket: _Optional[int] = ..., values: _Optional[bytes] = ..., included: _Optional[bytes] = ...) -> None: ...

class Commit(_message.Message):
    __slots__ = ("round", "members", "digest", "plan", "elapsed_ms", "pause_ms", "sync_round", "steps", "wants_gradients")
    ROUND_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    PLAN_FIELD_NUMBER: _ClassVar[int]
    ELAPSED_MS_FIELD_NUMBER: _ClassVar[int]
    PAUSE_MS_FIELD_NUMBER: _ClassVar[int]
    SYNC_ROUND_FIELD_NUMBER: _ClassVar[int]
    STEPS_FIELD_NUMBER: _ClassVar[int]
    WANTS_GRADIENTS_FIELD_NUMBER: _ClassVar[int]
    round: int
    members: int
    digest: int
    plan: Plan
    elapsed_ms: int
    pause_ms: int
    sync_round: int
    steps: int
    wants_gradients: bool
    def __init__(self, round: _Optional[int] = ..., members: _Optional[int] = ..., digest: _Optional[int] = ..., plan: _Optional[_Union[Plan, _Mapping]] = ..., elapsed_ms: _Optional[int] = ..., pause_ms: _Optional[int] = ..., sync_round: _Optional[int] = ..., steps: _Optional[int] = ..., wants_gradients: bool = ...) -> None: ...

class HeartbeatReply(_message.Message):
    __slots__ = ("timestamp_ns", "pending_workers", "steps", "round", "micro_batches", "is_discarded", "min_step_s", "data_are_alike", "upload_dtype")
    TIMESTAMP_NS_FIELD_NUMBER: _ClassVar[int]
    PENDING_WORKERS_FIELD_NUMBER: _ClassVar[int]
    STEPS_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    MICRO_BATCHES_FIELD_NUMBER: _ClassVar[int]
    IS_DISCARDED_FIELD_NUMBER: _ClassVar[int]
    MIN_STEP_S_FIELD_NUMBER: _ClassVar[int]
    DATA_ARE_ALIKE_FIELD_NUMBER: _ClassVar[int]
    UPLOAD_DTYPE_FIELD_NUMBER: _ClassVar[int]
    timestamp_ns: int
    pending_workers: int
    steps: int
    round: int
    micro_batches: MicroBatchReceipt
    is_discarded: bool
    min_step_s: float
    data_are_alike: bool
    upload_dtype: str
    def __init__(self, timestamp_ns: _Optional[int] = ..., pending_workers: _Optional[int] = ..., steps: _Optional[int] = ..., round: _Optional[int] = ..., micro_batches: _Optional[_Union[MicroBatchReceipt, _Mapping]] = ..., is_discarded: bool = ..., min_step_s: _Optional[float] = ..., data_are_alike: bool = ..., upload_dtype: _Optional[str] = ...) -> None: ...

class GradientBlock(_message.Message):
    __slots__ = ("block", "values")
    BLOCK_FIELD_NUMBER: _ClassVar[int]
    VALUES_FIELD_NUMBER: _ClassVar[int]
    block: int
    values: bytes
    def __init__(self, block: _Optional[int] = ..., values: _Optional[bytes] = ...) -> None: ...

class LogMessage(_message.Message):
    __slots__ = ("text", "is_informational")
    TEXT_FIELD_NUMBER: _ClassVar[int]
    IS_INFORMATIONAL_FIELD_NUMBER: _ClassVar[int]
    text: str
    is_informational: bool
    def __init__(self, text: _Optional[str] = ..., is_informational: bool = ...) -> None: ...

class Goodbye(_message.Message):
    __slots__ = ("reason", "detail")
    REASON_FIELD_NUMBER: _ClassVar[int]
    DETAIL_FIELD_NUMBER: _ClassVar[int]
    reason: str
    detail: str
    def __init__(self, reason: _Optional[str] = ..., detail: _Optional[str] = ...) -> None: ...

class StatusRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class StatusReply(_message.Message):
    __slots__ = ("json",)
    JSON_FIELD_NUMBER: _ClassVar[int]
    json: str
    def __init__(self, json: _Optional[str] = ...) -> None: ...

class FetchModelRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ModelChunk(_message.Message):
    __slots__ = ("layout", "position", "total", "offset", "values")
    LAYOUT_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    TOTAL_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    VALUES_FIELD_NUMBER: _ClassVar[int]
    layout: Layout
    position: Position
    total: int
    offset: int
    values: bytes
    def __init__(self, layout: _Optional[_Union[Layout, _Mapping]] = ..., position: _Optional[_Union[Position, _Mapping]] = ..., total: _Optional[int] = ..., offset: _Optional[int] = ..., values: _Optional[bytes] = ...) -> None: ...

class StopRequest(_message.Message):
    __slots__ = ("reason",)
    REASON_FIELD_NUMBER: _ClassVar[int]
    reason: str
    def __init__(self, reason: _Optional[str] = ...) -> None: ...

class StopReply(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ProbeLinkRequest(_message.Message):
    __slots__ = ("padding", "reply_bytes", "incarnation", "upload_rate", "download_rate", "rtt_s")
    PADDING_FIELD_NUMBER: _ClassVar[int]
    REPLY_BYTES_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    UPLOAD_RATE_FIELD_NUMBER: _ClassVar[int]
    DOWNLOAD_RATE_FIELD_NUMBER: _ClassVar[int]
    RTT_S_FIELD_NUMBER: _ClassVar[int]
    padding: bytes
    reply_bytes: int
    incarnation: bytes
    upload_rate: int
    download_rate: int
    rtt_s: float
    def __init__(self, padding: _Optional[bytes] = ..., reply_bytes: _Optional[int] = ..., incarnation: _Optional[bytes] = ..., upload_rate: _Optional[int] = ..., download_rate: _Optional[int] = ..., rtt_s: _Optional[float] = ...) -> None: ...

class ProbeLinkReply(_message.Message):
    __slots__ = ("padding", "sufficient_rate", "may_join", "obstacle", "max_rate")
    PADDING_FIELD_NUMBER: _ClassVar[int]
    SUFFICIENT_RATE_FIELD_NUMBER: _ClassVar[int]
    MAY_JOIN_FIELD_NUMBER: _ClassVar[int]
    OBSTACLE_FIELD_NUMBER: _ClassVar[int]
    MAX_RATE_FIELD_NUMBER: _ClassVar[int]
    padding: bytes
    sufficient_rate: int
    may_join: bool
    obstacle: str
    max_rate: int
    def __init__(self, padding: _Optional[bytes] = ..., sufficient_rate: _Optional[int] = ..., may_join: bool = ..., obstacle: _Optional[str] = ..., max_rate: _Optional[int] = ...) -> None: ...

class SavedState(_message.Message):
    __slots__ = ("format", "run_id", "term", "layout", "state", "lost_progress", "pending_stop_reason", "micro_batches", "dropped_steps", "account", "finish_reason")
    class LostProgressEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    class DroppedStepsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    FORMAT_FIELD_NUMBER: _ClassVar[int]
    RUN_ID_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    LAYOUT_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    LOST_PROGRESS_FIELD_NUMBER: _ClassVar[int]
    PENDING_STOP_REASON_FIELD_NUMBER: _ClassVar[int]
    MICRO_BATCHES_FIELD_NUMBER: _ClassVar[int]
    DROPPED_STEPS_FIELD_NUMBER: _ClassVar[int]
    ACCOUNT_FIELD_NUMBER: _ClassVar[int]
    FINISH_REASON_FIELD_NUMBER: _ClassVar[int]
    format: int
    run_id: bytes
    term: int
    layout: Layout
    state: SnapshotHeader
    lost_progress: _containers.ScalarMap[str, str]
    pending_stop_reason: str
    micro_batches: MicroBatchLedger
    dropped_steps: _containers.ScalarMap[str, int]
    account: RunAccount
    finish_reason: str
    def __init__(self, format: _Optional[int] = ..., run_id: _Optional[bytes] = ..., term: _Optional[int] = ..., layout: _Optional[_Union[Layout, _Mapping]] = ..., state: _Optional[_Union[SnapshotHeader, _Mapping]] = ..., lost_progress: _Optional[_Mapping[str, str]] = ..., pending_stop_reason: _Optional[str] = ..., micro_batches: _Optional[_Union[MicroBatchLedger, _Mapping]] = ..., dropped_steps: _Optional[_Mapping[str, int]] = ..., account: _Optional[_Union[RunAccount, _Mapping]] = ..., finish_reason: _Optional[str] = ...) -> None: ...

class RunAccount(_message.Message):
    __slots__ = ("workers", "warnings", "validation", "script", "total_steps", "outage_s", "loop")
    WORKERS_FIELD_NUMBER: _ClassVar[int]
    WARNINGS_FIELD_NUMBER: _ClassVar[int]
    VALIDATION_FIELD_NUMBER: _ClassVar[int]
    SCRIPT_FIELD_NUMBER: _ClassVar[int]
    TOTAL_STEPS_FIELD_NUMBER: _ClassVar[int]
    OUTAGE_S_FIELD_NUMBER: _ClassVar[int]
    LOOP_FIELD_NUMBER: _ClassVar[int]
    workers: _containers.RepeatedCompositeFieldContainer[WorkerAccount]
    warnings: _containers.RepeatedScalarFieldContainer[str]
    validation: Validation
    script: str
    total_steps: int
    outage_s: float
    loop: MicroBatchReport
    def __init__(self, workers: _Optional[_Iterable[_Union[WorkerAccount, _Mapping]]] = ..., warnings: _Optional[_Iterable[str]] = ..., validation: _Optional[_Union[Validation, _Mapping]] = ..., script: _Optional[str] = ..., total_steps: _Optional[int] = ..., outage_s: _Optional[float] = ..., loop: _Optional[_Union[MicroBatchReport, _Mapping]] = ...) -> None: ...

class WorkerAccount(_message.Message):
    __slots__ = ("name", "incarnation", "current", "earlier", "loss", "advanced_s", "current_steps", "earlier_steps")
    NAME_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    CURRENT_FIELD_NUMBER: _ClassVar[int]
    EARLIER_FIELD_NUMBER: _ClassVar[int]
    LOSS_FIELD_NUMBER: _ClassVar[int]
    ADVANCED_S_FIELD_NUMBER: _ClassVar[int]
    CURRENT_STEPS_FIELD_NUMBER: _ClassVar[int]
    EARLIER_STEPS_FIELD_NUMBER: _ClassVar[int]
    name: str
    incarnation: bytes
    current: WorkReport
    earlier: WorkReport
    loss: float
    advanced_s: float
    current_steps: int
    earlier_steps: int
    def __init__(self, name: _Optional[str] = ..., incarnation: _Optional[bytes] = ..., current: _Optional[_Union[WorkReport, _Mapping]] = ..., earlier: _Optional[_Union[WorkReport, _Mapping]] = ..., loss: _Optional[float] = ..., advanced_s: _Optional[float] = ..., current_steps: _Optional[int] = ..., earlier_steps: _Optional[int] = ...) -> None: ...
