"""The parts of messages, to and from protobuf, with their limits."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from enum import IntEnum
from functools import partial
from typing import Any, TypeVar

from loscar_core.compression.dtypes import WireDtype
from loscar_core.data.ranges import DataAssignment, SampleRange
from loscar_core.errors import MalformedMessageError
from loscar_core.protocol import messages as m
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.history import Position, TermHistory
from loscar_core.protocol.identity import INCARNATION_BYTES
from loscar_core.protocol.inclusion import InclusionEntry
from loscar_core.protocol.layout import MAX_METADATA_ENTRIES, MAX_NUM_PARAMETERS, Layout, Shard, TensorSpec
from loscar_core.protocol.round_plan import HistoryEntry, RoundKind, RoundPlan
from loscar_core.selection.permutation import MAX_DOMAIN
from loscar_core.selection.selectors import SelectionKind
from loscar_proto._generated import parameter_server_pb2 as pb
from loscar_proto.convert.reflection import (
    MAX_COUNTER,
    MAX_ELAPSED_S,
    DataclassConverter,
    check_at_most,
    check_duration,
)

_SELECTIONS = {kind.selector.code: kind for kind in SelectionKind}
MAX_BUCKET_MASK_BYTES = 1 << 16
MAX_TENSORS = 1 << 16
MAX_TENSOR_NDIM = 64
MAX_NAME_LENGTH = 1000
MAX_SLOT = (1 << 31) - 1
MAX_TERM_STARTS = 1 << 14
MAX_RECENT_ROUNDS = 256
MAX_MISSED_ROUNDS = 2 * MAX_RECENT_ROUNDS
MAX_DATA_SETS = 64
MAX_RANGE_ENDPOINTS = 1 << 16
MAX_TEXT_LENGTH = 500

V = TypeVar("V")
M = TypeVar("M")


def selection_from_pb(number: int) -> SelectionKind:
    if number not in _SELECTIONS:
        raise MalformedMessageError(f"unknown selection {number}")
    return _SELECTIONS[number]


def enum_to_pb(kind: IntEnum) -> Any:
    """The enum's number, for fields whose type in the stubs is another enum."""
    return int(kind)


def sanitize_text(text: str) -> str:
    """One printable line; control characters become `?`."""
    return "".join(c if c.isprintable() else "?" for c in text[:MAX_TEXT_LENGTH])


# --- pieces -------------------------------------------------------------------------------------------------


def layout_to_pb(layout: Layout) -> pb.Layout:
    def segments(source: Iterable[TensorSpec]) -> list[pb.TensorSpec]:
        return [
            pb.TensorSpec(
                name=s.name, shape=s.shape, dtype=s.dtype, non_persistent=not s.persistent, fingerprint=s.fingerprint
            )
            for s in source
        ]

    return pb.Layout(
        parameters=segments(layout.parameters),
        buffers=segments(layout.buffers),
        frozen=segments(layout.frozen),
        metadata=[pb.MetadataEntry(key=key, value=value) for key, value in layout.metadata],
    )


def layout_from_pb(message: pb.Layout) -> Layout:
    def segments(source: Iterable[pb.TensorSpec]) -> tuple[TensorSpec, ...]:
        return tuple(_segment(s) for s in source)

    count = len(message.parameters) + len(message.buffers) + len(message.frozen)
    check_at_most(count, "a number of tensors:", MAX_TENSORS)
    check_at_most(len(message.metadata), "a number of metadata entries:", MAX_METADATA_ENTRIES)
    metadata = tuple((sanitize_text(entry.key), sanitize_text(entry.value)) for entry in message.metadata)
    return Layout(segments(message.parameters), segments(message.buffers), segments(message.frozen), metadata)


def _segment(s: pb.TensorSpec) -> TensorSpec:
    # Sizes are multiplied out later: unbounded ones would take minutes.
    check_at_most(len(s.shape), "a number of a tensor's dimensions:", MAX_TENSOR_NDIM)
    check_at_most(max(len(s.name), len(s.dtype)), "the length of a tensor's name:", MAX_NAME_LENGTH)
    check_at_most(len(s.fingerprint), "the length of a tensor's sketch:", MAX_TENSOR_NDIM)
    shape = tuple(check_at_most(size, "a tensor's size", MAX_NUM_PARAMETERS) for size in s.shape)
    return TensorSpec(s.name, shape, s.dtype, not s.non_persistent, tuple(s.fingerprint))


def position_to_pb(position: Position) -> pb.Position:
    return pb.Position(term=position.term, round=position.round)


def position_from_pb(message: pb.Position) -> Position:
    return Position(check_at_most(message.term, "term"), check_at_most(message.round, "round"))


def term_history_to_pb(term_history: TermHistory) -> list[pb.TermStart]:
    return [pb.TermStart(term=e, first_round=r) for e, r in term_history.term_starts]


def term_history_from_pb(term_starts: Sequence[pb.TermStart]) -> TermHistory:
    check_at_most(len(term_starts), "a number of terms:", MAX_TERM_STARTS)
    pairs = tuple((check_at_most(s.term, "term"), check_at_most(s.first_round, "round")) for s in term_starts)
    if pairs and min(pairs[0]) < 1:
        raise MalformedMessageError(f"a lineage that begins with term {pairs[0][0]} and round {pairs[0][1]}")
    return TermHistory(pairs)


def plan_to_pb(plan: RoundPlan, *, include_round: bool = True) -> pb.Plan:
    return pb.Plan(
        round=plan.round if include_round else 0,
        kind=enum_to_pb(plan.kind),
        selection=plan.selection.selector.code,
        count=plan.count,
        wire_dtype=plan.wire_dtype.value,
    )


def plan_from_pb(message: pb.Plan, round_: int | None = None) -> RoundPlan:
    try:
        kind, wire_dtype = RoundKind(message.kind), WireDtype(message.wire_dtype)
    except ValueError as error:
        raise MalformedMessageError(f"a round's plan: {error}") from None
    return RoundPlan(
        check_at_most(message.round, "round") if round_ is None else round_,
        kind,
        selection_from_pb(message.selection),
        check_at_most(message.count, "a number of coordinates:", MAX_NUM_PARAMETERS),
        wire_dtype,
    )


def inclusion_to_pb(table: dict[bytes, InclusionEntry]) -> pb.InclusionTable:
    numbers = {parts: number for number, parts in enumerate(dict.fromkeys(e.buckets for e in table.values()))}
    return pb.InclusionTable(
        incarnations=b"".join(table),
        rounds=[entry.round for entry in table.values()],
        mask_indices=[numbers[entry.buckets] for entry in table.values()] if len(numbers) > 1 else [],
        masks=[parts.to_bytes((parts.bit_length() + 7) // 8, "little") for parts in numbers],
        async_rounds=[entry.async_round for entry in table.values()]
        if any(entry.async_round for entry in table.values())
        else [],
    )


def inclusion_from_pb(message: pb.InclusionTable) -> dict[bytes, InclusionEntry]:
    joined, rounds, size = message.incarnations, list(message.rounds), INCARNATION_BYTES
    mask_of, asides = (list(column) or [0] * len(rounds) for column in (message.mask_indices, message.async_rounds))
    if len(joined) != size * len(rounds) or {len(mask_of), len(asides)} != {len(rounds)}:
        raise MalformedMessageError("the columns of the inclusion table differ in length")
    check_at_most(max([*rounds, *asides], default=0), "round")
    if max(map(len, message.masks), default=0) > MAX_BUCKET_MASK_BYTES or max(mask_of, default=-1) >= len(
        message.masks
    ):
        raise MalformedMessageError("an entry of the inclusion table is malformed")
    masks = [int.from_bytes(mask, "little") for mask in message.masks]
    # Members of one round share an entry: the table is kept for as long as the run lasts.
    rows = list(zip(rounds, mask_of, asides, strict=True))
    entries = {row: InclusionEntry(row[0], masks[row[1]], row[2]) for row in set(rows)}
    incarnations = (joined[at : at + size] for at in range(0, len(joined), size))
    table = {incarnation: entries[row] for incarnation, row in zip(incarnations, rows, strict=True)}
    if len(table) != len(rounds):
        raise MalformedMessageError("a member is twice in the inclusion table")
    return table


def shard_to_pb(shard: Shard) -> pb.Shard | None:
    return None if shard.count == 1 else pb.Shard(index=shard.index, count=shard.count)


def config_to_pb(config: RunConfig) -> pb.RunConfig:
    message: pb.RunConfig = CONVERTER.to_pb(config)
    return message


def config_from_pb(message: pb.RunConfig) -> RunConfig:
    try:
        return CONVERTER.from_pb(RunConfig, message)
    except ValueError as error:
        raise MalformedMessageError(f"the run's configuration: {error}") from None


def assignment_to_pb(assignment: DataAssignment) -> pb.DataAssignment:
    return pb.DataAssignment(
        name=assignment.name,
        length=assignment.length,
        seed=assignment.seed,
        is_itemized=assignment.is_itemized,
        low_watermark=assignment.low_watermark,
        trained=[number for numbers in assignment.trained for number in numbers],
        assigned=[number for numbers in assignment.assigned for number in numbers],
        requested=assignment.requested,
    )


def assignment_from_pb(message: pb.DataAssignment) -> DataAssignment:
    def ranges(numbers: Sequence[int]) -> tuple[SampleRange, ...]:
        check_at_most(len(numbers), "a number of ranges' ends:", MAX_RANGE_ENDPOINTS)
        found = tuple(zip(numbers[::2], numbers[1::2], strict=True))
        if not all(start < stop <= MAX_COUNTER for start, stop in found):
            raise MalformedMessageError(f"the data set {message.name!r} has a range without numbers, or without an end")
        return found

    return DataAssignment(
        sanitize_text(message.name),
        check_at_most(message.length, "a data set's length", MAX_DOMAIN),
        message.seed,
        message.is_itemized,
        check_at_most(message.low_watermark, "a data set's number"),
        ranges(message.trained),
        ranges(message.assigned),
        check_at_most(message.requested, "a number of samples:"),
    )


def snapshot_chunk_to_pb(chunk: m.SnapshotChunk) -> pb.SnapshotChunk:
    """Without its values: see `loscar_proto.convert.zero_copy`."""
    return pb.SnapshotChunk(
        kind=enum_to_pb(chunk.kind), offset=chunk.offset, total=chunk.total, deflated_size=chunk.deflated_size
    )


def snapshot_chunk_from_pb(message: pb.SnapshotChunk) -> m.SnapshotChunk:
    return m.SnapshotChunk(
        snapshot_kind_from_pb(message.kind), message.offset, message.total, message.values, message.deflated_size
    )


def snapshot_kind_from_pb(number: int) -> m.SnapshotKind:
    try:
        return m.SnapshotKind(number)
    except ValueError:
        raise MalformedMessageError(f"unknown purpose {number}") from None


def sync_interval_from_pb(ms: int) -> int:
    return check_at_most(ms, "a pause in ms:", int(1000 * MAX_ELAPSED_S))


def _committed(entry: pb.CommittedRound) -> HistoryEntry:
    return HistoryEntry(position_from_pb(entry.position), plan_from_pb(entry.plan), entry.digest)


def _elapsed(seconds: float) -> float:
    """Run time as a server tells it; -1 before it has begun."""
    return seconds if seconds == -1.0 else check_duration(seconds, "a run time")


def _some(most: int, read: Callable[[Any], V], what: str) -> Callable[[Sequence[Any]], tuple[V, ...]]:
    """Reads a limited number of pieces."""

    def read_all(pieces: Sequence[Any]) -> tuple[V, ...]:
        check_at_most(len(pieces), f"a number of {what}:", most)
        return tuple(map(read, pieces))

    return read_all


CONVERTER = DataclassConverter(
    type_converters={
        Layout: (layout_to_pb, layout_from_pb),
        Position: (position_to_pb, position_from_pb),
        TermHistory: (term_history_to_pb, term_history_from_pb),
        RoundPlan: (plan_to_pb, plan_from_pb),
        RunConfig: (config_to_pb, config_from_pb),
        Shard: (shard_to_pb, lambda shard: Shard(shard.index, shard.count)),
        DataAssignment: (assignment_to_pb, assignment_from_pb),
        SelectionKind: (lambda kind: kind.selector.code, selection_from_pb),
        dict[bytes, InclusionEntry]: (lambda table: inclusion_to_pb(table) if table else None, inclusion_from_pb),
    },
    field_readers={
        **{
            name: partial(check_at_most, description=name)
            for name in ("term", "members", "base_round", "residual_lost_round")
        },
        **{name: partial(check_at_most, description=name) for name in ("generation", "generation_round")},
        **{
            name: partial(check_at_most, description="a number of values:")
            for name in ("filled", "resume_offset", "buffers")
        },
        (m.StopRun, "reason"): sanitize_text,
        "detail": sanitize_text,
        "text": sanitize_text,
        "error": sanitize_text,
        "pause_ms": sync_interval_from_pb,
        (m.Welcome, "elapsed_s"): _elapsed,
        (m.OpenRound, "elapsed_s"): _elapsed,
        "plans": _some(MAX_MISSED_ROUNDS, plan_from_pb, "missed rounds"),
        "data": _some(MAX_DATA_SETS, assignment_from_pb, "data sets"),
        "recent_rounds": _some(MAX_RECENT_ROUNDS, _committed, "committed rounds"),
    },
    message_types={HistoryEntry: pb.CommittedRound},
)
