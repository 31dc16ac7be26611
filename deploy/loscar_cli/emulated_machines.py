"""Reads the options that describe the emulated machines of a run."""

from __future__ import annotations

from argparse import Namespace
from dataclasses import dataclass
from typing import TYPE_CHECKING

from loscar_cli.options import parse_int, parse_slowdowns, split_per_worker

if TYPE_CHECKING:
    from loscar_netem.link_spec import LinkSpec


@dataclass(frozen=True, slots=True)
class EmulatedMachines:
    """The workers of a whole run; each tuple has an entry per worker.

    Attributes:
        batch_sizes: None stands for the task's.
    """

    count: int
    links: tuple[LinkSpec, ...]
    slowdown: tuple[float, ...]
    devices: tuple[str, ...]
    batch_sizes: tuple[int, ...] | None


def read_machines(args: Namespace) -> EmulatedMachines:
    """Parse the options of `add_machines` and the batch sizes. Sets defaults that depend on other options.

    Raises:
        ConfigError: a wrong value, or a wrong number of them.
    """
    from loscar_netem.link_spec import parse_links

    if args.rounds is None and args.duration is None and args.max_steps is None:
        args.duration = "30s"
    if args.target_loss is not None and args.eval_every == "0":
        args.eval_every = "5"
    count = parse_int("--workers", args.workers, 1)
    args.slowdown = args.slowdown or ("1,1,1,2" if count == 4 else "1")
    sizes = None if args.batch_size is None else split_per_worker("--batch-size", args.batch_size, count)
    return EmulatedMachines(
        count,
        parse_links(args.link, count),
        tuple(parse_slowdowns(args.slowdown, count)),
        tuple(split_per_worker("--device", args.device, count)),
        None if sizes is None else tuple(parse_int("--batch-size", text, 1) for text in sizes),
    )
