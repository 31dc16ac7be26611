"""A run's state as it is saved and restored: everything that a new server process needs to go on.

What it is as bytes is the affair of `loscar_proto.formats.checkpoint`.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from loscar_core.data.ranges import DataShare
from loscar_core.errors import MalformedError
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
        remainder: the server's, see `Rounds`; d float32, or None with float32 answers.
        elapsed_s: run time so far.
        over: why the run has ended; empty if it has not.
        remainder_lost: see `CatchUp`.
        data: what is left of each data set.
        stop_requested: why the run was asked to stop, if it has not ended yet; otherwise empty.
        lost_progress: see `Server`.

    Raises:
        MalformedError: the arrays do not fit the layout.
    """

    run_id: bytes
    term: int
    config: RunConfig
    layout: Layout
    replica: Replica
    remainder: Floats | None
    elapsed_s: float
    over: str = ""
    remainder_lost: int = 0
    data: tuple[DataShare, ...] = ()
    stop_requested: str = ""
    lost_progress: dict[str, str] = field(default_factory=dict)

    def __post_init__(self) -> None:
        vector, statistics, layout = self.replica.vector, self.replica.statistics, self.layout
        if vector.size != layout.dimension or statistics.size != layout.statistics_size:
            raise MalformedError(
                f"a saved state of {vector.size} values and {statistics.size} statistics for a model of "
                f"{layout.dimension} and {layout.statistics_size}"
            )
        if self.remainder is not None and self.remainder.size != vector.size:
            raise MalformedError(f"a remainder of {self.remainder.size} values for a model of {vector.size}")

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
        return bool(self.over) and has_changed and all(limit > reached[flag] for flag, limit in limits.items())

    def restarted(self, generation: int) -> SavedState:
        """Return this state as the start of a new generation, which replaces any state that workers hold."""
        config = replace(self.config, generation=generation, generation_round=self.replica.position.round)
        return replace(self, config=config, over="", stop_requested="", lost_progress={})
