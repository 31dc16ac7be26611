"""The objects that the I/O thread and the training thread exchange, and the locked mailbox between them."""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

import torch
from torch import Tensor

from loscar._torch.device_decoding import add_encoded
from loscar._torch.host_copy import HostCopy, round_to_dtype
from loscar._torch.indexing import PreparedSelection
from loscar.devices import copy_to_device
from loscar_core.compression.encoded_vector import EncodedVector
from loscar_core.errors import LoscarError, SessionFailedError
from loscar_core.protocol.round_plan import RoundPlan
from loscar_core.system.critical_section import critical_section
from loscar_core.worker.effects import ModelUpdate, RoundOpened, RunEnded


@dataclass(frozen=True, slots=True)
class PendingRound:
    """An open round that waits for the training thread to copy the parameters that it averages."""

    announcement: RoundOpened
    selection: PreparedSelection


@dataclass(frozen=True, slots=True)
class LocalValues:
    """The model values that the worker sends for one round. A GPU may still be copying them to the host.

    Attributes:
        announcement: The notification that opened the round.
        values: The model's values at the round's coordinates, or None to contribute no progress.
        buffers: The model's buffers, or None to contribute those of the global model.
        local_steps: Optimizer steps since the previous merge.
        overlap_steps: Steps between copying the previous round's values and merging its result.
        total_steps: Total number of optimizer steps taken.
        samples_per_step: Samples or tokens in a recent step; 0 if unknown.
    """

    announcement: RoundOpened
    values: HostCopy | None
    buffers: HostCopy | None
    local_steps: int
    overlap_steps: int
    total_steps: int
    samples_per_step: int = 0


@dataclass(frozen=True, slots=True)
class StagedValues:
    """Model values that were copied between two steps for rounds that may not be open yet.

    Attributes:
        values: The copies, keyed by the earliest round with the same coordinates. An entry is None once it was sent.
            The training thread may remove all entries before it makes new copies.
        buffers: The model's buffers, float32.
        num_merged: Number of updates that the model had merged when copying began.
        steps: Total number of optimizer steps taken.
        overlap_steps: Steps between copying the previous round's values and merging its result.
        elapsed_s: Run time at which copying finished.
        num_step_boundaries: Number of gaps between steps over which the copying was spread.
        samples_per_step: Samples or tokens in a recent step; 0 if unknown.
    """

    values: dict[RoundPlan, HostCopy | None]
    buffers: HostCopy
    num_merged: int
    steps: int
    overlap_steps: int
    elapsed_s: float
    num_step_boundaries: int = 1
    samples_per_step: int = 0


@dataclass(frozen=True, slots=True)
class PreparedUpdate:
    """An update that the training thread can apply to the model as `weights = keep * weights + values`.

    It holds no other large arrays, because many updates can pile up during one long step.

    Attributes:
        update: The protocol's description of the update, usually with its arrays removed.
        ready_s: Time at which the update was prepared, on the session's clock.
        selection: The coordinates that the update changes.
        values: One float32 host tensor for each segment of the selection.
        keep: Factor for the model's current values.
        distance: Distance between the model and the average after the merge, if the method reports it.
        old_replica: For a catch-up on missed rounds, the previous values of the global model. `values` then holds the
            new values, and the model moves by the difference.
        dtypes: For a catch-up, the model's dtype for each tensor in `values`.
        encoded_terms: Pairs of a sign (1 or -1) and a vector in its wire dtype. If there are any, the update adds these
            terms to the model in order, and `values` is empty.
        staged_values: The advance copy of the parameters that this worker sent for the round, if any.
    """

    update: ModelUpdate
    ready_s: float
    selection: PreparedSelection
    values: Sequence[Tensor] = ()
    keep: float = 1.0
    distance: float | None = None
    old_replica: Sequence[Tensor] = ()
    dtypes: Sequence[torch.dtype] = ()
    encoded_terms: Sequence[tuple[float, EncodedVector]] = ()
    staged_values: StagedValues | None = None

    def replica_and_delta(self, segment_number: int, chunk: slice) -> tuple[Tensor, Tensor]:
        """For a catch-up on missed rounds, return the global model's old values and their change, in float32.

        The result covers the slice `chunk` of the update's tensor number `segment_number`. The old and the new
        values are first rounded to the model's dtype.
        """
        dtype = self.dtypes[segment_number]
        old = round_to_dtype(self.old_replica[segment_number][chunk], dtype)
        new = round_to_dtype(self.values[segment_number][chunk], dtype)
        return old, new - old

    def apply_to(self, local_values: Tensor, segment_number: int, chunk: slice) -> Tensor:
        """Return the float32 `local_values` with this update applied, possibly in place.

        They are the slice `chunk` of the selection's segment number `segment_number`.
        """
        if self.encoded_terms:
            positions = self.selection.segments[segment_number].positions
            start = chunk.start + (positions.start if isinstance(positions, slice) else 0)
            for sign, vector in self.encoded_terms:
                add_encoded(local_values, vector, start, sign)
            return local_values
        if self.old_replica:
            _, values = self.replica_and_delta(segment_number, chunk)
        else:
            values = self.values[segment_number][chunk]
        values = copy_to_device(values, local_values.device)
        if self.keep == 0:
            return values
        return (local_values if self.keep == 1 else local_values.mul_(self.keep)).add_(values)

    def iter_values(self) -> Iterator[Tensor]:
        """Yield the tensors of `values`, or compute them one by one from `encoded_terms`."""
        if not self.encoded_terms:
            yield from self.values
            return
        for number, segment in enumerate(self.selection.segments):
            size = segment.size
            yield self.apply_to(torch.zeros(size, dtype=torch.float32, device="cpu"), number, slice(0, size))


@critical_section
class Mailbox:
    """The work that the I/O thread has queued for the training thread.

    Args:
        condition: Guards the attributes. The mailboxes of a session share one, so that it can wait for any of them.

    Attributes:
        updates: Updates to merge into the model, oldest first.
        num_delivered: Total number of updates that were ever queued.
        pending_round: The round that waits for a copy of the model's parameters, if any.
        initialized: Whether the model has received the initial values of the run.
        run_end: The end of the run, which takes effect once `updates` is empty.
        rejected_round: Number of a round that closed before the worker's parameters could be sent.
        failure: The error that stopped the I/O side.
        version: Counter that increases whenever the I/O thread changes the mailbox.
    """

    def __init__(self, condition: threading.Condition | None = None) -> None:
        self.condition = condition or threading.Condition()
        self.updates: deque[PreparedUpdate] = deque()
        self.num_delivered = 0
        self.pending_round: PendingRound | None = None
        self.initialized = False
        self.run_end: RunEnded | None = None
        self.rejected_round: int | None = None
        self.failure: BaseException | None = None
        self.version = 0

    @contextmanager
    def modify(self) -> Iterator[None]:
        """Hold the lock while the I/O thread changes the queued work, and then wake the training thread."""
        with self.condition:
            yield
            self.version += 1
            self.condition.notify_all()

    def fail(self, error: BaseException) -> None:
        """Report an error of the I/O side to the training thread. Only the first error is kept."""
        with self.modify():
            self.failure = self.failure or error

    @property
    def num_merged(self) -> int:
        """Number of updates that the training thread has removed from the queue."""
        with self.condition:
            return self.num_delivered - len(self.updates)

    def raise_if_failed(self) -> None:
        """Raise the error that stopped the I/O side, wrapped in SessionFailedError unless it is a LoscarError."""
        if self.failure is None:
            return
        if isinstance(self.failure, LoscarError):
            raise self.failure
        raise SessionFailedError(f"the background task died: {self.failure!r}") from self.failure


MailboxVersions = Sequence[tuple[Mailbox, int]]
"""Mailboxes that share one condition, each with the version that the training thread last saw."""


@critical_section
def wait_for_change(versions: MailboxVersions, timeout_s: float) -> float:
    """Block until the I/O thread changes one of the mailboxes, at most `timeout_s`, and return the seconds waited."""
    started = time.perf_counter()
    condition = versions[0][0].condition
    with condition:
        condition.wait_for(lambda: any(mailbox.version != version for mailbox, version in versions), timeout_s)
    return time.perf_counter() - started
