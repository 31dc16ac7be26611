"""Finds out whether the workers' data differ, and then gives them equal weights and drift correction.

The updates raise the suspicion, after which the server asks for the workers' mean gradients. These decide, unless the
workers cannot send any. Their exchange is independent of the rounds, and ends if they turn out to be alike.
"""

from __future__ import annotations

from loscar_core.errors import MalformedMessageError
from loscar_core.protocol.messages import Contribution, GradientBlock, LogMessage
from loscar_core.protocol.round_plan import RoundPlan
from loscar_core.server import effects as fx
from loscar_core.server.aggregation.divergence_guard import Verdict
from loscar_core.server.aggregation.drift import GradientAverager
from loscar_core.server.aggregation.update_drift import UpdateDriftMeter
from loscar_core.server.membership.member import Member
from loscar_core.server.rounds.sync_aggregator import SyncAggregator
from loscar_core.server.state import ServerState

SUSPICIOUS_DRIFT, HIGH_DRIFT = 0.33, 0.52
"""The server asks for gradients above the first of these drifts of the updates. A single window needs the second."""

NEGLIGIBLE_DRIFT = 0.1
"""Updates with less drift are noise, even if a first window has looked suspicious."""

SUSPICION_MARGIN = 0.15
"""After the gradients have been alike, the drift of the updates must rise by this much, or another worker must join."""

MAX_SGD_STEPS_TO_START, MAX_SGD_STEPS_TO_CONTINUE = 32, 48
"""With more steps between two averages, the correction harms optimizers that do not normalize, such as SGD."""

DATA_DIFFER = (
    "the workers' data differ, so `--aggregation auto` weights all workers equally, however fast they are. If faster "
    "workers should count more, pass `--aggregation adaptive`"
)
CORRECTION_STARTED = (
    "drift correction is active, because the workers' gradients differ. It costs a quarter more traffic, and memory "
    "for two more copies of the trainable parameters. Meanwhile, the outer step has no momentum, and "
    "`--aggregation auto` weights all workers equally"
)
DATA_ARE_ALIKE = "the workers' gradients no longer differ, so drift correction and equal weights pause"


class DifferentData:
    """Sets the aggregator's `wants_gradients`, and what its weighting knows about the data and the correction."""

    def __init__(self, server: ServerState, aggregator: SyncAggregator) -> None:
        self._server = server
        self._aggregator = aggregator
        self._weighting = aggregator.weighting
        self._num_parameters = aggregator.replica.vector.size
        self._updates = UpdateDriftMeter(self._num_parameters)
        self._gradients = GradientAverager(self._num_parameters)
        self._cleared_drift = 0.0  # Of the updates, when the gradients were last found alike.
        self._cleared_names: set[str] = set()

    def _list_training_workers(self) -> list[Member]:
        work = self._weighting.work
        return [
            m for m in self._server.members.workers() if not (work.is_idle(m.name) or self._server.is_quarantined(m))
        ]

    def on_contribution(self, member: Member, message: Contribution) -> None:
        """Sample a bucket of a worker's update, which its open round has just accepted."""
        accumulator = self._aggregator.aggregator_for(member).open_round
        record = self._weighting.work.records.get(member.name)
        if not self._aggregator.policy.detects_different_data or accumulator is None or record is None:
            return
        bucket, selected = accumulator.buckets[message.bucket], accumulator.indexer
        is_trusted = self._weighting.guard.verdict(member.name) is Verdict.ACCEPT
        if is_trusted and isinstance(selected, slice) and not bucket.is_buffer:
            update = accumulator.update_of(member.slot, message.bucket)
            previous_steps = record.total_steps - record.update_steps
            self._updates.add_update(member.peer, selected.start + bucket.start, update, previous_steps)

    def on_commit(self, plan: RoundPlan) -> None:
        """Decide whether the workers should send gradients, if this round completes a window of their updates."""
        aggregator, records = self._aggregator, self._weighting.work.records
        if not (aggregator.policy.detects_different_data and plan.kind.is_regular):
            return
        training = [member for member in self._list_training_workers() if member.name in records]
        steps = {member.peer: records[member.name].total_steps for member in training}
        previous_drift = self._updates.drift
        if not self._updates.end_round(plan.count / self._num_parameters, steps):
            return

        names, drift = {member.name for member in training}, self._updates.drift
        is_noise = drift < NEGLIGIBLE_DRIFT and not self._gradients.differ
        if aggregator.wants_gradients and (self._gradients.are_alike or is_noise):
            aggregator.wants_gradients = False
            self._gradients = GradientAverager(self._num_parameters)
            self._cleared_drift = drift
            self._cleared_names = names
        elif not aggregator.wants_gradients:
            threshold = SUSPICIOUS_DRIFT if self._updates.num_windows > 1 else HIGH_DRIFT
            if names <= self._cleared_names:
                threshold = max(threshold, self._cleared_drift + SUSPICION_MARGIN)
            aggregator.wants_gradients = drift > threshold

        # Noise can make one window of gradients look different, and windows that are far apart can look alike.
        self._gradients.trusts_first_window = max(drift, previous_drift) > HIGH_DRIFT
        self._gradients.may_become_alike = max(drift, previous_drift) < SUSPICIOUS_DRIFT
        self._apply_verdict()

    def on_gradient_block(self, member: Member, message: GradientBlock) -> None:
        """Store a worker's mean gradient, and reply with the average of its block when that is due.

        Raises:
            MalformedMessageError: If the run never asks for gradients, or the block is invalid.
        """
        server, aggregator = self._server, self._aggregator
        if not (aggregator.config.drift_correction or aggregator.policy.detects_different_data):
            raise MalformedMessageError("received a gradient, but the run has no drift correction")
        if not (aggregator.config.drift_correction or aggregator.wants_gradients):
            return  # The worker will learn that from its next commit.

        # The average neither includes nor waits for a worker that is idle or diverging.
        trusted = {other.peer for other in self._list_training_workers()}
        if not server.is_quarantined(member):
            trusted.add(member.peer)
        awaited_peers = trusted & {other.peer for other in server.members.active()}
        if not self._gradients.add(member.peer, message, awaited_peers):
            return
        for peers, reply in self._gradients.average(message.block, trusted, may_correct=self._would_correction_help()):
            server.emit(fx.SendToPeers(peers, reply))
        self._apply_verdict()

    def _would_correction_help(self) -> bool:
        records = [record for record in self._weighting.work.records.values() if record.total_steps]
        if self._aggregator.config.drift_correction or all(record.has_averaged_momentum for record in records):
            return True
        max_steps = MAX_SGD_STEPS_TO_CONTINUE if self._weighting.corrects_drift else MAX_SGD_STEPS_TO_START
        return max(record.update_steps for record in records) <= max_steps

    def _apply_verdict(self) -> None:
        """Choose the weights and the outer step that suit the data, and tell the users about a change."""
        weighting, gradients = self._weighting, self._gradients
        weighting.data_are_alike = self._updates.num_windows > 1 and not self._aggregator.wants_gradients
        data_differ = gradients.differ
        if not gradients.is_measured and self._aggregator.wants_gradients:
            data_differ = self._updates.drift > (SUSPICIOUS_DRIFT if weighting.data_differ else HIGH_DRIFT)
        corrects_drift = gradients.differ and self._would_correction_help()
        if (data_differ, corrects_drift) == (weighting.data_differ, weighting.corrects_drift):
            return

        is_news = data_differ != weighting.data_differ or corrects_drift
        weighting.data_differ = data_differ
        weighting.corrects_drift = corrects_drift
        if is_news:
            text = CORRECTION_STARTED if corrects_drift else DATA_DIFFER if data_differ else DATA_ARE_ALIKE
            self._server.log(text)
            self._server.broadcast(LogMessage(text, is_informational=True))
