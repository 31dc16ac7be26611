"""Limits of a running server: who says nothing, takes nothing, comes in crowds or brings too much is sent away."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grpc
import psutil
import pytest
from processes import DEADLINE_S, Processes, Server, status_of, wait_until
from raw_client import PREFACE, HandWorker, Http2, RawStream, engine_of
from short_timeouts import FETCHES

from loscar_core.errors import RejectedError
from loscar_core.protocol.messages import Goodbye, Heartbeat, Reason, Welcome
from loscar_proto._generated import parameter_server_pb2 as pb
from loscar_proto.convert.messages import encode_worker_message
from loscar_proto.rpc.channel import FETCH_MODEL_METHOD, STATUS_METHOD, STOP_METHOD, TRAIN_METHOD
from loscar_server import admission
from loscar_server.admission import AdmissionInterceptor
from loscar_server.config import StreamLimits
from loscar_server.sockets import normalize_peer

IMPATIENT = Path(__file__).resolve().parents[2] / "harness" / "short_timeouts.py"
DIMENSION = 6_000_000
"""24 MB: more than a connection takes from a peer that does not read."""

FLAGS = [
    "--min-workers",
    "1",
    "--coordinates",
    "100",
    "--worker-timeout",
    "2s",
    "--max-workers",
    "4",
    "--max-params",
    "6e6",
]
FLAGS += ["--joins-per-second", "100000", "--streams-per-host", "6", "--wire-dtype", "float32"]


class Site:
    """An impatient server with a run of one honest worker."""

    def __init__(self, server: Server, channel: grpc.Channel, honest: HandWorker) -> None:
        self.server = server
        self.channel = channel
        self.honest = honest

    def refused(self, kind: str, name: str = "") -> int:
        """How often peers of a name were refused for a reason of this kind."""
        found = status_of(self.server.address).rejections
        assert all(r.address == "127.0.0.1" for r in found)
        return sum(r.count for r in found if (r.kind, r.name) == (kind, name))

    def members(self) -> set[str]:
        return {m.name for m in status_of(self.server.address).members}


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    processes = Processes(tmp_path_factory.mktemp("site"))
    try:
        server = processes.server(*FLAGS, program=[str(IMPATIENT)])
        with (
            grpc.insecure_channel(server.address) as channel,
            RawStream(channel, deadline_s=4 * DEADLINE_S) as stream,
        ):
            honest = HandWorker(stream, engine_of("honest", DIMENSION))
            honest.keep_alive()
            honest.wait_open()
            yield Site(server, channel, honest)
        assert "Traceback" not in server.err
    finally:
        processes.kill_all()


@pytest.fixture(autouse=True)
def _the_run_goes_on(request: pytest.FixtureRequest) -> Iterator[None]:
    yield
    if "site" in request.fixturenames:
        site: Site = request.getfixturevalue("site")
        assert site.honest.round(1.0).change.tolist() == [1.0] * 100


def resident_bytes(server: Server) -> int:
    return int(psutil.Process(server.pid).memory_info().rss)


def channel_of(server: Server) -> grpc.Channel:
    """A connection of its own, that takes 64 KiB from who is not read: the window does not grow with the network."""
    options = [("grpc.use_local_subchannel_pool", 1), ("grpc.http2.bdp_probe", 0)]
    return grpc.insecure_channel(server.address, options)


# --- who says nothing ---------------------------------------------------------------------------------------


def test_a_stream_without_a_hello_is_ended(site: Site) -> None:
    before = site.refused("MalformedMessageError")
    with RawStream(site.channel) as stream:
        assert stream.status() == (
            grpc.StatusCode.INVALID_ARGUMENT,
            "MalformedMessageError: received no Hello message within 0.5 s",
        )
    assert site.refused("MalformedMessageError") == before + 1


def test_a_hello_that_never_comes_to_its_end_is_not_waited_for(site: Site) -> None:
    """Slow loris: a message is announced, and then arrives byte by byte."""
    before = site.refused("MalformedMessageError")
    with Http2(site.server.address) as connection:
        stream = connection.call(TRAIN_METHOD, 1000)

        def dribble() -> bool:
            with contextlib.suppress(OSError):
                connection.send(stream, b"\n")
            return site.refused("MalformedMessageError") > before

        wait_until(dribble, "the stream is ended")


@pytest.mark.parametrize("said", [b"", PREFACE], ids=["", "preface"])
def test_a_connection_without_a_call_is_closed(site: Site, said: bytes) -> None:
    host, port = site.server.address.rsplit(":", 1)
    with socket.create_connection((host, int(port)), timeout=DEADLINE_S) as connection:
        connection.sendall(said)
        with contextlib.suppress(ConnectionResetError):
            while connection.recv(4096):
                pass


def test_a_member_that_falls_silent_is_let_go(site: Site) -> None:
    with RawStream(site.channel) as stream:
        stream.send(engine_of("silent", DIMENSION).make_hello())
        assert isinstance(stream.read(), Welcome)
        while not isinstance(message := stream.read(), Goodbye):
            pass
        assert message.reason is Reason.LEASE_EXPIRED
        code, _ = stream.status()
        assert code is grpc.StatusCode.OK
    assert "silent" not in site.members()


# --- who has no token ---------------------------------------------------------------------------------------


def test_nothing_is_received_of_a_call_without_the_token(processes: Processes) -> None:
    """Messages of 4 MB are announced, and sent but for their last byte: by then the server would hold them all."""
    server = processes.server("--token", "secret")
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

        wait_until(sent, "everything is sent, or refused")
        assert resident_bytes(server) - before < 40 << 20
        wait_until(lambda: connection.read(0.01) or not connection.open, "every call has been answered")
    with Http2(server.address) as connection:
        connection.frame(4, 0, 0, b"\0\4" + bytes(4))  # answers have to wait
        for _ in range(6):
            connection.call("/grpc.health.v1.Health/Check", size)
        server.says("127.0.0.1 has 4 health checks open already")
    with pytest.raises(grpc.RpcError):
        status_of(server.address)
    assert "Traceback" not in server.err


LIMITED = """
import resource, runpy, sys
resource.setrlimit(resource.RLIMIT_NOFILE, (100, 100))
runpy.run_path(sys.argv.pop(1), run_name="__main__")
"""


def test_connections_without_the_token_keep_neither_files_nor_others_out(processes: Processes, tmp_path: Path) -> None:
    """The server may open 100 files, and 120 connections are held open. Every round ends with a checkpoint."""
    flags = [
        "--token",
        "t",
        "--min-workers",
        "1",
        "--coordinates",
        "4",
        "--checkpoint-dir",
        str(tmp_path),
        "--keep-checkpoints",
        "1000",
    ]
    server = processes.server(*flags, "--checkpoint-every", "10ms", program=["-c", LIMITED, str(IMPATIENT)])
    token = [("authorization", "Bearer t")]
    with contextlib.ExitStack() as opened:

        def joined(name: str) -> HandWorker | None:
            stream = opened.enter_context(RawStream(opened.enter_context(channel_of(server)), token))
            worker = HandWorker(stream, engine_of(name, 8))
            try:
                worker.pump()
            except grpc.RpcError:
                return None
            return worker

        honest = wait_until(lambda: joined("honest"), "it is in")
        honest.keep_alive()
        strangers = [opened.enter_context(Http2(server.address)) for _ in range(120)]
        written = len(list(tmp_path.iterdir()))
        for _ in range(20):
            honest.round(1.0)
            time.sleep(0.02)
        wait_until(lambda: len(list(tmp_path.iterdir())) > written + 5, "checkpoints are written")
        wait_until(lambda: joined("late"), "another one is let in")
        wait_until(lambda: all(stranger.ended() for stranger in strangers), "nobody else is")
        honest.round(1.0)
    assert "Too many open files" not in server.err


# --- who takes nothing --------------------------------------------------------------------------------------


def test_a_member_that_never_reads_is_refused_however_much_it_says(site: Site) -> None:
    with channel_of(site.server) as channel, RawStream(channel) as stream:
        stream.send(engine_of("deaf", DIMENSION).make_hello())
        assert isinstance(stream.read(), Welcome)
        before = resident_bytes(site.server)
        beat = encode_worker_message(Heartbeat(1, 0))

        def beaten() -> int:
            for _ in range(20):
                stream.send(beat)
            return site.refused("RejectedError", "deaf")

        assert wait_until(beaten, "it is refused") == 1
        assert "deaf" not in site.members()
        assert resident_bytes(site.server) - before < 20 << 20
        assert not site.refused("MalformedMessageError", "deaf")  # what it said after its end was not even looked at
        code, details = stream.status()
        if code is not grpc.StatusCode.UNAVAILABLE:  # closed as idle before the status could pass
            assert code is grpc.StatusCode.RESOURCE_EXHAUSTED
            assert details == "RejectedError: the client has read nothing for 1 s"


def test_who_fetches_the_model_and_does_not_take_it_is_refused(site: Site) -> None:
    """Each of them would hold a copy of the model, as long as it likes."""
    before = site.refused("RejectedError")
    with channel_of(site.server) as channel:
        fetch = channel.unary_stream(FETCH_MODEL_METHOD, None, pb.ModelChunk.FromString)
        calls = [fetch(b"", timeout=DEADLINE_S) for _ in range(FETCHES)]
        for call in calls:
            next(call)
        with pytest.raises(grpc.RpcError) as refused:
            next(fetch(b"", timeout=DEADLINE_S))
        assert refused.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
        assert "RejectedError: 2 model downloads are already in progress" in refused.value.details()
        wait_until(lambda: site.refused("RejectedError") == before + 1 + FETCHES, "they are refused")
        for call in calls:
            with pytest.raises(grpc.RpcError) as ended:
                for _ in call:
                    pass
            assert ended.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
        chunks = list(fetch(b"", timeout=DEADLINE_S))
    assert sum(len(c.values) for c in chunks) == 4 * DIMENSION


# --- who has a strange name ---------------------------------------------------------------------------------


def test_a_name_cannot_write_lines_of_its_own_into_the_log(site: Site) -> None:
    with RawStream(site.channel) as stream:
        stream.send(engine_of("x\n07:00:00 run finished\x1b[2J", DIMENSION).make_hello())
        assert stream.status()[0] is grpc.StatusCode.INVALID_ARGUMENT
    site.server.says(r"rejected 127.0.0.1 x\n07:00:00 run finished\x1b[2J: a worker's name must be")


# --- crowds -------------------------------------------------------------------------------------------------


def test_more_streams_from_one_address_than_allowed_are_refused(site: Site) -> None:
    before = site.refused("RejectedError")
    with contextlib.ExitStack() as opened:
        streams = [opened.enter_context(RawStream(site.channel)) for _ in range(7)]
        # The honest worker has one of the six.
        ends = [s.status() for s in streams]
    crowded = [details for code, details in ends if code is grpc.StatusCode.RESOURCE_EXHAUSTED]
    assert crowded == ["RejectedError: 127.0.0.1 has 6 streams already"] * 2
    assert site.refused("RejectedError") == before + 2


def test_more_members_than_allowed_are_refused(site: Site) -> None:
    with contextlib.ExitStack() as opened:
        for i in range(3):
            stream = opened.enter_context(RawStream(site.channel))
            stream.send(engine_of(f"guest {i}", DIMENSION).make_hello())
            assert isinstance(stream.read(), Welcome)
        stream = opened.enter_context(RawStream(site.channel))
        stream.send(engine_of("too many", DIMENSION).make_hello())
        assert stream.status() == (grpc.StatusCode.RESOURCE_EXHAUSTED, "RejectedError: the server is full: 4 members")
    wait_until(lambda: site.members() == {"honest"}, "the guests have gone")
    [entry] = [r for r in status_of(site.server.address).rejections if r.name == "too many"]
    assert (entry.kind, entry.count) == ("RejectedError", 1)


def test_a_model_that_is_larger_than_allowed_is_refused(processes: Processes) -> None:
    server = processes.server("--min-workers", "1", "--max-params", "1000")
    with grpc.insecure_channel(server.address) as channel, RawStream(channel) as stream:
        stream.send(engine_of("large", 1001).make_hello())
        code, details = stream.status()
    assert code is grpc.StatusCode.RESOURCE_EXHAUSTED
    assert "1001 coordinates; this server accepts at most 1000" in details


class Call:
    """A call's context, as far as the door looks at it."""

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


async def enter(door: AdmissionInterceptor, call: Call) -> bool:
    try:
        async with door.admit_member(call):
            return True
    except grpc.RpcError:
        return False


def test_more_joins_in_a_second_than_allowed_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    now = time.monotonic()
    monkeypatch.setattr(admission.time, "monotonic", lambda: now)
    door = AdmissionInterceptor(None, StreamLimits(joins_per_second=3))

    async def joins() -> None:
        nonlocal now
        assert [await enter(door, Call(f"ipv4:10.0.0.{i}:1")) for i in range(5)] == [True] * 3 + [False] * 2
        now += 0.9
        call = Call()
        assert not await enter(door, call)
        assert call.aborted == (
            grpc.StatusCode.RESOURCE_EXHAUSTED,
            "RejectedError: more than 3 joins per second",
        )
        now += 0.2
        assert [await enter(door, Call()) for _ in range(4)] == [True] * 3 + [False]

    asyncio.run(joins())
    assert door.rejections.count_by_kind() == {RejectedError.__name__: 4}


@pytest.mark.parametrize(
    ("peer", "host"),
    [("ipv4:10.1.2.3:4567", "10.1.2.3"), ("ipv6:%5B::1%5D:4567", "::1"), ("ipv6:[fe80::1%25eth0]:1", "fe80::1%eth0")],
)
def test_an_address_is_shown_as_people_write_it(peer: str, host: str) -> None:
    assert admission.peer_host(Call(peer)) == host


def test_a_connection_is_found_by_what_grpc_calls_its_other_end() -> None:
    """A socket for every address of the machine writes IPv4 as IPv6; a member's would be taken for a stranger's."""
    assert normalize_peer("::ffff:10.1.2.3", 4567) == normalize_peer(
        admission.peer_host(Call("ipv4:10.1.2.3:4567")), 4567
    )
    assert normalize_peer("fe80::1%eth0", 1) == normalize_peer(admission.peer_host(Call("ipv6:%5Bfe80::1%252%5D:1")), 1)
