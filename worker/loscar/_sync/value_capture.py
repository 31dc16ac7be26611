"""Copies values out of the model between two optimizer steps. Runs in the training thread."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from loscar._sync.communicator import Communicator
from loscar._sync.thread_mailbox import LocalValues, PendingRound, StagedValues
from loscar._sync.training_stats import TrainingStats
from loscar._torch.flat_model import FlatModel
from loscar._torch.host_copy import HostCopy
from loscar._torch.indexing import PreparedSelection
from loscar_core.array_pool import ArrayPool
from loscar_core.protocol.round_plan import RoundPlan
from loscar_core.worker.sync_schedule import SyncSchedule


class ValueCapturer:
    """Copies the parameters that a round averages out of the model, and hands them to the I/O thread."""

    def __init__(self, flat_model: FlatModel, communicator: Communicator, stats: TrainingStats) -> None:
        self._flat_model = flat_model
        self._communicator = communicator
        self._stats = stats
        self._prefetch_in_progress: Iterator[None] | None = None
        self._num_step_boundaries = 0  # Over which the prefetch in progress has been spread so far.
        self._deadline_s = 0.0  # At which that prefetch must pause.
        self._has_fresh_buffers = False  # Whether a step has changed the buffers since they were last copied.
        self._saved_buffers: HostCopy | None = None
        self._copies: dict[RoundPlan, HostCopy | None] = {}  # Of the last prefetch.
        self._served_sweep: object = None  # The last request for a sweep, which remains until the copy has arrived.
        self._served_requests: object = None  # The last prefetch requests, if they were all copied without a pause.

    @property
    def is_current(self) -> bool:
        """Whether the I/O thread has all the copies that it wants, as of the last step."""
        requests = self._communicator.prefetch_requests
        return self._prefetch_in_progress is None and (not requests or requests is self._served_requests)

    def on_step(self) -> None:
        self._has_fresh_buffers = True
        self._saved_buffers = None

    def save_buffers(self) -> None:
        """Save the model's buffers to send in the next round, before merging a round's result overwrites them.

        If rounds are as frequent as steps, a merge precedes every upload. Without this copy, the running means of
        BatchNorm layers would then never leave the worker.
        """
        if self._has_fresh_buffers:
            self._saved_buffers = self._take_buffers()

    def discard_buffers(self) -> None:
        """Forget the buffers of the last step, because they are outdated."""
        self._has_fresh_buffers = False
        self._saved_buffers = None

    def capture(self, pending: PendingRound, schedule: SyncSchedule) -> None:
        """Copy the buffers and the parameters that the open round averages, and hand them to the I/O thread."""
        self._flat_model.change_detector.check()
        captured = LocalValues(
            pending.announcement,
            values=self._flat_model.gather(pending.selection, self._communicator.array_pool),
            buffers=self._take_buffers(),
            local_steps=schedule.steps_since_merge,
            overlap_steps=schedule.last_overlap_steps,
            total_steps=self._stats.steps,
            samples_per_step=self._stats.samples_per_step,
        )
        self._communicator.submit_values(captured)

    def prefetch(self, time_slice_s: float, schedule: SyncSchedule, *, is_merging: bool) -> None:
        """Copy the parameters that the I/O thread has requested for upcoming rounds, for at most `time_slice_s`."""
        if self._prefetch_in_progress is None:
            requests = self._communicator.prefetch_requests
            if not requests:
                return
            num_merged = self._count_merged(is_merging=is_merging)
            self._prefetch_in_progress = self._copy_incrementally(requests, num_merged, schedule)
            self._num_step_boundaries = 0
        self._num_step_boundaries += 1
        self._deadline_s = self._stats.clock() + time_slice_s
        for _ in self._prefetch_in_progress:
            return
        self._prefetch_in_progress = None

    def _count_merged(self, *, is_merging: bool) -> int:
        # An update that is only partially merged has left the mailbox, but the copy may lack it.
        return self._communicator.mailbox.num_merged - (1 if is_merging else 0)

    def copy_sweep(self, schedule: SyncSchedule, *, is_merging: bool) -> bool:
        """Copy the whole model without a pause if a lone worker's sweep begins, and return whether it does."""
        requests = self._communicator.sweep_requests
        if not requests or requests is self._served_sweep:
            return False
        self._served_sweep = requests
        self._prefetch_in_progress = None
        self._num_step_boundaries = 1
        self._copies = {}
        on_disk = self._communicator.memory_policy.spills_to_disk
        for plan, selection in requests.items():
            # The shared pool would keep the memory of a whole model after the sweep.
            pool = self._communicator.array_pool if on_disk else ArrayPool()
            self._copies[plan] = copy = self._flat_model.gather(selection, pool, on_disk=on_disk)
            if on_disk:
                copy.values()  # Lets the next part reuse the pinned memory, which PyTorch never releases.
        self._submit_copies(self._count_merged(is_merging=is_merging), schedule)
        return True

    def _copy_incrementally(
        self, requests: Mapping[RoundPlan, PreparedSelection], num_merged: int, schedule: SyncSchedule
    ) -> Iterator[None]:
        """Copy the parameters of upcoming rounds for the I/O thread. Yield whenever the loop should take a step.

        A single request may be spread over several steps, because each coordinate is averaged independently. Several
        requests are copied without yielding, and those that do not fit into the time slice are skipped.
        """

        def is_past_deadline() -> bool:
            return self._stats.clock() >= self._deadline_s

        if len(requests) > 1 and self._communicator.memory_policy.works_in_ranges:
            self._copies.clear()  # Reuse the memory of the copies that no round has taken.
        self._flat_model.reattach_parameters()
        self._copies = {}
        for plan, selection in requests.items():
            if self._copies and is_past_deadline():
                break
            self._copies[plan] = copy = HostCopy(selection.size, self._communicator.array_pool)
            yield from self._flat_model.gather_incrementally(
                selection, copy, lambda: len(requests) == 1 and is_past_deadline()
            )
        is_complete = len(self._copies) == len(requests) and self._num_step_boundaries == 1
        self._served_requests = requests if is_complete else None
        self._submit_copies(num_merged, schedule)

    def _submit_copies(self, num_merged: int, schedule: SyncSchedule) -> None:
        self._flat_model.change_detector.check()
        staged = StagedValues(
            values=self._copies,
            buffers=self._take_buffers(),
            num_merged=num_merged,
            steps=self._stats.steps,
            overlap_steps=schedule.last_overlap_steps,
            elapsed_s=self._stats.elapsed_s,
            num_step_boundaries=self._num_step_boundaries,
            samples_per_step=self._stats.samples_per_step,
        )
        self._communicator.submit_staged_values(staged)

    def _take_buffers(self) -> HostCopy:
        """Return a host copy of the model's buffers as the last optimizer step left them."""
        buffers = self._saved_buffers or self._flat_model.copy_buffers()
        self.discard_buffers()
        return buffers
