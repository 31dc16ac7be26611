"""Tests of the protobuf conversion: round trips, rejection of malformed input, and wire size."""

from __future__ import annotations

import dataclasses
import math
import types
import typing
from collections import deque
from enum import Enum
from functools import cache
from typing import Any

import numpy as np
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from loscar_core.compression.dtypes import WireDtype, payload_size
from loscar_core.errors import MalformedMessageError, VersionMismatchError
from loscar_core.protocol import messages as m
from loscar_core.protocol.buckets import make_buckets
from loscar_core.protocol.config import PROTOCOL_VERSION, RunConfig
from loscar_core.protocol.link_speed import LinkSpeed
from loscar_core.protocol.model_layout import Layout, TensorSpec
from loscar_core.protocol.position import Position
from loscar_core.protocol.round_plan import RoundPlan
from loscar_core.protocol.shard import Shard
from loscar_core.protocol.transfer_sizes import TransferSizes
from loscar_core.selection.selectors import SelectionKind, indexer_size
from loscar_core.server import effects as fx
from loscar_core.server.config import ServerLimits
from loscar_core.server.state import ServerPhase
from loscar_core.server.state_machine import ServerStateMachine
from loscar_core.split_work.micro_batches import (
    MAX_PASS_S,
    DatasetProbe,
    MicroBatchAssignment,
    MicroBatchReceipt,
    MicroBatchReport,
    ScriptSetting,
    StepFingerprint,
    TickRange,
)
from loscar_core.split_work.rate_decisions import RateChange
from loscar_core.worker import effects as we
from loscar_core.worker.state_machine import WorkerStateMachine
from loscar_proto._generated import parameter_server_pb2 as pb
from loscar_proto.convert.fields import CONVERTER, config_from_pb
from loscar_proto.convert.messages import (
    batch_server_messages,
    decode_server_messages,
    decode_worker_message,
    encode_server_message,
    encode_worker_message,
)
from tests.harness.protocol.single_message import decode_server_message

WORKER_MESSAGES = typing.get_args(m.WorkerMessage)
SERVER_MESSAGES = typing.get_args(m.ServerMessage)

# --- one strategy for every dataclass -----------------------------------------------------------------------

U32 = st.integers(0, (1 << 32) - 1)
U62 = st.one_of(st.integers(0, 200), st.integers(0, 1 << 62))
UINT32_FIELDS = {
    "turn",
    "num_turns",
    "protocol_version",
    "slot",
    "bucket",
    "checksum",
    "vector_checksum",
    "digest",
    "local_steps",
    "overlap_steps",
}
UINT32_FIELDS |= {"block", "num_edits", "num_ranks", "order", "pending_workers", "pause_ms"}
FLOATS = st.floats(allow_nan=False)
SKETCHES = st.just(b"") | st.binary(min_size=20, max_size=20)
TIMES = st.floats(0, 1e10)
TEXT = st.text(max_size=20)
LINES = st.text(max_size=20).filter(str.isprintable)


def layouts() -> st.SearchStrategy[Layout]:
    sizes = st.lists(st.integers(0, 1 << 12), max_size=3).map(tuple)
    fingerprints = st.lists(st.floats(width=32, allow_nan=False), max_size=9).map(tuple)
    spec_fields = st.lists(
        st.tuples(TEXT, sizes, TEXT, st.booleans(), fingerprints), max_size=5, unique_by=lambda s: s[0]
    )

    @st.composite
    def build(draw: st.DrawFn) -> Layout:
        specs = [TensorSpec(*s) for s in draw(spec_fields)]
        cut = draw(st.integers(0, len(specs)))
        trainable = TensorSpec("trainable " * 3, (draw(st.integers(1, 9)),), "float32")
        return Layout((trainable, *specs[:cut]), tuple(specs[cut:]), tuple(TensorSpec(*s) for s in draw(spec_fields)))

    return build()


def configs() -> st.SearchStrategy[RunConfig]:
    def valid(values: dict[str, Any]) -> RunConfig:
        if values["local_steps"] == 0 and values["overlap_steps"] == 0:
            values["local_steps"] = 1
        if values["shard"].index:
            values.update(rounds=None, duration_s=None, max_steps=None)
        if values["steps"] or values["split_work"]:
            values.update(max_steps=None, drift_correction=False)
        if values["selection"] is SelectionKind.TOPK:
            del values["merge"]
        return RunConfig(**values)

    positive = st.floats(1e-6, 1e9)
    special = {
        "seed": st.integers(0, (1 << 63) - 1),
        "density": st.none() | st.floats(0, 1, exclude_min=True),
        "selection": st.sampled_from(list(SelectionKind)),
        "sync_interval_s": st.none() | positive,
        "duration_s": st.none() | positive,
        "name": st.text("a b-ö", max_size=20),
        "rounds": st.none() | st.integers(1, 1 << 60),
        "max_steps": st.none() | st.integers(1, 1 << 60),
        "steps": st.none() | st.integers(1, 1 << 60),
    }
    return st.fixed_dictionaries(fields_of(RunConfig, special)).map(valid)


def fields_of(cls: type, special: dict[str, st.SearchStrategy[Any]]) -> dict[str, st.SearchStrategy[Any]]:
    hints = typing.get_type_hints(cls)
    return {
        f.name: special[f.name] if f.name in special else of_type(hints[f.name], f.name)
        for f in dataclasses.fields(cls)
    }


def of_type(hint: Any, name: str = "") -> st.SearchStrategy[Any]:
    """Return a strategy for a field of type `hint`. The field's `name` determines the width of integers."""
    strategies: dict[Any, st.SearchStrategy[Any]] = {
        int: U32 if name in UINT32_FIELDS else U62,
        float: FLOATS,
        bool: st.booleans(),
        str: TEXT,
        bytes: st.binary(max_size=16) if name in ("included", "run_id") else st.binary(max_size=64),
        memoryview: st.binary(max_size=3)
        | st.integers(4000, 6000).map(lambda n: memoryview(bytes(range(250)) * 24)[:n]),
        type(None): st.none(),
        TickRange: st.lists(U62, min_size=2, max_size=2, unique=True).map(lambda bounds: tuple(sorted(bounds))),
        Layout: layouts(),
        Shard: st.integers(1, 1024).flatmap(lambda n: st.builds(Shard, st.integers(0, n - 1), st.just(n))),
    }
    if hint in strategies:
        return strategies[hint]
    if hint is RunConfig:
        return configs()
    origin, arguments = typing.get_origin(hint), typing.get_args(hint)
    if origin in (typing.Union, types.UnionType):
        return st.one_of([of_type(a, name) for a in arguments])
    if origin is tuple:
        return st.lists(of_type(arguments[0], name), max_size=3).map(tuple)
    if origin is dict:
        keys = st.binary(min_size=16, max_size=16)
        return st.dictionaries(keys, of_type(arguments[1], name), max_size=3)
    if isinstance(hint, type) and issubclass(hint, Enum):
        return st.sampled_from(list(hint))
    assert dataclasses.is_dataclass(hint), hint
    return message(hint)


@cache
def message(cls: type) -> st.SearchStrategy[Any]:
    """Return a strategy for valid instances of a message class or of a class that is nested in a message."""
    special: dict[str, st.SearchStrategy[Any]] = {}
    if cls is RoundPlan:
        special = {"count": st.integers(9, 1 << 40), "top_k": st.integers(0, 9)}
    if cls is m.HeartbeatReply:
        special = {"min_step_s": TIMES}
    if cls is m.WorkerReport:
        special = {"idle_s": TIMES, "elapsed_s": TIMES, "rtt_s": st.none() | TIMES, "overhead_s": TIMES}
        special["device"] = LINES
        special |= {"compute_s": TIMES, "skip_s": TIMES, "timeline": st.binary(min_size=16, max_size=16)}
    if cls is m.WorkReport:
        special = {"amount": st.floats(1, 1e12), "alone_s": TIMES, "alone_error_s": TIMES, "script": LINES}
    if cls is m.SnapshotHeader:
        special = {"elapsed_s": TIMES}
    if cls is m.OpenRound:
        special = {"elapsed_s": TIMES | st.just(-1.0)}
    if cls in (m.StopRun, m.Leave, m.Goodbye):
        special = {"reason" if cls is m.StopRun else "detail": LINES}
    if cls is m.LogMessage:
        special = {"text": LINES}
    if cls is m.Hello:
        special = {"protocol_version": st.just(PROTOCOL_VERSION), "elapsed_s": TIMES}
    if cls is m.Welcome:
        interval = st.floats(1e-3, 1e9)
        special = {"slot": st.integers(0, (1 << 31) - 1), "heartbeat_s": interval, "lease_s": interval}
        special |= {"elapsed_s": TIMES | st.just(-1.0), "term": st.integers(1, 1 << 40)}
    if cls is MicroBatchReport:
        special = dict.fromkeys(
            ("per_step", "position", "frontier", "steps_per_group", "num_prefetched", "next_pause", "num_omitted"),
            st.integers(1, 1 << 12),
        )
        special |= dict.fromkeys(("compute_s", "skip_s", "busy_s"), st.floats(0, MAX_PASS_S))
    if cls is MicroBatchAssignment:
        special = {"largest_share": st.floats(0.01, 1), "loss": st.none() | TIMES, "cells_per_step": st.integers(1, 9)}
        special["rate_backoff"] = st.floats(0, 1)
        special["window_s"] = st.floats(0.1, 10)
    if cls is RateChange:
        special = {"rates": st.lists(st.floats(0, 1), max_size=3).map(tuple)}
    if cls is LinkSpeed:
        special = dict.fromkeys(("upload_rate", "download_rate", "rtt_s"), st.floats(1, 1e6))
    if cls is StepFingerprint:
        special = {"sketch": SKETCHES, "input_sketch": SKETCHES, "first_sample": U32}
    if cls is DatasetProbe:
        special = {"batches": st.lists(SKETCHES, max_size=3).map(tuple)}
    if cls is MicroBatchReceipt:
        special = {"different_tensors": st.lists(U32, max_size=3).map(tuple)}
    if cls is ScriptSetting:
        special = {"name": LINES, "value": LINES}
    built = st.fixed_dictionaries(fields_of(cls, special)).map(lambda values: cls(**values))
    if cls is m.Commit:
        # The next plan's number is left out on the wire: it follows from the committed round's.
        def numbered(commit: m.Commit) -> m.Commit:
            round_ = min(commit.round, (1 << 62) - 1)
            return dataclasses.replace(commit, round=round_, plan=dataclasses.replace(commit.plan, round=round_ + 1))

        return built.map(numbered)
    return built


@pytest.mark.extended
@pytest.mark.parametrize("cls", WORKER_MESSAGES)
@settings(max_examples=20, deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(data=st.data())
def test_worker_messages_round_trip(cls: type, data: st.DataObject) -> None:
    sent = data.draw(message(cls))
    assert decode_worker_message(encode_worker_message(sent)) == sent


@pytest.mark.parametrize("cls", SERVER_MESSAGES)
@settings(max_examples=20, deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(data=st.data())
def test_server_messages_round_trip(cls: type, data: st.DataObject) -> None:
    sent = data.draw(message(cls))
    assert decode_server_message(encode_server_message(sent)) == sent


@given(config=configs())
@settings(max_examples=60, deadline=None)
def test_run_config_round_trips(config: RunConfig) -> None:
    assert config_from_pb(CONVERTER.to_pb(config)) == config


def test_every_protobuf_body_has_message_class() -> None:
    for cls, classes in ((pb.WorkerMessage, WORKER_MESSAGES), (pb.ServerMessage, SERVER_MESSAGES)):
        bodies = cls.DESCRIPTOR.oneofs_by_name["body"].fields
        assert len(bodies) == len(classes)


def test_long_detail_text_is_truncated() -> None:
    long = m.Leave(m.LeaveReason.FAILED, "x" * 5000)
    decoded = decode_worker_message(encode_worker_message(long))
    assert isinstance(decoded, m.Leave)
    assert len(decoded.detail) == 500


# --- malformed messages -------------------------------------------------------------------------------------


def assert_decodes_or_rejects(data: bytes) -> None:
    """Check that decoding succeeds or raises MalformedMessageError, or VersionMismatchError for another version."""
    for decode in (decode_worker_message, decode_server_message):
        try:
            decode(data)
        except VersionMismatchError:
            assert pb.WorkerMessage.FromString(data).hello.protocol_version != PROTOCOL_VERSION
        except MalformedMessageError:
            pass


@given(data=st.binary(max_size=200))
@settings(max_examples=300, deadline=None)
def test_random_bytes_raise_only_protocol_errors(data: bytes) -> None:
    assert_decodes_or_rejects(data)


@pytest.mark.extended
@pytest.mark.parametrize("cls", [*WORKER_MESSAGES, *SERVER_MESSAGES])
@settings(max_examples=20, deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(data=st.data())
def test_mutated_messages_raise_only_protocol_errors(cls: type, data: st.DataObject) -> None:
    sent = data.draw(message(cls))
    encode = encode_worker_message if cls in WORKER_MESSAGES else encode_server_message
    raw = bytearray(encode(sent))
    for _ in range(data.draw(st.integers(1, 4))):
        if not raw:
            break
        offset = data.draw(st.integers(0, len(raw) - 1))
        match data.draw(st.sampled_from(["flip", "cut", "insert", "repeat"])):
            case "flip":
                raw[offset] ^= 1 << data.draw(st.integers(0, 7))
            case "cut":
                del raw[offset:]
            case "insert":
                raw[offset:offset] = data.draw(st.binary(min_size=1, max_size=4))
            case "repeat":
                raw += raw[offset:]
    assert_decodes_or_rejects(bytes(raw))


@pytest.mark.parametrize(
    "body",
    [
        pb.WorkerMessage(),
        pb.WorkerMessage(snapshot_chunk=pb.SnapshotChunk(kind=77)),  # type: ignore[arg-type]
        pb.WorkerMessage(leave=pb.Leave(reason="bored")),
        pb.WorkerMessage(hello=pb.Hello(protocol_version=PROTOCOL_VERSION)),
        pb.WorkerMessage(snapshot_header=pb.SnapshotHeader()),
        pb.ServerMessage(open_round=pb.OpenRound(plan=pb.Plan(kind=99))),  # type: ignore[arg-type]
        pb.ServerMessage(open_round=pb.OpenRound(plan=pb.Plan(selection=0))),
        pb.ServerMessage(goodbye=pb.Goodbye(reason="")),
    ],
)
def test_valid_protobuf_that_violates_protocol_is_rejected(body: pb.WorkerMessage | pb.ServerMessage) -> None:
    decode = decode_worker_message if isinstance(body, pb.WorkerMessage) else decode_server_message
    with pytest.raises(MalformedMessageError):
        decode(body.SerializeToString())


def test_version_mismatch_takes_precedence_over_malformed_fields() -> None:
    data = pb.WorkerMessage(hello=pb.Hello(protocol_version=PROTOCOL_VERSION + 1, run_id=b"?")).SerializeToString()
    with pytest.raises(VersionMismatchError, match=f"protocol {PROTOCOL_VERSION + 1}"):
        decode_worker_message(data)


# --- wire size of a round -----------------------------------------------------------------------------------

LATE = 1 << 31
"""A term and round number whose varint is at least as long as any in a real run."""


class MeteredRun:
    """A server machine and its workers. Every message is encoded, and the bytes of each round are counted."""

    def __init__(self, config: RunConfig, workers: int, dimension: int, num_buffer_values: int, late: bool) -> None:
        limits = ServerLimits(
            min_workers=workers,
            worker_timeout_s=1e6,
            round_timeout_s=1e6,
            start_delay_s=0.0,
            max_workers=max(workers, 1),
        )
        self.machine = ServerStateMachine(config, limits, b"r" * 16, 0.0)
        layout = Layout(
            (TensorSpec("w", (dimension,), "float32"),),
            (TensorSpec("s", (num_buffer_values,), "float32"),) if num_buffer_values else (),
        )
        self.up: dict[tuple[int, int], int] = {}  # (slot, bucket) -> bytes of the contribution
        self.down: dict[int, int] = {}  # bucket -> bytes of the aggregate
        self.commit = 0
        self.opened: dict[int, we.RoundOpened] = {}
        self._queue: deque[tuple[int, bytes]] = deque()
        self.engines: list[WorkerStateMachine] = []
        for slot in range(workers):
            start = np.zeros(dimension, np.float32)
            buffers = np.ones(num_buffer_values, np.float32)
            engine = WorkerStateMachine(f"w{slot}", (slot + 1).to_bytes(16, "big"), layout, start, buffers, slot=slot)
            if late:
                replica = engine.replica
                replica.position, replica.members = Position(LATE, LATE), workers
                engine.run.config = config
                engine.run.initialized = True
                engine.contribution_log.included = LATE
                engine.progress.on_round_opened(elapsed_s=1e7, sync_interval_s=0.0)
            self.engines.append(engine)
        for slot, engine in enumerate(self.engines):
            self._send(slot, engine.make_hello())
        self.deliver_all()
        assert self.machine.phase is ServerPhase.RUNNING
        assert len(self.opened) == workers

    def _send(self, slot: int, message: m.WorkerMessage) -> None:
        raw = encode_worker_message(message)
        if isinstance(message, m.Contribution):
            key = (slot, message.bucket)
            self.up[key] = self.up.get(key, 0) + len(raw)
        self._queue.append((slot, raw))

    def deliver_all(self) -> None:
        while self._queue:
            slot, raw = self._queue.popleft()
            for effect in self.machine.on_message(slot, decode_worker_message(raw), 1e7):
                assert not isinstance(effect, fx.CloseStream), effect
                if isinstance(effect, fx.SendToPeers):
                    self._deliver(effect)

    def _deliver(self, send: fx.SendToPeers) -> None:
        raw = encode_server_message(send.message)
        message = decode_server_message(raw)
        if isinstance(message, m.AggregateChunk):
            self.down[message.bucket] = self.down.get(message.bucket, 0) + len(raw)
        elif isinstance(message, m.Commit):
            self.commit += len(raw)
        for slot in send.peers:
            for effect in self.engines[slot].on_message(message):
                if isinstance(effect, we.SendMessage):
                    self._send(slot, effect.message)
                elif isinstance(effect, we.RoundOpened):
                    self.opened[slot] = effect

    def round(self) -> RoundPlan:
        """Let every worker contribute to the open round, and return the round's plan."""
        opened, self.opened = dict(self.opened), {}
        self.up, self.down, self.commit = {}, {}, 0
        rng = np.random.default_rng(len(opened))
        values = rng.normal(size=opened[0].size).astype(np.float32)
        for slot, engine in enumerate(self.engines):
            steps, buffers = LATE + slot, engine.replica.buffers + np.float32(1)
            messages = engine.make_contribution(opened[slot], values, buffers, steps, steps)
            assert messages
            for message in messages:
                self._send(slot, message)
        self.deliver_all()
        assert self.commit
        return opened[0].plan


BUCKET_SIZE = TransferSizes().max_bucket_size


@pytest.mark.parametrize(
    ("workers", "dimension", "coordinates", "wire_dtype", "late"),
    [
        (1, 1000, 1, WireDtype.FLOAT32, False),
        (3, 1000, 1, WireDtype.BFLOAT16, True),
        (8, 4000, 17, WireDtype.FLOAT32, True),
        (9, 20000, 999, WireDtype.BFLOAT16, False),
        (64, 1000, 1, WireDtype.BFLOAT16, True),
        (300, 1000, 10, WireDtype.BFLOAT16, True),
        (2, 3 * BUCKET_SIZE, BUCKET_SIZE, WireDtype.FLOAT32, False),
        (3, 3 * BUCKET_SIZE, BUCKET_SIZE + 1, WireDtype.BFLOAT16, True),
        (2, 3 * BUCKET_SIZE, 2 * BUCKET_SIZE + 12345, WireDtype.FLOAT32, True),
    ],
)
def test_shared_selection_round_stays_within_size_budget(
    workers: int, dimension: int, coordinates: int, wire_dtype: WireDtype, late: bool
) -> None:
    """Each direction costs at most 1.01 times the values, plus 64 + ⌈n/8⌉ bytes per bucket for n workers."""

    config = RunConfig(
        density=(coordinates - 0.5) / dimension,
        selection=SelectionKind.RANDOM,
        wire_dtype=wire_dtype,
        local_steps=1,
        overlap_steps=0,
        rounds=1 << 40,
    )
    run = MeteredRun(config, workers, dimension, 0, late)
    extra = 64 + math.ceil(workers / 8)
    for _ in range(2):
        plan = run.round()
        assert late == (plan.round > LATE)
        assert plan.count == coordinates
        buckets = sorted(run.down)
        budget = 0.0
        for bucket in buckets:
            values = make_buckets(coordinates)[bucket].size * wire_dtype.itemsize
            budget += 1.01 * values + extra
            for slot in range(workers):
                assert values < run.up[slot, bucket] <= 1.01 * values + extra
            assert values < run.down[bucket] <= 1.01 * values + extra
        assert len(buckets) == len(make_buckets(coordinates))
        assert sum(run.down.values()) + run.commit <= budget


@pytest.mark.parametrize("late", [False, True], ids=["early", "late"])
@pytest.mark.parametrize("kind", [SelectionKind.SWEEP, SelectionKind.RANGE, SelectionKind.ALL], ids=lambda k: k.value)
def test_other_selections_and_buffers_stay_within_size_budget(kind: SelectionKind, late: bool) -> None:
    """Buffers are sent in separate buckets, which have the same budget as the other buckets."""
    workers, dimension, num_buffer_values = 9, 5000, 70
    config = RunConfig(density=0.05, selection=kind, local_steps=1, overlap_steps=0, rounds=1 << 40)
    run = MeteredRun(config, workers, dimension, num_buffer_values, late)
    plan = run.round()
    extra = 64 + math.ceil(workers / 8)
    size = indexer_size(plan.indexer(config.seed, dimension))
    for bucket, count in ((0, size), (1, num_buffer_values)):
        limit = 1.01 * 4 * count + extra
        assert all(4 * count < run.up[slot, bucket] <= limit for slot in range(workers))
        assert 4 * count < run.down[bucket] <= limit
    assert run.down[0] + run.commit <= 1.01 * 4 * size + extra


@pytest.mark.parametrize("wire_dtype", [WireDtype.FLOAT32, WireDtype.INT8], ids=lambda v: v.value)
@pytest.mark.parametrize(
    ("workers", "dimension", "coordinates"), [(2, 1000, 1), (9, 20_000, 999), (2, 5_000_000, 5_000)]
)
def test_top_k_round_costs_little_more_than_values_and_indices(
    workers: int, dimension: int, coordinates: int, wire_dtype: WireDtype
) -> None:
    """All workers have the same progress, so the union of their selections equals each selection."""
    config = RunConfig(
        density=(coordinates - 0.5) / dimension,
        selection=SelectionKind.TOPK,
        wire_dtype=wire_dtype,
        local_steps=1,
        overlap_steps=0,
        rounds=1 << 40,
    )
    run = MeteredRun(config, workers, dimension, 0, late=False)
    run.round()
    plan = run.engines[0].replica.history.last(1)[0].plan
    choices = math.lgamma(plan.count + 1) - math.lgamma(coordinates + 1) - math.lgamma(plan.count - coordinates + 1)
    values, indices = payload_size(wire_dtype, coordinates), choices / math.log(2) / 8
    num_buckets = len(plan.buckets(0, dimension))
    limit = 1.01 * values + 1.1 * indices + num_buckets * (64 + math.ceil(workers / 8))
    for slot in range(workers):
        sent = sum(run.up[slot, bucket] for bucket in range(num_buckets))
        assert indices < sent <= limit
    assert indices < sum(run.down.values()) <= limit
    assert {engine.replica.position.round for engine in run.engines} == {1}
    counted = {(engine.builder.bytes_up, engine.bytes_down) for engine in run.engines}
    assert len(counted) == 1
    for num_bytes in counted.pop():
        assert indices <= num_bytes <= limit


def test_batched_messages_round_trip() -> None:
    first = m.AggregateChunk(7, 0, memoryview(b"values"), b"\x03")
    others: list[m.ServerMessage] = [m.HeartbeatReply(5), m.AggregateChunk(7, 1, b"more", b"\x01")]
    data = batch_server_messages(encode_server_message(first), [encode_server_message(other) for other in others])
    assert decode_server_messages(data) == [first, *others]
    with pytest.raises(MalformedMessageError, match="expected one message, got a batch of 3"):
        decode_server_message(data)


def test_nested_batch_is_rejected() -> None:
    reply = encode_server_message(m.HeartbeatReply(5))
    with pytest.raises(MalformedMessageError, match="must not be nested"):
        decode_server_messages(batch_server_messages(reply, [batch_server_messages(reply, [reply])]))
