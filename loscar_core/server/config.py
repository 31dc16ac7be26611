"""The limits of one server: deadlines, sizes and protections. Unlike the run's configuration, they are never sent."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Protocol

from loscar_core.errors import ConfigError
from loscar_core.options import check_bounds, option
from loscar_core.protocol.history import Position, parse_position
from loscar_core.protocol.layout import Layout
from loscar_core.protocol.replica import Floats
from loscar_core.protocol.sizes import Sizes


def _factor(text: str) -> float:
    """Parse a number, or `off` for infinity. Raises ConfigError for other text."""
    try:
        return math.inf if text == "off" else float(text)
    except ValueError:
        raise ConfigError(f"divergence factor must be a number above 1 or 'off', got {text!r}") from None


class InitialModel(Protocol):
    """A source of the initial model other than a worker."""

    name: str

    def check(self, layout: Layout) -> None:
        """Raise ModelMismatchError if it does not fit this layout."""

    def load(self, layout: Layout, parameters: Floats, buffers: Floats) -> None:
        """Overwrite the flat float32 vectors of a worker's model."""


@dataclass(frozen=True, slots=True)
class ServerLimits:
    """The limits of one server. Beside the options, which describe themselves:

    Attributes:
        min_workers: None opens round 1 `start_delay_s` after the last join.
        heartbeat_s: interval of the members' heartbeats.
        deadline_latency_factor: a member's deadline in units of its own median cycle.
        max_backlog_rounds: unsent rounds after which a member is sent values instead of answers.
        minority: a position from which a minority may resume the run here, although the members know other addresses
            (R5). If the run also goes on elsewhere, the progress of one of the two is lost.
        full_sync_fraction: largest share of the values sent that dense rounds may have; 0 for no such rounds. At a low
            density the consensus lags behind the workers, and a dense round makes it a model worth saving.
        file_allocator: allocates a zeroed float32 array of the given size in a file, or returns None if there is no space.
        initial_model: the file with the initial model, or None to take a worker's.
        sizes: how models are cut; workers must have the same.
    """

    min_workers: int | None = option(None, "round 1 waits for this many workers", "N", minimum=1)
    init_from_worker: str | None = option(None, "take the initial model from this worker, and wait for it", "NAME")
    start_delay_s: float = option(5.0, "without --min-workers: the wait after a join", "TIME", minimum=0)
    worker_timeout_s: float = option(15.0, "silence after which a member is gone", "TIME", exclusive_minimum=0)
    round_timeout_s: float = option(120.0, "longest time one member can hold up a round", "TIME", exclusive_minimum=0)
    recovery_timeout_s: float = option(
        60.0, "longest wait for lost workers, at a restart and at the end", "TIME", minimum=0
    )
    divergence_factor: float = option(
        6.0,
        "discard updates that are F times as large as usual; off disables this guard",
        "F",
        exclusive_minimum=1,
        parse=_factor,
    )
    minority: Position | None = option(
        None,
        "continue from this state without a majority; may split the run",
        "TERM:ROUND",
        name="without_majority",
        parse=parse_position,
    )
    max_workers: int = option(4096, "members at a time", "N", minimum=1)
    max_parameters: int = option(64 * 10**9, "largest model, in coordinates", "N", name="max_params", minimum=1)
    heartbeat_s: float = 2.0
    deadline_latency_factor: float = 4.0
    slot_ttl_s: float = option(600.0, "keep a member's slot this long after it has left", "TIME", minimum=0)
    max_backlog_rounds: int = 8
    full_sync_fraction: float = 0.0
    file_allocator: Callable[[int], Floats | None] = field(default=lambda _: None, compare=False, repr=False)
    initial_model: InitialModel | None = field(default=None, compare=False, repr=False)
    sizes: Sizes = Sizes()

    def __post_init__(self) -> None:
        check_bounds(self)
        if self.init_from_worker is not None and self.initial_model is not None:
            raise ConfigError("--init-from and --init-from-worker both choose the initial model: give one of them")
        if self.min_workers is not None and self.min_workers > self.max_workers:
            raise ConfigError(f"--min-workers {self.min_workers} is above --max-workers {self.max_workers}")
        for name in ("heartbeat_s", "deadline_latency_factor"):
            if not getattr(self, name) > 0:
                raise ConfigError(f"{name} {getattr(self, name)} is not positive")
        if not 0 <= self.full_sync_fraction < 1:
            raise ConfigError(f"full_sync_fraction {self.full_sync_fraction} is outside 0..1")
        if self.heartbeat_s * 2 > self.worker_timeout_s:
            raise ConfigError(
                f"a worker timeout of {self.worker_timeout_s} s needs heartbeats "
                f"at least every {self.worker_timeout_s / 2} s"
            )
