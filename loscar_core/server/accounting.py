"""Keeps the account that a run shows to its user: who did the work, what that gained, the losses and the warnings.

The workers' counters are cumulative, so a server that resumes from an older checkpoint
catches up with their next heartbeats. `LatestAccounts` cover the workers that have crashed with the previous server.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Hashable
from dataclasses import dataclass, replace
from typing import NamedTuple

from loscar_core.protocol.checkpoint import RunAccount, WorkerAccount
from loscar_core.protocol.messages import WorkerReport, WorkReport

MAX_ACCOUNTS = 1024
MAX_WARNINGS = 16
LOSS_WINDOW_BATCHES = 16
RECENT_WORK_S = 10.0
"""A worker whose last batch is this much older than another worker's is no longer considered to be training."""

MAX_SPLIT_OUTAGE_S = 30.0
"""Workers that split work train for at most this long without a server. The rest of a pause is no training time."""

MIN_RATE_WINDOW_S = 6.0
"""Shortest time over which a rate is measured, because progress arrives only with heartbeats."""

MIN_SAVED_FRACTION = 0.05
"""A saving below this fraction of the run's duration is within the error of the estimate."""

MAX_GAIN_ERROR = 0.05
"""A gain whose relative error may be larger is given only as a range."""

MIN_JUDGED_S = 30.0
"""Until a run ends, a worker is called unhelpful only after it has trained beside others for this long."""


def finite_or_none(loss: float | None) -> float | None:
    """Return a reported loss, or None if it is unknown, NaN or infinite."""
    return loss if loss is not None and math.isfinite(loss) else None


class Share(NamedTuple):
    """A worker's part in the run.

    Attributes:
        fraction: Its fraction of the work.
        relative_speed: The speed at which it would run the script alone, relative to the fastest worker's, or None.
        saved_s: The seconds that it has saved, or None.
        helps: Whether that saving matters, or None if this is undecided.
        alone_s: The seconds that it would need for all work, or None.
    """

    fraction: float
    relative_speed: float | None = None
    saved_s: float | None = None
    helps: bool | None = None
    alone_s: float | None = None


class _Condition(NamedTuple):
    """The text of a warning, and the function that returns whether it applies at present."""

    text: str
    applies: Callable[[], bool]


class Gain(NamedTuple):
    """The workers' shares by name, and the seconds that the fastest worker would need for all of their work.

    Attributes:
        alone_s: The estimate of these seconds, or None if it is unknown or its error may exceed `MAX_GAIN_ERROR`.
        alone_range_s: The lowest and the highest number of seconds that the measurements allow, or None.
    """

    shares: dict[str, Share]
    fastest: str = ""
    alone_s: float | None = None
    alone_range_s: tuple[float, float] | None = None


@dataclass(frozen=True, slots=True)
class LatestAccounts:
    """The workers' accounts at the run's `step`, which may be later than that of the newest checkpoint."""

    run_id: bytes
    step: int
    workers: tuple[WorkerAccount, ...]


@dataclass(slots=True)
class _SharedTime:
    """The time in which a worker has trained beside others, and the work of all workers in that time."""

    seconds: float = 0.0
    work: float = 0.0
    last_total_work: float = 0.0


class RecentRate:
    """The rate at which a counter grows, over the last minute or about the last quarter of a longer run."""

    def __init__(self) -> None:
        self.per_s: float | None = None
        self._samples: deque[tuple[float, float]] = deque(maxlen=64)

    def add(self, time_s: float, count: float) -> None:
        """Record the counter's value. The window begins when it first grows, so a script's start-up is left out."""
        samples = self._samples
        if samples and (count < samples[-1][1] or time_s < samples[-1][0]):
            samples.clear()
        if len(samples) == 1 and count == samples[0][1]:
            samples.clear()
        if not samples or time_s >= samples[-1][0] + max(1.0, time_s / 200):
            samples.append((time_s, count))
        if len(samples) > 2 and time_s >= samples[1][0] + MIN_RATE_WINDOW_S:
            self.per_s = (count - samples[1][1]) / (time_s - samples[1][0])

    def restart(self) -> None:
        """Begin a new window. The previous rate applies until that is long enough."""
        self._samples.clear()


class Accountant:
    """Updates a `RunAccount` with the workers' heartbeats.

    Attributes:
        account: The account, without its `workers`.
        workers: The account of each worker that has trained, by name, including those that have left.
        progress_rate: The recent growth of the run's completed fraction.
        batch_rates: The recent batches per second of each connected worker in `workers`.
    """

    def __init__(self, saved: RunAccount = RunAccount(), *, splits_work: bool = False) -> None:
        self._max_outage_s = saved.outage_s + MAX_SPLIT_OUTAGE_S if splits_work else math.inf
        self.account = replace(saved, workers=())
        self.workers = {worker.name: worker for worker in saved.workers}
        self.progress_rate = RecentRate()
        self.batch_rates: dict[str, RecentRate] = {}
        self._shared: dict[str, _SharedTime] = {}
        self._total_work = 0.0
        self._conditions: dict[Hashable, _Condition] = {}
        self._offered: tuple[WorkerAccount, ...] = ()
        self._min_offered_step = 0.0

    def offer(self, latest: LatestAccounts, checkpoint_step: int) -> None:
        """Keep a previous server's last accounts until it is known whether the model has the steps that they count."""
        self._offered = latest.workers
        self._min_offered_step = (checkpoint_step + latest.step) / 2

    def on_run_step(self, step: int) -> None:
        """Adopt the offered accounts if the run continues nearer to their step than to the checkpoint's.

        Otherwise the run trains their steps again. A surviving worker or a script's own checkpoint can avoid that.
        """
        if step <= self._min_offered_step:
            return
        for account in self._offered:
            if account.total.batches >= self.workers.get(account.name, account).total.batches:
                self.workers[account.name] = account
        self._offered = ()

    def export_state(self) -> RunAccount:
        return replace(self.account, workers=tuple(self.workers.values()))

    def add_warning(self, text: str) -> None:
        """Record a fact about the run's result, which stays in its status and its checkpoints."""
        if text not in self.account.warnings:
            self.account = replace(self.account, warnings=(*self.account.warnings, text)[-MAX_WARNINGS:])

    def add_condition(self, applies: Callable[[], bool], text: str, topic: Hashable = None) -> None:
        """Show a warning whenever `applies` returns True, in place of an earlier warning with that topic or text.

        Checkpoints omit it, because the next server detects the condition itself if it persists.
        """
        conditions = self._conditions
        conditions[topic or text] = _Condition(text, applies)
        if len(conditions) > MAX_WARNINGS:
            # Forget the oldest warning that has ended, or else the oldest of all.
            del conditions[min(conditions, key=lambda key: conditions[key].applies())]

    def end_condition(self, topic: Hashable) -> None:
        """Remove the warning with this topic, if there is one."""
        self._conditions.pop(topic, None)

    @property
    def warnings(self) -> tuple[str, ...]:
        """The facts about the result, followed by the conditions that apply at present."""
        return (*self.account.warnings, *(text for text, applies in self._conditions.values() if applies()))

    def record(self, name: str, incarnation: bytes, report: WorkerReport, elapsed_s: float) -> None:
        """Record a heartbeat that has arrived at the run time `elapsed_s`."""
        work = report.work or WorkReport(batches=report.steps)
        account = self.account
        validation = account.validation
        # A worker that joins late evaluates at steps that the run has passed.
        if work.validation is not None and (validation is None or work.validation.order > validation.order):
            validation = work.validation
        self.account = replace(
            account,
            validation=validation,
            script=account.script or work.script,
            total_steps=work.total_steps or account.total_steps,
            # The run's clock stops without a server, but a worker's clock does not.
            outage_s=max(account.outage_s, min(report.elapsed_s - elapsed_s, self._max_outage_s)),
        )
        if work.batches and (name in self.workers or len(self.workers) < MAX_ACCOUNTS):
            self._offered = ()  # The run trains again, so it has not continued from their step.
            self._record_work(name, incarnation, work, report, elapsed_s)

    def _record_work(self, name: str, incarnation: bytes, work: WorkReport, report: WorkerReport, now_s: float) -> None:
        old = self.workers.get(name) or WorkerAccount(name)
        if old.incarnation != incarnation or work.batches < old.current.batches:  # Another process has this name.
            old = replace(
                old, incarnation=incarnation, earlier=old.total, earlier_steps=old.steps, current=WorkReport()
            )
            self.progress_rate.restart()
        current = WorkReport(work.batches, work.amount, work.alone_s, alone_error_s=work.alone_error_s)
        new = replace(old, current=current, current_steps=report.steps)

        if num_new := work.batches - old.current.batches:
            # A worker's time counts as shared only if another worker has advanced since its last report.
            shared = self._shared.setdefault(name, _SharedTime(last_total_work=self._total_work))
            has_company = old.current.batches and self._total_work > shared.last_total_work
            self._total_work += work.amount - old.current.amount if work.amount else num_new
            if has_company:
                shared.seconds += now_s - old.advanced_s
                shared.work += self._total_work - shared.last_total_work
            shared.last_total_work = self._total_work

            # Smooth the loss over the most recent batches.
            loss = report.loss
            if loss is not None and old.loss is not None:
                weight = min(1.0, num_new / min(work.batches, LOSS_WINDOW_BATCHES))
                loss = weight * loss + (1 - weight) * old.loss
            new = replace(new, loss=finite_or_none(loss), advanced_s=now_s)

        self.workers[name] = new
        self.batch_rates.setdefault(name, RecentRate()).add(now_s, new.total.batches)

    @property
    def loss(self) -> float | None:
        """The mean of the workers' recent training losses, weighted by their batches."""
        latest_s = max((worker.advanced_s for worker in self.workers.values()), default=0.0)
        recent = (worker for worker in self.workers.values() if worker.advanced_s >= latest_s - RECENT_WORK_S)
        losses = [(worker.loss, worker.total.batches) for worker in recent if worker.loss is not None]
        num_batches = sum(batches for _, batches in losses)
        return sum(loss * (batches / num_batches) for loss, batches in losses) if losses else None

    def estimate_gain(self, duration_s: float, trained_steps: float | None, *, is_final: bool) -> Gain:
        """Compare the run with its fastest worker alone, and divide the saved time among the others by their work.

        Args:
            duration_s: Seconds that the run has taken.
            trained_steps: The script's steps that were trained, without repetitions, if the run splits its work.
            is_final: Whether the run has finished.
        """
        totals = {name: worker.total for name, worker in self.workers.items()}
        has_amounts = all(total.amount for total in totals.values())
        amounts = {name: total.amount if has_amounts else total.batches for name, total in totals.items()}
        all_work = sum(amounts.values())
        shares = {name: Share(amount / all_work) for name, amount in amounts.items()}
        paces_s = {name: total.alone_s / amounts[name] for name, total in totals.items() if total.alone_s}
        if len(shares) < 2 or not paces_s or duration_s <= 0:
            return Gain(shares)

        # Of equal workers, the first is named, so that the name does not alternate.
        pace_s = min(paces_s.values())
        fastest = next(name for name in paces_s if paces_s[name] <= (1 + MIN_SAVED_FRACTION) * pace_s)
        shares |= {name: Share(shares[name].fraction, pace_s / own_pace_s) for name, own_pace_s in paces_s.items()}
        useful_work = all_work if trained_steps is None else trained_steps
        alone_s = pace_s * useful_work

        # A worker that only seems slow, because it waits for a core, might be the fastest alone.
        best_pace_s = min(paces_s[name] - totals[name].alone_error_s / amounts[name] for name in paces_s)
        alone_range_s = max(0.0, best_pace_s) * useful_work, alone_s
        if pace_s > (1 + MAX_GAIN_ERROR) * best_pace_s:
            return Gain(shares, fastest, None, alone_range_s)

        others = {name: amount for name, amount in amounts.items() if name != fastest}
        others_work = sum(others.values())
        for name, amount in others.items():
            saved_s = (alone_s - duration_s) * amount / others_work
            helps = saved_s >= MIN_SAVED_FRACTION * duration_s
            is_decided = helps or self._is_useless(name, amount, others_work, all_work, alone_s, is_final=is_final)
            own_alone_s = paces_s[name] * useful_work if name in paces_s else None
            shares[name] = shares[name]._replace(
                saved_s=saved_s, helps=helps if is_decided else None, alone_s=own_alone_s
            )
        return Gain(shares, fastest, alone_s, alone_range_s)

    def _is_useless(
        self, name: str, amount: float, others_work: float, all_work: float, alone_s: float, *, is_final: bool
    ) -> bool:
        """Return whether a worker has clearly saved no time while it trained together with others.

        Args:
            amount: The work of this worker, in the unit of the next two arguments.
            others_work: The work of all workers but the fastest.
            all_work: The work of all workers, for which the fastest alone would have needed `alone_s` seconds.
        """
        # The fastest worker may have been absent for most of the run, which is not this worker's fault.
        shared = self._shared.get(name, _SharedTime())
        shared_saved_s = (alone_s * shared.work / all_work - shared.seconds) * amount / others_work
        has_trained_alone = amount - shared.work > all_work / 3
        is_useless = shared_saved_s <= MIN_SAVED_FRACTION * shared.seconds and not has_trained_alone
        return is_useless and (is_final or shared.seconds >= MIN_JUDGED_S)
