"""A run's state as it is saved and restored: everything that a new server process needs to go on.

What it is as bytes is the affair of `loscar_proto.formats.checkpoint`.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from loscar_core.data.ranges import DataAssignment
from loscar_core.errors import MalformedMessageError
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.layout import Layout
from loscar_core.protocol.replica import Floats, Replica


@dataclass(frozen=True, slots=True)
class SavedState:
    """One state of one run.

    Attributes:
        run_id: 16 bytes.
        term: of the process that saved it.
        config: the run's.
        layout: the model's.
        replica: consensus, position, digest, lineage, inclusion, history.
        residual: the server's, see `SyncAggregator`; d float32, or None with float32 answers.
        elapsed_s: run time so far.
        finish_reason: why the run has ended; empty if it has not.
        residual_lost_round: see `CatchUp`.
        data: what is left of each data set.
        pending_stop_reason: why the run was asked to stop, if it has not ended yet; otherwise empty.
        lost_progress: see `Server`.

    Raises:
        MalformedMessageError: the arrays do not fit the layout.
    """

    run_id: bytes
    term: int
    config: RunConfig
    layout: Layout
    replica: Replica
    residual: Floats | None
    elapsed_s: float
    finish_reason: str = ""
    residual_lost_round: int = 0
    data: tuple[DataAssignment, ...] = ()
    pending_stop_reason: str = ""
    lost_progress: dict[str, str] = field(default_factory=dict)

    def __post_init__(self) -> None:
        vector, statistics, layout = self.replica.vector, self.replica.buffers, self.layout
        if vector.size != layout.num_parameters or statistics.size != layout.buffer_size:
            raise MalformedMessageError(
                f"a saved state of {vector.size} values and {statistics.size} statistics for a model of "
                f"{layout.num_parameters} and {layout.buffer_size}"
            )
        if self.residual is not None and self.residual.size != vector.size:
            raise MalformedMessageError(f"a remainder of {self.residual.size} values for a model of {vector.size}")

    @property
    def run_name(self) -> str:
        """For people."""
        return self.config.name or self.run_id.hex()

    def is_extended_by(self, config: RunConfig) -> bool:
        """Return whether a server with this configuration asks the finished run to continue.

        That is so if it sets other limits for the run's length, and the run has reached none of them.
        """
        reached = {
            "--rounds": self.replica.position.round,
            "--duration": self.elapsed_s,
            "--max-steps": self.config.max_steps or 0,
        }
        limits = {flag: limit for flag, limit in config.length_limits.items() if limit is not None}
        has_changed = bool(limits) and config.length_limits != self.config.length_limits
        return bool(self.finish_reason) and has_changed and all(limit > reached[flag] for flag, limit in limits.items())

    def with_generation(self, generation: int) -> SavedState:
        """Return this state as the start of a new generation, which replaces any state that workers hold."""
        config = replace(self.config, generation=generation, generation_round=self.replica.position.round)
        return replace(self, config=config, finish_reason="", pending_stop_reason="", lost_progress={})
