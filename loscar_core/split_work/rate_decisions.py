"""The learning rates that the main worker's `ReduceLROnPlateau` has chosen, which all other workers follow."""

from __future__ import annotations

import math
from dataclasses import dataclass

from loscar_core.errors import MalformedMessageError

MAX_RATE_CHANGES, MAX_CHANGED_RATES = 64, 1 << 16


@dataclass(frozen=True, slots=True)
class RateChange:
    """The learning rates of one optimizer's groups, which apply once the script has taken `step` steps.

    Attributes:
        optimizer: The index in the model of that optimizer's first parameter, which is equal on all machines.
    """

    step: int
    optimizer: int
    rates: tuple[float, ...]

    def __post_init__(self) -> None:
        if not all(0 <= rate < math.inf for rate in self.rates):
            raise MalformedMessageError("a learning rate must be finite and not negative")


@dataclass(frozen=True, slots=True)
class RateDecisions:
    """What the main worker has decided so far.

    Attributes:
        decided_step: No further change will have this or an earlier `step`.
        changes: The latest changes of each optimizer, oldest first.
    """

    decided_step: int = 0
    changes: tuple[RateChange, ...] = ()

    def __post_init__(self) -> None:
        if len(self.changes) > MAX_RATE_CHANGES or sum(len(c.rates) for c in self.changes) > MAX_CHANGED_RATES:
            raise MalformedMessageError("a message has too many changes of learning rates")
