"""Runs the protocol engine and the connection for one server on the process's I/O thread."""

from __future__ import annotations

import asyncio
import concurrent.futures
import logging
import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, TypeVar

from numpy.typing import NDArray

from loscar._sync.allreduce import AllReduce
from loscar._sync.communicator import Communicator
from loscar._sync.connection import Connection, ConnectionOptions
from loscar._sync.event_loop import get_shared_loop
from loscar._sync.status import WorkerStatus
from loscar._sync.update_observer import SyncObserver
from loscar._torch.flat_model import FlatModel
from loscar_core.array_pool import ArrayPool
from loscar_core.errors import LoscarError
from loscar_core.protocol.allreduce import AllReduceChunk
from loscar_core.protocol.global_model_replica import Floats
from loscar_core.protocol.messages import LeaveReason, WorkerReport
from loscar_core.protocol.model_layout import Shard, require_same_layout
from loscar_core.worker.anchor import UnreadParameters
from loscar_core.worker.checkpoint import export_worker, import_worker
from loscar_core.worker.state_machine import WorkerStateMachine
from loscar_proto.formats.checkpoint import decode_worker_state, encode_worker_state
from loscar_proto.system.memory import allocate_in_temp_file_or_warn

T = TypeVar("T")

log = logging.getLogger("loscar.worker")

COPY_TIMEOUT_S = 600.0
"""How long the training thread waits for a copy of the engine's arrays. With a large model the I/O thread can be busy
for a long time. Only in a forked process, which has no I/O thread, does the copy never arrive."""

CLOSE_TIMEOUT_S = 15.0
"""How long `close` waits for the connection to end. This is longer than any of the connection's own timeouts."""


@dataclass(frozen=True, slots=True)
class JoinRequest:
    """Who a worker is and which run it wants to join.

    Attributes:
        name: Name of the worker.
        secret: 16 random bytes with which the worker proves its identity when it reconnects.
        incarnation: Identifier of this worker process, derived from the secret.
        slot: The requested index of the worker in the run, or None for any.
        run_id: Identifier of the only run to join, or empty for any run.
        seen_end_marker: Identifies a run that this worker has seen finish and must not join again, or is empty.
    """

    name: str
    secret: bytes
    incarnation: bytes
    slot: int | None = None
    run_id: bytes = b""
    seen_end_marker: bytes = b""


class ConnectionRunner:
    """Creates the protocol state machine and the connection for one server, and runs them on the I/O thread.

    The training thread calls the public methods, which pass the work to the I/O thread.

    Args:
        request: The worker's identity.
        shard: Identifies the server among the servers of the run.
        flat_model: The part of the model that this server aggregates.
        options: Addresses, credentials and timeouts.
        make_report: Builds the report for a heartbeat. Called on the I/O thread.
        condition: The lock of the queue from the I/O thread to the training thread.
        observer: Receives every contribution before it is sent.
        withhold_ready: Whether the server must not wait for this worker until `Communicator.send_ready_message`.
    """

    def __init__(
        self,
        request: JoinRequest,
        shard: Shard,
        flat_model: FlatModel,
        options: ConnectionOptions,
        make_report: Callable[[WorkerStatus], WorkerReport],
        condition: threading.Condition,
        observer: SyncObserver | None,
        *,
        withhold_ready: bool,
    ) -> None:
        self._engine = WorkerStateMachine(
            request.name,
            request.incarnation,
            flat_model.layout,
            UnreadParameters(flat_model.checksum_parameters(), flat_model.read_parameters),
            flat_model.read_buffers(),
            run_id=request.run_id,
            slot=request.slot,
            shard=shard,
            secret=request.secret,
            finished_run_marker=request.seen_end_marker,
            array_pool=ArrayPool(allocate_in_temp_file_or_warn),
        )
        if withhold_ready:
            self._engine.delay_ready_message()
        self._loop = get_shared_loop()
        self.connection: Connection = Connection(
            self._engine, options, lambda: make_report(self.communicator.publish_status())
        )
        self.communicator: Communicator = Communicator(
            self._engine,
            flat_model,
            self.connection.send,
            self._call_soon,
            self._call_later,
            observer=observer,
            condition=condition,
        )
        self._task: concurrent.futures.Future[None] | None = None
        self._num_all_reduces = 0

    # --- Before the I/O thread takes over -------------------------------------------------------------------

    def import_state(
        self, arrays: Mapping[str, NDArray[Any]], frozen_fingerprints: Sequence[Sequence[Any]], steps: int
    ) -> Floats:
        """Restore the protocol state, including the worker's copy of the global model. Call this before `start`.

        Args:
            arrays: A result of `export_state`.
            frozen_fingerprints: Fingerprints of the model's frozen tensors at the time of saving.
            steps: The worker's step count at the time of saving.

        Returns:
            The buffers of the saved global model, float32.
        """
        engine = self._engine
        saved = decode_worker_state(arrays, engine.sizes)
        run_layout = saved.state.layout
        # Training may have changed frozen tensors since the run began, so compare them with their saved fingerprints.
        frozen = tuple(
            replace(spec, fingerprint=tuple(fingerprint))
            for spec, fingerprint in zip(run_layout.frozen, frozen_fingerprints, strict=True)
        )
        require_same_layout(replace(run_layout, frozen=frozen), engine.layout)
        engine.set_layout(run_layout)
        import_worker(engine, saved)
        engine.start_counting_steps(steps)
        self.communicator.publish_status()
        return engine.anchor.buffers

    def start(self, same_member_as: WorkerStatus | None = None) -> None:
        """Start connecting. From now on, only the I/O thread may use the protocol state machine.

        Args:
            same_member_as: The worker's status at another shard's server. If given, join only the same run, and ask
                for the same worker index.
        """
        if same_member_as is not None:
            engine = self._engine
            engine.restrict_to_run(same_member_as.run_id, same_member_as.slot)
        self._task = asyncio.run_coroutine_threadsafe(self._run(), self._loop)

    # --- Afterward ------------------------------------------------------------------------------------------

    def send_heartbeat(self) -> None:
        """Send a heartbeat now instead of at the next interval."""
        self._call_soon(self.connection.send_heartbeat)

    def export_state(self, mailbox_version: int) -> dict[str, NDArray[Any]] | None:
        """Return the protocol state as named arrays for a checkpoint.

        Returns None if new work was queued for the training thread since the queue's change counter was
        `mailbox_version`, because the state would then not match the model.
        """

        def export() -> dict[str, NDArray[Any]] | None:
            self.communicator.poll_host_copies()  # Snapshots that were already taken belong to the state.
            if self.communicator.mailbox.version != mailbox_version:
                return None
            return encode_worker_state(export_worker(self._engine))

        return self._call_and_wait(export)

    def copy_global_model(self) -> tuple[Floats, Floats]:
        """Return copies of the global model's parameters and buffers, as flat float32 arrays."""
        return self._call_and_wait(lambda: (self._engine.anchor.vector.copy(), self._engine.anchor.buffers.copy()))

    def all_reduce(
        self, label: str, values: NDArray[Any], timeout_s: float, at_least: int
    ) -> concurrent.futures.Future[NDArray[Any]]:
        """Start an all-reduce of a flat array and return a future for the mean.

        Raises:
            MalformedMessageError: If an argument is out of range.
        """
        self._num_all_reduces += 1
        request = AllReduceChunk(self._num_all_reduces, label, values.size, values.dtype.name, timeout_s, at_least)
        request.validate()
        call = AllReduce(request, values)
        self._call_soon(lambda: self.connection.start_all_reduce(call))
        return call.future

    @property
    def ended(self) -> bool:
        """Whether the connection has ended permanently, normally or with an error."""
        return self._task is not None and self._task.done()

    def close(self, reason: LeaveReason, detail: str) -> None:
        """Leave the run, and wait until the connection has closed."""
        if self._task is None:
            return
        self._loop.call_soon_threadsafe(self.connection.leave, reason, detail)
        try:
            self._task.result(CLOSE_TIMEOUT_S)
        except concurrent.futures.TimeoutError:
            log.warning("the connection did not close within %g s", CLOSE_TIMEOUT_S)
            self._task.cancel()

    async def _run(self) -> None:
        try:
            await self.connection.run(self.communicator.deliver_to_training_thread)
        except BaseException as error:
            if not isinstance(error, LoscarError):
                log.debug("the background task failed", exc_info=error)
            self.communicator.fail(error)
            if not isinstance(error, Exception):
                raise

    def _call_and_wait(self, function: Callable[[], T]) -> T:
        """Call a function on the I/O thread and return its result."""

        async def call() -> T:
            return function()

        return asyncio.run_coroutine_threadsafe(call(), self._loop).result(COPY_TIMEOUT_S)

    def _call_soon(self, callback: Callable[[], None]) -> None:
        self._loop.call_soon_threadsafe(self._run_callback, callback)

    def _call_later(self, delay_s: float, callback: Callable[[], None]) -> None:
        self._loop.call_later(delay_s, self._run_callback, callback)

    def _run_callback(self, callback: Callable[[], None]) -> None:
        """Call `callback`. If it fails, leave the run and let the next `Session.step` raise the error."""
        try:
            callback()
        except Exception as error:
            self.communicator.fail(error)
            self.connection.leave(LeaveReason.FAILED, str(error))
