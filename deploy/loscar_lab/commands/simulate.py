"""`loscar simulate`: simulates a run under a virtual clock, in one process."""

from __future__ import annotations

from argparse import ArgumentParser, Namespace
from pathlib import Path
from typing import TYPE_CHECKING

from loscar_cli import options
from loscar_cli.extras import require_torch
from loscar_cli.interrupts import exit_on_interrupt
from loscar_cli.strict_json import print_json
from loscar_cli.worker_options import TaskOptions
from loscar_core.errors import ConfigError
from loscar_lab.emulated_machines import read_machines

if TYPE_CHECKING:
    from loscar_lab.simulator.result import SimulationPlan

MIN_MODEL_COPIES = 3
"""A simulated worker holds at least its parameters, their gradients and a replica of the global model."""


def add_arguments(parser: ArgumentParser) -> None:
    text = "probability that a worker crashes in each 10 s; a new worker replaces it after 5 s"
    parser.add_argument("--churn", metavar="P", default="0", help=text)
    parser.add_argument("--output", metavar="DIR", type=Path, help="write a run directory")
    text = "also write each worker's local model from before the final round to --output"
    parser.add_argument("--keep-models", action="store_true", help=text)
    options.add_json_option(parser, "print the summary as JSON")
    options.add_emulated_worker_options(parser)
    options.add_evaluation_options(parser)
    options.add_task_options(parser)
    options.add_run_config(parser, *(name for name in options.SERVER_ONLY_OPTIONS if name != "steps"))


def run(args: Namespace) -> int:
    with exit_on_interrupt():
        require_torch()
        from loscar_cli.run_dir.summary import format_outcome, format_test_result
        from loscar_lab.saved_model import check_final_loss
        from loscar_lab.simulator.simulator import execute

    plan = simulation_plan(args)
    summary = execute(plan, args)
    check_final_loss(summary, args.task, args.data_dir)
    if args.json:
        print_json(summary)
        return 0
    for evaluation in summary["evaluations"]:
        print(f"{evaluation['time']:8.1f} s  round {evaluation['round']}  {format_test_result(evaluation)}")
    print(format_outcome(summary, f"{summary['rounds']} rounds in {summary['virtual_seconds']:.1f} virtual seconds"))
    if args.output is not None:
        print(f"wrote the run directory {args.output}")
    return 0


def simulation_plan(args: Namespace) -> SimulationPlan:
    """Describe the run to simulate from the options, and load its task. This limits PyTorch to one thread.

    Raises:
        ConfigError: If an option is invalid, the task is unknown, or its data is missing.
    """
    if args.keep_models and args.output is None:
        raise ConfigError("--keep-models needs --output")
    machines = read_machines(args)
    config = options.read_run_config(machines.server_args)
    target_loss = options.read_target_loss(args)
    task_options = options.read_dataclass_options(TaskOptions, args, *options.TASK_OPTIONS, "step_time")

    import torch

    from loscar_core.system.memory import require_memory
    from loscar_lab.simulator.result import SimulationPlan, WorkerChurn
    from loscar_lab.tasks import load_task

    torch.set_num_threads(1)
    batch_sizes = machines.batch_sizes
    batch_size = None if batch_sizes is None else batch_sizes[0]
    task = load_task(args.task, args.data_dir, args.download, batch_size=batch_size, lr=task_options["lr"])
    model_bytes = sum(parameter.nbytes for parameter in task.make_model(config.seed).parameters())
    purpose = f"a simulation of {machines.count:,} workers"
    require_memory(MIN_MODEL_COPIES * model_bytes * machines.count, purpose, "lower --workers")
    return SimulationPlan(
        task,
        config,
        machines.count,
        machines.links,
        tuple(task_options["step_time_s"] * factor for factor in machines.slowdown),
        partition=args.partition,
        target_loss=target_loss,
        churn=WorkerChurn(options.parse_float("--churn", args.churn)),
        batch_sizes=batch_sizes,
        schedules=machines.schedules,
        devices=machines.devices,
        eval_every=options.read_eval_every(args),
        keep_models=args.keep_models,
    )
