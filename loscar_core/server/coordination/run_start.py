"""Decides when a server that has the global model opens its first round."""

from __future__ import annotations

from collections.abc import Mapping

from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.messages import (
    NUM_RECENT_ROUNDS,
)
from loscar_core.protocol.round_plan import (
    resolve_selection,
)
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server import effects as fx
from loscar_core.server.replication.catch_up import CatchUpSender
from loscar_core.server.rounds.sync_aggregator import SyncAggregator
from loscar_core.server.state import ServerPhase, ServerState

MIN_LATE_WORKER_WAIT_S = 10.0
"""Minimum seconds that round 1 waits for the remaining workers once a majority is ready."""

ROUND_RATE_MARGIN = 2.0
"""Factor by which the recent rate of rounds may exceed the run's average rate."""


class RunStart:
    """Waits until the workers have loaded the global model, but not indefinitely for the slowest of them."""

    def __init__(self, server: ServerState, aggregator: SyncAggregator, catch_up: CatchUpSender) -> None:
        self._server = server
        self._aggregator = aggregator
        self._catch_up = catch_up
        self._majority_ready_s: float | None = None  # Server time at which a majority was ready.

    def poll(self) -> bool:
        """Record how many workers are ready, and return whether the first round opens now."""
        server = self._server
        workers = server.members.workers()
        late = [member.name for member in workers if not member.is_ready]
        if 2 * len(late) < len(workers) and self._majority_ready_s is None:
            self._majority_ready_s = server.now

        if len(late) == len(workers) or not server.has_enough_workers():
            return False
        if late:
            if server.now < self.latest_start():
                return False
            server.log(f"not waiting for {late[0]} any longer: {len(late)} workers are not ready")
        return True

    def latest_start(self) -> float:
        """Return the server time at which the run starts without the workers that have not loaded the model yet.

        A recovered run waits briefly after the last join. A new run waits one round timeout after the last chunk of
        the model was sent. If slow workers can be switched to asynchronous updates, the wait after a majority has
        loaded the model is only as long as that majority needed.
        """
        if self._server.has_committed_model:
            return self._server.members.join_wait_start_s + max(
                self._server.limits.start_delay_s, self._server.limits.worker_timeout_s
            )
        latest_s = self._catch_up.last_sent_s + self._server.limits.round_timeout_s
        if self._majority_ready_s is None or self._aggregator.policy.reason_without_stragglers:
            return latest_s
        took_s = self._majority_ready_s - self._catch_up.created_s
        return min(latest_s, self._majority_ready_s + max(MIN_LATE_WORKER_WAIT_S, took_s))

    def record_start(self, elapsed_s: float) -> None:
        """Emit the event of the start, and expect the workers of the previous server back."""
        server, replica = self._server, self._aggregator.replica
        workers = server.members.workers()
        last_round = replica.position.round
        async_applied = {
            incarnation: entry.async_round
            for incarnation, entry in replica.inclusion.entries().items()
            if entry.async_round and entry.round == last_round
        }
        has_residual = self._aggregator.residual_lost_round < last_round
        server.emit(fx.RunStarted(replica.position, len(workers), elapsed_s, has_residual, async_applied))

        # Restarted scripts train again whatever the checkpoint lacks, so their predecessors have nothing to add.
        if not server.config.split_work or any(member.hello.has_model_state for member in workers):
            self._wait_for_previous_members(elapsed_s, server.accountant.saved_names, server.now)

    def _wait_for_previous_members(self, elapsed_s: float, names: Mapping[bytes, str], now: float) -> None:
        """Record the workers that the previous server probably had, so that the run's last round waits for them.

        These are the workers whose updates the recovered model included recently. It records rounds and no times, so
        the run's mean rate of rounds converts between the two. Stragglers contribute rarely and get a longer period.

        Args:
            elapsed_s: Run time of the recovered state in seconds.
            names: The known names, by incarnation. A worker is not awaited once a new process has taken its name.
        """
        aggregator = self._aggregator
        last_round = aggregator.replica.position.round
        if last_round == aggregator.config.generation_round:
            return  # No round was committed since the run started, was rolled back or was extended.
        rounds_per_s = ROUND_RATE_MARGIN * last_round / elapsed_s if elapsed_s > 0 else 0.0
        for worker, entry in aggregator.replica.inclusion.worker_entries().items():
            window_s = aggregator.limits.recovery_timeout_s
            if entry.async_round:
                window_s = max(window_s, aggregator.limits.slot_ttl_s)
            is_recent = last_round - entry.round <= max(NUM_RECENT_ROUNDS, window_s * rounds_per_s)
            if is_recent and entry.round > 0:
                aggregator.disconnected.add(worker, names.get(worker, ""), entry.round, now)

    def log_settings(self) -> None:
        """Log the settings that differ from what the options have asked for."""
        policy = self._aggregator.policy
        self._log_density_mismatch(self._aggregator.replica.vector.size)
        for line in policy.describe_omissions():
            self._server.log(line)

    def _log_density_mismatch(self, num_parameters: int) -> None:
        """Log the density of the rounds if it differs from the requested density by more than 2%."""
        config, count = self._server.config, self._aggregator.planner.tuner.count
        requested_count = config.requested_num_coordinates(num_parameters)
        if requested_count is None or config.selection in (SelectionKind.ALL, SelectionKind.TOPK):
            return
        if abs(count - requested_count) > requested_count / 50:
            kind = resolve_selection(config, num_parameters, self._server.limits.sizes).value
            density, requested = count / num_parameters, requested_count / num_parameters
            self._server.log(f"using density {density:.3g}: selection {kind} does not support {requested:.3g}")

    def report_changed_limits(self, recovered: RunConfig) -> None:
        """Log the limits of the run's length that this server sets differently from the previous one."""
        for flag, limit in recovered.with_server_overrides(self._server.config).run_length_limits.items():
            if limit != (previous := recovered.run_length_limits[flag]):
                old, new = ("unlimited" if value is None else f"{value:.12g}" for value in (previous, limit))
                text = f"{flag} changes from {old} to {new} for the rest of the run"
                self._server.warn_while(lambda: self._server.phase is not ServerPhase.FINISHED, text)
