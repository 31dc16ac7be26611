"""The worker's side of `Session.all_reduce`. The I/O thread owns a call; the training thread waits for its future."""

from __future__ import annotations

import time
from concurrent.futures import Future
from dataclasses import replace
from typing import Any

import grpc
import numpy as np
from numpy.typing import NDArray

from loscar_core.errors import ConnectError, MalformedMessageError, RejectedError
from loscar_core.protocol.allreduce import AllReduceChunk, AllReduceResult
from loscar_proto.rpc.errors import from_status

MAX_LATE_ATTEMPTS = 3
"""Number of streams on which a call is sent after its timeout, if streams are cut again and again."""

MIN_TIMEOUT_S = 1e-6


class AllReduce:
    """One `Session.all_reduce` call, which uploads a tensor in chunks and receives its mean over the workers.

    Args:
        request: The fields that all chunks of the call share.
        values: The flat tensor, with the size and dtype of `request`.

    Attributes:
        future: The mean, or the error that the server replied with.
        num_others_if_late: Number of workers in the mean if this worker called too late to be included, or else 0.
    """

    def __init__(self, request: AllReduceChunk, values: NDArray[Any]) -> None:
        self.future: Future[NDArray[Any]] = Future()
        self.num_others_if_late = 0
        self._request = request
        self._timeout_s = request.timeout_s
        self._deadline_s = time.monotonic() + request.timeout_s
        self._num_late_attempts = 0
        self._values = values
        self._sent = 0
        self._mean = bytearray()

    def restart(self, *, was_cut: bool) -> None:
        """Start again from the first chunk, because the server drops a call when its stream ends.

        Args:
            was_cut: Whether the stream before this one was cut too. The timeout then does not begin again, since no
                stream may last long enough for it.
        """
        if was_cut and self._sent:
            remaining_s = self._deadline_s - time.monotonic()
            self._request = replace(self._request, timeout_s=max(MIN_TIMEOUT_S, remaining_s))
            self._num_late_attempts += remaining_s <= 0
        if self._num_late_attempts > MAX_LATE_ATTEMPTS:
            error = ConnectError(f"all-reduce {self._request.label!r}: every stream was cut before the result arrived")
            self.future.set_exception(error.with_hint("send smaller tensors, or remove the proxy's limit on requests"))
        self._sent = 0
        self._mean = bytearray()

    def next_chunk(self, max_bytes: int) -> AllReduceChunk | None:
        """Take the next chunk to upload, or return None if the entire tensor was sent."""
        chunk = self._values[self._sent : self._sent + max(1, max_bytes // self._values.itemsize)]
        if chunk.size == 0:
            return None
        offset = self._sent * chunk.itemsize
        self._sent += chunk.size
        return replace(self._request, offset=offset, values=chunk.tobytes())

    def on_result(self, result: AllReduceResult) -> None:
        """Store a chunk of the reply, and complete the future after the last one."""
        request = self._request
        name = f"all-reduce {request.label!r}"
        if result.call_id != request.call_id:  # The reply belongs to a call that was interrupted.
            return
        if result.error:
            self.future.set_exception(from_status(grpc.StatusCode.INVALID_ARGUMENT, result.error))
        elif result.offset != len(self._mean) or result.offset + len(result.values) > request.total_bytes:
            self.future.set_exception(MalformedMessageError(f"{name}: the result does not have {request.size} values"))
        elif result.num_workers < request.at_least:
            count = f"{result.num_workers} of at least {request.at_least} workers"
            self.future.set_exception(RejectedError(f"{name}: only {count} called within {self._timeout_s:g} s"))
        else:
            self._mean += result.values
            if len(self._mean) == request.total_bytes:
                if not result.included:
                    self.num_others_if_late = result.num_workers
                self.future.set_result(np.frombuffer(self._mean, request.dtype))
