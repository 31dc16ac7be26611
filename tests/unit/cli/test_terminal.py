"""Tests of the terminal view of a run, and of the status history that it shares with the dashboard."""

from __future__ import annotations

import asyncio
import io
import re
import signal
from collections.abc import Sequence
from dataclasses import fields, replace
from types import SimpleNamespace

import pytest
from paths import HARNESS
from processes import Processes, status_of, wait_until
from pseudo_terminal import Terminal
from rich.console import Console

from loscar_cli import stdio  # noqa: F401  # registers "ascii_fallback"
from loscar_cli.monitor import display
from loscar_cli.monitor.dashboard.history import (
    MAX_CURVE_POINTS,
    MAX_EVENTS,
    MAX_MEMBERS,
    MAX_TRACKED_WORKERS,
    TIMELINE_SAMPLES,
    StatusHistory,
)
from loscar_cli.monitor.display import StatusDisplay
from loscar_cli.monitor.status_text import COLUMNS, DEPARTURE_REASONS, format_headline, format_notes
from loscar_core.protocol.messages import LeaveReason
from loscar_core.server.status import DepartureStatus, MemberStatus, RunStatus
from loscar_proto.rpc.admin_client import AdminClient
from loscar_proto.rpc.auth import ClientSecurity

WORKER = ["join", "--task", "tiny_task:Tiny", "--step-time", "2ms"]
RUN = RunStatus(run_name="mine", phase="running", term=1, elapsed_s=0.0, num_parameters=1000, coordinates=50)
MEMBER = MemberStatus(
    name="w0", slot=0, state="active", contributed=7, missed=3, deadline_s=90.0, latency_s=0.5, local_steps=4,
    overlap_steps=2, upload_state="pending", stream=1, device="cpu",
)  # fmt: skip


def status_at(
    second: int, *members: MemberStatus, departures: tuple[DepartureStatus, ...] = (), departed: int = 0
) -> RunStatus:
    """Return the status of the run `second` seconds after its start."""
    return replace(
        RUN, progress=second / 20, eta_s=20.0 - second, elapsed_s=float(second), round=second,
        members=members, departures=departures[-256:], departure_counts={"left": departed or len(departures)},
        bytes_in=2_000_000 * second, bytes_out=1_000_000 * second,
    )  # fmt: skip


# --- the history --------------------------------------------------------------------------------------------


def test_segments_hold_idle_fraction_between_two_reports() -> None:
    history = StatusHistory()
    for second, run_s, idle_s, merged in ((0, 0, 0, 0), (1, 1, 0.5, 2), (2, 1, 0.5, 2), (3, 3, 1, 5)):
        history.add(
            status_at(second, replace(MEMBER, elapsed_s=run_s, idle_s=idle_s, merged_round=merged)), 100.0 + second
        )
    assert history.since(0)["traces"]["w0"]["segments"] == [[4, 1.0, 3.0, 0.25, 3]]
    activity = "computing 75%, waiting 25% · 3 merged in 1 min · contribution pending"
    assert history.since(0)["members"][0]["activity"] == activity
    assert history.since(4)["traces"]["w0"]["segments"] == []
    assert history.since(10**9)["traces"] == history.since(0)["traces"], (
        "a page from another process must get everything"
    )


def test_silent_worker_is_marked_silent() -> None:
    history = StatusHistory()
    history.add(status_at(0, MEMBER), 0.0)
    history.add(status_at(7, replace(MEMBER, last_seen_s=7.0)), 7.0)
    state = history.since(0)
    assert [mark[2] for mark in state["traces"]["w0"]["marks"]] == ["pending", "silent"]
    assert state["members"][0]["activity"] == "silent for 7 s"


def test_every_departure_reason_has_description() -> None:
    assert set(DEPARTURE_REASONS) == set(LeaveReason)


def test_history_is_bounded_under_churn() -> None:
    history = StatusHistory(clock=lambda: 0.0)
    departures: list[DepartureStatus] = []
    for second in range(3 * MAX_CURVE_POINTS):
        passer_by = replace(MEMBER, stream=second + 2, name=f"passer-by {second}", slot=1)
        steady = replace(MEMBER, elapsed_s=second + 1.0, idle_s=0.5, loss=1.0)
        history.add(
            status_at(second, steady, passer_by, departures=tuple(departures[-256:]), departed=len(departures)),
            float(second),
        )
        departures.append(DepartureStatus(name=passer_by.name, slot=1, reason="left"))
    state = history.since(0)
    assert len(state["traces"]) == MAX_TRACKED_WORKERS
    assert f"passer-by {second}" in state["traces"]
    assert len(state["events"]) == MAX_EVENTS
    assert MAX_CURVE_POINTS / 2 <= len(state["traffic"]) <= MAX_CURVE_POINTS
    trace = state["traces"]["w0"]
    assert MAX_CURVE_POINTS / 2 <= len(trace["losses"]) <= MAX_CURVE_POINTS
    assert len({b[1] - a[1] for a, b in zip(trace["losses"], trace["losses"][1:], strict=False)}) == 1, "even spacing"
    assert len(trace["segments"]) == len(trace["marks"]) == TIMELINE_SAMPLES


def test_last_loss_is_kept_after_workers_leave() -> None:
    history = StatusHistory()
    history.add(status_at(1, replace(MEMBER, loss=0.25)), 1.0)
    history.add(replace(status_at(2), phase="finished"), 2.0)
    assert history.since(0)["summary"]["loss"] == "0.25"


def test_all_departures_between_two_polls_are_reported() -> None:
    history = StatusHistory()
    departures = tuple(DepartureStatus(name=f"w{i}", reason="lease-expired") for i in range(5))
    for second, listed in enumerate(((), departures, departures)):
        history.add(status_at(second, departures=listed), float(second))
    assert [e["name"] for e in history.since(0)["events"] if e["kind"] == "left"] == [f"w{i}" for i in range(5)]


def test_members_above_limit_are_counted_as_hidden() -> None:
    history = StatusHistory()
    history.add(status_at(0, *(replace(MEMBER, name=f"w{i}", stream=i) for i in range(MAX_MEMBERS + 2))), 0.0)
    state = history.since(0)
    assert state["summary"]["workers"] == f"{MAX_MEMBERS + 2} active"
    assert len(state["members"]) == len(state["traces"]) == MAX_MEMBERS
    assert state["hidden"] == 2


# --- the terminal -------------------------------------------------------------------------------------------


def show_on_terminal(
    monkeypatch: pytest.MonkeyPatch, statuses: Sequence[RunStatus], width: int, height: int, *, verbose: bool = False
) -> list[str]:
    """Show one status per second, and return the lines of the last live view."""
    console = Console(file=io.StringIO(), force_terminal=True, width=width, height=height)
    monkeypatch.setattr(display, "make_console", lambda _: console)
    view = StatusDisplay(io.StringIO(), verbose=verbose)
    for status in statuses:
        monkeypatch.setattr(display, "time", SimpleNamespace(monotonic=lambda at=status.elapsed_s: at))
        view.show(status)
    lines = console.render_lines(view._live.get_renderable(), pad=False)
    return ["".join(segment.text for segment in line) for line in lines]


def test_notes_list_each_absent_worker_once() -> None:
    back, lost = replace(MEMBER, name="back"), DepartureStatus(name="lost", reason="stream-closed", ago_s=40.0)
    failed = DepartureStatus(name="failed", reason="failed", detail="no disk", ago_s=5.0)
    departures = replace(lost, name="back"), lost, replace(lost, ago_s=20.0), failed
    assert format_notes(replace(status_at(1, back, departures=departures), lost_progress={"w0": "it left"})) == [
        "the final model lacks progress of worker w0: it left",
        "lost left 20 s ago: the connection broke, or the process died; it may come back",
        "failed left 5 s ago: it reported an error (no disk)",
    ]


def test_default_view_shows_summary_without_protocol_details(monkeypatch: pytest.MonkeyPatch) -> None:
    fast = replace(MEMBER, device="A100-SXM4-80GB", steps=12_000, steps_per_second=30.0, work_fraction=0.75, loss=0.5)
    slow = replace(MEMBER, name="[w2]", stream=3, steps=4000, steps_per_second=10.0, work_fraction=0.25, loss=1.5)
    lines = show_on_terminal(monkeypatch, [status_at(9, fast), status_at(10, fast, slow)], 80, 24)
    assert [" ".join(line.split()) for line in lines if "━" not in line] == [
        "run mine phase running workers 2 active",
        "progress 50.0% time left 10 s run time 10 s",
        "loss 1 total steps/s 40 traffic 3.0 MB/s",
        "worker state device steps steps/s work loss idle",
        "w0 active A100-SXM4-80GB 12,000 30 75.0% 0.5 0.0%",
        "[w2] active cpu 4,000 10 25.0% 1.5 0.0%",
    ]


def test_pipe_gets_new_events_and_periodic_progress_lines(monkeypatch: pytest.MonkeyPatch) -> None:
    earlier = DepartureStatus(name="earlier", reason="left", ago_s=30.0)
    crash = DepartureStatus(name="w1", reason="stream-closed")
    w0, w1 = replace(MEMBER, joined_ago_s=60.0), replace(MEMBER, name="w1", stream=2)
    statuses = [status_at(0, w0, departures=(earlier,)), status_at(1, w0, w1, departures=(earlier,))]
    statuses += [status_at(second, w0, departures=(earlier, crash)) for second in range(2, 7)]
    departures = earlier, crash, DepartureStatus(name="w0", reason="finished")
    statuses.append(replace(status_at(7, departures=departures), phase="finished", progress=1.0, eta_s=None))
    output = io.StringIO()
    with StatusDisplay(output) as view:
        for status in statuses:
            monkeypatch.setattr(display, "time", SimpleNamespace(monotonic=lambda at=status.elapsed_s: at))
            view.show(status)
    assert output.getvalue().splitlines() == [
        "the run is running",
        "progress: 0 ms elapsed, 0% done, 20 s left, 1 worker, round 0",
        "w1 joined",
        f"w1 left: {DEPARTURE_REASONS[LeaveReason.STREAM_CLOSED]}",
        "progress: 5 s elapsed, 25% done, 15 s left, 1 worker, round 5",
        "the run is finished",
        "progress: 7 s elapsed, 100% done, round 7",
    ]


def test_total_step_rate_excludes_silent_and_draining_workers() -> None:
    member = replace(MEMBER, steps_per_second=12_000.0)
    status = status_at(1, member, replace(member, done=True), replace(member, last_seen_s=60.0))
    assert format_headline(status)["total steps/s"] == "12,000"


@pytest.mark.parametrize("verbose", [False, True])
@pytest.mark.parametrize("workers", [1, 8, 60])
@pytest.mark.parametrize(("width", "height"), [(80, 24), (160, 50)])
def test_view_fits_terminal_and_counts_hidden_workers(
    monkeypatch: pytest.MonkeyPatch, workers: int, width: int, height: int, verbose: bool
) -> None:
    members = [replace(MEMBER, stream=i, name=f"worker-{i}", slot=i) for i in range(workers)]
    lines = show_on_terminal(monkeypatch, [status_at(1), status_at(2, *members)], width, height, verbose=verbose)
    assert len(lines) < height
    assert "?" not in "".join(line for line in lines if "━" not in line).encode("ascii", "ascii_fallback").decode()
    shown = {line.split()[0] for line in lines if line.startswith("worker-")}
    hidden = re.fullmatch(r"(\d+) more workers are not shown", lines[-1])
    assert shown
    assert len(shown) + (int(hidden[1]) if hidden else 0) == workers


def test_narrow_table_drops_last_columns_unless_verbose(monkeypatch: pytest.MonkeyPatch) -> None:
    def headings(width: int, *, verbose: bool) -> str:
        lines = show_on_terminal(monkeypatch, [status_at(1, MEMBER)], width, 50, verbose=verbose)
        return " ".join(line for line in lines if line.startswith("worker "))

    assert headings(45, verbose=False).split() == ["worker", "state", "device", "steps", "steps/s", "work"]
    for width in (80, 250):
        assert all(heading in headings(width, verbose=True) for heading in COLUMNS.values())


def test_every_status_field_has_description() -> None:
    for cls in (RunStatus, MemberStatus, DepartureStatus):
        assert all(field.metadata["text"].endswith(".") for field in fields(cls))


async def _stop(address: str) -> None:
    client = AdminClient(address, ClientSecurity())
    try:
        await client.stop("enough")
    finally:
        await client.close()


@pytest.mark.slow
def test_watch_reports_server_that_stops_responding(processes: Processes) -> None:
    server = processes.server("--min-workers", "2")
    watcher = processes.loscar("status", server.address, "--watch")
    watcher.wait_for_output("the run is waiting")
    server.popen.kill()
    assert watcher.wait() == 4
    error_lines = watcher.err.strip().splitlines()
    assert error_lines[0].startswith(
        "loscar: the server stopped responding (the run was waiting at round 0 a moment ago): "
    )
    assert len(error_lines) == 2


@pytest.mark.slow
@pytest.mark.timeout(180)
def test_watch_reports_worker_crash_and_end_of_run(processes: Processes) -> None:
    run = ("--min-workers", "2", "--local-steps", "3", "--density", "0.5")
    server = processes.server(
        *run, "--linger", "5m", "--recovery-timeout", "0s"
    )  # The final round does not wait for the dead worker.
    names = ("w0", "w1")
    workers = [processes.loscar(*WORKER, server.address, "--name", n, cwd=HARNESS) for n in names]
    plain = processes.loscar("status", server.address, "--watch")
    with Terminal("status", server.address, "--watch", "--verbose", columns=160, lines=50) as terminal:
        terminal.read_until(r"w0 +active .* \d+(\.\d+)? ms ")
        workers[1].signal(signal.SIGKILL)
        terminal.read_until(r"w1 left: the connection broke")
        plain.wait_for_output("w1 left: the connection broke")
        wait_until(lambda: len(status_of(server.address).members) == 1, "the server has noticed the crash")
        asyncio.run(_stop(server.address))
        terminal.read_until(r"finished: enough")
        assert terminal.wait() == 0
    assert plain.wait() == 0
    assert "the run is finished: enough" in plain.out
    assert "\x1b" not in plain.out
    assert re.search(r"^progress: .* elapsed, 100% done, .*round \d+$", plain.out, re.MULTILINE)
    assert workers[0].wait() == 0
