"""Tests of a remote worker beside one on the server's machine, as `loscar launch` and `loscar join` start them."""

from __future__ import annotations

import pytest

from loscar_core.protocol.config import RunConfig
from loscar_lab.plan.run_estimator import ClusterScenario, WorkerGroup, estimate_run
from loscar_netem.link_spec import LinkSpec


@pytest.mark.parametrize(("link", "num_stragglers"), [("rtt=100ms,rate=100mbit", 0), ("rtt=100ms,rate=1mbit", 1)])
def test_remote_worker_is_a_straggler_only_if_its_latency_exceeds_the_pauses(link: str, num_stragglers: int) -> None:
    groups = WorkerGroup(2.0, LinkSpec.parse("none")), WorkerGroup(2.0, LinkSpec.parse(link))
    scenario = ClusterScenario(14_000_000, groups, RunConfig(split_work=True))
    assert estimate_run(scenario).num_stragglers == num_stragglers
