"""Tests of a remote worker beside one on the server's machine, as `loscar launch` and `loscar join` start them."""

from __future__ import annotations

import pytest
from cluster import Cluster

from loscar_core.data.micro_batches import TICKS_PER_STEP, MicroBatchReport
from loscar_core.protocol.config import RunConfig
from loscar_core.server.config import ServerLimits
from loscar_core.server.phases.split_run import on_micro_batch_report
from loscar_lab.netem.link_spec import LinkSpec
from loscar_lab.plan.run_estimator import ClusterScenario, WorkerGroup, estimate_run


@pytest.mark.parametrize(("link", "num_stragglers"), [("rtt=100ms,rate=100mbit", 0), ("rtt=100ms,rate=1mbit", 1)])
def test_remote_worker_is_a_straggler_only_if_its_latency_exceeds_the_pauses(link: str, num_stragglers: int) -> None:
    assert count_stragglers("none", "none", link) == num_stragglers


def test_two_machines_hold_rounds_at_the_pace_of_their_link() -> None:
    assert count_stragglers("none", "rtt=100ms,rate=1mbit") == 0


def test_worker_that_reports_before_the_lead_gets_no_work_until_its_settings_are_compared() -> None:
    cluster = Cluster(2, RunConfig(steps=60), limits=ServerLimits(min_workers=2, lead_worker="w0"))
    cluster.connect_all()
    cluster.drain()
    server = cluster.machine.handler.server
    lead, joiner = (server.members.names.by_name[name] for name in ("w0", "w1"))
    report = MicroBatchReport(per_step=1, compute_s=1.0, lookahead_s=4.0)
    on_micro_batch_report(server, joiner, report)
    assert on_micro_batch_report(server, lead, report).held == ((0, 5 * TICKS_PER_STEP),)
    assert on_micro_batch_report(server, joiner, report).held


def count_stragglers(*links: str) -> int:
    groups = tuple(WorkerGroup(2.0, LinkSpec.parse(link)) for link in links)
    return estimate_run(ClusterScenario(14_000_000, groups, RunConfig(split_work=True))).num_stragglers
