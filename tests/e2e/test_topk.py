"""Tests of top-k selection with real processes: draining and shards."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import torch

import loscar
from loscar.session import Session
from tests.harness.processes.commands import DEADLINE_S, Processes, status_of, wait_until
from tests.harness.protocol.session_engine import engine_of

pytestmark = pytest.mark.timeout(150)

TOPK = (
    "--selection",
    "topk",
    "--wire-dtype",
    "float32",
    "--start-delay",
    "300ms",
    "--recovery-timeout",
    "1s",
    "--run-name",
    "largest",
)


class RandomWalkWorker:
    """A worker whose steps add random noise to a linear model, so that sent and unsent progress can be told apart."""

    def __init__(self, server: str, name: str, dimension: int = 500) -> None:
        self.model = torch.nn.Linear(dimension, 1, bias=False)
        with torch.no_grad():
            self.model.weight.zero_()
        self.rng = np.random.default_rng(len(name))
        self.session = loscar.join(server, self.model, name=name)

    def step(self) -> None:
        if not self.session.finished:
            size = self.model.weight.numel()
            with torch.no_grad():
                self.model.weight += torch.from_numpy(self.rng.normal(size=size).astype(np.float32))
            self.session.step()

    @property
    def unsent(self) -> np.ndarray:
        """Unsent progress: the local weights minus the replica."""
        return self.model.weight.detach().numpy().ravel() - engine_of(self.session).replica.vector


def join_workers(address: str, *names: str) -> list[RandomWalkWorker]:
    with ThreadPoolExecutor(len(names)) as pool:
        return list(pool.map(lambda name: RandomWalkWorker(address, name), names))


def step_until(workers: list[RandomWalkWorker], condition: Callable[[], bool], what: str) -> None:
    def once() -> bool:
        for worker in workers:
            worker.step()
        return condition()

    wait_until(once, what)


def test_draining_worker_sends_all_its_progress(processes: Processes) -> None:
    """The worker sends its largest changes first and continues until none are left."""
    server = processes.server(*TOPK, "--density", "0.1", "--local-steps", "1", "--min-workers", "2")
    stays, leaves = join_workers(server.address, "stays", "leaves")
    step_until([stays, leaves], lambda: status_of(server.address).round >= 3, "rounds are committed")
    assert np.abs(leaves.unsent).max() > 0.1
    with ThreadPoolExecutor(1) as pool:
        draining = pool.submit(leaves.session.drain, DEADLINE_S)
        step_until([stays], draining.done, "the worker drains")
        assert draining.result()
    np.testing.assert_allclose(leaves.unsent, 0, atol=1e-5)
    leaves.session.close()
    stays.session.close()


def test_each_shard_selects_within_its_own_range(processes: Processes) -> None:
    flags = [*TOPK, "--density", "0.1", "--local-steps", "1", "--min-workers", "2"]
    servers = [processes.server(*flags, "--shard", f"{i}/2", wait=False) for i in range(2)]
    for server in servers:
        server.wait_listening()
    workers = join_workers(";".join(server.address for server in servers), "w0", "w1")
    sessions: list[Session] = [worker.session for worker in workers]
    step_until(workers, lambda: all(status_of(s.address).round >= 4 for s in servers), "rounds on both")
    servers[0].end_run()
    with ThreadPoolExecutor(2) as pool:
        ending = [
            pool.submit(step_until, [worker], lambda s=worker.session: s.finished, "the end") for worker in workers
        ]
        for end in ending:
            end.result()
    first, second = (worker.model.weight.detach().numpy() for worker in workers)
    assert first.tobytes() == second.tobytes()
    for session in sessions:
        counts = session.status.contributions
        assert counts["sent"] == counts["included"] + counts["deferred"]
        session.close()
