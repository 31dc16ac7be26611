"""Decides when a server that has the global model opens its first round."""

from __future__ import annotations

from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.round_plan import (
    resolve_selection,
)
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server.replication.catch_up import CatchUpSender
from loscar_core.server.rounds.sync_aggregator import SyncAggregator
from loscar_core.server.state import ServerPhase, ServerState

MIN_LATE_WORKER_WAIT_S = 10.0
"""Minimum seconds that round 1 waits for the remaining workers once a majority is ready."""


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

        # A recovery has already waited for further workers.
        if len(late) == len(workers) or not (server.has_committed_model or server.has_enough_workers()):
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
