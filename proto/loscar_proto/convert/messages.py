"""Encodes and decodes the messages of the `Train` stream.

Decoding is strict: an unknown enum value, an ID of the wrong length or a missing body raises `MalformedMessageError`,
so the state machines never see such a message. Protobuf copies a `bytes` field on every access, so each is read only
once.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, TypeVar

from google.protobuf.message import DecodeError

from loscar_core.compression.dtypes import WireDtype
from loscar_core.errors import LoscarError, MalformedMessageError, ProtocolError, VersionMismatchError
from loscar_core.protocol import messages as m
from loscar_core.protocol.config import PROTOCOL_VERSION
from loscar_proto._generated import parameter_server_pb2 as pb
from loscar_proto.convert.fields import (
    CONVERTER,
    MAX_SLOT,
    plan_from_pb,
    plan_to_pb,
    sync_interval_from_pb,
)
from loscar_proto.convert.reflection import check_at_most

M = TypeVar("M")


# --- worker to server ---------------------------------------------------------------------------------------


def encode_worker_message(message: m.WorkerMessage) -> bytes:
    """Serialize a worker's message as a `WorkerMessage`."""
    match message:
        case m.Contribution():
            contribution = pb.Contribution(
                number=message.number,
                round=message.round,
                bucket=message.bucket,
                values=bytes(message.values),
                checksum=message.checksum,
                local_steps=message.local_steps,
                overlap_steps=message.overlap_steps,
                total_steps=message.total_steps,
                update_steps=message.update_steps,
                samples_per_step=message.samples_per_step,
                run_steps=message.run_steps,
                missed_steps=message.missed_steps,
                loss=message.loss,
                num_edits=message.num_edits,
                has_unknown_momentum=message.has_unknown_momentum,
                first_loss=message.first_loss,
                is_leaving=message.is_leaving,
                has_averaged_momentum=message.has_averaged_momentum,
                is_quarantined=message.is_quarantined,
                wire_dtype=message.wire_dtype and message.wire_dtype.value,
                num_turns=message.num_turns,
            )
            return pb.WorkerMessage(contribution=contribution).SerializeToString()
        case _:
            return _encode_by_reflection(pb.WorkerMessage, message)


def decode_worker_message(data: bytes) -> m.WorkerMessage:
    """Parse a serialized `WorkerMessage`.

    Raises:
        MalformedMessageError: The message is invalid.
        VersionMismatchError: The message is a `Hello` of another protocol version.
    """
    try:
        return _decode_body(pb.WorkerMessage.FromString(data), _WORKER_DECODERS)
    except _DECODING_ERRORS as error:
        raise _to_protocol_error(error) from None


def _contribution_from_pb(message: pb.Contribution) -> m.Contribution:
    return m.Contribution(
        message.number,
        message.round,
        message.bucket,
        message.values,
        message.checksum,
        message.local_steps,
        message.overlap_steps,
        message.total_steps,
        check_at_most(message.update_steps, "number of steps in an update"),
        check_at_most(message.samples_per_step, "number of samples per step"),
        check_at_most(message.run_steps, "step count"),
        check_at_most(message.missed_steps, "number of missed steps"),
        message.loss if message.HasField("loss") else None,
        message.num_edits,
        message.has_unknown_momentum,
        message.first_loss if message.HasField("first_loss") else None,
        message.is_leaving,
        message.has_averaged_momentum,
        message.is_quarantined,
        WireDtype(message.wire_dtype) if message.wire_dtype else None,
        message.num_turns,
    )


def _hello_from_pb(message: pb.Hello) -> m.Hello:
    if message.protocol_version != PROTOCOL_VERSION:
        # Check the version first, because other fields may have a different meaning in another version.
        raise VersionMismatchError(
            f"the worker speaks protocol {message.protocol_version}, this server {PROTOCOL_VERSION}"
        )
    return CONVERTER.from_pb(m.Hello, message)


# --- server to worker ---------------------------------------------------------------------------------------


def encode_server_message(message: m.ServerMessage) -> bytes:
    """Serialize a server's message as a `ServerMessage`."""
    match message:
        case m.AggregateChunk():
            chunk = pb.AggregateChunk(
                round=message.round,
                bucket=message.bucket,
                values=bytes(message.values),
                included=message.included,
            )
            return pb.ServerMessage(aggregate_chunk=chunk).SerializeToString()
        case m.Commit():
            commit = pb.Commit(
                round=message.round,
                members=message.members,
                digest=message.digest,
                plan=plan_to_pb(message.plan),
                elapsed_ms=message.elapsed_ms,
                pause_ms=message.pause_ms,
                sync_round=message.sync_round,
                steps=message.steps,
                wants_gradients=message.wants_gradients,
            )
            commit.plan.round = 0  # The receiver knows that it is the next round.
            return pb.ServerMessage(commit=commit).SerializeToString()
        case _:
            return _encode_by_reflection(pb.ServerMessage, message)


def decode_server_messages(data: bytes) -> list[m.ServerMessage]:
    """Parse a serialized `ServerMessage` and those batched with it. Raises `MalformedMessageError` if invalid."""
    try:
        first = pb.ServerMessage.FromString(data)
        if any(other.batched for other in first.batched):
            raise MalformedMessageError("batched messages must not be nested")
        return [_decode_body(message, _SERVER_DECODERS) for message in (first, *first.batched)]
    except _DECODING_ERRORS as error:
        raise _to_protocol_error(error) from None


def batch_server_messages(first: bytes, others: Sequence[bytes]) -> bytes:
    """Append the serialized messages `others` to the `batched` field of the serialized message `first`."""
    # Protobuf merges concatenated messages, so `first`, which may be large, need not be parsed.
    return first + pb.ServerMessage(batched=map(pb.ServerMessage.FromString, others)).SerializeToString()


def _welcome_from_pb(message: pb.Welcome) -> m.Welcome:
    if not (message.heartbeat_s > 0 and message.lease_s > 0):
        raise MalformedMessageError(
            f"heartbeat_s and lease_s must be positive, got {message.heartbeat_s:g} and {message.lease_s:g}"
        )
    if message.term < 1:
        raise MalformedMessageError("the server's term must be at least 1, got 0")
    check_at_most(message.slot, "slot", MAX_SLOT)
    return CONVERTER.from_pb(m.Welcome, message)


def _aggregate_chunk_from_pb(message: pb.AggregateChunk) -> m.AggregateChunk:
    return m.AggregateChunk(message.round, message.bucket, message.values, message.included)


def _commit_from_pb(message: pb.Commit) -> m.Commit:
    return m.Commit(
        check_at_most(message.round, "round"),
        check_at_most(message.members, "number of members"),
        message.digest,
        plan_from_pb(message.plan, message.round + 1),
        check_at_most(message.elapsed_ms, "run time in ms"),
        sync_interval_from_pb(message.pause_ms),
        check_at_most(message.sync_round, "round"),
        check_at_most(message.steps, "step count"),
        message.wants_gradients,
    )


# --- both ways ----------------------------------------------------------------------------------------------


_ENVELOPES: tuple[Any, ...] = pb.WorkerMessage, pb.ServerMessage
_BODY_FIELDS = {
    envelope: {field.message_type.name: field.name for field in envelope.DESCRIPTOR.oneofs_by_name["body"].fields}
    for envelope in _ENVELOPES
}
"""For each envelope, the field name of each message type in its `body` oneof."""


def _encode_by_reflection(envelope_type: Any, message: Any) -> bytes:
    """Convert a dataclass with `CONVERTER`, and serialize it as the body of a `WorkerMessage` or `ServerMessage`."""
    body = _BODY_FIELDS[envelope_type][type(message).__name__]
    encoded: bytes = envelope_type(**{body: CONVERTER.to_pb(message)}).SerializeToString()
    return encoded


def _make_decoders(envelope_type: Any, **overrides: Callable[[Any], Any]) -> dict[str, Callable[[Any], Any]]:
    """Return a decoder for each field in the `body` oneof of `WorkerMessage` or `ServerMessage`.

    Fields that are not in `overrides` are converted to the dataclass of the same name.
    """
    reflective = {
        body: partial(CONVERTER.from_pb, getattr(m, name)) for name, body in _BODY_FIELDS[envelope_type].items()
    }
    return reflective | overrides


_WORKER_DECODERS: dict[str, Callable[[Any], m.WorkerMessage]] = _make_decoders(
    pb.WorkerMessage, contribution=_contribution_from_pb, hello=_hello_from_pb
)
_SERVER_DECODERS: dict[str, Callable[[Any], m.ServerMessage]] = _make_decoders(
    pb.ServerMessage,
    aggregate_chunk=_aggregate_chunk_from_pb,
    commit=_commit_from_pb,
    welcome=_welcome_from_pb,
)


_DECODING_ERRORS = DecodeError, LoscarError, ValueError, OverflowError


def _to_protocol_error(error: Exception) -> ProtocolError:
    if isinstance(error, ProtocolError):
        return error
    problem = "not a protocol message" if isinstance(error, DecodeError) else "malformed message"
    return MalformedMessageError(f"{problem}: {error}")


def _decode_body(message: Any, decoders: dict[str, Callable[[Any], M]]) -> M:
    body = message.WhichOneof("body")
    if body is None:
        raise MalformedMessageError("the message has no body")
    return decoders[body](getattr(message, body))
