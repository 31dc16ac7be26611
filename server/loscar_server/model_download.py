"""Serves `FetchModel` calls, which stream the global model to a client while training continues."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable
from dataclasses import dataclass

from loscar_core.errors import MalformedMessageError, ModelUnavailableError
from loscar_core.protocol.global_model_replica import GlobalModelReplica
from loscar_core.protocol.term_history import Position
from loscar_core.server import effects as fx
from loscar_core.server.state_machine import ServerStateMachine
from loscar_proto._generated import parameter_server_pb2 as pb
from loscar_proto.convert.fields import CONVERTER, layout_to_pb
from loscar_proto.rpc.outbox import MAX_LARGE_MESSAGE_DURATION_S, MIN_FRAGMENTS_PER_CALL
from loscar_server.admission import AdmissionInterceptor, Context
from loscar_server.nonblocking_model_copy import CopyAllocator, copy_state

MIN_CHUNK_VALUES = 1 << 12
MAX_CHUNK_VALUES = 1 << 18
MAX_DOWNLOAD_ID_BYTES = 16

RETURN_TIMEOUT_S = 30.0
"""How long an exiting server waits for a client that has not confirmed the end of its download."""


@dataclass(slots=True)
class _Download:
    """A download that its client may continue in another call.

    Attributes:
        replica: The copy of the model that all of its calls send.
        sender: The task of the latest call.
        ended_s: Monotonic time at which that call ended; infinity while it lasts.
    """

    replica: GlobalModelReplica
    sender: asyncio.Task[object] | None = None
    ended_s: float = math.inf


class ModelDownloads:
    """Handler of `FetchModel` calls. Concurrent downloads of the same round use one copy of the model.

    The copy of a download with an ID is kept until the client confirms the end, or is away for `stall_timeout_s`.
    """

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
        self._downloads: dict[bytes, _Download] = {}
        # Kept only while a download is in progress, because its result is as large as the model.
        self._copy_task: asyncio.Task[GlobalModelReplica | None] | None = None

    @property
    def is_busy(self) -> bool:
        """Whether a client is downloading the model, or is probably about to continue."""
        cutoff_s = time.monotonic() - RETURN_TIMEOUT_S
        return bool(self._admission.num_fetches) or any(each.ended_s > cutoff_s for each in self._downloads.values())

    def release_abandoned(self) -> None:
        """Free the copies of the downloads whose clients have not returned."""
        cutoff_s = time.monotonic() - self._admission.limits.stall_timeout_s
        self._downloads = {key: each for key, each in self._downloads.items() if each.ended_s > cutoff_s}

    async def fetch_model(self, data: bytes, context: Context) -> None:
        """Stream the global model of one committed round to the caller, or the rest of an interrupted download."""
        request = await self._admission.parse_request(pb.FetchModelRequest, data, context)
        if len(request.download_id) > MAX_DOWNLOAD_ID_BYTES:
            error = MalformedMessageError(f"download_id must have at most {MAX_DOWNLOAD_ID_BYTES} bytes")
            await self._admission.reject(context, error)
        download = self._downloads.get(request.download_id)
        if download is not None:
            if download.sender is not None:
                download.sender.cancel()  # The server may not have noticed that the previous call was cut.
            if request.offset >= download.replica.vector.size + download.replica.buffers.size:
                del self._downloads[request.download_id]
                return
        try:
            async with self._admission.admit_fetch(context):
                if download is None:
                    await self._send_model(await self._begin(request.download_id, context), 0, context)
                else:
                    await self._send_model(download, request.offset, context)
        finally:
            if not self._admission.num_fetches:
                self._copy_task = None

    async def _begin(self, download_id: bytes, context: Context) -> _Download:
        caller = await self._admission.identify_caller(context)
        self._on_effect(fx.LogLine(f"a client ({caller}) fetches the model"))
        replica = await self._get_or_copy_replica()
        if replica is None:
            await self._admission.reject(context, ModelUnavailableError("this server has no model yet"))
        download = _Download(replica)
        if download_id:
            if len(self._downloads) >= self._admission.limits.max_fetches:
                del self._downloads[min(self._downloads, key=lambda key: self._downloads[key].ended_s)]
            self._downloads[download_id] = download
        return download

    async def _send_model(self, download: _Download, offset: int, context: Context) -> None:
        replica, layout = download.replica, self._machine.layout
        if layout is None:
            await self._admission.reject(context, ModelUnavailableError("this server has no model yet"))
        size = replica.vector.size + replica.buffers.size
        sender = download.sender = asyncio.current_task()
        download.ended_s = math.inf
        # Streams take turns under a bandwidth limit, so larger chunks than the workers' would displace the rounds.
        limit = self._admission.bandwidth.bytes_per_s or math.inf
        max_count = int(min(MAX_CHUNK_VALUES, limit * MAX_LARGE_MESSAGE_DURATION_S / 4))
        try:
            start = offset
            while start < size:
                count = max(MIN_CHUNK_VALUES, min(max_count, (start - offset) // MIN_FRAGMENTS_PER_CALL))
                payload = replica.snapshot_values(start, min(size, start + count)).tobytes()
                chunk = pb.ModelChunk(total=size, offset=start, values=payload)
                if start == 0:
                    chunk.layout.CopyFrom(layout_to_pb(layout))
                    chunk.position.CopyFrom(CONVERTER.to_pb(replica.position))
                await self._admission.write_or_reject(context, chunk.SerializeToString())
                start += count
        finally:
            if download.sender is sender:
                download.sender = None
                download.ended_s = time.monotonic()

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
