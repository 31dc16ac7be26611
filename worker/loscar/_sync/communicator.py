"""The loop's half of a session: the engine, and what it has to do with the model.

The training thread owns the model, the event loop owns the engine. The loop prepares index tensors, computes what an
average does to the model, and encodes messages, so that the training thread does not have to wait for that.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import cache
from typing import TypeGuard

import numpy as np
import torch

from loscar._sync.mailbox import Copies, Mailbox, ReadyUpdate, Snapshot, WaitingRound
from loscar._sync.observer import Observer
from loscar._sync.prefetch import Ahead, suits, turn
from loscar._torch.flat_model import ModelView
from loscar._torch.indexing import HostCopy, Selected, halves
from loscar_core.methods import Arrival, Method, require_selection
from loscar_core.methods.loscar_sgd import LoscarSgd
from loscar_core.methods.merge import Merge
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.messages import WorkerMessage
from loscar_core.protocol.replica import Floats, lent, part_of
from loscar_core.protocol.round_plan import RoundKind, RoundPlan
from loscar_core.worker.effects import (
    Averaged,
    Corrected,
    Initialise,
    ModelWanted,
    Moved,
    Reset,
    RoundOpen,
    RunEnded,
    Settled,
    Update,
    WorkerEffect,
)
from loscar_core.worker.machine import WorkerEngine
from loscar_proto.system.plugins import load_method

NOWHERE = Selected(0, ())
NOTHING = np.empty(0, np.float32)

MOST_WAITING = 1 / 6
"""Share of a very large model whose averages may wait in memory. With a step as long as the fastest worker's it is an
eighth at most; those of a longer one, or of an evaluation, wait in files."""

ARRIVAL_S = 0.002
"""How often to look whether a GPU has copied what is to be sent."""


class LoopHalf:
    """Connects one engine and one training thread.

    Args:
        engine: the worker's half of the protocol.
        view: the model; the loop prepares indices and copies for it, and writes to it only before training.
        send: sends the engine's messages to the server; called on the loop.
        post: calls a function on the loop; called by the training thread.
        later: calls a function on the loop after so many seconds; called on the loop.
        clock: seconds, monotonic.
        observer: see `Observer`.
        changed: see `Mailbox`.

    Attributes:
        mailbox: what the training thread has to do.
        first: the engine of shard 0.
    """

    def __init__(
        self,
        engine: WorkerEngine,
        view: ModelView,
        send: Callable[[Iterable[WorkerMessage]], None],
        post: Callable[[Callable[[], None]], None],
        later: Callable[[float, Callable[[], None]], object],
        clock: Callable[[], float] = time.monotonic,
        observer: Observer | None = None,
        changed: threading.Condition | None = None,
    ) -> None:
        self.engine = engine
        self.mailbox = Mailbox(changed)
        self.first = engine
        self._view = view
        self._send = send
        self._post = post
        self._later = later
        self._clock = clock
        self._observer = observer
        self._selected: tuple[int, Selected] | None = None  # prepared selection of the last announced round
        self._ahead: Ahead | None = None  # while rounds are answered as soon as they open
        self._arriving: deque[tuple[Sequence[HostCopy], Callable[[], None]]] = deque()
        self._spill = NOTHING  # the rest of the file in which averages wait

    @property
    def method(self) -> Method:
        """The run's method, as far as known. Raises ConfigError if it is unknown, or does not support the run's
        selection."""
        return LoscarSgd() if self.engine.config is None else method_of(self.engine.config)

    # --- for the training thread ----------------------------------------------------------------------------

    def snapshot(self, snapshot: Snapshot) -> None:
        """Have a snapshot encoded and sent; returns at once."""

        def reject() -> None:
            with self.mailbox.changing():
                self.mailbox.rejected = snapshot.opened.plan.round

        self._post(lambda: self._contribute(snapshot, reject))

    def answer_at_once(self, interval_s: float | None) -> None:
        """From the next round on, contribute as soon as a round opens and its pause is over.

        Args:
            interval_s: a pause of this worker's own instead of the server's.
        """
        self._ahead = Ahead(self.engine, self._view, self._contribute, self._leave, self._later, interval_s)

    def answer_between_steps(self) -> None:
        """Leave all contributions to the training thread again."""

        def stop() -> None:
            ahead, self._ahead = self._ahead, None
            opened = None if ahead is None else ahead.close()
            if opened is not None:
                self._after((), lambda: hand_over(opened))  # what is on its way may still answer it

        def hand_over(opened: WaitingRound) -> None:
            current = self.engine.open_round
            is_open = current is not None and current.announced is opened.announced
            if is_open and opened.announced.plan.round not in self.engine.ledger.records:
                self._leave(opened)

        if self._ahead is not None:
            self._post(stop)

    @property
    def wanted(self) -> Mapping[RoundPlan, Selected]:
        """The coordinates to copy at the next boundary, by the plans of their rounds."""
        return {} if self._ahead is None else self._ahead.wanted

    def copied(self, copies: Copies) -> None:
        """Provide copies of what was wanted."""

        def take() -> None:
            if self._ahead is not None:
                self._ahead.copied(copies)

        self._post(take)

    def let_count(self) -> None:
        """Allow the server to wait for this worker."""
        self._post(lambda: self._send(self.engine.let_count()))

    def stop_run(self, why: str) -> None:
        """Ask the server to end the run."""
        self._post(lambda: self._send(self.engine.stop_run(why)))

    # --- for the loop ---------------------------------------------------------------------------------------

    def deliver(self, effects: Iterable[WorkerEffect]) -> None:
        """Store the effects of one message, all at once: the training thread must not see an open round before the
        update that it builds on, or the last update without the run's end."""
        ready = [found for effect in effects if (found := self._prepare(effect)) is not None]
        if not ready:
            return
        box, ahead, opened = self.mailbox, self._ahead, None
        with box.changing():
            for found in ready:
                match found:
                    case ReadyUpdate(update):
                        box.updates.append(self._with_earlier(found))
                        box.delivered += 1
                        if ahead is not None:
                            ahead.note(box.delivered, update)
                        box.open = opened = None
                    case WaitingRound() if ahead is None:
                        box.open = found
                    case WaitingRound():
                        opened = found
                    case Initialise():
                        box.initialised = True
                    case RunEnded():
                        box.ended, box.open, opened = found, None, None
                        if ahead is not None:
                            ahead.close()
        if ahead is not None and opened is not None:
            ahead.open(opened)

    def _leave(self, opened: WaitingRound) -> None:
        """Leave the open round to the training thread."""
        with self.mailbox.changing():
            self.mailbox.open = opened

    def _with_earlier(self, new: ReadyUpdate) -> ReadyUpdate:
        """An average, joined with an earlier one of the same coordinates that the model has not merged yet.

        Rounds do not wait for a long step. So during one, waiting averages take the memory of one sweep at most: the
        earlier update keeps its place in the log, but not its values.
        """
        if self._ahead is None or not _is_of_sweep(new.update) or not new.selected.size:
            return new
        dimension = self.engine.layout.dimension
        same = turn(new.update.plan, dimension)
        for at in reversed(range(len(self.mailbox.updates))):
            old = self.mailbox.updates[at]
            if not _is_of_sweep(old.update):
                break  # it may change the same coordinates
            if old.selected.size and turn(old.update.plan, dimension) == same:
                self.mailbox.updates[at] = replace(old, selected=NOWHERE, values=())
                # A bfloat16 sum stops growing at 256 times its terms, and the worker would send the error as progress.
                sums = [self._as_float32(values) for values in old.values]
                for total, values in zip(sums, new.values, strict=True):
                    torch.add(values, total, alpha=new.keep, out=total)
                return replace(new, values=sums, keep=old.keep * new.keep)
        return self._spilled(new) if self.engine.sizes.is_very_large(dimension) else new

    def _spilled(self, new: ReadyUpdate) -> ReadyUpdate:
        """An average with its values in a file, if too many wait already. Several share one, since each stays open."""
        if sum(each.selected.size for each in (*self.mailbox.updates, new)) <= self._max_waiting:
            self._spill = NOTHING
            return new
        return replace(new, values=[self._in_file(values, values.dtype) for values in new.values])

    @property
    def _max_waiting(self) -> int:
        """Number of coordinates of a very large model whose averages may wait in memory."""
        return int(MOST_WAITING * self.engine.layout.dimension)

    def _as_float32(self, values: torch.Tensor) -> torch.Tensor:
        """Return float32 values as they are, and move the bfloat16 values of a very large model to a float32 file."""
        return values if values.dtype is torch.float32 else self._in_file(values, torch.float32)

    def _in_file(self, values: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
        """Return a copy of a flat tensor in the file of the waiting averages."""
        size = -(-values.numel() * dtype.itemsize // 4)
        if self._spill.size < size:
            self._spill = self.engine.buffers.spill(max(size, self._max_waiting // 2))
        storage, self._spill = np.split(self._spill, [size])
        return torch.from_numpy(storage).view(dtype)[: values.numel()].copy_(values)

    def _contribute(self, snapshot: Snapshot, reject: Callable[[], None] = lambda: None) -> None:
        """Contribute to a round; `reject` is called if it was too late."""

        def take() -> None:
            messages = snapshot.take(self.engine)
            if messages is None:
                reject()
                return
            if messages and self._observer is not None:
                self._observer.contributing(self.engine, self.engine.ledger.records[messages[0].round])
            self._send(messages)

        self._after(snapshot.copies, take)

    def _after(self, copies: Sequence[HostCopy], what: Callable[[], None]) -> None:
        """Call a function once these values are in the host's memory, in the order of these calls. The loop never waits
        for a GPU, which may be steps behind, since the connection needs it."""
        self._arriving.append((copies, what))
        if len(self._arriving) == 1:
            self.look_for_copies()

    def look_for_copies(self) -> None:
        """Go on with what has waited for values that are there now."""
        while self._arriving:
            copies, what = self._arriving[0]
            if not all(copy.arrived for copy in copies):
                self._later(ARRIVAL_S, self.look_for_copies)
                return
            self._arriving.popleft()
            what()

    def fail(self, error: BaseException) -> None:
        """The loop's work has failed; the first error counts."""
        with self.mailbox.changing():
            self.mailbox.failure = self.mailbox.failure or error

    def _prepare(self, effect: WorkerEffect) -> ReadyUpdate | WaitingRound | Initialise | RunEnded | None:
        view, now = self._view, self._clock()
        match effect:
            case RoundOpen(plan=plan, where=where):
                if self._ahead is not None and suits(plan):
                    selected = self._ahead.selected(plan, where)
                else:
                    assert self.engine.config is not None
                    selected = view.select_round(plan, where, self.engine.config.seed)
                # With an explicit selection the answer has other coordinates than the snapshot.
                self._selected = None if plan.explicit else (plan.round, selected)
                return WaitingRound(effect, selected)
            case Averaged():
                known = self._selected
                selected = known[1] if known and known[0] == effect.plan.round else view.select(effect.indices)
                merge = self._merge_of(effect)
                taken = None if self._ahead is None else self._ahead.taken.get(effect.plan.round)
                if merge is None:
                    return ReadyUpdate(_light(effect), now, NOWHERE, taken=taken)
                values = view.prepare(selected, merge.values)
                if merge.keep and self.engine.sizes.is_very_large(self.engine.layout.dimension):
                    # What this rounds off stays in x - a.
                    values = [halves(each.numel(), self.engine.buffers).copy_(each) for each in values]
                return ReadyUpdate(_light(effect), now, selected, values, merge.keep, merge.distance, taken=taken)
            case Moved(indices, anchor, new_anchor):
                selected = view.select(indices)
                before, values = (view.prepare(selected, each) for each in (anchor, new_anchor))
                dtypes = [view.storages[number].dtype for number, _, _ in selected.pieces]
                update = effect if effect.long_absence else _light(effect)
                return ReadyUpdate(update, now, selected, values, before=before, dtypes=dtypes)
            case Reset(indices, values_):
                selected = view.select(indices)
                return ReadyUpdate(effect, now, selected, view.prepare(selected, values_), keep=0.0)
            case Corrected(where, values_):
                selected = view.select(where)
                return ReadyUpdate(effect, now, selected, view.prepare(selected, values_))
            case Settled():
                return ReadyUpdate(effect, now, NOWHERE)
            case Initialise():
                # At once, since later rounds change the anchor; the training thread waits for this.
                if effect.vector is not None:
                    view.load_vector(effect.vector)
                elif view.wider:
                    view.round()  # all workers start from the same values
                view.load_statistics(effect.statistics)
                return effect
            case ModelWanted():
                self._send(self.engine.initial_model(view.vector()))
                return None
            case RunEnded():
                return effect
            case _:
                return None

    def _merge_of(self, average: Averaged) -> Merge | None:
        """What an average does to the model."""
        if average.plan.kind is RoundKind.FINAL:
            return Merge(average.new_anchor, keep=0.0)
        first = self.first  # shard 0, which knows the run's end
        done = first.done(first.elapsed_s, first.run_steps)
        fraction = average.new_anchor.size / self._view.whole_dimension
        after, record, method = average.new_anchor, average.record, self.method
        everything = slice(0, after.size)

        def merge_at(here: slice, sent: Floats | None) -> Merge | None:
            where = part_of(everything if average.indices is None else average.indices, here)
            before = lent(self.engine.narrow.held(where, average.anchor[here]))
            return method.merge(Arrival(before, after[here], sent, average.whole, fraction, progress=done or 0.0))

        if record is None or not method.by_coordinate:
            return merge_at(everything, average.sent if record is None else lent(record.sent))
        merge = None
        for here, values in record.decoded():
            merge = merge_at(here, values)
            if merge is not None:
                after[here] = merge.values
        return None if merge is None else replace(merge, values=after)


def _light(update: Averaged | Moved) -> Update:
    """An update without its arrays, whose memory holds what the model takes over."""
    if isinstance(update, Moved):
        return replace(update, indices=None, anchor=NOTHING, new_anchor=NOTHING)
    sent = None if update.sent is None else NOTHING
    return replace(update, indices=None, anchor=NOTHING, new_anchor=NOTHING, sent=sent, record=None)


def _is_of_sweep(update: Update) -> TypeGuard[Averaged]:
    return isinstance(update, Averaged) and suits(update.plan)


@cache
def method_of(config: RunConfig) -> Method:
    """A run's method. Raises ConfigError if it is unknown, or does not support the run's selection."""
    method = load_method(config.method).with_merge(config.merge)
    require_selection(method, config.selection)
    return method
