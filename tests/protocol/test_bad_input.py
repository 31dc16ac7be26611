"""Tests that the server rejects invalid messages without affecting other workers."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from loscar_core.errors import (
    ConfigError,
    DivergedError,
    LoscarError,
    MalformedMessageError,
    ModelMismatchError,
    NonFiniteError,
    ProtocolError,
    RejectedError,
    RoundMismatchError,
    RunMismatchError,
    SelectionMismatchError,
    VersionMismatchError,
)
from loscar_core.protocol.messages import Commit, LeaveReason, Ready, SnapshotChunk, SnapshotKind
from loscar_core.protocol.model_layout import Layout
from loscar_core.protocol.position import Position
from loscar_core.server.effects import StreamRejected
from loscar_core.server.state import ServerPhase
from tests.harness.protocol.cluster import make_cluster
from tests.harness.protocol.scripted_server import RUN_ID, ScriptedServer, layout
from tests.harness.protocol.small_sizes import SMALL

HELLOS: dict[str, tuple[dict[str, Any], type[LoscarError], str]] = {
    "version": ({"protocol_version": 99}, VersionMismatchError, "protocol 99"),
    "run": ({"run_id": b"x" * 16}, RunMismatchError, RUN_ID.hex()),
    "model": ({"layout": layout(9)}, ModelMismatchError, "w float32[8]"),
    "buffers": ({"layout": layout(8, 1)}, ModelMismatchError, "mean"),
    "frozen": ({"layout": Layout(layout(8).parameters, (), layout(9).parameters)}, ModelMismatchError, "frozen"),
    "incarnation": ({"incarnation": b"short"}, MalformedMessageError, "16 bytes, got 5"),
    "position": ({"position": Position(0, 1)}, MalformedMessageError, "without a term"),
    "no name": ({"name": ""}, ConfigError, "name"),
    "odd name": ({"name": "a\nb"}, ConfigError, "name"),
    "long name": ({"name": "a" * 201}, ConfigError, "name"),
    "term": ({"term": 2, "position": Position(2, 1)}, RoundMismatchError, "from a newer server"),
}


@pytest.mark.parametrize("case", HELLOS)
def test_rejected_hello_changes_nothing(case: str) -> None:
    changes, error, text = HELLOS[case]
    server = ScriptedServer(limits={"round_timeout_s": 1e6}).start(1, 2)
    server.tick(server.now + server.machine.limits.recovery_timeout_s)  # The run is now confirmed.
    server.contribute(1)
    server.contribute(2)
    server.contribute(1)
    server.hello(3, **changes)
    assert type(server.error(3)) is error
    assert text in str(server.error(3))
    assert [type(rejected.error) for rejected in server.logged(StreamRejected)] == [error]
    server.contribute(2)
    assert server.round == 2
    assert list(server.machine.members.by_peer) == [1, 2]


def test_model_outside_the_size_limits_is_rejected() -> None:
    server = ScriptedServer(limits={"max_parameters": 100})
    server.hello(1, layout=layout(101))
    assert isinstance(server.error(1), RejectedError)
    server.hello(2, layout=layout(90, 11))
    assert isinstance(server.error(2), RejectedError)
    server.hello(4, layout=layout(90, 10))
    assert 4 not in server.closed


def bad_values(value: float) -> bytes:
    values = np.zeros(8, np.float32)
    values[3] = value
    return values.tobytes()


CONTRIBUTIONS: dict[str, tuple[dict[str, Any], type[LoscarError]]] = {
    "later round": ({"round": 2}, RoundMismatchError),
    "selection": ({"checksum": 1}, SelectionMismatchError),
    "bucket": ({"bucket": 1}, MalformedMessageError),
    "too many": ({"values": bytes(36)}, MalformedMessageError),
    "too few": ({"values": bytes(28)}, MalformedMessageError),
    "half a value": ({"values": bytes(30)}, MalformedMessageError),
    "NaN": ({"values": bad_values(np.nan)}, NonFiniteError),
    "infinity": ({"values": bad_values(-np.inf)}, NonFiniteError),
    "huge": ({"values": bad_values(-1e31)}, DivergedError),
}


@pytest.mark.parametrize("case", CONTRIBUTIONS)
def test_rejected_contribution_closes_only_its_own_stream(case: str) -> None:
    changes, error = CONTRIBUTIONS[case]
    server = ScriptedServer().start(1, 2, 3)
    server.contribute(1, 3.0)
    server.send(3, replace(server.contribution(5.0), **changes))
    assert type(server.error(3)) is error
    assert str(server.error(3))
    assert [type(rejected.error) for rejected in server.logged(StreamRejected)] == [error]
    assert set(server.closed) == {3}
    assert server.machine.members.departures.recent[-1].reason is LeaveReason.REJECTED
    server.contribute(2, 6.0)
    assert server.machine.replica is not None
    assert server.round == 1
    np.testing.assert_array_equal(server.machine.replica.vector, server.vector + 3)  # The divisor is still 3.


MESSAGES = {
    "a second hello": (lambda d: d.hello(1), MalformedMessageError),
    "no hello": (lambda d: d.send(9, Ready(Position())), MalformedMessageError),
    "an unknown message": (lambda d: d.send(1, Commit(1, 1, 1, None, 0)), MalformedMessageError),  # type: ignore[arg-type]
}


@pytest.mark.parametrize("case", MESSAGES)
def test_unexpected_message_is_rejected(case: str) -> None:
    act, error = MESSAGES[case]
    server = ScriptedServer().start(1, 2)
    act(server)
    assert [type(rejected.error) for rejected in server.logged(StreamRejected)] == [error]
    assert len(server.closed) == 1


def test_position_without_a_term_is_rejected() -> None:
    server = ScriptedServer().start(1, 2)
    server.hello(3, position=Position(0, 1))
    assert isinstance(server.error(3), MalformedMessageError)
    assert server.machine.phase is ServerPhase.RUNNING


def test_ready_without_a_position_is_rejected_before_the_first_round() -> None:
    """Otherwise the run would wait silently for the worker."""
    server = ScriptedServer(limits={"min_workers": 1})
    server.hello(1)
    server.send_initial_model(1)
    server.send(1, Ready(Position()))
    assert isinstance(server.error(1), MalformedMessageError)


@pytest.mark.parametrize("bad", ["kind", "total", "offset", "odd", "empty", "long", "nan"])
def test_invalid_initial_model_is_rejected_and_another_donor_is_used(bad: str) -> None:
    server = ScriptedServer(limits={"min_workers": 2})
    server.hello(1)
    server.hello(2)
    good = SnapshotChunk(SnapshotKind.INITIAL_MODEL, 0, 8, server.vector.tobytes())
    nan = np.full(8, np.nan, np.float32).tobytes()
    changes: dict[str, dict[str, Any]] = {
        "kind": {"kind": SnapshotKind.REPLICA},
        "total": {"total": 9},
        "offset": {"offset": 2},
        "odd": {"values": bytes(31)},
        "empty": {"values": b""},
        "long": {"values": bytes(36)},
        "nan": {"values": nan},
    }
    server.send(1, replace(good, **changes[bad]))
    assert isinstance(server.error(1), ProtocolError)
    assert server.machine.phase is ServerPhase.WAITING
    server.hello(3)
    server.send_initial_model(2)
    assert server.machine.phase is ServerPhase.SYNCING


def test_identical_resent_chunks_are_ignored() -> None:
    server = ScriptedServer(num_parameters=6, sizes=SMALL).start(1, 2)
    first = server.contribution(1.0)
    for _ in range(3):
        server.send(1, first)
    server.send(2, server.contribution(1.0))  # This completes bucket 0.
    server.send(1, first)
    assert not server.closed
    server.send(1, server.contribution(1.0, bucket=1))
    server.send(1, server.contribution(1.0, bucket=1))
    server.send(2, server.contribution(1.0, bucket=1))
    assert server.round == 1
    assert server.machine.replica is not None
    np.testing.assert_array_equal(server.machine.replica.vector, server.vector + 1)


def test_resent_chunk_with_different_bytes_is_rejected() -> None:
    server = ScriptedServer(num_parameters=6, sizes=SMALL).start(1, 2)
    server.send(1, server.contribution(1.0))
    server.send(1, server.contribution(2.0))
    assert isinstance(server.error(1), MalformedMessageError)
    assert "different bytes" in str(server.error(1))
    server.contribute(2)
    assert server.machine.replica is not None
    np.testing.assert_array_equal(server.machine.replica.vector, server.vector + np.array([1, 1, 1, 0.5, 0.5, 0.5]))


def test_empty_chunk_means_a_bucket_without_progress() -> None:
    server = ScriptedServer(num_parameters=6, sizes=SMALL).start(1, 2)
    empty = replace(server.contribution(1.0), values=b"")
    for _ in range(2):
        server.send(1, empty)  # Resending the chunk is harmless.
    server.send(1, server.contribution(1.0, bucket=1))
    server.contribute(2)
    assert server.round == 1
    assert not server.closed
    assert server.machine.replica is not None
    np.testing.assert_array_equal(server.machine.replica.vector, server.vector + np.array([0.5] * 3 + [1] * 3))


@pytest.mark.parametrize(("first", "second"), [(b"", bytes(12)), (bytes(12), b"")])
def test_empty_bucket_is_not_a_repetition_of_one_with_values(first: bytes, second: bytes) -> None:
    server = ScriptedServer(num_parameters=6, sizes=SMALL).start(1, 2)
    for values in (first, second):
        server.send(1, replace(server.contribution(), values=values))
    assert "resent with different bytes" in str(server.error(1))


@pytest.mark.parametrize("value", [np.inf, -1e31])
def test_infinite_or_huge_buffer_values_are_rejected(value: float) -> None:
    server = ScriptedServer(buffer_size=2).start(1, 2)
    server.send(1, replace(server.contribution(bucket=1), values=np.array([0, value], np.float32).tobytes()))
    assert isinstance(server.error(1), DivergedError)


def test_incomplete_contribution_is_resent_when_its_stream_is_replaced() -> None:
    server = ScriptedServer(sizes=SMALL).start(1, 2)
    server.send(1, server.contribution(1.0))
    server.hello(3, "w1", term=1, position=Position(1, 0))
    server.ready(3)
    for message in [server.contribution(1.0, bucket=p) for p in range(3)]:
        server.send(3, message)  # The worker resends from the beginning.
    assert 3 not in server.closed
    server.contribute(2)
    assert server.round == 1


def test_worker_that_has_stopped_training_raises_on_nan_weights_before_sending() -> None:
    run = make_cluster(1)
    run.drain()
    worker = run.workers[0]
    worker.live[:] = np.nan
    worker.session.stats.draining = True
    worker.capture()
    with pytest.raises(NonFiniteError, match="nothing was sent"):
        run.run_io_callbacks(worker)
    assert worker.engine.contribution_log.sent == 0
