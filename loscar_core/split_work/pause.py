"""Decides when all loops of a run stop at one step, so that a pause leaves no earlier micro-batch untrained.

That happens when the server is about to exit, and when a signal ends the main worker's script. `loscar launch` stops
its server right after that script, whose saved state should belong to the run's step.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from loscar_core.split_work.scheduled_worker import ScheduledWorker
from loscar_core.split_work.window_planner import ScriptShape

SERVER_EXIT_HEARTBEATS = 7.5
"""If the server has not begun to exit this many heartbeat intervals after the main worker, the others train on.

`loscar launch` waits for the script's process, which takes several seconds to exit on a busy machine.
"""

MAX_MAIN_EXIT_S = 60.0
"""They also train on if the main worker's loop has stood still for this long without leaving."""


@dataclass(slots=True)
class Pause:
    """The tick at which the loops stop.

    Attributes:
        is_requested: Whether the server is about to exit.
        tick: No tick from this one on is assigned. It is 0 unless the run pauses.
    """

    is_requested: bool = False
    tick: int = 0

    def update(
        self,
        connected: Collection[ScheduledWorker],
        main: ScheduledWorker | None,
        frontier: int,
        heartbeat_s: float,
        now: float,
    ) -> None:
        """Set or clear `tick`. No tick from `frontier` on has been assigned."""
        is_main_leaving = (
            main is not None
            and main.report.is_leaving
            and now < min(main.reported_s + SERVER_EXIT_HEARTBEATS * heartbeat_s, main.advanced_s + MAX_MAIN_EXIT_S)
        )
        # A main worker that is alone has skipped nothing, and the checkpoints hold single steps of its model.
        stops_others = self.is_requested and any(worker is not main for worker in connected)
        if not (is_main_leaving or stops_others):
            self.tick = 0
        elif not self.tick:
            # A loop acts on the pause after a step. It may already wait at the frontier, so one more step must follow.
            steps_per_group = max((worker.report.steps_per_group for worker in connected), default=0)
            self.tick = ScriptShape(1, steps_per_group).round_up(frontier + 1)
