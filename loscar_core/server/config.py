"""Settings of one server process: timeouts, size limits and safeguards. Unlike `RunConfig`, they stay on the server."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Protocol

from loscar_core.errors import ConfigError
from loscar_core.options import check_bounds, option
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.global_model_replica import Floats
from loscar_core.protocol.model_layout import Layout
from loscar_core.protocol.transfer_sizes import TransferSizes


def _parse_divergence_factor(text: str) -> float:
    try:
        return math.inf if text == "off" else float(text)
    except ValueError:
        raise ConfigError(f"divergence factor must be a number above 1 or 'off', got {text!r}") from None


class InitialModelSource(Protocol):
    """A source of the initial model other than a worker.

    Attributes:
        start_id: If the model is a checkpoint, the `RunConfig.start_id` of its run; otherwise None.
    """

    name: str
    start_id: int | None

    def check(self, layout: Layout) -> None:
        """Raise ModelMismatchError if the initial model does not match `layout`."""

    def load(self, layout: Layout, parameters: Floats, buffers: Floats) -> None:
        """Write the initial model into the flat float32 arrays `parameters` and `buffers`."""


@dataclass(frozen=True, slots=True)
class ServerLimits:
    """Settings of one server process. Fields that are declared with `option` are also command-line options.

    Attributes:
        min_workers: Number of workers that round 1 waits for. If None, it opens `start_delay_s` after the last join.
        max_parameters: Size of the largest model that a worker can make this server allocate.
        heartbeat_s: Seconds between two heartbeats of a worker.
        deadline_latency_factor: How long a round waits for a worker, as a multiple of that worker's median latency.
        slot_ttl_s: Seconds for which a worker's slot stays reserved after it has left.
        max_backlog_rounds: Number of undelivered rounds after which a worker gets a catch-up instead of the aggregates.
        min_sync_workers: Number of workers that must remain in the synchronous rounds if one becomes a straggler. A
            single one would have nobody to average with.
        file_allocator: Allocates a zeroed float32 array of the given size in a file; returns None if there is no space.
        initial_model: Source of the initial model, or None to take it from a worker.
        check_recovered: Raises ConfigError if the user's options contradict the run that a worker is about to send.
        sizes: Bucket and chunk sizes, which must equal those of the workers.
    """

    min_workers: int | None = option(None, "number of workers that round 1 waits for", "N", minimum=1)
    main_worker: str | None = option(
        None, "the worker whose loop, evaluations and files are the run's (default: the first to join)", "NAME"
    )
    accumulation_factor: int | None = option(
        None,
        "with split work, multiply the gradient accumulation of Transformers' Trainer by N (default of launch: the "
        "number of workers among which it divides its GPUs)",
        "N",
        minimum=1,
    )
    start_delay_s: float = option(
        5.0, "wait this long for further workers: without --min-workers, and after a restart", "TIME", minimum=0
    )
    worker_timeout_s: float = option(15.0, "remove a worker that is silent for this long", "TIME", exclusive_minimum=0)
    round_timeout_s: float = option(
        120.0,
        "maximum time that a round waits for one worker (at the end: for its next data)",
        "TIME",
        exclusive_minimum=0,
    )
    recovery_timeout_s: float = option(
        60.0, "maximum wait for disconnected workers, after a restart and at the end", "TIME", minimum=0
    )
    divergence_factor: float = option(
        3.0,
        "discard updates that are F times as large as usual if they make the loss much worse; off disables this guard",
        "F",
        exclusive_minimum=1,
        parse=_parse_divergence_factor,
    )
    max_workers: int = option(4096, "maximum number of workers", "N", minimum=1)
    max_parameters: int = 64 * 10**9
    heartbeat_s: float = 2.0
    deadline_latency_factor: float = 4.0
    slot_ttl_s: float = 600.0
    max_backlog_rounds: int = 8
    min_sync_workers: int = 2
    file_allocator: Callable[[int], Floats | None] = field(default=lambda _: None, compare=False, repr=False)
    initial_model: InitialModelSource | None = field(default=None, compare=False, repr=False)
    check_recovered: Callable[[RunConfig], None] = field(default=lambda _: None, compare=False, repr=False)
    sizes: TransferSizes = TransferSizes()

    def __post_init__(self) -> None:
        check_bounds(self)
        if self.main_worker == "":
            raise ConfigError("--main-worker must not be empty")
        if self.min_workers is not None and self.min_workers > self.max_workers:
            raise ConfigError(
                f"--min-workers must be at most --max-workers ({self.max_workers}), got {self.min_workers}"
            )
        for name in ("heartbeat_s", "deadline_latency_factor"):
            if not getattr(self, name) > 0:
                raise ConfigError(f"{name} must be positive, got {getattr(self, name)}")
        if self.heartbeat_s * 2 > self.worker_timeout_s:
            raise ConfigError(
                f"a worker timeout of {self.worker_timeout_s} s needs heartbeats "
                f"at least every {self.worker_timeout_s / 2} s"
            )
