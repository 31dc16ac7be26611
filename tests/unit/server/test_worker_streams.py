"""Tests of who may resume a member's stream, and of the cleanup when it ends."""

from __future__ import annotations

import asyncio
import time
from typing import Any

import grpc
import pytest

from loscar_core.protocol.config import PROTOCOL_VERSION, RunConfig
from loscar_core.protocol.messages import Hello, Leave, LeaveReason
from loscar_core.protocol.model_layout import Layout, TensorSpec
from loscar_core.server.config import ServerLimits
from loscar_core.server.membership.member import CallerIdentity
from loscar_core.server.state_machine import ServerStateMachine
from loscar_proto._generated import parameter_server_pb2 as pb
from loscar_proto.convert.messages import encode_worker_message
from loscar_proto.rpc.stream import RESUME_HEADER, parse_resume_reply
from loscar_server import service as service_module
from loscar_server.service import ParameterService

HELLO = encode_worker_message(
    Hello(PROTOCOL_VERSION, b"", "w", b"i" * 16, None, Layout((TensorSpec("w", (4,), "float32"),), ()), 0)
)


class FakePeer:
    """A gRPC call context whose peer sends Hello, half-closes the stream on demand and never finishes reading."""

    def __init__(self) -> None:
        self.half_close = asyncio.Event()
        self.writing = asyncio.Event()
        self._hello_sent = False

    def peer(self) -> str:
        return "ipv4:127.0.0.1:1"

    def invocation_metadata(self) -> tuple[()]:
        return ()

    async def send_initial_metadata(self, _: tuple[()]) -> None:
        pass

    async def read(self) -> object:
        if not self._hello_sent:
            self._hello_sent = True
            return HELLO
        await self.half_close.wait()
        return grpc.aio.EOF

    async def write(self, _: bytes) -> None:
        self.writing.set()
        try:
            await asyncio.Event().wait()
        finally:
            for _ in range(5):
                await asyncio.sleep(0)


@pytest.mark.parametrize("turns", range(12))
def test_cancellation_during_stream_shutdown_leaves_no_member(turns: int) -> None:
    """The peer half-closes the stream and cancels the call `turns` iterations of the event loop later."""

    async def scenario() -> None:
        machine = ServerStateMachine(RunConfig(), ServerLimits(), b"r" * 16, time.monotonic())
        service = ParameterService(machine, None, lambda _: None)
        peer = FakePeer()
        handler = asyncio.create_task(service.handle_train_stream(peer, peer))  # type: ignore[arg-type]
        writing = asyncio.create_task(peer.writing.wait())
        await asyncio.wait({handler, writing}, return_when=asyncio.FIRST_COMPLETED)
        assert not handler.done(), handler.exception()
        assert len(machine.members) == 1
        peer.half_close.set()
        for _ in range(turns):
            await asyncio.sleep(0)
        handler.cancel()
        await asyncio.gather(handler, return_exceptions=True)
        assert len(machine.members) == 0
        await asyncio.wait_for(service.streams.wait_until_empty(600), 30)

    asyncio.run(scenario())


class ResumingCall(FakePeer):
    """A call of a worker that resumes its streams. It starts at once, with the join URL `url_name`."""

    def __init__(self, service: ParameterService, resume: pb.Resume, url_name: str = "anna") -> None:
        self.url_name = url_name
        self.requests = asyncio.Queue[object]()
        self.replies = asyncio.Queue[bytes]()
        self._resume = resume
        self.handler = asyncio.create_task(service.handle_train_stream(self, self))  # type: ignore[arg-type]

    def invocation_metadata(self) -> Any:
        return [(RESUME_HEADER, self._resume.SerializeToString())]

    async def read(self) -> object:
        return await self.requests.get()

    async def write(self, data: bytes) -> None:
        self.replies.put_nowait(data)

    async def break_off(self) -> None:
        self.requests.put_nowait(grpc.aio.EOF)
        await self.handler


async def service_with_member() -> tuple[ParameterService, ResumingCall, bytes]:
    """Return a service, the call of its only member, and the ID of that member's stream."""

    async def identify_caller(context: ResumingCall) -> CallerIdentity:
        return CallerIdentity("host", context.url_name)

    machine = ServerStateMachine(RunConfig(), ServerLimits(worker_timeout_s=1e6), b"r" * 16, time.monotonic())
    service = ParameterService(machine, None, lambda _: None)
    service.admission.identify_caller = identify_caller  # type: ignore[method-assign]
    call = ResumingCall(service, pb.Resume())
    call.requests.put_nowait(HELLO)
    stream_id = parse_resume_reply(await call.replies.get()).stream_id
    assert pb.ServerMessage.FromString(await call.replies.get()).HasField("welcome")
    return service, call, stream_id


@pytest.mark.parametrize("is_break_noticed", [False, True])
def test_resumed_stream_repeats_what_the_worker_lacks_and_keeps_its_member(is_break_noticed: bool) -> None:
    async def scenario() -> None:
        service, first, stream_id = await service_with_member()
        members = service.machine.members.workers()
        if is_break_noticed:
            await first.break_off()
        second = ResumingCall(service, pb.Resume(stream_id=stream_id, call_number=1))
        reply = parse_resume_reply(await second.replies.get())
        assert (reply.stream_id, reply.received_bytes) == (stream_id, len(HELLO))
        assert pb.ServerMessage.FromString(await second.replies.get()).HasField("welcome")
        await first.handler
        assert service.machine.members.workers() == members

    asyncio.run(asyncio.wait_for(scenario(), 30))


@pytest.mark.parametrize("fault", ["wrong ID", "other join URL", "delayed call", "revoked", "expired"])
def test_call_that_may_not_resume_a_stream_begins_a_new_one(fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(service_module, "RESUME_TIMEOUT_S", 0.0 if fault == "expired" else 600.0)

    async def scenario() -> None:
        service, first, stream_id = await service_with_member()
        await first.break_off()
        if fault == "revoked":
            service.admission.revoked_names = frozenset({"anna"})
            service._drop_revoked()
        if fault in ("revoked", "expired"):
            await service.streams.wait_until_empty(600)
            assert len(service.machine.members) == 0
        resume = pb.Resume(stream_id=bytes(16) if fault == "wrong ID" else stream_id)
        resume.call_number = 0 if fault == "delayed call" else 1
        second = ResumingCall(service, resume, "mallory" if fault == "other join URL" else "anna")
        reply = parse_resume_reply(await second.replies.get())
        assert reply.stream_id not in (stream_id, resume.stream_id)
        assert reply.received_bytes == 0

    asyncio.run(asyncio.wait_for(scenario(), 30))


def test_server_keeps_no_stream_of_a_worker_that_has_left_or_never_joined() -> None:
    async def scenario() -> None:
        service, member, _ = await service_with_member()
        member.requests.put_nowait(encode_worker_message(Leave(LeaveReason.LEFT)))
        await member.handler
        await ResumingCall(service, pb.Resume()).break_off()
        assert (len(service.machine.members), service.streams.by_peer) == (0, {})

    asyncio.run(asyncio.wait_for(scenario(), 30))
