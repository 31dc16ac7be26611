"""Reads the options that describe the emulated machines of a run."""

from __future__ import annotations

from argparse import Namespace
from dataclasses import dataclass, replace
from typing import Any

from loscar_cli.link_spec import LinkSpec, parse_links
from loscar_cli.options import parse_float, parse_int, split_per_worker, to_flag
from loscar_cli.worker_options import TaskOptions
from loscar_core.errors import ConfigError

MAX_SIMULATED_WORKERS = 100_000


@dataclass(frozen=True, slots=True)
class EmulatedMachines:
    """The emulated workers of a local or simulated run. Each tuple has one entry per worker.

    Attributes:
        slowdown: Factors, at least 1, by which the workers' steps are slowed down.
        devices: PyTorch device names, or "auto".
        batch_sizes: Samples per batch, or None to use the task's batch size.
        schedules: Each worker's own `local_steps` and `overlap_steps`, as far as the options give one per worker.
        server_args: The options, with only the largest count of each such list.
    """

    count: int
    links: tuple[LinkSpec, ...]
    slowdown: tuple[float, ...]
    devices: tuple[str, ...]
    batch_sizes: tuple[int, ...] | None
    schedules: tuple[dict[str, Any], ...]
    server_args: Namespace

    def adapt_task(self, task: TaskOptions, index: int) -> TaskOptions:
        """Return `task` with the speed, the device and the batch size of one worker."""
        batch_size = None if self.batch_sizes is None else self.batch_sizes[index]
        return replace(task, slowdown=self.slowdown[index], device=self.devices[index], batch_size=batch_size)


def has_run_length(args: Namespace) -> bool:
    """Return whether an option says when the run ends."""
    return any(getattr(args, limit, None) is not None for limit in ("rounds", "duration", "max_steps", "steps"))


def read_machines(args: Namespace, max_workers: int = MAX_SIMULATED_WORKERS) -> EmulatedMachines:
    """Parse `--batch-size` and the options declared by `options.add_emulated_worker_options`.

    This also sets the defaults in `args` that depend on other options: `duration` and `slowdown`.

    Raises:
        ConfigError: If a value is invalid, or a list does not match the number of workers.
    """
    if not has_run_length(args):
        args.duration = "30s"

    # Each of these options has either one value for all workers, or one value for each.
    count = parse_int("--workers", args.workers, 1, max_workers)
    args.slowdown = args.slowdown or ("1,1,1,2" if count == 4 else "1")
    batch_sizes = None
    if args.batch_size is not None:
        texts = split_per_worker("--batch-size", args.batch_size, count)
        batch_sizes = tuple(parse_int("--batch-size", text, 1) for text in texts)
    step_counts = {
        name: [parse_int(to_flag(name), item) for item in split_per_worker(to_flag(name), text, count)]
        for name in ("local_steps", "overlap_steps")
        if "," in (text := getattr(args, name) or "")
    }
    slowdown = tuple(parse_float("--slowdown", item) for item in split_per_worker("--slowdown", args.slowdown, count))
    if min(slowdown) < 1:
        raise ConfigError(f"--slowdown must be at least 1, got {args.slowdown!r}")

    return EmulatedMachines(
        count,
        parse_links(args.link, count),
        slowdown,
        tuple(split_per_worker("--device", args.device, count)),
        batch_sizes,
        tuple({name: counts[index] for name, counts in step_counts.items()} for index in range(count)),
        Namespace(**vars(args) | {name: str(max(counts)) for name, counts in step_counts.items()}),
    )
