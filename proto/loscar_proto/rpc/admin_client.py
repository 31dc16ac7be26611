"""A client for the server's administrative calls: `Status`, `Stop` and `FetchModel`."""

from __future__ import annotations

from dataclasses import dataclass

import grpc
import numpy as np

from loscar_core.errors import MalformedMessageError
from loscar_core.protocol.global_model_replica import Floats
from loscar_core.protocol.model_layout import Layout
from loscar_core.protocol.term_history import Position
from loscar_core.server.status import RunStatus
from loscar_proto._generated import parameter_server_pb2 as pb
from loscar_proto.convert.fields import layout_from_pb
from loscar_proto.convert.status_json import from_json
from loscar_proto.rpc.auth import ClientSecurity
from loscar_proto.rpc.channel import FETCH_MODEL_METHOD, STATUS_METHOD, STOP_METHOD, connect
from loscar_proto.rpc.errors import from_rpc_error

CALL_TIMEOUT_S = 10.0


@dataclass(frozen=True, slots=True)
class FetchedModel:
    """The global model as of one committed round, with its parameters and buffers as flat float32 vectors."""

    layout: Layout
    position: Position
    vector: Floats
    buffers: Floats


class AdminClient:
    """Makes administrative calls to one server, connecting on first use.

    Every call raises `ConnectError` if the server is unreachable, and otherwise any error that the server reports.

    Args:
        target: HOST:PORT or a `JoinUrl`.
        security: Token and TLS settings.
    """

    def __init__(self, target: str, security: ClientSecurity) -> None:
        self._target = target
        self._security = security
        self._channel: grpc.aio.Channel | None = None
        self._metadata: list[tuple[str, str]] = []

    async def _get_channel(self) -> grpc.aio.Channel:
        if self._channel is None:
            self._channel, self._metadata = await connect(self._target, self._security)
        return self._channel

    async def status(self) -> RunStatus:
        call = (await self._get_channel()).unary_unary(
            STATUS_METHOD, pb.StatusRequest.SerializeToString, pb.StatusReply.FromString
        )
        try:
            reply: pb.StatusReply = await call(pb.StatusRequest(), timeout=CALL_TIMEOUT_S, metadata=self._metadata)
        except grpc.RpcError as error:
            raise from_rpc_error(error, self._target) from None
        return from_json(reply.json)

    async def stop(self, reason: str) -> None:
        """Ask the server to finish the run after the open round."""
        call = (await self._get_channel()).unary_unary(
            STOP_METHOD, pb.StopRequest.SerializeToString, pb.StopReply.FromString
        )
        try:
            await call(pb.StopRequest(reason=reason), timeout=CALL_TIMEOUT_S, metadata=self._metadata)
        except grpc.RpcError as error:
            raise from_rpc_error(error, self._target) from None

    async def fetch_model(self) -> FetchedModel:
        """Download the global model. Raises `MalformedMessageError` if the stream is incomplete."""
        call = (await self._get_channel()).unary_stream(
            FETCH_MODEL_METHOD, pb.FetchModelRequest.SerializeToString, pb.ModelChunk.FromString
        )
        layout: Layout | None = None
        position = Position()
        values = np.empty(0, np.float32)
        filled = 0
        try:
            async for chunk in call(pb.FetchModelRequest(), metadata=self._metadata):
                if layout is None:
                    layout = layout_from_pb(chunk.layout)
                    position = Position(chunk.position.term, chunk.position.round)
                    if chunk.total != layout.num_parameters + layout.buffer_size:
                        raise MalformedMessageError(
                            f"the model has {chunk.total} values, which does not match its layout"
                        )
                    values = np.empty(chunk.total, np.float32)
                chunk_values = np.frombuffer(chunk.values, "<f4")
                if chunk.offset != filled or chunk_values.size > values.size - filled:
                    raise MalformedMessageError(f"got a model chunk at offset {chunk.offset}, expected {filled}")
                values[filled : filled + chunk_values.size] = chunk_values
                filled += chunk_values.size
        except grpc.RpcError as error:
            raise from_rpc_error(error, self._target) from None
        if layout is None or filled != values.size:
            raise MalformedMessageError(f"the model ended after {filled} of {values.size} values")
        return FetchedModel(layout, position, values[: layout.num_parameters], values[layout.num_parameters :])

    async def close(self) -> None:
        if self._channel is not None:
            await self._channel.close()
