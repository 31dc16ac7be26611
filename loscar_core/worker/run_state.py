"""What a worker knows about its run: which run it belongs to, its configuration, and how far it has progressed."""

from __future__ import annotations

from dataclasses import dataclass

from loscar_core.errors import MalformedMessageError, RoundMismatchError
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.messages import HeartbeatReply, StopRun, Welcome


class JoinedRun:
    """The run that a worker has joined or is about to join.

    Args:
        run_id: ID of the run to join, 16 bytes; empty to join any run.

    Attributes:
        accepts_any_run: Whether the worker may switch to another run as long as it has committed no round.
        welcome: The last accepted welcome message, or None.
        config: Configuration of the run, or None before the first welcome.
        initialized: Whether the worker has the run's global model, rather than only its own initial model.
        stop_request: The pending request to end the run, or None.
    """

    def __init__(self, run_id: bytes) -> None:
        self.run_id = run_id
        self.accepts_any_run = not run_id
        self.welcome: Welcome | None = None
        self.config: RunConfig | None = None
        self.initialized = False
        self.stop_request: StopRun | None = None
        self._next_config: RunConfig | None = None  # Replaces `config` once the new generation's snapshot has arrived.

    @property
    def was_restarted(self) -> bool:
        """Whether the run was rolled back, extended or replaced, and the worker still has the state from before."""
        return self._next_config is not None

    def require_config(self) -> RunConfig:
        """Return the run's configuration, or raise MalformedMessageError if the server has sent no welcome."""
        if self.config is None:
            raise MalformedMessageError("the first message of a server must be a welcome")
        return self.config

    def detect_restart(self, welcome: Welcome, *, has_rounds: bool) -> None:
        """Set `was_restarted` if the welcome makes the worker's state obsolete, and drop any older stop request.

        Args:
            has_rounds: Whether the worker's replica has a committed round, which ties it to one start of the run.
        """
        self._next_config = None
        if self.config is None or not self.initialized or welcome.recovering:
            return
        was_replaced = has_rounds and welcome.config.start_id != self.config.start_id
        if was_replaced or welcome.config.generation > self.config.generation:
            self._next_config = welcome.config
            self.stop_request = None

    def accept_restart(self) -> RunConfig:
        """Switch to the configuration of the rolled-back or extended run, whose model has arrived, and return it."""
        self.config = self._next_config
        self._next_config = None
        return self.require_config()

    def trusts_config_of(self, welcome: Welcome) -> bool:
        """Return whether the configuration and the run time in `welcome` replace the worker's own.

        They do not if the server is still recovering both from the workers, or if the run was rolled back or
        extended and its model has not arrived yet.
        """
        return not (welcome.recovering and self.initialized) and not self.was_restarted

    def on_welcome(self, welcome: Welcome) -> None:
        self.run_id = welcome.run_id
        self.welcome = welcome
        if self.trusts_config_of(welcome):
            self.config = welcome.config


@dataclass(slots=True)
class RunProgress:
    """The progress of the run, as last reported by a server.

    Attributes:
        term: Latest term in which this worker has seen a round open.
        highest_seen_term: Latest term that any server has announced, even if no round opened in it.
        elapsed_s: Run time in seconds at which the current round opened; negative before the run has started.
        sync_interval_s: Seconds from the opening of the current round until the workers should contribute.
        pending_workers: Number of workers that the start or the end of the run is waiting for.
        global_steps: The run's step count, including the steps that the members have not sent yet.
        global_round: Last known round of the run while this worker is a straggler, whose asynchronous rounds are
            numbered separately; otherwise 0.
    """

    term: int = 0
    highest_seen_term: int = 0
    elapsed_s: float = -1.0
    sync_interval_s: float = 0.0
    pending_workers: int = 0
    global_steps: int = 0
    global_round: int = 0

    def forget_terms(self) -> None:
        """Reset the terms, because the worker moves to a run with a history of its own."""
        self.term = self.highest_seen_term = 0

    def check_term(self, welcome: Welcome) -> None:
        """Raise RoundMismatchError if the server is stale, because this worker has seen a later term."""
        if welcome.term < self.term and not welcome.recovering:
            raise RoundMismatchError("this server is outdated: the worker has been connected to a newer one")

    def on_welcome(self, welcome: Welcome, *, use_run_time: bool) -> None:
        self.pending_workers = welcome.pending_workers
        self.global_steps = max(self.global_steps, welcome.steps)
        self.highest_seen_term = max(self.highest_seen_term, welcome.term)
        if use_run_time:
            self.elapsed_s = welcome.elapsed_s

    def on_heartbeat_reply(self, reply: HeartbeatReply) -> None:
        self.pending_workers = reply.pending_workers
        self.global_steps = max(self.global_steps, reply.steps)
        self.global_round = reply.round or self.global_round

    def on_round_opened(self, server_term: int, elapsed_s: float, sync_interval_s: float) -> None:
        """Record the round's timing and enter the server's term.

        A worker enters a term only when a round opens, because a server may start a term and never use it.
        """
        self.term = max(self.term, server_term)
        self.elapsed_s = elapsed_s
        self.sync_interval_s = sync_interval_s
