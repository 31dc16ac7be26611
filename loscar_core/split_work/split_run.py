"""The server's state in a run that splits a script's work.

The main worker's loop is the reference for all others. Checkpoints describe it, so a restarted script is compared too.
"""

from __future__ import annotations

from loscar_core.errors import ConfigError
from loscar_core.split_work.loop_comparison import (
    CommonSteps,
    check_comparability,
    compare_inputs,
    compare_probes,
    compare_scripts,
    require_same_settings,
    require_same_training,
)
from loscar_core.split_work.micro_batch_schedule import MicroBatchScheduler
from loscar_core.split_work.micro_batches import (
    TICKS_PER_STEP,
    MicroBatchReport,
    behind_run_error,
)
from loscar_core.split_work.scheduled_worker import ScheduledWorker
from loscar_core.split_work.script_comparison import STATE_SETTING_PREFIX


class SplitRun:
    """Holds the workers' loops, and checks that the loops do the same training.

    Attributes:
        scheduler: Records the loops, and assigns their micro-batches.
    """

    def __init__(self, scheduler: MicroBatchScheduler) -> None:
        self.scheduler = scheduler

    def check_position(self, incarnation: bytes, report: MicroBatchReport, num_steps: int) -> None:
        """Raise ConfigError if a loop has ended while it skipped forward. Its worker has taken `num_steps` steps."""
        known, run_end = self.scheduler.workers.get(incarnation), self.scheduler.ledger.end
        run_position = min(self.scheduler.end.tick or run_end, run_end)
        # A worker that returns to a restarted server has trained, although this server has not seen it.
        has_trained = (known and known.num_trained) or report.trained or num_steps
        if report.has_ended and report.position < run_position and not has_trained:
            raise behind_run_error(f"has ended at step {report.position // TICKS_PER_STEP}")

    def choose_reference(self, worker: ScheduledWorker, *, awaits_main_worker: bool) -> ScheduledWorker | None:
        """Return the loop with which to compare `worker`, or None if the main worker is about to provide that loop."""
        reference = self.scheduler.reference
        # A script that has left before it trained anything does not bind the next one.
        if reference is None or (reference.disconnected_s is not None and not self.scheduler.ledger.done):
            if awaits_main_worker:
                return None
            self.scheduler.reference = worker
        return self.scheduler.reference

    def compare(self, worker: ScheduledWorker, reference: ScheduledWorker, *, has_trained: bool) -> str | None:
        """Compare a loop's latest report with the reference, and update `worker.difference`.

        Returns:
            A warning that the loop's data cannot be compared with the run's, or None.

        Raises:
            ConfigError: If the two loops cannot share the work.
        """
        if not worker.are_settings_checked:
            require_same_settings(worker, reference)
            worker.data.has_equal_probes = compare_probes(worker, reference)
            worker.are_settings_checked = True
        self._compare_batches(worker, reference)
        steps = CommonSteps(worker, reference, has_trained=has_trained)
        if worker is not reference:
            require_same_training(steps)

        # The main worker's script and data are the run's by definition, also if its user has edited them in a pause.
        main = self.scheduler.main
        if worker is not main:
            worker.difference = self._compare_scripts(worker, main or reference) or compare_inputs(steps) or ""
        return None if worker.difference or worker is reference else check_comparability(steps)

    @staticmethod
    def _compare_scripts(worker: ScheduledWorker, main: ScheduledWorker) -> str | None:
        """Return how a script differs from the main worker's. Raises ConfigError if it differs from the start."""
        if worker.compared_script is None or worker.compared_script[0] is not main.settings:
            worker.compared_script = main.settings, compare_scripts(worker, main)
        difference = worker.compared_script[1]
        # An absent main worker may return with this very script, and a worker that has trained has updates to send.
        if difference and main.disconnected_s is None and not worker.has_trained:
            raise ConfigError(f"cannot split the work with worker {main.name}: {difference}")
        return difference

    def replace_reference(self, main: ScheduledWorker, old: ScheduledWorker) -> None:
        """Make the loop of a restarted main worker the reference, once it has passed the comparison and trained."""
        # A script that has resumed from its own checkpoint cannot tell its initial settings.
        initial = {name: setting for name, setting in old.settings.items() if setting.must_match}
        # Only the run's first state binds later scripts, because a trainer may write a later checkpoint again.
        current = {name: s for name, s in main.settings.items() if not name.startswith(STATE_SETTING_PREFIX)}
        main.settings = initial | current
        main.probes = old.probes or main.probes
        main.is_excluded = False
        self.scheduler.reference = main
        for other in self.scheduler.workers.values():  # They may have trained on without the main worker.
            other.compare_batches(main, main.steps)

    def _compare_batches(self, worker: ScheduledWorker, reference: ScheduledWorker) -> None:
        """Compare the steps that `worker` has just reported with those of the other loops."""
        reference.has_equal_batches = reference.has_equal_batches is not False
        steps = [fingerprint.step for fingerprint in worker.report.steps]
        compared = self.scheduler.workers.values() if worker is reference else [worker]
        for other in compared:
            other.compare_batches(reference, steps)
