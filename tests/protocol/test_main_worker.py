"""Random schedules in which loops stand still, machines fall asleep, and the main worker crashes.

No timeout of the server can expire in them, so a run that waits for the wrong worker never ends.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from loscar_core.protocol.config import RunConfig
from loscar_core.server.config import ServerLimits
from loscar_core.server.membership.member import MemberState
from loscar_core.split_work.micro_batches import TICKS_PER_STEP
from tests.harness.protocol.cluster import Cluster, SimWorker
from tests.harness.protocol.split_loop import PER_STEP

STEPS = 80
COMPUTE_S = 0.3
NEVER_S = 1e6
MAX_END_S = 15.0
"""Virtual seconds for the deadlines and the last rounds, apart from the time that the other workers have saved."""

SEEDS = [*range(4), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(4, 24))]


class Fleet(Cluster):
    """A run that splits work, whose first worker is the main worker because it joins first.

    Attributes:
        asleep: The workers whose machines do nothing at all. The loop of a worker with the `speed` 0 stands still.
    """

    def __init__(self, seed: int) -> None:
        count = random.Random(seed).randint(2, 4)
        timeouts = {"worker_timeout_s": NEVER_S, "round_timeout_s": NEVER_S, "recovery_timeout_s": NEVER_S}
        limits = ServerLimits(min_workers=count, **timeouts)  # type: ignore[arg-type]
        super().__init__(count, RunConfig(seed=seed, steps=STEPS), seed=seed, limits=limits)
        self.asleep: set[SimWorker] = set()
        self.main, *self.others = self.workers
        self.connect_all()
        self.drain()

    @property
    def saved_s(self) -> float:
        """The time that the main worker would have needed for the micro-batches of the others."""
        return COMPUTE_S * sum(len(worker.loop.trained) for worker in self.others if worker.loop)

    def add_worker(self, *args: Any, **kwargs: Any) -> SimWorker:
        worker = super().add_worker(*args, **kwargs)
        assert worker.loop is not None
        worker.loop.compute_s = COMPUTE_S
        return worker

    def deliver_up(self, worker: SimWorker) -> None:
        if worker not in self.asleep:
            super().deliver_up(worker)

    def deliver_down(self, worker: SimWorker) -> None:
        if worker not in self.asleep:
            super().deliver_down(worker)

    def step(self) -> None:
        worker = self.random.choice(self.workers)
        if self.random.random() < 0.1 and worker not in self.asleep and not worker.stopped:
            worker.send_heartbeat()
        super().step()

    def run_until(self, condition: Callable[[], bool]) -> None:
        self.run(50_000, condition)

    def run_to_step(self, step: int) -> None:
        loop = self.main.loop
        assert loop is not None
        self.run_until(lambda: loop.cursor.position >= step * TICKS_PER_STEP)

    def check_final_models(self) -> None:
        """Wake all workers, and check that they end with one model, and that the account hides no missing batch."""
        self.asleep.clear()
        for worker in self.workers:
            worker.speed = 1.0
        self.run_until(lambda: all(worker.stopped for worker in self.workers))
        assert self.machine.config.main_worker == self.main.name
        assert self.machine.replica is not None
        for worker in self.workers:
            if not worker.crashed:
                np.testing.assert_array_equal(worker.live, self.machine.replica.vector)
        trained = {number for worker in self.workers if worker.loop for number in worker.loop.trained}
        assert self.machine.split_run.scheduler.counts.never_trained >= STEPS * PER_STEP - len(trained)


@pytest.mark.extended
@pytest.mark.parametrize("seed", SEEDS)
def test_run_ends_with_the_main_loop_whatever_the_other_workers_do(seed: int) -> None:
    fleet = Fleet(seed)
    for worker, step in zip(fleet.others, sorted(fleet.random.sample(range(1, STEPS), 3)), strict=False):
        fleet.run_to_step(step)
        fault = fleet.random.choice(["slow", "stuck", "asleep", "dead"])
        worker.speed = 0.01 if fault == "slow" else 0.0
        if fault == "asleep":
            fleet.asleep.add(worker)
        elif fault == "dead":
            fleet.cut(worker, noticed=True)
            worker.crashed = True
    fleet.run_to_step(STEPS)
    loop_ended_s = fleet.now
    fleet.run_until(lambda: fleet.main.finished)
    assert fleet.now - loop_ended_s < MAX_END_S + fleet.saved_s / 2
    fleet.check_final_models()


@pytest.mark.extended
@pytest.mark.parametrize("returns", ["at once", "after the end", "never"])
@pytest.mark.parametrize("seed", SEEDS)
def test_others_train_on_after_the_main_worker_has_crashed(seed: int, returns: str) -> None:
    fleet = Fleet(seed)
    fleet.run_to_step(fleet.random.randrange(5, STEPS - 5))
    fleet.cut(fleet.main, noticed=True)
    fleet.main.crashed = True
    for worker in fleet.others[1:]:
        worker.speed = fleet.random.choice([0.0, 1.0])
    if returns == "at once":
        fleet.connect(fleet.add_worker(fleet.main.name))
    fleet.run_until(lambda: fleet.others[0].finished)
    assert fleet.machine.split_run.scheduler.end.tick == STEPS * TICKS_PER_STEP
    if returns == "after the end":
        fleet.connect(fleet.add_worker(fleet.main.name))
    fleet.check_final_models()


@pytest.mark.extended
def test_run_waits_for_the_loop_of_a_main_worker_that_evaluates() -> None:
    fleet = Fleet(0)
    fleet.run_to_step(STEPS // 2)
    fleet.main.speed = 0.0
    fleet.run_until(lambda: all(worker.session.stats.draining for worker in fleet.others))
    others_ended_s = fleet.now
    fleet.run_until(lambda: fleet.now > others_ended_s + 2 * MAX_END_S)
    assert fleet.machine.ending.stop_reason is None
    fleet.check_final_models()


@pytest.mark.extended
def test_run_ends_although_a_worker_misses_the_rounds_after_its_last_step() -> None:
    """The training rounds do not wait for such a worker, so only the final round can use up its deadline."""
    fleet = Fleet(0)
    stuck = fleet.others[0]
    fleet.run_to_step(STEPS // 2)
    fleet.main.speed = 0.0
    fleet.run_until(lambda: stuck.session.stats.draining)
    stuck.speed = 0.0
    fleet.run_until(lambda: fleet.machine.members.names.by_name[stuck.name].state is MemberState.SUSPENDED)

    fleet.main.speed = 1.0
    fleet.run_to_step(STEPS)
    deadline_s = fleet.now + MAX_END_S + fleet.saved_s / 2
    fleet.run_until(lambda: fleet.main.finished or fleet.now > deadline_s)
    assert fleet.main.finished
    fleet.check_final_models()


@pytest.mark.parametrize("has_checkpoint", [False, True])
def test_restarted_server_keeps_the_main_worker_although_another_returns_first(has_checkpoint: bool) -> None:
    fleet = Fleet(0)
    fleet.run_to_step(STEPS // 2)
    if has_checkpoint:
        fleet.save()
    fleet.kill_server()
    fleet.start_server()
    for worker in reversed(fleet.workers):
        fleet.connect(worker)
        fleet.deliver_up(worker)
    fleet.check_final_models()
