"""Tests that a running server rejects peers that stay silent, do not read, or exceed its limits."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import psutil
import pytest

from loscar_core.errors import RejectedError
from loscar_core.protocol.messages import Goodbye, Heartbeat, LeaveReason, Welcome
from loscar_core.system.sockets import normalize_peer
from loscar_proto._generated import parameter_server_pb2 as pb
from loscar_proto.convert.messages import encode_worker_message
from loscar_proto.rpc.channel import FETCH_MODEL_METHOD, STATUS_METHOD, STOP_METHOD, TRAIN_METHOD
from loscar_proto.rpc.outbox import encode_frame
from loscar_server import admission
from loscar_server.admission import MAX_HEALTH_CHECKS_PER_HOST, AdmissionInterceptor
from loscar_server.config import StreamLimits
from tests.harness.networks.raw_client import PREFACE, Http2, ManualWorker, RawStream, make_engine
from tests.harness.paths import ROOT
from tests.harness.processes.commands import (
    DEADLINE_S,
    Processes,
    Server,
    authenticate,
    status_of,
    token_flags,
    wait_until,
)
from tests.harness.processes.limit_overrides import with_limits
from tests.harness.processes.short_timeouts import FETCHES

SHORT_TIMEOUTS_SCRIPT = ROOT / "tests/harness/processes/short_timeouts.py"
DIMENSION = 6_000_000
"""A model of 24 MB, which is more than a connection buffers for a peer that does not read."""

FLAGS = ["--min-workers", "1", "--density", str(99.5 / DIMENSION), "--worker-timeout", "2s", "--max-workers", "4"]
FLAGS += ["--wire-dtype", "float32"]


class LiveRun:
    """A server with short timeouts and a run with one well-behaved worker."""

    def __init__(self, server: Server, channel: grpc.Channel, honest: ManualWorker) -> None:
        self.server = server
        self.channel = channel
        self.honest = honest

    def count_rejections(self, kind: str, name: str = "") -> int:
        """Return how often peers called `name` were rejected with an error of this kind."""
        rejections = status_of(self.server.address).rejections
        assert all(r.address == "127.0.0.1" for r in rejections)
        return sum(r.count for r in rejections if (r.kind, r.name) == (kind, name))

    def members(self) -> set[str]:
        return {m.name for m in status_of(self.server.address).members}


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LiveRun]:
    processes = Processes(tmp_path_factory.mktemp("run"))
    try:
        server = processes.server(*FLAGS, program=[str(SHORT_TIMEOUTS_SCRIPT)])
        with (
            grpc.insecure_channel(server.address) as channel,
            RawStream(channel, deadline_s=4 * DEADLINE_S) as stream,
        ):
            honest = ManualWorker(stream, make_engine("honest", DIMENSION))
            honest.keep_alive()
            honest.wait_open()
            yield LiveRun(server, channel, honest)
        assert "Traceback" not in server.err
    finally:
        processes.kill_all()


@pytest.fixture(autouse=True)
def _check_run_continues(request: pytest.FixtureRequest) -> Iterator[None]:
    yield
    if "run" in request.fixturenames:
        run: LiveRun = request.getfixturevalue("run")
        assert run.honest.round(1.0).change.tolist() == [1.0] * 100


def resident_bytes(server: Server) -> int:
    return int(psutil.Process(server.pid).memory_info().rss)


def separate_channel(server: Server, window_bytes: int = 65_535) -> grpc.Channel:
    """Open a separate connection whose flow control window does not grow with the bandwidth."""
    options = [
        ("grpc.use_local_subchannel_pool", 1),
        ("grpc.http2.bdp_probe", 0),
        ("grpc.http2.lookahead_bytes", window_bytes),
    ]
    return grpc.insecure_channel(server.address, options)


# --- silent peers -------------------------------------------------------------------------------------------


@pytest.mark.extended
def test_stream_without_hello_is_closed(run: LiveRun) -> None:
    before = run.count_rejections("ConnectError")
    with RawStream(run.channel) as stream:
        assert stream.status() == (
            grpc.StatusCode.UNAVAILABLE,
            "ConnectError: the server received no Hello message within 2 s",
        )
    assert run.count_rejections("ConnectError") == before + 1


def test_stream_cannot_make_the_server_buffer_a_large_message_before_it_has_joined(run: LiveRun) -> None:
    with RawStream(run.channel) as stream:
        for index in range(5):
            stream.send(encode_frame(pb.Frame(fragment=pb.Fragment(data=bytes(1 << 20), is_first=index == 0))))
        assert "a hello must have at most" in stream.status()[1]


def test_incomplete_hello_times_out(run: LiveRun) -> None:
    """In this Slowloris attack, a message is announced and then arrives byte by byte."""
    before = run.count_rejections("ConnectError")
    with Http2(run.server.address) as connection:
        stream = connection.call(TRAIN_METHOD, 1000, authenticate(run.channel))

        def dribble() -> bool:
            with contextlib.suppress(OSError):
                connection.send(stream, b"\n")
            return run.count_rejections("ConnectError") > before

        wait_until(dribble, "the stream is closed")


@pytest.mark.parametrize("data", [b"", PREFACE], ids=["nothing", "preface"])
def test_a_connection_without_a_call_is_closed(run: LiveRun, data: bytes) -> None:
    host, port = run.server.address.rsplit(":", 1)
    with socket.create_connection((host, int(port)), timeout=DEADLINE_S) as connection:
        connection.sendall(data)
        with contextlib.suppress(ConnectionResetError):
            while connection.recv(4096):
                pass


def test_silent_member_loses_its_lease(run: LiveRun) -> None:
    with RawStream(run.channel) as stream:
        stream.send(make_engine("silent", DIMENSION).make_hello())
        assert isinstance(stream.read(), Welcome)
        while not isinstance(message := stream.read(), Goodbye):
            pass
        assert message.reason is LeaveReason.LEASE_EXPIRED
        code, _ = stream.status()
        assert code is grpc.StatusCode.OK
    assert "silent" not in run.members()


# --- peers without the token --------------------------------------------------------------------------------


def test_server_does_not_buffer_unauthenticated_calls(processes: Processes) -> None:
    """Messages of 4 MB are sent except for their last byte. A server that read them would have to buffer them all."""
    server = processes.server(*token_flags("secret"))
    size, methods = 4_000_000, [STATUS_METHOD, STOP_METHOD, FETCH_MODEL_METHOD, TRAIN_METHOD]
    methods += ["/grpc.health.v1.Health/Check", "/grpc.health.v1.Health/Watch", "/no.such.Service/Method"]
    methods += ["/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo"]
    before = resident_bytes(server)
    with Http2(server.address) as connection:
        connection.read(1.0)
        left = {connection.call(method, size): size - 1 for method in methods * 6}

        def sent() -> bool:
            for stream in connection.open:
                left[stream] -= connection.send(stream, bytes(left[stream]))
            connection.read(0.001)
            return not any(left[stream] for stream in connection.open)

        wait_until(sent, "every message is sent or rejected")
        assert resident_bytes(server) - before < 40 << 20
        wait_until(lambda: connection.read(0.01) or not connection.open, "every call has been answered")
    with Http2(server.address) as connection:
        connection.frame(4, 0, 0, b"\0\4" + bytes(4))  # A window size of 0 holds back the replies.
        for _ in range(MAX_HEALTH_CHECKS_PER_HOST + 2):
            connection.call("/grpc.health.v1.Health/Check", size)
        server.wait_for_output(f"127.0.0.1 has {MAX_HEALTH_CHECKS_PER_HOST} health checks open already")
    with pytest.raises(grpc.RpcError):
        status_of(server.address)
    assert "Traceback" not in server.err


LIMITED = """
import resource, runpy, sys
resource.setrlimit(resource.RLIMIT_NOFILE, (100, 100))
runpy.run_path(sys.argv.pop(1), run_name="__main__")
"""


def test_unauthenticated_connections_do_not_exhaust_file_descriptors(processes: Processes, tmp_path: Path) -> None:
    """The server may open 100 files, and 120 connections are held open. Every round ends with a checkpoint."""
    flags = [
        *token_flags("t"),
        "--min-workers",
        "1",
        "--density",
        "0.5",
        "--checkpoint-dir",
        str(tmp_path),
        "--keep-checkpoints",
        "1000",
    ]
    server = processes.server(*flags, "--checkpoint-every", "10ms", program=["-c", LIMITED, str(SHORT_TIMEOUTS_SCRIPT)])
    token = [("authorization", "Bearer t")]
    with contextlib.ExitStack() as stack:

        def try_join(name: str) -> ManualWorker | None:
            stream = stack.enter_context(RawStream(stack.enter_context(separate_channel(server)), token))
            worker = ManualWorker(stream, make_engine(name, 8))
            try:
                worker.pump()
            except grpc.RpcError:
                return None
            return worker

        honest = wait_until(lambda: try_join("honest"), "the first worker has joined")
        honest.keep_alive()
        unauthenticated = [stack.enter_context(Http2(server.address)) for _ in range(120)]
        written = len(list(tmp_path.iterdir()))
        for _ in range(20):
            honest.round(1.0)
            time.sleep(0.02)
        wait_until(lambda: len(list(tmp_path.iterdir())) > written + 5, "checkpoints are written")
        wait_until(lambda: try_join("late"), "another worker has joined")
        wait_until(
            lambda: all(connection.ended() for connection in unauthenticated),
            "all unauthenticated connections are closed",
        )
        honest.round(1.0)
    assert "Too many open files" not in server.err


# --- peers that do not read ---------------------------------------------------------------------------------


def test_member_that_never_reads_is_rejected_despite_heartbeats(run: LiveRun) -> None:
    # The short replies to heartbeats would take ten seconds to fill the default window.
    with separate_channel(run.server, window_bytes=1024) as channel, RawStream(channel) as stream:
        stream.send(make_engine("deaf", DIMENSION).make_hello())
        assert isinstance(stream.read(), Welcome)
        before = resident_bytes(run.server)
        beat = encode_worker_message(Heartbeat(1, 0))

        def send_heartbeats() -> int:
            for _ in range(20):
                stream.send(beat)
            return run.count_rejections("RejectedError", "deaf")

        assert wait_until(send_heartbeats, "the member is rejected") == 1
        assert "deaf" not in run.members()
        assert resident_bytes(run.server) - before < 20 << 20
        assert not run.count_rejections("MalformedMessageError", "deaf")  # Messages after the rejection were ignored.
        code, details = stream.status()
        if code is not grpc.StatusCode.UNAVAILABLE:  # An idle connection may close before the status arrives.
            assert code is grpc.StatusCode.RESOURCE_EXHAUSTED
            assert details == "RejectedError: the client has read nothing for 1 s"


def test_stalled_model_download_is_rejected(run: LiveRun) -> None:
    """Otherwise each stalled download could hold a copy of the model indefinitely."""
    before = run.count_rejections("RejectedError")
    with separate_channel(run.server) as channel:
        method = channel.unary_stream(FETCH_MODEL_METHOD, None, pb.ModelChunk.FromString)
        fetch = partial(method, metadata=authenticate(channel))
        calls = [fetch(b"", timeout=DEADLINE_S) for _ in range(FETCHES)]
        for call in calls:
            next(call)
        with pytest.raises(grpc.RpcError) as rejected:
            next(fetch(b"", timeout=DEADLINE_S))
        assert rejected.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
        assert "RejectedError: 2 model downloads are already in progress" in rejected.value.details()
        wait_until(lambda: run.count_rejections("RejectedError") == before + 1 + FETCHES, "the downloads are rejected")
        for call in calls:
            with pytest.raises(grpc.RpcError) as ended:
                for _ in call:
                    pass
            assert ended.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
        chunks = list(fetch(b"", timeout=DEADLINE_S))
    assert sum(len(c.values) for c in chunks) == 4 * DIMENSION


# --- malicious names ----------------------------------------------------------------------------------------


def test_worker_name_cannot_inject_log_lines(run: LiveRun) -> None:
    with RawStream(run.channel) as stream:
        stream.send(make_engine("x\n07:00:00 run finished\x1b[2J", DIMENSION).make_hello())
        assert stream.status()[0] is grpc.StatusCode.INVALID_ARGUMENT
    run.server.wait_for_output(r"rejected 127.0.0.1 x\n07:00:00 run finished\x1b[2J: a worker's name must be")


# --- capacity limits ----------------------------------------------------------------------------------------


def test_per_host_limit_counts_only_streams_that_are_not_members(processes: Processes) -> None:
    """Behind a proxy, a fleet of any size comes from one host."""
    server = processes.server("--min-workers", "9", program=with_limits(streams_per_host=2, hello_timeout_s=600))
    with contextlib.ExitStack() as stack:
        channel = stack.enter_context(grpc.insecure_channel(server.address))
        for name in ("first", "second", "third"):
            stream = stack.enter_context(RawStream(channel))
            stream.send(make_engine(name, 8).make_hello())
            assert isinstance(stream.read(), Welcome)
        for _ in range(2):  # The metadata proves that the server has counted the stream.
            stack.enter_context(RawStream(channel)).call.initial_metadata()
        ends = [stack.enter_context(RawStream(channel)).status() for _ in range(2)]
    assert ends == [(grpc.StatusCode.RESOURCE_EXHAUSTED, "RejectedError: 127.0.0.1 has 5 streams already")] * 2
    assert [(entry.kind, entry.count) for entry in status_of(server.address).rejections] == [("RejectedError", 2)]


def test_members_above_limit_are_rejected(run: LiveRun) -> None:
    with contextlib.ExitStack() as stack:
        for i in range(3):
            stream = stack.enter_context(RawStream(run.channel))
            stream.send(make_engine(f"guest {i}", DIMENSION).make_hello())
            assert isinstance(stream.read(), Welcome)
        stream = stack.enter_context(RawStream(run.channel))
        stream.send(make_engine("too many", DIMENSION).make_hello())
        assert stream.status() == (grpc.StatusCode.RESOURCE_EXHAUSTED, "RejectedError: the server is full: 4 members")
    wait_until(lambda: run.members() == {"honest"}, "the guests have left")
    [entry] = [r for r in status_of(run.server.address).rejections if r.name == "too many"]
    assert (entry.kind, entry.count) == ("RejectedError", 1)


def test_model_above_size_limit_is_rejected(processes: Processes) -> None:
    server = processes.server("--min-workers", "1", program=with_limits(max_parameters=1000))
    with grpc.insecure_channel(server.address) as channel, RawStream(channel) as stream:
        stream.send(make_engine("large", 1001).make_hello())
        code, details = stream.status()
    assert code is grpc.StatusCode.RESOURCE_EXHAUSTED
    assert "1001 coordinates; this server accepts at most 1000" in details


class FakeContext:
    """The methods of a gRPC call context that admission control uses."""

    def __init__(self, peer: str = "ipv4:10.0.0.1:5000") -> None:
        self._peer = peer
        self.aborted: tuple[Any, str] | None = None

    def peer(self) -> str:
        return self._peer

    def invocation_metadata(self) -> list[tuple[str, str]]:
        return []

    async def send_initial_metadata(self, _: object) -> None:
        pass

    async def abort(self, code: grpc.StatusCode, details: str) -> None:
        self.aborted = code, details
        raise grpc.RpcError


async def try_admit(interceptor: AdmissionInterceptor, call: FakeContext) -> bool:
    try:
        async with interceptor.admit_member(call):
            return True
    except grpc.RpcError:
        return False


def test_joins_above_rate_limit_are_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    now = time.monotonic()
    monkeypatch.setattr(admission.time, "monotonic", lambda: now)
    interceptor = AdmissionInterceptor(None, StreamLimits(joins_per_second=3), lambda: 0)

    async def joins() -> None:
        nonlocal now
        assert [await try_admit(interceptor, FakeContext(f"ipv4:10.0.0.{i}:1")) for i in range(5)] == [True] * 3 + [
            False
        ] * 2
        now += 0.9
        call = FakeContext()
        assert not await try_admit(interceptor, call)
        assert call.aborted == (
            grpc.StatusCode.RESOURCE_EXHAUSTED,
            "RejectedError: more than 3 joins per second",
        )
        now += 0.2
        assert [await try_admit(interceptor, FakeContext()) for _ in range(4)] == [True] * 3 + [False]

    asyncio.run(joins())
    assert [r.kind for r in interceptor.rejections.status(0.0) for _ in range(r.count)] == [RejectedError.__name__] * 4


@pytest.mark.parametrize(
    ("peer", "host"),
    [("ipv4:10.1.2.3:4567", "10.1.2.3"), ("ipv6:%5B::1%5D:4567", "::1"), ("ipv6:[fe80::1%25eth0]:1", "fe80::1")],
)
def test_peer_address_has_plain_host(peer: str, host: str) -> None:
    assert admission.peer_address(FakeContext(peer))[0] == host


def test_socket_and_grpc_peer_addresses_normalize_equally() -> None:
    """A dual-stack socket reports IPv4 addresses as IPv6, which could make a member look unauthenticated."""
    assert normalize_peer("::ffff:10.1.2.3", 4567) == admission.peer_address(FakeContext("ipv4:10.1.2.3:4567"))
    assert normalize_peer("fe80::1%eth0", 1) == admission.peer_address(FakeContext("ipv6:%5Bfe80::1%252%5D:1"))
