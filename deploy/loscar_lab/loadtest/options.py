"""The options of `loscar loadtest`, in a separate module so that `--help` does not import gRPC."""

from __future__ import annotations

from dataclasses import dataclass

from loscar_core.errors import ConfigError
from loscar_core.options import option
from loscar_core.selection.selectors import SelectionKind
from loscar_netem.link_spec import LinkSpec


@dataclass(frozen=True, slots=True)
class LoadTestOptions:
    """The options of one load test. The measured rounds are preceded by a tenth as many warm-up rounds."""

    workers: int = option(16, "number of synthetic workers, all in this process", "N", minimum=1, maximum=1024)
    num_parameters: int = option(25_000_000, "number of parameters of the model", "N", name="params", minimum=1)
    density: float = option(0.001, "fraction of the parameters sent per round", "F", exclusive_minimum=0, maximum=1)
    selection: SelectionKind = option(SelectionKind.SWEEP, "sweep, random or all", "NAME")
    rounds: int = option(200, "rounds to measure", "N", minimum=1)
    link: LinkSpec = option(
        LinkSpec(), "emulated link between each worker and the server", "SPEC", parse=LinkSpec.parse
    )
    server: str | None = option(None, "join URL or address of a fresh server; None starts a server")

    def __post_init__(self) -> None:
        if self.selection is SelectionKind.TOPK:
            raise ConfigError(f"--selection {self.selection.value}: synthetic workers have no changes to choose from")
