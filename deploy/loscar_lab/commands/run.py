"""`loscar run`: runs a server and its workers on this machine."""

from __future__ import annotations

from argparse import ArgumentParser, Namespace
from pathlib import Path
from typing import TYPE_CHECKING

from loscar_cli import options
from loscar_cli.extras import require_torch
from loscar_cli.interrupts import exit_on_interrupt
from loscar_cli.strict_json import print_json
from loscar_cli.worker_options import TaskOptions
from loscar_core.protocol.config import RunConfig
from loscar_lab.emulated_machines import read_machines
from loscar_lab.netem.link_spec import LinkSpec

if TYPE_CHECKING:
    from loscar_lab.demo.local import LocalRunConfig


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument("--output", metavar="DIR", type=Path, help="run directory (default: a new one under runs/)")
    options.add_dashboard_option(parser)
    options.add_tracker_options(parser)
    options.add_json_option(parser, "print the summary as JSON, progress on standard error")
    options.add_emulated_worker_options(parser)
    options.add_task_options(parser)
    options.add_run_config(parser, *options.SERVER_ONLY_OPTIONS)
    options.add_timeout_options(parser)


def run(args: Namespace) -> int:
    with exit_on_interrupt():
        require_torch()
        from loscar_cli.run_dir.saved_model import check_final_loss
        from loscar_lab.demo.local import execute_run

    summary = execute_run(prepare_run(args))
    if args.json:
        print_json(summary)
    check_final_loss(summary, args.task, args.data_dir)
    return 0


def prepare_run(args: Namespace) -> LocalRunConfig:
    """Return the plan of a run, after checking everything that can fail before a process starts.

    Raises:
        LoscarError: If an option is invalid, a custom task cannot be loaded, or a download fails.
    """
    with exit_on_interrupt():
        from loscar.tasks import download_task, load_task, task_names
        from loscar_cli.monitor.trackers import check_trackers

        plan = read_run_plan(args)
        check_trackers(args.report_to or ())
        worker = plan.workers[0]
        if worker.task not in task_names():  # A built-in task can only lack data, which the workers report.
            load_task(worker.task, worker.data_dir, batch_size=worker.batch_size, lr=worker.lr)
    if args.download:
        download_task(args.task, args.data_dir)
    return plan


def read_run_plan(args: Namespace) -> LocalRunConfig:
    """Validate the options of `loscar run` as far as possible without loading the task, and return the plan.

    This also fills in the defaults in `args` that depend on other options (see `read_machines`).

    Raises:
        ConfigError: If a value is invalid.
    """
    from loscar_lab.demo.local import LocalRunConfig

    machines = read_machines(args)
    config = options.read_run_config(machines.server_args)
    shared = options.read_dataclass_options(TaskOptions, args, *options.TASK_OPTIONS, "step_time")
    shared |= {"num_partitions": machines.count, "seed": config.seed, "threads": 1}
    workers = tuple(
        TaskOptions(
            **shared,
            slowdown=machines.slowdown[i],
            device=machines.devices[i],
            batch_size=None if machines.batch_sizes is None else machines.batch_sizes[i],
        )
        for i in range(machines.count)
    )
    server = {
        **options.explicit_options(RunConfig, machines.server_args),
        **options.to_settings(options.read_server_limits(args)),
    }
    links = None if all(link == LinkSpec() for link in machines.links) else machines.links
    return LocalRunConfig(
        args=args,
        config=config,
        server=server,
        workers=workers,
        schedules=machines.schedules,
        links=links,
        target_loss=options.read_target_loss(args),
        eval_every=options.read_eval_every(args),
    )
