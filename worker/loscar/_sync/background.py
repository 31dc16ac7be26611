"""Runs a worker's connection to one server on the process's event loop."""

from __future__ import annotations

import asyncio
import concurrent.futures
import logging
import threading
from collections.abc import Callable
from typing import Any

from numpy.typing import NDArray

from loscar._sync.allreduce import AllReduce
from loscar._sync.communicator import Communicator
from loscar._sync.connection import Connection, ConnectionOptions
from loscar._sync.event_loop import get_shared_loop
from loscar._sync.observer import Observer
from loscar._torch.flat_model import FlatModel
from loscar_core.errors import LoscarError
from loscar_core.protocol.allreduce import AllReduceChunk
from loscar_core.protocol.messages import Reason, WorkerReport
from loscar_core.protocol.replica import Floats
from loscar_core.worker.checkpoint import export_worker
from loscar_core.worker.machine import WorkerEngine
from loscar_proto.formats.checkpoint import encode_worker_state

log = logging.getLogger("loscar.worker")

COPY_TIMEOUT_S = 600.0
"""How long to wait for copies of the engine's arrays, which the loop makes between other work on a large model. Only in
a forked process, which has no loop, they never come."""

CLOSE_TIMEOUT_S = 15.0
"""How long closing waits for the connection, whose own waits are all shorter."""


class ConnectionRunner:
    """Runs the connection; its methods are for the training thread.

    Args:
        engine: the protocol's state; belongs to the loop once started.
        flat_model: the model.
        options: where to connect.
        make_report: the worker's figures; called on the loop.
        condition, observer: see `Communicator`.
    """

    def __init__(
        self,
        engine: WorkerEngine,
        flat_model: FlatModel,
        options: ConnectionOptions,
        make_report: Callable[[], WorkerReport],
        condition: threading.Condition,
        observer: Observer | None,
    ) -> None:
        self.connection = Connection(engine, options, make_report)
        self._loop = get_shared_loop()
        self.communicator = Communicator(
            engine,
            flat_model,
            self.connection.send,
            self._post,
            self._later,
            observer=observer,
            condition=condition,
        )
        self._running: concurrent.futures.Future[None] | None = None
        self._all_reduce_calls = 0

    def start(self) -> None:
        self._running = asyncio.run_coroutine_threadsafe(self._run(), self._loop)

    async def _run(self) -> None:
        try:
            await self.connection.run(self.communicator.deliver)
        except BaseException as error:
            if not isinstance(error, LoscarError):
                log.debug("the background task failed", exc_info=error)
            self.communicator.fail(error)
            if not isinstance(error, Exception):
                raise

    def _post(self, what: Callable[[], None]) -> None:
        """Call something on the loop; the next `step()` raises its errors."""
        self._loop.call_soon_threadsafe(self._guarded, what)

    def _later(self, seconds: float, what: Callable[[], None]) -> None:
        """The same after some time; called on the loop."""
        self._loop.call_later(seconds, self._guarded, what)

    def _guarded(self, what: Callable[[], None]) -> None:
        try:
            what()
        except Exception as error:
            self.communicator.fail(error)
            self.connection.leave(Reason.FAILED, str(error))

    def send_heartbeat(self) -> None:
        """Send the worker's figures at once."""
        self._post(self.connection.send_heartbeat)

    def export_state(self, version: int) -> dict[str, NDArray[Any]] | None:
        """The engine's state as arrays; None if the mailbox is newer than this version."""

        async def on_loop() -> dict[str, NDArray[Any]] | None:
            self.communicator.poll_host_copies()  # what they contribute belongs to the state
            return (
                encode_worker_state(export_worker(self.communicator.engine))
                if self.communicator.mailbox.version == version
                else None
            )

        return asyncio.run_coroutine_threadsafe(on_loop(), self._loop).result(COPY_TIMEOUT_S)

    def copy_global_model(self) -> tuple[Floats, Floats]:
        """Copies of the anchor's parameters and statistics, both float32."""

        async def on_loop() -> tuple[Floats, Floats]:
            anchor = self.communicator.engine.anchor
            return anchor.vector.copy(), anchor.buffers.copy()

        return asyncio.run_coroutine_threadsafe(on_loop(), self._loop).result(COPY_TIMEOUT_S)

    def all_reduce(
        self, label: str, values: NDArray[Any], timeout_s: float, at_least: int
    ) -> concurrent.futures.Future[NDArray[Any]]:
        """Start an all-reduce of a flat array and return the future mean. Raises MalformedMessageError for bad arguments."""
        self._all_reduce_calls += 1
        request = AllReduceChunk(self._all_reduce_calls, label, values.size, values.dtype.name, timeout_s, at_least)
        request.validate()
        call = AllReduce(request, values)
        self._post(lambda: self.connection.start_all_reduce(call))
        return call.future

    # --- the end --------------------------------------------------------------------------------------------

    @property
    def ended(self) -> bool:
        """Whether the connection has ended, for whatever reason."""
        return self._running is not None and self._running.done()

    def close(self, reason: Reason, detail: str) -> None:
        """Leave, and wait until the connection is closed."""
        if self._running is None:
            return
        self._loop.call_soon_threadsafe(self.connection.leave, reason, detail)
        try:
            self._running.result(CLOSE_TIMEOUT_S)
        except TimeoutError:
            log.warning("the connection did not close within %g s", CLOSE_TIMEOUT_S)
            self._running.cancel()
