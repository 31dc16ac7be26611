"""The options of the lab's commands; separate from them, so that their help does not need the extra `loscar[lab]`."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path

from loscar_core.errors import ConfigError
from loscar_core.option import option
from loscar_core.protocol.config import RunConfig
from loscar_core.selection.select import EXPLICIT, SelectionKind
from loscar_deploy.links.spec import LinkSpec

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
    """The options of `loscar chaos`.

    Attributes:
        step_time_s: shortest time of a step.
        calm_rounds: rounds without faults at the end; about ten exchange every coordinate once.
        config: the run's; the seed is the one above.
    """

    faulty_s: float = option(60.0, "how long faults are injected", "TIME", name="seconds", above=0)
    workers: int = option(8, "how many workers", "N", least=2)
    seed: int = option(0, "seeds the faults, the run and the models", "N")
    fault_rate: float = option(0.8, "faults a second", "F", name="faults", above=0)
    kinds: tuple[str, ...] | None = option(
        None, "only these, such as 'server killed,worker killed'", "KIND[,KIND…]", parse=parse_kinds
    )
    patience_s: float = option(3.0, "a server is killed once rounds go on, or after this time", "TIME", least=0)
    alone: bool = option(False, "leave out the undisturbed run to compare with")
    out: Path | None = option(None, "keep logs and books here", "DIR")
    step_time_s: float = 0.02
    calm_rounds: int = 40
    config: RunConfig = field(default_factory=RunConfig)


@dataclass(frozen=True, slots=True)
class LoadPlan:
    """The options of `loscar loadtest`. Before the measured rounds come a tenth as many, to warm up."""

    workers: int = option(16, "synthetic workers, all in this process", "N", least=1, most=1024)
    dimension: int = option(25_000_000, "coordinates of the model", "N", name="params", least=1)
    density: float = option(0.001, "share of them that a round carries", "F", above=0, most=1)
    selection: SelectionKind = option(SelectionKind.SWEEP, "sweep, random or all", "NAME")
    rounds: int = option(200, "rounds to measure", "N", least=1)
    link: LinkSpec = option(LinkSpec(), "what lies between each worker and the server", "SPEC", parse=LinkSpec.parse)
    pause_s: float = option(0.0, "from a commit to a worker's next contribution", "TIME")
    server: str | None = option(
        None,
        "a fresh server of this machine or a private network, in place of one that is started here; started with "
        "--workers N, it waits for all of them",
        "HOST:PORT",
    )
    no_reference: bool = option(False, "leave out the bare echo of the same messages")

    def __post_init__(self) -> None:
        if self.selection in EXPLICIT:
            raise ConfigError(f"--selection {self.selection.value}: synthetic workers have no changes to choose from")
