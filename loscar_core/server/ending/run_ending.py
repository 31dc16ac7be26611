"""Decides when a run ends and for whom its end waits, and reports the training that the final model lacks."""

from __future__ import annotations

from collections.abc import Collection, Set

from loscar_core.protocol.config import FinalRound
from loscar_core.protocol.messages import (
    LogMessage,
)
from loscar_core.protocol.round_plan import RoundKind
from loscar_core.server.aggregation.accumulator import RoundAccumulator
from loscar_core.server.coordination import loop_reports
from loscar_core.server.ending.missing_final_updates import MissingFinalUpdateTracker, describe_missing_final_update
from loscar_core.server.ending.split_run_end import EndDeadlines
from loscar_core.server.membership.member import Member
from loscar_core.server.rounds.sync_aggregator import SyncAggregator
from loscar_core.server.state import ServerPhase, ServerState

ALL_WORKERS_DONE, LOOP_HAS_ENDED = "all workers have finished training", "the script's loop has ended"
"""The stop reasons of a run that has ended with its script."""


class RunEnding:
    """The end of a run on one server. What has to outlive this server is recorded in `server.ending`.

    Attributes:
        split_deadlines: Computes the deadlines of a run that splits a script's work.
    """

    def __init__(self, server: ServerState, aggregator: SyncAggregator, complete_stragglers: Set[bytes]) -> None:
        self.split_deadlines = EndDeadlines(server, aggregator)
        self._server = server
        self._aggregator = aggregator
        self._lost_progress = MissingFinalUpdateTracker(aggregator, complete_stragglers)
        self._deadlines: dict[bytes, float] = {}  # By incarnation.
        self._last_wait_message = ""  # The last log line about the workers that the final round waits for.
        self._has_reported_counts = False

    @property
    def has_final_round(self) -> bool:
        """Whether the run ends with a round over the whole model that collects every worker's remaining training."""
        return self._server.config.final_round is FinalRound.DENSE

    # --- When the run ends ----------------------------------------------------------------------------------

    def stop_at_limits(self, elapsed_s: float) -> None:
        """Mark the run as ending if it has reached its duration, its steps or its rounds."""
        config, ending, replica = self._server.config, self._server.ending, self._aggregator.replica
        if config.duration_s is not None and elapsed_s >= config.duration_s:
            ending.stop("the duration is over")
        if config.max_steps is not None and replica.steps >= config.max_steps:
            ending.stop(f"the run has reached {replica.steps} steps")
        if config.rounds is not None and replica.position.round >= config.rounds:
            ending.stop("all rounds are done")

    def find_reason_to_end(self) -> str | None:
        """Return why the run can end now that a worker has taken its last step, or None if it has to continue."""
        # A worker that has taken its last step may be missing the rounds. Only the final round waits for its update,
        # because its deadline does not pass while training rounds go on without it.
        done = {member.incarnation for member in self._server.members.workers() if member.stats.report.done}
        absent = self._aggregator.disconnected.reconnect_deadlines(self._server.now).keys()
        may_return = absent - done - self._aggregator.abandoned
        if self._server.phase is not ServerPhase.RUNNING or may_return or not self._server.members.by_peer:
            return None

        scheduler = self._server.split_run.scheduler
        is_cut_short = any(map(scheduler.end.has_given_up, scheduler.workers.values()))
        members, since_s = self._server.members, self._server.now - self._server.limits.recovery_timeout_s
        # Without split work, no other worker takes over the steps that a site has left undone.
        restarting = members.departures.restarting_names(
            since_s, includes_unfinished=not self._server.config.split_work
        )
        is_restarting = bool(restarting - members.names.by_name.keys())
        if all(member.stats.report.done for member in members.workers()) and not (is_cut_short or is_restarting):
            return ALL_WORKERS_DONE
        if self.split_deadlines.are_last_batches_trained():
            return LOOP_HAS_ENDED
        return None

    # --- For whom the end waits -----------------------------------------------------------------------------

    def abandon_late_workers(self) -> None:
        """Stop waiting for the workers that have passed their deadline at the end of a run that splits work."""
        self._deadlines = self.split_deadlines.find_deadlines()
        late = frozenset(worker for worker, due_s in self._deadlines.items() if due_s <= self._server.now)
        self._aggregator.set_abandoned(late)

    def pending_deadlines(self) -> list[float]:
        """Return the server times at which `abandon_late_workers` would give up further workers."""
        return [due_s for worker, due_s in self._deadlines.items() if worker not in self._aggregator.abandoned]

    def log_wait(self, incarnations: Collection[bytes]) -> None:
        """Log for which workers the final round waits, unless the previous line has said the same."""
        names = self._aggregator.disconnected.names_by_worker()
        names |= {member.incarnation: member.name for member in self._server.members.workers()}
        awaited = sorted(names[worker] for worker in incarnations)
        text = f"the final round waits for {', '.join(awaited)}"
        if text != self._last_wait_message:
            self._server.log(text)
            self._last_wait_message = text

    # --- What the final model lacks -------------------------------------------------------------------------

    def on_commit(self, accumulator: RoundAccumulator) -> None:
        """Record who has contributed to a committed round, and for how long the round has delayed the end."""
        self.split_deadlines.record_round_delay()
        if accumulator.plan.kind is RoundKind.FINAL:
            self._lost_progress.on_final_round(accumulator)

    def on_member_joined(self, member: Member) -> None:
        """Tell a worker that returns to the finished run if the final model lacks its last steps."""
        if self._server.phase is not ServerPhase.FINISHED or not self.has_final_round:
            return
        if (reason := self._server.ending.lost_progress.get(member.name)) is not None:
            self._server.send(member, LogMessage(describe_missing_final_update(member.name, reason)))
        elif self._lost_progress.missed_final_round(member):
            self._report_lost_progress({member.name: "it returned after the end"})

    def report_outcome(self) -> None:
        """Log which training the final model lacks."""
        if self.has_final_round:
            self._report_lost_progress(self._lost_progress.on_run_finished())
        if self._server.split_run.scheduler.ledger.done and not self._has_reported_counts:
            self._has_reported_counts = True
            loop_reports.report_counts(self._server, self._lost_progress.complete_workers())

    def _report_lost_progress(self, reasons: dict[str, str]) -> None:
        """Record and log that the final model lacks the last training steps of these workers, and notify them."""
        lost_progress = self._server.ending.lost_progress
        for name, reason in reasons.items():
            # Workers can join a finished run under ever new names, so the record needs a limit.
            if name not in lost_progress and len(lost_progress) < self._server.limits.max_workers:
                lost_progress[name] = reason
                self._server.warn(
                    describe_missing_final_update(name, reason), self._server.members.names.by_name.get(name)
                )
