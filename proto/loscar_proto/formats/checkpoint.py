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

from loscar_core.errors import MalformedError
from loscar_core.protocol.checkpoint import SavedState
from loscar_core.protocol.messages import Contribution, StateOffer
from loscar_core.protocol.replica import Floats, Replica
from loscar_core.protocol.sizes import Sizes
from loscar_core.worker.checkpoint import SavedWorker
from loscar_core.worker.contribution_log import Early, Ledger, Record
from loscar_core.worker.round import worker_round
from loscar_proto._generated import parameter_server_pb2 as pb
from loscar_proto.convert.fields import (
    BY_FIELDS,
    layout_from_pb,
    layout_to_pb,
    plan_from_pb,
    plan_to_pb,
    share_from_pb,
    share_to_pb,
)
from loscar_proto.convert.messages import decode_worker_message, encode_worker_message
from loscar_proto.convert.reflection import at_most, time_of

FORMAT = 2
"""Grows with every change after which saved states mean something else."""

HISTORY_SAVED = 64
"""Committed rounds that a saved state remembers."""

Arrays = Mapping[str, NDArray[Any]]
M = TypeVar("M", bound=Message)


def encode_state(saved: SavedState) -> dict[str, NDArray[Any]]:
    """A server's state: `state` (uint8), `vector`, `statistics` and perhaps `residual`, the remainder; float32, not
    copied."""
    arrays: dict[str, NDArray[Any]] = {"vector": saved.replica.vector, "statistics": saved.replica.statistics}
    if saved.remainder is not None:
        arrays["residual"] = saved.remainder
    return arrays | {"state": _bytes(_state_to_pb(saved).SerializeToString())}


def decode_state(arrays: Arrays) -> SavedState:
    """The state, which keeps the arrays. Raises MalformedError when it makes no sense, or is of another format."""
    remainder = _floats(arrays, "residual") if "residual" in arrays else None
    return _state_from_pb(_message(pb.SavedState, arrays), arrays, remainder)


def encode_worker(saved: SavedWorker) -> dict[str, NDArray[Any]]:
    """A worker's state, all copied: `state` (uint8), the anchor's `vector` and `statistics` (float32), the messages of
    each contribution that may still matter (`messages_0`, …; uint8) and sums of forgotten ones (`early_TERM`; float32).
    """
    ledger, replica = saved.ledger, saved.state.replica
    arrays: dict[str, NDArray[Any]] = {"vector": replica.vector.copy(), "statistics": replica.statistics.copy()}
    records = []
    for number, record in enumerate(ledger.all()):
        messages = [encode_worker_message(m) for m in record.messages]
        arrays[f"messages_{number}"] = _bytes(*messages)
        records.append(
            pb.SavedContribution(
                plan=plan_to_pb(record.plan),
                message_sizes=[len(message) for message in messages],
                subtracted=_mask(record.subtracted),
                decided=record.decided,
                exhausted=record.exhausted,
                terms=sorted(record.terms),
                outcomes={term: _mask(parts) for term, parts in record.outcomes.items()},
                taken_in=record.taken_in,
            )
        )
    for term, early in ledger.early.items():
        arrays[f"early_{term}"] = early.values.copy()
    message = pb.SavedWorker(
        format=FORMAT,
        run=_state_to_pb(saved.state),
        name=saved.name,
        secret=saved.secret,
        slot=saved.slot,
        contributions=records,
        sent=ledger.sent,
        included=ledger.included,
        returned=ledger.deferred,
        early=[pb.SavedEarly(term=t, began_s=e.began_s, first=e.first, count=e.count) for t, e in ledger.early.items()],
        term_began_s=saved.term_began_s,
        bytes_up=saved.bytes_up,
        bytes_down=saved.bytes_down,
    )
    return arrays | {"state": _bytes(message.SerializeToString(deterministic=True))}


def decode_worker(arrays: Arrays, sizes: Sizes = Sizes()) -> SavedWorker:
    """The worker's state; it shares nothing with the arrays.

    Args:
        sizes: those of the engine that had it.

    Raises:
        ProtocolError, ConfigError: it makes no sense, or is of another format.
    """
    message = _message(pb.SavedWorker, arrays)
    copies = {name: array.copy() for name, array in arrays.items() if not name.startswith("messages_")}
    state = _state_from_pb(message.run, copies, None)
    ledger = Ledger(sent=message.sent, included=message.included, deferred=message.returned)
    for number, contribution in enumerate(message.contributions):
        record = _record(contribution, _array(arrays, f"messages_{number}", np.uint8).tobytes(), state, sizes)
        if record.plan.round in ledger.records:  # superseded ones come first
            ledger.superseded.append(ledger.records[record.plan.round])
        ledger.records[record.plan.round] = record
    for e in message.early:
        began_s, values = time_of(e.began_s, "a run time"), _floats(copies, f"early_{e.term}")
        ledger.early[e.term] = Early(began_s, at_most(e.first, "round"), values, e.count)
    return SavedWorker(
        state,
        message.name,
        message.secret,
        message.slot,
        ledger,
        time_of(message.term_began_s, "a run time"),
        message.bytes_up,
        message.bytes_down,
    )


def _state_to_pb(saved: SavedState) -> pb.SavedState:
    return pb.SavedState(
        format=FORMAT,
        run_id=saved.run_id,
        term=saved.term,
        layout=layout_to_pb(saved.layout),
        state=BY_FIELDS.to_pb(saved.replica.offer(saved.config, saved.elapsed_s, HISTORY_SAVED)),
        remainder_lost=saved.remainder_lost,
        data=map(share_to_pb, saved.data),
        lost_progress=saved.lost_progress,
        stop_requested=saved.stop_requested,
    )


def _state_from_pb(message: pb.SavedState, arrays: Arrays, remainder: Floats | None) -> SavedState:
    offer = BY_FIELDS.from_pb(StateOffer, message.state)
    replica = Replica.offered(offer, _floats(arrays, "vector"), _floats(arrays, "statistics"))
    return SavedState(
        run_id=message.run_id,
        term=at_most(message.term, "term"),
        config=offer.config,
        layout=layout_from_pb(message.layout),
        replica=replica,
        remainder=remainder,
        elapsed_s=offer.elapsed_s,
        remainder_lost=at_most(message.remainder_lost, "round"),
        data=tuple(map(share_from_pb, message.data)),
        stop_requested=message.stop_requested,
        lost_progress=dict(message.lost_progress),
    )


def _record(saved: pb.SavedContribution, data: bytes, state: SavedState, sizes: Sizes) -> Record:
    """A contribution, whose values and coordinates are read from what was sent."""
    messages, start = [], 0
    for size in saved.message_sizes:
        message = decode_worker_message(data[start : start + size])
        if not isinstance(message, Contribution):
            raise MalformedError("a saved contribution with a message of another kind")
        messages.append(message)
        start += size
    replica = state.replica
    dimension, statistics = replica.vector.size, replica.statistics.size
    round_ = worker_round(plan_from_pb(saved.plan), state.config.seed, dimension, statistics, sizes)
    record = round_.restore(messages)
    record.subtracted = int.from_bytes(saved.subtracted, "little")
    record.decided, record.exhausted, record.terms = saved.decided, saved.exhausted, set(saved.terms)
    record.taken_in = at_most(saved.taken_in, "round")
    record.outcomes = {term: int.from_bytes(parts, "little") for term, parts in saved.outcomes.items()}
    return record


def _message(kind: type[M], arrays: Arrays) -> M:
    if "state" not in arrays:
        raise MalformedError(f"no state that this version saved: it reads format {FORMAT}")
    try:
        message = kind.FromString(_array(arrays, "state", np.uint8).tobytes())
    except DecodeError as error:
        raise MalformedError(f"a saved state that is damaged: {error}") from None
    found: int = message.format  # type: ignore[attr-defined]
    if found != FORMAT:
        raise MalformedError(f"a saved state of format {found}; this version reads {FORMAT}")
    return message


def _floats(arrays: Arrays, name: str) -> Floats:
    return _array(arrays, name, np.float32)


def _array(arrays: Arrays, name: str, dtype: type[Any]) -> NDArray[Any]:
    array = arrays.get(name)
    if array is None or array.dtype != dtype or array.ndim != 1:
        raise MalformedError(f"a saved state without {name}, or with another kind of it")
    return array


def _bytes(*pieces: bytes) -> NDArray[np.uint8]:
    return np.frombuffer(bytearray().join(pieces), np.uint8)  # torch wants memory that may be written to


def _mask(parts: int) -> bytes:
    return parts.to_bytes((parts.bit_length() + 7) // 8, "little")
