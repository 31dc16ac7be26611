"""Tests that distributed rounds implement the algorithm: merges, means, quantization and buffers."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from loscar_core.compression.dtypes import WireDtype, decode, encode
from loscar_core.methods.loscar_sgd import MergeKind, merge
from loscar_core.protocol.config import Aggregation, RunConfig
from loscar_core.selection.selectors import SelectionKind, as_indices
from loscar_core.system.memory import allocate_file_backed
from loscar_core.worker.effects import AggregateUpdate
from tests.harness.protocol.cluster import Cluster, make_cluster
from tests.harness.protocol.scripted_server import ScriptedServer
from tests.harness.protocol.selections import select
from tests.harness.protocol.small_sizes import POLICY_SIZES

LOW_PRECISION_DTYPES = [kind for kind in WireDtype if kind is not WireDtype.FLOAT32]


@pytest.mark.extended
@pytest.mark.parametrize("wire_dtype", [WireDtype.FLOAT32, WireDtype.INT8, WireDtype.INT2])
def test_global_model_does_not_depend_on_the_order_of_arrival(wire_dtype: WireDtype) -> None:
    results = set()
    for schedule in range(6):
        run = make_cluster(4, schedule=schedule, local_steps=2, overlap_steps=3, density=0.3, wire_dtype=wire_dtype)
        run.run()
        run.check_end()
        state = run.machine.replica
        assert state is not None
        results.add((state.vector.tobytes(), state.digest))
    assert len(results) == 1


def run_round(run: Cluster, *, in_flight: int) -> list[tuple[np.ndarray, np.ndarray, np.ndarray]]:
    """Run a round with up to `in_flight` overlap steps.

    Return each worker's weights when it sent them (y), before the merge (z) and after the merge (x).
    """
    run.drain()
    for w in run.workers:
        for _ in range(w.rng.integers(1, 4)):
            w.step()
    before = []
    for w in run.workers:
        w.capture()
        y = w.live.copy()
        run.run_io_callbacks(w)
        for _ in range(in_flight and int(w.rng.integers(0, in_flight + 1))):
            w.step()
        before.append((y, w.live.copy()))
    run.drain()
    after = []
    for w, (y, z) in zip(run.workers, before, strict=True):
        w.merge()
        after.append((y, z, w.live.copy()))
    run.check()
    return after


def last_round_indices(run: Cluster) -> np.ndarray:
    """Return the coordinates that the last round selected."""
    update = run.workers[0].history[-1]
    assert isinstance(update, AggregateUpdate)
    return as_indices(update.plan.indexer(run.config.seed, run.layout.num_parameters))


@pytest.mark.parametrize("density", [0.1, 0.4, 1.0])
@pytest.mark.parametrize("selection", [SelectionKind.RANDOM, SelectionKind.SWEEP])
def test_delay_corrected_merge_preserves_the_mean_and_the_drift(density: float, selection: SelectionKind) -> None:
    run = make_cluster(4, aggregation=Aggregation.MEAN, density=density, selection=selection)
    for _ in range(5):
        rounds = run_round(run, in_flight=5)
        y, z, x = (np.array(column, np.float64) for column in zip(*rounds, strict=True))
        np.testing.assert_allclose(x.mean(0), z.mean(0), atol=2e-5)
        indices = last_round_indices(run)
        drift = (z - y)[:, indices]
        # The merge removes all disagreement up to the contribution, so only the drift since then remains.
        np.testing.assert_allclose((x - x.mean(0))[:, indices], drift - drift.mean(0), atol=2e-5)


def test_overwriting_merge_loses_the_overlap_steps() -> None:
    run = make_cluster(3, aggregation=Aggregation.MEAN, density=1.0, merge=MergeKind.OVERWRITE)
    rounds = run_round(run, in_flight=6)
    y, z, x = (np.array(column, np.float64) for column in zip(*rounds, strict=True))
    np.testing.assert_allclose(x, np.broadcast_to(y.mean(0), x.shape), atol=1e-5)
    assert np.abs(x.mean(0) - z.mean(0)).max() > 0.1


@pytest.mark.parametrize("density", [0.3, 1.0])
def test_without_overlap_both_merges_are_the_same(density: float) -> None:
    results = []
    for kind in MergeKind.DELAY_CORRECTED, MergeKind.OVERWRITE:
        run = make_cluster(3, density=density, merge=kind, overlap_steps=0)
        for _ in range(3):
            rounds = run_round(run, in_flight=0)
        results.append([x for _, _, x in rounds])
    np.testing.assert_allclose(results[0], results[1], atol=1e-6)
    assert (np.ptp(results[0], axis=0).max() < 1e-6) == (density == 1.0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "in_flight"), [(MergeKind.DELAY_CORRECTED, 6), (MergeKind.DELAY_CORRECTED, 0), (MergeKind.OVERWRITE, 6)]
)
def test_steady_state_disagreement_matches_the_theory(kind: MergeKind, in_flight: int) -> None:
    """Under pure noise V* = η²σ²(1 − 1/n)[Q + (q/p)H]. Overwriting removes the term Q."""
    n, d, local, p, rounds, scale = 6, 4000, 2, 0.25, 260, 0.1
    rng = np.random.default_rng(1)
    x = np.zeros((n, d), np.float32)
    a = np.zeros(d, np.float32)
    variances = []

    def steps(count: int) -> np.ndarray:
        return (scale * np.sqrt(count) * rng.standard_normal((n, d))).astype(np.float32)

    for round_ in range(1, rounds + 1):
        s = select(SelectionKind.RANDOM, 3, round_, d, round(p * d))
        x += steps(local)
        sent = x[:, s] - a[s]
        new = a[s] + sent.mean(0)
        x += steps(in_flight)
        for i in range(n):
            x[i, s] = merge(kind, a[s], new.copy(), sent[i])(x[i, s])
        a[s] = new
        if round_ > 60:
            variances.append(float(x.var(0).mean()))
    overlap = in_flight if kind is MergeKind.DELAY_CORRECTED else 0
    theory = scale**2 * (1 - 1 / n) * (overlap + (1 - p) / p * (local + in_flight))
    assert np.mean(variances) == pytest.approx(theory, rel=0.03)


@pytest.mark.parametrize("wire_dtype", LOW_PRECISION_DTYPES)
def test_workers_and_server_keep_their_quantization_error(wire_dtype: WireDtype) -> None:
    run = make_cluster(
        3, aggregation=Aggregation.MEAN, density=0.5, selection=SelectionKind.RANDOM, wire_dtype=wire_dtype
    )
    start = run.workers[0].engine.replica.vector.astype(np.float64)
    total = np.zeros(start.size)
    for _ in range(6):
        rounds = run_round(run, in_flight=0)
        state, residual = run.machine.replica, run.machine.residual
        assert state is not None
        assert residual is not None
        node = run.check_server(run.machine)
        s = last_round_indices(run)
        for worker, (y, _, x) in zip(run.workers, rounds, strict=True):
            contribution = run.oracle.contributions[worker.engine.membership.incarnation][-1]
            assert node.newly_included[contribution] == 1
            assert node.parent is not None
            delta = y[s] - node.parent.content.vector[s]
            # Without overlap steps, x − a is exactly the quantization error.
            np.testing.assert_allclose(x[s], state.vector[s] + (delta - contribution.sent), atol=1e-6)
            assert contribution.sent.tobytes() == decode(encode(delta, wire_dtype), wire_dtype, s.size).tobytes()
            assert np.abs(delta - contribution.sent).max() > 0
            total[s] += contribution.sent / 3
        np.testing.assert_allclose(state.vector + residual, start + total, atol=2e-5)
    assert np.abs(residual).max() > 0


@pytest.mark.parametrize("wire_dtype", [WireDtype.INT4, WireDtype.INT2])
@pytest.mark.parametrize("policy", POLICY_SIZES)
def test_server_feeds_back_its_quantization_error_under_every_memory_policy(policy: str, wire_dtype: WireDtype) -> None:
    settings = {"aggregation": Aggregation.MEAN, "density": 0.5, "wire_dtype": wire_dtype}
    run = make_cluster(3, sizes=POLICY_SIZES[policy], **settings)
    run.run(until=lambda: run.machine.replica is not None and run.machine.replica.position.round >= 3)
    assert run.machine.handler.aggregator is not None
    assert run.machine.handler.aggregator.memory_policy.name == policy
    assert run.machine.residual is not None
    assert run.machine.residual.any()
    run.check_server(run.machine)  # Recomputes the global model and the residual from the contributions.


@pytest.mark.parametrize(("policy", "in_file"), [("standard", False), ("large", False), ("very large", True)])
def test_residual_of_a_very_large_model_is_kept_in_a_file(policy: str, in_file: bool, tmp_path: Path) -> None:
    limits = {"file_allocator": lambda size: allocate_file_backed(size, tmp_path)}
    config = {"wire_dtype": WireDtype.INT4}
    residual = (
        ScriptedServer(num_parameters=40, config=config, limits=limits, sizes=POLICY_SIZES[policy])
        .start(1, 2)
        .machine.residual
    )
    assert residual is not None
    assert isinstance(residual.base, np.memmap) is in_file
    assert not residual.any()


def test_buffers_are_averaged_unquantized_and_overwritten() -> None:
    run = Cluster(3, RunConfig(density=0.2, local_steps=1, wire_dtype=WireDtype.INT8), buffer_size=4, seed=2)
    run.connect_all()
    run.drain()
    for _ in range(3):
        for w in run.workers:
            w.step()
            w.buffers = w.rng.normal(size=4).astype(np.float32)
            w.capture()
        sent_buffers = [w.buffers.copy() for w in run.workers]
        for w in run.workers:
            w.buffers = w.buffers + 7  # Buffers have no delay correction, so this change is lost.
            run.run_io_callbacks(w)
        run.drain()
        mean = ((sent_buffers[0] + sent_buffers[1]) + sent_buffers[2]) / np.float32(3)
        for w in run.workers:
            w.merge()
            assert w.buffers.tobytes() == mean.tobytes()
        run.check()


@pytest.mark.parametrize("selection", list(SelectionKind))
def test_odd_number_of_int4_values_is_transferred_completely(selection: SelectionKind) -> None:
    settings = {"rounds": 4, "local_steps": 2, "density": 512.5 / 2001, "wire_dtype": WireDtype.INT4}
    run = Cluster(3, RunConfig(selection=selection, **settings), num_parameters=2001, buffer_size=3)
    run.connect_all()
    run.run()
    run.check_end()
