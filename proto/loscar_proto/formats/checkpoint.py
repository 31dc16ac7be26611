"""Saved states: named arrays, of which `state` is a protobuf message and the others are what is large.

Servers write them to their checkpoints, and sessions hand them to the training loop. Only what is large and what does
not make sense is checked here; checksums are the file's.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, TypeVar

import numpy as np
from google.protobuf.message import DecodeError, Message
from numpy.typing import NDArray

from loscar_core.errors import MalformedMessageError
from loscar_core.protocol.checkpoint import SavedState
from loscar_core.protocol.messages import Contribution, SnapshotHeader
from loscar_core.protocol.replica import Floats, Replica
from loscar_core.protocol.sizes import Sizes
from loscar_core.worker.checkpoint import SavedWorker
from loscar_core.worker.contribution_log import ContributionLog, ContributionRecord, UnconfirmedSum
from loscar_core.worker.round import make_worker_round
from loscar_proto._generated import parameter_server_pb2 as pb
from loscar_proto.convert.fields import (
    CONVERTER,
    assignment_from_pb,
    assignment_to_pb,
    layout_from_pb,
    layout_to_pb,
    plan_from_pb,
    plan_to_pb,
)
from loscar_proto.convert.messages import decode_worker_message, encode_worker_message
from loscar_proto.convert.reflection import check_at_most, check_duration

FORMAT_VERSION = 2
"""Grows with every change after which saved states mean something else."""

MAX_SAVED_HISTORY_ROUNDS = 64
"""Committed rounds that a saved state remembers."""

NamedArrays = Mapping[str, NDArray[Any]]
M = TypeVar("M", bound=Message)


def encode_server_state(saved: SavedState) -> dict[str, NDArray[Any]]:
    """A server's state: `state` (uint8), `vector`, `statistics` and perhaps `residual`, the remainder; float32, not
    copied."""
    arrays: dict[str, NDArray[Any]] = {"vector": saved.replica.vector, "statistics": saved.replica.buffers}
    if saved.residual is not None:
        arrays["residual"] = saved.residual
    return arrays | {"state": _bytes(_state_to_pb(saved).SerializeToString())}


def decode_server_state(arrays: NamedArrays) -> SavedState:
    """The state, which keeps the arrays. Raises MalformedMessageError when it makes no sense, or is of another format."""
    remainder = _floats(arrays, "residual") if "residual" in arrays else None
    return _state_from_pb(_message(pb.SavedState, arrays), arrays, remainder)


def encode_worker_state(saved: SavedWorker) -> dict[str, NDArray[Any]]:
    """A worker's state, all copied: `state` (uint8), the anchor's `vector` and `statistics` (float32), the messages of
    each contribution that may still matter (`messages_0`, …; uint8) and sums of forgotten ones (`early_TERM`; float32).
    """
    ledger, replica = saved.contribution_log, saved.state.replica
    arrays: dict[str, NDArray[Any]] = {"vector": replica.vector.copy(), "statistics": replica.buffers.copy()}
    records = []
    for number, record in enumerate(ledger.all_records()):
        messages = [encode_worker_message(m) for m in record.messages]
        arrays[f"messages_{number}"] = _bytes(*messages)
        records.append(
            pb.SavedContribution(
                plan=plan_to_pb(record.plan),
                message_sizes=[len(message) for message in messages],
                subtracted_mask=_mask(record.subtracted_mask),
                decided=record.decided,
                sent_all_progress=record.sent_all_progress,
                terms=sorted(record.terms),
                outcomes={term: _mask(parts) for term, parts in record.outcomes.items()},
                async_applied=record.async_applied,
            )
        )
    for term, early in ledger.unconfirmed_sums.items():
        arrays[f"early_{term}"] = early.values.copy()
    message = pb.SavedWorker(
        format=FORMAT_VERSION,
        run=_state_to_pb(saved.state),
        name=saved.name,
        secret=saved.secret,
        slot=saved.slot,
        contributions=records,
        sent=ledger.sent,
        included=ledger.included,
        deferred=ledger.deferred,
        unconfirmed_sums=[
            pb.SavedUnconfirmedSum(term=t, term_start_s=e.term_start_s, first_round=e.first_round, count=e.count)
            for t, e in ledger.unconfirmed_sums.items()
        ],
        term_start_s=saved.term_start_s,
        bytes_up=saved.bytes_up,
        bytes_down=saved.bytes_down,
    )
    return arrays | {"state": _bytes(message.SerializeToString(deterministic=True))}


def decode_worker_state(arrays: NamedArrays, sizes: Sizes = Sizes()) -> SavedWorker:
    """The worker's state; it shares nothing with the arrays.

    Args:
        sizes: those of the engine that had it.

    Raises:
        ProtocolError, ConfigError: it makes no sense, or is of another format.
    """
    message = _message(pb.SavedWorker, arrays)
    copies = {name: array.copy() for name, array in arrays.items() if not name.startswith("messages_")}
    state = _state_from_pb(message.run, copies, None)
    ledger = ContributionLog(sent=message.sent, included=message.included, deferred=message.deferred)
    for number, contribution in enumerate(message.contributions):
        record = _record(contribution, _array(arrays, f"messages_{number}", np.uint8).tobytes(), state, sizes)
        if record.plan.round in ledger.records:  # superseded ones come first
            ledger.superseded.append(ledger.records[record.plan.round])
        ledger.records[record.plan.round] = record
    for e in message.unconfirmed_sums:
        began_s, values = check_duration(e.term_start_s, "a run time"), _floats(copies, f"early_{e.term}")
        ledger.unconfirmed_sums[e.term] = UnconfirmedSum(
            began_s, check_at_most(e.first_round, "round"), values, e.count
        )
    return SavedWorker(
        state,
        message.name,
        message.secret,
        message.slot,
        ledger,
        check_duration(message.term_start_s, "a run time"),
        message.bytes_up,
        message.bytes_down,
    )


def _state_to_pb(saved: SavedState) -> pb.SavedState:
    return pb.SavedState(
        format=FORMAT_VERSION,
        run_id=saved.run_id,
        term=saved.term,
        layout=layout_to_pb(saved.layout),
        state=CONVERTER.to_pb(saved.replica.snapshot_header(saved.config, saved.elapsed_s, MAX_SAVED_HISTORY_ROUNDS)),
        residual_lost_round=saved.residual_lost_round,
        data=map(assignment_to_pb, saved.data),
        lost_progress=saved.lost_progress,
        pending_stop_reason=saved.pending_stop_reason,
    )


def _state_from_pb(message: pb.SavedState, arrays: NamedArrays, remainder: Floats | None) -> SavedState:
    offer = CONVERTER.from_pb(SnapshotHeader, message.state)
    replica = Replica.from_snapshot(offer, _floats(arrays, "vector"), _floats(arrays, "statistics"))
    return SavedState(
        run_id=message.run_id,
        term=check_at_most(message.term, "term"),
        config=offer.config,
        layout=layout_from_pb(message.layout),
        replica=replica,
        residual=remainder,
        elapsed_s=offer.elapsed_s,
        residual_lost_round=check_at_most(message.residual_lost_round, "round"),
        data=tuple(map(assignment_from_pb, message.data)),
        pending_stop_reason=message.pending_stop_reason,
        lost_progress=dict(message.lost_progress),
    )


def _record(saved: pb.SavedContribution, data: bytes, state: SavedState, sizes: Sizes) -> ContributionRecord:
    """A contribution, whose values and coordinates are read from what was sent."""
    messages, start = [], 0
    for size in saved.message_sizes:
        message = decode_worker_message(data[start : start + size])
        if not isinstance(message, Contribution):
            raise MalformedMessageError("a saved contribution with a message of another kind")
        messages.append(message)
        start += size
    replica = state.replica
    dimension, statistics = replica.vector.size, replica.buffers.size
    round_ = make_worker_round(plan_from_pb(saved.plan), state.config.seed, dimension, statistics, sizes)
    record = round_.restore_record(messages)
    record.subtracted_mask = int.from_bytes(saved.subtracted_mask, "little")
    record.decided, record.sent_all_progress, record.terms = saved.decided, saved.sent_all_progress, set(saved.terms)
    record.async_applied = check_at_most(saved.async_applied, "round")
    record.outcomes = {term: int.from_bytes(parts, "little") for term, parts in saved.outcomes.items()}
    return record


def _message(kind: type[M], arrays: NamedArrays) -> M:
    if "state" not in arrays:
        raise MalformedMessageError(f"no state that this version saved: it reads format {FORMAT_VERSION}")
    try:
        message = kind.FromString(_array(arrays, "state", np.uint8).tobytes())
    except DecodeError as error:
        raise MalformedMessageError(f"a saved state that is damaged: {error}") from None
    found: int = message.format  # type: ignore[attr-defined]
    if found != FORMAT_VERSION:
        raise MalformedMessageError(f"a saved state of format {found}; this version reads {FORMAT_VERSION}")
    return message


def _floats(arrays: NamedArrays, name: str) -> Floats:
    return _array(arrays, name, np.float32)


def _array(arrays: NamedArrays, name: str, dtype: type[Any]) -> NDArray[Any]:
    array = arrays.get(name)
    if array is None or array.dtype != dtype or array.ndim != 1:
        raise MalformedMessageError(f"a saved state without {name}, or with another kind of it")
    return array


def _bytes(*pieces: bytes) -> NDArray[np.uint8]:
    return np.frombuffer(bytearray().join(pieces), np.uint8)  # torch wants memory that may be written to


def _mask(parts: int) -> bytes:
    return parts.to_bytes((parts.bit_length() + 7) // 8, "little")
