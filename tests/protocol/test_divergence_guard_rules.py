"""Each rule of the divergence guard has a case that succeeds with the rule and fails without it."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import replace
from functools import cache, partial
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from benchmarks._fleet import Fleet
from loscar_core.protocol.messages import Contribution
from loscar_core.server.aggregation import data_change
from loscar_core.server.aggregation import divergence_guard as guard
from loscar_core.server.aggregation.divergence_guard import DivergenceGuard
from tests.harness.protocol.fleets import FaultyFleet, Imitation

ALARM = "may be diverging"
task = cache(Imitation)


class RareReward(Imitation):
    """A policy gradient, whose loss is exactly 0 until an action gets a reward."""

    def __init__(self) -> None:
        super().__init__("adam")
        self.configure(lr=0.03, batch_size=4)
        self._generator = torch.Generator().manual_seed(0)

    def build_model(self) -> nn.Module:
        return nn.Linear(32, 500)

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        log_probabilities = model(torch.full((32,), 0.2)).log_softmax(0)
        actions = torch.multinomial(log_probabilities.exp(), 4, replacement=True, generator=self._generator)
        return -((actions == 0) * log_probabilities[actions]).mean()


@cache
def healthy_loss() -> float:
    return FaultyFleet(task(), [1]).loss()


def raises_no_alarm(run: FaultyFleet) -> bool:
    run.loss()
    return not run.logged(ALARM)


def high_rate_does_no_harm(factor: float, start: float = 0.6, **settings: Any) -> bool:
    run = FaultyFleet(task(), [1, 1], lr_factor=lambda i, done: factor if i and done >= start else 1, **settings)
    return run.loss() < 1.08 * healthy_loss()


def rare_reward_is_learned() -> bool:
    run = FaultyFleet(RareReward(), [1, 1], steps=200)
    return raises_no_alarm(run) and run.final_model(torch.full((32,), 0.2)).softmax(0)[0].item() > 0.5


def unequal_rates_are_accepted() -> bool:
    return raises_no_alarm(FaultyFleet(task("adam"), [1, 1], lr_factor=lambda index, _: 0.05 if index else 2))


def warm_restart_of_the_fastest_worker_is_accepted() -> bool:
    def restart(index: int, done: float) -> float:
        return 1 if done < 0.1 or (index == 0 and done > 0.8) else 0.001

    return raises_no_alarm(FaultyFleet(task("adam"), [1, 1], lr_factor=restart, report=lambda _: None))


def warm_up_of_a_newcomer_is_accepted() -> bool:
    fleet = Fleet((1, 1), pause=(0, 0.7))
    run = FaultyFleet(
        task("adam"), fleet, lr_factor=lambda i, done: 0.01 if i and done < 0.74 else 1, report=lambda _: None
    )
    return raises_no_alarm(run)


def intended_edit_is_accepted() -> bool:
    run = FaultyFleet(task("adam"), [1, 1])
    run.edit_weights(0, at_s=24, factor=0.1)
    return raises_no_alarm(run)


def common_rise_of_the_loss_is_accepted_in_the_end() -> bool:
    run = FaultyFleet(task("adam"), [1, 1], lr_factor=lambda index, done: 100 if done > 0.3 + 0.1 * index else 1)
    run.loss()
    return len(run.logged("the loss has risen on all workers")) == 2 and not run.logged("the final model lacks")


def hopeless_worker_is_stopped() -> bool:
    run = FaultyFleet(task("adam"), [1, 1], steps=400, lr_factor=lambda i, done: 1e3 if i and done > 0.05 else 1)
    run.loss()
    return "worker w1 has diverged" in str(run.errors.get(1))


def changed_data_are_learned(optimizer: str = "sgd") -> bool:
    """The inputs of one site shift, so that the global model's loss on them is many times the usual one."""
    run = FaultyFleet(task(optimizer), [1, 1], steps=400)
    run.shift_inputs_of_layer(1, "0", at_s=20, shift=3.0)
    old_loss = run.loss()
    run.final_model.register_forward_pre_hook(lambda _, inputs: inputs[0] + 3.0)
    new_loss = task(optimizer).evaluate(run.final_model).loss
    return bool(run.logged(ALARM)) and max(old_loss, new_loss) < 2 * healthy_loss()


def quarantine_lasts_while_the_loss_is_high() -> bool:
    """The updates of worker b shrink to just below the size that would begin a trial."""
    checker = DivergenceGuard(3.0, is_idle=lambda _: False)
    for number, (size, loss) in enumerate([(1.0, 1.0)] * 4 + [(9.0, 50.0)] + [(2.9, 50.0)] * 4, start=1):
        chunk = Contribution(1, number, 0, b"", 0, total_steps=16 * number, update_steps=16, loss=1.0)
        checker.on_contribution("a", b"a", chunk)
        checker.on_contribution("b", b"b", replace(chunk, loss=loss))
        checker.check_updates({"a": 1.0, "b": size}, 2, 1.0, is_last=False)
    return checker.is_quarantined("b")


def converged_site_is_kept(newcomer_loss: float = 5.0, steps_after_arrival: int = 48) -> bool:
    """Site a has converged when site b joins. Later, its loss triples and its updates grow."""
    checker = DivergenceGuard(3.0, is_idle=lambda _: False)
    arrival = 640
    for steps in range(16, arrival + steps_after_arrival + 1, 16):
        size, loss = (9.0, 0.03) if steps == arrival + steps_after_arrival else (1.0, 0.01)
        chunk = Contribution(1, steps, 0, b"", 0, total_steps=steps, update_steps=16, loss=loss)
        checker.on_contribution("a", b"a", chunk)
        if steps > arrival:
            checker.on_contribution("b", b"b", replace(chunk, total_steps=steps - arrival, loss=newcomer_loss))
        checker.check_updates({"a": size, "b": 1.0}, 1 + (steps > arrival), 1.0, is_last=False)
    return not checker.is_quarantined("a")


def fluctuation_is_accepted(
    usual_loss: float = 0.06, loss: float = 0.09, first_steps: int = 16, first_loss: float = 2.3
) -> bool:
    """Site b has learned its few classes, so the updates of site a suddenly look large. Site b began at 2.3."""
    checker = DivergenceGuard(3.0, is_idle=lambda _: False)
    for number, (size, reported) in enumerate([(1.0, usual_loss)] * 40 + [(4.0, loss)] * 4, start=1):
        chunk = Contribution(1, number, 0, b"", 0, total_steps=16 * number, update_steps=16, first_loss=2.3)
        steps = first_steps if number == 1 else 16
        checker.on_contribution("a", b"a", replace(chunk, loss=reported, update_steps=steps, first_loss=first_loss))
        checker.on_contribution("b", b"b", replace(chunk, loss=0.01))
        checker.check_updates({"a": size, "b": 1.0}, 2, 1.0, is_last=False)
    return not checker.notices and checker.verdict("a") is guard.Verdict.ACCEPT


def ignore_field(**default: Any) -> Any:
    original = DivergenceGuard.on_contribution
    return lambda self, name, incarnation, chunk: original(self, name, incarnation, replace(chunk, **default))


RULES: dict[str, tuple[Callable[[], bool], object, str, object]] = {
    "trial": (
        partial(high_rate_does_no_harm, 1000, start=0.9),
        DivergenceGuard,
        "_awaits_evidence",
        lambda *_, **__: False,
    ),
    "first loss": (
        partial(high_rate_does_no_harm, 15, start=0),
        DivergenceGuard,
        "on_contribution",
        ignore_field(first_loss=None),
    ),
    "no loss": (partial(high_rate_does_no_harm, 300, report=lambda _: None), guard, "EXTREME_SIZE_FACTOR", math.inf),
    "zero loss": (rare_reward_is_learned, guard, "ZERO_LOSS", 0.0),
    "tolerance": (unequal_rates_are_accepted, guard, "LOSS_TOLERANCE", 0.0),
    "peak size": (warm_restart_of_the_fastest_worker_is_accepted, guard, "MIN_FRACTION_OF_PEAK_SIZE", 0.0),
    "newcomer": (warm_up_of_a_newcomer_is_accepted, guard, "NEWCOMER_STEPS", 0),
    "arrival": (converged_site_is_kept, guard, "SETTLING_STEPS", 0),
    "small loss": (fluctuation_is_accepted, guard, "SMALL_LOSS_FRACTION", 0.0),
    "edit": (intended_edit_is_accepted, DivergenceGuard, "on_contribution", ignore_field(num_edits=0)),
    "release": (
        common_rise_of_the_loss_is_accepted_in_the_end,
        DivergenceGuard,
        "_release_if_all_are_quarantined",
        lambda _: None,
    ),
    "new data": (changed_data_are_learned, data_change, "MIN_FALL", math.inf),
    "hysteresis": (quarantine_lasts_while_the_loss_is_high, guard, "QUARANTINE_SIZE_FRACTION", 1.0),
    "expulsion": (hopeless_worker_is_stopped, guard, "MAX_QUARANTINE_STEPS", math.inf),
}
"""The case of each rule, and the attribute and value that disable the rule."""


@pytest.mark.extended
@pytest.mark.parametrize("rule", RULES)
def test_case_succeeds_with_its_rule(rule: str) -> None:
    assert RULES[rule][0]()


@pytest.mark.slow
@pytest.mark.parametrize("rule", RULES)
def test_case_fails_without_its_rule(rule: str, monkeypatch: pytest.MonkeyPatch) -> None:
    case, owner, name, value = RULES[rule]
    healthy_loss()
    monkeypatch.setattr(owner, name, value)
    assert not case()


@pytest.mark.parametrize("offset", [-1.0, pytest.param(-20.0, marks=pytest.mark.slow)])
def test_harm_is_found_if_the_loss_is_negative(offset: float) -> None:
    assert high_rate_does_no_harm(15, report=lambda loss: loss + offset)


@pytest.mark.parametrize(
    ("trials", "is_new_data"),
    [
        pytest.param([[3, 2], [4, 2]], True, id="each reset restores the loss"),
        pytest.param([[3, 2], [1, 1]], False, id="spike"),
        pytest.param([[3, 2], [3, 2]], False, id="fluctuation"),
        pytest.param([[2, 4], [4, 2]], False, id="training raises the loss"),
        pytest.param([[9, 2], [4, 2]], False, id="chaos"),
        pytest.param([[3, 2], [4, None, 2]], False, id="no loss"),
    ],
)
def test_data_have_changed_only_if_the_loss_falls_twice_from_the_level_of_the_first_reset(
    trials: list[list[float | None]], is_new_data: bool
) -> None:
    detector = data_change.DataChangeDetector()
    for reset_loss, losses in zip((4.0, 3.0), trials, strict=True):
        detector.record_loss(reset_loss, is_in_trial=False)
        for loss in losses:
            detector.record_loss(loss, is_in_trial=True)
    assert detector.has_new_data is is_new_data


def test_arrival_is_no_excuse_if_the_data_are_similar_or_it_was_long_ago() -> None:
    assert not converged_site_is_kept(newcomer_loss=0.012)
    assert not converged_site_is_kept(steps_after_arrival=320)


@pytest.mark.parametrize(("usual_loss", "loss"), [(0.001, 0.01), (0.2, 0.3), (1.0, 1.2)])
def test_rise_is_no_fluctuation_if_it_is_steep_or_the_loss_is_not_small(usual_loss: float, loss: float) -> None:
    assert not fluctuation_is_accepted(usual_loss, loss)


def test_newcomer_with_an_infinite_loss_does_not_disable_the_check_of_the_others() -> None:
    assert not converged_site_is_kept(newcomer_loss=math.inf)


def test_worker_whose_weights_are_nan_is_no_standard_for_the_healthy_one() -> None:
    """Worker b sends only empty updates, and the loss of worker a then rises by chance."""
    checker = DivergenceGuard(3.0, is_idle=lambda _: False)
    for number in range(1, 16):
        chunk = Contribution(1, number, 0, b"", 0, total_steps=16 * number, update_steps=16, loss=1.0)
        is_broken = number > 4
        checker.on_contribution("a", b"a", replace(chunk, loss=1.5 if number > 12 else 1.0))
        checker.on_contribution("b", b"b", replace(chunk, loss=math.nan if is_broken else 1.0))
        checker.check_updates({"a": 1.0, "b": 0.0 if is_broken else 1.0}, 2, 1.0, is_last=False)
        assert checker.verdict("a") is guard.Verdict.ACCEPT


def test_loss_of_a_single_batch_is_no_standard_for_a_quarantine() -> None:
    checker = DivergenceGuard(3.0, is_idle=lambda _: False)
    for number, (size, loss) in enumerate([(1.0, 4.0), (9.0, 5.8)], start=1):
        chunk = Contribution(1, number, 0, b"", 0, total_steps=number, update_steps=1, loss=4.0)
        checker.on_contribution("a", b"a", chunk)
        checker.on_contribution("b", b"b", replace(chunk, loss=loss))
        checker.check_updates({"a": 1.0, "b": size}, 2, 1.0, is_last=False)
    assert checker.verdict("b") is guard.Verdict.DEFER


@pytest.mark.parametrize(("step_size", "verdict"), [(1.0, guard.Verdict.ACCEPT), (5.0, guard.Verdict.DISCARD)])
def test_first_update_may_be_as_large_as_the_sum_of_its_steps(step_size: float, verdict: guard.Verdict) -> None:
    """Adam's first steps all point one way. The loss of the first batch, which both workers have, was low by chance."""
    checker = DivergenceGuard(3.0, is_idle=lambda _: False)
    for name, steps, loss in (("a", 1, None), ("b", 21, 0.17)):
        chunk = Contribution(1, 1, 0, b"", 0, total_steps=steps, update_steps=steps, loss=loss, first_loss=0.02)
        checker.on_contribution(name, name.encode(), chunk)
    checker.check_updates({"a": 1.0, "b": 21 * step_size}, 2, 1.0, is_last=False)
    assert checker.verdict("b") is verdict


@pytest.mark.parametrize(("loss", "is_harmful"), [(1.0, False), (50.0, True), (None, True)])
def test_large_first_step_waits_for_the_loss_of_the_second(loss: float | None, is_harmful: bool) -> None:
    """A plain loop joins after its first backward pass, so its first update comes without a loss."""
    checker = DivergenceGuard(3.0, is_idle=lambda _: False)
    verdicts = []
    for steps, reported in ((1, None), (2, loss)):
        chunk = Contribution(
            1, steps, 0, b"", 0, total_steps=steps, update_steps=steps, loss=reported, first_loss=reported and 1.0
        )
        checker.on_contribution("a", b"a", replace(chunk, total_steps=steps + 1, loss=1.0))
        checker.on_contribution("b", b"b", chunk)
        checker.check_updates({"a": 0.01, "b": 1.0}, 2, 1.0, is_last=False)
        verdicts.append(checker.verdict("b"))
    assert verdicts[0] is guard.Verdict.DEFER
    assert (verdicts[1] is guard.Verdict.DISCARD) is is_harmful


def test_worker_that_has_overfitted_apart_may_return_to_the_loss_of_the_others() -> None:
    assert fluctuation_is_accepted(usual_loss=0.001, loss=0.01, first_steps=500)


def test_loss_near_zero_may_fluctuate_on_a_worker_that_has_joined_a_trained_model() -> None:
    assert fluctuation_is_accepted(usual_loss=0.008, loss=0.017, first_loss=0.008)
