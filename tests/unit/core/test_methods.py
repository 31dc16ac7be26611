"""Tests of the methods' options, their requirements on the run configuration, and the fixed points of their merges."""

from __future__ import annotations

import math
import pkgutil
import re
from dataclasses import fields

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from numpy.typing import NDArray

from loscar_core.errors import ConfigError
from loscar_core.methods import METHODS, MergeInput, apply_method_config, loscar_sgd, parse_method
from loscar_core.methods.dppf import Dppf, PushStrengthSchedule
from loscar_core.methods.loscar_sgd import MergeKind
from loscar_core.protocol.config import RunConfig
from loscar_core.selection.selectors import SelectionKind, num_coordinates_for_density

Vector = NDArray[np.float32]


@pytest.mark.parametrize("name", METHODS)
def test_method_round_trips_through_its_spec(name: str) -> None:
    method = parse_method(name)
    assert method.name == name
    assert parse_method(method.to_spec()) == method


@given(st.floats(1e-6, 1.0), st.floats(0, 1.0), st.sampled_from(PushStrengthSchedule))
def test_dppf_options_round_trip_through_the_spec(alpha: float, push: float, schedule: PushStrengthSchedule) -> None:
    method = Dppf(alpha, push, schedule)
    assert parse_method(method.to_spec()) == method
    assert method.settings() == {"alpha": alpha, "lambda": push, "schedule": schedule}


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        ("dpf", "must be one of loscar, paper, dppf.* got 'dpf'"),
        ("", "must be one of .* got ''"),
        ("dppf:alpha=0", r"must be in \(0, 1\], got"),
        ("dppf:alpha=1.5", r"must be in \(0, 1\], got"),
        ("dppf:alpha=nan", r"must be in \(0, 1\], got"),
        ("dppf:lambda=-1", "at least 0"),
        ("dppf:lambda=inf", "at least 0"),
        ("dppf:alpha=0.001,lambda=1e5", "lambda/alpha = 1e\\+08.* diverges"),
        ("dppf:push=1", "'push=1' is not one of its options: alpha=0.1, lambda=0.5, schedule=constant"),
        ("dppf:alpha", "'alpha' is not one of its options"),
        ("dppf:alpha=a lot", "alpha must be a number, got 'a lot'"),
        ("dppf:schedule=up", "schedule must be one of constant, increasing, decreasing, got 'up'"),
        ("dppf:alpha=.1,alpha=.2", "given twice"),
        ("loscar:kind=overwrite", "it has none"),
    ],
)
def test_invalid_options_are_rejected(spec: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        parse_method(spec)


# --- Required configuration ---------------------------------------------------------------------------------


def config_for(spec: str, *given: str, **values: object) -> RunConfig:
    method = parse_method(spec)
    return RunConfig(
        **apply_method_config(
            method,
            {f.name: getattr(RunConfig(), f.name) for f in fields(RunConfig)} | values | {"method": method.to_spec()},
            given,
        )
    )


def test_method_defaults_apply_unless_an_option_is_given() -> None:
    assert config_for("loscar").density is None
    assert config_for("dppf").density == 1.0
    assert config_for("dppf", "density", density=0.1).density == 0.1
    mixvr = config_for("mixvr")
    assert (mixvr.overlap_steps, mixvr.selection, mixvr.density) == (0, SelectionKind.ALL, 1.0)
    assert config_for("mixvr", "overlap_steps", overlap_steps=0) == mixvr


@pytest.mark.parametrize(
    ("spec", "values", "message"),
    [
        ("local-sgd", {"overlap_steps": 3}, "--overlap-steps 3 is not local-sgd, which has 0"),
        ("local-sgd", {"overlap_steps": None}, "--overlap-steps auto is not local-sgd"),
        ("mixvr", {"selection": SelectionKind.SWEEP}, "--selection sweep is not mixvr, which has all"),
        ("mixvr", {"local_steps": 4}, "--local-steps 4 is not mixvr"),
        ("dppf", {"merge": MergeKind.DELAY_CORRECTED}, "--merge is a setting of --method loscar"),
    ],
)
def test_option_that_conflicts_with_the_method_is_rejected(spec: str, values: dict[str, object], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        config_for(spec, *values, **values)


def test_push_schedule_requires_a_run_length() -> None:
    with pytest.raises(ConfigError, match="run's end"):
        config_for("dppf:schedule=increasing")
    for end in ({"rounds": 10}, {"duration_s": 3.0}, {"max_steps": 100}):
        config_for("dppf:schedule=increasing", **end)


def test_overlong_method_spec_is_rejected() -> None:
    with pytest.raises(ConfigError, match="at most 500 characters"):
        RunConfig(method="x" * 501)


# --- DPPF ---------------------------------------------------------------------------------------------------


def run_round(method: Dppf, weights: Vector, drift: Vector, selection: NDArray[np.int64], replica: Vector) -> Vector:
    """Return the weights after a round in which the workers sent `weights` and then moved by `drift`."""
    average = replica.copy()
    average[selection] = weights[:, selection].mean(0)
    after = (weights + drift).copy()
    for i, local_weights in enumerate(weights):
        sent = local_weights[selection] - replica[selection]
        merge_input = MergeInput(replica[selection], average[selection], sent, fraction=selection.size / replica.size)
        merge = method.merge(merge_input)
        assert merge is not None
        after[i, selection] = merge(after[i, selection])
    replica[:] = average
    return after


@given(st.floats(0.05, 1.0), st.floats(0.1, 8.0), st.integers(2, 6), st.integers(0, 1000), st.floats(0.0, 3.0))
def test_dppf_distance_follows_its_recursion_despite_overlap_steps(
    alpha: float, push: float, workers: int, seed: int, drift_scale: float
) -> None:
    """The distance of the sent weights follows r ← (1 − α) r + λ, and the overlap steps are preserved."""
    rng = np.random.default_rng(seed)
    method = Dppf(alpha, push)
    weights = rng.normal(size=(workers, 30)).astype(np.float32)
    drift = (drift_scale * rng.normal(size=(workers, 30))).astype(np.float32)
    replica = rng.normal(size=30).astype(np.float32)
    mean = weights.mean(0)
    before = np.linalg.norm(weights - mean, axis=1)
    after = run_round(method, weights, drift, np.arange(30), replica)
    np.testing.assert_allclose(replica, mean, rtol=1e-5, atol=1e-6)
    np.testing.assert_allclose(
        np.linalg.norm(after - drift - mean, axis=1), (1 - alpha) * before + push, rtol=1e-3, atol=1e-4
    )


@pytest.mark.parametrize("width", [0.5, 1.0, 2.0, 4.0, 8.0])
@pytest.mark.parametrize("density", [1.0, 0.2])
def test_dppf_valley_width_converges_to_lambda_over_alpha(width: float, density: float) -> None:
    """Without gradients, this holds from a random start for dense and sparse rounds."""
    rng = np.random.default_rng(3)
    alpha, d = 0.2, 1000
    method = Dppf(alpha, width * alpha)
    weights = rng.normal(size=(4, d)).astype(np.float32)
    replica = np.zeros(d, np.float32)
    for _ in range(int(60 / density)):
        selection = np.sort(rng.choice(d, num_coordinates_for_density(density, d), replace=False))
        weights = run_round(method, weights, np.zeros_like(weights), selection, replica)
    distances = np.linalg.norm(weights - weights.mean(0), axis=1)
    np.testing.assert_allclose(distances.mean(), width, rtol=0.001 if density == 1 else 0.06)


def test_dppf_does_not_move_a_worker_that_was_not_fully_included() -> None:
    replica, average, sent = np.random.default_rng(2).normal(size=(3, 10)).astype(np.float32)
    assert Dppf(0.3, 0.7).merge(MergeInput(replica, average, None)) is None
    assert Dppf(0.3, 0.7).merge(MergeInput(replica, average, sent, fully_included=False)) is None


def test_dppf_does_not_push_identical_workers_apart() -> None:
    """The direction of the push is undefined at distance zero."""
    replica, sent = np.random.default_rng(2).normal(size=(2, 1000)).astype(np.float32)
    merge = Dppf(0.1, 5.0).merge(MergeInput(replica, replica + sent, sent))
    assert merge is not None
    assert not merge.values.any()


@pytest.mark.parametrize(
    ("schedule", "pushes"),
    [
        (PushStrengthSchedule.CONSTANT, (2, 2, 2)),
        (PushStrengthSchedule.INCREASING, (0, 0.5, 2)),
        (PushStrengthSchedule.DECREASING, (2, 1.5, 0)),
    ],
)
def test_dppf_push_follows_its_schedule(schedule: PushStrengthSchedule, pushes: tuple[float, float, float]) -> None:
    method = Dppf(0.5, 2.0, schedule)
    assert tuple(method.push_strength_at(s) for s in (0.0, 1 / 3, 1.0)) == pytest.approx(pushes)
    average = np.random.default_rng(2).normal(size=(3, 10)).astype(np.float32)
    actual, expected = (
        method.merge(MergeInput(*average.copy(), progress=1 / 3)),
        Dppf(0.5, pushes[1]).merge(MergeInput(*average)),
    )
    assert actual is not None
    assert expected is not None
    np.testing.assert_array_equal(actual.values, expected.values)


def test_dppf_with_alpha_one_and_no_push_is_local_sgd() -> None:
    live, replica, average = np.random.default_rng(2).normal(size=(3, 10)).astype(np.float32)
    for method in (Dppf(1.0, 0.0), parse_method("local-sgd")):
        merge = method.merge(MergeInput(replica, average.copy(), live - replica))
        assert merge is not None
        np.testing.assert_allclose(merge(live), average, rtol=1e-5, atol=1e-6)
        assert math.isclose(merge.distance or 0.0, 0.0, abs_tol=1e-9)


def test_description_of_a_round_names_an_existing_function_for_each_step() -> None:
    text = loscar_sgd.__doc__ or ""
    assert re.findall(r"^(\d)\. .*\n +`loscar[\w.]+`$", text, re.MULTILINE) == list("123456")
    for name in re.findall(r"`(loscar\w*\.[\w.]+)`", text):
        assert callable(pkgutil.resolve_name(name)), name
