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
"""Fault kinds and their weights.

Server faults stop all rounds for seconds, so most faults affect workers and links. A slow link turns its worker into
a straggler. In the last kind, a commit reaches only one worker, which returns late, so that its round is
abandoned.
"""


def parse_kinds(text: str) -> tuple[str, ...]:
    """Parse a comma-separated list of fault kinds. Raises ConfigError for an unknown kind."""
    kinds = tuple(kind.strip() for kind in text.split(","))
    for kind in kinds:
        if kind not in KINDS:
            raise ConfigError(f"{kind!r} is not one of {', '.join(KINDS)}")
    return kinds


@dataclass(frozen=True, slots=True)
class ChaosOptions:
    """Options of a chaos run.

    Attributes:
        step_time_s: Minimum duration of a training step.
        calm_rounds: Number of fault-free rounds at the end. About ten rounds exchange every coordinate once.
        config: Run configuration. Its seed is replaced by `seed`.
    """

    faulty_s: float = option(60.0, "how long faults are injected", "TIME", name="seconds", exclusive_minimum=0)
    workers: int = option(8, "number of workers", "N", minimum=2)
    seed: int = option(0, "seed for the faults, the run and the models", "N")
    fault_rate: float = option(0.8, "faults per second", "F", name="faults", exclusive_minimum=0)
    kinds: tuple[str, ...] | None = option(
        None, "inject only these kinds, such as 'server killed,worker killed'", "KIND[,KIND…]", parse=parse_kinds
    )
    patience_s: float = option(3.0, "maximum wait for rounds to commit before a server kill", "TIME", minimum=0)
    no_baseline: bool = option(False, "skip the fault-free baseline run")
    output: Path | None = option(None, "keep logs and audit records here", "DIR")
    step_time_s: float = 0.02
    calm_rounds: int = 40
    config: RunConfig = field(default_factory=RunConfig)
