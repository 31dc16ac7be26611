"""The server tells each site how slowly to step, so that no loop ends long before the run."""

from __future__ import annotations

from typing import Any

import pytest

from loscar_core.protocol.messages import Heartbeat, HeartbeatReply, WorkerReport, WorkReport
from tests.harness.protocol.scripted_server import ScriptedServer

STEP_S = {1: 0.01, 2: 0.04}


def ask_for_paces(totals: tuple[int, int], *, data_differ: bool = False, **config: Any) -> list[float]:
    """Return the seconds per step of a fast and a slow site after 4 s, in which they have taken 400 and 100 steps."""
    server = ScriptedServer(config={"local_steps": None} | config).start(1, 2)
    assert server.machine.handler.aggregator is not None
    server.machine.handler.aggregator.weighting.data_differ = data_differ
    for elapsed_s in (2.0, 4.0, 4.0):
        for (peer, step_s), total in zip(STEP_S.items(), totals, strict=True):
            report = WorkerReport(round(elapsed_s / step_s), elapsed_s=elapsed_s, work=WorkReport(total_steps=total))
            server.send(peer, Heartbeat(0, 0, report))
    return [server.received(peer, HeartbeatReply)[-1].min_step_s for peer in STEP_S]


@pytest.mark.parametrize(
    ("totals", "config", "expected_s"),
    [
        pytest.param((800, 800), {}, [0.07, 0], id="equal loops"),
        pytest.param((4400, 200), {}, [0, 0.32], id="small slow site"),
        pytest.param((800, 10**9), {}, [0.32, 0], id="endless loop"),
        pytest.param((800, 0), {"max_steps": 1000}, [0.06, 0], id="limit beyond the loop"),
        pytest.param((2000, 2000), {"max_steps": 1000}, [0, 0], id="limit within the loops"),
        pytest.param((800, 0), {"duration_s": 20.0}, [0.05, 0], id="duration"),
        pytest.param((0, 0), {}, [0, 0], id="unknown lengths"),
        pytest.param((800, 800), {"local_steps": 4}, [0, 0], id="fixed schedule"),
    ],
)
def test_site_spreads_its_steps_over_the_rest_of_the_run(
    totals: tuple[int, int], config: dict[str, Any], expected_s: list[float]
) -> None:
    assert ask_for_paces(totals, **config) == pytest.approx(expected_s, rel=0.02)


def test_leading_site_with_other_data_falls_back_if_no_end_is_known() -> None:
    assert ask_for_paces((0, 0), data_differ=True) == pytest.approx([0.16, 0])
    assert ask_for_paces((0, 0), data_differ=True, duration_s=20.0) == [0, 0]


def test_stalled_site_does_not_hold_back_a_loop_of_unknown_length() -> None:
    server = ScriptedServer(config={"local_steps": None}).start(1, 2)
    assert server.machine.handler.aggregator is not None
    server.machine.handler.aggregator.weighting.data_differ = True
    paces_s = []
    for elapsed_s in range(2, 60, 2):
        server.send(2, Heartbeat(0, 0, WorkerReport(min(100, 25 * elapsed_s), elapsed_s=elapsed_s)))
        server.send(1, Heartbeat(0, 0, WorkerReport(100 * elapsed_s, elapsed_s=elapsed_s)))
        paces_s.append(server.received(1, HeartbeatReply)[-1].min_step_s)
    assert paces_s[1] > 0 == paces_s[-1]
