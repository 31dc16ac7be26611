"""Fuzzes every RPC of a running server.

The server must reject invalid input with a named error and a reason, while an honest worker's run continues.
"""

from __future__ import annotations

import contextlib
import json
import random
import socket
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import grpc
import numpy as np
import psutil
import pytest
from google.protobuf.message import DecodeError
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from loscar_core.errors import LoscarError, all_errors
from loscar_core.protocol.bitmaps import encode_bitmap
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.messages import (
    Contribution,
    Heartbeat,
    Leave,
    LeaveReason,
    Ready,
    ResyncRequest,
    SnapshotChunk,
    SnapshotHeader,
    SnapshotKind,
    StopRun,
    WorkerMessage,
)
from loscar_core.server.status import RunStatus
from loscar_proto._generated import parameter_server_pb2 as pb
from loscar_proto.convert.messages import decode_worker_message, encode_worker_message
from loscar_proto.convert.status_json import from_json
from loscar_proto.rpc.channel import FETCH_MODEL_METHOD, STATUS_METHOD, STOP_METHOD, TRAIN_METHOD
from loscar_proto.rpc.errors import from_status
from tests.harness.networks.raw_client import ManualWorker, RawStream, RoundOutcome, make_engine
from tests.harness.processes.commands import DEADLINE_S, Processes, Server, token_flags
from tests.harness.processes.limit_overrides import with_limits
from tests.protocol.fuzz.mutations import mutate_field

pytestmark = pytest.mark.timeout(200)

DIMENSION = 32
TOKEN = [("authorization", "Bearer secret")]
ERROR_NAMES = {cls.__name__ for cls in all_errors()}
FLAGS = [
    *token_flags("secret"),
    "--min-workers",
    "1",
    "--density",
    "0.25",
    "--recovery-timeout",
    "0s",
]
FLAGS += ["--worker-timeout", "3m"]  # The honest worker sends no heartbeats while Hypothesis prepares its examples.
FLAGS += ["--log-level", "warning", "--wire-dtype", "float32"]
NUM_CLIENTS = 120
MAX_MEMORY_GROWTH_BYTES = 4 << 20
"""Maximum growth of the server's memory during the fuzzing, which is less than 50 kB per client."""


@dataclass
class Target:
    """A server with one honest worker, and counters for the fuzzing clients."""

    server: Server
    channel: grpc.Channel
    honest: ManualWorker
    num_clients: int = 0
    rejected: int = 0
    undisturbed: int = 0
    memory: list[int] = field(default_factory=list)

    def status(self) -> RunStatus:
        call = self.channel.unary_unary(STATUS_METHOD, None, pb.StatusReply.FromString)
        return from_json(call(b"", timeout=DEADLINE_S, metadata=TOKEN).json)

    def resident_bytes(self) -> int:
        return int(psutil.Process(self.server.pid).memory_info().rss)

    def honest_round(self) -> None:
        """Run a round of the honest worker. If no client took part, check that the update is exact."""
        outcome: RoundOutcome = self.honest.round(1.0)
        assert outcome.members <= 2
        own_bitmap = encode_bitmap([self.honest.engine.membership.slot], self.honest.engine.membership.slot + 1)
        if outcome.included == [own_bitmap] or outcome.included == [own_bitmap.ljust(len(outcome.included[0]), b"\0")]:
            np.testing.assert_array_equal(outcome.change, np.float32(1.0) / outcome.members)
            self.undisturbed += 1

    def check_status(self, code: grpc.StatusCode, details: str) -> None:
        """Check that a client's call either succeeded or was rejected with a LOSCAR error and a reason."""
        self.num_clients += 1
        if code is grpc.StatusCode.OK:
            return
        kind, _, reason = details.partition(": ")
        assert kind in ERROR_NAMES - {"LoscarError"}, (code, details)
        assert reason, details
        assert grpc.StatusCode[type(from_status(code, details)).grpc_status] is code
        self.rejected += 1


@pytest.fixture(scope="module")
def target(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Target]:
    processes = Processes(Path(tmp_path_factory.mktemp("fuzz")))
    try:
        server = processes.server(*FLAGS, program=with_limits(max_parameters=1000, joins_per_second=100_000))
        options = [("grpc.max_send_message_length", -1)]
        with (
            grpc.insecure_channel(server.address, options) as channel,
            RawStream(channel, TOKEN, 4 * DEADLINE_S) as stream,
        ):
            target = Target(server, channel, ManualWorker(stream, make_engine("honest", DIMENSION)))
            target.honest_round()
            yield target
        assert server.popen.poll() is None, server.err
        assert "Traceback" not in server.err
    finally:
        processes.kill_all()


# --- The training stream ------------------------------------------------------------------------------------


def valid_messages(target: Target) -> dict[str, WorkerMessage]:
    """Return one currently valid message of each kind. Contributions are all zeros."""
    engine = make_engine(f"stranger {target.num_clients}", DIMENSION, (target.num_clients + 1).to_bytes(16, "little"))
    opened = target.honest.wait_open()
    position = target.honest.engine.replica.position
    checksum = opened.plan.checksum(target.honest.engine.run.config.seed, DIMENSION)  # type: ignore[union-attr]
    zeros = bytes(4 * opened.size)
    return {
        "hello": engine.make_hello(),
        "contribution": Contribution(1, opened.plan.round, 0, zeros, checksum),
        "half a contribution": Contribution(1, opened.plan.round, 0, zeros[:16], checksum),
        "late contribution": Contribution(1, opened.plan.round - 1, 0, zeros, checksum),
        "heartbeat": Heartbeat(1, position.round),
        "ready": Ready(position),
        "resync_request": ResyncRequest(position.round),
        "model": SnapshotChunk(SnapshotKind.INITIAL_MODEL, 0, DIMENSION, bytes(4 * DIMENSION)),
        "replica": SnapshotChunk(SnapshotKind.REPLICA, 0, DIMENSION, bytes(4 * DIMENSION)),
        "state": SnapshotHeader(position, 0, (), 1, RunConfig(), 1.0),
        "leave": Leave(LeaveReason.LEFT),
    }


MESSAGE_NAMES = [
    "hello",
    "contribution",
    "half a contribution",
    "late contribution",
    "heartbeat",
    "ready",
    "resync_request",
]
MESSAGE_NAMES += ["model", "replica", "state", "leave"]
SEEDS = st.integers(0, 1 << 32)
MESSAGE = st.tuples(
    st.sampled_from(MESSAGE_NAMES), st.sampled_from(["as it is", "as it is", "a field", "bytes"]), SEEDS
)
GARBAGE = st.tuples(st.just("garbage"), st.binary(max_size=200), st.just(0))
ROUND = st.just(("round", "", 0))
# Most scripts start with a valid hello, because the server rejects all others at their first message.
SCRIPT = st.builds(
    lambda hello, more: [hello, *more],
    st.one_of(st.just(("hello", "as it is", 0)), st.just(("hello", "as it is", 0)), MESSAGE, GARBAGE),
    st.lists(st.one_of(MESSAGE, MESSAGE, MESSAGE, GARBAGE, ROUND), max_size=8),
)


def encode_mutated(message: WorkerMessage, mutation: str, seed: int) -> bytes:
    data = encode_worker_message(message)
    rng = random.Random(seed)
    if mutation == "a field":
        parsed = pb.WorkerMessage.FromString(data)
        for _ in range(rng.choice((1, 1, 2))):
            mutate_field(parsed, rng)
        return parsed.SerializeToString()
    if mutation == "bytes":
        broken = bytearray(data)
        for _ in range(rng.choice((1, 1, 3))):
            broken[rng.randrange(len(broken))] = rng.randrange(256)
        return bytes(broken[: rng.choice((len(broken), rng.randrange(len(broken) + 1)))])
    return data


def decode_or_error(data: bytes) -> WorkerMessage | LoscarError:
    try:
        return decode_worker_message(data)
    except LoscarError as error:
        return error


@settings(
    max_examples=NUM_CLIENTS,
    derandomize=True,
    database=None,
    deadline=None,
    suppress_health_check=list(HealthCheck),
)
@given(script=SCRIPT)
def fuzz_stream(target: Target, script: list[tuple[str, Any, int]]) -> None:
    messages = valid_messages(target)
    num_invalid = rounds = 0
    with RawStream(target.channel, TOKEN) as stream:
        for name, mutation, seed in script:
            if name == "round":
                rounds += 1
                if rounds == 1:  # The next round might wait for the client.
                    target.honest_round()
                continue
            data = mutation if name == "garbage" else encode_mutated(messages[name], mutation, seed)
            decoded = decode_or_error(data)
            if isinstance(decoded, StopRun):
                continue  # Any member may stop the run.
            num_invalid += isinstance(decoded, LoscarError)
            stream.send(data)
        stream.half_close()
        code, details = stream.status()
    target.check_status(code, details)
    left = any(name == "leave" for name, _, _ in script)
    assert code is not grpc.StatusCode.OK or left or not num_invalid, (script, details)
    target.honest_round()
    if len(target.memory) < 2 and target.num_clients >= NUM_CLIENTS // 3:
        target.memory.append(target.resident_bytes())


@pytest.mark.extended
def test_fuzzed_streams_are_rejected_and_the_run_continues(target: Target) -> None:
    before, rounds, rejected = target.status(), target.honest.engine.replica.position.round, target.rejected
    fuzz_stream(target)
    assert target.resident_bytes() - target.memory[0] < MAX_MEMORY_GROWTH_BYTES
    after = target.status()
    assert after.phase == "running"
    assert after.round == target.honest.engine.replica.position.round
    assert after.round - rounds >= NUM_CLIENTS
    assert target.honest.engine.contribution_log.included == after.round
    # The test must not pass by doing nothing.
    assert target.rejected - rejected >= NUM_CLIENTS // 2
    assert target.undisturbed >= NUM_CLIENTS
    # Each rejection is counted once, under the client's address and, if it sent one, its name.
    assert sum(after.rejection_counts.values()) - sum(before.rejection_counts.values()) == target.rejected - rejected
    assert sum(r.count for r in after.rejections) == sum(after.rejection_counts.values())
    assert {r.address for r in after.rejections} <= {"127.0.0.1", ""}
    # The number of clients that get as far as a name depends on the seed, which `make test-all` draws at random.
    assert any(r.name.startswith("stranger") for r in after.rejections)
    assert {m.name for m in after.members} == {"honest"}


# --- Other calls --------------------------------------------------------------------------------------------


def call(target: Target, method: str, data: bytes, metadata: list[tuple[str, str]]) -> tuple[grpc.StatusCode, str]:
    started = target.channel.unary_stream(method)(data, timeout=DEADLINE_S, metadata=metadata)
    try:
        for _ in started:
            pass
    except grpc.RpcError:
        pass
    return started.code(), started.details()


@settings(max_examples=60, derandomize=True, database=None, deadline=None, suppress_health_check=list(HealthCheck))
@given(
    method=st.sampled_from([STATUS_METHOD, STOP_METHOD, FETCH_MODEL_METHOD, TRAIN_METHOD]),
    data=st.one_of(st.binary(max_size=100), st.binary(max_size=20).map(lambda b: b + b"\xff"), st.just(b"")),
    token=st.sampled_from(["secret", "secret", "Secret", "", None]),
)
def fuzz_call(target: Target, method: str, data: bytes, token: str | None) -> None:
    request = {
        STATUS_METHOD: pb.StatusRequest,
        STOP_METHOD: pb.StopRequest,
        FETCH_MODEL_METHOD: pb.FetchModelRequest,
    }.get(method)
    try:
        is_valid = request is not None and request.FromString(data) is not None
    except DecodeError:
        is_valid = False
    if method == STOP_METHOD and is_valid and token == "secret":
        return  # A valid request would stop the run.
    metadata = [] if token is None else [("authorization", f"Bearer {token}")]
    code, details = call(target, method, data, metadata)
    target.check_status(code, details)
    expected = "" if is_valid else "MalformedMessageError"
    assert details.partition(":")[0] == (expected if token == "secret" else "AuthenticationError")


def test_fuzzed_calls_are_rejected_and_counted(target: Target) -> None:
    before, rejected = target.status(), target.rejected
    fuzz_call(target)
    after = target.status()
    assert target.rejected - rejected > 20
    assert sum(after.rejection_counts.values()) - sum(before.rejection_counts.values()) == target.rejected - rejected
    assert after.rejection_counts["AuthenticationError"] > before.rejection_counts.get("AuthenticationError", 0)
    assert after.phase == "running"
    assert not after.stop_reason
    target.honest_round()


@pytest.mark.slow
@pytest.mark.parametrize("method", [TRAIN_METHOD, STATUS_METHOD], ids=["stream", "unary"])
def test_oversized_message_is_rejected_and_not_retained(target: Target, method: str) -> None:
    before = target.resident_bytes()
    for _ in range(20):
        code, details = call(target, method, bytes(40 << 20), TOKEN)
        assert code is grpc.StatusCode.RESOURCE_EXHAUSTED
        assert "larger than max" in details
        target.honest_round()  # This worker sends no heartbeats, and all calls together may outlast its lease.
    # gRPC's buffers grow to about 170 MB on a busy machine, but not with the total size of the messages.
    assert target.resident_bytes() - before < 400 << 20


def test_unknown_method_or_wrong_call_type_does_not_affect_the_run(target: Target) -> None:
    code, _ = call(target, "/loscar.v1.ParameterServer/Nothing", b"", TOKEN)
    assert code is grpc.StatusCode.UNIMPLEMENTED
    for method in (STATUS_METHOD, FETCH_MODEL_METHOD):
        two = target.channel.stream_stream(method)(iter([b"", b"\xff"]), timeout=DEADLINE_S, metadata=TOKEN)
        assert len(list(two)) == 1
    target.honest_round()
    assert target.status().phase == "running"


PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"


@pytest.mark.parametrize(
    "payload",
    [b"\0" * 1000, b"GET / HTTP/1.1\r\n\r\n", PREFACE + b"\xff" * 100, PREFACE + b"\xff\xff\xff\0\0\0\0\0\1"],
    ids=["zeros", "http 1", "preface and garbage", "a frame of 16 MB"],
)
def test_non_grpc_connection_is_closed(target: Target, payload: bytes) -> None:
    host, port = target.server.address.rsplit(":", 1)
    with socket.create_connection((host, int(port)), timeout=DEADLINE_S) as connection:
        connection.sendall(payload)
        with contextlib.suppress(ConnectionResetError):
            while connection.recv(4096):
                pass
    target.honest_round()


def test_unmutated_messages_are_accepted_after_a_hello(target: Target) -> None:
    """Otherwise the mutated messages would not reach the server's logic."""
    for name, message in valid_messages(target).items():
        with RawStream(target.channel, TOKEN) as stream:
            stream.send(message)
            stream.half_close()
            code, details = stream.status()
        if name == "hello":
            assert code is grpc.StatusCode.OK, details
        else:
            assert "the first message of a stream must be a hello" in details, name
    for name in valid_messages(target):
        with RawStream(target.channel, TOKEN) as stream:
            messages = valid_messages(target)
            stream.send(messages["hello"])
            if name != "hello":
                stream.send(messages[name])
            stream.half_close()
            code, details = stream.status()
            target.num_clients += 1
        assert code is grpc.StatusCode.OK or name == "progress", (name, details)


def test_status_command_lists_rejected_clients(target: Target, processes: Processes) -> None:
    with RawStream(target.channel, TOKEN) as stream:
        stream.send(make_engine("clumsy", DIMENSION).make_hello())
        stream.send(b"\xff")
        stream.half_close()
        target.check_status(*stream.status())
    command = processes.loscar("status", target.server.address, *token_flags("secret"), "--json")
    assert command.wait() == 0
    status = json.loads(command.out)
    [entry] = [r for r in status["rejections"] if r["name"] == "clumsy"]
    assert (entry["address"], entry["kind"], entry["count"]) == ("127.0.0.1", "MalformedMessageError", 1)
    assert entry["detail"].startswith("not a protocol message")
    assert 0 <= entry["ago_s"] < DEADLINE_S
    assert sum(r["count"] for r in status["rejections"]) == sum(status["rejection_counts"].values())
    command = processes.loscar("status", target.server.address, *token_flags("secret"))
    assert command.wait() == 0
    [line] = [line for line in command.out.splitlines() if line.startswith("rejected clumsy 127.0.0.1 1 ×, last ")]
    assert "MalformedMessageError: not a protocol message" in line
