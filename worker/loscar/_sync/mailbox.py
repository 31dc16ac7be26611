"""What the event loop and the training thread hand each other, and the queue with a lock between them."""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

import torch
from torch import Tensor

from loscar._torch.host_copy import HostCopy, round_to_dtype
from loscar._torch.indexing import PreparedSelection, copy_to_device
from loscar_core.errors import LoscarError, SessionFailedError
from loscar_core.protocol.messages import Contribution
from loscar_core.protocol.round_plan import RoundPlan
from loscar_core.worker.effects import ModelUpdate, RoundOpened, RunEnded
from loscar_core.worker.machine import WorkerEngine


@dataclass(frozen=True, slots=True)
class StagedSnapshot:
    """What was copied at one boundary, or at several in a row.

    Attributes:
        values: the model's values, by the `turn` that they are for; None once they are used or have become old.
        buffers: the model's, float32.
        num_merged: number of updates that the model had merged, of all that were ever delivered.
        steps: optimizer steps taken.
        overlap_steps: steps between the last merged contribution's copy and its merge.
        elapsed_s: run time.
        num_step_boundaries: how many it took to copy all that.
    """

    values: dict[RoundPlan, HostCopy | None]
    buffers: HostCopy
    num_merged: int
    steps: int
    overlap_steps: int
    elapsed_s: float
    num_step_boundaries: int = 1


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A contribution that is due; fields as for `WorkerEngine.make_contribution`. A GPU may still be copying the values.

    Attributes:
        buffers: None takes the anchor's.
    """

    announcement: RoundOpened
    values: HostCopy | None
    buffers: HostCopy | None
    local_steps: int
    overlap_steps: int
    total_steps: int

    @property
    def host_copies(self) -> list[HostCopy]:
        """What has to arrive first."""
        return [copy for copy in (self.values, self.buffers) if copy is not None]

    def make_contributions(self, engine: WorkerEngine) -> Sequence[Contribution] | None:
        """Returns the same as `WorkerEngine.make_contribution`."""
        values = None if self.values is None else self.values.raw_values()
        statistics = engine.anchor.buffers if self.buffers is None else self.buffers.values()
        return engine.make_contribution(
            self.announcement, values, statistics, self.local_steps, self.overlap_steps, self.total_steps
        )


@dataclass(frozen=True, slots=True)
class PendingRound:
    """A round that waits for a snapshot, with its prepared selection."""

    announcement: RoundOpened
    selection: PreparedSelection


@dataclass(frozen=True, slots=True)
class PreparedUpdate:
    """An update with its values in the host's memory, one tensor per piece of the selection: float32, or bfloat16
    for an average of a model whose `MemoryPolicy` has `stages_in_bfloat16`.

    The model takes it as z ← keep · z + values. Nothing else of it is kept, since many averages may wait during a long
    step.

    Attributes:
        update: the update; without its arrays, unless it ends a long absence.
        ready_s: when it was ready, on the session's clock.
        selection: its coordinates.
        values, keep: see above.
        distance: see `Merge`.
        old_anchor: for `CatchUpUpdate`, the anchor's old values; `values` are its new ones then, see `moved`.
        dtypes: for `CatchUpUpdate`, in which the model has each piece.
        staged_snapshot: the copies that this worker's contribution was made from, if it was not a snapshot for the round.
    """

    update: ModelUpdate
    ready_s: float
    selection: PreparedSelection
    values: Sequence[Tensor] = ()
    keep: float = 1.0
    distance: float | None = None
    old_anchor: Sequence[Tensor] = ()
    dtypes: Sequence[torch.dtype] = ()
    staged_snapshot: StagedSnapshot | None = None

    def anchor_and_delta(self, indexer_number: int, chunk: slice) -> tuple[Tensor, Tensor]:
        """For `CatchUpUpdate`: some of the anchor's old values and their change, as the model would hold them; float32."""
        old, new = (
            round_to_dtype(each[indexer_number][chunk], self.dtypes[indexer_number])
            for each in (self.old_anchor, self.values)
        )
        return old, new - old

    def apply_to(self, local_values: Tensor, indexer_number: int, chunk: slice) -> Tensor:
        """New values of some coordinates; arguments as for `FlatModel.update_values`."""
        values = copy_to_device(
            self.anchor_and_delta(indexer_number, chunk)[1] if self.old_anchor else self.values[indexer_number][chunk],
            local_values.device,
        )
        if self.keep == 0:
            return values
        return local_values + values if self.keep == 1 else local_values * self.keep + values


class Mailbox:
    """What the loop has for the training thread.

    Args:
        condition: guards the attributes; a session's mailboxes share it, to wait for all of them.

    Attributes:
        updates: the updates for the model, in order.
        num_delivered: number of all updates so far.
        pending_round: the round that waits for a snapshot.
        initialized: whether the model has the run's state.
        run_end: set if the run is over once `updates` is empty.
        rejected_round: the round whose snapshot came too late.
        failure: the error that ended the loop's work.
        version: grows with every change on the loop's side.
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
        """The loop changes something."""
        with self.condition:
            yield
            self.version += 1
            self.condition.notify_all()

    @property
    def num_merged(self) -> int:
        """Number of updates that the training thread has taken."""
        with self.condition:
            return self.num_delivered - len(self.updates)

    @property
    def is_empty(self) -> bool:
        """Whether the training thread has nothing to merge or answer."""
        with self.condition:
            return (
                not (self.updates or self.pending_round or self.run_end or self.failure) and self.rejected_round is None
            )

    def raise_if_failed(self) -> None:
        """Raise the error that ended the loop's work: a LoscarError unchanged, others as SessionFailedError."""
        if isinstance(self.failure, LoscarError):
            raise self.failure
        if self.failure is not None:
            raise SessionFailedError(f"the background task died: {self.failure!r}") from self.failure


def wait_for_change(versions: Sequence[tuple[Mailbox, int]], timeout_s: float) -> float:
    """Sleep until one of the mailboxes, which share a lock, is newer than it was; returns the seconds waited."""
    started = time.monotonic()
    changed = versions[0][0].condition
    with changed:
        changed.wait_for(lambda: any(mailbox.version != version for mailbox, version in versions), timeout_s)
    return time.monotonic() - started
