"""The life cycle of an attached script. Its `attach` block and its loop share one."""

from __future__ import annotations

from enum import Enum, auto


class Phase(Enum):
    """How far a script has come in its run. `TRANSITIONS` says when one phase follows another."""

    WAITING = auto()
    JOINING = auto()
    JOINED = auto()
    ENDED = auto()
    ONE_STEP_LATE = auto()
    ALONE = auto()


TRANSITIONS: dict[Phase, dict[Phase, str]] = {
    Phase.WAITING: {Phase.JOINING: "an optimizer is about to take its first step, or a trainer begins"},
    Phase.JOINING: {
        Phase.JOINED: "the server has accepted the worker",
        Phase.WAITING: "joining has failed, and the script may catch the error",
    },
    Phase.JOINED: {Phase.ENDED: "the script's loop has ended, so nothing is skipped or patched anymore"},
    Phase.ENDED: {Phase.ONE_STEP_LATE: "an optimizer takes a step, which may be an unused last step of the loop"},
    Phase.ONE_STEP_LATE: {Phase.ALONE: "another step follows, so the script trains on outside of the run"},
    Phase.ALONE: {},
}
"""The allowed successors of each phase, with the condition for each transition."""


class LifeCycle:
    """The current phase of one script. Only the training thread changes it.

    Attributes:
        has_ended: Whether the script has reached the end of the training with which it joined.
    """

    def __init__(self) -> None:
        self.phase = Phase.WAITING
        self.has_ended = False

    def enter(self, phase: Phase) -> None:
        """Switch to `phase`, which must be the current phase or an allowed successor."""
        assert phase is self.phase or phase in TRANSITIONS[self.phase], f"from {self.phase} to {phase}"
        self.phase = phase
        self.has_ended |= phase is Phase.ENDED
