"""Tests of the run status: its contents, its JSON form and its compatibility across releases."""

from __future__ import annotations

import io
from dataclasses import fields

import pytest

from loscar_cli.monitor.dashboard.history import StatusHistory
from loscar_cli.monitor.display import StatusDisplay
from loscar_cli.monitor.trackers import status_scalars
from loscar_core.errors import MalformedMessageError
from loscar_core.protocol.messages import Heartbeat, Leave, LeaveReason, WorkerReport
from loscar_core.protocol.timeline import MAX_TIMELINE_BYTES, Activity, encode_span
from loscar_core.server.status import MemberStatus, RunStatus
from loscar_core.server.status_builder import MAX_TIMELINES, build_status
from loscar_proto.convert.status_json import from_json, to_json
from tests.harness.protocol.scripted_server import ScriptedServer


def test_status_reflects_server_state_and_round_trips_through_json() -> None:
    server = ScriptedServer(limits={"round_timeout_s": 100.0}, config={"max_steps": 40})
    server.start(1, 2, 3)
    report = WorkerReport(steps=10, loss=float("nan"), idle_s=1.0, elapsed_s=4.0, sent=3, included=2, device="RTX 4090")
    for _ in range(5):
        server.tick(server.now + 2.0)
        server.send(1, Heartbeat(0, 0, report))
    server.contribute(1)
    server.send(3, Leave(LeaveReason.LEFT, "enough"))
    status = build_status(server.machine, server.now, bytes_in=1 << 40)
    assert from_json(to_json(status)) == status
    first, second = status.members
    assert (first.steps, first.loss, first.idle_fraction, first.sent, first.included) == (10, None, 0.25, 3, 2)
    assert (first.device, second.device) == ("RTX 4090", "")
    assert (first.slot, second.slot, second.state) == (0, 1, "active")
    assert (status.phase, status.bytes_in, status.departure_counts) == ("running", 1 << 40, {"left": 1})
    assert (status.progress, status.step, status.total_steps) == (0.25, 10, 40)
    assert (status.departures[0].reason, status.departures[0].detail) == ("left", "enough")


def test_config_values_are_spelled_like_options() -> None:
    server = ScriptedServer(config={"local_steps": None, "overlap_steps": 0})
    config = build_status(server.machine, server.now).config
    spelled = {name: config[name] for name in ("selection", "wire_dtype", "local_steps", "overlap_steps", "shard")}
    assert spelled | {"selection": ""} == {
        "selection": "", "wire_dtype": "float32", "local_steps": "auto", "overlap_steps": 0, "shard": "0/1"
    }  # fmt: skip
    assert config["selection"].islower()


def test_from_json_tolerates_unknown_and_missing_fields() -> None:
    status = from_json('{"phase": "running", "round": 4, "new": 1, "members": [{"name": "w0", "new": {}}]}')
    assert (status.round, status.members[0].name, status.heartbeat_s) == (4, "w0", 2.0)
    with pytest.raises(MalformedMessageError, match="invalid status JSON"):
        from_json('{"round": "four"}')


def test_field_with_heading_appears_in_every_view() -> None:
    """Every view is derived from the status fields and has no separate list of them."""
    member = MemberStatus(name="w0", state="active")
    status = RunStatus(phase="running", progress=0.5, eta_s=1.0, elapsed_s=1.0, members=(member,))
    scalars = status_scalars(status)
    output = io.StringIO()
    StatusDisplay(output, verbose=True).print_table(status)
    text = output.getvalue()
    history = StatusHistory()
    history.add(status, 0.0)
    page = history.since(0)
    for field in fields(MemberStatus):
        if heading := field.metadata["heading"]:
            assert heading in text
            assert heading in page["columns"]
            assert field.type == "str" or f"{field.name}/w0" in scalars
    for field in fields(RunStatus):
        if heading := field.metadata["heading"]:
            assert heading in text
            assert heading in page["summary"] | page["details"]
            assert field.type == "str" or f"run/{field.name}" in scalars


def test_history_gets_each_span_once_and_status_stays_bounded() -> None:
    server = ScriptedServer()
    server.start(*range(1, MAX_TIMELINES + 3))
    history = StatusHistory()
    for second in range(200):
        span = encode_span(Activity.COMPUTING, second, second + 1)
        server.send(1, Heartbeat(0, 0, WorkerReport(compute_s=4, skip_s=3, overhead_s=2, idle_s=1, timeline=span)))
        if second % 10 == 9:
            status = from_json(to_json(build_status(server.machine, server.now)))
            history.add(status, 0.0)
    page = history.since(0)
    assert [start_s for *_, start_s, _ in page["spans"]] == list(range(200))
    assert page["members"][0]["times"] == [4, 3, 2, 1]
    assert (len(status.timelines), max(map(len, status.timelines.values()))) == (MAX_TIMELINES, MAX_TIMELINE_BYTES)


def test_run_that_ends_before_its_limit_keeps_its_progress() -> None:
    server = ScriptedServer(config={"max_steps": 40})
    server.start(1)
    server.send(1, Heartbeat(0, 0, WorkerReport(steps=10)))
    assert build_status(server.machine, server.now, phase="finished").progress == 0.25
