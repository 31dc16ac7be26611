"""The weights that a server gives to contributions, message by message."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from loscar_core.protocol.config import Aggregation, OuterStepMode
from loscar_core.server import effects as fx
from loscar_core.server.status_builder import build_status
from loscar_core.worker.contribution_builder import UnsentSteps
from tests.harness.protocol.scripted_server import ScriptedServer


class Workers(ScriptedServer):
    """A server with dense rounds, whose workers report step counts and send constant updates."""

    def __init__(self, count: int, **settings: Any) -> None:
        settings["config"] = {"outer_step": OuterStepMode.OFF, **settings.get("config", {})}
        super().__init__(num_parameters=64, **settings)
        self.start(*range(count))
        self.total_steps = [0] * count
        self.included_at = [0] * count  # The run's step count after each worker's last round.

    def play(self, *contributions: tuple[int, float] | None, buffers: tuple[float, ...] = ()) -> float:
        """Play one round, and return how far it moves the global model.

        Args:
            contributions: (steps, value of the update) for each worker, or None for a worker that misses the round.
            buffers: Value of each worker's buffers, if the model has any.
        """
        replica = self.machine.replica
        assert replica is not None
        before, previous_round = float(replica.vector[0]), self.round
        for peer, contribution in enumerate(contributions):
            if contribution is not None:
                steps, value = contribution
                self.total_steps[peer] += steps
                total, missed = self.total_steps[peer], replica.steps - self.included_at[peer]
                message = self.contribution(
                    value, total_steps=total, update_steps=steps, run_steps=total, missed_steps=missed
                )
                self.send(peer, message if value else replace(message, values=b""))
                if buffers:
                    self.send(peer, self.contribution(buffers[peer], bucket=1))
        if self.round == previous_round:
            self.tick(self.now + self.machine.limits.round_timeout_s)
        assert self.round == previous_round + 1
        for peer, contribution in enumerate(contributions):
            self.drained(peer)
            if contribution is not None:
                self.included_at[peer] = replica.steps
        return float(replica.vector[0]) - before


@pytest.mark.parametrize("steps", [10, 50, 70, 100])
def test_workers_that_agree_move_the_model_as_far_as_the_fastest_one_from_the_first_round(steps: int) -> None:
    slower = (steps, steps / 10)
    assert Workers(4).play((100, 10.0), slower, slower, slower) == pytest.approx(10)


def test_progress_that_a_worker_repeats_after_starting_a_moment_later_counts_once() -> None:
    workers = Workers(2, config={"local_steps": None})
    assert workers.play((200, 10.0), (10, 4.0)) + workers.play((0, 0.0), (190, 6.0)) == pytest.approx(10, 0.01)


@pytest.mark.parametrize("aggregation", [Aggregation.EQUAL, Aggregation.MEAN])
def test_equal_weights_and_the_mean_ignore_step_counts(aggregation: Aggregation) -> None:
    assert Workers(2, config={"aggregation": aggregation}).play((100, 10.0), (10, 1.0)) == pytest.approx(5.5)


def test_an_idle_worker_has_no_weight_until_it_works_again() -> None:
    workers = Workers(2)
    assert workers.play((100, 2.0), (100, 2.0)) == pytest.approx(2)
    assert workers.play((100, 2.0), (0, 0.0)) == pytest.approx(2)
    assert workers.play((100, 2.0), (100, 4.0)) == pytest.approx(3)


@pytest.mark.parametrize("missed_rounds", [1, 2, 5])
def test_late_progress_is_not_applied_on_top_of_the_progress_of_the_others(missed_rounds: int) -> None:
    """Both workers move by 1 in every round, so the global model must too."""
    workers = Workers(2)
    moved = workers.play((100, 1.0), (100, 1.0))
    for _ in range(missed_rounds):
        moved += workers.play((100, 1.0), None)
    workers.ready(1)
    workers.send(1, workers.contribution(0.0, round=1))  # Its late message tells the server that it contributes again.
    moved += workers.play((100, 1.0), None)
    rounds = missed_rounds + 2
    moved += workers.play((100, 1.0), (100 * rounds, float(rounds)))
    assert moved == pytest.approx(workers.round, abs=0.01)


def test_the_final_round_and_the_buffers_are_weighted_by_work() -> None:
    workers = Workers(2, buffer_size=4)
    workers.stop()
    workers.play((90, 9.0), (10, 1.0), buffers=(5.0, 5.0))
    assert workers.play((90, 9.0), (10, 1.0), buffers=(10.0, 20.0)) == pytest.approx(9, rel=0.02)
    assert workers.machine.phase == "finished"
    assert workers.machine.replica is not None
    np.testing.assert_allclose(workers.machine.replica.buffers, 11, rtol=1e-6)


def test_a_new_server_weighs_by_recent_work_and_not_by_total_steps() -> None:
    workers = Workers(2)
    workers.total_steps = [500, 1_000_000]
    assert workers.play((100, 10.0), (10, 1.0)) == pytest.approx(10, rel=0.02)


@pytest.mark.parametrize("claimed_steps", [10**6, 2**63])
@pytest.mark.parametrize("value", [0.0, 1e-3, 1.0])
def test_a_false_step_count_is_never_worse_than_the_plain_mean(claimed_steps: int, value: float) -> None:
    workers = Workers(3)
    for _ in range(3):
        assert 2 / 3 - 1e-4 <= workers.play((100, 1.0), (100, 1.0), (claimed_steps, value)) <= 1 + 1e-4


def test_a_false_step_count_does_not_hide_a_huge_update() -> None:
    workers = Workers(3)
    assert workers.play((100, 1.0), (100, 1.0), (10**12, 1e6)) == pytest.approx(1)


def test_status_and_log_show_work_fractions_and_a_quarantined_worker() -> None:
    workers = Workers(3)
    workers.play((75, 1.0), (25, 1.0), (75, 1e4))
    members = build_status(workers.machine, workers.now).members
    assert [member.state for member in members] == ["active", "active", "quarantined"]
    assert [member.work_fraction for member in members] == pytest.approx([0.75, 0.25, 0])
    assert any(notice.text.startswith("worker w2 may be diverging") for notice in workers.logged(fx.LogLine))


def test_the_result_does_not_depend_on_the_order_of_arrival() -> None:
    results = set()
    for order in ((0, 1, 2), (2, 0, 1), (1, 2, 0)):
        server = ScriptedServer(num_parameters=2048).start(0, 1, 2)
        for peer in order:
            values = np.random.default_rng(peer).normal(size=2048).astype("<f4").tobytes()
            server.send(peer, server.contribution(values=values, total_steps=7**peer, update_steps=7**peer))
        assert server.round == 1
        assert server.machine.replica is not None
        results.add(server.machine.replica.vector.tobytes())
    assert len(results) == 1


def test_unsent_steps_count_from_the_last_round_that_included_the_coordinates() -> None:
    unsent = UnsentSteps(num_parameters=40)
    counted = []
    for total_steps in range(5, 35, 5):
        counted.append(unsent.steps_in(10, total_steps))
        unsent.on_included(10, total_steps)
    assert counted == [5, 10, 15, 20, 20, 20]
    assert unsent.steps_in(40, 30) == 8  # A dense round: the mean of 15, 10, 5 and 0.


@pytest.mark.parametrize(("update_steps", "max_count"), [(10, 120), (1 << 62, 1 << 25)])
def test_a_false_count_of_the_run_has_a_bounded_effect(update_steps: int, max_count: int) -> None:
    workers = Workers(1)
    workers.play((100, 1.0))
    workers.send(0, workers.contribution(1.0, total_steps=110, update_steps=update_steps, run_steps=1 << 62))
    assert 110 <= workers.machine.run_steps <= max_count


def test_total_of_falsely_dropped_steps_fits_into_a_checkpoint() -> None:
    workers = Workers(1)
    for _ in range(12):
        workers.send(0, workers.contribution(1.0, update_steps=1 << 62, missed_steps=1 << 62))
        workers.drained(0)
    *_, saved = workers.machine.iter_saved_state()
    assert saved is not None
    assert 0 < sum(saved.dropped_steps.values()) < 1 << 64
