"""Converts the field types of protocol messages to and from protobuf, and enforces their size limits."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, TypeVar, cast

from loscar_core.compression.codecs import Payload
from loscar_core.compression.dtypes import WireDtype
from loscar_core.errors import MalformedMessageError
from loscar_core.protocol import messages as m
from loscar_core.protocol.blocks import Block
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.model_layout import MAX_METADATA_ENTRIES, MAX_NUM_PARAMETERS, Layout, TensorSpec
from loscar_core.protocol.position import Position
from loscar_core.protocol.round_plan import HistoryEntry, RoundKind, RoundPlan
from loscar_core.protocol.timeline import MAX_TIMELINE_BYTES, SPAN_BYTES
from loscar_core.selection.selectors import SelectionKind
from loscar_core.split_work.micro_batches import ScriptSetting
from loscar_core.split_work.ranges import Range
from loscar_proto._generated import parameter_server_pb2 as pb
from loscar_proto.convert.reflection import (
    MAX_COUNTER,
    MAX_ELAPSED_S,
    DataclassConverter,
    check_at_most,
    check_duration,
)

_SELECTIONS_BY_CODE = {kind.code: kind for kind in SelectionKind}
MAX_TENSORS = 1 << 16
MAX_TENSOR_NDIM = 64
MAX_NAME_LENGTH = 1000
MAX_SLOT = (1 << 31) - 1
MAX_RECENT_ROUNDS = 256
MAX_STALE_BLOCKS = 4096
MAX_RANGE_ENDPOINTS = 1 << 16
MAX_TEXT_LENGTH = 500

V = TypeVar("V")


def selection_from_pb(number: int) -> SelectionKind:
    if number not in _SELECTIONS_BY_CODE:
        raise MalformedMessageError(f"unknown selection {number}")
    return _SELECTIONS_BY_CODE[number]


def sanitize_text(text: str, max_length: int = MAX_TEXT_LENGTH) -> str:
    """Truncate untrusted text to `max_length` characters and replace unprintable ones, such as newlines, with `?`."""
    return "".join(char if char.isprintable() else "?" for char in text[:max_length])


def layout_to_pb(layout: Layout) -> pb.Layout:
    def convert_specs(specs: Iterable[TensorSpec]) -> list[pb.TensorSpec]:
        return [
            pb.TensorSpec(
                name=spec.name,
                shape=spec.shape,
                dtype=spec.dtype,
                non_persistent=not spec.persistent,
                fingerprint=spec.fingerprint,
                aliases=spec.aliases,
            )
            for spec in specs
        ]

    return pb.Layout(
        parameters=convert_specs(layout.parameters),
        buffers=convert_specs(layout.buffers),
        frozen=convert_specs(layout.frozen),
        metadata=[pb.MetadataEntry(key=key, value=value) for key, value in layout.metadata],
        non_persistent=convert_specs(layout.non_persistent),
        has_unsaved_state=layout.has_unsaved_state,
    )


def layout_from_pb(message: pb.Layout) -> Layout:
    groups = (message.parameters, message.buffers, message.frozen, message.non_persistent)
    check_at_most(sum(map(len, groups)), "number of tensors", MAX_TENSORS)
    check_at_most(sum(len(spec.aliases) for group in groups for spec in group), "number of aliases", MAX_TENSORS)
    check_at_most(len(message.metadata), "number of metadata entries", MAX_METADATA_ENTRIES)
    metadata = tuple((sanitize_text(entry.key), sanitize_text(entry.value)) for entry in message.metadata)
    parameters, buffers, frozen, non_persistent = (tuple(map(_tensor_spec_from_pb, group)) for group in groups)
    return Layout(parameters, buffers, frozen, metadata, non_persistent, message.has_unsaved_state)


def _tensor_spec_from_pb(spec: pb.TensorSpec) -> TensorSpec:
    # The dimensions are multiplied later, which could take minutes if they were unbounded.
    check_at_most(len(spec.shape), "number of tensor dimensions", MAX_TENSOR_NDIM)
    check_at_most(max(map(len, (spec.name, spec.dtype, *spec.aliases))), "length of a tensor name", MAX_NAME_LENGTH)
    check_at_most(len(spec.fingerprint), "length of a tensor fingerprint", MAX_TENSOR_NDIM)
    shape = tuple(check_at_most(size, "tensor dimension", MAX_NUM_PARAMETERS) for size in spec.shape)
    return TensorSpec(
        spec.name, shape, spec.dtype, not spec.non_persistent, tuple(spec.fingerprint), tuple(spec.aliases)
    )


def plan_to_pb(plan: RoundPlan) -> pb.Plan:
    return pb.Plan(
        round=plan.round,
        kind=cast(Any, int(plan.kind)),
        selection=plan.selection.code,
        count=plan.count,
        wire_dtype=plan.wire_dtype.value,
        has_large_buckets=plan.has_large_buckets,
        top_k=plan.top_k,
        upload_dtype=plan.upload_dtype and plan.upload_dtype.value,
    )


def plan_from_pb(message: pb.Plan, round_: int | None = None) -> RoundPlan:
    try:
        kind = RoundKind(message.kind)
        wire_dtype = WireDtype(message.wire_dtype)
        upload_dtype = WireDtype(message.upload_dtype) if message.upload_dtype else None
    except ValueError as error:
        raise MalformedMessageError(f"invalid round plan: {error}") from None
    return RoundPlan(
        check_at_most(message.round, "round") if round_ is None else round_,
        kind,
        selection_from_pb(message.selection),
        check_at_most(message.count, "number of coordinates", MAX_NUM_PARAMETERS),
        wire_dtype,
        message.has_large_buckets,
        check_at_most(message.top_k, "number of top-k values", message.count),
        upload_dtype,
    )


def config_from_pb(message: pb.RunConfig) -> RunConfig:
    try:
        return CONVERTER.from_pb(RunConfig, message)
    except ValueError as error:
        raise MalformedMessageError(f"invalid run configuration: {error}") from None


def ranges_to_pb(ranges: Sequence[Range]) -> list[int]:
    return [number for numbers in ranges for number in numbers]


def ranges_from_pb(numbers: Sequence[int]) -> tuple[Range, ...]:
    check_at_most(len(numbers), "number of range endpoints", MAX_RANGE_ENDPOINTS)
    pairs = tuple(zip(numbers[::2], numbers[1::2], strict=True))
    for start, stop in pairs:
        if not start < stop <= MAX_COUNTER:
            raise MalformedMessageError(f"invalid range [{start}, {stop})")
    return pairs


def sync_interval_from_pb(ms: int) -> int:
    return check_at_most(ms, "sync interval in ms", int(1000 * MAX_ELAPSED_S))


def _check_elapsed(seconds: float) -> float:
    """Validate a run time reported by the server, where -1 means that the run has not started."""
    return seconds if seconds == -1.0 else check_duration(seconds, "run time")


def _check_timeline(timeline: bytes) -> bytes:
    check_at_most(len(timeline), "number of bytes in a timeline", MAX_TIMELINE_BYTES)
    check_at_most(len(timeline) % SPAN_BYTES, "number of bytes after a timeline's last span", 0)
    return timeline


def _read_list(max_items: int, read: Callable[[Any], V], description: str, items: Sequence[Any]) -> tuple[V, ...]:
    """Convert a repeated field with `read`, and reject more than `max_items` items."""
    check_at_most(len(items), f"number of {description}", max_items)
    return tuple(map(read, items))


MIN_WORK_AMOUNT = 1e-6
"""A smaller amount of work, like one that is not finite, counts as unknown."""

CONVERTER: DataclassConverter = DataclassConverter(
    type_converters={
        Layout: (layout_to_pb, layout_from_pb),
        Payload: (bytes, bytes),
        RoundPlan: (plan_to_pb, plan_from_pb),
        RunConfig: (lambda config: CONVERTER.to_pb(config), config_from_pb),
        tuple[Range, ...]: (ranges_to_pb, ranges_from_pb),
        SelectionKind: (lambda kind: kind.code, selection_from_pb),
    },
    field_readers={
        **{name: partial(check_at_most, description=name) for name in ("term", "members", "num_contributions")},
        (Position, "round"): partial(check_at_most, description="round"),
        (m.Hello, "steps"): partial(check_at_most, description="step count"),
        (m.SnapshotHeader, "steps"): partial(check_at_most, description="step count"),
        (m.CatchUp, "steps"): partial(check_at_most, description="step count"),
        (m.StopRun, "reason"): sanitize_text,
        "detail": sanitize_text,
        (ScriptSetting, "name"): sanitize_text,
        (ScriptSetting, "value"): sanitize_text,
        "device": sanitize_text,
        "script": sanitize_text,
        "timeline": _check_timeline,
        "amount": lambda amount: amount if MIN_WORK_AMOUNT <= amount <= MAX_COUNTER else 0.0,
        "text": sanitize_text,
        "upload_rate": partial(max, 1.0),
        "download_rate": partial(max, 1.0),
        "pause_ms": sync_interval_from_pb,
        (m.Welcome, "elapsed_s"): _check_elapsed,
        (m.OpenRound, "elapsed_s"): _check_elapsed,
        "stale": partial(_read_list, MAX_STALE_BLOCKS, lambda block: Block(block.start, block.stop), "stale blocks"),
        "recent_rounds": partial(
            _read_list, MAX_RECENT_ROUNDS, lambda entry: CONVERTER.from_pb(HistoryEntry, entry), "committed rounds"
        ),
    },
    message_types={HistoryEntry: pb.CommittedRound},
)
