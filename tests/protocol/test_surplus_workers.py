"""The server gives no work to a machine for which a script is too short."""

from __future__ import annotations

import re

import pytest

from loscar_core.protocol.config import RunConfig
from loscar_core.server.config import ServerLimits
from tests.harness.protocol.cluster import Cluster


@pytest.mark.parametrize(
    ("steps", "slowdowns", "min_workers", "is_surplus"),
    [
        (64, [1] * 4, 1, False),
        (64, [1] * 5, 1, True),
        (64, [1] * 5, 5, False),
        (96, [1] * 6, 1, False),
        (64, [1, 1, 2, 2, 2, 2], 1, False),
        (10_000, [1] * 17, 1, True),
    ],
    ids=["few machines", "too many", "asked for", "longer script", "slow machines", "beyond the scaling"],
)
def test_only_workers_beyond_the_useful_number_get_no_work(
    steps: int, slowdowns: list[int], min_workers: int, is_surplus: bool
) -> None:
    """The script has two micro-batches per step."""
    cluster = Cluster(len(slowdowns), RunConfig(steps=steps), limits=ServerLimits(min_workers=min_workers))
    for worker, slowdown in zip(cluster.workers, slowdowns, strict=True):
        assert worker.loop is not None
        worker.loop.compute_s = 100.0 * slowdown
    cluster.connect_all()
    cluster.drain()
    scheduled = cluster.machine.split_run.scheduler.workers.values()
    for _ in range(20_000):
        if sum(worker.num_trained > 0 for worker in scheduled) == len(slowdowns) - is_surplus and len(scheduled) == len(
            slowdowns
        ):
            break
        if cluster.random.random() < 0.1:
            cluster.random.choice(cluster.workers).send_heartbeat()
        cluster.step()
    else:
        pytest.fail("not all workers have trained")
    warned = re.findall(r"worker (\S+) gets no work", " ".join(cluster.machine.accountant.warnings))
    assert warned == ([list(scheduled)[-1].name] if is_surplus else [])
    assert [worker.name for worker in scheduled if not worker.num_trained] == warned
    assert [worker.name for worker in scheduled if worker.is_excluded] == warned
