"""The divergence guard: keeps the updates of a worker whose training does harm out of the global model.

A large update is no evidence of harm: a schedule may have raised the learning rate, or a layer may have begun to train,
and the fastest worker gets there first. Its size only tells the server to wait for evidence.

1. An update that is much larger than the other workers' begins a *trial*, in which rounds defer the worker's updates.
   The worker keeps them and goes on training, so its next losses show what they did to its model.
2. If the loss has not become much worse, the deferred training is accepted in full.
3. Otherwise the worker is *quarantined*: its updates are acknowledged without any weight. Because a worker subtracts
   what it has sent from its model, this resets it to the global model. Another trial follows.
4. If these trials show that the worker's data have changed, its training is accepted although its loss is still high.

Sites with different data have different losses, so only a rise above a worker's own earlier losses is evidence of harm.
Its history begins with the loss of its first step, which it also reports to a new server. A site that joins
or returns raises the others' losses too, so these may be as high as that site's own loss for a while.

The guard protects against accidents. It is no defense against a worker that reports false losses.

Each rule has a case that fails without it, in tests/protocol/test_divergence_guard_rules.py or test_recovery.py.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, replace
from enum import Enum, auto

from loscar_core.protocol.messages import LOSS_WINDOW_STEPS, Contribution
from loscar_core.server.aggregation.data_change import DataChangeDetector

TRIAL_STEPS = 2 * LOSS_WINDOW_STEPS
"""Length of a trial, and of the history of losses and sizes with which it is compared."""

LOSS_TOLERANCE = 0.1
"""Relative rise above the highest recent loss that is evidence of harm."""

SMALL_LOSS_FRACTION, SMALL_LOSS_FACTOR = 0.1, 3.0
"""Below this fraction of the workers' highest first loss, a loss may exceed its usual limit by this factor."""

ZERO_LOSS = 1e-6
"""A loss that has been this close to zero does not measure quality. That of a policy gradient rises with a reward."""

EXTREME_SIZE_FACTOR = 10.0
"""If a worker reports no loss, an update of this many times the size that begins a trial is evidence of harm."""

MIN_FRACTION_OF_PEAK_SIZE = 0.25
"""The usual size never falls below this fraction of its peak, so that an earlier learning rate needs no trial."""

NEWCOMER_STEPS = 2 * TRIAL_STEPS
"""A worker with fewer steps may be warming up, so its updates are no standard for those of a much older worker."""

MAX_ALIGNED_STEPS = 64
"""So many first steps of a model may point one way, so that their sum grows with their number and not with its root."""

SETTLING_STEPS = 4 * TRIAL_STEPS
"""For this many steps after another site's arrival, a worker's optimizer and drift correction adapt to the new data."""

QUARANTINE_SIZE_FRACTION = 0.5
"""In a quarantine, a high loss counts from this fraction of the size on. The others' updates grow to repair harm."""

MAX_QUARANTINE_STEPS = 300

MAX_UPDATE_STEPS = 100_000
"""Bounds the size that a false step count can hide."""


class Verdict(Enum):
    """What a round does with a worker's updates."""

    ACCEPT = auto()
    DEFER = auto()
    DISCARD = auto()


@dataclass(slots=True)
class _Worker:
    """What the guard knows about one worker process.

    A size is the root mean square of an update, divided by the root of its steps, because noise dominates updates.

    Attributes:
        latest: The first chunk of the worker's latest contribution, which has its step counts and its loss.
        size: Largest size of its recent updates. It decays only while they are accepted.
        accepted_size, peak_size: The latest and the largest `size` with which an update was accepted.
        tried_size: The `size` with which it has passed a trial, as long as its updates stay large; otherwise 0.
        losses: Step counts and losses of its recent accepted updates, oldest first.
        arrival_steps: Step count at which it last returned from an absence, or 0.
        has_trained_apart: Whether an update has held more steps than a trial, as after an absence or on a slow link.
        excused_loss, excused_until: A loss that is no evidence of harm, and the step count at which that ends.
        checked_steps: Step count at the last update that was checked.
        checked_sweeps: How often the updates that were checked have covered the model.
        is_broken: Whether its loss is not finite and its last update was empty, as if its weights are NaN.
        verdict_steps: Step count at which `verdict` began.
        verdict_sweeps: How often its updates have covered the model since then.
        quarantine_steps: Step count at which its quarantine began, or None. A new trial does not end the quarantine.
        peer_losses: In a quarantine, all workers' losses at the time to which `losses` refers, by incarnation.
        data_change: In a quarantine, what its losses show about the cause.
    """

    incarnation: bytes
    latest: Contribution
    size: float = 0.0
    accepted_size: float = 0.0
    peak_size: float = 0.0
    tried_size: float = 0.0
    losses: deque[tuple[int, float]] = field(default_factory=deque)
    arrival_steps: int = 0
    has_trained_apart: bool = False
    excused_loss: float = -math.inf
    excused_until: int = 0
    checked_steps: int = 0
    checked_sweeps: float = 0.0
    is_broken: bool = False
    verdict: Verdict = Verdict.ACCEPT
    verdict_steps: int = 0
    verdict_sweeps: float = 0.0
    quarantine_steps: int | None = None
    peer_losses: dict[bytes, float] = field(default_factory=dict)
    data_change: DataChangeDetector = field(default_factory=DataChangeDetector)

    @property
    def steps(self) -> int:
        return self.latest.total_steps

    @property
    def harmful_steps(self) -> int:
        """Steps from the beginning of its quarantine to the trial that it has just failed, or 0."""
        return self.verdict_steps - (self.quarantine_steps or 0) if self.verdict is Verdict.DISCARD else 0

    @property
    def loss_limit(self) -> float:
        """The loss above which the model is much worse than usual."""
        highest = max((loss for _, loss in self.losses), default=math.inf)
        return max(highest, (1 + LOSS_TOLERANCE) * highest)

    def set_verdict(self, verdict: Verdict) -> None:
        self.verdict = verdict
        self.verdict_steps = self.steps
        self.verdict_sweeps = 0.0

    def record_size(self, rms: float, fraction: float) -> None:
        """Account for an update that covers `fraction` of the model."""
        if self.verdict is Verdict.ACCEPT:
            # Only some tensors have the largest updates, so the decay also waits for whole sweeps.
            self.size *= 0.5 ** min(max(0, self.steps - self.checked_steps) / TRIAL_STEPS, fraction / 2)
        self.is_broken = not rms and not math.isfinite(self.latest.loss or 0.0)
        self.checked_steps = self.steps
        self.checked_sweeps += fraction * bool(rms)
        self.verdict_sweeps += fraction * bool(rms)
        if self.latest.update_steps:  # Otherwise the update only repeats quantization errors.
            self.size = max(self.size, rms / math.sqrt(min(self.latest.update_steps, MAX_UPDATE_STEPS)))

    def excuse(self, loss: float) -> None:
        if loss > self.excused_loss or self.steps >= self.excused_until:
            self.excused_loss = loss
            self.excused_until = self.steps + SETTLING_STEPS

    def record_loss(self, loss: float) -> None:
        if not self.losses or self.steps > self.losses[-1][0]:
            self.losses.append((self.steps, loss))
        while len(self.losses) > 1 and self.losses[1][0] <= self.steps - TRIAL_STEPS:
            self.losses.popleft()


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
        self._first_loss = 0.0  # The highest of any worker. A late one's first loss is that of a trained model.

    def verdict(self, name: str) -> Verdict:
        worker = self._workers.get(name)
        return Verdict.ACCEPT if worker is None else worker.verdict

    def has_large_update(self, name: str) -> bool:
        """Return whether a worker is in a trial, or has passed one and still sends large updates."""
        return name in self._workers and (self.verdict(name) is Verdict.DEFER or self._workers[name].tried_size > 0)

    def is_quarantined(self, name: str) -> bool:
        worker = self._workers.get(name)
        return worker is not None and worker.quarantine_steps is not None

    def find_diverged(self) -> list[str]:
        """Return the workers that keep failing their trials, from a step that another worker has passed unharmed."""
        passed_steps = max((w.steps for w in self._workers.values() if w.verdict is Verdict.ACCEPT), default=0)
        failing = ((name, w) for name, w in self._workers.items() if w.harmful_steps >= MAX_QUARANTINE_STEPS)
        return [name for name, worker in failing if passed_steps > (worker.quarantine_steps or 0) + TRIAL_STEPS]

    def retain_workers(self, names: Collection[str]) -> None:
        """Forget all workers except the named ones."""
        self._workers = {name: self._workers[name] for name in names if name in self._workers}

    def on_contribution(self, name: str, incarnation: bytes, first_chunk: Contribution) -> None:
        """Take over the step counts and the loss in the first chunk of a worker's contribution."""
        worker = self._workers.get(name)
        if worker is None or worker.incarnation != incarnation:
            worker = self._workers[name] = _Worker(incarnation, first_chunk)
        if not worker.losses and first_chunk.first_loss is not None and math.isfinite(first_chunk.first_loss):
            worker.losses.append((0, first_chunk.first_loss))
            self._first_loss = max(self._first_loss, first_chunk.first_loss)

        # A restarted server knows only the first loss, against which the harm done during its outage would not show.
        if first_chunk.is_quarantined and not worker.checked_steps:
            self._quarantine(name)

        # The loop may have raised its loss on purpose, or the model may have forgotten the data of an absent worker.
        # The earlier losses are then no standard for the next ones.
        was_away = worker.verdict is Verdict.ACCEPT and (first_chunk.missed_steps > TRIAL_STEPS or self._is_idle(name))
        if first_chunk.num_edits > worker.latest.num_edits or (was_away and first_chunk.total_steps):
            worker.losses = deque([(first_chunk.total_steps, math.inf)])
            worker.arrival_steps = first_chunk.total_steps

        # An arriving site pulls the model toward its own data, the more so the higher its loss is.
        if worker.steps < first_chunk.total_steps or not worker.checked_steps:
            self._excuse_others(worker, first_chunk)
        worker.latest = replace(first_chunk, values=b"")
        worker.has_trained_apart |= first_chunk.update_steps > TRIAL_STEPS
        if first_chunk.loss is not None and abs(first_chunk.loss) < ZERO_LOSS and self._factor < math.inf:
            self._factor = math.inf
            self.notices.append((name, f"the divergence guard is off, because the loss of worker {name} can be 0"))

    def _excuse_others(self, worker: _Worker, first_chunk: Contribution) -> None:
        """Let the established workers have the loss of `worker` for a while, if it has just joined or returned."""
        is_new = worker.checked_steps < worker.arrival_steps + LOSS_WINDOW_STEPS
        if not is_new or first_chunk.loss is None or not math.isfinite(first_chunk.loss):
            return
        for other in self._workers.values():
            if other is not worker and other.quarantine_steps is None and other.checked_steps > NEWCOMER_STEPS:
                other.excuse(first_chunk.loss)

    def check_updates(
        self, rms_by_worker: Mapping[str, float], num_workers: int, fraction: float, *, is_last: bool
    ) -> None:
        """Renew the verdicts on the workers that have contributed to a bucket of parameters.

        Args:
            rms_by_worker: Root mean square of each update by worker name; 0 if it has no values.
            num_workers: Number of workers that take part in the run.
            fraction: Fraction of the model that the bucket covers.
            is_last: Whether no later round could take a deferred update. This always applies to a leaving worker.
        """
        senders = {name: self._workers[name] for name in rms_by_worker if name in self._workers}
        for name, worker in senders.items():
            worker.record_size(rms_by_worker[name], fraction)

        # A broken worker's empty updates are no standard, and it has no training that the guard could protect.
        working = [worker for worker in self._workers.values() if not worker.is_broken]
        num_working = num_workers - (len(self._workers) - len(working))

        # Compare each worker with the median trusted worker, or with its own past if that worker has only just begun.
        trusted = (worker for worker in working if worker.size and worker.quarantine_steps is None)
        by_size = sorted(trusted, key=lambda worker: worker.size)
        middle = by_size[(len(by_size) - 1) // 2 :][:2]
        for name, worker in senders.items():
            peer = next((other for other in middle if other is not worker), worker)
            if peer.steps < min(NEWCOMER_STEPS, worker.steps / 2) and worker.peak_size:
                peer = worker
            is_alone = num_working + worker.is_broken == 1
            self._renew_verdict(name, peer, is_alone=is_alone, is_last=is_last or worker.latest.is_leaving)
        self._release_if_all_are_quarantined()

    def _renew_verdict(self, name: str, peer: _Worker, *, is_alone: bool, is_last: bool) -> None:
        """Accept, defer or discard a worker's updates, by their size relative to those of `peer` and by its loss."""
        worker = self._workers[name]
        usual_size = worker.accepted_size if peer is worker else peer.size
        ratio = worker.size / self._factor / max(usual_size, MIN_FRACTION_OF_PEAK_SIZE * peer.peak_size, 1e-30)
        if 0 < worker.latest.samples_per_step < peer.latest.samples_per_step:
            # Smaller batches have noisier gradients and losses, and they get less weight in the average.
            ratio *= math.sqrt(worker.latest.samples_per_step / peer.latest.samples_per_step)
        if 0 < peer.steps < min(LOSS_WINDOW_STEPS, worker.latest.update_steps):
            ratio *= math.sqrt(peer.steps / min(worker.latest.update_steps, MAX_ALIGNED_STEPS))
        min_ratio = 1.0 if worker.quarantine_steps is None else QUARANTINE_SIZE_FRACTION
        if worker.quarantine_steps is not None:
            worker.data_change.record_loss(worker.latest.loss, is_in_trial=worker.verdict is Verdict.DEFER)

        # After a sweep of discarded updates, a worker is back at the global model and gets another trial.
        if worker.verdict is Verdict.DISCARD:
            if worker.verdict_sweeps >= 1 and worker.steps >= worker.verdict_steps + LOSS_WINDOW_STEPS:
                worker.size = 0.0
                worker.set_verdict(Verdict.DISCARD if is_last else Verdict.DEFER)
        elif is_alone:  # There is nobody to protect.
            self._accept(name, is_large=False)
        elif ratio > min_ratio and usual_size and _is_harmful(worker, peer, ratio, self._first_loss):
            # A plain loop joins after its first backward pass, so only its second step has a loss. Without a loss, the
            # peer's size is the only standard, and a part of the model may have had no training by chance.
            if worker.latest.loss is None and (worker.steps == 1 or peer.checked_sweeps < 1) and not is_last:
                worker.set_verdict(Verdict.DEFER)
            elif worker.quarantine_steps is None:
                self._quarantine(name)
            else:
                self._judge_retrial(name, is_last=is_last)

        # A large update that has not proved harmful waits for more losses, unless no later round could take it.
        elif not self._awaits_evidence(name, is_large=ratio > 1):
            self._accept(name, is_large=ratio > 1)
        elif is_last:
            if worker.quarantine_steps is None:
                self._accept(name, is_large=True)
            else:
                self._quarantine(name)
        elif worker.verdict is Verdict.ACCEPT:
            worker.set_verdict(Verdict.DEFER)

    def _judge_retrial(self, name: str, *, is_last: bool) -> None:
        """End or continue the trial of a quarantined worker whose loss is still high."""
        worker = self._workers[name]
        if worker.data_change.has_new_data:
            for other in self._workers.values():  # The new data pull the model away, as those of an arriving site do.
                other.excuse(worker.data_change.reset_loss)
            self._accept(name, is_large=True)
        elif is_last or not (worker.data_change.needs_full_trial and self._awaits_evidence(name, is_large=True)):
            self._quarantine(name)

    def _awaits_evidence(self, name: str, *, is_large: bool) -> bool:
        """Return whether a trial must begin or continue, for a worker against which there is no evidence so far."""
        worker = self._workers[name]
        if worker.quarantine_steps is not None and worker.verdict_sweeps < 1:
            return True  # The size of its updates is not known yet.
        if not is_large or worker.latest.loss is None:
            return False
        if worker.verdict is Verdict.ACCEPT:
            return worker.size > self._factor * worker.tried_size
        return worker.steps < worker.verdict_steps + TRIAL_STEPS and not self._is_idle(name)

    def _accept(self, name: str, *, is_large: bool) -> None:
        worker = self._workers[name]
        if worker.verdict is Verdict.DEFER or not is_large:
            worker.tried_size = worker.size * is_large
        worker.verdict = Verdict.ACCEPT
        worker.accepted_size = worker.size
        worker.peak_size = max(worker.peak_size, worker.size)
        if worker.latest.loss is not None and math.isfinite(worker.latest.loss):
            worker.record_loss(worker.latest.loss)
        if worker.quarantine_steps is not None:
            worker.quarantine_steps = None
            worker.peer_losses.clear()
            self.notices.append((name, f"worker {name} has recovered; its updates are used again"))

    def _quarantine(self, name: str) -> None:
        worker = self._workers[name]
        worker.set_verdict(Verdict.DISCARD)
        if worker.quarantine_steps is not None:
            return
        worker.quarantine_steps = worker.steps
        worker.data_change = DataChangeDetector()
        worker.data_change.record_loss(worker.latest.loss, is_in_trial=False)

        # A new server knows only the first loss of a worker that has long been training.
        has_old_history = len(worker.losses) == 1 and worker.steps > worker.losses[0][0] + NEWCOMER_STEPS
        for other in self._workers.values():
            peer_loss = other.latest.first_loss if has_old_history else other.latest.loss
            worker.peer_losses[other.incarnation] = peer_loss or 0.0

        # A worker copies its values in advance, so the last accepted update may have come with a later, harmed loss.
        if len(worker.losses) > 1:
            worker.losses.pop()

        loss = worker.latest.loss
        evidence = "it reports no loss" if loss is None else f"its loss has risen to {loss:.3g}"
        text = (
            f"worker {name} may be diverging: its updates are unusually large, and {evidence}; they are discarded, "
            "which resets it to the global model"
        )
        self.notices.append((name, text))

    def _release_if_all_are_quarantined(self) -> None:
        """Forget the history if all working members keep failing, because their script then causes the higher loss."""
        if all(w.harmful_steps >= TRIAL_STEPS or self._is_idle(name) for name, w in self._workers.items()):
            for name in [name for name, worker in self._workers.items() if worker.harmful_steps >= TRIAL_STEPS]:
                self._workers = {}
                self.notices.append((name, f"the loss has risen on all workers, so worker {name} is trusted again"))


def _is_harmful(worker: _Worker, peer: _Worker, size_ratio: float, first_loss: float) -> bool:
    """Return whether there is evidence against a worker whose updates are `size_ratio` times too large."""
    if worker.latest.loss is None:
        return size_ratio > EXTREME_SIZE_FACTOR
    limit = worker.loss_limit
    earlier_peer_loss = worker.peer_losses.get(peer.incarnation, 0.0)
    if limit > 0 and 0 < peer.loss_limit < earlier_peer_loss:
        # A quarantined worker restarts from a model that has improved since its last accepted loss.
        limit *= peer.loss_limit / earlier_peer_loss
    if worker.losses and worker.losses[-1][0] < LOSS_WINDOW_STEPS:
        # The loss of a few batches may be low by chance, so a loss that is usual for another worker is excused too.
        peer_steps = peer.losses[-1][0] if peer.losses else 1
        limit = max(limit, peer.loss_limit * math.sqrt(max(1.0, LOSS_WINDOW_STEPS / max(1, peer_steps))))
    if worker.steps < worker.excused_until:
        limit = max(limit, worker.excused_loss)

    # A few hard samples dominate a loss near zero, so it fluctuates widely. A quarantine by mistake would make the
    # model forget a site's data, and the site's loss would then never fall below the limit again.
    small_loss = SMALL_LOSS_FRACTION * first_loss
    # A worker that has trained apart may have overfitted its own data, so the others' loss is usual for it too.
    usual_loss = max(limit, peer.loss_limit) if worker.has_trained_apart else limit
    return not worker.latest.loss < max(limit, min(SMALL_LOSS_FACTOR * usual_loss, small_loss))
