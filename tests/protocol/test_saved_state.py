"""Tests of the format of the server's checkpoints: round trips and corrupt input."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
import pytest
from google.protobuf.message import Message
from hypothesis import given, settings
from hypothesis import strategies as st
from numpy.typing import NDArray

from loscar_core.compression.dtypes import WireDtype
from loscar_core.errors import (
    ConfigError,
    MalformedMessageError,
    ProtocolError,
)
from loscar_core.methods.loscar_sgd import MergeKind
from loscar_core.protocol.config import FinalRound, RunConfig
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server.config import ServerLimits
from loscar_proto._generated import parameter_server_pb2 as pb
from loscar_proto.formats.checkpoint import (
    FORMAT_VERSION,
    MAX_SAVED_HISTORY_ROUNDS,
    decode_server_state,
    encode_server_state,
)
from tests.harness.protocol.cluster import Cluster

Arrays = dict[str, NDArray[Any]]


def cluster_of(n: int, **config: Any) -> Cluster:
    defaults: dict[str, Any] = {"density": 0.4, "selection": SelectionKind.SWEEP, "local_steps": 2, "rounds": 30}
    limits = ServerLimits(
        min_workers=n, worker_timeout_s=1e6, round_timeout_s=1e6, recovery_timeout_s=1e9, start_delay_s=0.5
    )
    cluster = Cluster(n, RunConfig(**defaults | config), limits=limits, num_parameters=40)
    cluster.connect_all()
    return cluster


def reached_round(cluster: Cluster, round_: int) -> bool:
    state = cluster.machine.replica
    return state is not None and state.position.round >= round_


@pytest.fixture(scope="module")
def state() -> Arrays:
    """Return the encoded checkpoint of a run that uses every field."""
    cluster = cluster_of(3, wire_dtype=WireDtype.INT8, duration_s=1e6, max_steps=10**9, final_round=FinalRound.NONE)
    cluster.run(until=lambda: reached_round(cluster, 3))
    cluster.kill_server()
    cluster.start_server()
    cluster.connect_all()
    cluster.run(until=lambda: reached_round(cluster, 6))
    *_, saved = cluster.machine.iter_saved_state()
    assert saved is not None
    assert saved.residual is not None
    return encode_server_state(saved)


def test_server_checkpoint_round_trips(state: Arrays) -> None:
    saved = decode_server_state(state)
    assert_same(encode_server_state(saved), state)
    assert len(saved.replica.history.last(1000)) == min(MAX_SAVED_HISTORY_ROUNDS, saved.replica.position.round)
    assert saved.config.wire_dtype is WireDtype.INT8
    assert saved.config.merge is MergeKind.DELAY_CORRECTED
    assert saved.replica.vector is state["vector"]


def assert_same(one: Arrays, other: Arrays) -> None:
    assert one.keys() == other.keys()
    for name, array in one.items():
        assert (array.dtype, array.tobytes()) == (other[name].dtype, other[name].tobytes()), name


def set_fields(message: Message) -> Iterator[tuple[Message, str]]:
    """Yield the containing message and the name of every field that is set, recursively."""
    for field, value in message.ListFields():
        yield message, field.name
        for inner in value if isinstance(value, Sequence) and not isinstance(value, (str, bytes)) else [value]:
            if isinstance(inner, Message):
                yield from set_fields(inner)


def corrupted(arrays: Arrays, data: st.DataObject) -> Arrays:
    """Return the checkpoint with one array dropped or truncated, or one message field cleared or changed."""
    if data.draw(st.integers(0, 9)) == 0:
        name = data.draw(st.sampled_from(sorted(arrays)))
        kept = data.draw(st.integers(0, arrays[name].size))
        return {k: v[:kept] if k == name else v for k, v in arrays.items() if k != name or kept}
    message = pb.SavedState.FromString(arrays["state"].tobytes())
    parent, name = data.draw(st.sampled_from(list(set_fields(message))))
    value = getattr(parent, name)
    parent.ClearField(name)
    if data.draw(st.booleans()):
        try:
            match value:
                case int():
                    setattr(parent, name, data.draw(st.sampled_from([1, 7, (1 << 32) - 1, (1 << 63) - 1])))
                case float():
                    setattr(parent, name, data.draw(st.sampled_from([-1.0, 1e300, float("nan")])))
                case str() | bytes():
                    setattr(parent, name, value[1:])
                case Sequence():
                    getattr(parent, name).extend([*value, *value][1:])
        except ValueError:
            pass  # The value is out of range for the field.
    return {**arrays, "state": np.frombuffer(message.SerializeToString(), np.uint8)}


@settings(max_examples=300, deadline=None)
@given(st.data())
def test_corrupt_server_checkpoint_raises_only_documented_errors(state: Arrays, data: st.DataObject) -> None:
    with contextlib.suppress(ProtocolError, ConfigError):
        decode_server_state(corrupted(state, data))


def test_server_checkpoint_with_wrong_array_size_or_dtype_is_rejected(state: Arrays) -> None:
    with pytest.raises(MalformedMessageError, match="39 parameters and 0 buffer values for a model of 40"):
        decode_server_state(state | {"vector": state["vector"][:-1]})
    with pytest.raises(MalformedMessageError, match="1 buffer values for a model of 40 and 0"):
        decode_server_state(state | {"buffers": np.zeros(1, np.float32)})
    with pytest.raises(MalformedMessageError, match="residual"):
        decode_server_state(state | {"residual": np.zeros(3, np.float32)})
    with pytest.raises(MalformedMessageError, match="lacks the 1-D float32 array 'vector'"):
        decode_server_state(state | {"vector": state["vector"].astype(np.float64)})


def test_server_checkpoint_of_another_format_is_rejected(state: Arrays) -> None:
    later = pb.SavedState(format=FORMAT_VERSION + 1).SerializeToString()
    with pytest.raises(
        MalformedMessageError, match=f"format {FORMAT_VERSION + 1}; this version reads {FORMAT_VERSION}"
    ):
        decode_server_state(state | {"state": np.frombuffer(later, np.uint8)})
    with pytest.raises(MalformedMessageError, match="has no 'state' array"):
        decode_server_state({"vector": state["vector"]})
    with pytest.raises(MalformedMessageError, match="damaged"):
        decode_server_state(state | {"state": state["state"][:-1]})
