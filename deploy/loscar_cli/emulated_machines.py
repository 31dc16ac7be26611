"""Reads the options that describe the emulated machines of a run."""

from __future__ import annotations

from argparse import Namespace
from dataclasses import dataclass
from typing import TYPE_CHECKING

from loscar_cli.options import each, slowdowns, whole

if TYPE_CHECKING:
    from loscar_netem.link_spec import LinkSpec


@dataclass(frozen=True, slots=True)
class Machines:
    """The workers of a whole run; each tuple has an entry per worker.

    Attributes:
        batch_sizes: None stands for the task's.
    """

    count: int
    links: tuple[LinkSpec, ...]
    slowdown: tuple[float, ...]
    devices: tuple[str, ...]
    batch_sizes: tuple[int, ...] | None


def machines_of(args: Namespace) -> Machines:
    """Parse the options of `add_machines` and the batch sizes. Sets defaults that depend on other options.

    Raises:
        ConfigError: a wrong value, or a wrong number of them.
    """
    from loscar_netem.link_spec import parse_links

    if args.rounds is None and args.duration is None and args.max_steps is None:
        args.duration = "30s"
    if args.target_loss is not None and args.eval_every == "0":
        args.eval_every = "5"
    count = whole("--workers", args.workers, 1)
    args.slowdown = args.slowdown or ("1,1,1,2" if count == 4 else "1")
    sizes = None if args.batch_size is None else each("--batch-size", args.batch_size, count)
    return Machines(
        count,
        parse_links(args.link, count),
        tuple(slowdowns(args.slowdown, count)),
        tuple(each("--device", args.device, count)),
        None if sizes is None else tuple(whole("--batch-size", text, 1) for text in sizes),
    )
