"""A client for the server's administrative calls: `Status`, `Stop` and `FetchModel`."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import time
from dataclasses import dataclass
from typing import Any

import grpc
import numpy as np
from google.protobuf.message import Message

from loscar_core.errors import ConnectError, MalformedMessageError, ModelUnavailableError, RejectedError
from loscar_core.protocol.blocks import BlockReceiver
from loscar_core.protocol.global_model_replica import Floats
from loscar_core.protocol.model_layout import Layout
from loscar_core.protocol.term_history import Position
from loscar_core.server.status import RunStatus
from loscar_proto._generated import parameter_server_pb2 as pb
from loscar_proto.convert.fields import layout_from_pb
from loscar_proto.convert.status_json import from_json
from loscar_proto.rpc.auth import ClientSecurity
from loscar_proto.rpc.channel import FETCH_MODEL_METHOD, STATUS_METHOD, STOP_METHOD, connect
from loscar_proto.rpc.errors import from_rpc_error, release_calls
from loscar_proto.rpc.stream_cuts import CutHistory, StreamCut

log = logging.getLogger("loscar")

CALL_TIMEOUT_S = 10.0

CHUNK_TIMEOUT_S = 20.0
"""Time without a chunk after which a download that has begun continues on a new connection."""

CHUNK_TIMEOUT_FACTOR = 4.0
"""On a slow line, that time is this multiple of the longest wait for a chunk so far, because the chunks grow."""

RESUME_TIMEOUT_S = 30.0
"""Time without progress after which a download fails."""

RESUME_INTERVAL_S = 1.0
"""Time between two attempts to continue a download, unless the last one made progress."""


@dataclass(frozen=True, slots=True)
class FetchedModel:
    """The global model as of one committed round, with its parameters and buffers as flat float32 vectors."""

    layout: Layout
    position: Position
    vector: Floats
    buffers: Floats


class _ModelDownload:
    """The received prefix of the global model.

    Attributes:
        id: Random bytes under which the server keeps the model's copy.
        model: The model that the values are written to, or None before the first chunk.
        received_bytes: Payload bytes of all calls.
        received_s: Monotonic time at which the last chunk arrived.
    """

    def __init__(self) -> None:
        self.id = os.urandom(16)
        self.model: FetchedModel | None = None
        self.received_bytes = 0
        self.received_s = 0.0
        self._blocks: BlockReceiver | None = None

    @property
    def offset(self) -> int:
        """Number of values that have arrived."""
        return 0 if self._blocks is None else self._blocks.offset

    @property
    def is_complete(self) -> bool:
        return self._blocks is not None and not self._blocks.stale

    def add(self, chunk: pb.ModelChunk) -> None:
        """Store the next chunk. A chunk with a layout begins another model, because the server has lost the first."""
        if self._blocks is None or chunk.HasField("layout"):
            layout = layout_from_pb(chunk.layout)
            if chunk.total != layout.num_parameters + layout.buffer_size:
                raise MalformedMessageError(f"the model has {chunk.total} values, which does not match its layout")
            self._blocks = BlockReceiver(np.empty(chunk.total, np.float32), layout.num_parameters)
            position = Position(chunk.position.term, chunk.position.round)
            self.model = FetchedModel(layout, position, self._blocks.parameters, self._blocks.buffers)
        values = np.frombuffer(chunk.values, "<f4")
        self._blocks.add(chunk.offset, chunk.total, values)
        self.received_bytes += values.nbytes
        self.received_s = time.monotonic()


class AdminClient(contextlib.AbstractAsyncContextManager["AdminClient"]):
    """Makes administrative calls to one server, connecting on first use.

    Every call raises `ConnectError` if the server is unreachable, and otherwise any error that the server reports.
    The target is HOST:PORT or a `JoinUrl`.

    Attributes:
        status_bytes: Total size of the statuses received.
    """

    def __init__(self, target: str, security: ClientSecurity) -> None:
        self.status_bytes = 0
        self._target = target
        self._security = security
        self._channel: grpc.aio.Channel | None = None
        self._metadata: list[tuple[str, str]] = []

    async def _get_channel(self) -> grpc.aio.Channel:
        if self._channel is None:
            self._channel, self._metadata = await connect(self._target, self._security)
        return self._channel

    async def _call_unary(self, path: str, request: Message, reply_type: type[Message]) -> Any:
        method = (await self._get_channel()).unary_unary(path, response_deserializer=reply_type.FromString)
        try:
            return await method(request.SerializeToString(), timeout=CALL_TIMEOUT_S, metadata=self._metadata)
        except grpc.RpcError as error:
            raise from_rpc_error(error, self._target) from None

    async def status(self) -> RunStatus:
        reply = await self._call_unary(STATUS_METHOD, pb.StatusRequest(), pb.StatusReply)
        self.status_bytes += reply.ByteSize()
        return from_json(reply.json)

    async def stop(self, reason: str) -> None:
        """Ask the server to finish the run after the open round."""
        await self._call_unary(STOP_METHOD, pb.StopRequest(reason=reason), pb.StopReply)

    async def fetch_model(self) -> FetchedModel:
        """Download the global model of one round. If the stream is cut, continue it in another call.

        Raises:
            ConnectError: If the download makes no progress for `RESUME_TIMEOUT_S`.
            MalformedMessageError: If the server ends the call before the last value.
        """
        download = _ModelDownload()
        cuts = CutHistory()
        advice = None
        advanced_s = time.monotonic()
        while not download.is_complete:
            started_s, old_offset, old_bytes = time.monotonic(), download.offset, download.received_bytes
            try:
                await self._continue_download(download)
            except (ConnectError, ModelUnavailableError, RejectedError) as error:
                release_calls(error)
                if download.model is None and not isinstance(error, ConnectError):
                    raise
                await self.close()  # The connection may be dead.
                now = time.monotonic()
                received = download.received_bytes - old_bytes
                if received:  # Silence does not suggest a small MTU here, since a large chunk has arrived before.
                    cuts.append(StreamCut(now - started_s, received_bytes=received))
                if advice is None and (advice := cuts.diagnose()) is not None:
                    log.warning("%s", advice)
                if download.offset > old_offset:
                    advanced_s = download.received_s
                    continue
                if now >= advanced_s + RESUME_TIMEOUT_S:
                    failure = ConnectError(f"the download made no progress for {RESUME_TIMEOUT_S:g} s: {error}")
                    raise failure.with_hint(advice or error.hint) from None
                await asyncio.sleep(RESUME_INTERVAL_S)
        with contextlib.suppress(grpc.RpcError, ConnectError):  # The server also releases its copy after a timeout.
            call = await self._call_fetch_model(download, CALL_TIMEOUT_S)
            await call.read()
            call.cancel()
        assert download.model is not None
        return download.model

    async def _call_fetch_model(self, download: _ModelDownload, timeout_s: float | None = None) -> Any:
        method = (await self._get_channel()).unary_stream(
            FETCH_MODEL_METHOD, pb.FetchModelRequest.SerializeToString, pb.ModelChunk.FromString
        )
        request = pb.FetchModelRequest(download_id=download.id, offset=download.offset)
        return method(request, timeout=timeout_s, metadata=self._metadata)

    async def _continue_download(self, download: _ModelDownload) -> None:
        """Receive the rest of the model in one call, or raise the error that ends the call."""
        call = await self._call_fetch_model(download)
        timeout_s = CHUNK_TIMEOUT_S
        try:
            while not download.is_complete:
                if download.model is None:  # The first chunk may take long, because the server copies the model.
                    chunk = await call.read()
                else:
                    started_s = time.monotonic()
                    chunk = await asyncio.wait_for(call.read(), timeout_s)
                    timeout_s = max(timeout_s, CHUNK_TIMEOUT_FACTOR * (time.monotonic() - started_s))
                if chunk is grpc.aio.EOF:
                    raise MalformedMessageError(f"the model ended after {download.offset} values")
                download.add(chunk)
        except grpc.RpcError as error:
            raise from_rpc_error(error, self._target) from None
        except asyncio.TimeoutError:
            raise ConnectError(f"no message from the server for {timeout_s:.0f} s") from None
        finally:
            call.cancel()

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Close the connection. A further call opens a new one."""
        channel, self._channel = self._channel, None
        if channel is not None:
            await channel.close()
