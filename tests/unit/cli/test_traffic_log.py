"""Tests of the line with a machine's traffic per hour."""

from __future__ import annotations

from loscar_cli.monitor.traffic_log import TrafficLog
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
    assert "36.0 MB per hour" in lines[0]
