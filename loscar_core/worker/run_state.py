"""What a worker knows about its run: which run it belongs to, its configuration, and how far it has progressed."""

from __future__ import annotations

from dataclasses import dataclass

from loscar_core.errors import MalformedMessageError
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

    def require_config(self) -> RunConfig:
        """Return the run's configuration, or raise MalformedMessageError if the server has sent no welcome."""
        if self.config is None:
            raise MalformedMessageError("the first message of a server must be a welcome")
        return self.config

    def trusts_config_of(self, welcome: Welcome) -> bool:
        """Return whether the configuration and the run time in `welcome` replace the worker's own.

        They do not if the server is still recovering both from the workers.
        """
        return not (welcome.recovering and self.initialized)

    def on_welcome(self, welcome: Welcome) -> None:
        self.run_id = welcome.run_id
        self.welcome = welcome
        if self.trusts_config_of(welcome):
            self.config = welcome.config


@dataclass(slots=True)
class RunProgress:
    """The progress of the run, as last reported by a server.

    Attributes:
        term: Term of the last welcome.
        server_id: ID of the server process that has sent that welcome.
        elapsed_s: Run time in seconds at which the current round opened; negative before the run has started.
        sync_interval_s: Seconds from the opening of the current round until the workers should contribute.
        pending_workers: Number of workers that the start or the end of the run is waiting for.
        global_steps: The run's step count, including the steps that the members have not sent yet.
        global_round: Last known round of the run while this worker is a straggler, whose asynchronous rounds are
            numbered separately; otherwise 0.
        is_discarded: Whether the divergence guard discards this worker's updates.
        wants_gradients: Whether the last commit has asked for the worker's mean gradients.
        min_step_s: Seconds that each of the worker's steps should take at least.
        data_are_alike: Whether the server has found the workers' data alike.
    """

    term: int = 0
    server_id: int = 0
    elapsed_s: float = -1.0
    sync_interval_s: float = 0.0
    pending_workers: int = 0
    global_steps: int = 0
    global_round: int = 0
    is_discarded: bool = False
    wants_gradients: bool = False
    min_step_s: float = 0.0
    data_are_alike: bool = False

    def on_welcome(self, welcome: Welcome, *, use_run_time: bool) -> None:
        self.pending_workers = welcome.pending_workers
        self.global_steps = max(self.global_steps, welcome.steps)
        self.term = welcome.term
        self.server_id = welcome.server_id
        if use_run_time:
            self.elapsed_s = welcome.elapsed_s

    def on_heartbeat_reply(self, reply: HeartbeatReply) -> None:
        self.pending_workers = reply.pending_workers
        self.global_steps = max(self.global_steps, reply.steps)
        self.global_round = reply.round or self.global_round
        self.is_discarded = reply.is_discarded
        self.min_step_s = reply.min_step_s
        self.data_are_alike = reply.data_are_alike

    def on_round_opened(self, elapsed_s: float, sync_interval_s: float) -> None:
        self.elapsed_s = elapsed_s
        self.sync_interval_s = sync_interval_s
