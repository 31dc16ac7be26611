"""`loscar run`: does a whole run on this machine, or on a Ray cluster."""

from __future__ import annotations

from argparse import ArgumentParser, Namespace
from pathlib import Path
from typing import TYPE_CHECKING

from loscar_cli import options
from loscar_cli.commands import download_task_data
from loscar_cli.emulated_machines import read_machines
from loscar_cli.extras import require_torch
from loscar_cli.interrupts import exit_on_interrupt
from loscar_cli.ray_options import RayOptions, read_ray_options
from loscar_cli.strict_json import print_json

if TYPE_CHECKING:
    from loscar_cli.launch.local import RunPlan


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument("--output", metavar="DIR", type=Path, help="the run folder (default: a new one under runs/)")
    parser.add_argument("--keep-models", action="store_true", help="keep each worker's own last model as well")
    options.add_dashboard(parser)
    options.add_trackers(parser)
    options.add_json(parser, "print the summary as JSON, progress on standard error")
    options.add_machines(parser)
    options.add_task(parser, per_worker=True)
    options.add_run_config(parser, "shard")
    options.add_timeouts(parser)
    options.add_fields(parser.add_argument_group("on a Ray cluster"), RayOptions)


def run(args: Namespace) -> int:
    with exit_on_interrupt():
        import uvloop  # noqa: F401 - what runs on it has more to clean up

        from loscar_cli.launch.local import execute_run
        from loscar_cli.monitor.trackers import check_trackers

        require_torch()
        on_ray = read_ray_options(args)
        plan = read_run_plan(args)
        check_trackers(args.report_to or ())
        if on_ray is None:  # there its module may be on the nodes only
            check_task(plan)
    if on_ray is None:
        if args.download:
            download_task_data(args)
        summary = execute_run(plan)
    else:
        from loscar_cli.launch.ray_cluster import execute_on_ray

        summary = execute_on_ray(plan, on_ray)
    if args.json:
        print_json(summary)
    return 0


def read_run_plan(args: Namespace) -> RunPlan:
    """A run of real processes, checked as far as that is possible without loading the task.

    Fills in what was left out: 30 s as the end, the slowdowns, evaluations for a target.

    Raises:
        ConfigError: a wrong value.
    """
    from loscar._runner.config import WorkerOptions
    from loscar_cli.launch.local import RunPlan
    from loscar_core.protocol.config import RunConfig
    from loscar_netem.link_spec import LinkSpec

    machines = read_machines(args)
    config = options.read_run_config(args)
    own = options.read_fields(WorkerOptions, args, *options.TASK_OPTIONS, "step_time")
    own |= {"num_partitions": machines.count, "seed": config.seed, "threads": 1, "drain_timeout_s": 0.0}
    workers = tuple(
        WorkerOptions(
            **own,
            name=f"w{i}",
            slot=i,
            slowdown=machines.slowdown[i],
            device=machines.devices[i],
            batch_size=None if machines.batch_sizes is None else machines.batch_sizes[i],
        )
        for i in range(machines.count)
    )
    server = {**options.explicit_options(RunConfig, args), **options.to_settings(options.read_server_limits(args))}
    links = None if all(link == LinkSpec() for link in machines.links) else machines.links
    return RunPlan(args, config, server, workers, links, options.read_target_loss(args))


def check_task(plan: RunPlan) -> None:
    """Make the task of a run and drop it again, so that one which cannot be made is refused before anything starts.

    Built-in ones are left to the workers: they fail for missing data only, which a worker of another machine may have.

    Raises:
        LoscarError: see `loscar.tasks.load_task`.
    """
    from loscar.tasks import load_task, task_names

    worker = plan.workers[0]
    if worker.task not in task_names():
        load_task(worker.task, worker.data_dir, batch_size=worker.batch_size, lr=worker.lr)
