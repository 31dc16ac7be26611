"""Serves `FetchModel` calls, which stream the global model to a client while training continues."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable

from loscar_core.errors import ModelUnavailableError
from loscar_core.protocol.global_model_replica import GlobalModelReplica
from loscar_core.protocol.position import Position
from loscar_core.server import effects as fx
from loscar_core.server.state_machine import ServerStateMachine
from loscar_proto._generated import parameter_server_pb2 as pb
from loscar_proto.convert.fields import CONVERTER, layout_to_pb
from loscar_proto.rpc.outbox import MAX_LARGE_MESSAGE_DURATION_S
from loscar_server.admission import AdmissionInterceptor, Context
from loscar_server.nonblocking_model_copy import CopyAllocator, copy_state

MIN_CHUNK_VALUES = 1 << 12
MAX_CHUNK_VALUES = 1 << 15
"""A chunk takes ten seconds at 100 kbit/s, which is well within the client's timeout."""


class ModelDownloads:
    """Handler of `FetchModel` calls. Concurrent downloads of the same round use one copy of the model."""

    def __init__(
        self,
        machine: ServerStateMachine,
        admission: AdmissionInterceptor,
        on_effect: Callable[[fx.ServerEffect], None],
        allocate_copy: CopyAllocator | None,
    ) -> None:
        self._machine = machine
        self._admission = admission
        self._on_effect = on_effect
        self._allocate_copy = allocate_copy
        # Kept only while a download is in progress, because its result is as large as the model.
        self._copy_task: asyncio.Task[GlobalModelReplica | None] | None = None

    async def fetch_model(self, data: bytes, context: Context) -> None:
        """Stream the global model of one committed round to the caller."""
        await self._admission.parse_request(pb.FetchModelRequest, data, context)
        try:
            async with self._admission.admit_fetch(context):
                caller = await self._admission.identify_caller(context)
                self._on_effect(fx.LogLine(f"a client ({caller}) fetches the model"))
                await self._send_model(context)
        finally:
            if not self._admission.num_fetches:
                self._copy_task = None

    async def _send_model(self, context: Context) -> None:
        replica = await self._get_or_copy_replica()
        layout = self._machine.layout
        if replica is None or layout is None:
            await self._admission.reject(context, ModelUnavailableError("this server has no model yet"))

        # Streams take turns under a bandwidth limit, so larger chunks than the workers' would displace the rounds.
        limit = self._admission.bandwidth.bytes_per_s or math.inf
        count = max(MIN_CHUNK_VALUES, int(min(MAX_CHUNK_VALUES, limit * MAX_LARGE_MESSAGE_DURATION_S / 4)))

        size = replica.vector.size + replica.buffers.size
        for start in range(0, size, count):
            payload = replica.snapshot_values(start, min(size, start + count)).tobytes()
            chunk = pb.ModelChunk(total=size, offset=start, values=payload)
            if start == 0:
                chunk.layout.CopyFrom(layout_to_pb(layout))
                chunk.position.CopyFrom(CONVERTER.to_pb(replica.position))
            await self._admission.write_or_reject(context, chunk.SerializeToString())

    async def _get_or_copy_replica(self) -> GlobalModelReplica | None:
        """Return a copy of the global model, reusing a copy that is in progress or still up to date."""
        task = self._copy_task
        if task is None or (task.done() and _position(task.result()) != _position(self._machine.replica)):
            task = self._copy_task = asyncio.create_task(self._copy_replica(), name="copy model")
        return await asyncio.shield(task)

    async def _copy_replica(self) -> GlobalModelReplica | None:
        state = await copy_state(self._machine, self._allocate_copy)
        return None if state is None else state.replica


def _position(replica: GlobalModelReplica | None) -> Position | None:
    return None if replica is None else replica.position
