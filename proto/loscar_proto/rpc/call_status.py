"""Preserves the status with which a `grpc.aio` stream ends.

If a stream ends during a `write()`, gRPC reports INTERNAL for the whole call, also to the reader. A rejection by the
server then looks like a broken connection (see findings/grpc-failed-write-replaces-the-status.sh). If the real status
arrived first, only the call's done callback has seen it. Otherwise it replaces INTERNAL a moment later.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Coroutine
from typing import Any, TypeVar

import grpc

T = TypeVar("T")

FAILED_WRITE_DETAILS = "Internal error from Core"
STATUS_TIMEOUT_S = 0.5
STATUS_POLL_INTERVAL_S = 0.002
"""How long and how often to look for the real status if the write failed first. No event announces its arrival."""


class CallStatus:
    """Records the first status of a streaming call. Create it before the first write.

    It does not keep the call, because a closed channel reconnects for as long as one of its calls is referenced.
    """

    def __init__(self, call: Any) -> None:
        self._first: grpc.aio.AioRpcError | None = None
        call.add_done_callback(self._on_done)

    def _on_done(self, call: Any) -> None:
        self._first = _current_status(call)

    async def restore(self, call: Any, error: grpc.aio.AioRpcError) -> grpc.aio.AioRpcError:
        """Return the real status of `call` if a failed write has replaced it in `error`, and otherwise `error`."""
        if error.details() != FAILED_WRITE_DETAILS:
            return error
        status = self._first or error
        deadline_s = time.monotonic() + STATUS_TIMEOUT_S
        while status.details() == FAILED_WRITE_DETAILS and time.monotonic() < deadline_s:
            await asyncio.sleep(STATUS_POLL_INTERVAL_S)
            status = _current_status(call)
        return status


def _current_status(call: Any) -> grpc.aio.AioRpcError:
    """Return the status of a call that is done, as an error."""
    code, details, trailers = map(_result_now, (call.code(), call.details(), call.trailing_metadata()))
    return grpc.aio.AioRpcError(code, grpc.aio.Metadata(), trailers, details)


def _result_now(coroutine: Coroutine[Any, Any, T]) -> T:
    """Return the result of a coroutine that does not wait. A task would run only after the status was replaced."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        result: T = stop.value
        return result
    raise AssertionError("a call that is done has no status")
