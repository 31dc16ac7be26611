"""What the server refuses, and that nothing of it has an effect on the others."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from cluster import cluster_of
from scripted_server import RUN, Desk, layout
from small_sizes import SMALL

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
from loscar_core.protocol.history import Position
from loscar_core.protocol.layout import Layout
from loscar_core.protocol.messages import Commit, Ready, Reason, SnapshotChunk, SnapshotKind
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server.phases.handler import Phase

HELLOS: dict[str, tuple[dict[str, Any], type[LoscarError], str]] = {
    "version": ({"protocol_version": 99}, VersionMismatchError, "protocol 99"),
    "run": ({"run_id": b"x" * 16}, RunMismatchError, RUN.hex()),
    "model": ({"layout": layout(9)}, ModelMismatchError, "w float32[8]"),
    "statistics": ({"layout": layout(8, 1)}, ModelMismatchError, "mean"),
    "frozen": ({"layout": Layout(layout(8).parameters, (), layout(9).parameters)}, ModelMismatchError, "frozen"),
    "incarnation": ({"incarnation": b"short"}, MalformedMessageError, "16 bytes, got 5"),
    "position": ({"position": Position(0, 1)}, MalformedMessageError, "without a term"),
    "no name": ({"name": ""}, ConfigError, "name"),
    "odd name": ({"name": "a\nb"}, ConfigError, "name"),
    "long name": ({"name": "a" * 201}, ConfigError, "name"),
    "term": ({"term": 2, "position": Position(2, 1)}, RoundMismatchError, "this server is in term 1"),
}


@pytest.mark.parametrize("what", HELLOS)
def test_a_hello_that_is_refused_changes_nothing(what: str) -> None:
    changes, error, text = HELLOS[what]
    desk = Desk(limits={"round_timeout_s": 1e6}).start(1, 2)
    desk.tick(desk.now + desk.machine.limits.recovery_timeout_s)  # too late to give way to another state
    desk.contribute(1)
    desk.contribute(2)
    desk.contribute(1)
    desk.hello(3, **changes)
    assert type(desk.error(3)) is error
    assert text in str(desk.error(3))
    assert desk.machine.rejection_counts == {error.__name__: 1}
    desk.contribute(2)
    assert desk.round == 2
    assert list(desk.machine.members.by_peer) == [1, 2]


def test_models_that_are_too_large_are_refused() -> None:
    desk = Desk(limits={"max_parameters": 100}, config={"selection": SelectionKind.SWEEP, "coordinates": 10})
    desk.hello(1, layout=layout(101))
    assert isinstance(desk.error(1), RejectedError)
    desk.hello(2, layout=layout(90, 11))
    assert isinstance(desk.error(2), RejectedError)
    desk.hello(3, layout=layout(9))
    assert isinstance(desk.error(3), ConfigError)
    desk.hello(4, layout=layout(90, 10))
    assert 4 not in desk.closed


def bad_values(value: float) -> bytes:
    values = np.zeros(8, np.float32)
    values[3] = value
    return values.tobytes()


CONTRIBUTIONS: dict[str, tuple[dict[str, Any], type[LoscarError]]] = {
    "no term": ({"term": 0}, MalformedMessageError),
    "later term": ({"term": 2}, RoundMismatchError),
    "later round": ({"round": 2}, RoundMismatchError),
    "selection": ({"checksum": 1}, SelectionMismatchError),
    "coordinates": ({"indices": b"\0\xff"}, SelectionMismatchError),
    "bucket": ({"bucket": 1}, MalformedMessageError),
    "offset": ({"offset": 1}, MalformedMessageError),
    "far offset": ({"offset": 1 << 40}, MalformedMessageError),
    "too many": ({"values": bytes(36)}, MalformedMessageError),
    "half a value": ({"values": bytes(30)}, MalformedMessageError),
    "NaN": ({"values": bad_values(np.nan)}, NonFiniteError),
    "infinity": ({"values": bad_values(-np.inf)}, NonFiniteError),
    "huge": ({"values": bad_values(-1e31)}, DivergedError),
}


@pytest.mark.parametrize("what", CONTRIBUTIONS)
def test_a_contribution_that_is_refused_changes_nothing_but_its_stream(what: str) -> None:
    changes, error = CONTRIBUTIONS[what]
    desk = Desk().start(1, 2, 3)
    desk.contribute(1, 3.0)
    desk.send(3, replace(desk.contribution(5.0), **changes))
    assert type(desk.error(3)) is error
    assert str(desk.error(3))
    assert desk.machine.rejection_counts == {error.__name__: 1}
    assert set(desk.closed) == {3}
    assert desk.machine.members.departures.recent[-1].reason is Reason.REJECTED
    desk.contribute(2, 6.0)
    assert desk.machine.replica is not None
    assert desk.round == 1
    np.testing.assert_array_equal(desk.machine.replica.vector, desk.vector + 3)  # n is still 3


MESSAGES = {
    "a second hello": (lambda d: d.hello(1), MalformedMessageError),
    "no hello": (lambda d: d.send(9, Ready(Position())), MalformedMessageError),
    "an unknown message": (lambda d: d.send(1, Commit(1, 1, 1, None, 0)), MalformedMessageError),  # type: ignore[arg-type]
}


@pytest.mark.parametrize("what", MESSAGES)
def test_messages_out_of_place(what: str) -> None:
    act, error = MESSAGES[what]
    desk = Desk().start(1, 2)
    act(desk)
    assert desk.machine.rejection_counts == {error.__name__: 1}
    assert len(desk.closed) == 1


def test_a_position_without_a_term_does_not_take_back_a_run_that_has_just_begun() -> None:
    """The run would be given up, to look for a state that no worker holds."""
    desk = Desk().start(1, 2)
    desk.hello(3, position=Position(0, 1))
    assert isinstance(desk.error(3), MalformedMessageError)
    assert desk.machine.phase is Phase.RUNNING


def test_ready_without_a_position_is_refused_before_the_first_round() -> None:
    """The run would wait for it without a word."""
    desk = Desk(limits={"min_workers": 1})
    desk.hello(1)
    desk.give_model(1)
    desk.send(1, Ready(Position()))
    assert isinstance(desk.error(1), MalformedMessageError)


@pytest.mark.parametrize("bad", ["kind", "total", "offset", "odd", "empty", "long", "nan"])
def test_an_initial_model_that_makes_no_sense(bad: str) -> None:
    desk = Desk(limits={"min_workers": 2})
    desk.hello(1)
    desk.hello(2)
    good = SnapshotChunk(SnapshotKind.INITIAL_MODEL, 0, 8, desk.vector.tobytes())
    nan = np.full(8, np.nan, np.float32).tobytes()
    changes: dict[str, dict[str, Any]] = {
        "kind": {"kind": SnapshotKind.ANCHOR},
        "total": {"total": 9},
        "offset": {"offset": 2},
        "odd": {"values": bytes(31)},
        "empty": {"values": b""},
        "long": {"values": bytes(36)},
        "nan": {"values": nan},
    }
    desk.send(1, replace(good, **changes[bad]))
    assert isinstance(desk.error(1), ProtocolError)
    assert desk.machine.phase is Phase.WAITING
    desk.hello(3)
    desk.give_model(2)
    assert desk.machine.phase is Phase.SYNCING


def test_replays_are_harmless_when_they_are_the_same() -> None:
    desk = Desk(dimension=6, sizes=SMALL).start(1, 2)
    first = desk.contribution(1.0)
    halves = [replace(first, values=first.values[:8]), replace(first, values=first.values[8:], offset=2)]
    for _ in range(3):
        for half in halves:
            desk.send(1, half)
    desk.send(2, desk.contribution(1.0))  # part 0 is answered
    for half in halves:
        desk.send(1, half)
    assert not desk.closed
    desk.send(1, desk.contribution(1.0, part=1))
    desk.send(1, desk.contribution(1.0, part=1))
    desk.send(2, desk.contribution(1.0, part=1))
    assert desk.round == 1
    assert desk.machine.replica is not None
    np.testing.assert_array_equal(desk.machine.replica.vector, desk.vector + 1)


def test_a_replay_with_other_bytes_is_refused() -> None:
    desk = Desk(dimension=6, sizes=SMALL).start(1, 2)
    desk.send(1, desk.contribution(1.0))
    desk.send(1, desk.contribution(2.0))
    assert isinstance(desk.error(1), MalformedMessageError)
    assert "different bytes" in str(desk.error(1))
    desk.contribute(2)
    assert desk.machine.replica is not None
    np.testing.assert_array_equal(desk.machine.replica.vector, desk.vector + np.array([1, 1, 1, 0.5, 0.5, 0.5]))


def test_a_part_without_progress_is_one_message_without_values() -> None:
    desk = Desk(dimension=6, sizes=SMALL).start(1, 2)
    empty = replace(desk.contribution(1.0), values=b"")
    for _ in range(2):
        desk.send(1, empty)  # a repetition is harmless
    desk.send(1, desk.contribution(1.0, part=1))
    desk.contribute(2)
    assert desk.round == 1
    assert not desk.closed
    assert desk.machine.replica is not None
    np.testing.assert_array_equal(desk.machine.replica.vector, desk.vector + np.array([0.5] * 3 + [1] * 3))


@pytest.mark.parametrize(
    ("before", "wrong"),
    [
        (b"", {"offset": 2, "values": bytes(4)}),
        (b"", {"values": bytes(12)}),
        (bytes(12), {"values": b""}),
        (bytes(8), {"values": b""}),
        (bytes(8), {"values": b"", "offset": 2}),
        (None, {"values": b"", "offset": 2}),
    ],
)
def test_no_other_message_goes_with_one_without_values(before: bytes | None, wrong: dict[str, Any]) -> None:
    desk = Desk(dimension=6, sizes=SMALL).start(1, 2)
    whole = desk.contribution(1.0)
    if before is not None:
        desk.send(1, replace(whole, values=before))
    desk.send(1, replace(whole, **wrong))
    assert isinstance(desk.error(1), MalformedMessageError)


@pytest.mark.parametrize("value", [np.inf, -1e31])
def test_statistics_that_would_spoil_the_mean_are_refused(value: float) -> None:
    desk = Desk(statistics=2).start(1, 2)
    desk.send(1, replace(desk.contribution(part=1), values=np.array([0, value], np.float32).tobytes()))
    assert isinstance(desk.error(1), DivergedError)


def test_an_unfinished_part_is_forgotten_with_its_stream() -> None:
    desk = Desk(sizes=SMALL).start(1, 2)
    whole = desk.contribution(1.0)
    desk.send(1, replace(whole, values=whole.values[:4]))
    desk.hello(3, "w1", term=1, position=Position(1, 0))
    desk.ready(3)
    for message in [desk.contribution(1.0, part=p) for p in range(3)]:
        desk.send(3, message)  # from the beginning
    assert 3 not in desk.closed
    desk.contribute(2)
    assert desk.round == 1


def test_a_worker_raises_on_its_own_nonsense_before_sending() -> None:
    run = cluster_of(1)
    run.drain()
    worker = run.workers[0]
    worker.live[:] = np.nan
    worker.gather()
    with pytest.raises(NonFiniteError, match="nothing was sent"):
        run.hand_over(worker)
    assert worker.engine.contribution_log.sent == 0
