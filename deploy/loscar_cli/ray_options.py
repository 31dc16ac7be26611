"""Options of `loscar run --ray-address`. Parsing them does not import Ray."""

from __future__ import annotations

import os
from argparse import Namespace
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from loscar_cli import options
from loscar_core.errors import ConfigError
from loscar_core.options import option

HEAD_NODE_RESOURCE = "node:__internal_head__"
"""A Ray resource that only the head node has. Requesting it places an actor on the head node."""


@dataclass(frozen=True, slots=True)
class RayOptions:
    """Resources and restart limits for the actors of a run on a Ray cluster."""

    ray_address: str | None = option(None, "address of the Ray cluster: auto, HOST:PORT or ray://HOST:PORT", "ADDRESS")
    worker_resources: str = option(
        "cpus=1", "cpus=1,gpus=0.5,NAME=1 for all workers, or one list per worker separated by ;", "LIST"
    )
    server_resources: str = option(f"cpus=0,{HEAD_NODE_RESOURCE}=0.001", "Ray resources of the server", "LIST")
    working_dir: Path | None = option(None, "directory with the task's code, uploaded to all nodes", "DIR")
    restarts: int = option(3, "maximum number of restarts per actor", "N", minimum=0)
    placement_timeout_s: float = option(60.0, "maximum wait for free resources", "TIME", exclusive_minimum=0)


def read_ray_options(args: Namespace) -> RayOptions | None:
    """Return the options of a run on a Ray cluster, or None without --ray-address.

    Also sets the defaults in `args` that differ from those of a run on one machine.

    Raises:
        ConfigError: If a value is invalid or an option is not supported on a cluster.
    """
    explicit = options.explicit_options(RayOptions, args)
    if not explicit:
        return None
    if "ray_address" not in explicit:
        raise ConfigError(
            f"{options.to_flag(next(iter(explicit)))} is for runs on a Ray cluster: it needs --ray-address"
        )
    ray = RayOptions(**options.read_dataclass_options(RayOptions, args))
    if ray.working_dir is not None and not ray.working_dir.is_dir():
        raise ConfigError(f"--working-dir {ray.working_dir} is not a directory")
    if not isinstance(args.link, options.DefaultOptionValue) and set(args.link.split(";")) != {"none"}:
        raise ConfigError("--link is not supported on a Ray cluster: its nodes use their real network")
    if args.target_loss is not None or args.eval_every is not None:
        raise ConfigError("--target-loss and --eval-every need the workers to run on this machine")
    if args.dashboard is not None and not os.environ.get("LOSCAR_TOKEN"):
        raise ConfigError("--dashboard on a Ray cluster requires a token: set LOSCAR_TOKEN")
    args.link = "none"
    args.slowdown = args.slowdown or "1"
    if isinstance(args.step_time, options.DefaultOptionValue):
        args.step_time = "0s"
    if isinstance(args.device, options.DefaultOptionValue):
        args.device = ",".join("auto" if r["num_gpus"] else "cpu" for r in worker_resources(ray, args.workers))
    return ray


def worker_resources(ray: RayOptions, workers: str | int) -> list[dict[str, Any]]:
    """Parse `--worker-resources` into the Ray actor options of each worker. A single list applies to all workers."""
    count = options.parse_int("--workers", str(workers), 1)
    name = "--worker-resources"
    lists = [parse_resources(name, text) for text in ray.worker_resources.split(";")]
    if len(lists) not in (1, count):
        raise ConfigError(f"{name} has {len(lists)} lists for {count} workers: give one, or one for each")
    return lists if len(lists) == count else lists * count


def parse_resources(name: str, text: str) -> dict[str, Any]:
    """Parse `cpus=1,gpus=0.5,NAME=1`, the value of option `name`, into Ray actor options. Ray checks the amounts."""
    try:
        pairs = [item.split("=") for item in text.split(",")]
        amounts = {key.strip(): float(amount) for key, amount in pairs}
    except ValueError:
        raise ConfigError(f"{name} {text!r}: expected NAME=AMOUNT, such as cpus=1,gpus=0.5") from None
    return {"num_cpus": amounts.pop("cpus", 1.0), "num_gpus": amounts.pop("gpus", 0.0), "resources": amounts}
