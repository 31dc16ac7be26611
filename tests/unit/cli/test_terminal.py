"""Tests of the terminal view of a run, and of the status history that it shares with the dashboard."""

from __future__ import annotations

import asyncio
import io
import re
import signal
from collections.abc import Sequence
from dataclasses import fields, replace
from itertools import pairwise

import pytest
from rich.console import Console

from loscar_cli import stdio  # noqa: F401  # registers "ascii_fallback"
from loscar_cli.main import main
from loscar_cli.monitor import display
from loscar_cli.monitor.dashboard.history import (
    MAX_CURVE_POINTS,
    MAX_EVENTS,
    MAX_MEMBERS,
    MAX_TRACKED_WORKERS,
    StatusHistory,
)
from loscar_cli.monitor.display import StatusDisplay
from loscar_cli.monitor.status_text import COLUMNS, DEPARTURE_REASONS, format_notes
from loscar_core.protocol.messages import LeaveReason
from loscar_core.server.status import DepartureStatus, MemberStatus, RunStatus, ShareStatus
from loscar_proto.rpc.admin_client import AdminClient
from loscar_proto.rpc.auth import ClientSecurity
from tests.harness.paths import SCRIPTS
from tests.harness.processes.commands import Processes, status_of, wait_until
from tests.harness.processes.pseudo_terminal import Terminal

WORKER = ["join", "--task", "tiny_task:Tiny", "--step-time", "2ms"]
RUN = RunStatus(run_name="mine", phase="running", term=1, elapsed_s=0.0, num_parameters=1000, coordinates=50)
MEMBER = MemberStatus(
    name="w0", slot=0, state="active", contributed=7, missed=3, deadline_s=90.0, latency_s=0.5, local_steps=4,
    overlap_steps=2, device="cpu",
)  # fmt: skip


def status_at(
    second: int, *members: MemberStatus, departures: tuple[DepartureStatus, ...] = (), departed: int = 0
) -> RunStatus:
    """Return the status of the run `second` seconds after its start."""
    return replace(
        RUN, progress=second / 20, eta_s=20.0 - second, elapsed_s=float(second), round=second,
        duration_s=float(second), step=second, total_steps=20,
        members=members, departures=departures[-256:], departure_counts={"left": departed or len(departures)},
        bytes_in=2_000_000 * second, bytes_out=1_000_000 * second,
    )  # fmt: skip


# --- the history --------------------------------------------------------------------------------------------


def test_page_gets_only_new_points_unless_it_comes_from_another_process() -> None:
    earlier = [replace(status_at(1, replace(MEMBER, elapsed_s=1.0, loss=3.0)), validation_loss=4.0)]
    history = StatusHistory(earlier)
    history.add(replace(status_at(2, replace(MEMBER, elapsed_s=2.0, loss=2.0)), validation_loss=4.0), 0.0)
    assert history.since(1)["losses"] == {"w0": [[2, 2.0, 2.0, 2]]}
    assert history.since(10**9)["losses"] == {"w0": [[1, 1.0, 3.0, 1], [2, 2.0, 2.0, 2]]}
    assert history.since(0)["validation_losses"] == [[1, 1.0, 4.0, 1]]


def test_loss_curve_of_a_resumed_run_never_goes_back_in_time() -> None:
    history = StatusHistory()
    for number, elapsed_s in enumerate((10.0, 17.0, -1.0, 15.0, 19.0)):
        history.add(replace(status_at(1, replace(MEMBER, elapsed_s=number, loss=1.0)), elapsed_s=elapsed_s), 0.0)
    assert [point[1] for point in history.since(0)["losses"]["w0"]] == [10.0, 17.0, 19.0]


def test_finished_run_does_not_count_its_workers_as_active() -> None:
    history = StatusHistory()
    history.add(replace(status_at(20, MEMBER), phase="finished"), 0.0)
    assert history.since(0)["summary"]["workers"] == "1"


def test_finished_run_keeps_the_times_of_workers_that_have_left() -> None:
    history = StatusHistory()
    history.add(status_at(1, replace(MEMBER, compute_s=4), replace(MEMBER, name="w1", slot=1, compute_s=1)), 0.0)
    lost = DepartureStatus(name="w1", reason=LeaveReason.STREAM_CLOSED)
    history.add(status_at(2, replace(MEMBER, compute_s=5), departures=(lost,)), 0.0)
    assert len(history.since(0)["members"]) == 1
    departures = lost, DepartureStatus(name="w0", reason=LeaveReason.FINISHED)
    history.add(replace(status_at(3, departures=departures), phase="finished"), 0.0)
    members = history.since(0)["members"]
    assert [(member["cells"][0], member["times"][0]) for member in members] == [("finished", 5), ("left", 1)]


@pytest.mark.parametrize(
    ("phase", "reason", "detail", "state"),
    [
        ("running", LeaveReason.LEFT, "", "paused"),
        ("running", LeaveReason.SERVER_STOPPED, "", "paused"),
        ("running", LeaveReason.LEASE_EXPIRED, "", "interrupted"),
        ("running", LeaveReason.FAILED, "ValueError: bug", "failed"),
        ("running", LeaveReason.REJECTED, "worker w0 has diverged: its large updates", "diverged"),
        ("finished", LeaveReason.FAILED, "9 of 9 are not finite", "diverged"),
        ("finished", LeaveReason.FINISHED, "", "finished"),
    ],
)
def test_run_without_workers_says_how_it_has_stopped(phase: str, reason: str, detail: str, state: str) -> None:
    departure = DepartureStatus(name="w0", reason=reason, detail=detail)
    history = StatusHistory([status_at(1, MEMBER), replace(status_at(2, departures=(departure,)), phase=phase)])
    page = history.since(0, is_live=False)
    assert page["run"]["state"] == state
    assert detail in page["summary"]["phase"]
    assert "time left" not in page["summary"]
    assert [member["name"] for member in page["members"]] == ["w0"]


def test_failure_of_one_of_two_workers_is_a_warning() -> None:
    departure = DepartureStatus(name="w1", reason=LeaveReason.FAILED, detail="ValueError: bug")
    page = StatusHistory([status_at(2, MEMBER, departures=(departure,))]).since(0)
    assert (page["run"]["state"], page["warnings"]) == ("running", ["worker w1 failed: ValueError: bug"])


def test_charts_and_table_agree_with_the_headline_and_the_bars() -> None:
    member = replace(MEMBER, elapsed_s=9.0, loss=1.0, compute_s=3.0, idle_s=1.0, idle_fraction=0.11)
    page = StatusHistory([replace(status_at(9, member), duration_s=40.0, loss=1.5)]).since(0)
    cells = dict(zip(page["columns"], page["members"][0]["cells"], strict=True))
    assert (cells["idle"], cells["loss"]) == ("25.0%", page["summary"]["loss"])
    assert page["losses"]["w0"][-1][1] == 40


def test_validation_loss_is_drawn_at_the_step_of_its_model() -> None:
    history = StatusHistory([replace(status_at(9), validation_loss=4.0, validation_step=5)])
    assert history.since(0)["validation_losses"] == [[1, 9.0, 4.0, 5]]


def test_page_gets_the_shares_as_cells_and_not_as_padded_text() -> None:
    shares = (
        ShareStatus(name="desktop", share_fraction=0.66),
        ShareStatus(name="old-pc", share_fraction=0.33, saved_s=30.0, helps=True, alone_s=90.0),
        ShareStatus(name="phone", share_fraction=0.01, helps=False),
    )
    status = replace(status_at(20), phase="finished", shares=shares, fastest_worker="desktop", alone_s=50, speedup=2.5)
    state = StatusHistory([status]).since(0)
    assert "of the batches" not in state["gain"]
    assert [share["cells"] for share in state["shares"]] == [
        ["66%", "–", "about 50 s"],
        ["33%", "about 30 s", "about 90 s"],
        ["1%", "did not help", "–"],
    ]


def test_silent_worker_is_marked_silent() -> None:
    history = StatusHistory()
    history.add(status_at(7, replace(MEMBER, last_seen_s=7.0)), 7.0)
    assert history.since(0)["members"][0]["cells"][0] == "silent"


def test_history_is_bounded_under_churn() -> None:
    history = StatusHistory()
    for second in range(3 * MAX_CURVE_POINTS):
        passer_by = replace(MEMBER, name=f"passer-by {second}", slot=1)
        history.add(status_at(second, replace(MEMBER, elapsed_s=second + 1.0, loss=1.0), passer_by), float(second))
    state = history.since(0)
    assert len(state["losses"]) == MAX_TRACKED_WORKERS
    assert f"passer-by {second}" in state["losses"]
    assert len(state["events"]) == MAX_EVENTS
    points = state["losses"]["w0"]
    assert MAX_CURVE_POINTS / 2 <= len(points) <= MAX_CURVE_POINTS
    assert len({b[1] - a[1] for a, b in pairwise(points)}) == 1, "even spacing"


def test_every_departure_reason_has_description() -> None:
    assert set(DEPARTURE_REASONS) == set(LeaveReason)


def test_members_above_limit_are_counted_as_hidden() -> None:
    history = StatusHistory()
    history.add(status_at(0, *(replace(MEMBER, name=f"w{i}") for i in range(MAX_MEMBERS + 2))), 0.0)
    state = history.since(0)
    assert state["summary"]["workers"] == f"{MAX_MEMBERS + 2} active"
    assert len(state["members"]) == len(state["losses"]) == MAX_MEMBERS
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
        view.show(status)
    lines = console.render_lines(view._live.get_renderable(), pad=False)
    return ["".join(segment.text for segment in line) for line in lines]


def test_notes_list_each_absent_worker_once() -> None:
    back, lost = replace(MEMBER, name="back"), DepartureStatus(name="lost", reason="stream-closed", ago_s=40.0)
    failed = DepartureStatus(name="failed", reason="failed", detail="no disk", ago_s=5.0)
    departures = replace(lost, name="back"), lost, replace(lost, ago_s=20.0), failed
    assert format_notes(replace(status_at(1, back, departures=departures), warnings=("the seeds differ",))) == [
        "warning: the seeds differ",
        "lost left 20 s ago: the connection broke, or the process died; it may come back",
        "failed left 5 s ago: it reported an error (no disk)",
    ]


def test_default_view_shows_summary_without_protocol_details(monkeypatch: pytest.MonkeyPatch) -> None:
    fast = replace(MEMBER, device="A100-SXM4-80GB", batches_per_second=30.0, loss=0.5)
    slow = replace(MEMBER, name="[w2]", batches_per_second=10.0, loss=1.5)
    shares = ShareStatus(name="w0", share_fraction=0.75), ShareStatus(name="[w2]", share_fraction=0.25)
    status = replace(status_at(10, fast, slow), loss=0.75, shares=shares)
    lines = show_on_terminal(monkeypatch, [status], 80, 24)
    assert [" ".join(line.split()) for line in lines if "━" not in line] == [
        "run mine phase running run time 10 s",
        "step 10 of 20 time left 10 s loss 0.75",
        "workers 2 active",
        "w0 75% of the batches",
        "[w2] 25% of the batches",
        "worker state device batches/s loss idle",
        "w0 active A100-SXM4-80GB 30 0.5 0.0%",
        "[w2] active cpu 10 1.5 0.0%",
    ]


def test_pipe_gets_events_and_periodic_progress_lines() -> None:
    w0, w1 = replace(MEMBER, elapsed_s=1.0), replace(MEMBER, name="w1")
    crash = DepartureStatus(name="w1", reason="stream-closed")
    statuses = [status_at(0, w0), status_at(1, w0, w1)]
    statuses += [status_at(second, w0, departures=(crash,)) for second in range(2, 15)]
    departures = crash, DepartureStatus(name="w0", reason="finished")
    statuses.append(replace(status_at(20, departures=departures), phase="finished"))
    output = io.StringIO()
    with StatusDisplay(output) as view:
        for status in statuses:
            view.show(status)
    assert output.getvalue().splitlines() == [
        "w0 joined",
        "the run is running",
        "w1 joined",
        f"w1 left: {DEPARTURE_REASONS[LeaveReason.STREAM_CLOSED]}",
        "step 10/20  10 s left",
        "the run is finished",
    ]


@pytest.mark.parametrize("verbose", [False, True])
@pytest.mark.parametrize("workers", [1, 8, 60])
@pytest.mark.parametrize(("width", "height"), [(80, 24), (160, 50)])
def test_view_fits_terminal_and_counts_hidden_workers(
    monkeypatch: pytest.MonkeyPatch, workers: int, width: int, height: int, verbose: bool
) -> None:
    members = [replace(MEMBER, name=f"worker-{i}", slot=i) for i in range(workers)]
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

    assert headings(40, verbose=False).split() == ["worker", "state", "device", "batches/s", "loss"]
    for width in (80, 250):
        assert all(heading in headings(width, verbose=True) for heading in COLUMNS.values())


def test_every_status_field_has_description() -> None:
    for cls in (RunStatus, MemberStatus, ShareStatus, DepartureStatus):
        assert all(field.metadata["text"].endswith(".") for field in fields(cls))


async def _stop(address: str) -> None:
    client = AdminClient(address, ClientSecurity())
    try:
        await client.stop("enough")
    finally:
        await client.close()


@pytest.mark.slow
def test_watch_gives_up_on_a_server_that_does_not_return(
    processes: Processes, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    server = processes.server("--min-workers", "2")
    monkeypatch.setattr("loscar_cli.commands.status.RECONNECT_TIMEOUT_S", 0.0)
    monkeypatch.setattr(StatusDisplay, "show", lambda *_: server.popen.kill())
    assert main(["status", server.address, "--watch"]) == 4
    assert "the server stopped responding while the run was waiting at step 0: " in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.timeout(180)
def test_watch_reports_worker_crash_and_end_of_run(processes: Processes) -> None:
    run = ("--min-workers", "2", "--local-steps", "3", "--density", "0.5")
    server = processes.server(
        *run, "--linger", "5m", "--recovery-timeout", "0s"
    )  # The final round does not wait for the dead worker.
    names = ("w0", "w1")
    workers = [processes.loscar(*WORKER, server.address, "--name", n, cwd=SCRIPTS) for n in names]
    plain = processes.loscar("status", server.address, "--watch")
    with Terminal("status", server.address, "--watch", "--verbose", columns=160, lines=50) as terminal:
        terminal.read_until(r"w0 +active .* \d+(\.\d+)? ms ")
        plain.wait_for_output("w1 joined")  # The command polls, and reports only the workers that it has seen.
        workers[1].signal_group(signal.SIGKILL)
        terminal.read_until(r"w1 left: the connection broke")
        plain.wait_for_output("w1 left: the connection broke")
        wait_until(lambda: len(status_of(server.address).members) == 1, "the server has noticed the crash")
        asyncio.run(_stop(server.address))
        terminal.read_until(r"finished: enough")
        assert terminal.wait() == 0
    assert plain.wait() == 0
    assert "the run is finished: enough" in plain.out
    assert "\x1b" not in plain.out
    assert re.search(r"^Finished in ", plain.out, re.MULTILINE)
    assert workers[0].wait() == 0
