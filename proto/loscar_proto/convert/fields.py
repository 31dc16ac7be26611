"""The parts of messages, to and from protobuf, with their limits."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from enum import IntEnum
from functools import partial
from typing import Any, TypeVar

from loscar_core.compression.dtypes import ValueType
from loscar_core.data.ranges import DataShare, Range
from loscar_core.errors import MalformedError
from loscar_core.protocol import messages as m
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.history import INCARNATION_BYTES, Included, Lineage, Position
from loscar_core.protocol.layout import MAX_DIMENSION, MAX_METADATA_ENTRIES, Layout, Segment, Shard
from loscar_core.protocol.round_plan import HistoryEntry, RoundKind, RoundPlan
from loscar_core.selection.permutation import MAX_DOMAIN
from loscar_core.selection.selectors import SelectionKind
from loscar_proto._generated import parameter_server_pb2 as pb
from loscar_proto.convert.reflection import MAX_ELAPSED_S, MAX_NUMBER, ByFields, at_most, time_of

_SELECTIONS = {kind.selector.code: kind for kind in SelectionKind}
MAX_PARTS_BYTES = 1 << 16
MAX_SEGMENTS = 1 << 16
MAX_DIMENSIONS = 64
MAX_NAME = 1000
MAX_SLOT = (1 << 31) - 1
MAX_SPANS = 1 << 14
MAX_RECENT = 256
MAX_MISSED = 2 * MAX_RECENT
MAX_DATA_SETS = 64
MAX_ENDS = 1 << 16
MAX_TEXT = 500

V = TypeVar("V")
M = TypeVar("M")


def selection_from_pb(number: int) -> SelectionKind:
    if number not in _SELECTIONS:
        raise MalformedError(f"unknown selection {number}")
    return _SELECTIONS[number]


def number_of(kind: IntEnum) -> Any:
    """The enum's number, for fields whose type in the stubs is another enum."""
    return int(kind)


def text_of(text: str) -> str:
    """One printable line; control characters become `?`."""
    return "".join(c if c.isprintable() else "?" for c in text[:MAX_TEXT])


# --- pieces -------------------------------------------------------------------------------------------------


def layout_to_pb(layout: Layout) -> pb.Layout:
    def segments(source: Iterable[Segment]) -> list[pb.Segment]:
        return [
            pb.Segment(name=s.name, shape=s.shape, dtype=s.dtype, unsaved=not s.saved, sketch=s.sketch) for s in source
        ]

    return pb.Layout(
        parameters=segments(layout.parameters),
        statistics=segments(layout.statistics),
        frozen=segments(layout.frozen),
        metadata=[pb.MetadataEntry(key=key, value=value) for key, value in layout.metadata],
    )


def layout_from_pb(message: pb.Layout) -> Layout:
    def segments(source: Iterable[pb.Segment]) -> tuple[Segment, ...]:
        return tuple(_segment(s) for s in source)

    count = len(message.parameters) + len(message.statistics) + len(message.frozen)
    at_most(count, "a number of tensors:", MAX_SEGMENTS)
    at_most(len(message.metadata), "a number of metadata entries:", MAX_METADATA_ENTRIES)
    metadata = tuple((text_of(entry.key), text_of(entry.value)) for entry in message.metadata)
    return Layout(segments(message.parameters), segments(message.statistics), segments(message.frozen), metadata)


def _segment(s: pb.Segment) -> Segment:
    # Sizes are multiplied out later: unbounded ones would take minutes.
    at_most(len(s.shape), "a number of a tensor's dimensions:", MAX_DIMENSIONS)
    at_most(max(len(s.name), len(s.dtype)), "the length of a tensor's name:", MAX_NAME)
    at_most(len(s.sketch), "the length of a tensor's sketch:", MAX_DIMENSIONS)
    shape = tuple(at_most(size, "a tensor's size", MAX_DIMENSION) for size in s.shape)
    return Segment(s.name, shape, s.dtype, not s.unsaved, tuple(s.sketch))


def position_to_pb(position: Position) -> pb.Position:
    return pb.Position(term=position.term, round=position.round)


def position_from_pb(message: pb.Position) -> Position:
    return Position(at_most(message.term, "term"), at_most(message.round, "round"))


def lineage_to_pb(lineage: Lineage) -> list[pb.Span]:
    return [pb.Span(term=e, first_round=r) for e, r in lineage.spans]


def lineage_from_pb(spans: Sequence[pb.Span]) -> Lineage:
    at_most(len(spans), "a number of terms:", MAX_SPANS)
    pairs = tuple((at_most(s.term, "term"), at_most(s.first_round, "round")) for s in spans)
    if pairs and min(pairs[0]) < 1:
        raise MalformedError(f"a lineage that begins with term {pairs[0][0]} and round {pairs[0][1]}")
    return Lineage(pairs)


def plan_to_pb(plan: RoundPlan, *, number: bool = True) -> pb.Plan:
    return pb.Plan(
        round=plan.round if number else 0,
        kind=number_of(plan.kind),
        selection=plan.selection.selector.code,
        count=plan.count,
        value_type=plan.value_type.value,
    )


def plan_from_pb(message: pb.Plan, round_: int | None = None) -> RoundPlan:
    try:
        kind, value_type = RoundKind(message.kind), ValueType(message.value_type)
    except ValueError as error:
        raise MalformedError(f"a round's plan: {error}") from None
    return RoundPlan(
        at_most(message.round, "round") if round_ is None else round_,
        kind,
        selection_from_pb(message.selection),
        at_most(message.count, "a number of coordinates:", MAX_DIMENSION),
        value_type,
    )


def inclusion_to_pb(table: dict[bytes, Included]) -> pb.InclusionTable:
    numbers = {parts: number for number, parts in enumerate(dict.fromkeys(e.parts for e in table.values()))}
    return pb.InclusionTable(
        incarnations=b"".join(table),
        rounds=[entry.round for entry in table.values()],
        mask_of=[numbers[entry.parts] for entry in table.values()] if len(numbers) > 1 else [],
        masks=[parts.to_bytes((parts.bit_length() + 7) // 8, "little") for parts in numbers],
        asides=[entry.aside for entry in table.values()] if any(entry.aside for entry in table.values()) else [],
    )


def inclusion_from_pb(message: pb.InclusionTable) -> dict[bytes, Included]:
    joined, rounds, size = message.incarnations, list(message.rounds), INCARNATION_BYTES
    mask_of, asides = (list(column) or [0] * len(rounds) for column in (message.mask_of, message.asides))
    if len(joined) != size * len(rounds) or {len(mask_of), len(asides)} != {len(rounds)}:
        raise MalformedError("the columns of the inclusion table differ in length")
    at_most(max([*rounds, *asides], default=0), "round")
    if max(map(len, message.masks), default=0) > MAX_PARTS_BYTES or max(mask_of, default=-1) >= len(message.masks):
        raise MalformedError("an entry of the inclusion table is malformed")
    masks = [int.from_bytes(mask, "little") for mask in message.masks]
    # Members of one round share an entry: the table is kept for as long as the run lasts.
    rows = list(zip(rounds, mask_of, asides, strict=True))
    entries = {row: Included(row[0], masks[row[1]], row[2]) for row in set(rows)}
    incarnations = (joined[at : at + size] for at in range(0, len(joined), size))
    table = {incarnation: entries[row] for incarnation, row in zip(incarnations, rows, strict=True)}
    if len(table) != len(rounds):
        raise MalformedError("a member is twice in the inclusion table")
    return table


def shard_to_pb(shard: Shard) -> pb.Shard | None:
    return None if shard.count == 1 else pb.Shard(index=shard.index, count=shard.count)


def config_to_pb(config: RunConfig) -> pb.RunConfig:
    message: pb.RunConfig = BY_FIELDS.to_pb(config)
    return message


def config_from_pb(message: pb.RunConfig) -> RunConfig:
    try:
        return BY_FIELDS.from_pb(RunConfig, message)
    except ValueError as error:
        raise MalformedError(f"the run's configuration: {error}") from None


def share_to_pb(share: DataShare) -> pb.DataShare:
    return pb.DataShare(
        name=share.name,
        length=share.length,
        seed=share.seed,
        units=share.units,
        below=share.below,
        trained=[number for numbers in share.trained for number in numbers],
        held=[number for numbers in share.held for number in numbers],
        wanted=share.wanted,
    )


def share_from_pb(message: pb.DataShare) -> DataShare:
    def ranges(numbers: Sequence[int]) -> tuple[Range, ...]:
        at_most(len(numbers), "a number of ranges' ends:", MAX_ENDS)
        found = tuple(zip(numbers[::2], numbers[1::2], strict=True))
        if not all(start < stop <= MAX_NUMBER for start, stop in found):
            raise MalformedError(f"the data set {message.name!r} has a range without numbers, or without an end")
        return found

    return DataShare(
        text_of(message.name),
        at_most(message.length, "a data set's length", MAX_DOMAIN),
        message.seed,
        message.units,
        at_most(message.below, "a data set's number"),
        ranges(message.trained),
        ranges(message.held),
        at_most(message.wanted, "a number of samples:"),
    )


def vector_to_pb(chunk: m.VectorChunk) -> pb.VectorChunk:
    """Without its values: see `loscar_proto.convert.zero_copy`."""
    return pb.VectorChunk(
        purpose=number_of(chunk.purpose), offset=chunk.offset, total=chunk.total, deflated=chunk.deflated
    )


def vector_from_pb(message: pb.VectorChunk) -> m.VectorChunk:
    return m.VectorChunk(
        purpose_from_pb(message.purpose), message.offset, message.total, message.values, message.deflated
    )


def purpose_from_pb(number: int) -> m.Purpose:
    try:
        return m.Purpose(number)
    except ValueError:
        raise MalformedError(f"unknown purpose {number}") from None


def pause_from_pb(ms: int) -> int:
    return at_most(ms, "a pause in ms:", int(1000 * MAX_ELAPSED_S))


def _committed(entry: pb.CommittedRound) -> HistoryEntry:
    return HistoryEntry(position_from_pb(entry.position), plan_from_pb(entry.plan), entry.digest)


def _elapsed(seconds: float) -> float:
    """Run time as a server tells it; -1 before it has begun."""
    return seconds if seconds == -1.0 else time_of(seconds, "a run time")


def _some(most: int, read: Callable[[Any], V], what: str) -> Callable[[Sequence[Any]], tuple[V, ...]]:
    """Reads a limited number of pieces."""

    def read_all(pieces: Sequence[Any]) -> tuple[V, ...]:
        at_most(len(pieces), f"a number of {what}:", most)
        return tuple(map(read, pieces))

    return read_all


BY_FIELDS = ByFields(
    types={
        Layout: (layout_to_pb, layout_from_pb),
        Position: (position_to_pb, position_from_pb),
        Lineage: (lineage_to_pb, lineage_from_pb),
        RoundPlan: (plan_to_pb, plan_from_pb),
        RunConfig: (config_to_pb, config_from_pb),
        Shard: (shard_to_pb, lambda shard: Shard(shard.index, shard.count)),
        DataShare: (share_to_pb, share_from_pb),
        SelectionKind: (lambda kind: kind.selector.code, selection_from_pb),
        dict[bytes, Included]: (lambda table: inclusion_to_pb(table) if table else None, inclusion_from_pb),
    },
    reads={
        **{name: partial(at_most, what=name) for name in ("term", "members", "base_round", "remainder_lost")},
        **{name: partial(at_most, what=name) for name in ("generation", "generation_round")},
        **{name: partial(at_most, what="a number of values:") for name in ("filled", "resume", "statistics")},
        "why": text_of,
        "detail": text_of,
        "text": text_of,
        "error": text_of,
        "pause_ms": pause_from_pb,
        (m.Welcome, "elapsed_s"): _elapsed,
        (m.OpenRound, "elapsed_s"): _elapsed,
        "plans": _some(MAX_MISSED, plan_from_pb, "missed rounds"),
        "data": _some(MAX_DATA_SETS, share_from_pb, "data sets"),
        "recent": _some(MAX_RECENT, _committed, "committed rounds"),
    },
    messages={HistoryEntry: pb.CommittedRound},
)
