"""Tests of the cleanup when a member's stream ends."""

from __future__ import annotations

import asyncio
import time

import grpc
import pytest

from loscar_core.protocol.config import PROTOCOL_VERSION, RunConfig
from loscar_core.protocol.messages import Hello
from loscar_core.protocol.model_layout import Layout, TensorSpec
from loscar_core.server.config import ServerLimits
from loscar_core.server.state_machine import ServerStateMachine
from loscar_proto.convert.messages import encode_worker_message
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
