"""The options of `loscar run --ray-address`; reading them does not need Ray."""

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
"""A resource of which Ray gives the head node one, and other nodes none."""


@dataclass(frozen=True, slots=True)
class RayOptions:
    """Where Ray places a run's processes, and how often it restarts them."""

    ray_address: str | None = option(None, "a Ray cluster: auto, HOST:PORT or ray://HOST:PORT", "ADDRESS")
    worker_resources: str = option("cpus=1", "what each worker takes: cpus=1,gpus=0.5,NAME=1; ; separates", "LIST")
    server_resources: str = option(
        f"cpus=0,{HEAD_NODE_RESOURCE}=0.001", "what the server takes; by default the head node", "LIST"
    )
    working_dir: Path | None = option(None, "a folder with the task's code, for all nodes", "DIR")
    restarts: int = option(3, "restarts of a lost process by Ray", "N", minimum=0)
    placement_timeout_s: float = option(60.0, "longest wait for nodes with room", "TIME", exclusive_minimum=0)


def read_ray_options(args: Namespace) -> RayOptions | None:
    """Return the options of a run on a Ray cluster, or None without --ray-address.

    Also sets the defaults in `args` that differ from those of a run on one machine.

    Raises:
        ConfigError: a wrong value, or an option that does not apply to clusters.
    """
    given = options.explicit_options(RayOptions, args)
    if not given:
        return None
    if "ray_address" not in given:
        raise ConfigError(
            f"--{next(iter(given)).replace('_', '-')} is for runs on a Ray cluster: it needs --ray-address"
        )
    ray = RayOptions(**options.read_fields(RayOptions, args))
    if ray.working_dir is not None and not ray.working_dir.is_dir():
        raise ConfigError(f"--working-dir {ray.working_dir} is not a folder")
    if not isinstance(args.link, options.Default) and set(args.link.split(";")) != {"none"}:
        raise ConfigError("--link: the nodes of a Ray cluster have links of their own, none are emulated between them")
    if args.target_loss is not None or args.eval_every != "0":
        raise ConfigError("--target-loss and --eval-every need the workers' live models on this machine")
    if args.dashboard is not None and not os.environ.get("LOSCAR_TOKEN"):
        raise ConfigError("--dashboard on a Ray cluster asks for the run's token: choose one in LOSCAR_TOKEN")
    args.link = "none"
    args.slowdown = args.slowdown or "1"
    if isinstance(args.step_time, options.Default):
        args.step_time = "0s"
    if isinstance(args.device, options.Default):
        args.device = ",".join("auto" if r["num_gpus"] else "cpu" for r in worker_resources(ray, args.workers))
    return ray


def worker_resources(ray: RayOptions, workers: str | int) -> list[dict[str, Any]]:
    """Each worker's resources, as options of a Ray actor. Raises ConfigError if lists and workers differ in number."""
    count, name = options.parse_int("--workers", str(workers), 1), "--worker-resources"
    lists = [parse_resources(name, text) for text in ray.worker_resources.split(";")]
    if len(lists) not in (1, count):
        raise ConfigError(f"{name} has {len(lists)} lists for {count} workers: give one, or one for each")
    return lists if len(lists) == count else lists * count


def parse_resources(name: str, text: str) -> dict[str, Any]:
    """Parse `cpus=1,gpus=0.5,NAME=1` into options of a Ray actor. Raises ConfigError; Ray checks the amounts."""
    try:
        pairs = [item.split("=") for item in text.split(",")]
        amounts = {key.strip(): float(amount) for key, amount in pairs}
    except ValueError:
        raise ConfigError(f"{name} {text!r}: expected NAME=AMOUNT, such as cpus=1,gpus=0.5") from None
    return {"num_cpus": amounts.pop("cpus", 1.0), "num_gpus": amounts.pop("gpus", 0.0), "resources": amounts}
