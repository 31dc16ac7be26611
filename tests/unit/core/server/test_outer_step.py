"""The outer step: its formula, the tensors that it covers, its automatic strength, and how to turn it off."""

from __future__ import annotations

import math
from contextlib import nullcontext
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from loscar_core.protocol.config import Aggregation, OuterStepMode, RunConfig
from loscar_core.protocol.global_model_replica import Floats
from loscar_core.protocol.messages import AggregateChunk, Heartbeat, HeartbeatReply, WorkerReport
from loscar_core.protocol.model_layout import Layout, TensorSpec
from loscar_core.protocol.round_plan import resolve_selection
from loscar_core.protocol.shard import Shard
from loscar_core.protocol.transfer_sizes import TransferSizes
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server import effects as fx
from loscar_core.server.aggregation.gain_control import GainController
from loscar_core.server.aggregation.outer_step import MAX_GAIN, WARMUP_SWEEPS, MatrixIndex, MatrixSpan, OuterStep
from tests.harness.protocol.scripted_server import ScriptedServer


def typical_update(rows: int = 32, width: int = 256, seed: int = 0) -> Floats:
    """Return noise plus two directions that hold about half of the energy."""
    rng = np.random.default_rng(seed)
    dominant = rng.normal(size=(rows, 2)) @ rng.normal(size=(2, width))
    return (0.7 * dominant + rng.normal(size=(rows, width))).astype(np.float32)


def stepped(matrix: Floats, max_gain: float = 2.0) -> Floats:
    result = matrix.flatten()
    OuterStep((MatrixSpan(0, matrix.size, matrix.shape[1]),), max_gain).whiten(result)
    return result.reshape(matrix.shape)


def relative_error(actual: np.ndarray, expected: np.ndarray) -> float:
    return float(np.linalg.norm(actual - expected) / np.linalg.norm(expected))


def remaining_dominant_part(result: Floats, update: Floats) -> float:
    """Return the length of `result` along the first singular vectors of `update`, relative to that of `update`."""
    left, values, right = np.linalg.svd(update, full_matrices=False)
    return float(left[:, 0] @ result @ right[0] / values[0])


def layout_of(*shapes: tuple[int, ...]) -> Layout:
    return Layout(tuple(TensorSpec(f"p{index}", shape, "float32") for index, shape in enumerate(shapes)))


def test_step_matches_its_formula_computed_with_lapack() -> None:
    update = typical_update()
    norms = np.linalg.norm(update.astype(np.float64), axis=1, keepdims=True)
    left, values, right = np.linalg.svd(update / norms, full_matrices=False)
    whitened = (left * values ** (1 - 7 / 4)) @ right
    whitened /= np.linalg.norm(whitened, axis=1, keepdims=True)
    cosines = (whitened * update / norms).sum(axis=1, keepdims=True)
    assert relative_error(stepped(update), np.minimum(2, cosines**-4) * norms * whitened) < 0.02


@pytest.mark.parametrize("shape", [(32, 256), (100, 300), (8, 768), (2304, 8)], ids=str)
def test_dominant_directions_shrink_and_the_norm_grows_at_most_by_the_gain(shape: tuple[int, int]) -> None:
    update = typical_update(*shape)
    result = stepped(update)
    assert 0 < remaining_dominant_part(result, update) < 0.8
    assert 1.2 < np.linalg.norm(result) / np.linalg.norm(update) <= 2.001


def test_result_hardly_depends_on_the_order_of_summation() -> None:
    """Permuting rows and columns changes the order of every sum, as another BLAS library may."""
    update = typical_update()
    rng = np.random.default_rng(0)
    rows, columns = np.ix_(rng.permutation(32), rng.permutation(256))
    assert relative_error(stepped(update[rows, columns]), stepped(update)[rows, columns]) < 1e-3


def test_update_with_a_flat_spectrum_is_kept() -> None:
    orthogonal = np.linalg.qr(typical_update().T)[0].T.astype(np.float32)
    assert relative_error(stepped(orthogonal), orthogonal) < 0.01


@pytest.mark.parametrize("rank", [1, 2, 4])
def test_update_of_low_rank_is_kept_and_gets_no_new_directions(rank: int) -> None:
    rng = np.random.default_rng(0)
    update = (rng.normal(size=(32, rank)) @ rng.normal(size=(rank, 768))).astype(np.float32)
    result = stepped(update)
    assert relative_error(result, update) < 0.1
    assert np.linalg.norm(np.linalg.svd(result, compute_uv=False)[rank:]) < 0.02 * np.linalg.norm(update)


def test_unchanged_weights_stay_unchanged_and_small_rows_stay_small() -> None:
    update = typical_update()
    update[np.random.default_rng(0).random(update.shape) < 0.3] = 0  # Pruned weights.
    update[3] = 0  # An unused embedding or expert.
    update[4] *= 1e-4  # One that only decays.
    result = stepped(update)
    assert not result[update == 0].any()
    assert np.linalg.norm(result[4]) <= 2.001 * np.linalg.norm(update[4])


@pytest.mark.parametrize("scale", [0, 1e-40, 1e-20, 1e-8, 1e8, 1e25])
def test_extreme_scales_give_the_scaled_result_or_no_change(scale: float) -> None:
    update = typical_update() * np.float32(scale)
    result = stepped(update).astype(np.float64)
    assert (result == update).all() or relative_error(result / scale, stepped(typical_update())) < 0.01


@pytest.mark.parametrize(
    ("shape", "width"),
    [
        ((64, 32), 32),
        ((64, 32, 3, 3), 288),
        ((64, 32, 1, 1), 32),
        ((64, 32, 5), 160),
        ((8, 64, 128), 128),
        ((1, 197, 64), 64),
        ((64,), None),
        ((1, 64), None),
        ((0, 64), None),
        ((), None),
    ],
    ids=str,
)
def test_rows_of_matrices_convolutions_and_stacked_experts(shape: tuple[int, ...], width: int | None) -> None:
    layout = layout_of((7,), shape)
    expected = () if width is None else (MatrixSpan(7, layout.num_parameters, width),)
    assert MatrixIndex(layout).within(0, layout.num_parameters) == expected


def test_matrix_of_a_vocabulary_is_not_whitened() -> None:
    layout = layout_of((50_304, 128), (512, 128))
    assert [matrix.start for matrix in MatrixIndex(layout).within(0, layout.num_parameters)] == [50_304 * 128]


def test_shards_that_cut_a_row_each_step_their_own_rows() -> None:
    layout, update = layout_of((100,), (96, 256)), typical_update(96)
    vector = np.concatenate([np.ones(100, np.float32), update.ravel()])
    for shard in Shard(0, 2), Shard(1, 2):
        start, stop = shard.coordinate_range(vector.size)
        OuterStep(MatrixIndex(shard.slice_layout(layout)).within(0, stop - start), 2.0).whiten(vector[start:stop])
    assert (vector[:100] == 1).all()
    result = vector[100:].reshape(update.shape)
    assert max(map(remaining_dominant_part, np.split(result, 2), np.split(update, 2))) < 0.8


def test_gain_grows_with_the_steps_between_averages() -> None:
    gains = [OuterStep.after(steps, sweeps=10, matrices=()).max_gain for steps in (0, 2, 4, 1 << 60)]
    assert gains == pytest.approx([1, 1, 2 ** (1 / 3), MAX_GAIN])


class MatrixRun(ScriptedServer):
    """A server whose model is one matrix."""

    def __init__(self, shape: tuple[int, int] = (32, 256), num_workers: int = 2, **config: Any) -> None:
        super().__init__(num_parameters=shape[0] * shape[1], config=config)
        self.layout = layout_of(shape)
        self.vector[:] = 0
        self.start(*range(num_workers))
        self.gain_controller: Any = self.machine.handler.aggregator.weighting.gain_controller
        self.has_unknown_momentum = False
        self.adam_peers: set[int] = set()

    def play(self, *updates: Floats) -> Floats:
        """Play one round of 16 steps, and return the change of the global model."""
        replica = self.machine.replica
        assert replica is not None
        before, message = replica.vector.copy(), self.contribution(total_steps=16 * self.round + 16, update_steps=16)
        for peer, update in enumerate(updates):
            message = replace(message, has_averaged_momentum=peer in self.adam_peers)
            self.send(peer, replace(message, values=update.tobytes(), has_unknown_momentum=self.has_unknown_momentum))
        for peer in range(len(updates)):
            self.drained(peer)
        change: Floats = (replica.vector - before).reshape(updates[0].shape)
        return change


def changes(*updates: Floats, **config: Any) -> list[Floats]:
    run = MatrixRun(**config)
    return [run.play(*updates) for _ in range(WARMUP_SWEEPS + 1)]


def test_server_fades_the_whitening_in_and_gives_an_oscillation_no_momentum() -> None:
    run, update = MatrixRun(), typical_update()
    run.gain_controller.observe = lambda *_: nullcontext()
    run.gain_controller.level = 1.0
    first, *_, last = (run.play(*[(-1) ** n * update] * 2) for n in range(WARMUP_SWEEPS + 1))
    assert relative_error(first, (7 * update + last) / 8) < 1e-3  # An update of 16 steps skips 2/16 of the fade-in.
    assert relative_error(last, stepped(update, max_gain=2 * MAX_GAIN)) < 1e-3


def test_gain_rises_slowly_with_progress_and_ends_as_soon_as_the_workers_undo_it() -> None:
    run, update = MatrixRun(), typical_update()
    levels = []
    for sign in [1] * 10 + [-1]:
        run.play(*[sign * update] * 2)
        levels.append(run.gain_controller.level)
    assert 0 < levels[3] < levels[-2] == 1
    assert levels[-1] < 0


@pytest.mark.parametrize("adam_peers", [set(), {0}, {0, 1}], ids=str)
def test_gain_starts_at_its_limit_only_if_all_optimizers_are_like_adam_and_can_still_end(adam_peers: set[int]) -> None:
    run, update = MatrixRun(), typical_update()
    run.adam_peers = adam_peers
    levels = []
    for sign in [1] * 5 + [-1] * 2:
        run.play(*[sign * update] * 2)
        levels.append(run.gain_controller.level)
    assert (levels[0] == 1) == (adam_peers == {0, 1})
    assert levels[-1] < 0


def test_corrected_quantization_errors_of_long_sweeps_do_not_lower_adams_gain() -> None:
    """With error feedback, each update takes back the rounding error of the previous one."""
    rng, size = np.random.default_rng(0), 8192
    controller = GainController(4 * size)
    controller.set_optimizers(are_like_adam=True)
    errors = 0.5 * rng.normal(size=(41, 4, size))
    for sweep in rng.normal(size=(40, 4, size)) + np.diff(errors, axis=0):
        for index, update in enumerate(sweep):
            with controller.observe(update.astype(np.float32), index * size, num_steps=100):
                pass
    assert controller.level > 0.5


@pytest.mark.parametrize("is_unknown", [False, True])
def test_update_of_an_unknown_optimizer_is_not_lengthened(is_unknown: bool) -> None:
    run, update = MatrixRun(split_work=True), typical_update()
    run.has_unknown_momentum = is_unknown
    for _ in range(10):
        run.play(update, update)
    gain = np.linalg.norm(run.play(-update, -update)) / np.linalg.norm(update)
    assert (gain < 1.01) == is_unknown


def test_server_moves_at_least_by_the_sum_of_updates_that_persist() -> None:
    update = typical_update()
    run = MatrixRun()
    *_, last = (run.play(update, update) for _ in range(12))  # The moving average needs these sweeps to build up.
    assert remaining_dominant_part(last, update) > 2


def test_whitening_does_not_slow_the_steady_progress_of_one_worker() -> None:
    update = typical_update()
    run = MatrixRun(num_workers=1, outer_step="on")
    *_, last = (run.play(update) for _ in range(6))
    assert remaining_dominant_part(last, update) > 1


@pytest.mark.parametrize(("noise_cosine", "steady_cosine"), [(0.0, math.inf), (0.0, 0.8), (0.5, 1.0)])
def test_momentum_matches_its_formula_in_each_block(noise_cosine: float, steady_cosine: float) -> None:
    update, momentum = (typical_update(4, 512, seed) for seed in (0, 1))
    momentum += np.float32([[-1], [0.5], [1], [9]]) * update
    lengths, old_lengths = (np.linalg.norm(rows, axis=1, keepdims=True) for rows in (update, momentum))
    agreement = np.maximum(0, (update * momentum).sum(axis=1, keepdims=True) / lengths / old_lengths)
    average = 0.8 * momentum + 0.2 * update
    bounds = np.minimum(1, lengths / np.linalg.norm(average, axis=1, keepdims=True))
    steadiness = np.minimum(1, agreement / steady_cosine) ** 4
    weights = np.clip(1.5 * (agreement - noise_cosine) / (1 - noise_cosine), steadiness, 1)
    expected = (1 - steadiness) * update + 2 * weights * bounds * average * (average * update > 0)
    step = OuterStep((), 1.0, momentum_gain=2, noise_cosine=noise_cosine, steady_cosine=steady_cosine, slope=1.5)
    step.apply(update.reshape(-1), momentum.reshape(-1))
    assert relative_error(update, expected) < 1e-5
    assert relative_error(momentum, average) < 1e-5


def test_momentum_does_not_move_weights_that_the_workers_have_stopped_training() -> None:
    update, momentum = np.ones((2, 1024), np.float32)
    update[::2] = 0
    OuterStep((), 1.0, momentum_gain=2).apply(update, momentum)
    assert not update[::2].any()


@pytest.mark.parametrize("scale", [0, 1e-40, 1e-20, 1e25])
@pytest.mark.parametrize("steady_cosine", [math.inf, 1.0])
def test_momentum_stays_finite_at_extreme_scales(scale: float, steady_cosine: float) -> None:
    update, momentum = np.full((2, 600), scale, np.float32)
    OuterStep((), 1.0, momentum_gain=2, steady_cosine=steady_cosine).apply(update, momentum)
    assert np.isfinite([update, momentum]).all()


def test_final_round_has_no_outer_step() -> None:
    updates = typical_update(seed=1), typical_update(seed=2)
    assert relative_error(changes(*updates, rounds=WARMUP_SWEEPS)[-1], np.mean(updates, axis=0)) < 1e-3


@pytest.mark.parametrize(
    ("config", "setting"),
    [
        ({"outer_step": OuterStepMode.OFF}, "--outer-step off"),
        ({"aggregation": Aggregation.MEAN}, "--aggregation mean"),
        ({"method": "dppf:alpha=0.1", "aggregation": Aggregation.ADAPTIVE}, "--method dppf"),
        ({"selection": SelectionKind.RANDOM, "density": 1.0}, "--selection random"),
    ],
)
def test_setting_that_rules_the_step_out_is_logged(config: dict[str, Any], setting: str) -> None:
    run = MatrixRun(**config)
    results = [run.play(typical_update(seed=1), typical_update(seed=2)) for _ in range(WARMUP_SWEEPS + 1)]
    assert relative_error(results[-1], results[0]) < 1e-3
    assert f"the outer step is off because of {setting}" in [line.text for line in run.logged(fx.LogLine)]


def test_small_model_selects_ranges_only_for_the_outer_step() -> None:
    configs = RunConfig(), RunConfig(outer_step=OuterStepMode.OFF), RunConfig(method="dppf")
    selections = [resolve_selection(config, 1000, TransferSizes()) for config in configs]
    assert selections == [SelectionKind.RANGE, SelectionKind.SWEEP, SelectionKind.SWEEP]


def test_heartbeat_is_answered_between_buckets_that_close_at_the_same_time() -> None:
    run = MatrixRun((1024, 1024))
    for bucket in range(4):
        run.send(0, run.contribution(bucket=bucket))
    run.drop(1)  # All four buckets were waiting for this worker.
    run.send(0, Heartbeat(timestamp_ns=1, round=0, report=WorkerReport()))
    assert run.last(0, HeartbeatReply) is not None
    assert len({chunk.bucket for chunk in run.received(0, AggregateChunk)}) < 4
    while run.round == 1:
        assert run.machine.next_wakeup() == run.now
        run.tick()
