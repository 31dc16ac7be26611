"""Tests that well-formed messages with out-of-range numbers, lengths or times are rejected."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import pytest

from loscar_core.errors import MalformedMessageError
from loscar_core.protocol.config import PROTOCOL_VERSION, RunConfig
from loscar_core.protocol.messages import Goodbye, Leave, StopRun
from loscar_proto._generated import parameter_server_pb2 as pb
from loscar_proto.convert.fields import CONVERTER
from loscar_proto.convert.messages import decode_worker_message
from tests.harness.protocol.single_message import decode_server_message

HUGE = (1 << 64) - 1


def hello() -> pb.Hello:
    layout = pb.Layout(parameters=[pb.TensorSpec(name="w", shape=[4], dtype="float32")])
    return pb.Hello(protocol_version=PROTOCOL_VERSION, name="w0", incarnation=bytes(16), layout=layout)


def snapshot_header() -> pb.SnapshotHeader:
    position = pb.Position(term=1, round=1)
    return pb.SnapshotHeader(position=position, members=1, config=CONVERTER.to_pb(RunConfig()))


def decode_from_worker(**body: Any) -> object:
    return decode_worker_message(pb.WorkerMessage(**body).SerializeToString())


def test_unmodified_messages_are_valid() -> None:
    decode_from_worker(hello=hello())
    decode_from_worker(snapshot_header=snapshot_header())


HELLO_MUTATIONS: dict[str, Callable[[pb.Hello], object]] = {
    "huge term": lambda h: setattr(h, "term", HUGE),
    "huge term in position": lambda h: setattr(h.position, "term", HUGE),
    "huge round in position": lambda h: setattr(h.position, "round", HUGE),
    "huge contribution count": lambda h: setattr(h, "num_contributions", HUGE),
    "huge step count": lambda h: setattr(h, "steps", HUGE),
    "too many recent rounds": lambda h: h.recent_rounds.extend(
        [pb.CommittedRound(plan=pb.Plan(selection=1, wire_dtype="float32"))] * 10_000
    ),
    "huge coordinate count": lambda h: h.recent_rounds.add(plan=pb.Plan(count=HUGE, selection=1, wire_dtype="float32")),
    "too many tensor dimensions": lambda h: h.layout.parameters[0].shape.extend([HUGE] * 300_000),
    "huge tensor dimension": lambda h: h.layout.parameters[0].shape.append(1 << 62),
    "too many tensors": lambda h: h.layout.parameters.extend([pb.TensorSpec()] * 1_000_000),
    "tensor name too long": lambda h: setattr(h.layout.parameters[0], "name", "x" * 100_000),
}


@pytest.mark.extended
@pytest.mark.parametrize("case", HELLO_MUTATIONS)
def test_out_of_range_hello_is_rejected(case: str) -> None:
    message = hello()
    HELLO_MUTATIONS[case](message)
    data = pb.WorkerMessage(hello=message).SerializeToString()
    with pytest.raises(MalformedMessageError):
        decode_worker_message(data)


@pytest.mark.parametrize("elapsed_s", [math.nan, math.inf, -math.inf, -1.0, 1e300])
def test_invalid_elapsed_time_is_rejected(elapsed_s: float) -> None:
    message = snapshot_header()
    message.elapsed_s = elapsed_s
    with pytest.raises(MalformedMessageError):
        decode_from_worker(snapshot_header=message)


@pytest.mark.parametrize("field", ["idle_s", "elapsed_s", "rtt_s", "overhead_s", "compute_s", "skip_s"])
def test_report_with_infinite_time_is_rejected(field: str) -> None:
    with pytest.raises(MalformedMessageError):
        decode_from_worker(heartbeat=pb.Heartbeat(report=pb.WorkerReport(**{field: math.inf})))


@pytest.mark.parametrize("num_bytes", [7, 129 * 8])
def test_timeline_with_partial_or_too_many_spans_is_rejected(num_bytes: int) -> None:
    with pytest.raises(MalformedMessageError, match="timeline"):
        decode_from_worker(heartbeat=pb.Heartbeat(report=pb.WorkerReport(timeline=bytes(num_bytes))))


def welcome() -> pb.Welcome:
    return pb.Welcome(term=1, heartbeat_s=2.0, lease_s=15.0, config=CONVERTER.to_pb(RunConfig()), elapsed_s=-1.0)


def decode_from_server(**body: Any) -> object:
    return decode_server_message(pb.ServerMessage(**body).SerializeToString())


@pytest.mark.parametrize("seconds", [0.0, -1.0, math.nan, math.inf, 1e300])
@pytest.mark.parametrize("field", ["heartbeat_s", "lease_s"])
def test_welcome_with_invalid_interval_is_rejected(field: str, seconds: float) -> None:
    """With such an interval, a worker would send heartbeats continuously or never."""
    decode_from_server(welcome=welcome())
    message = welcome()
    setattr(message, field, seconds)
    with pytest.raises(MalformedMessageError):
        decode_from_server(welcome=message)


PLAN = pb.Plan(selection=1, wire_dtype="float32")
INVALID_SERVER_MESSAGES: dict[str, dict[str, Any]] = {
    "huge term": {"welcome": pb.Welcome(term=HUGE, heartbeat_s=1.0, lease_s=2.0)},
    "term 0": {"welcome": pb.Welcome(heartbeat_s=1.0, lease_s=2.0, config=CONVERTER.to_pb(RunConfig()))},
    "huge slot": {"welcome": pb.Welcome(term=1, slot=1 << 31, heartbeat_s=1.0, lease_s=2.0)},
    "negative time": {"open_round": pb.OpenRound(plan=PLAN, elapsed_s=-2.0)},
    "NaN time": {"open_round": pb.OpenRound(plan=PLAN, elapsed_s=math.nan)},
    "huge round": {"commit": pb.Commit(round=HUGE, plan=PLAN)},
    "huge member count in commit": {"commit": pb.Commit(round=1, members=HUGE, plan=PLAN)},
    "huge member count in catch-up": {"catch_up": pb.CatchUp(members=HUGE)},
    "too many stale blocks": {"catch_up": pb.CatchUp(stale=[pb.Block(stop=1)] * 100_000)},
}


@pytest.mark.parametrize("case", INVALID_SERVER_MESSAGES)
def test_out_of_range_server_message_is_rejected(case: str) -> None:
    with pytest.raises(MalformedMessageError):
        decode_from_server(**INVALID_SERVER_MESSAGES[case])


def test_report_with_nan_loss_is_accepted() -> None:
    decode_from_worker(heartbeat=pb.Heartbeat(report=pb.WorkerReport(loss=math.nan)))


def test_control_characters_in_text_fields_are_replaced() -> None:
    leave = decode_from_worker(leave=pb.Leave(reason="failed", detail="\x1b[2Jboo\n" + "x" * 1000))
    assert isinstance(leave, Leave)
    assert leave.detail.isprintable()
    assert len(leave.detail) <= 500
    goodbye = decode_from_server(goodbye=pb.Goodbye(reason="failed", detail="\x1b[2Jboo"))
    assert isinstance(goodbye, Goodbye)
    assert goodbye.detail == "?[2Jboo"
    stop = decode_from_worker(stop_run=pb.StopRun(reason="a\tb"))
    assert isinstance(stop, StopRun)
    assert stop.reason.isprintable()


@pytest.mark.parametrize("field", ["update_steps", "missed_steps", "samples_per_step", "run_steps"])
def test_huge_count_in_a_contribution_is_rejected(field: str) -> None:
    message = pb.WorkerMessage(contribution=pb.Contribution(round=1))
    setattr(message.contribution, field, HUGE)
    with pytest.raises(MalformedMessageError, match="must be at most"):
        decode_worker_message(message.SerializeToString())
