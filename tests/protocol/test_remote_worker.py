"""Tests of a remote worker beside one on the server's machine, as `loscar launch` and `loscar join` start them."""

from __future__ import annotations

from functools import partial

import pytest

from loscar_cli.link_spec import LinkSpec
from loscar_core.compression.dtypes import WireDtype
from loscar_core.protocol.config import RunConfig
from loscar_core.server.config import ServerLimits
from loscar_core.server.coordination.loop_reports import on_micro_batch_report
from loscar_core.split_work.micro_batches import MicroBatchReport
from loscar_lab.simulator.result import SimulationPlan
from loscar_lab.simulator.worker_state import SimulatedWorker
from tests.harness.protocol.cluster import Cluster
from tests.harness.protocol.observed_simulation import ObservedSimulation, SimulatedMerge
from tests.harness.protocol.proxy_task import PROXY_SIZE, ProxyTask


@pytest.mark.extended
@pytest.mark.parametrize(("link", "num_stragglers"), [("rtt=100ms,rate=100mbit", 0), ("rtt=100ms,rate=1mbit", 1)])
def test_remote_worker_is_a_straggler_only_if_its_latency_exceeds_the_pauses(link: str, num_stragglers: int) -> None:
    assert count_stragglers("none", "none", link) == num_stragglers


def test_two_machines_hold_rounds_at_the_pace_of_their_link() -> None:
    assert count_stragglers("none", "rtt=100ms,rate=1mbit") == 0


def test_worker_that_reports_before_the_main_one_gets_no_work_until_its_settings_are_compared() -> None:
    cluster = Cluster(2, RunConfig(steps=60), limits=ServerLimits(min_workers=2, main_worker="w0"))
    cluster.connect_all()
    cluster.drain()
    server = cluster.machine.handler.server
    main, joiner = (server.members.names.by_name[name] for name in ("w0", "w1"))
    report = MicroBatchReport(per_step=1, compute_s=1.0, num_timed=1, is_early=True)
    on_micro_batch_report(server, joiner, report)
    waiting = server.split_run.scheduler.workers[joiner.incarnation]
    assert not waiting.held
    on_micro_batch_report(server, main, report)
    assert waiting.held


def count_stragglers(*links: str) -> int:
    specs, config = tuple(map(LinkSpec.parse, links)), RunConfig(split_work=True, duration_s=200)
    plan = SimulationPlan(ProxyTask(), config, len(links), specs, (2.0,) * len(links), payload_scale=4e6 / PROXY_SIZE)
    merges: list[SimulatedMerge] = []
    ObservedSimulation(plan, on_merge=merges.append).run()
    return len({merge.worker for merge in merges if merge.record.kind == "async"})


class LateJoinerSimulation(ObservedSimulation):
    """A simulation whose second worker starts while the run is under way."""

    def _start_worker(self, worker: SimulatedWorker) -> None:
        self._events.call_later(10.0 * worker.index, partial(super()._start_worker, worker))


@pytest.mark.extended
@pytest.mark.parametrize("link", ["rate=40mbit", "rtt=300ms,rate=40mbit"])
def test_simulated_worker_downloads_a_large_model_once_while_rounds_go_on(link: str) -> None:
    """A real server queues the next chunk when the previous one has left, and sends rounds between the chunks."""
    size = 20_000_000
    plan = SimulationPlan(
        ProxyTask(identical_models=False),
        RunConfig(duration_s=45, density=1 / 32, wire_dtype=WireDtype.INT2, sync_interval_s=0.3),
        2,
        (LinkSpec.parse("rate=1gbit"), LinkSpec.parse(link)),
        (0.5, 0.5),
        limits=ServerLimits(min_workers=1, start_delay_s=0.0),
        payload_scale=size / PROXY_SIZE,
    )
    merges: list[SimulatedMerge] = []
    LateJoinerSimulation(plan, on_merge=merges.append).run()
    own = [merge for merge in merges if merge.worker == 1 and merge.record.kind == "train" and merge.record.steps]
    assert own, "the worker takes part before the run ends"
    assert 4 * size < own[-1].wire_down < 2 * 4 * size
