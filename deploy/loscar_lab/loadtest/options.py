"""The options of the lab's commands; separate from them, so that their help does not need the extra `loscar[lab]`."""

from __future__ import annotations

from dataclasses import dataclass

from loscar_core.errors import ConfigError
from loscar_core.options import option
from loscar_core.selection.selectors import TOP_K_SELECTIONS, SelectionKind
from loscar_netem.link_spec import LinkSpec


@dataclass(frozen=True, slots=True)
class LoadPlan:
    """The options of `loscar loadtest`. Before the measured rounds come a tenth as many, to warm up."""

    workers: int = option(16, "synthetic workers, all in this process", "N", minimum=1, maximum=1024)
    dimension: int = option(25_000_000, "coordinates of the model", "N", name="params", minimum=1)
    density: float = option(0.001, "share of them that a round carries", "F", exclusive_minimum=0, maximum=1)
    selection: SelectionKind = option(SelectionKind.SWEEP, "sweep, random or all", "NAME")
    rounds: int = option(200, "rounds to measure", "N", minimum=1)
    link: LinkSpec = option(LinkSpec(), "what lies between each worker and the server", "SPEC", parse=LinkSpec.parse)
    pause_s: float = option(0.0, "from a commit to a worker's next contribution", "TIME")
    server: str | None = option(
        None,
        "a fresh server of this machine or a private network, in place of one that is started here; started with "
        "--min-workers N, it waits for all of them",
        "HOST:PORT",
    )
    no_reference: bool = option(False, "leave out the bare echo of the same messages")

    def __post_init__(self) -> None:
        if self.selection in TOP_K_SELECTIONS:
            raise ConfigError(f"--selection {self.selection.value}: synthetic workers have no changes to choose from")
