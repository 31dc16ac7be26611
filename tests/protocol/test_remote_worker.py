"""Tests of a remote worker beside one on the server's machine, as `loscar launch` and `loscar join` start them."""

from __future__ import annotations

import pytest

from loscar_core.protocol.config import RunConfig
from loscar_lab.netem.link_spec import LinkSpec
from loscar_lab.plan.run_estimator import ClusterScenario, WorkerGroup, estimate_run


@pytest.mark.parametrize(("link", "num_stragglers"), [("rtt=100ms,rate=100mbit", 0), ("rtt=100ms,rate=1mbit", 1)])
def test_remote_worker_is_a_straggler_only_if_its_latency_exceeds_the_pauses(link: str, num_stragglers: int) -> None:
    assert count_stragglers("none", "none", link) == num_stragglers


def test_two_machines_hold_rounds_at_the_pace_of_their_link() -> None:
    assert count_stragglers("none", "rtt=100ms,rate=1mbit") == 0


def count_stragglers(*links: str) -> int:
    groups = tuple(WorkerGroup(2.0, LinkSpec.parse(link)) for link in links)
    return estimate_run(ClusterScenario(14_000_000, groups, RunConfig(split_work=True))).num_stragglers
