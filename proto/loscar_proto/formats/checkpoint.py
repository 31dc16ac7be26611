"""Converts the saved state of a server to and from a dictionary of NumPy arrays.

The array `state` holds a serialized protobuf message, and the other arrays hold the bulk data. A server writes the
arrays to its checkpoints. This module validates their structure; detecting corruption is up to the file that stores
them.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
from google.protobuf.message import DecodeError
from numpy.typing import NDArray

from loscar_core.errors import MalformedMessageError
from loscar_core.protocol.checkpoint import RunAccount, SavedState
from loscar_core.protocol.global_model_replica import Floats, GlobalModelReplica
from loscar_core.protocol.messages import SnapshotHeader
from loscar_core.split_work.micro_batches import MicroBatchLedger
from loscar_proto._generated import parameter_server_pb2 as pb
from loscar_proto.convert.fields import (
    CONVERTER,
    layout_from_pb,
    layout_to_pb,
)
from loscar_proto.convert.reflection import check_at_most
from loscar_proto.formats.version import FORMAT_VERSION

MAX_SAVED_HISTORY_ROUNDS = 64
"""Number of recent committed rounds that a saved state records."""

NamedArrays = Mapping[str, NDArray[Any]]


def encode_server_state(saved: SavedState) -> dict[str, NDArray[Any]]:
    """Return a server's state as arrays, without copying the large ones.

    The keys are `state` (uint8), `vector` and `buffers` (float32), and `residual` (float32) if there is an
    error-feedback residual.
    """
    arrays: dict[str, NDArray[Any]] = {"vector": saved.replica.vector, "buffers": saved.replica.buffers}
    if saved.residual is not None:
        arrays["residual"] = saved.residual
    return arrays | {"state": np.frombuffer(_state_to_pb(saved).SerializeToString(), np.uint8)}


def decode_server_state(arrays: NamedArrays) -> SavedState:
    """Build a server's state on top of the given arrays, without copying them.

    Raises:
        MalformedMessageError: The arrays are invalid or have another format version.
    """
    residual = _get_array(arrays, "residual") if "residual" in arrays else None
    return _state_from_pb(_parse_state_message(arrays), arrays, residual)


def _state_to_pb(saved: SavedState) -> pb.SavedState:
    return pb.SavedState(
        format=FORMAT_VERSION,
        run_id=saved.run_id,
        term=saved.term,
        layout=layout_to_pb(saved.layout),
        state=CONVERTER.to_pb(saved.replica.snapshot_header(saved.config, saved.elapsed_s, MAX_SAVED_HISTORY_ROUNDS)),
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
        finish_reason=message.finish_reason,
        pending_stop_reason=message.pending_stop_reason,
        lost_progress=dict(message.lost_progress),
        dropped_steps=dict(message.dropped_steps),
        micro_batches=CONVERTER.from_pb(MicroBatchLedger, message.micro_batches),
        account=CONVERTER.from_pb(RunAccount, message.account),
    )


def _parse_state_message(arrays: NamedArrays) -> pb.SavedState:
    if "state" not in arrays:
        raise MalformedMessageError(f"the saved state has no 'state' array; this version reads format {FORMAT_VERSION}")
    try:
        message = pb.SavedState.FromString(_get_array(arrays, "state", np.uint8).tobytes())
    except DecodeError as error:
        raise MalformedMessageError(f"the saved state is damaged: {error}") from None
    version = message.format
    if version != FORMAT_VERSION:
        raise MalformedMessageError(f"the saved state has format {version}; this version reads {FORMAT_VERSION}")
    return message


def _get_array(arrays: NamedArrays, name: str, dtype: type[Any] = np.float32) -> NDArray[Any]:
    array = arrays.get(name)
    if array is None or array.dtype != dtype or array.ndim != 1:
        raise MalformedMessageError(f"the saved state lacks the 1-D {np.dtype(dtype)} array {name!r}")
    return array
