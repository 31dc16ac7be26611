"""The options of `loscar loadtest`, in a separate module so that `--help` does not import gRPC."""

from __future__ import annotations

from dataclasses import dataclass

from loscar_cli.link_spec import LinkSpec
from loscar_cli.options import parse_int
from loscar_core.options import check_bounds, option

MAX_WORKERS = 1024


@dataclass(frozen=True, slots=True)
class LoadTestOptions:
    """The options of a load test. Their help texts describe the fields."""

    workers: str = option("4,8,16,32", "number of synthetic workers in each stage", "N[,N…]")
    limit_s: float | None = option(
        None, "stop and fail at the first stage whose p95 round time is longer", "TIME", exclusive_minimum=0
    )
    link: str = option("none", "emulated link of each worker; workers take turns among several", "SPEC[;SPEC…]")
    server_link: LinkSpec = option(
        LinkSpec(), "emulated link of each server, which all workers share", "SPEC", parse=LinkSpec.parse
    )
    num_parameters: int = option(1_000_000, "number of parameters of the model", "N", name="params", minimum=1)
    step_time_s: float = option(0.1, "duration of a worker's optimizer step", "TIME", minimum=1e-4, maximum=600)
    start_step: int = option(
        1000, "steps that each worker has taken before; a new run averages more often", "N", minimum=0, maximum=10**9
    )
    sync_overhead_s: float | None = option(
        None, "training time that a worker loses per round (default: estimated for this CPU)", "TIME", minimum=0
    )
    warm_up_s: float = option(4.0, "least time for which rounds must keep their size before a stage", "TIME", minimum=0)
    duration_s: float = option(7.0, "time for which each stage is measured", "TIME", exclusive_minimum=0)
    rounds: int | None = option(None, "measure this many rounds in each stage, in place of --duration", "N", minimum=1)
    shards: int = option(1, "number of servers to start, each for a range of the model", "N", minimum=1, maximum=64)

    def __post_init__(self) -> None:
        check_bounds(self)

    @property
    def stages(self) -> list[int]:
        """The ascending numbers of workers. Raises ConfigError if one is invalid."""
        return sorted({parse_int("--workers", text, 1, MAX_WORKERS) for text in self.workers.split(",")})

    @property
    def links(self) -> list[LinkSpec]:
        """The link of each worker of the last stage. Raises ConfigError if one is invalid."""
        return [LinkSpec.parse(self.link_name(index)) for index in range(self.stages[-1])]

    def link_name(self, worker_index: int) -> str:
        """Return a worker's link as the user has written it."""
        names = self.link.split(";")
        return names[worker_index % len(names)].strip()
