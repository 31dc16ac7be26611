"""Converts the saved state of a server or a worker to and from a dictionary of NumPy arrays.

The array `state` holds a serialized protobuf message, and the other arrays hold the bulk data. A server writes the
arrays to its checkpoints, and a worker returns them in `Session.state_dict`. This module validates their structure;
detecting corruption is up to the file that stores them.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, TypeVar

import numpy as np
from google.protobuf.message import DecodeError, Message
from numpy.typing import NDArray

from loscar_core.data.micro_batches import MicroBatchLedger
from loscar_core.errors import MalformedMessageError
from loscar_core.protocol.checkpoint import RunAccount, SavedState
from loscar_core.protocol.global_model_replica import Floats, GlobalModelReplica
from loscar_core.protocol.messages import Contribution, SnapshotHeader
from loscar_core.protocol.transfer_sizes import TransferSizes
from loscar_core.worker.checkpoint import SavedWorker
from loscar_core.worker.contribution_log import ContributionLog, ContributionRecord
from loscar_core.worker.current_round import make_worker_round
from loscar_proto._generated import parameter_server_pb2 as pb
from loscar_proto.convert.fields import (
    CONVERTER,
    layout_from_pb,
    layout_to_pb,
    mask_to_bytes,
    plan_from_pb,
    plan_to_pb,
)
from loscar_proto.convert.messages import decode_worker_message, encode_worker_message
from loscar_proto.convert.reflection import check_at_most

FORMAT_VERSION = 2
"""Incremented whenever the meaning of a saved state changes."""

MAX_SAVED_HISTORY_ROUNDS = 64
"""Number of recent committed rounds that a saved state records."""

NamedArrays = Mapping[str, NDArray[Any]]
M = TypeVar("M", bound=Message)


def encode_server_state(saved: SavedState) -> dict[str, NDArray[Any]]:
    """Return a server's state as arrays, without copying the large ones.

    The keys are `state` (uint8), `vector` and `buffers` (float32), and `residual` (float32) if there is an
    error-feedback residual.
    """
    arrays: dict[str, NDArray[Any]] = {"vector": saved.replica.vector, "buffers": saved.replica.buffers}
    if saved.residual is not None:
        arrays["residual"] = saved.residual
    return arrays | {"state": _to_byte_array(_state_to_pb(saved).SerializeToString())}


def decode_server_state(arrays: NamedArrays) -> SavedState:
    """Build a server's state on top of the given arrays, without copying them.

    Raises:
        MalformedMessageError: The arrays are invalid or have another format version.
    """
    residual = _get_array(arrays, "residual") if "residual" in arrays else None
    return _state_from_pb(_parse_state_message(pb.SavedState, arrays), arrays, residual)


def encode_worker_state(saved: SavedWorker) -> dict[str, NDArray[Any]]:
    """Return a copy of a worker's state as arrays.

    The keys are `state` (uint8), the global model's `vector` and `buffers` (float32), and `messages_N` (uint8) for the
    messages of each recently sent update.
    """
    log = saved.contribution_log
    replica = saved.state.replica
    arrays: dict[str, NDArray[Any]] = {"vector": replica.vector.copy(), "buffers": replica.buffers.copy()}
    records = []
    for index, record in enumerate(log.all_records()):
        messages = [encode_worker_message(message) for message in record.messages]
        arrays[f"messages_{index}"] = _to_byte_array(*messages)
        records.append(
            pb.SavedContribution(
                plan=plan_to_pb(record.plan),
                message_sizes=[len(message) for message in messages],
                subtracted_mask=mask_to_bytes(record.subtracted_mask),
                decided=record.decided,
                sent_all_progress=record.sent_all_progress,
                terms=sorted(record.terms),
                outcomes={term: mask_to_bytes(mask) for term, mask in record.outcomes.items()},
                async_applied=record.async_applied,
            )
        )
    message = pb.SavedWorker(
        format=FORMAT_VERSION,
        run=_state_to_pb(saved.state),
        name=saved.name,
        worker_id=saved.worker_id,
        slot=saved.slot,
        contributions=records,
        sent=log.sent,
        included=log.included,
        deferred=log.deferred,
        bytes_up=saved.bytes_up,
        bytes_down=saved.bytes_down,
        step_offset=saved.step_offset,
    )
    return arrays | {"state": _to_byte_array(message.SerializeToString(deterministic=True))}


def decode_worker_state(arrays: NamedArrays, sizes: TransferSizes = TransferSizes()) -> SavedWorker:
    """Build a worker's state from copies of the given arrays.

    Args:
        arrays: Result of `encode_worker_state`.
        sizes: Bucket and message sizes of the worker that saved the state.

    Raises:
        ProtocolError: The arrays are invalid or have another format version.
        ConfigError: The saved run configuration is invalid.
    """
    message = _parse_state_message(pb.SavedWorker, arrays)
    copies = {name: array.copy() for name, array in arrays.items() if not name.startswith("messages_")}
    state = _state_from_pb(message.run, copies, None)
    log = ContributionLog(sent=message.sent, included=message.included, deferred=message.deferred)
    for index, contribution in enumerate(message.contributions):
        record = _record_from_pb(
            contribution, _get_array(arrays, f"messages_{index}", np.uint8).tobytes(), state, sizes
        )
        if record.plan.round in log.records:  # A superseded record is saved before its replacement.
            log.superseded.append(log.records[record.plan.round])
        log.records[record.plan.round] = record
    return SavedWorker(
        state,
        message.name,
        message.worker_id,
        message.slot,
        log,
        message.bytes_up,
        message.bytes_down,
        message.step_offset if message.HasField("step_offset") else None,
    )


def _state_to_pb(saved: SavedState) -> pb.SavedState:
    return pb.SavedState(
        format=FORMAT_VERSION,
        run_id=saved.run_id,
        term=saved.term,
        layout=layout_to_pb(saved.layout),
        state=CONVERTER.to_pb(saved.replica.snapshot_header(saved.config, saved.elapsed_s, MAX_SAVED_HISTORY_ROUNDS)),
        residual_lost_round=saved.residual_lost_round,
        lost_progress=saved.lost_progress,
        dropped_steps=saved.dropped_steps,
        finish_reason=saved.finish_reason,
        pending_stop_reason=saved.pending_stop_reason,
        micro_batches=CONVERTER.to_pb(saved.micro_batches),
        account=CONVERTER.to_pb(saved.account),
    )


def _state_from_pb(message: pb.SavedState, arrays: NamedArrays, residual: Floats | None) -> SavedState:
    header = CONVERTER.from_pb(SnapshotHeader, message.state)
    replica = GlobalModelReplica.from_snapshot(header, _get_array(arrays, "vector"), _get_array(arrays, "buffers"))
    return SavedState(
        run_id=message.run_id,
        term=check_at_most(message.term, "term"),
        config=header.config,
        layout=layout_from_pb(message.layout),
        replica=replica,
        residual=residual,
        elapsed_s=header.elapsed_s,
        residual_lost_round=check_at_most(message.residual_lost_round, "round"),
        finish_reason=message.finish_reason,
        pending_stop_reason=message.pending_stop_reason,
        lost_progress=dict(message.lost_progress),
        dropped_steps=dict(message.dropped_steps),
        micro_batches=CONVERTER.from_pb(MicroBatchLedger, message.micro_batches),
        account=CONVERTER.from_pb(RunAccount, message.account),
    )


def _record_from_pb(
    saved: pb.SavedContribution, data: bytes, state: SavedState, sizes: TransferSizes
) -> ContributionRecord:
    """Rebuild the record of a worker's update from its metadata and `data`, the messages that were sent for it."""
    messages = []
    start = 0
    for size in saved.message_sizes:
        message = decode_worker_message(data[start : start + size])
        if not isinstance(message, Contribution):
            raise MalformedMessageError("a saved contribution contains a message that is not a Contribution")
        messages.append(message)
        start += size
    replica = state.replica
    num_parameters = replica.vector.size
    buffer_size = replica.buffers.size
    round_ = make_worker_round(plan_from_pb(saved.plan), state.config.seed, num_parameters, buffer_size, sizes)
    record = round_.restore_record(messages)
    record.subtracted_mask = int.from_bytes(saved.subtracted_mask, "little")
    record.decided = saved.decided
    record.sent_all_progress = saved.sent_all_progress
    record.terms = set(saved.terms)
    record.async_applied = check_at_most(saved.async_applied, "round")
    record.outcomes = {term: int.from_bytes(mask, "little") for term, mask in saved.outcomes.items()}
    return record


def _parse_state_message(message_type: type[M], arrays: NamedArrays) -> M:
    if "state" not in arrays:
        raise MalformedMessageError(f"the saved state has no 'state' array; this version reads format {FORMAT_VERSION}")
    try:
        message = message_type.FromString(_get_array(arrays, "state", np.uint8).tobytes())
    except DecodeError as error:
        raise MalformedMessageError(f"the saved state is damaged: {error}") from None
    version: int = message.format  # type: ignore[attr-defined]
    if version != FORMAT_VERSION:
        raise MalformedMessageError(f"the saved state has format {version}; this version reads {FORMAT_VERSION}")
    return message


def _get_array(arrays: NamedArrays, name: str, dtype: type[Any] = np.float32) -> NDArray[Any]:
    array = arrays.get(name)
    if array is None or array.dtype != dtype or array.ndim != 1:
        raise MalformedMessageError(f"the saved state lacks the 1-D {np.dtype(dtype)} array {name!r}")
    return array


def _to_byte_array(*chunks: bytes) -> NDArray[np.uint8]:
    return np.frombuffer(bytearray().join(chunks), np.uint8)  # PyTorch requires writable memory.
