"""Rounds in which each worker chooses its own coordinates: sums, answers, refusals, and what a worker makes of them."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from cluster import Cluster, SimWorker
from hypothesis import given, settings
from hypothesis import strategies as st
from scripted_server import Desk
from test_unconfirmed_run import after, claimed

from loscar_core.compression.dtypes import WireDtype, decode, encode
from loscar_core.compression.rice_coding import encode_indices
from loscar_core.errors import (
    ConfigError,
    DivergedError,
    LoscarError,
    MalformedMessageError,
    NonFiniteError,
    RejectedError,
    SelectionMismatchError,
)
from loscar_core.methods import METHODS, apply_method_config, parse_method
from loscar_core.methods.merge import MergeKind
from loscar_core.protocol.buckets import Bucket
from loscar_core.protocol.config import Aggregation, RunConfig
from loscar_core.protocol.inclusion import InclusionEntry, decode_bitmap
from loscar_core.protocol.messages import (
    AggregateChunk,
    CatchUp,
    Commit,
    Contribution,
    SnapshotHeader,
    SnapshotKind,
    SnapshotRequest,
)
from loscar_core.protocol.replica import state_checksum
from loscar_core.protocol.round_plan import RoundKind, RoundPlan, missed_coordinates, plan_round
from loscar_core.protocol.sizes import Sizes
from loscar_core.protocol.topk_chunks import SparseBucket
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server.aggregation.topk_accumulator import TopKAccumulator
from loscar_core.worker.checkpoint import export_worker
from loscar_core.worker.effects import AggregateUpdate
from loscar_core.worker.round import make_worker_round
from loscar_proto.formats.checkpoint import decode_worker_state, encode_worker_state

D, K = 40, 7
TOPK: dict[str, Any] = {"selection": SelectionKind.TOPK, "coordinates": K}
SIZES = Sizes(top_k_bucket_size=16)


def desk_of(*peers: int, sizes: Sizes = SIZES, **config: Any) -> Desk:
    return Desk(dimension=D, config=TOPK | config, limits={"round_timeout_s": 50.0}, sizes=sizes).start(*peers)


def messages_of(desk: Desk, delta: np.ndarray, message_bytes: int = 1 << 18) -> list[Contribution]:
    """What a worker with that progress sends for the open round."""
    current = desk.machine.open_round
    assert current is not None
    worker = make_worker_round(current.plan, desk.machine.config.seed, D, 0, desk.machine.limits.sizes)
    nothing = np.empty(0, np.float32)
    return list(worker.contribute(delta, nothing, term=desk.machine.term, message_bytes=message_bytes).messages)


def largest(delta: np.ndarray, count: int = K) -> list[int]:
    return sorted(sorted(range(delta.size), key=lambda i: (-abs(float(delta[i])), i))[:count])


# --- sums ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", list(WireDtype))
def test_a_round_is_what_a_plain_implementation_makes_of_it(kind: WireDtype) -> None:
    """Bit for bit: each worker's largest, summed by slot whatever order they come in, and what is lost to quantisation
    stays on the server where it was lost."""
    rng = np.random.default_rng(3)
    desk = desk_of(1, 2, 3, wire_dtype=kind, aggregation=Aggregation.MEAN)
    consensus, remainder = desk.vector.copy(), np.zeros(D, np.float32)
    for _ in range(6):
        deltas = {slot: rng.normal(size=D).astype(np.float32) for slot in range(3)}
        waiting = [(slot + 1, m) for slot, delta in deltas.items() for m in messages_of(desk, delta)]
        for at in rng.permutation(len(waiting)):
            desk.send(*waiting[at])

        for start in range(0, D, 16):
            total: dict[int, np.float32] = {}
            for slot in range(3):
                own = [i for i in largest(deltas[slot]) if start <= i < start + 16]
                sent = decode(encode(deltas[slot][own], kind), kind, len(own)) if own else []
                for i, value in zip(own, sent, strict=True):
                    total[i] = np.float32(total.get(i, np.float32(0)) + value)
            union = sorted(total)
            mean = np.array([total[i] / np.float32(3) for i in union], np.float32) + remainder[union]
            answer = decode(encode(mean, kind), kind, len(union)) if union else mean
            consensus[union] += answer
            remainder[union] = mean - answer
        state = desk.machine.replica
        assert state is not None
        assert state.vector.tobytes() == consensus.tobytes()
        if kind is not WireDtype.FLOAT32:
            assert desk.machine.residual is not None
            assert desk.machine.residual.tobytes() == remainder.tobytes()
    assert desk.round == 6


def test_the_digest_says_where_the_values_belong() -> None:
    """Two answers with the same values at other coordinates leave other digests, also in a model of equal values."""
    digests = []
    for at in (3, 4):
        desk = Desk(dimension=D, sizes=SIZES, config=TOPK | {"coordinates": 1})
        desk.vector[:] = 1.0
        desk.start(1)
        delta = np.zeros(D, np.float32)
        delta[at] = 2.0
        for message in messages_of(desk, delta):
            desk.send(1, message)
        assert desk.round == 1
        assert desk.machine.replica is not None
        digests.append(desk.machine.replica.digest)
    assert digests[0] != digests[1]


def test_a_part_of_which_nothing_is_sent_is_said_too() -> None:
    desk = desk_of(1)
    delta = np.zeros(D, np.float32)
    delta[32:39] = 1.0
    messages = messages_of(desk, delta)
    assert [(m.bucket, m.total) for m in messages] == [(0, 0), (1, 0), (2, 7)]
    for message in messages[:2]:
        desk.send(1, message)
    assert desk.machine.open_round is not None
    assert desk.machine.open_round.complete_slots() == set()
    desk.send(1, messages[2])
    assert desk.round == 1
    answers = desk.got(1, AggregateChunk)
    assert [(a.bucket, a.total, decode_bitmap(a.included)) for a in answers] == [(0, 0, [0]), (1, 0, [0]), (2, 7, [0])]


def test_parts_close_without_who_is_late() -> None:
    desk = desk_of(1, 2)
    first, second = (messages_of(desk, np.roll(np.arange(D, dtype=np.float32), by)) for by in (0, 20))
    for message in first:
        desk.send(1, message)
    desk.send(2, second[0])
    desk.tick(desk.now + 51.0)
    assert desk.round == 1
    assert [decode_bitmap(a.included) for a in desk.got(1, AggregateChunk)] == [[0, 1], [0], [0]]
    for message in second[1:]:
        desk.send(2, message)  # too late, and nobody's fault
    assert desk.error(2) is None
    state = desk.machine.replica
    assert state is not None
    assert np.flatnonzero(state.vector - desk.vector).tolist() == sorted({*largest(np.arange(D)), *range(13, 16)} - {0})


def test_a_round_without_anybody_changes_nothing() -> None:
    """Its members have left after some of it had been received: what is closed without them is empty."""
    desk = desk_of(1, 2)
    desk.hello(3)
    state = desk.machine.replica
    assert state is not None
    desk.send(1, messages_of(desk, np.ones(D, np.float32))[1])
    before = state.vector.copy()
    desk.drop(1)
    desk.drop(2)
    desk.ready(3)
    desk.tick(desk.now + 60.0)
    assert state.position.round == 1
    changed = np.flatnonzero(state.vector != before)
    assert changed.tolist() == []
    assert desk.error(3) is None


# --- refusals -----------------------------------------------------------------------------------------------

DELTA = np.array([(-1) ** i * (1 + (i * 17) % D) for i in range(D)], np.float32)


def first_of(messages: list[Contribution]) -> int:
    """The first message with at least two values."""
    return next(i for i, m in enumerate(messages) if m.total > 1)


BENT: dict[str, tuple[Callable[[Contribution], Contribution], type[LoscarError], str]] = {
    "another selection": (lambda m: replace(m, checksum=m.checksum ^ 1), SelectionMismatchError, "other coordinates"),
    "a part that is none": (lambda m: replace(m, bucket=3), MalformedMessageError, "below 3, got 3"),
    "another base": (lambda m: replace(m, base=m.base + 1), MalformedMessageError, "expected indices with base"),
    "an offset": (lambda m: replace(m, offset=512), MalformedMessageError, "expected a chunk at offset 0, got 512"),
    "more than K": (lambda m: replace(m, total=K + 1), MalformedMessageError, "the selection has 7 values"),
    "more than a part": (lambda m: replace(m, total=17), MalformedMessageError, "bucket"),
    "one less": (lambda m: replace(m, total=m.total - 1), MalformedMessageError, "values"),
    "half a value": (lambda m: replace(m, values=m.values[:-1]), MalformedMessageError, "no number of"),
    "fewer indices": (lambda m: replace(m, indices=m.indices[:-1]), MalformedMessageError, "ind"),
    "no indices": (lambda m: replace(m, indices=b""), MalformedMessageError, "parameter"),
    "repeated ones": (
        # Coded gaps cannot go back: what would be a repetition is a step out of the range.
        lambda m: replace(m, indices=encode_indices(np.arange(m.total) + 16, 1 << 10)),
        MalformedMessageError,
        "",
    ),
    "NaN": (
        lambda m: replace(m, values=np.full(m.total, np.nan, np.float32).tobytes()),
        NonFiniteError,
        "not finite",
    ),
    "absurd": (lambda m: replace(m, values=np.full(m.total, 2e30, np.float32).tobytes()), DivergedError, "beyond"),
}


@pytest.mark.parametrize("what", BENT)
def test_a_bad_contribution_is_refused_by_name_and_changes_nothing(what: str) -> None:
    bend, error, text = BENT[what]
    results = []
    for misbehaves in (False, True):
        desk = desk_of(1, 2)
        good = messages_of(desk, DELTA)
        if misbehaves:
            at = first_of(good)
            for message in good[:at]:
                desk.send(2, message)
            before = desk.machine.open_round.bitmaps() if desk.machine.open_round else None
            desk.send(2, bend(good[at]))
            assert type(desk.error(2)) is error
            assert text in str(desk.error(2))
            assert desk.machine.open_round is not None
            assert desk.machine.open_round.bitmaps() == before
        else:
            for message in good[: first_of(good)]:
                desk.send(2, message)
            desk.drop(2)
        for message in good:
            desk.send(1, message)
        assert desk.round == 1
        assert desk.machine.replica is not None
        results.append((desk.machine.replica.vector.tobytes(), desk.machine.replica.digest))
    assert results[0] == results[1]


def test_all_parts_together_hold_exactly_k() -> None:
    """Said at the first part that makes it impossible."""
    delta = np.zeros(D, np.float32)
    delta[:7] = np.arange(7, 0, -1)
    for k, part in ((6, 2), (8, 0)):
        desk = desk_of(1)
        plan = desk.machine.open_round.plan if desk.machine.open_round else None
        assert plan is not None
        other = make_worker_round(replace(plan, count=k), 0, D, 0, SIZES)
        good = messages_of(desk, delta)
        pieces = other.contribute(delta, np.empty(0, np.float32), message_bytes=1 << 18).messages
        for message, piece in zip(good, pieces, strict=True):
            assert desk.error(1) is None
            bent = replace(message, values=piece.values, indices=piece.indices, total=piece.total)
            desk.send(1, bent)
            if message.bucket == part:
                break
        assert isinstance(desk.error(1), MalformedMessageError)
        assert "the selection has 7 values" in str(desk.error(1))


def test_a_repetition_is_harmless_with_the_same_bytes_only() -> None:
    desk = desk_of(1, 2, 3)
    good = messages_of(desk, DELTA)
    for message in [*good, *good, good[0]]:
        desk.send(1, message)
        desk.send(2, message)
    assert desk.error(1) is None
    at = next(i for i, m in enumerate(good) if m.total)
    desk.send(1, replace(good[at], values=np.zeros(good[at].total, np.float32).tobytes()))
    assert "resent with different bytes" in str(desk.error(1))
    desk.send(2, replace(good[at], total=good[at].total + 1))
    assert "different number of values" in str(desk.error(2))


def test_what_a_broken_stream_left_unfinished_is_sent_again() -> None:
    desk = desk_of(1, 2, sizes=replace(SIZES, alignment=1))
    good = messages_of(desk, DELTA, message_bytes=1)
    assert len(good) == K + sum(m.total == 0 for m in good)
    cut = next(i for i, m in enumerate(good) if m.offset > 0)
    for message in good[:cut]:
        desk.send(1, message)
    told = desk.member(1).hello
    desk.drop(1)
    desk.hello(4, told.name, term=1, position=desk.position, digest=state_checksum(desk.vector, desk.statistics))
    for message in good:
        desk.send(4, message)
        desk.send(2, message)
    assert desk.error(4) is None
    assert desk.round == 1
    state = desk.machine.replica
    assert state is not None
    assert state.inclusion.entry_for(told.incarnation).buckets == 0b111


@pytest.mark.parametrize("name", METHODS)
def test_a_method_that_needs_one_in_common_says_so(name: str) -> None:
    method = parse_method(name)
    values: dict[str, Any] = {"selection": SelectionKind.TOPK, "local_steps": None, "rounds": 5}
    if name in ("loscar", "local-sgd", "blend"):
        assert apply_method_config(method, values, ["selection"])["selection"] is SelectionKind.TOPK
        return
    with pytest.raises(ConfigError, match=f"(topk.* {name})"):
        apply_method_config(method, values, ["selection"])


# --- plans --------------------------------------------------------------------------------------------------


def test_a_selection_of_everything_needs_no_indices() -> None:
    for kind in SelectionKind:
        config = RunConfig(selection=kind, density=1.0)
        assert plan_round(config, D, SIZES, 1, D, WireDtype.FLOAT32, stopping=False).selection is SelectionKind.ALL
    few = plan_round(RunConfig(**TOPK), D, SIZES, 1, K, WireDtype.FLOAT32, stopping=False)
    assert (few.selection, few.count, few.is_top_k) == (SelectionKind.TOPK, K, True)
    assert few.indexer(0, D) == slice(0, D)


def test_nobody_can_compute_what_others_have_chosen() -> None:
    explicit = RoundPlan(2, RoundKind.TRAIN, SelectionKind.TOPK, 1, WireDtype.FLOAT32)
    seeded = RoundPlan(3, RoundKind.TRAIN, SelectionKind.RANDOM, 1, WireDtype.FLOAT32)
    assert missed_coordinates(0, 1000, (seeded, explicit), SIZES) is None
    assert missed_coordinates(0, 1000, (seeded,), SIZES) is not None


# --- the worker ---------------------------------------------------------------------------------------------


def cluster_of(n: int, *, merge: MergeKind = MergeKind.DELAY_CORRECTED, **config: Any) -> Cluster:
    usual = {"seed": 5, "rounds": 8, "local_steps": 2, "merge": merge} | TOPK
    made = Cluster(n, RunConfig(**(usual | config)), sizes=SIZES)
    made.connect_all()
    return made


def until_open(run: Cluster) -> SimWorker:
    """Two workers have contributed to round 1, of which the first has the answer on its way."""
    first = run.workers[0]
    run.drain()
    for worker in run.workers:
        worker.step()
        worker.gather()
        run.hand_over(worker)
    for worker in run.workers:
        while worker.stream is not None and worker.stream.up:
            run.deliver_up(worker)
    return first


ANSWERS: dict[str, Callable[[AggregateChunk], AggregateChunk]] = {
    "without coordinates": lambda a: replace(a, indices=b""),
    "another base": lambda a: replace(a, base=a.base + 1),
    "another total": lambda a: replace(a, total=a.total - 1),
    "a part that is none": lambda a: replace(a, bucket=3),
    "another offset": lambda a: replace(a, offset=a.offset + 1),
    "fewer values": lambda a: replace(a, values=a.values[:-4]),
    "values that are none": lambda a: replace(a, values=np.full(a.total, np.nan, np.float32).tobytes()),
}


@pytest.mark.parametrize("what", ANSWERS)
def test_a_worker_refuses_a_bad_answer(what: str) -> None:
    first = until_open(cluster_of(2))
    assert first.stream is not None
    before = first.engine.anchor.vector.copy()
    for message in first.stream.down:
        if isinstance(message, AggregateChunk) and message.total > 1:
            with pytest.raises((MalformedMessageError, NonFiniteError)):
                first.engine.on_message(ANSWERS[what](message))
            break
        first.engine.on_message(message)
    else:
        raise AssertionError("no answer")
    assert first.engine.anchor.vector.tobytes() == before.tobytes()


def test_an_answer_that_says_to_hold_what_it_does_not_is_refused() -> None:
    run = cluster_of(2)
    first = until_open(run)
    assert first.stream is not None
    second = run.workers[1].engine.contribution_log.records[1]
    [commit] = [m for m in first.stream.down if isinstance(m, Commit)]
    # A digest that fits: the server would have to mean it.
    first.engine.anchor.next_digest = lambda *_: commit.digest  # type: ignore[method-assign]
    for message in first.stream.down:
        if isinstance(message, AggregateChunk):
            # The other's coordinates only, as if its contribution were everybody's.
            own = next(m for m in second.messages if m.bucket == message.bucket)
            first.engine.on_message(replace(message, values=own.values, indices=own.indices, total=own.total))
        elif message is not commit:
            first.engine.on_message(message)
    with pytest.raises(MalformedMessageError, match="is marked as including this worker's contribution"):
        first.engine.on_message(commit)
    assert first.engine.anchor.position.round == 0


@pytest.mark.parametrize("kind", list(MergeKind))
def test_merges_are_about_the_union(kind: MergeKind) -> None:
    """The corrected merge keeps what this worker has not sent, also where others have; overwriting takes the average
    there as well."""
    run = cluster_of(2, merge=kind)
    first = until_open(run)
    progress = first.live - first.engine.anchor.vector
    records = [w.engine.contribution_log.records[1] for w in run.workers]
    assert first.stream is not None
    effects = [effect for message in first.stream.down for effect in first.engine.on_message(message)]
    [update] = [replace(e, new_anchor=e.new_anchor.copy()) for e in effects if isinstance(e, AggregateUpdate)]
    first.session.communicator.deliver(effects)
    union = np.union1d(records[0].indices, records[1].indices)
    assert update.indices is not None
    assert update.indices.tolist() == union.tolist()
    own = np.zeros(D, np.float32)
    own[records[0].indices] = records[0].sent
    assert update.sent is not None
    assert update.sent.tobytes() == own[union].tobytes()
    mean = np.zeros(D, np.float32)
    for record in records:
        mean[record.indices] += record.sent
    mean /= np.float32(2)
    np.testing.assert_allclose(update.new_anchor - update.anchor, mean[union], atol=1e-6)
    expected = first.live.copy()
    first.merge()
    left = progress - own if kind is MergeKind.DELAY_CORRECTED else np.zeros(D, np.float32)
    expected[union] = update.new_anchor + left[union]
    np.testing.assert_allclose(first.live, expected, atol=1e-6)


@settings(max_examples=60, deadline=None)
@given(st.integers(0, 1 << 30), st.sampled_from(list(WireDtype)), st.integers(1, D - 1), st.sampled_from([1, 64, 4096]))
def test_what_is_sent_is_what_is_subtracted(seed: int, kind: WireDtype, count: int, message_bytes: int) -> None:
    """The messages that a worker sends decode to its record, whatever is in them."""
    rng = np.random.default_rng(seed)
    delta = rng.normal(size=D).astype(np.float32) * rng.integers(0, 2, D).astype(np.float32)
    plan = RoundPlan(1, RoundKind.TRAIN, SelectionKind.TOPK, count, kind)
    worker = make_worker_round(plan, 1, D, 0, SIZES)
    record = worker.contribute(delta, np.empty(0, np.float32), message_bytes=message_bytes)
    assert record.indices.tolist() == largest(delta, count)
    assert record.sent_all_progress == (np.count_nonzero(delta) < count)
    server = make_worker_round(plan, 1, D, 0, SIZES)
    for m in record.messages:
        server.add_chunk(AggregateChunk(1, m.bucket, m.offset, m.values, b"", m.indices, m.base, m.total))
    assert server.is_complete
    assert server.indexer.tolist() == largest(delta, count)  # type: ignore[union-attr]
    assert server.delta.tobytes() == record.sent.tobytes()
    assert [(p.start, p.stop) for p in record.buckets][-1][1] == count


def test_what_has_gone_out_is_said() -> None:
    """With everything in, an update says which coordinates' progress went out: all of it, where no other had any."""
    run = cluster_of(1)
    run.watchful = False  # what it has is changed by hand
    first = run.workers[0]
    run.drain()
    for progress, covers in ((D, "its own"), (K - 1, "everything")):
        first.live[:progress] += 1.0
        first.gather()
        run.hand_over(first)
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
        first.live[:] = first.engine.anchor.vector


def test_whoever_missed_a_round_is_sent_everything() -> None:
    run = cluster_of(3)
    away = run.workers[2]
    run.run(until=lambda: run.machine.replica is not None and run.machine.replica.position.round >= 2)
    run.drain(away)
    run.cut(away)
    held = away.engine.anchor.position.round
    run.connect(away)
    while away.stream is not None and away.stream.up:
        run.deliver_up(away)
    assert away.stream is not None
    [told] = [m for m in away.stream.down if isinstance(m, CatchUp)]
    assert not told.full  # it has missed nothing
    run.cut(away)
    run.run(until=lambda: run.machine.replica is not None and run.machine.replica.position.round > held)
    run.connect(away)
    while away.stream is not None and away.stream.up:
        run.deliver_up(away)
    assert away.stream is not None
    [told] = [m for m in away.stream.down if isinstance(m, CatchUp)]
    assert told.full
    run.run()
    run.check_end()


def test_a_worker_s_state_has_the_coordinates_that_it_chose() -> None:
    run = cluster_of(2, wire_dtype=WireDtype.INT8)
    first = run.workers[0]
    run.run(until=lambda: first.engine.anchor.position.round >= 2 and bool(first.engine.contribution_log.outstanding))
    arrays = encode_worker_state(export_worker(first.engine))
    ours, theirs = (
        first.engine.contribution_log.all_records(),
        decode_worker_state(arrays, SIZES).contribution_log.all_records(),
    )
    assert ours
    assert [r.messages for r in ours] == [r.messages for r in theirs]
    assert [r.buckets for r in ours] == [r.buckets for r in theirs]
    assert [r.sent_all_progress for r in ours] == [r.sent_all_progress for r in theirs]
    for one, other in zip(ours, theirs, strict=True):
        assert one.indices.tolist() == other.indices.tolist()
        assert one.sent.tobytes() == other.sent.tobytes()


def test_an_explicit_round_says_so() -> None:
    desk = desk_of(1)
    assert isinstance(desk.machine.open_round, TopKAccumulator)
    assert desk.machine.open_round.is_empty
    good = messages_of(desk, DELTA)
    desk.send(1, good[0])
    assert not desk.machine.open_round.is_empty


@pytest.mark.parametrize("bend", [lambda m: m[:-1], lambda m: [*m, m[0]], lambda m: []])
def test_a_saved_contribution_whose_messages_make_no_sense_is_refused(
    bend: Callable[[list[Contribution]], list[Contribution]],
) -> None:
    run = cluster_of(1)
    first = run.workers[0]
    run.run(until=lambda: first.engine.anchor.position.round >= 1 and bool(first.engine.contribution_log.outstanding))
    record = first.engine.contribution_log.all_records()[0]
    record.messages = tuple(bend(list(record.messages)))
    with pytest.raises(MalformedMessageError):
        decode_worker_state(encode_worker_state(export_worker(first.engine)), SIZES)


def test_a_message_is_not_kept_for_the_few_values_that_it_brought() -> None:
    part = Bucket(0, 0, 16, alignment=2)
    padded = bytearray(1 << 16)
    values = np.array([1.0, 2.0], "<f4")
    padded[100:108] = values.tobytes()
    found = SparseBucket(part, WireDtype.FLOAT32, 4)
    for offset in (0, 2):
        indices = encode_indices(np.array([0, 1]), 16 - offset)
        found.add(AggregateChunk(1, 0, offset, memoryview(bytes(padded))[100:108], b"", indices, found._next_base, 4))
    assert all(piece.base is None for piece in found._values), "a view keeps the whole message"
    assert found.concatenate()[1].tolist() == [1.0, 2.0, 1.0, 2.0]


def test_messages_that_nobody_cuts_so_small_are_refused() -> None:
    found = SparseBucket(Bucket(0, 0, 16, alignment=2), WireDtype.FLOAT32, 3)
    one = np.ones(1, np.float32).tobytes()
    with pytest.raises(MalformedMessageError, match="a chunk has 1 values, but 3 are missing"):
        found.add(AggregateChunk(1, 0, 0, one, b"", encode_indices(np.array([0]), 16), 0, 3))
    assert found.filled == 0


@pytest.mark.parametrize("kind", WireDtype)
def test_who_parts_comes_to_an_end_with_every_wire_dtype(kind: WireDtype) -> None:
    """Progress over twelve decades: at last next to nothing is left, and that is said."""
    rng = np.random.default_rng(3)
    left = (rng.normal(size=D) * 10.0 ** rng.uniform(-12, 0, D)).astype(np.float32)
    plan = RoundPlan(1, RoundKind.TRAIN, SelectionKind.TOPK, K, kind)
    for _ in range(200 if kind is WireDtype.INT2 else 60):
        nothing = np.empty(0, np.float32)
        record = make_worker_round(plan, 1, D, 0, SIZES).contribute(left.copy(), nothing, message_bytes=1 << 18)
        if record.sent_all_progress:
            break
        left[record.indexer] -= record.sent
    assert record.sent_all_progress
    assert np.abs(left).max() < 1e-4


def test_a_server_that_cannot_hold_the_run_does_not_cost_it_its_workers() -> None:
    """The offered configuration does not fit the model: the worker is rejected, but may try again."""
    config = RunConfig(**TOPK | {"coordinates": 10**6})
    held = claimed(after(5, 1, 2, 3, value=1.0)) | {"config": config}
    desk = Desk()
    desk.hello(1, "w1", **held)
    desk.tick(desk.now + desk.machine.limits.recovery_timeout_s)
    assert desk.last(1, SnapshotRequest) == SnapshotRequest(SnapshotKind.ANCHOR)
    offer = SnapshotHeader(
        position=held["position"],
        digest=held["digest"],
        term_history=held["term_history"],
        inclusion={b"w1".ljust(16, b"."): InclusionEntry(held["position"].round, 1)},
        recent_rounds=held["recent_rounds"],
        members=held["members"],
        config=config,
        elapsed_s=1.0,
    )
    desk.send(1, offer)
    error = desk.error(1)
    assert isinstance(error, RejectedError)
    assert error.retriable
    assert "cannot hold the run" in str(error)
