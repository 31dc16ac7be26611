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

from loscar._torch.indexing import HostCopy, Selected, held, uploaded
from loscar_core.errors import LoscarError, SessionFailedError
from loscar_core.protocol.messages import Contribution
from loscar_core.protocol.round_plan import RoundPlan
from loscar_core.worker.effects import RoundOpen, RunEnded, Update
from loscar_core.worker.machine import WorkerEngine


@dataclass(frozen=True, slots=True)
class Copies:
    """What was copied at one boundary, or at several in a row.

    Attributes:
        values: the model's values, by the `turn` that they are for; None once they are used or have become old.
        statistics: the model's, float32.
        merged: number of updates that the model had merged, of all that were ever delivered.
        steps: optimizer steps taken.
        overlap_steps: steps between the last merged contribution's copy and its merge.
        run_s: run time.
        boundaries: how many it took to copy all that.
    """

    values: dict[RoundPlan, HostCopy | None]
    statistics: HostCopy
    merged: int
    steps: int
    overlap_steps: int
    run_s: float
    boundaries: int = 1


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A contribution that is due; fields as for `WorkerEngine.snapshot`. A GPU may still be copying the values.

    Attributes:
        statistics: None takes the anchor's.
    """

    opened: RoundOpen
    values: HostCopy | None
    statistics: HostCopy | None
    local_steps: int
    overlap_steps: int
    total_steps: int

    @property
    def copies(self) -> list[HostCopy]:
        """What has to arrive first."""
        return [copy for copy in (self.values, self.statistics) if copy is not None]

    def take(self, engine: WorkerEngine) -> Sequence[Contribution] | None:
        """Returns the same as `WorkerEngine.snapshot`."""
        values = None if self.values is None else self.values.taken()
        statistics = engine.anchor.statistics if self.statistics is None else self.statistics.values()
        return engine.snapshot(self.opened, values, statistics, self.local_steps, self.overlap_steps, self.total_steps)


@dataclass(frozen=True, slots=True)
class WaitingRound:
    """A round that waits for a snapshot, with its prepared selection."""

    announced: RoundOpen
    selected: Selected


@dataclass(frozen=True, slots=True)
class ReadyUpdate:
    """An update with its values in the host's memory, one tensor per piece of the selection: float32, or bfloat16
    for an average of a model that is `Sizes.rounded`.

    The model takes it as z ← keep · z + values. Nothing else of it is kept, since many averages may wait during a long
    step.

    Attributes:
        update: the update; without its arrays, unless it ends a long absence.
        at_s: when it was ready, on the session's clock.
        selected: its coordinates.
        values, keep: see above.
        distance: see `Merge`.
        before: for `Moved`, the anchor's old values; `values` are its new ones then, see `moved`.
        dtypes: for `Moved`, in which the model has each piece.
        taken: the copies that this worker's contribution was made from, if it was not a snapshot for the round.
    """

    update: Update
    at_s: float
    selected: Selected
    values: Sequence[Tensor] = ()
    keep: float = 1.0
    distance: float | None = None
    before: Sequence[Tensor] = ()
    dtypes: Sequence[torch.dtype] = ()
    taken: Copies | None = None

    def moved(self, piece: int, here: slice) -> tuple[Tensor, Tensor]:
        """For `Moved`: some of the anchor's old values and their change, as the model would hold them; float32."""
        old, new = (held(each[piece][here], self.dtypes[piece]) for each in (self.before, self.values))
        return old, new - old

    def applied(self, live: Tensor, piece: int, here: slice) -> Tensor:
        """New values of some coordinates; arguments as for `ModelView.change`."""
        values = uploaded(self.moved(piece, here)[1] if self.before else self.values[piece][here], live.device)
        if self.keep == 0:
            return values
        return live + values if self.keep == 1 else live * self.keep + values


class Mailbox:
    """What the loop has for the training thread.

    Args:
        changed: guards the attributes; a session's mailboxes share it, to wait for all of them.

    Attributes:
        updates: the updates for the model, in order.
        delivered: number of all updates so far.
        open: the round that waits for a snapshot.
        initialised: whether the model has the run's state.
        ended: set if the run is over once `updates` is empty.
        rejected: the round whose snapshot came too late.
        failure: the error that ended the loop's work.
        version: grows with every change on the loop's side.
    """

    def __init__(self, changed: threading.Condition | None = None) -> None:
        self.changed = changed or threading.Condition()
        self.updates: deque[ReadyUpdate] = deque()
        self.delivered = 0
        self.open: WaitingRound | None = None
        self.initialised = False
        self.ended: RunEnded | None = None
        self.rejected: int | None = None
        self.failure: BaseException | None = None
        self.version = 0

    @contextmanager
    def changing(self) -> Iterator[None]:
        """The loop changes something."""
        with self.changed:
            yield
            self.version += 1
            self.changed.notify_all()

    @property
    def merged(self) -> int:
        """Number of updates that the training thread has taken."""
        with self.changed:
            return self.delivered - len(self.updates)

    @property
    def empty(self) -> bool:
        """Whether the training thread has nothing to merge or answer."""
        with self.changed:
            return not (self.updates or self.open or self.ended or self.failure) and self.rejected is None

    def raise_failure(self) -> None:
        """Raise the error that ended the loop's work: a LoscarError unchanged, others as SessionFailedError."""
        if isinstance(self.failure, LoscarError):
            raise self.failure
        if self.failure is not None:
            raise SessionFailedError(f"the background task died: {self.failure!r}") from self.failure


def wait_changed(looks: Sequence[tuple[Mailbox, int]], timeout_s: float) -> float:
    """Sleep until one of the mailboxes, which share a lock, is newer than it was; returns the seconds waited."""
    started = time.monotonic()
    changed = looks[0][0].changed
    with changed:
        changed.wait_for(lambda: any(mailbox.version != version for mailbox, version in looks), timeout_s)
    return time.monotonic() - started
