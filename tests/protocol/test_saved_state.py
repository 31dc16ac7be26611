"""What servers and workers save of themselves: round trips, nonsense, and what a worker that comes back may count."""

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
from numpy.typing import NDArray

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
from loscar_core.protocol.identity import worker_id_of
from loscar_core.protocol.layout import Layout, TensorSpec
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server.config import ServerLimits
from loscar_core.worker.checkpoint import export_worker, import_worker
from loscar_core.worker.machine import WorkerEngine
from loscar_proto._generated import parameter_server_pb2 as pb
from loscar_proto.formats.checkpoint import (
    FORMAT_VERSION,
    MAX_SAVED_HISTORY_ROUNDS,
    decode_server_state,
    decode_worker_state,
    encode_server_state,
    encode_worker_state,
)

Arrays = dict[str, NDArray[Any]]


def cluster_of(n: int, *, seed: int = 0, kind: type[Cluster] = Cluster, dimension: int = 40, **config: Any) -> Cluster:
    given: dict[str, Any] = {"density": 0.4, "selection": SelectionKind.SWEEP, "local_steps": 2, "rounds": 30}
    limits = ServerLimits(
        min_workers=n, worker_timeout_s=1e6, round_timeout_s=1e6, recovery_timeout_s=1e9, start_delay_s=0.5
    )
    cluster = kind(n, RunConfig(**given | config), seed=seed, limits=limits, dimension=dimension)
    cluster.connect_all()
    return cluster


def at(cluster: Cluster, round_: int) -> bool:
    state = cluster.machine.replica
    return state is not None and state.position.round >= round_


# --- a server's state ---------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def state() -> Arrays:
    """Of a run with all that a state can hold."""
    cluster = cluster_of(3, wire_dtype=WireDtype.INT8, duration_s=1e6, max_steps=10**9, final_round=FinalRound.NONE)
    cluster.run(until=lambda: at(cluster, 3))
    cluster.kill_server()
    cluster.start_server()
    cluster.connect_all()
    cluster.run(until=lambda: at(cluster, 6))
    *_, saved = cluster.machine.iter_saved_state()
    assert saved is not None
    assert saved.residual is not None
    return encode_server_state(saved)


def test_a_state_survives(state: Arrays) -> None:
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


def fields_in(message: Message) -> Iterator[tuple[Message, str]]:
    """Every field that is set, with the message that it is in."""
    for field, value in message.ListFields():
        yield message, field.name
        for inner in value if isinstance(value, Sequence) and not isinstance(value, (str, bytes)) else [value]:
            if isinstance(inner, Message):
                yield from fields_in(inner)


def mangled(kind: type[Message], arrays: Arrays, data: st.DataObject) -> Arrays:
    """The state with an array left out or of another size, or with a field of its message left out or changed."""
    if data.draw(st.integers(0, 9)) == 0:
        name = data.draw(st.sampled_from(sorted(arrays)))
        kept = data.draw(st.integers(0, arrays[name].size))
        return {k: v[:kept] if k == name else v for k, v in arrays.items() if k != name or kept}
    message = kind.FromString(arrays["state"].tobytes())
    inside, name = data.draw(st.sampled_from(list(fields_in(message))))
    value = getattr(inside, name)
    inside.ClearField(name)
    if data.draw(st.booleans()):
        try:
            match value:
                case int():
                    setattr(inside, name, data.draw(st.sampled_from([1, 7, (1 << 32) - 1, (1 << 63) - 1])))
                case float():
                    setattr(inside, name, data.draw(st.sampled_from([-1.0, 1e300, float("nan")])))
                case str() | bytes():
                    setattr(inside, name, value[1:])
                case Sequence():
                    getattr(inside, name).extend([*value, *value][1:])
        except ValueError:
            pass  # the field has no room for it
    return {**arrays, "state": np.frombuffer(message.SerializeToString(), np.uint8)}


@settings(max_examples=300, deadline=None)
@given(st.data())
def test_a_state_that_makes_no_sense_is_refused_as_such(state: Arrays, data: st.DataObject) -> None:
    """Whatever is changed in it: it is restored, or refused with a reason, and nothing else."""
    with contextlib.suppress(ProtocolError, ConfigError):
        decode_server_state(mangled(pb.SavedState, state, data))


def test_arrays_of_another_size_or_kind_are_refused(state: Arrays) -> None:
    with pytest.raises(MalformedMessageError, match="39 parameters and 0 buffer values for a model of 40"):
        decode_server_state(state | {"vector": state["vector"][:-1]})
    with pytest.raises(MalformedMessageError, match="1 buffer values for a model of 40 and 0"):
        decode_server_state(state | {"buffers": np.zeros(1, np.float32)})
    with pytest.raises(MalformedMessageError, match="residual"):
        decode_server_state(state | {"residual": np.zeros(3, np.float32)})
    with pytest.raises(MalformedMessageError, match="lacks the 1-D float32 array 'vector'"):
        decode_server_state(state | {"vector": state["vector"].astype(np.float64)})


def test_a_state_of_another_format_is_refused(state: Arrays) -> None:
    later = pb.SavedState(format=FORMAT_VERSION + 1).SerializeToString()
    with pytest.raises(
        MalformedMessageError, match=f"format {FORMAT_VERSION + 1}; this version reads {FORMAT_VERSION}"
    ):
        decode_server_state(state | {"state": np.frombuffer(later, np.uint8)})
    with pytest.raises(MalformedMessageError, match="has no 'state' array"):
        decode_server_state({"vector": state["vector"]})
    with pytest.raises(MalformedMessageError, match="damaged"):
        decode_server_state(state | {"state": state["state"][:-1]})


# --- a worker's state ---------------------------------------------------------------------------------------


def save(worker: SimWorker) -> tuple[Arrays, np.ndarray]:
    """As a session does it: between two steps, what waits is merged first."""
    worker.merge()
    return encode_worker_state(export_worker(worker.engine)), worker.live.copy()


def fresh(worker: SimWorker, incarnation: bytes = b"another one.....") -> WorkerEngine:
    size = worker.engine.layout.num_parameters
    return WorkerEngine(
        "whoever", incarnation, worker.engine.layout, np.zeros(size, np.float32), np.zeros(0, np.float32)
    )


@pytest.fixture(scope="module")
def worker() -> SimWorker:
    """In the middle of a run, with contributions that may still matter."""
    cluster = cluster_of(3, wire_dtype=WireDtype.BFLOAT16)
    first = cluster.workers[0]
    cluster.run(
        until=lambda: (
            at(cluster, 5) and first.engine.contribution_log.in_flight_record(first.engine.anchor.position.round + 1)
        )
    )
    return first


def test_a_worker_survives(worker: SimWorker) -> None:
    arrays, _ = save(worker)
    engine = fresh(worker)
    import_worker(engine, decode_worker_state(arrays))
    again = encode_worker_state(export_worker(engine))
    assert engine.incarnation != worker.engine.incarnation
    assert worker_id_of(engine.incarnation) == worker_id_of(worker.engine.incarnation)
    assert_same(again, arrays)
    assert not any(np.shares_memory(array, again[name]) for name, array in arrays.items())
    own, other = worker.engine, engine
    ours, theirs = own.contribution_log.all_records(), other.contribution_log.all_records()
    assert ours
    for record, found in zip(ours, theirs, strict=True):
        assert record.messages == found.messages
        assert (record.plan, record.buckets) == (found.plan, found.buckets)
        assert record.indices.tolist() == found.indices.tolist()
        assert record.sent.tobytes() == found.sent.tobytes(), "read from the messages as a server reads them"
    # What its last round replaced is not saved.
    told = replace(own.make_hello(), previous_checksum=None)
    assert told == _with_incarnation(other, own.incarnation)
    assert own.contribution_log.outstanding == other.contribution_log.outstanding == 1


def _with_incarnation(engine: WorkerEngine, incarnation: bytes) -> Any:
    told, engine._membership.incarnation = engine.incarnation, incarnation
    hello = engine.make_hello()
    engine._membership.incarnation = told
    return hello


def test_a_worker_that_has_not_joined_has_no_state(worker: SimWorker) -> None:
    with pytest.raises(ConfigError, match="only after it has joined"):
        export_worker(fresh(worker))


@settings(max_examples=300, deadline=None)
@given(st.data())
def test_a_worker_s_state_that_makes_no_sense_is_refused_as_such(worker: SimWorker, data: st.DataObject) -> None:
    with contextlib.suppress(LoscarError):
        import_worker(fresh(worker), decode_worker_state(mangled(pb.SavedWorker, save(worker)[0], data)))


def test_a_worker_s_state_of_another_model_or_format_is_refused(worker: SimWorker) -> None:
    arrays = save(worker)[0]
    layout = Layout((TensorSpec("w", (41,), "float32"),), ())
    other = WorkerEngine("x", b"x" * 16, layout, np.zeros(41, np.float32), np.zeros(0, np.float32))
    with pytest.raises(ModelMismatchError):
        import_worker(other, decode_worker_state(arrays))
    with pytest.raises(MalformedMessageError, match="has no 'state' array"):
        decode_worker_state({"anchor": arrays["vector"]})


# --- coming back --------------------------------------------------------------------------------------------


class Counting(Cluster):
    """A cluster in which every step of every worker adds 1 to every coordinate, so that progress can be counted."""

    def add_worker(self, name: str, **options: Any) -> SimWorker:
        worker = super().add_worker(name, **options)
        worker.rng = Ones()  # type: ignore[assignment]
        return worker

    def check_worker(self, worker: SimWorker) -> None:
        if not worker.resumed:  # its ledger goes on from another incarnation's, which the book does not know
            super().check_worker(worker)


class Ones:
    def normal(self, size: int) -> np.ndarray:
        return np.ones(size)


def come_back(cluster: Cluster, dead: SimWorker, saved: tuple[Arrays, np.ndarray]) -> SimWorker:
    """The worker's process is replaced by one that starts from a saved state."""
    arrays, live = saved
    heir = cluster.crash(dead, noticed=cluster.random.random() < 0.5)
    import_worker(heir.engine, decode_worker_state(arrays))
    heir.resumed = True
    heir.live = live.copy()
    assert cluster.book is not None
    for taken in cluster.book.taken.get(dead.engine.incarnation, []):
        if any(record.plan == taken.plan for record in heir.engine.contribution_log.all_records()):
            cluster.book.taken.setdefault(heir.engine.incarnation, []).append(taken)  # it may be sent again as it was
    cluster.connect(heir)
    return heir


def restart_server(cluster: Cluster) -> None:
    cluster.kill_server()
    cluster.start_server()
    for each in cluster.workers:
        if not each.crashed:
            cluster.connect(each)


def counted(cluster: Cluster, *lives: SimWorker) -> np.ndarray:
    """How many steps of a worker's lives are in the consensus or still to be sent, per coordinate."""
    assert cluster.book is not None
    last = lives[-1]
    node = cluster.book.node_of(last.engine.anchor)
    assert node is not None
    last.merge()
    total = last.live.astype(np.float64) - last.engine.anchor.vector
    for incarnation in {w.engine.incarnation for w in lives}:
        total = total + node.own.get(incarnation, 0.0)
    return total


@pytest.mark.parametrize("seed", range(25))
def test_a_worker_that_was_saved_at_its_end_loses_nothing_and_counts_nothing_twice(seed: int) -> None:
    """Pre-empted in order: whatever of its contribution in flight is in when it is back, to the last step."""
    rng = random.Random(seed)
    cluster = cluster_of(rng.choice([1, 2, 3]), seed=seed, kind=Counting, final_round=FinalRound.NONE)
    cluster.run(until=lambda: at(cluster, rng.randrange(1, 8)))
    dead = cluster.workers[0]
    for _ in range(rng.randrange(25)):
        cluster.step()
    while not dead.session.has_joined or dead.posted:
        cluster.step()
    saved = save(dead)
    steps = dead.progress.copy()
    heir = come_back(cluster, dead, saved)
    cluster.run(until=lambda: heir.out or heir.engine.anchor.position.round >= dead.engine.anchor.position.round + 6)
    np.testing.assert_allclose(counted(cluster, dead, heir), steps + heir.progress, atol=1e-2)
    assert heir.engine.contribution_log.included > 0
    assert heir.engine.contribution_log.sent == sum(
        (
            heir.engine.contribution_log.included,
            heir.engine.contribution_log.deferred,
            heir.engine.contribution_log.outstanding,
        )
    )


def test_a_worker_that_comes_back_from_its_saved_state_is_in_the_final_round() -> None:
    """It was lost before that round: the others have contributed, and send that once more."""
    cluster = cluster_of(3, kind=Counting, density=0.1, rounds=8)
    cluster.run(until=lambda: at(cluster, 7))
    dead = cluster.workers[2]
    while dead.posted or dead.updates:
        cluster.train(dead)
        cluster.hand_over(dead)
    saved, steps = save(dead), dead.progress.copy()
    cluster.cut(dead)
    cluster.run(until=lambda: at(cluster, 8) and len(cluster.machine.open_round.complete_slots()) == 2)  # type: ignore[union-attr]
    assert cluster.machine.open_round is not None
    assert len(cluster.machine.open_round.slots) == 2
    heir = come_back(cluster, dead, saved)
    cluster.run()
    own = cluster.check_server(cluster.machine).own
    total = own[dead.engine.incarnation] + own[heir.engine.incarnation]
    np.testing.assert_allclose(total, steps + heir.progress, atol=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize("wire_dtype", [WireDtype.FLOAT32, WireDtype.BFLOAT16])
@pytest.mark.parametrize("seed", range(25))
def test_a_worker_that_lived_on_after_it_was_saved_counts_nothing_twice(seed: int, wire_dtype: WireDtype) -> None:
    """Killed at any moment after its state was saved, with anything under way: no step is in the run twice.

    What is lost is what it had not sent when it died, and of what it had saved that which it may have sent.
    """
    rng = random.Random(1000 + seed)
    cluster = cluster_of(
        rng.choice([1, 2, 3]), seed=seed, kind=Counting, final_round=FinalRound.NONE, wire_dtype=wire_dtype
    )
    cluster.expected = (SupersededError,)  # by the hello of a dead one that is read when its heir is there already
    lives = [cluster.workers[0]]
    for _ in range(3):
        cluster.run(until=lambda: at(cluster, cluster.workers[0].engine.anchor.position.round + 1))
        dead = lives[-1]
        while not dead.session.has_joined or dead.posted or dead.engine.predecessor_may_be_active:
            cluster.step()
        saved = save(dead)
        since = dead.progress.copy()
        at_save = counted(cluster, *lives)
        for _ in range(rng.choice([0, 1, 2])):
            for _ in range(rng.choice([5, 50, 500])):
                cluster.step()
            if rng.random() < 0.3:
                restart_server(cluster)
        at_most = at_save + (dead.progress - since)
        heir = come_back(cluster, dead, saved)
        if len(lives) + 1 == len(cluster.workers) and rng.random() < 0.3:
            restart_server(cluster)  # with others, who are further, the two could not say which state is the run's
        lives.append(heir)
        goal = dead.engine.anchor.position.round + rng.randrange(2, 6)
        cluster.run(until=lambda h=heir, g=goal: h.out or h.engine.anchor.position.round >= g)
        if heir.out:
            break
        # A step is 1: float32's and bfloat16's rounding stay far below that.
        assert (counted(cluster, *lives) <= at_most + heir.progress + 0.5).all()
    cluster.check()


def test_what_the_dead_one_sent_for_the_open_round_is_not_sent_again_otherwise() -> None:
    """It had contributed to the round that is still open when it is back: nobody is refused, and the round closes."""
    cluster = cluster_of(2, kind=Counting, density=1.0, rounds=10, final_round=FinalRound.NONE)
    dead = cluster.workers[0]
    cluster.run(until=lambda: at(cluster, 3) and not dead.engine.contribution_log.outstanding and not dead.posted)
    saved = save(dead)
    at_save, since = counted(cluster, dead), dead.progress.copy()
    while not (cluster.machine.open_round and cluster.machine.open_round.has_all_buckets(0)):
        cluster.deliver_down(dead)
        cluster.train(dead)
        cluster.deliver_up(dead)
    assert not cluster.machine.open_round.has_all_buckets(1)
    assert dead.engine.contribution_log.outstanding == 1
    heir = come_back(cluster, dead, saved)
    cluster.drain(heir)
    assert heir.error is None
    assert heir.open is None, "the round is its predecessor's"
    cluster.run(until=lambda: heir.engine.anchor.position.round >= 6)
    assert heir.engine.contribution_log.included >= 1
    assert (counted(cluster, dead, heir) <= at_save + (dead.progress - since) + heir.progress + 0.5).all()
    cluster.run()
    assert not cluster.machine.rejection_counts


def test_what_was_in_flight_and_is_in_by_a_server_that_the_saved_state_does_not_know() -> None:
    """Saved with a contribution on its way to one server, which dies; the next one takes it; then the worker dies."""
    cluster = cluster_of(1, kind=Counting, final_round=FinalRound.NONE)
    dead = cluster.workers[0]
    cluster.run(until=lambda: at(cluster, 3) and dead.engine.contribution_log.outstanding)
    round_ = dead.engine.anchor.position.round + 1
    saved, at_save, since = save(dead), counted(cluster, dead), dead.progress.copy()
    restart_server(cluster)
    cluster.run(until=lambda: dead.engine.anchor.position.round == round_)
    assert dead.engine.anchor.inclusion.entry_for(dead.engine.incarnation).round == round_
    at_most = at_save + (dead.progress - since)
    heir = come_back(cluster, dead, saved)
    cluster.run(until=lambda: heir.engine.anchor.position.round >= round_ + 5)
    assert (counted(cluster, dead, heir) <= at_most + heir.progress + 0.5).all()


def test_coming_back_to_a_server_that_has_forgotten_everything() -> None:
    """The only worker of a run is saved and killed, and so is the server: the saved state is the run."""
    cluster = cluster_of(1, kind=Counting, rounds=12, final_round=FinalRound.NONE)
    dead = cluster.workers[0]
    cluster.run(until=lambda: at(cluster, 4) and not dead.posted)
    saved, at_save = save(dead), counted(cluster, dead)
    position = dead.engine.anchor.position
    cluster.run(until=lambda: at(cluster, 7))
    cluster.kill_server()
    cluster.start_server()
    heir = come_back(cluster, dead, saved)
    cluster.run(until=lambda: heir.finished)
    assert heir.engine.anchor.term_history.term_of(position.round) == position.term
    assert heir.engine.anchor.position.term == position.term + 1
    np.testing.assert_allclose(counted(cluster, dead, heir), at_save + heir.progress, atol=1e-2)


@pytest.mark.parametrize("seed", range(10))
def test_resuming_again_and_again_from_one_state_counts_nothing_twice(seed: int) -> None:
    """Each process is killed before it has saved a state of its own."""
    rng = random.Random(seed)
    cluster = cluster_of(rng.choice([1, 2, 3]), seed=seed, kind=Counting, rounds=200, final_round=FinalRound.NONE)
    cluster.expected = (SupersededError,)
    lives = [cluster.workers[0]]
    cluster.run(until=lambda: at(cluster, 3) and not lives[0].posted)
    saved = save(lives[0])
    for _ in range(3):
        lives.append(come_back(cluster, lives[-1], saved))
        state = cluster.machine.replica
        assert state is not None
        goal = state.position.round + rng.randrange(1, 6)
        cluster.run(until=lambda: lives[-1].engine.anchor.position.round >= goal)  # noqa: B023
    assert (counted(cluster, *lives) <= sum(w.progress for w in lives) + 0.5).all()
