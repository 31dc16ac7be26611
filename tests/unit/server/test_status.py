"""A run's status: what the server knows, as JSON, and read by programs of other releases."""

from __future__ import annotations

import io
from dataclasses import fields

import pytest
from rich.console import Console
from scripted_server import Desk

from loscar_cli.monitor.dashboard.history import History
from loscar_cli.monitor.progress_table import status_table
from loscar_cli.monitor.trackers import status_scalars
from loscar_core.errors import MalformedMessageError
from loscar_core.protocol.messages import Heartbeat, Leave, Reason, WorkerReport
from loscar_core.server.status import MemberStatus, RunStatus, build_status
from loscar_proto.convert.status_json import from_json, to_json


def test_the_status_is_what_the_server_knows_and_survives_its_way_as_json() -> None:
    desk = Desk(limits={"round_timeout_s": 100.0}, config={"max_steps": 40})
    desk.start(1, 2, 3)
    report = WorkerReport(steps=10, loss=float("nan"), idle_s=1.0, elapsed_s=4.0, sent=3, included=2)
    for _ in range(5):
        desk.tick(desk.now + 2.0)
        desk.send(1, Heartbeat(0, 0, report))
    desk.contribute(1)
    desk.send(3, Leave(Reason.LEFT, "enough"))
    found = build_status(desk.machine, desk.now, bytes_in=1 << 40)
    assert from_json(to_json(found)) == found
    first, second = found.members
    assert (first.steps, first.loss, first.idle_fraction, first.sent, first.included) == (10, None, 0.25, 3, 2)
    assert [m.upload_state for m in found.members] == ["complete", "pending"]
    assert (first.slot, second.slot, second.state) == (0, 1, "active")
    assert (found.phase, found.bytes_in, found.departure_counts) == ("running", 1 << 40, {"left": 1})
    assert (found.progress, found.eta_s) == (0.25, 3 * found.elapsed_s)
    assert (found.departures[0].reason, found.departures[0].detail) == ("left", "enough")


def test_settings_are_spelled_as_the_options_are() -> None:
    desk = Desk(config={"local_steps": None, "overlap_steps": 0})
    config = build_status(desk.machine, desk.now).config
    spelled = {name: config[name] for name in ("selection", "wire_dtype", "local_steps", "overlap_steps", "shard")}
    assert spelled | {"selection": ""} == {
        "selection": "", "wire_dtype": "float32", "local_steps": "auto", "overlap_steps": 0, "shard": "0/1"
    }  # fmt: skip
    assert config["selection"].islower()


def test_a_server_of_another_release_is_understood() -> None:
    found = from_json('{"phase": "running", "round": 4, "new": 1, "members": [{"name": "w0", "new": {}}]}')
    assert (found.round, found.members[0].name, found.heartbeat_s) == (4, "w0", 2.0)
    with pytest.raises(MalformedMessageError, match="invalid status JSON"):
        from_json('{"round": "four"}')


def test_a_figure_that_people_see_is_in_every_view() -> None:
    """All of them go by the fields of the status: none has a list of its own."""
    member = MemberStatus(name="w0", state="active")
    status = RunStatus(phase="running", progress=0.5, eta_s=1.0, members=(member,))
    scalars = status_scalars(status)
    console = Console(width=400, record=True, file=io.StringIO())
    console.print(status_table(status, 400))
    text = console.export_text()
    history = History()
    history.add(status, 0.0)
    page = history.since(0)
    for each in fields(MemberStatus):
        if heading := each.metadata["heading"]:
            assert heading in text
            assert heading in page["columns"]
            assert each.name == "state" or f"{each.name}/w0" in scalars
    for each in fields(RunStatus):
        if heading := each.metadata["heading"]:
            assert heading in text
            assert heading in page["tiles"]
            assert each.type == "str" or f"run/{each.name}" in scalars
