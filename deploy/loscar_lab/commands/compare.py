"""`loscar compare`: trains a task with several methods on emulated machines, and on the fastest of them alone."""

from __future__ import annotations

import logging
import re
import time
from argparse import ArgumentParser, Namespace
from dataclasses import asdict
from pathlib import Path

from loscar_cli import options
from loscar_cli.extras import require_torch
from loscar_cli.run_dir.writer import RUNS_DIR
from loscar_cli.strict_json import print_json
from loscar_core.errors import ConfigError, DivergedError, InterruptedRunError
from loscar_core.options import iter_options
from loscar_core.protocol.config import RunConfig
from loscar_lab.commands.run import prepare_run
from loscar_lab.commands.simulate import simulation_plan
from loscar_lab.comparison import BASELINE, RunResult, draw_comparison, find_common_loss, format_comparison
from loscar_lab.emulated_machines import read_machines
from loscar_lab.output import can_draw_charts
from loscar_proto.system import require_unix
from loscar_proto.system.atomic_files import write_json
from loscar_proto.system.plugins import load_method

log = logging.getLogger("loscar")

PRESETS = {"overwrite": {"method": "paper", "merge": "overwrite"}}
"""The baseline of arXiv 2605.20866, which lacks the delay correction."""


def add_arguments(parser: ArgumentParser) -> None:
    text = "methods to compare: any --method of `loscar run`, or overwrite (paper with --merge overwrite)"
    parser.add_argument(
        "--method", metavar="NAME[,…]", default="loscar,paper,overwrite,local-sgd,dppf,mixvr", help=text
    )
    text = "simulate under a virtual clock instead of real processes"
    parser.add_argument("--simulate", action="store_true", help=text)
    text = "directory for the chart, the results and the runs (default: a new one under runs/)"
    parser.add_argument("--output", metavar="DIR", type=Path, help=text)
    options.add_json_option(parser, "print the results as JSON")
    options.add_emulated_worker_options(parser, eval_every="1")
    options.add_task_options(parser)
    options.add_run_config(parser, "method", "merge", *options.SERVER_ONLY_OPTIONS)


def run(args: Namespace) -> int:
    if not args.simulate:
        require_unix("`loscar compare` without --simulate")
    require_torch()

    output = args.output or RUNS_DIR / time.strftime("%Y%m%d-%H%M%S-compare")
    names = re.split(r",(?!\s*[\w-]+=)", args.method.replace(" ", ""))  # Commas also separate a method's options.
    plans = {name: _method_options(name, args, output) for name in names}
    runs = [_train(name, plan, simulate=args.simulate) for name, plan in plans.items()]
    finished = [run for run in runs if run.curve]
    if not finished:
        raise DivergedError("training has diverged with every method")
    alone_args = fastest_machine_options(plans[finished[0].method], finished[0], output / BASELINE)
    runs.append(_train(BASELINE, alone_args, simulate=args.simulate))

    level = find_common_loss(runs) if (target := options.read_target_loss(args)) is None else target
    rows = [
        asdict(run) | {"seconds": run.seconds_to(level), "speedup": run.speedup_over(runs[-1], level)} for run in runs
    ]
    result = {"compared_loss": level, "runs": rows}
    write_json(output / "comparison.json", result)
    if can_draw_charts():
        title = f"{args.task}, {args.workers} {'simulated ' if args.simulate else ''}workers, link: {args.link}"
        draw_comparison(runs, title, output / "comparison.png")
    if args.json:
        print_json(result)
    else:
        print(format_comparison(runs, level))
        print("Chart and reports:" if can_draw_charts() else "Reports:", output)
    if diverged := [run.method for run in runs if not run.curve]:
        raise DivergedError(f"training has diverged with {', '.join(diverged)}")
    return 0


def _method_options(name: str, args: Namespace, output: Path) -> Namespace:
    """Return the validated options of `loscar simulate` or `loscar run` that train with one method."""
    preset = PRESETS.get(name, {"method": name})
    try:
        method = load_method(preset["method"])
    except ConfigError as error:
        raise error.with_hint(f"correct --method, which here also accepts {' and '.join(PRESETS)}") from None
    given = options.explicit_options(RunConfig, args)
    values = vars(args) | preset | given | {"method": preset["method"], "json": True}
    for option, field, _ in iter_options(RunConfig):
        if option in given and field.name in method.fixed:
            log.warning("%s does not apply to %s, which defines this setting", options.to_flag(option), name)
            values[option] = None
    if "selection" in given and "selection" not in method.fixed:
        selection = options.read_dataclass_options(RunConfig, args, "selection")["selection"]
        try:
            method.check_selection(selection)
        except ConfigError:
            log.warning("--selection %s does not apply to %s, which keeps its own", given["selection"], name)
            values["selection"] = None
    values |= {"churn": "0", "keep_models": False} if values.pop("simulate") else {"dashboard": None, "report_to": None}
    plan = Namespace(**values | {"output": output / re.sub(r"[^\w.=-]", "_", name)})
    options.read_run_config(read_machines(plan).server_args)
    return plan


def fastest_machine_options(fleet_args: Namespace, fleet: RunResult, output: Path) -> Namespace:
    """Return the options of a run in which the fleet's fastest machine trains on all data, as without LOSCAR."""
    machines = read_machines(fleet_args)
    fastest = machines.slowdown.index(min(machines.slowdown))
    seconds = fleet.curve[-1].elapsed_s
    values = vars(fleet_args) | {name: None for name, _, _ in iter_options(RunConfig)}
    values |= {
        "output": output,
        "workers": "1",
        "slowdown": str(machines.slowdown[fastest]),
        "device": machines.devices[fastest],
        "batch_size": None if machines.batch_sizes is None else str(machines.batch_sizes[fastest]),
        "partition": "iid",
        "seed": fleet_args.seed,
        "duration": fleet_args.duration or f"{seconds}s",  # A number of rounds means nothing to one machine.
        # With these settings a round only copies the worker's model to the server, where it is evaluated.
        "link": "none",
        "density": "1",
        "wire_dtype": "float32",
        "aggregation": "mean",
        "outer_step": "off",
        # Evaluate as often as in the fleet's run, because more evaluations of a noisy loss reach a level earlier.
        "sync_interval": f"{seconds / len(fleet.curve)}s",
        "eval_every": "1",
    }
    return Namespace(**values)


def _train(name: str, args: Namespace, *, simulate: bool) -> RunResult:
    from loscar_cli.run_dir.report import write_report
    from loscar_cli.run_dir.saved_model import check_final_loss
    from loscar_lab.demo.local import execute_run
    from loscar_lab.simulator.simulator import execute

    log.info("training: %s", name)
    try:
        summary = execute(simulation_plan(args), args) if simulate else execute_run(prepare_run(args))
        if summary["stopped"] == "interrupted":
            raise InterruptedRunError(f"interrupted while training with {name}")
        write_report(args.output)
        check_final_loss(summary, args.task, args.data_dir)
    except DivergedError as error:
        log.error("%s: %s", name, error)
        return RunResult(name)
    return RunResult.from_summary(name, args.output, summary)
