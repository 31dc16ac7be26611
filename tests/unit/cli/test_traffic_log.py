"""Tests of the line with a machine's traffic per hour."""

from __future__ import annotations

from loscar_cli.launch.traffic_log import TrafficLog
from loscar_cli.log_format import DetailLine
from loscar_core.server.status import MemberStatus, RunStatus


def test_traffic_covers_own_workers_and_statuses_but_neither_the_download_nor_a_reconnect() -> None:
    log, lines, num_bytes = TrafficLog(), [], 0
    for second in range(100):
        num_bytes = 0 if second == 30 else num_bytes + (10**6 if second < 10 else 4500)
        state = "joining" if second < 10 else "active"
        members = tuple(MemberStatus(name=name, state=state, bytes_transferred=num_bytes) for name in "abc")
        status = RunStatus(phase="running", elapsed_s=second, members=members)
        lines += log.update(status, own_names=("a", "b"), status_bytes=1000 * second)
    assert len(lines) == 1
    assert "a sends and receives about 36.0 MB per hour" in lines[0]


def test_only_the_first_estimate_is_for_the_terminal() -> None:
    log, lines = TrafficLog(), []
    for second in range(20):
        member = MemberStatus(name="a", state="active", bytes_transferred=1000 * second**2)
        lines += log.update(RunStatus(phase="running", elapsed_s=second, members=(member,)), ["a"], status_bytes=0)
    assert [isinstance(line, DetailLine) for line in lines] == [False, True]
