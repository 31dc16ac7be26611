"""The divergence guard: keeps the updates of a worker whose training does harm out of the global model.

A large update is no evidence of harm: a schedule may have raised the learning rate, or a layer may have begun to train,
and the fastest worker gets there first. Its size only tells the server to wait for evidence.

1. An update that is much larger than the other workers' begins a *trial*, in which rounds defer the worker's updates.
   The worker keeps them and goes on training, so its next losses show what they did to its model.
2. If the loss has not become much worse, the deferred training is accepted in full.
3. Otherwise the worker is *quarantined*: its updates are acknowledged without any weight. Because a worker subtracts
   what it has sent from its model, this resets it to the global model within one sweep.
4. The quarantine ends when its updates are no longer much larger than the others', or pass a stricter trial.

Sizes and losses are compared with those of the other workers, so a new server reaches the same verdict as the old one.
The guard protects against accidents. It is no defense against a worker that reports false losses.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, replace
from enum import Enum, auto

from loscar_core.protocol.messages import LOSS_WINDOW_STEPS, Contribution

EXTREME_SIZE_FACTOR = 10.0
"""An update of this many times the size that begins a trial gets a longer trial. It is discarded at once if the worker
reports no loss."""

TRIAL_STEPS, LONG_TRIAL_STEPS = LOSS_WINDOW_STEPS, 3 * LOSS_WINDOW_STEPS

LOSS_TOLERANCE, SCHEDULE_LOSS_TOLERANCE = 0.1, 0.5
"""Relative rise of the loss beyond its noise that is evidence of harm. The second value applies to a worker that has
taken more steps than all others, because a step in a script's schedule raises the loss for a while."""

LOSS_NOISE_FACTOR = 3.0
LOSS_HORIZON_STEPS = 32
"""The usual loss and its mean deviation are moving averages over this many steps."""

SIZE_HALF_LIFE_STEPS = 50
MIN_FRACTION_OF_PEAK_SIZE = 0.25
"""The usual size never falls below this fraction of its peak, so that an earlier learning rate needs no trial."""

MAX_COMMON_QUARANTINE_STEPS = 32
"""If all workers are quarantined for this long, their script causes the higher loss, and they are released."""

MAX_QUARANTINE_STEPS = 300

MAX_UPDATE_STEPS = 100_000
"""Bounds the size that a false step count can hide."""


class Verdict(Enum):
    """What a round does with a worker's updates."""

    ACCEPT = auto()
    DEFER = auto()
    DISCARD = auto()


@dataclass(slots=True)
class _Standard:
    """The sizes and losses of a worker's accepted updates.

    Attributes:
        size: Largest recent size, or 0 before the first update.
        coverage: How often the updates have covered each tensor.
        loss: Moving average of the loss, or None if unknown.
    """

    size: float = 0.0
    peak_size: float = 0.0
    coverage: float = 0.0
    loss: float | None = None
    loss_deviation: float = 0.0

    def record_size(self, size: float, new_steps: int, coverage: float) -> None:
        # Only some tensors have the largest updates, so the decay also waits for whole passes over the tensors.
        decayed = self.size * 0.5 ** min(new_steps / SIZE_HALF_LIFE_STEPS, coverage / 2)
        self.size = max(size, decayed, MIN_FRACTION_OF_PEAK_SIZE * self.peak_size)
        self.coverage += coverage

    def record_loss(self, loss: float, new_steps: int) -> None:
        usual = loss if self.loss is None else self.loss
        # The first bad losses may arrive with an update of the usual size, and must not become the standard.
        change = min(loss, self.loss_limit(LOSS_TOLERANCE)) - usual
        weight = min(0.5, new_steps / LOSS_HORIZON_STEPS)
        self.loss = usual + weight * change
        self.loss_deviation += weight * (abs(change) - self.loss_deviation)

    def loss_limit(self, tolerance: float) -> float:
        """Return the loss above which a model is much worse than usual."""
        if self.loss is None:
            return math.inf
        return self.loss + tolerance * abs(self.loss) + LOSS_NOISE_FACTOR * self.loss_deviation


@dataclass(slots=True)
class _Worker:
    """What the guard knows about one worker process.

    A size is the root mean square of an update, divided by the root of its steps, because noise dominates updates.

    Attributes:
        latest: The first chunk of the worker's latest contribution, which has its step counts and its loss.
        update_steps: Steps in that contribution. It falls slowly, because the quantization error of a long update is
            sent with the following ones.
        checked_steps: Step count at the last update that was checked.
        idle_sweeps: Sweeps that the worker has sent since it last took a step.
        edited_steps: Step count at which its training loop has last edited the weights.
        was_normal: Whether its updates have ever been about as large as the others', so that its own earlier loss is
            a fair standard.
        verdict_steps: Step count at which `verdict` began.
        quarantine_steps: Step count at which its quarantine began, or None. A new trial does not end the quarantine.
        trial_size: Largest size of its updates in its last trial.
        large_steps: Step count at its last large update in quarantine.
        normal_coverage: How often its updates have covered each tensor since then.
        was_passed: Whether another worker has passed the step at which its quarantine began, so that no change in
            their common script can be the cause.
    """

    incarnation: bytes
    latest: Contribution
    usual: _Standard
    update_steps: float = 1.0
    checked_steps: int = 0
    idle_sweeps: float = 0.0
    edited_steps: float = -math.inf
    was_normal: bool = False
    verdict: Verdict = Verdict.ACCEPT
    verdict_steps: int = 0
    quarantine_steps: int | None = None
    trial_size: float = 0.0
    large_steps: int = 0
    normal_coverage: float = 0.0
    was_passed: bool = False

    @property
    def steps(self) -> int:
        return self.latest.total_steps

    @property
    def harmful_steps(self) -> int:
        """Steps from the beginning of its quarantine to its last large update."""
        return 0 if self.quarantine_steps is None else self.large_steps - self.quarantine_steps

    def set_verdict(self, verdict: Verdict, size: float) -> None:
        self.verdict = verdict
        self.verdict_steps = self.steps
        self.trial_size = size

    def has_waited(self, steps: int, since: int) -> bool:
        """Return whether the worker has taken `steps` steps since the step count `since`, or has stopped training."""
        return self.steps - since >= steps or self.idle_sweeps > 2

    def reference_size(self, current_size: float) -> float:
        """Return the size with which other workers' updates are compared, or 0 if this worker offers none."""
        # A worker without steps of its own only returns the rounding errors of its merges.
        if self.quarantine_steps is not None or not self.steps:
            return 0.0
        return self.usual.size if self.usual.coverage >= 2 else max(self.usual.size, self.trial_size, current_size)


class DivergenceGuard:
    """Decides whose updates are accepted, deferred or discarded.

    Args:
        factor: How many times larger than the others' an update must be to begin a trial. Infinity disables the guard.
        is_idle: Returns whether the worker with a given name has taken no steps recently.

    Attributes:
        notices: Pairs of a worker's name and a log line about it that the server has not emitted yet.
    """

    def __init__(self, factor: float, is_idle: Callable[[str], bool]) -> None:
        self.notices: list[tuple[str, str]] = []
        self._factor = factor
        self._is_idle = is_idle
        self._workers: dict[str, _Worker] = {}

    def verdict(self, name: str) -> Verdict:
        worker = self._workers.get(name)
        return Verdict.ACCEPT if worker is None else worker.verdict

    def is_quarantined(self, name: str) -> bool:
        worker = self._workers.get(name)
        return worker is not None and worker.quarantine_steps is not None

    def find_diverged(self) -> list[str]:
        """Return the workers that keep sending large updates, from a step that another worker has passed unharmed."""
        workers = ((name, worker) for name, worker in self._workers.items() if worker.verdict is Verdict.DISCARD)
        return [name for name, worker in workers if worker.was_passed and worker.harmful_steps >= MAX_QUARANTINE_STEPS]

    def retain_workers(self, names: Collection[str]) -> None:
        """Forget all workers except the named ones."""
        self._workers = {name: self._workers[name] for name in names if name in self._workers}

    def on_contribution(self, name: str, incarnation: bytes, first_chunk: Contribution) -> None:
        """Take over the step counts and the loss in the first chunk of a worker's contribution."""
        worker = self._workers.get(name)
        if worker is None or worker.incarnation != incarnation:
            worker = _Worker(incarnation, first_chunk, _Standard(), checked_steps=first_chunk.total_steps)
            self._workers[name] = worker
        if first_chunk.num_edits > worker.latest.num_edits:
            worker.edited_steps = first_chunk.total_steps
        worker.latest = replace(first_chunk, values=b"", indices=b"")
        loss = first_chunk.loss
        if worker.steps - worker.edited_steps <= LOSS_WINDOW_STEPS and loss is not None and math.isfinite(loss):
            worker.usual.loss = max(loss, worker.usual.loss or loss)  # The loop has raised its loss on purpose.
            worker.was_normal = True

    def check_updates(
        self, rms_by_worker: Mapping[str, float], num_workers: int, fraction: float, coverage: float, *, is_last: bool
    ) -> None:
        """Renew the verdicts on the workers that have contributed to a bucket of parameters.

        Args:
            rms_by_worker: Root mean square of each update by worker name; 0 if it has no values.
            num_workers: Number of workers that take part in the run.
            fraction: Fraction of the model that the bucket covers.
            coverage: Fraction of the model's tensors of which the bucket contains values.
            is_last: Whether no later round could take a deferred update.
        """
        sizes = {}
        for name, rms in rms_by_worker.items():
            if (worker := self._workers.get(name)) is not None:
                update_steps = min(worker.latest.update_steps, MAX_UPDATE_STEPS)
                worker.update_steps = max(1.0, update_steps, worker.update_steps * 0.5**fraction)
                sizes[name] = rms / math.sqrt(worker.update_steps)
        references = ((worker.reference_size(sizes.get(name, 0.0)), name) for name, worker in self._workers.items())
        peers = sorted((size, name) for size, name in references if size)
        ranks = {name: rank for rank, (_, name) in enumerate(peers)}
        for name, size in sizes.items():
            worker = self._workers[name]
            new_steps = max(0, worker.steps - worker.checked_steps)
            worker.checked_steps = worker.steps
            worker.idle_sweeps = 0.0 if new_steps else worker.idle_sweeps + fraction * bool(size)
            peer_size, peer_name = _median_without(peers, ranks.get(name)) or (worker.usual.size, name)
            peer = self._workers[peer_name]
            reference = peer_size * _noise_ratio(worker.latest, peer.latest)
            if worker.verdict is Verdict.DISCARD:
                self._review_quarantine(worker, size, reference, peer, coverage, is_last=is_last)
            elif num_workers == 1 or math.isinf(self._factor):  # There is nobody to protect.
                worker.verdict = Verdict.ACCEPT
            elif self._is_harmful(worker, size, reference, peer):
                self._quarantine(name)
            else:
                self._continue_trial(worker, size, reference, is_last=is_last)
            if worker.verdict is Verdict.ACCEPT:
                self._record(worker, size, reference, new_steps, coverage)
                is_comparable = size > 0 and peer is not worker and worker.usual.coverage >= 2
                worker.was_normal |= is_comparable and size <= self._factor * reference
                if worker.quarantine_steps is not None:
                    worker.quarantine_steps = None
                    self.notices.append((name, f"worker {name} has recovered; its updates are used again"))
        self._release_if_all_are_quarantined()

    def _is_harmful(self, worker: _Worker, size: float, reference: float, peer: _Worker) -> bool:
        """Return whether the worker's updates are large, and its loss is much worse or unknown."""
        if worker.verdict is Verdict.DEFER:
            size = max(size, worker.trial_size)
        if not size > self._factor * reference > 0:
            return False
        is_extreme = size > EXTREME_SIZE_FACTOR * self._factor * reference
        loss = worker.latest.loss
        if loss is None:
            return is_extreme and size > self._factor * worker.usual.size
        if worker.quarantine_steps is not None:  # Its own standard dates from before the quarantine.
            return not loss < min(worker.usual.loss_limit(LOSS_TOLERANCE), peer.usual.loss_limit(LOSS_TOLERANCE))
        # Other data may explain a higher loss and somewhat larger updates.
        standard = worker if worker.was_normal or size <= 2 * self._factor * reference else peer
        first_step = worker.verdict_steps if worker.verdict is Verdict.DEFER else worker.steps
        may_be_schedule = not is_extreme and not self._has_passed(first_step)
        return not loss < standard.usual.loss_limit(SCHEDULE_LOSS_TOLERANCE if may_be_schedule else LOSS_TOLERANCE)

    def _continue_trial(self, worker: _Worker, size: float, reference: float, *, is_last: bool) -> None:
        """Begin, continue or end the trial of a worker against which there is no evidence so far."""
        if worker.verdict is Verdict.ACCEPT:
            # With no reference yet, this may be a worker that the previous server had quarantined.
            is_sudden = size > self._factor * max(reference, min(worker.trial_size, worker.usual.size))
            if not is_sudden or worker.latest.loss is None or not worker.steps:
                return
            worker.set_verdict(Verdict.DEFER, size)
        worker.trial_size = max(worker.trial_size, size)
        is_extreme = worker.trial_size > EXTREME_SIZE_FACTOR * self._factor * reference > 0
        is_repeated = worker.quarantine_steps is not None
        steps = LONG_TRIAL_STEPS if is_extreme or is_repeated else TRIAL_STEPS
        has_passed = worker.has_waited(steps, since=worker.verdict_steps)
        if is_last and is_repeated:
            worker.set_verdict(Verdict.DISCARD, 0.0)
        elif has_passed or is_last or worker.trial_size <= self._factor * reference:
            worker.verdict = Verdict.ACCEPT
            worker.usual.size = max(worker.usual.size, worker.trial_size)

    def _record(self, worker: _Worker, size: float, reference: float, new_steps: int, coverage: float) -> None:
        """Add an accepted update to the worker's standard."""
        is_normal = size <= self._factor * reference
        is_edit = not is_normal and worker.steps - worker.edited_steps <= 2 * LONG_TRIAL_STEPS
        worker.usual.record_size(size, new_steps, coverage if size else 0.0)
        if not is_edit:  # An edit says nothing about the learning rate.
            worker.usual.peak_size = max(worker.usual.peak_size, size)
        loss, usual_loss = worker.latest.loss, worker.usual.loss
        if loss is not None and math.isfinite(loss) and (is_normal or usual_loss is None or loss < usual_loss):
            worker.usual.record_loss(loss, new_steps)

    def _quarantine(self, name: str) -> None:
        worker = self._workers[name]
        worker.set_verdict(Verdict.DISCARD, 0.0)
        worker.large_steps = worker.steps
        worker.normal_coverage = 0.0
        if worker.quarantine_steps is not None:
            return
        worker.quarantine_steps = worker.steps
        worker.was_passed = False
        loss = worker.latest.loss
        evidence = "it reports no loss" if loss is None else f"its loss has risen to {loss:.3g}"
        text = (
            f"worker {name} may be diverging: its updates are unusually large, and {evidence}; they are discarded, "
            "which resets it to the global model"
        )
        self.notices.append((name, text))

    def _review_quarantine(
        self, worker: _Worker, size: float, reference: float, peer: _Worker, coverage: float, *, is_last: bool
    ) -> None:
        """Accept a worker again after a while without large updates, or give it a new trial if its loss is good."""
        assert worker.quarantine_steps is not None
        if size <= self._factor * reference:
            worker.normal_coverage += coverage * bool(size)
            if worker.normal_coverage >= 1 and worker.has_waited(TRIAL_STEPS, since=worker.large_steps):
                worker.verdict = Verdict.ACCEPT
            return
        worker.large_steps = worker.steps
        worker.normal_coverage = 0.0
        worker.was_passed = worker.was_passed or self._has_passed(worker.quarantine_steps + TRIAL_STEPS)
        is_due = worker.steps - worker.verdict_steps >= LONG_TRIAL_STEPS and not is_last
        is_extreme = size > EXTREME_SIZE_FACTOR * self._factor * reference
        has_loss = worker.latest.loss is not None
        if is_due and has_loss and not is_extreme and not self._is_harmful(worker, size, reference, peer):
            worker.set_verdict(Verdict.DEFER, size)

    def _has_passed(self, steps: int) -> bool:
        """Return whether a worker that is training, and whose updates are accepted, has taken more than `steps`."""
        accepted = (name for name, w in self._workers.items() if w.verdict is Verdict.ACCEPT and w.steps > steps)
        return not all(map(self._is_idle, accepted))

    def _release_if_all_are_quarantined(self) -> None:
        others = (name for name, w in self._workers.items() if w.harmful_steps < MAX_COMMON_QUARANTINE_STEPS)
        if not all(map(self._is_idle, others)):
            return
        workers = self._workers.items()
        for name in [n for n, w in workers if w.harmful_steps >= MAX_COMMON_QUARANTINE_STEPS and not w.was_passed]:
            del self._workers[name]
            self.notices.append((name, f"the loss has risen on all workers, so worker {name} is trusted again"))


def _noise_ratio(own: Contribution, other: Contribution) -> float:
    """Return how many times larger than another worker's updates a smaller batch makes a worker's, at least 1."""
    return math.sqrt(max(1.0, other.samples_per_step / own.samples_per_step)) if own.samples_per_step else 1.0


def _median_without(ordered: list[tuple[float, str]], rank: int | None) -> tuple[float, str] | None:
    """Return the upper median of a sorted list without the entry at `rank`, or None if no other entry exists."""
    count = len(ordered) - (rank is not None)
    if count == 0:
        return None
    middle = count // 2
    return ordered[middle + (rank is not None and rank <= middle)]
