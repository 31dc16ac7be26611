"""A client for the server's administrative calls: `Status`, `Stop` and `FetchModel`."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import zlib
from dataclasses import dataclass
from typing import Any

import grpc
import numpy as np
from google.protobuf.message import Message

from loscar_core.errors import AuthenticationError, ConnectError, MalformedMessageError
from loscar_core.protocol.blocks import BlockReceiver
from loscar_core.protocol.global_model_replica import Floats
from loscar_core.protocol.model_layout import Layout
from loscar_core.protocol.position import Position
from loscar_core.server.status import RunStatus
from loscar_proto._generated import parameter_server_pb2 as pb
from loscar_proto.convert.fields import layout_from_pb
from loscar_proto.convert.status_json import from_json
from loscar_proto.rpc.auth import ClientSecurity
from loscar_proto.rpc.channel import FETCH_MODEL_METHOD, STATUS_METHOD, STOP_METHOD, connect
from loscar_proto.rpc.errors import from_rpc_error, release_calls

log = logging.getLogger("loscar")

CALL_TIMEOUT_S = 10.0

CHUNK_TIMEOUT_S = 60.0
"""Time without a chunk after which a download that has begun counts as broken."""

FIRST_CHUNK_TIMEOUT_S = 300.0
"""That time before the first chunk."""

MAX_DOWNLOAD_ATTEMPTS = 3
DOWNLOAD_RETRY_S = 2.0


@dataclass(frozen=True, slots=True)
class FetchedModel:
    """The global model as of one committed round, with its parameters and buffers as flat float32 vectors."""

    layout: Layout
    position: Position
    vector: Floats
    buffers: Floats


class AdminClient(contextlib.AbstractAsyncContextManager["AdminClient"]):
    """Makes administrative calls to one server, connecting on first use.

    Every call raises `ConnectError` if the server is unreachable, and otherwise any error that the server reports.
    The target is HOST:PORT or a `JoinUrl`.

    Attributes:
        status_bytes: Total size of the statuses received, compressed as they travel.
    """

    def __init__(self, target: str, security: ClientSecurity) -> None:
        self.status_bytes = 0
        self._target = target
        self._security = security
        self._channel: grpc.aio.Channel | None = None
        self._metadata: list[tuple[str, str]] = []

    async def _get_channel(self) -> grpc.aio.Channel:
        if self._channel is None:
            self._channel, self._metadata = await connect(self._target, self._security, timeout_s=CALL_TIMEOUT_S)
        return self._channel

    async def _call_unary(self, path: str, request: Message, reply_type: type[Message]) -> Any:
        if self._channel is not None:
            try:
                return await self._call_once(path, request, reply_type)
            except AuthenticationError:  # A local server that has restarted since the last call has a new token.
                await self.close()
        return await self._call_once(path, request, reply_type)

    async def _call_once(self, path: str, request: Message, reply_type: type[Message]) -> Any:
        method = (await self._get_channel()).unary_unary(path, response_deserializer=reply_type.FromString)
        try:
            return await method(request.SerializeToString(), timeout=CALL_TIMEOUT_S, metadata=self._metadata)
        except grpc.RpcError as error:
            raise from_rpc_error(error, self._target) from None

    async def status(self) -> RunStatus:
        reply = await self._call_unary(STATUS_METHOD, pb.StatusRequest(), pb.StatusReply)
        self.status_bytes += len(zlib.compress(reply.SerializeToString()))
        return from_json(reply.json)

    async def stop(self, reason: str) -> None:
        """Ask the server to finish the run after the open round."""
        await self._call_unary(STOP_METHOD, pb.StopRequest(reason=reason), pb.StopReply)

    async def fetch_model(self) -> FetchedModel:
        """Download the global model of one round. A download that breaks starts again.

        Raises:
            ConnectError: If `MAX_DOWNLOAD_ATTEMPTS` downloads have broken.
            MalformedMessageError: If the server ends the call before the last value.
        """
        for _ in range(MAX_DOWNLOAD_ATTEMPTS - 1):
            try:
                return await self._download()
            except ConnectError as error:
                log.warning("the download has broken (%s); starting again", error)
                release_calls(error)
                await self.close()  # The connection may be dead.
                await asyncio.sleep(DOWNLOAD_RETRY_S)
        return await self._download()

    async def _download(self) -> FetchedModel:
        method = (await self._get_channel()).unary_stream(
            FETCH_MODEL_METHOD, pb.FetchModelRequest.SerializeToString, pb.ModelChunk.FromString
        )
        call = method(pb.FetchModelRequest(), metadata=self._metadata)
        try:
            # The first chunk describes the model. It may take long, because the server copies the model first.
            chunk = await self._read_chunk(call, FIRST_CHUNK_TIMEOUT_S)
            layout = layout_from_pb(chunk.layout)
            position = Position(chunk.position.term, chunk.position.round)
            if chunk.total != layout.num_parameters + layout.buffer_size:
                raise MalformedMessageError(f"the model has {chunk.total} values, which does not match its layout")

            blocks = BlockReceiver(np.empty(chunk.total, np.float32), layout.num_parameters)
            while True:
                blocks.add(chunk.offset, chunk.total, np.frombuffer(chunk.values, "<f4"))
                if not blocks.stale:
                    return FetchedModel(layout, position, blocks.parameters, blocks.buffers)
                chunk = await self._read_chunk(call, CHUNK_TIMEOUT_S)
        finally:
            call.cancel()

    async def _read_chunk(self, call: Any, timeout_s: float) -> pb.ModelChunk:
        try:
            chunk: pb.ModelChunk = await asyncio.wait_for(call.read(), timeout_s)
        except grpc.RpcError as error:
            raise from_rpc_error(error, self._target) from None
        except asyncio.TimeoutError:
            raise ConnectError(f"no message from the server for {timeout_s:g} s") from None
        if chunk is grpc.aio.EOF:
            raise MalformedMessageError("the model ended before its last value")
        return chunk

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Close the connection. A further call opens a new one."""
        channel, self._channel = self._channel, None
        if channel is not None:
            await channel.close()
