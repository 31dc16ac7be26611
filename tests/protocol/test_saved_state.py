"""Tests of server and worker checkpoints: round trips, corrupt input, and the progress of a resumed worker."""

from __future__ import annotations

import contextlib
import random
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from cluster import Cluster, SimWorker
from google.protobuf.message import Message
from hypothesis import given, settings
from hypothesis import strategies as st
from worker_checkpoints import Arrays, accounted_progress, resume_worker, save_worker

from loscar_core.compression.dtypes import WireDtype
from loscar_core.errors import (
    ConfigError,
    LoscarError,
    MalformedMessageError,
    ModelMismatchError,
    ProtocolError,
    SupersededError,
)
from loscar_core.methods.merge import MergeKind
from loscar_core.protocol.config import FinalRound, RunConfig
from loscar_core.protocol.model_layout import Layout, TensorSpec
from loscar_core.protocol.worker_identity import worker_id_of
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server.config import ServerLimits
from loscar_core.server.effects import StreamRejected
from loscar_core.worker.checkpoint import export_worker, import_worker
from loscar_core.worker.state_machine import WorkerStateMachine
from loscar_proto._generated import parameter_server_pb2 as pb
from loscar_proto.formats.checkpoint import (
    FORMAT_VERSION,
    MAX_SAVED_HISTORY_ROUNDS,
    decode_server_state,
    decode_worker_state,
    encode_server_state,
    encode_worker_state,
)


def cluster_of(n: int, *, seed: int = 0, cls: type[Cluster] = Cluster, dimension: int = 40, **config: Any) -> Cluster:
    defaults: dict[str, Any] = {"density": 0.4, "selection": SelectionKind.SWEEP, "local_steps": 2, "rounds": 30}
    limits = ServerLimits(
        min_workers=n, worker_timeout_s=1e6, round_timeout_s=1e6, recovery_timeout_s=1e9, start_delay_s=0.5
    )
    cluster = cls(n, RunConfig(**defaults | config), seed=seed, limits=limits, num_parameters=dimension)
    cluster.connect_all()
    return cluster


def reached_round(cluster: Cluster, round_: int) -> bool:
    state = cluster.machine.replica
    return state is not None and state.position.round >= round_


# --- Server checkpoints -------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def state() -> Arrays:
    """Return the encoded checkpoint of a run that uses every field."""
    cluster = cluster_of(3, wire_dtype=WireDtype.INT8, duration_s=1e6, max_steps=10**9, final_round=FinalRound.NONE)
    cluster.run(until=lambda: reached_round(cluster, 3))
    cluster.kill_server()
    cluster.start_server()
    cluster.connect_all()
    cluster.run(until=lambda: reached_round(cluster, 6))
    *_, saved = cluster.machine.iter_saved_state()
    assert saved is not None
    assert saved.residual is not None
    return encode_server_state(saved)


def test_server_checkpoint_round_trips(state: Arrays) -> None:
    saved = decode_server_state(state)
    assert_same(encode_server_state(saved), state)
    assert len(saved.replica.term_history.term_starts) == 2
    assert len(saved.replica.history.last(1000)) == min(MAX_SAVED_HISTORY_ROUNDS, saved.replica.position.round)
    assert len(saved.replica.inclusion.entries()) == 3
    assert saved.config.wire_dtype is WireDtype.INT8
    assert saved.config.merge is MergeKind.DELAY_CORRECTED
    assert saved.replica.vector is state["vector"]


def assert_same(one: Arrays, other: Arrays) -> None:
    assert one.keys() == other.keys()
    for name, array in one.items():
        assert (array.dtype, array.tobytes()) == (other[name].dtype, other[name].tobytes()), name


def set_fields(message: Message) -> Iterator[tuple[Message, str]]:
    """Yield the containing message and the name of every field that is set, recursively."""
    for field, value in message.ListFields():
        yield message, field.name
        for inner in value if isinstance(value, Sequence) and not isinstance(value, (str, bytes)) else [value]:
            if isinstance(inner, Message):
                yield from set_fields(inner)


def corrupted(cls: type[Message], arrays: Arrays, data: st.DataObject) -> Arrays:
    """Return the checkpoint with one array dropped or truncated, or one message field cleared or changed."""
    if data.draw(st.integers(0, 9)) == 0:
        name = data.draw(st.sampled_from(sorted(arrays)))
        kept = data.draw(st.integers(0, arrays[name].size))
        return {k: v[:kept] if k == name else v for k, v in arrays.items() if k != name or kept}
    message = cls.FromString(arrays["state"].tobytes())
    parent, name = data.draw(st.sampled_from(list(set_fields(message))))
    value = getattr(parent, name)
    parent.ClearField(name)
    if data.draw(st.booleans()):
        try:
            match value:
                case int():
                    setattr(parent, name, data.draw(st.sampled_from([1, 7, (1 << 32) - 1, (1 << 63) - 1])))
                case float():
                    setattr(parent, name, data.draw(st.sampled_from([-1.0, 1e300, float("nan")])))
                case str() | bytes():
                    setattr(parent, name, value[1:])
                case Sequence():
                    getattr(parent, name).extend([*value, *value][1:])
        except ValueError:
            pass  # The value is out of range for the field.
    return {**arrays, "state": np.frombuffer(message.SerializeToString(), np.uint8)}


@settings(max_examples=300, deadline=None)
@given(st.data())
def test_corrupt_server_checkpoint_raises_only_documented_errors(state: Arrays, data: st.DataObject) -> None:
    with contextlib.suppress(ProtocolError, ConfigError):
        decode_server_state(corrupted(pb.SavedState, state, data))


def test_server_checkpoint_with_wrong_array_size_or_dtype_is_rejected(state: Arrays) -> None:
    with pytest.raises(MalformedMessageError, match="39 parameters and 0 buffer values for a model of 40"):
        decode_server_state(state | {"vector": state["vector"][:-1]})
    with pytest.raises(MalformedMessageError, match="1 buffer values for a model of 40 and 0"):
        decode_server_state(state | {"buffers": np.zeros(1, np.float32)})
    with pytest.raises(MalformedMessageError, match="residual"):
        decode_server_state(state | {"residual": np.zeros(3, np.float32)})
    with pytest.raises(MalformedMessageError, match="lacks the 1-D float32 array 'vector'"):
        decode_server_state(state | {"vector": state["vector"].astype(np.float64)})


def test_server_checkpoint_of_another_format_is_rejected(state: Arrays) -> None:
    later = pb.SavedState(format=FORMAT_VERSION + 1).SerializeToString()
    with pytest.raises(
        MalformedMessageError, match=f"format {FORMAT_VERSION + 1}; this version reads {FORMAT_VERSION}"
    ):
        decode_server_state(state | {"state": np.frombuffer(later, np.uint8)})
    with pytest.raises(MalformedMessageError, match="has no 'state' array"):
        decode_server_state({"vector": state["vector"]})
    with pytest.raises(MalformedMessageError, match="damaged"):
        decode_server_state(state | {"state": state["state"][:-1]})


# --- Worker checkpoints -------------------------------------------------------------------------------------


def new_engine(worker: SimWorker, incarnation: bytes = b"another one.....") -> WorkerStateMachine:
    size = worker.engine.layout.num_parameters
    return WorkerStateMachine(
        "whoever", incarnation, worker.engine.layout, np.zeros(size, np.float32), np.zeros(0, np.float32)
    )


@pytest.fixture(scope="module")
def worker() -> SimWorker:
    """Return a worker in the middle of a run, with a contribution in flight."""
    cluster = cluster_of(3, wire_dtype=WireDtype.BFLOAT16)
    first = cluster.workers[0]
    cluster.run(
        until=lambda: (
            reached_round(cluster, 5)
            and first.engine.contribution_log.in_flight_record(first.engine.replica.position.round + 1)
        )
    )
    return first


def test_worker_checkpoint_round_trips(worker: SimWorker) -> None:
    arrays, _ = save_worker(worker)
    engine = new_engine(worker)
    import_worker(engine, decode_worker_state(arrays))
    saved_again = encode_worker_state(export_worker(engine))
    assert engine.membership.incarnation != worker.engine.membership.incarnation
    assert worker_id_of(engine.membership.incarnation) == worker_id_of(worker.engine.membership.incarnation)
    assert_same(saved_again, arrays)
    assert not any(np.shares_memory(array, saved_again[name]) for name, array in arrays.items())
    original, restored = worker.engine, engine
    ours, theirs = original.contribution_log.all_records(), restored.contribution_log.all_records()
    assert ours
    for record, restored_record in zip(ours, theirs, strict=True):
        assert record.messages == restored_record.messages
        assert (record.plan, record.buckets) == (restored_record.plan, restored_record.buckets)
        assert record.indices.tolist() == restored_record.indices.tolist()
        assert record.sent.tobytes() == restored_record.sent.tobytes(), (
            "the values must be decoded as the server decodes them"
        )
    assert original.make_hello() == _hello_with_incarnation(restored, original.membership.incarnation)
    assert original.contribution_log.outstanding == restored.contribution_log.outstanding == 1


def _hello_with_incarnation(engine: WorkerStateMachine, incarnation: bytes) -> Any:
    original, engine.membership.incarnation = engine.membership.incarnation, incarnation
    hello = engine.make_hello()
    engine.membership.incarnation = original
    return hello


def test_worker_cannot_be_saved_before_it_joins(worker: SimWorker) -> None:
    with pytest.raises(ConfigError, match="only after it has joined"):
        export_worker(new_engine(worker))


@settings(max_examples=300, deadline=None)
@given(st.data())
def test_corrupt_worker_checkpoint_raises_only_documented_errors(worker: SimWorker, data: st.DataObject) -> None:
    with contextlib.suppress(LoscarError):
        import_worker(new_engine(worker), decode_worker_state(corrupted(pb.SavedWorker, save_worker(worker)[0], data)))


def test_worker_checkpoint_of_another_model_or_format_is_rejected(worker: SimWorker) -> None:
    arrays = save_worker(worker)[0]
    layout = Layout((TensorSpec("w", (41,), "float32"),), ())
    other = WorkerStateMachine("x", b"x" * 16, layout, np.zeros(41, np.float32), np.zeros(0, np.float32))
    with pytest.raises(ModelMismatchError):
        import_worker(other, decode_worker_state(arrays))
    with pytest.raises(MalformedMessageError, match="has no 'state' array"):
        decode_worker_state({"replica": arrays["vector"]})


# --- Resuming -----------------------------------------------------------------------------------------------


class CountingCluster(Cluster):
    """A cluster in which every step of every worker adds 1 to every coordinate, so that progress can be counted."""

    def add_worker(self, name: str, **options: Any) -> SimWorker:
        worker = super().add_worker(name, **options)
        worker.rng = Ones()  # type: ignore[assignment]
        return worker

    def check_worker(self, worker: SimWorker) -> None:
        if not worker.resumed:  # The oracle does not know that its log continues that of another incarnation.
            super().check_worker(worker)


class Ones:
    def normal(self, size: int) -> np.ndarray:
        return np.ones(size)


def restart_server(cluster: Cluster) -> None:
    cluster.kill_server()
    cluster.start_server()
    for worker in cluster.workers:
        if not worker.crashed:
            cluster.connect(worker)


@pytest.mark.parametrize("seed", range(25))
def test_worker_saved_at_shutdown_loses_nothing_and_counts_nothing_twice(seed: int) -> None:
    """After a graceful preemption every step counts, whether or not the contribution in flight was included."""
    rng = random.Random(seed)
    cluster = cluster_of(rng.choice([1, 2, 3]), seed=seed, cls=CountingCluster, final_round=FinalRound.NONE)
    cluster.run(until=lambda: reached_round(cluster, rng.randrange(1, 8)))
    dead = cluster.workers[0]
    for _ in range(rng.randrange(25)):
        cluster.step()
    while not dead.session.has_joined or dead.posted:
        cluster.step()
    saved = save_worker(dead)
    steps = dead.progress.copy()
    successor = resume_worker(cluster, dead, saved)
    cluster.run(
        until=lambda: (
            successor.stopped or successor.engine.replica.position.round >= dead.engine.replica.position.round + 6
        )
    )
    np.testing.assert_allclose(accounted_progress(cluster, dead, successor), steps + successor.progress, atol=1e-2)
    assert successor.engine.contribution_log.included > 0
    assert successor.engine.contribution_log.sent == sum(
        (
            successor.engine.contribution_log.included,
            successor.engine.contribution_log.deferred,
            successor.engine.contribution_log.outstanding,
        )
    )


def test_resumed_worker_takes_part_in_the_final_round() -> None:
    """The worker disconnected before the final round, so the others must resend their contributions."""
    cluster = cluster_of(3, cls=CountingCluster, density=0.1, rounds=8)
    cluster.run(until=lambda: reached_round(cluster, 7))
    dead = cluster.workers[2]
    while dead.posted or dead.updates:
        cluster.train(dead)
        cluster.run_io_callbacks(dead)
    saved, steps = save_worker(dead), dead.progress.copy()
    cluster.cut(dead)
    cluster.run(
        until=lambda: reached_round(cluster, 8) and len(cluster.machine.current_round.fully_contributed_slots()) == 2
    )  # type: ignore[union-attr]
    assert cluster.machine.current_round is not None
    assert len(cluster.machine.current_round.slots) == 2
    successor = resume_worker(cluster, dead, saved)
    cluster.run()
    included = cluster.check_server(cluster.machine).included_sum
    total = included[dead.engine.membership.incarnation] + included[successor.engine.membership.incarnation]
    np.testing.assert_allclose(total, steps + successor.progress, atol=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize("wire_dtype", [WireDtype.FLOAT32, WireDtype.BFLOAT16])
@pytest.mark.parametrize("seed", range(25))
def test_worker_killed_after_its_checkpoint_counts_nothing_twice(seed: int, wire_dtype: WireDtype) -> None:
    """The worker is killed at a random time after its checkpoint, with any messages in flight.

    It may lose the progress that it had not sent when it died, and saved progress that it may have sent.
    """
    rng = random.Random(1000 + seed)
    cluster = cluster_of(
        rng.choice([1, 2, 3]), seed=seed, cls=CountingCluster, final_round=FinalRound.NONE, wire_dtype=wire_dtype
    )
    cluster.expected_errors = (SupersededError,)  # The dead worker's hello may arrive after its successor has joined.
    # A worker that resumes from an old checkpoint cannot confirm the latest round, so a majority may never form.
    cluster.limits = replace(cluster.limits, recovery_timeout_s=60.0)
    incarnations = [cluster.workers[0]]
    for _ in range(3):
        cluster.run(until=lambda: reached_round(cluster, cluster.workers[0].engine.replica.position.round + 1))
        dead = incarnations[-1]
        while not dead.session.has_joined or dead.posted or dead.engine.membership.predecessor_may_be_active:
            cluster.step()
        saved = save_worker(dead)
        progress_at_save = dead.progress.copy()
        at_save = accounted_progress(cluster, *incarnations)
        for _ in range(rng.choice([0, 1, 2])):
            for _ in range(rng.choice([5, 50, 500])):
                cluster.step()
            if rng.random() < 0.3:
                restart_server(cluster)
        upper_bound = at_save + (dead.progress - progress_at_save)
        successor = resume_worker(cluster, dead, saved)
        if len(incarnations) + 1 == len(cluster.workers) and rng.random() < 0.3:
            restart_server(cluster)  # With other workers further ahead, recovery would be ambiguous.
        incarnations.append(successor)
        goal = dead.engine.replica.position.round + rng.randrange(2, 6)
        cluster.run(until=lambda h=successor, g=goal: h.stopped or h.engine.replica.position.round >= g)
        if successor.stopped:
            break
        # A step adds 1, which is far more than the rounding error of float32 and bfloat16.
        assert (accounted_progress(cluster, *incarnations) <= upper_bound + successor.progress + 0.5).all()
    cluster.check()


def test_resumed_worker_skips_the_open_round_that_its_predecessor_contributed_to() -> None:
    """No worker is rejected, and the round commits."""
    cluster = cluster_of(2, cls=CountingCluster, density=1.0, rounds=10, final_round=FinalRound.NONE)
    dead = cluster.workers[0]
    cluster.run(
        until=lambda: reached_round(cluster, 3) and not dead.engine.contribution_log.outstanding and not dead.posted
    )
    saved = save_worker(dead)
    at_save, progress_at_save = accounted_progress(cluster, dead), dead.progress.copy()
    while not (cluster.machine.current_round and cluster.machine.current_round.has_received_all_buckets(0)):
        cluster.deliver_down(dead)
        cluster.train(dead)
        cluster.deliver_up(dead)
    assert not cluster.machine.current_round.has_received_all_buckets(1)
    assert dead.engine.contribution_log.outstanding == 1
    successor = resume_worker(cluster, dead, saved)
    cluster.drain(successor)
    assert successor.error is None
    assert successor.open is None, "the predecessor has already contributed to this round"
    cluster.run(until=lambda: successor.engine.replica.position.round >= 6)
    assert successor.engine.contribution_log.included >= 1
    assert (
        accounted_progress(cluster, dead, successor)
        <= at_save + (dead.progress - progress_at_save) + successor.progress + 0.5
    ).all()
    cluster.run()
    assert not any(isinstance(event, StreamRejected) for event in cluster.events)


def test_contribution_included_in_a_term_after_the_checkpoint_is_not_counted_twice() -> None:
    """The worker saves with a contribution in flight. The server dies, the next includes it, and the worker dies."""
    cluster = cluster_of(1, cls=CountingCluster, final_round=FinalRound.NONE)
    dead = cluster.workers[0]
    cluster.run(until=lambda: reached_round(cluster, 3) and dead.engine.contribution_log.outstanding)
    round_ = dead.engine.replica.position.round + 1
    saved, at_save, progress_at_save = save_worker(dead), accounted_progress(cluster, dead), dead.progress.copy()
    restart_server(cluster)
    cluster.run(until=lambda: dead.engine.replica.position.round == round_)
    assert dead.engine.replica.inclusion.entry_for(dead.engine.membership.incarnation).round == round_
    upper_bound = at_save + (dead.progress - progress_at_save)
    successor = resume_worker(cluster, dead, saved)
    cluster.run(until=lambda: successor.engine.replica.position.round >= round_ + 5)
    assert (accounted_progress(cluster, dead, successor) <= upper_bound + successor.progress + 0.5).all()


def test_run_is_recovered_from_the_checkpoint_of_its_only_worker() -> None:
    """Both the worker and the server are killed, and the server has no checkpoint."""
    cluster = cluster_of(1, cls=CountingCluster, rounds=12, final_round=FinalRound.NONE)
    dead = cluster.workers[0]
    cluster.run(until=lambda: reached_round(cluster, 4) and not dead.posted)
    saved, at_save = save_worker(dead), accounted_progress(cluster, dead)
    position = dead.engine.replica.position
    cluster.run(until=lambda: reached_round(cluster, 7))
    cluster.kill_server()
    cluster.start_server()
    successor = resume_worker(cluster, dead, saved)
    cluster.run(until=lambda: successor.finished)
    assert successor.engine.replica.term_history.term_of(position.round) == position.term
    assert successor.engine.replica.position.term == position.term + 1
    np.testing.assert_allclose(accounted_progress(cluster, dead, successor), at_save + successor.progress, atol=1e-2)


@pytest.mark.parametrize("seed", range(10))
def test_resuming_repeatedly_from_one_checkpoint_counts_nothing_twice(seed: int) -> None:
    """Each process is killed before it saves a new checkpoint."""
    rng = random.Random(seed)
    cluster = cluster_of(rng.choice([1, 2, 3]), seed=seed, cls=CountingCluster, rounds=200, final_round=FinalRound.NONE)
    cluster.expected_errors = (SupersededError,)
    incarnations = [cluster.workers[0]]
    cluster.run(until=lambda: reached_round(cluster, 3) and not incarnations[0].posted)
    saved = save_worker(incarnations[0])
    for _ in range(3):
        incarnations.append(resume_worker(cluster, incarnations[-1], saved))
        state = cluster.machine.replica
        assert state is not None
        goal = state.position.round + rng.randrange(1, 6)
        cluster.run(until=lambda: incarnations[-1].engine.replica.position.round >= goal)  # noqa: B023
    assert (accounted_progress(cluster, *incarnations) <= sum(w.progress for w in incarnations) + 0.5).all()
