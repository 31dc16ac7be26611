"""Protobuf messages to the core's dataclasses and back.

Decoding is strict: an unknown enum value, an id of the wrong length or a missing body raises MalformedMessageError, so the
state machines never see it. Each access of a `bytes` field copies it, so every one is read exactly once.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, TypeVar, cast

from google.protobuf.message import DecodeError

from loscar_core.compression.dtypes import Payload
from loscar_core.errors import LoscarError, MalformedMessageError, ProtocolError, VersionMismatchError
from loscar_core.protocol import messages as m
from loscar_core.protocol.config import PROTOCOL_VERSION
from loscar_proto._generated import parameter_server_pb2 as pb
from loscar_proto.convert.fields import (
    CONVERTER,
    MAX_SLOT,
    inclusion_from_pb,
    inclusion_to_pb,
    plan_from_pb,
    plan_to_pb,
    snapshot_chunk_from_pb,
    snapshot_chunk_to_pb,
    sync_interval_from_pb,
)
from loscar_proto.convert.reflection import check_at_most
from loscar_proto.convert.zero_copy import append_repeated_field, encode_with_values, split_values

M = TypeVar("M")


# --- worker to server ---------------------------------------------------------------------------------------


def encode_worker_message(message: m.WorkerMessage) -> bytes:
    """The bytes of one message of a worker."""
    match message:
        case m.Contribution():
            contribution = pb.Contribution(
                term=message.term,
                round=message.round,
                bucket=message.bucket,
                offset=message.offset,
                checksum=message.checksum,
                local_steps=message.local_steps,
                overlap_steps=message.overlap_steps,
                indices=message.indices,
                base=message.base,
                total=message.total,
                total_steps=message.total_steps,
                update_steps=message.update_steps,
            )
            return _bulk(pb.WorkerMessage, "contribution", contribution, message.values)
        case m.SnapshotChunk():
            return _bulk(pb.WorkerMessage, "snapshot_chunk", snapshot_chunk_to_pb(message), message.values)
        case _:
            return _by_fields(pb.WorkerMessage, message)


def decode_worker_message(data: bytes) -> m.WorkerMessage:
    """A worker's message from its bytes. Raises MalformedMessageError, or VersionMismatchError for another version's hello."""
    return _decode(pb.WorkerMessage, data, _FROM_WORKER, _WORKER_VALUES)[0]


def _contribution(c: pb.Contribution) -> m.Contribution:
    return m.Contribution(
        c.term,
        c.round,
        c.bucket,
        c.offset,
        c.values,
        c.checksum,
        c.local_steps,
        c.overlap_steps,
        c.indices,
        c.base,
        c.total,
        c.total_steps,
        c.update_steps,
    )


def _hello(h: pb.Hello) -> m.Hello:
    if h.protocol_version != PROTOCOL_VERSION:
        # Before anything else is read: other fields may have another meaning.
        raise VersionMismatchError(f"the worker speaks protocol {h.protocol_version}, this server {PROTOCOL_VERSION}")
    return CONVERTER.from_pb(m.Hello, h)


# --- server to worker ---------------------------------------------------------------------------------------


def encode_server_message(message: m.ServerMessage) -> bytes:
    """The bytes of one message of the server; encoded once for all members."""
    match message:
        case m.AggregateChunk():
            answer = pb.AggregateChunk(
                round=message.round,
                bucket=message.bucket,
                offset=message.offset,
                included=message.included,
                indices=message.indices,
                base=message.base,
                total=message.total,
            )
            return _bulk(pb.ServerMessage, "aggregate_chunk", answer, message.values)
        case m.SnapshotChunk():
            return _bulk(pb.ServerMessage, "snapshot_chunk", snapshot_chunk_to_pb(message), message.values)
        case m.Commit():
            commit = pb.Commit(
                round=message.round,
                members=message.members,
                digest=message.digest,
                plan=plan_to_pb(message.plan, include_round=False),
                elapsed_ms=message.elapsed_ms,
                pause_ms=message.pause_ms,
                async_applied=inclusion_to_pb(message.async_applied) if message.async_applied else None,
            )
            return pb.ServerMessage(commit=commit).SerializeToString()
        case _:
            return _by_fields(pb.ServerMessage, message)


def decode_server_message(data: bytes) -> m.ServerMessage:
    """The server's message from its bytes. Raises MalformedMessageError, also for several."""
    first, *others = decode_server_messages(data)
    if others:
        raise MalformedMessageError(f"{1 + len(others)} messages where one was expected")
    return first


def decode_server_messages(data: bytes) -> list[m.ServerMessage]:
    """The server's message from its bytes, and those that are joined to it. Raises MalformedMessageError."""
    return _decode(pb.ServerMessage, data, _FROM_SERVER, _SERVER_VALUES, _MORE)


def batch_server_messages(first: bytes, others: Sequence[bytes]) -> bytes:
    """Join several encoded messages into one."""
    return append_repeated_field(first, _MORE, others)


def _welcome(w: pb.Welcome) -> m.Welcome:
    if not (w.heartbeat_s > 0 and w.lease_s > 0):
        raise MalformedMessageError(f"heartbeats every {w.heartbeat_s:g} s for a lease of {w.lease_s:g} s")
    if w.term < 1:
        raise MalformedMessageError("a server in term 0")
    check_at_most(w.slot, "slot", MAX_SLOT)
    return CONVERTER.from_pb(m.Welcome, w)


def _answer(a: pb.AggregateChunk) -> m.AggregateChunk:
    return m.AggregateChunk(a.round, a.bucket, a.offset, a.values, a.included, a.indices, a.base, a.total)


def _commit(c: pb.Commit) -> m.Commit:
    return m.Commit(
        check_at_most(c.round, "round"),
        check_at_most(c.members, "a number of members:"),
        c.digest,
        plan_from_pb(c.plan, c.round + 1),
        check_at_most(c.elapsed_ms, "a run time in ms:"),
        sync_interval_from_pb(c.pause_ms),
        inclusion_from_pb(c.async_applied) if c.HasField("async_applied") else {},
    )


# --- both ways ----------------------------------------------------------------------------------------------


def _bodies(kind: Any) -> dict[str, str]:
    """The names of a message's bodies, by those of their dataclasses."""
    return {field.message_type.name: field.name for field in kind.DESCRIPTOR.oneofs_by_name["body"].fields}


_BODIES = {kind: _bodies(kind) for kind in (pb.WorkerMessage, pb.ServerMessage)}


def _by_fields(kind: Any, message: Any) -> bytes:
    """The bytes of a message whose body is mapped by its fields."""
    body = _BODIES[kind][type(message).__name__]
    encoded: bytes = kind(**{body: CONVERTER.to_pb(message)}).SerializeToString()
    return encoded


def _table(kind: Any, **written_out: Callable[[Any], Any]) -> dict[str, Callable[[Any], Any]]:
    """How the bodies of a message are read: by their fields, or as it is written out here."""
    by_fields = {body: partial(CONVERTER.from_pb, getattr(m, name)) for name, body in _BODIES[kind].items()}
    return by_fields | written_out


_FROM_WORKER: dict[str, Callable[[Any], m.WorkerMessage]] = _table(
    pb.WorkerMessage, contribution=_contribution, snapshot_chunk=snapshot_chunk_from_pb, hello=_hello
)
_FROM_SERVER: dict[str, Callable[[Any], m.ServerMessage]] = _table(
    pb.ServerMessage, aggregate_chunk=_answer, commit=_commit, snapshot_chunk=snapshot_chunk_from_pb, welcome=_welcome
)


def _numbers(kind: Any, *bodies: str) -> dict[int, int]:
    """For bodies with values: the field number of each, and that of its values."""
    fields = [kind.DESCRIPTOR.fields_by_name[body] for body in bodies]
    return {field.number: field.message_type.fields_by_name["values"].number for field in fields}


_WORKER_VALUES = _numbers(pb.WorkerMessage, "contribution", "snapshot_chunk")
_SERVER_VALUES = _numbers(pb.ServerMessage, "aggregate_chunk", "snapshot_chunk")
_MORE: int = pb.ServerMessage.DESCRIPTOR.fields_by_name["batched"].number


def _bulk(kind: Any, body: str, message: Any, values: Payload) -> bytes:
    """A message with values, without protobuf's copies of them."""
    field = kind.DESCRIPTOR.fields_by_name[body]
    return encode_with_values(message, field.number, field.message_type.fields_by_name["values"].number, values)


def _decode(
    kind: Any,
    data: bytes,
    table: dict[str, Callable[[Any], M]],
    values_numbers: dict[int, int],
    more: int | None = None,
) -> list[M]:
    """A message, and those in its field `more`."""
    try:
        found = split_values(data, values_numbers, more)
        if found is not None:
            rest, values = found
            message = kind.FromString(rest)
            decoded: Any = _body(message, table)
            if not decoded.values:  # else the field came twice: protobuf takes the last one
                return [cast(M, replace(decoded, values=values)), *_others(message, table, more)]
        message = kind.FromString(data)
        return [_body(message, table), *_others(message, table, more)]
    except DecodeError as error:
        raise MalformedMessageError(f"not a protocol message: {error}") from None
    except ProtocolError:
        raise
    except (LoscarError, ValueError, OverflowError) as error:
        raise MalformedMessageError(f"a malformed message: {error}") from None


def _others(message: Any, table: dict[str, Callable[[Any], M]], more: int | None) -> list[M]:
    if more is None or not message.batched:
        return []
    if any(other.batched for other in message.batched):
        raise MalformedMessageError("messages within a message within a message")
    return [_body(other, table) for other in message.batched]


def _body(message: Any, table: dict[str, Callable[[Any], M]]) -> M:
    body = message.WhichOneof("body")
    if body is None:
        raise MalformedMessageError("a message without a body")
    return table[body](getattr(message, body))
