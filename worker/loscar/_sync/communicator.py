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

from loscar._sync.mailbox import Mailbox, PendingRound, PreparedUpdate, Snapshot, StagedSnapshot
from loscar._sync.observer import Observer
from loscar._sync.prefetch import SnapshotPrefetcher, can_prefetch, canonical_sweep_plan
from loscar._torch.flat_model import FlatModel
from loscar._torch.host_copy import HostCopy, empty_bfloat16
from loscar._torch.indexing import PreparedSelection
from loscar_core.methods import MergeInput, Method, require_selection
from loscar_core.methods.loscar_sgd import LoscarSgd
from loscar_core.methods.merge import Merge
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.messages import WorkerMessage
from loscar_core.protocol.replica import Floats, read_only_view, slice_indexer
from loscar_core.protocol.round_plan import RoundKind, RoundPlan
from loscar_core.worker.effects import (
    AggregateUpdate,
    CatchUpUpdate,
    CorrectionUpdate,
    InitializeModel,
    InitialModelRequested,
    ModelUpdate,
    ResetUpdate,
    RoundOpened,
    RoundResolved,
    RunEnded,
    WorkerEffect,
)
from loscar_core.worker.machine import WorkerEngine
from loscar_proto.system.plugins import load_method

EMPTY_SELECTION = PreparedSelection(0, ())
EMPTY_ARRAY = np.empty(0, np.float32)

MAX_PENDING_FRACTION = 1 / 6
"""Share of a very large model whose averages may wait in memory. With a step as long as the fastest worker's it is an
eighth at most; those of a longer one, or of an evaluation, wait in files."""

COPY_POLL_INTERVAL_S = 0.002
"""How often to look whether a GPU has copied what is to be sent."""


class Communicator:
    """Connects one engine and one training thread.

    Args:
        engine: the worker's half of the protocol.
        flat_model: the model; the loop prepares indices and copies for it, and writes to it only before training.
        send: sends the engine's messages to the server; called on the loop.
        call_soon: calls a function on the loop; called by the training thread.
        call_later: calls a function on the loop after so many seconds; called on the loop.
        clock: seconds, monotonic.
        observer: see `Observer`.
        condition: see `Mailbox`.

    Attributes:
        mailbox: what the training thread has to do.
        primary_engine: the engine of shard 0.
    """

    def __init__(
        self,
        engine: WorkerEngine,
        flat_model: FlatModel,
        send: Callable[[Iterable[WorkerMessage]], None],
        call_soon: Callable[[Callable[[], None]], None],
        call_later: Callable[[float, Callable[[], None]], object],
        clock: Callable[[], float] = time.monotonic,
        observer: Observer | None = None,
        condition: threading.Condition | None = None,
    ) -> None:
        self.engine = engine
        self.mailbox = Mailbox(condition)
        self.primary_engine = engine
        self._view = flat_model
        self._send = send
        self._post = call_soon
        self._later = call_later
        self._clock = clock
        self._observer = observer
        self._selected: tuple[int, PreparedSelection] | None = None  # prepared selection of the last announced round
        self._ahead: SnapshotPrefetcher | None = None  # while rounds are answered as soon as they open
        self._arriving: deque[tuple[Sequence[HostCopy], Callable[[], None]]] = deque()
        self._spill = EMPTY_ARRAY  # the rest of the file in which averages wait

    @property
    def method(self) -> Method:
        """The run's method, as far as known. Raises ConfigError if it is unknown, or does not support the run's
        selection."""
        return LoscarSgd() if self.engine.config is None else load_run_method(self.engine.config)

    # --- for the training thread ----------------------------------------------------------------------------

    def submit_snapshot(self, snapshot: Snapshot) -> None:
        """Have a snapshot encoded and sent; returns at once."""

        def reject() -> None:
            with self.mailbox.modify():
                self.mailbox.rejected_round = snapshot.announcement.plan.round

        self._post(lambda: self._contribute(snapshot, reject))

    def enable_prefetch(self, sync_interval_s: float | None) -> None:
        """From the next round on, contribute as soon as a round opens and its pause is over.

        Args:
            sync_interval_s: a pause of this worker's own instead of the server's.
        """
        self._ahead = SnapshotPrefetcher(
            self.engine, self._view, self._contribute, self._leave, self._later, sync_interval_s
        )

    def disable_prefetch(self) -> None:
        """Leave all contributions to the training thread again."""

        def stop() -> None:
            ahead, self._ahead = self._ahead, None
            opened = None if ahead is None else ahead.cancel_round()
            if opened is not None:
                self._after((), lambda: hand_over(opened))  # what is on its way may still answer it

        def hand_over(opened: PendingRound) -> None:
            current = self.engine.open_round
            is_open = current is not None and current.announcement is opened.announcement
            if is_open and opened.announcement.plan.round not in self.engine.contribution_log.records:
                self._leave(opened)

        if self._ahead is not None:
            self._post(stop)

    @property
    def prefetch_requests(self) -> Mapping[RoundPlan, PreparedSelection]:
        """The coordinates to copy at the next boundary, by the plans of their rounds."""
        return {} if self._ahead is None else self._ahead.prefetch_requests

    def submit_staged_snapshot(self, staged: StagedSnapshot) -> None:
        """Provide copies of what was wanted."""

        def take() -> None:
            if self._ahead is not None:
                self._ahead.on_staged_snapshot(staged)

        self._post(take)

    def announce_ready(self) -> None:
        """Allow the server to wait for this worker."""
        self._post(lambda: self._send(self.engine.announce_ready()))

    def stop_run(self, reason: str) -> None:
        """Ask the server to end the run."""
        self._post(lambda: self._send(self.engine.request_stop(reason)))

    # --- for the loop ---------------------------------------------------------------------------------------

    def deliver(self, effects: Iterable[WorkerEffect]) -> None:
        """Store the effects of one message, all at once: the training thread must not see an open round before the
        update that it builds on, or the last update without the run's end."""
        ready = [found for effect in effects if (found := self._prepare(effect)) is not None]
        if not ready:
            return
        box, ahead, opened = self.mailbox, self._ahead, None
        with box.modify():
            for found in ready:
                match found:
                    case PreparedUpdate(update):
                        box.updates.append(self._with_earlier(found))
                        box.num_delivered += 1
                        if ahead is not None:
                            ahead.on_update(box.num_delivered, update)
                        box.pending_round = opened = None
                    case PendingRound() if ahead is None:
                        box.pending_round = found
                    case PendingRound():
                        opened = found
                    case InitializeModel():
                        box.initialized = True
                    case RunEnded():
                        box.run_end, box.pending_round, opened = found, None, None
                        if ahead is not None:
                            ahead.cancel_round()
        if ahead is not None and opened is not None:
            ahead.on_round_open(opened)

    def _leave(self, opened: PendingRound) -> None:
        """Leave the open round to the training thread."""
        with self.mailbox.modify():
            self.mailbox.pending_round = opened

    def _with_earlier(self, new: PreparedUpdate) -> PreparedUpdate:
        """An average, joined with an earlier one of the same coordinates that the model has not merged yet.

        Rounds do not wait for a long step. So during one, waiting averages take the memory of one sweep at most: the
        earlier update keeps its place in the log, but not its values.
        """
        if self._ahead is None or not _is_of_sweep(new.update) or not new.selection.size:
            return new
        dimension = self.engine.layout.num_parameters
        same = canonical_sweep_plan(new.update.plan, dimension)
        for at in reversed(range(len(self.mailbox.updates))):
            old = self.mailbox.updates[at]
            if not _is_of_sweep(old.update):
                break  # it may change the same coordinates
            if old.selection.size and canonical_sweep_plan(old.update.plan, dimension) == same:
                self.mailbox.updates[at] = replace(old, selection=EMPTY_SELECTION, values=())
                # A bfloat16 sum stops growing at 256 times its terms, and the worker would send the error as progress.
                sums = [self._as_float32(values) for values in old.values]
                for total, values in zip(sums, new.values, strict=True):
                    torch.add(values, total, alpha=new.keep, out=total)
                return replace(new, values=sums, keep=old.keep * new.keep)
        return self._spilled(new) if self.engine.memory_policy.spills_to_disk else new

    def _spilled(self, new: PreparedUpdate) -> PreparedUpdate:
        """An average with its values in a file, if too many wait already. Several share one, since each stays open."""
        if sum(each.selection.size for each in (*self.mailbox.updates, new)) <= self._max_waiting:
            self._spill = EMPTY_ARRAY
            return new
        return replace(new, values=[self._in_file(values, values.dtype) for values in new.values])

    @property
    def _max_waiting(self) -> int:
        """Number of coordinates of a very large model whose averages may wait in memory."""
        return int(MAX_PENDING_FRACTION * self.engine.layout.num_parameters)

    def _as_float32(self, values: torch.Tensor) -> torch.Tensor:
        """Return float32 values as they are, and move the bfloat16 values of a very large model to a float32 file."""
        return values if values.dtype is torch.float32 else self._in_file(values, torch.float32)

    def _in_file(self, values: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
        """Return a copy of a flat tensor in the file of the waiting averages."""
        size = -(-values.numel() * dtype.itemsize // 4)
        if self._spill.size < size:
            self._spill = self.engine.array_pool.allocate_on_disk(max(size, self._max_waiting // 2))
        storage, self._spill = np.split(self._spill, [size])
        return torch.from_numpy(storage).view(dtype)[: values.numel()].copy_(values)

    def _contribute(self, snapshot: Snapshot, reject: Callable[[], None] = lambda: None) -> None:
        """Contribute to a round; `reject` is called if it was too late."""

        def take() -> None:
            messages = snapshot.make_contributions(self.engine)
            if messages is None:
                reject()
                return
            if messages and self._observer is not None:
                self._observer.on_contribution(self.engine, self.engine.contribution_log.records[messages[0].round])
            self._send(messages)

        self._after(snapshot.host_copies, take)

    def _after(self, copies: Sequence[HostCopy], what: Callable[[], None]) -> None:
        """Call a function once these values are in the host's memory, in the order of these calls. The loop never waits
        for a GPU, which may be steps behind, since the connection needs it."""
        self._arriving.append((copies, what))
        if len(self._arriving) == 1:
            self.poll_host_copies()

    def poll_host_copies(self) -> None:
        """Go on with what has waited for values that are there now."""
        while self._arriving:
            copies, what = self._arriving[0]
            if not all(copy.is_ready for copy in copies):
                self._later(COPY_POLL_INTERVAL_S, self.poll_host_copies)
                return
            self._arriving.popleft()
            what()

    def fail(self, error: BaseException) -> None:
        """The loop's work has failed; the first error counts."""
        with self.mailbox.modify():
            self.mailbox.failure = self.mailbox.failure or error

    def _prepare(self, effect: WorkerEffect) -> PreparedUpdate | PendingRound | InitializeModel | RunEnded | None:
        view, now = self._view, self._clock()
        match effect:
            case RoundOpened(plan=plan, indexer=where):
                if self._ahead is not None and can_prefetch(plan):
                    selected = self._ahead.prepare_selection(plan, where)
                else:
                    assert self.engine.config is not None
                    selected = view.select_round(plan, where, self.engine.config.seed)
                # With an explicit selection the answer has other coordinates than the snapshot.
                self._selected = None if plan.is_top_k else (plan.round, selected)
                return PendingRound(effect, selected)
            case AggregateUpdate():
                known = self._selected
                selected = known[1] if known and known[0] == effect.plan.round else view.select(effect.indices)
                merge = self._merge_of(effect)
                taken = None if self._ahead is None else self._ahead.used_snapshots.get(effect.plan.round)
                if merge is None:
                    return PreparedUpdate(_light(effect), now, EMPTY_SELECTION, staged_snapshot=taken)
                values = view.split_by_storage(selected, merge.values)
                if merge.keep and self.engine.memory_policy.stages_in_bfloat16:
                    # What this rounds off stays in x - a.
                    values = [empty_bfloat16(each.numel(), self.engine.array_pool).copy_(each) for each in values]
                return PreparedUpdate(
                    _light(effect), now, selected, values, merge.keep, merge.distance, staged_snapshot=taken
                )
            case CatchUpUpdate(indices, anchor, new_anchor):
                selected = view.select(indices)
                before, values = (view.split_by_storage(selected, each) for each in (anchor, new_anchor))
                dtypes = [view.storages[number].dtype for number, _, _ in selected.storage_indexers]
                update = effect if effect.long_absence else _light(effect)
                return PreparedUpdate(update, now, selected, values, old_anchor=before, dtypes=dtypes)
            case ResetUpdate(indices, values_):
                selected = view.select(indices)
                return PreparedUpdate(effect, now, selected, view.split_by_storage(selected, values_), keep=0.0)
            case CorrectionUpdate(where, values_):
                selected = view.select(where)
                return PreparedUpdate(effect, now, selected, view.split_by_storage(selected, values_))
            case RoundResolved():
                return PreparedUpdate(effect, now, EMPTY_SELECTION)
            case InitializeModel():
                # At once, since later rounds change the anchor; the training thread waits for this.
                if effect.vector is not None:
                    view.load_parameters(effect.vector)
                elif view.has_float64:
                    view.round_to_float32()  # all workers start from the same values
                view.load_buffers(effect.buffers)
                return effect
            case InitialModelRequested():
                self._send(self.engine.initial_model_chunks(view.read_parameters()))
                return None
            case RunEnded():
                return effect
            case _:
                return None

    def _merge_of(self, average: AggregateUpdate) -> Merge | None:
        """What an average does to the model."""
        if average.plan.kind is RoundKind.FINAL:
            return Merge(average.new_anchor, keep=0.0)
        first = self.primary_engine  # shard 0, which knows the run's end
        done = first.run_progress(first.elapsed_s, first.global_steps)
        fraction = average.new_anchor.size / self._view.total_parameters
        after, record, method = average.new_anchor, average.record, self.method
        everything = slice(0, after.size)

        def merge_at(here: slice, sent: Floats | None) -> Merge | None:
            where = slice_indexer(everything if average.indices is None else average.indices, here)
            before = read_only_view(self.engine.rounder.rounded(where, average.anchor[here]))
            return method.merge(
                MergeInput(before, after[here], sent, average.fully_included, fraction, progress=done or 0.0)
            )

        if record is None or not method.elementwise:
            return merge_at(everything, average.sent if record is None else read_only_view(record.sent))
        merge = None
        for here, values in record.iter_decoded():
            merge = merge_at(here, values)
            if merge is not None:
                after[here] = merge.values
        return None if merge is None else replace(merge, values=after)


def _light(update: AggregateUpdate | CatchUpUpdate) -> ModelUpdate:
    """An update without its arrays, whose memory holds what the model takes over."""
    if isinstance(update, CatchUpUpdate):
        return replace(update, indices=None, anchor=EMPTY_ARRAY, new_anchor=EMPTY_ARRAY)
    sent = None if update.sent is None else EMPTY_ARRAY
    return replace(update, indices=None, anchor=EMPTY_ARRAY, new_anchor=EMPTY_ARRAY, sent=sent, record=None)


def _is_of_sweep(update: ModelUpdate) -> TypeGuard[AggregateUpdate]:
    return isinstance(update, AggregateUpdate) and can_prefetch(update.plan)


@cache
def load_run_method(config: RunConfig) -> Method:
    """A run's method. Raises ConfigError if it is unknown, or does not support the run's selection."""
    method = load_method(config.method).with_merge(config.merge)
    require_selection(method, config.selection)
    return method
