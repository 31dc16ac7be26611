"""`loscar compare`: trains a task on a fleet of emulated machines, and then on the fastest of them alone."""

from __future__ import annotations

import sys
import time
from argparse import ArgumentParser, Namespace
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from loscar_cli import options
from loscar_cli.commands.run import prepare_run
from loscar_cli.emulated_machines import read_machines
from loscar_cli.extras import require_torch
from loscar_cli.strict_json import print_json
from loscar_core.errors import InterruptedRunError
from loscar_core.options import iter_options
from loscar_core.protocol.config import RunConfig
from loscar_lab.commands.simulate import simulation_plan
from loscar_proto.system import require_unix

if TYPE_CHECKING:
    from loscar_lab.comparison import RunResult


def add_arguments(parser: ArgumentParser) -> None:
    text = "simulate under a virtual clock instead of real processes"
    parser.add_argument("--simulate", action="store_true", help=text)
    text = "directory for the run directories `fleet` and `alone` (default: a new one under runs/)"
    parser.add_argument("--output", metavar="DIR", type=Path, help=text)
    options.add_json_option(parser, "print the results as JSON, progress on standard error")
    options.add_emulated_worker_options(parser, eval_every="1")
    options.add_task_options(parser, per_worker=True)
    options.add_run_config(parser, *options.SERVER_ONLY_OPTIONS)


def run(args: Namespace) -> int:
    if not args.simulate:
        require_unix("`loscar compare` without --simulate")
    require_torch()
    from loscar_lab.comparison import compare_runs, format_comparison

    output = args.output or Path("runs") / time.strftime("%Y%m%d-%H%M%S-compare")
    fleet_args = _fleet_options(args, output / "fleet")
    fleet = _train("the fleet", fleet_args, simulate=args.simulate)
    alone_args = fastest_machine_options(fleet_args, fleet, output / "alone")
    alone = _train("the fastest machine alone", alone_args, simulate=args.simulate)
    comparison = compare_runs(fleet, alone, options.read_target_loss(args))
    if args.json:
        print_json(asdict(comparison))
    else:
        print(f"\n{format_comparison(comparison)}")
    return 0


def _fleet_options(args: Namespace, output: Path) -> Namespace:
    """Return `args` as the options of `loscar simulate` or `loscar run`, so that config.toml can repeat the run."""
    values = {name: value for name, value in vars(args).items() if name != "simulate"}
    values |= {"churn": "0", "keep_models": False} if args.simulate else {"dashboard": None, "report_to": None}
    return Namespace(**{**values, "output": output})


def fastest_machine_options(fleet_args: Namespace, fleet: RunResult, output: Path) -> Namespace:
    """Return the options of a run in which the fleet's fastest machine trains on all data, as without LOSCAR."""
    machines = read_machines(fleet_args)
    fastest = machines.slowdown.index(min(machines.slowdown))
    values = vars(fleet_args) | {name: None for name, _, _ in iter_options(RunConfig)}
    values |= {
        "output": output,
        "workers": "1",
        "slowdown": str(machines.slowdown[fastest]),
        "device": machines.devices[fastest],
        "batch_size": None if machines.batch_sizes is None else str(machines.batch_sizes[fastest]),
        "partition": "iid",
        "seed": fleet_args.seed,
        "duration": fleet_args.duration or f"{fleet.seconds}s",  # A number of rounds means nothing to one machine.
        # With these settings a round only copies the worker's model to the server, where it is evaluated.
        "link": "none",
        "density": "1",
        "wire_dtype": "float32",
        "aggregation": "mean",
        "outer_step": "off",
        # Evaluate as often as in the fleet's run, because more evaluations of a noisy loss reach a level earlier.
        "sync_interval": f"{fleet.seconds / len(fleet.curve)}s",
        "eval_every": "1",
    }
    return Namespace(**values)


def _train(label: str, args: Namespace, *, simulate: bool) -> RunResult:
    from loscar_cli.launch.local import execute_run
    from loscar_lab.comparison import RunResult
    from loscar_lab.simulator.simulator import execute

    train = partial(execute, simulation_plan(args), args) if simulate else partial(execute_run, prepare_run(args))
    print(f"training on {label}", file=sys.stderr if args.json else sys.stdout, flush=True)
    summary = train()
    if summary["stopped"] == "interrupted":
        raise InterruptedRunError(f"interrupted while training on {label}")
    return RunResult.from_summary(args.output, summary)
