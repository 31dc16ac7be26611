"""The contents of a server checkpoint. `loscar_proto.formats.checkpoint` defines the file format."""

from __future__ import annotations

from dataclasses import dataclass, field

from loscar_core.errors import MalformedMessageError
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.global_model_replica import Floats, GlobalModelReplica
from loscar_core.protocol.messages import Validation, WorkReport
from loscar_core.protocol.model_layout import Layout
from loscar_core.split_work.micro_batches import MicroBatchLedger, MicroBatchReport

MAX_BATCHES = 1 << 62
MAX_ALONE_S = 1e9
"""Bounds of a worker's totals, so that false reports cannot make a checkpoint invalid."""


@dataclass(frozen=True, slots=True)
class WorkerAccount:
    """The work of all processes that have had one worker name.

    Attributes:
        current: The work of the process `incarnation`.
        earlier: The work of the processes before it.
        loss: Moving average of the training loss, or None if it is unknown or not finite.
        advanced_s: Run time at which the latest batch was reported.
        current_steps, earlier_steps: The optimizer steps that belong to `current` and `earlier`.
    """

    name: str
    incarnation: bytes = b""
    current: WorkReport = WorkReport()
    earlier: WorkReport = WorkReport()
    loss: float | None = None
    advanced_s: float = 0.0
    current_steps: int = 0
    earlier_steps: int = 0

    @property
    def steps(self) -> int:
        """The optimizer steps of all processes."""
        return min(MAX_BATCHES, self.current_steps + self.earlier_steps)

    @property
    def total(self) -> WorkReport:
        """The work of all processes. One that has not measured its speed yet is assumed to be as fast as the others."""
        current, earlier = self.current, self.earlier
        batches = min(MAX_BATCHES, current.batches + earlier.batches)
        timed_batches = sum(part.batches for part in (current, earlier) if part.alone_s)
        alone_s = (current.alone_s + earlier.alone_s) * batches / max(1, timed_batches)
        error_s = min(current.alone_error_s + earlier.alone_error_s, MAX_ALONE_S)
        return WorkReport(batches, current.amount + earlier.amount, min(alone_s, MAX_ALONE_S), alone_error_s=error_s)


@dataclass(frozen=True, slots=True)
class RunAccount:
    """What a run's status shows of its past.

    Attributes:
        warnings: The latest warnings about the run's result, oldest first.
        validation, script, total_steps: What the workers have sent in these fields of `WorkReport`.
        outage_s: Seconds that workers have spent in the run while its clock stood still, as without a server.
        loop: The settings and last steps of the script, with which a restarted script is compared.
    """

    workers: tuple[WorkerAccount, ...] = ()
    warnings: tuple[str, ...] = ()
    validation: Validation | None = None
    script: str = ""
    total_steps: int = 0
    outage_s: float = 0.0
    loop: MicroBatchReport | None = None


@dataclass(frozen=True, slots=True)
class SavedState:
    """Everything that a new server process needs to resume a run.

    Attributes:
        run_id: ID of the run, 16 bytes.
        term: Term of the server that saved the state.
        replica: The global model with its term, round, checksum and history.
        residual: The error-feedback residual, float32 of shape (num_parameters,); None if the server had none.
        elapsed_s: Run time in seconds.
        finish_reason: Reason why the run finished; empty if it has not.
        pending_stop_reason: Reason of a stop request that has not ended the run yet; otherwise empty.
        lost_progress: Reason, by worker name, why a worker's last local training is missing from the final model.
        micro_batches: What has been trained, if the run splits a script's work.
        dropped_steps: Steps that were dropped from late updates, by worker name.
        account: The workers' shares, the losses and the warnings.

    Raises:
        MalformedMessageError: If the sizes of the arrays do not match the layout.
    """

    run_id: bytes
    term: int
    config: RunConfig
    layout: Layout
    replica: GlobalModelReplica
    residual: Floats | None
    elapsed_s: float
    finish_reason: str = ""
    pending_stop_reason: str = ""
    lost_progress: dict[str, str] = field(default_factory=dict)
    micro_batches: MicroBatchLedger = MicroBatchLedger()
    dropped_steps: dict[str, int] = field(default_factory=dict)
    account: RunAccount = RunAccount()

    def __post_init__(self) -> None:
        vector, buffers, layout = self.replica.vector, self.replica.buffers, self.layout
        if vector.size != layout.num_parameters or buffers.size != layout.buffer_size:
            raise MalformedMessageError(
                f"a saved state of {vector.size} parameters and {buffers.size} buffer values for a model of "
                f"{layout.num_parameters} and {layout.buffer_size}"
            )
        if self.residual is not None and self.residual.size != vector.size:
            raise MalformedMessageError(f"a residual of {self.residual.size} values for a model of {vector.size}")

    @property
    def run_name(self) -> str:
        """Name of the run, or its ID in hexadecimal if it has no name."""
        return self.config.name or self.run_id.hex()
