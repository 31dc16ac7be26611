"""Options of a chaos run."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path

from loscar_core.errors import ConfigError
from loscar_core.options import option
from loscar_core.protocol.config import RunConfig

KINDS = {
    "worker killed": 4.0,
    "worker stopped": 4.0,
    "link cut": 4.0,
    "link reset": 4.0,
    "link thin": 3.0,
    "server killed": 1.0,
    "server stopped": 0.7,
    "server cut off": 0.5,
    "server's links reset": 0.7,
    "server and worker killed": 0.5,
    "server killed with one worker ahead": 0.5,
}
"""Kinds of faults and their weights. In the last one, a commit reaches only one worker, so the round is abandoned, and
that worker has to undo it (R3). Server faults stop all rounds for seconds, so most faults hit workers and links. Behind
a thin link a worker takes part beside the rounds."""


def parse_kinds(text: str) -> tuple[str, ...]:
    """Kinds of faults, separated by commas. Raises ConfigError for an unknown one."""
    kinds = tuple(kind.strip() for kind in text.split(","))
    for kind in kinds:
        if kind not in KINDS:
            raise ConfigError(f"{kind!r} is not one of {', '.join(KINDS)}")
    return kinds


@dataclass(frozen=True, slots=True)
class ChaosOptions:
    """Options of `python -m chaos_run`.

    Attributes:
        step_time_s: shortest time of a step.
        calm_rounds: rounds without faults at the end; about ten exchange every coordinate once.
        config: the run's; the seed is the one above.
    """

    faulty_s: float = option(60.0, "how long faults are injected", "TIME", name="seconds", exclusive_minimum=0)
    workers: int = option(8, "how many workers", "N", minimum=2)
    seed: int = option(0, "seeds the faults, the run and the models", "N")
    fault_rate: float = option(0.8, "faults a second", "F", name="faults", exclusive_minimum=0)
    kinds: tuple[str, ...] | None = option(
        None, "only these, such as 'server killed,worker killed'", "KIND[,KIND…]", parse=parse_kinds
    )
    patience_s: float = option(3.0, "a server is killed once rounds go on, or after this time", "TIME", minimum=0)
    no_baseline: bool = option(False, "leave out the undisturbed run to compare with")
    output: Path | None = option(None, "keep logs and books here", "DIR")
    step_time_s: float = 0.02
    calm_rounds: int = 40
    config: RunConfig = field(default_factory=RunConfig)
