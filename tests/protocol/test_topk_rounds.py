"""Tests of top-k rounds, in which each worker chooses its coordinates: aggregation, validation and merging."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from cluster import Cluster, SimWorker
from hypothesis import given, settings
from hypothesis import strategies as st
from loscar_core.compression.index_coding import encode_indices
from loscar_core.server.aggregation.topk_accumulator import TopKAccumulator
from scripted_server import ScriptedServer

from loscar_core.compression.dtypes import WireDtype, decode, encode
from loscar_core.errors import (
    ConfigError,
    DivergedError,
    LoscarError,
    MalformedMessageError,
    NonFiniteError,
    SelectionMismatchError,
)
from loscar_core.methods import METHODS, apply_method_config, parse_method
from loscar_core.methods.loscar_sgd import MergeKind
from loscar_core.protocol.config import Aggregation, RunConfig
from loscar_core.protocol.global_model_replica import state_checksum
from loscar_core.protocol.inclusion_table import decode_bitmap
from loscar_core.protocol.messages import (
    AggregateChunk,
    CatchUp,
    Commit,
    Contribution,
)
from loscar_core.protocol.round_plan import RoundKind, RoundPlan, plan_round
from loscar_core.protocol.transfer_sizes import TransferSizes
from loscar_core.selection.selectors import SelectionKind
from loscar_core.worker.current_round import WorkerRound
from loscar_core.worker.effects import AggregateUpdate

D, K = 40, 7
TOPK: dict[str, Any] = {"selection": SelectionKind.TOPK, "density": K / D}
SIZES = TransferSizes(top_k_bucket_size=16)


def start_server(*peers: int, sizes: TransferSizes = SIZES, **config: Any) -> ScriptedServer:
    return ScriptedServer(num_parameters=D, config=TOPK | config, limits={"round_timeout_s": 50.0}, sizes=sizes).start(
        *peers
    )


def contribution_messages(server: ScriptedServer, delta: np.ndarray) -> list[Contribution]:
    """Return the messages that a worker with progress `delta` sends for the open round."""
    current = server.machine.current_round
    assert current is not None
    worker = WorkerRound(current.plan, server.machine.config.seed, D, 0, server.machine.limits.sizes)
    no_buffers = np.empty(0, np.float32)
    return list(worker.contribute(delta, no_buffers, term=server.machine.terms.current).messages)


def top_indices(delta: np.ndarray, count: int = K) -> list[int]:
    return sorted(sorted(range(delta.size), key=lambda i: (-abs(float(delta[i])), i))[:count])


# --- Aggregation --------------------------------------------------------------------------------------------


@pytest.mark.parametrize("wire_dtype", list(WireDtype))
def test_top_k_round_matches_a_reference_implementation(wire_dtype: WireDtype) -> None:
    """The result is bit-identical: values are summed in slot order, and quantization error stays in the residual."""
    rng = np.random.default_rng(3)
    server = start_server(1, 2, 3, wire_dtype=wire_dtype, aggregation=Aggregation.MEAN)
    global_model, residual = server.vector.copy(), np.zeros(D, np.float32)
    for _ in range(6):
        deltas = {slot: rng.normal(size=D).astype(np.float32) for slot in range(3)}
        waiting = [(slot + 1, m) for slot, delta in deltas.items() for m in contribution_messages(server, delta)]
        for index in rng.permutation(len(waiting)):
            server.send(*waiting[index])

        for start in range(0, D, 16):
            total: dict[int, np.float32] = {}
            for slot in range(3):
                indices = [i for i in top_indices(deltas[slot]) if start <= i < start + 16]
                sent = decode(encode(deltas[slot][indices], wire_dtype), wire_dtype, len(indices)) if indices else []
                for i, value in zip(indices, sent, strict=True):
                    total[i] = np.float32(total.get(i, np.float32(0)) + value)
            union = sorted(total)
            mean = np.array([total[i] / np.float32(3) for i in union], np.float32) + residual[union]
            aggregate = decode(encode(mean, wire_dtype), wire_dtype, len(union)) if union else mean
            global_model[union] += aggregate
            residual[union] = mean - aggregate
        state = server.machine.replica
        assert state is not None
        assert state.vector.tobytes() == global_model.tobytes()
        if wire_dtype is not WireDtype.FLOAT32:
            assert server.machine.residual is not None
            assert server.machine.residual.tobytes() == residual.tobytes()
    assert server.round == 6


def test_digest_depends_on_the_indices() -> None:
    """Equal values at different coordinates give different digests, even if all model values are equal."""
    digests = []
    for at in (3, 4):
        server = ScriptedServer(num_parameters=D, sizes=SIZES, config=TOPK | {"density": 1 / D})
        server.vector[:] = 1.0
        server.start(1)
        delta = np.zeros(D, np.float32)
        delta[at] = 2.0
        for message in contribution_messages(server, delta):
            server.send(1, message)
        assert server.round == 1
        assert server.machine.replica is not None
        digests.append(server.machine.replica.digest)
    assert digests[0] != digests[1]


def test_empty_bucket_is_sent_as_an_empty_message() -> None:
    server = start_server(1)
    delta = np.zeros(D, np.float32)
    delta[32:39] = 1.0
    messages = contribution_messages(server, delta)
    assert [(m.bucket, m.count) for m in messages] == [(0, 0), (1, 0), (2, 7)]
    for message in messages[:2]:
        server.send(1, message)
    assert server.machine.current_round is not None
    assert server.machine.current_round.fully_contributed_slots() == set()
    server.send(1, messages[2])
    assert server.round == 1
    assert server.member(1).stats.num_latency_samples == 1
    aggregates = server.received(1, AggregateChunk)
    assert [(a.bucket, a.count, decode_bitmap(a.included)) for a in aggregates] == [
        (0, 0, [0]),
        (1, 0, [0]),
        (2, 7, [0]),
    ]


def test_buckets_are_aggregated_without_a_late_worker() -> None:
    server = start_server(1, 2)
    first, second = (contribution_messages(server, np.roll(np.arange(D, dtype=np.float32), by)) for by in (0, 20))
    for message in first:
        server.send(1, message)
    server.send(2, second[0])
    server.tick(server.now + 51.0)
    assert server.round == 1
    assert [decode_bitmap(a.included) for a in server.received(1, AggregateChunk)] == [[0, 1], [0], [0]]
    for message in second[1:]:
        server.send(2, message)  # These arrive too late, which is not an error.
    assert server.error(2) is None
    state = server.machine.replica
    assert state is not None
    assert np.flatnonzero(state.vector - server.vector).tolist() == sorted(
        {*top_indices(np.arange(D)), *range(13, 16)} - {0}
    )


def test_round_without_contributors_changes_nothing() -> None:
    """All members leave after the server has received one empty bucket."""
    server = start_server(1, 2)
    server.hello(3)
    state = server.machine.replica
    assert state is not None
    server.send(1, contribution_messages(server, np.ones(D, np.float32))[1])
    before = state.vector.copy()
    server.drop(1)
    server.drop(2)
    server.ready(3)
    server.tick(server.now + 60.0)
    assert state.position.round == 1
    changed = np.flatnonzero(state.vector != before)
    assert changed.tolist() == []
    assert server.error(3) is None


# --- Validation ---------------------------------------------------------------------------------------------

DELTA = np.array([(-1) ** i * (1 + (i * 17) % D) for i in range(D)], np.float32)


def first_multi_value_index(messages: list[Contribution]) -> int:
    """Return the index of the first message with at least two values."""
    return next(i for i, m in enumerate(messages) if m.count > 1)


BAD_CONTRIBUTIONS: dict[str, tuple[Callable[[Contribution], Contribution], type[LoscarError], str]] = {
    "another selection": (lambda m: replace(m, checksum=m.checksum ^ 1), SelectionMismatchError, "other coordinates"),
    "unknown bucket": (lambda m: replace(m, bucket=3), MalformedMessageError, "below 3, got 3"),
    "more than K": (lambda m: replace(m, count=K + 1), MalformedMessageError, "the selection has 7 values"),
    "more than the bucket size": (lambda m: replace(m, count=17), MalformedMessageError, "bucket"),
    "one less": (lambda m: replace(m, count=m.count - 1), MalformedMessageError, "indices"),
    "half a value": (lambda m: replace(m, values=m.values[:-1]), MalformedMessageError, "values take"),
    "fewer indices": (lambda m: replace(m, indices=m.indices[:-1]), MalformedMessageError, "ind"),
    "no indices": (lambda m: replace(m), MalformedMessageError, "0 bytes of indices"),
    "repeated indices": (
        # Coded gaps cannot be negative, so a repeated index decodes to an index out of range.
        lambda m: replace(m, indices=encode_indices(np.arange(m.count) + 16, 1 << 10)),
        MalformedMessageError,
        "",
    ),
    "NaN": (
        lambda m: replace(m, values=np.full(m.count, np.nan, np.float32).tobytes()),
        NonFiniteError,
        "not finite",
    ),
    "huge values": (lambda m: replace(m, values=np.full(m.count, 2e30, np.float32).tobytes()), DivergedError, "beyond"),
}


@pytest.mark.parametrize("case", BAD_CONTRIBUTIONS)
def test_invalid_contribution_is_rejected_and_changes_nothing(case: str) -> None:
    corrupt, error, text = BAD_CONTRIBUTIONS[case]
    results = []
    for misbehaves in (False, True):
        server = start_server(1, 2)
        good = contribution_messages(server, DELTA)
        if misbehaves:
            at = first_multi_value_index(good)
            for message in good[:at]:
                server.send(2, message)
            before = server.machine.current_round.contributor_bitmaps() if server.machine.current_round else None
            server.send(2, corrupt(good[at]))
            assert type(server.error(2)) is error
            assert text in str(server.error(2))
            assert server.machine.current_round is not None
            assert server.machine.current_round.contributor_bitmaps() == before
        else:
            for message in good[: first_multi_value_index(good)]:
                server.send(2, message)
            server.drop(2)
        for message in good:
            server.send(1, message)
        assert server.round == 1
        assert server.machine.replica is not None
        results.append((server.machine.replica.vector.tobytes(), server.machine.replica.digest))
    assert results[0] == results[1]


def test_contribution_must_have_exactly_k_values() -> None:
    """The server rejects the first bucket that makes a total of k impossible."""
    delta = np.zeros(D, np.float32)
    delta[:7] = np.arange(7, 0, -1)
    for k, last_bucket in ((6, 2), (8, 0)):
        server = start_server(1)
        plan = server.machine.current_round.plan if server.machine.current_round else None
        assert plan is not None
        other = WorkerRound(replace(plan, count=k), 0, D, 0, SIZES)
        good = contribution_messages(server, delta)
        chunks = other.contribute(delta, np.empty(0, np.float32)).messages
        for message, chunk in zip(good, chunks, strict=True):
            assert server.error(1) is None
            corrupted = replace(message, values=chunk.values, indices=chunk.indices, count=chunk.count)
            server.send(1, corrupted)
            if message.bucket == last_bucket:
                break
        assert isinstance(server.error(1), MalformedMessageError)
        assert "the selection has 7 values" in str(server.error(1))


def test_resent_chunk_is_accepted_only_if_identical() -> None:
    server = start_server(1, 2, 3)
    good = contribution_messages(server, DELTA)
    for message in [*good, *good, good[0]]:
        server.send(1, message)
        server.send(2, message)
    assert server.error(1) is None
    at = next(i for i, m in enumerate(good) if m.count)
    server.send(1, replace(good[at], values=np.zeros(good[at].count, np.float32).tobytes()))
    assert "resent with different bytes" in str(server.error(1))
    server.send(2, replace(good[at], indices=good[at].indices + b"0"))
    assert "resent with different bytes" in str(server.error(2))


def test_incomplete_contribution_is_resent_after_a_reconnection() -> None:
    server = start_server(1, 2)
    good = contribution_messages(server, DELTA)
    for message in good[:-1]:
        server.send(1, message)
    hello = server.member(1).hello
    server.drop(1)
    server.hello(4, hello.name, term=1, position=server.position, digest=state_checksum(server.vector, server.buffers))
    for message in good:
        server.send(4, message)
        server.send(2, message)
    assert server.error(4) is None
    assert server.round == 1
    state = server.machine.replica
    assert state is not None
    assert state.inclusion.entry_for(hello.incarnation).buckets == 0b111


@pytest.mark.parametrize("name", METHODS)
def test_method_that_requires_a_shared_selection_rejects_top_k(name: str) -> None:
    method = parse_method(name)
    values: dict[str, Any] = {"selection": SelectionKind.TOPK, "local_steps": None, "rounds": 5}
    if name in ("loscar", "paper", "local-sgd", "blend"):
        assert apply_method_config(method, values, ["selection"])["selection"] is SelectionKind.TOPK
        return
    with pytest.raises(ConfigError, match=f"(topk.* {name})"):
        apply_method_config(method, values, ["selection"])


# --- Round plans --------------------------------------------------------------------------------------------


def test_full_density_needs_no_indices() -> None:
    for kind in SelectionKind:
        config = RunConfig(selection=kind, density=1.0)
        assert plan_round(config, D, SIZES, 1, D, WireDtype.FLOAT32, stopping=False).selection is SelectionKind.ALL
    few = plan_round(RunConfig(**TOPK), D, SIZES, 1, K, WireDtype.FLOAT32, stopping=False)
    assert (few.selection, few.count, few.is_top_k) == (SelectionKind.TOPK, K, True)
    assert few.indexer(0, D) == slice(0, D)


# --- The worker ---------------------------------------------------------------------------------------------


def cluster_of(n: int, *, merge: MergeKind = MergeKind.DELAY_CORRECTED, **config: Any) -> Cluster:
    defaults = {"seed": 5, "rounds": 8, "local_steps": 2, "merge": merge} | TOPK
    cluster = Cluster(n, RunConfig(**(defaults | config)), sizes=SIZES)
    cluster.connect_all()
    return cluster


def contribute_to_first_round(run: Cluster) -> SimWorker:
    """Let all workers contribute to round 1. Return the first worker, whose aggregate is still in flight."""
    first = run.workers[0]
    run.drain()
    for worker in run.workers:
        worker.step()
        worker.capture()
        run.run_io_callbacks(worker)
    for worker in run.workers:
        while worker.stream is not None and worker.stream.up:
            run.deliver_up(worker)
    return first


BAD_AGGREGATES: dict[str, Callable[[AggregateChunk], AggregateChunk]] = {
    "without coordinates": lambda a: replace(a),
    "another total": lambda a: replace(a, count=a.count - 1),
    "unknown bucket": lambda a: replace(a, bucket=3),
    "fewer values": lambda a: replace(a, values=a.values[:-4]),
    "NaN": lambda a: replace(a, values=np.full(a.count, np.nan, np.float32).tobytes()),
}


@pytest.mark.parametrize("case", BAD_AGGREGATES)
def test_worker_rejects_an_invalid_aggregate(case: str) -> None:
    first = contribute_to_first_round(cluster_of(2))
    assert first.stream is not None
    before = first.engine.replica.vector.copy()
    for message in first.stream.down:
        if isinstance(message, AggregateChunk) and message.count > 1:
            with pytest.raises((MalformedMessageError, NonFiniteError)):
                first.engine.on_message(BAD_AGGREGATES[case](message))
            break
        first.engine.on_message(message)
    else:
        raise AssertionError("no aggregate chunk had more than one value")
    assert first.engine.replica.vector.tobytes() == before.tobytes()


def test_worker_rejects_an_aggregate_that_falsely_claims_to_include_it() -> None:
    run = cluster_of(2)
    first = contribute_to_first_round(run)
    assert first.stream is not None
    second = run.workers[1].engine.contribution_log.records[1]
    [commit] = [m for m in first.stream.down if isinstance(m, Commit)]
    # Make the digest match, as it would if the server had committed this aggregate.
    first.engine.replica.next_digest = lambda *_: commit.digest  # type: ignore[method-assign]
    for message in first.stream.down:
        if isinstance(message, AggregateChunk):
            # Replace the aggregate with the other worker's contribution.
            other_chunk = next(m for m in second.messages if m.bucket == message.bucket)
            first.engine.on_message(
                replace(message, values=other_chunk.values, indices=other_chunk.indices, count=other_chunk.count)
            )
        elif message is not commit:
            first.engine.on_message(message)
    with pytest.raises(MalformedMessageError, match="is marked as including this worker's contribution"):
        first.engine.on_message(commit)
    assert first.engine.replica.position.round == 0


@pytest.mark.parametrize("kind", list(MergeKind))
def test_merge_covers_the_union_of_all_selections(kind: MergeKind) -> None:
    """On the union, the delay-corrected merge keeps this worker's unsent progress, and overwriting discards it."""
    run = cluster_of(2, merge=kind)
    first = contribute_to_first_round(run)
    progress = first.live - first.engine.replica.vector
    records = [w.engine.contribution_log.records[1] for w in run.workers]
    assert first.stream is not None
    effects = [effect for message in first.stream.down for effect in first.engine.on_message(message)]
    [update] = [e for e in effects if isinstance(e, AggregateUpdate)]
    first.session.communicator.deliver_to_training_thread(effects)
    union = np.union1d(records[0].indices, records[1].indices)
    assert isinstance(update.indices, np.ndarray)
    assert update.indices.tolist() == union.tolist()
    sent = np.zeros(D, np.float32)
    sent[records[0].indices] = records[0].sent
    assert update.sent is not None
    assert update.sent.decode().tobytes() == sent[union].tobytes()
    mean = np.zeros(D, np.float32)
    for record in records:
        mean[record.indices] += record.sent
    mean /= np.float32(2)
    np.testing.assert_allclose(update.new_replica - update.replica, mean[union], atol=1e-6)
    expected = first.live.copy()
    first.merge()
    unsent = progress - sent if kind is MergeKind.DELAY_CORRECTED else np.zeros(D, np.float32)
    expected[union] = update.new_replica + unsent[union]
    np.testing.assert_allclose(first.live, expected, atol=1e-6)


@settings(max_examples=60, deadline=None)
@given(st.integers(0, 1 << 30), st.sampled_from(list(WireDtype)), st.integers(1, D - 1))
def test_contribution_record_matches_the_decoded_messages(seed: int, wire_dtype: WireDtype, count: int) -> None:
    rng = np.random.default_rng(seed)
    delta = rng.normal(size=D).astype(np.float32) * rng.integers(0, 2, D).astype(np.float32)
    plan = RoundPlan(1, RoundKind.TRAIN, SelectionKind.TOPK, count, wire_dtype)
    worker = WorkerRound(plan, 1, D, 0, SIZES)
    record = worker.contribute(delta, np.empty(0, np.float32))
    assert record.indices.tolist() == top_indices(delta, count)
    assert record.sent_all_progress == (np.count_nonzero(delta) < count)
    server = WorkerRound(plan, 1, D, 0, SIZES)
    for m in record.messages:
        server.add_chunk(AggregateChunk(1, m.bucket, m.values, b"", m.indices, m.count))
    assert server.is_complete
    assert server.indexer.tolist() == top_indices(delta, count)  # type: ignore[union-attr]
    assert server.aggregate.decode().tobytes() == record.sent.tobytes()
    assert [(p.start, p.stop) for p in record.buckets][-1][1] == count


def test_update_reports_the_coordinates_whose_progress_was_sent() -> None:
    """An included contribution covers its selection, or the entire model if there was no other progress."""
    run = cluster_of(1)
    run.check_continuously = False  # The test changes the weights directly.
    first = run.workers[0]
    run.drain()
    for progress, covers in ((D, "selection"), (K - 1, "everything")):
        first.live[:progress] += 1.0
        first.capture()
        run.run_io_callbacks(first)
        run.drain()
        update = first.updates[-1]
        assert isinstance(update, AggregateUpdate)
        record = first.engine.contribution_log.records[update.plan.round]
        assert update.fully_included
        if covers == "everything":
            assert update.covered_indexer == slice(0, D)
        else:
            assert isinstance(update.covered_indexer, np.ndarray)
            assert update.covered_indexer.tolist() == record.indices.tolist()
        first.merge()
        first.live[:] = first.engine.replica.vector


def test_worker_that_missed_a_top_k_round_too_large_for_the_log_gets_a_full_snapshot() -> None:
    run = cluster_of(3)
    absent = run.workers[2]
    run.run(until=lambda: run.machine.replica is not None and run.machine.replica.position.round >= 2)
    run.drain(absent)
    run.cut(absent)
    last_round = absent.engine.replica.position.round
    run.connect(absent)
    while absent.stream is not None and absent.stream.up:
        run.deliver_up(absent)
    assert absent.stream is not None
    [catch_up] = [m for m in absent.stream.down if isinstance(m, CatchUp)]
    assert catch_up.is_empty  # The worker has missed no round.
    run.cut(absent)
    run.run(until=lambda: run.machine.replica is not None and run.machine.replica.position.round > last_round)
    run.connect(absent)
    while absent.stream is not None and absent.stream.up:
        run.deliver_up(absent)
    assert absent.stream is not None
    [catch_up] = [m for m in absent.stream.down if isinstance(m, CatchUp)]
    assert catch_up.stale[0].stop - catch_up.stale[0].start == absent.live.size
    run.run()
    run.check_end()


def test_top_k_accumulator_is_empty_until_the_first_chunk() -> None:
    server = start_server(1)
    assert isinstance(server.machine.current_round, TopKAccumulator)
    assert server.machine.current_round.is_empty
    good = contribution_messages(server, DELTA)
    server.send(1, good[0])
    assert not server.machine.current_round.is_empty


@pytest.mark.parametrize("wire_dtype", WireDtype)
def test_draining_terminates_with_every_wire_dtype(wire_dtype: WireDtype) -> None:
    """The progress spans twelve orders of magnitude. The worker reports completion once the rest is negligible."""
    rng = np.random.default_rng(3)
    unsent = (rng.normal(size=D) * 10.0 ** rng.uniform(-12, 0, D)).astype(np.float32)
    plan = RoundPlan(1, RoundKind.TRAIN, SelectionKind.TOPK, K, wire_dtype)
    for _ in range({WireDtype.INT1: 600, WireDtype.INT2: 200}.get(wire_dtype, 60)):
        no_buffers = np.empty(0, np.float32)
        record = WorkerRound(plan, 1, D, 0, SIZES).contribute(unsent.copy(), no_buffers)
        if record.sent_all_progress:
            break
        unsent[record.indexer] -= record.sent
    assert record.sent_all_progress
    assert np.abs(unsent).max() < 1e-4
