"""`loscar compare`: LOSCAR's variants and other methods side by side, with their spread."""

from __future__ import annotations

import re
import sys
import time
from argparse import ArgumentParser, Namespace
from collections.abc import Callable, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

from loscar_cli import options
from loscar_cli.commands import download_task_data
from loscar_cli.commands.run import check_task, read_run_plan
from loscar_cli.extras import require_package
from loscar_cli.strict_json import print_json
from loscar_core.errors import ConfigError
from loscar_core.protocol.config import DEFAULT_SYNC_INTERVAL_S
from loscar_lab.commands.simulate import simulation_plan
from loscar_proto.system.atomic_files import write_json

if TYPE_CHECKING:
    from loscar_lab.compare.comparison import Case, Row

_OWN = ("densities", "links", "variants", "repeat", "simulate", "blocking_steps", "past_target")
"""Options of `compare` that single runs do not have."""

_VARIED = ("density", "coordinates", "merge")
"""Options of a run that are set for each."""


def add_arguments(compare: ArgumentParser) -> None:
    compare.add_argument(
        "--densities",
        "--density",
        metavar="P[,P…]",
        default=options.Default("0.05"),
        help="shares of the coordinates, each compared; unless given, methods have their own",
    )
    compare.add_argument(
        "--links",
        "--link",
        metavar="SPEC[|SPEC…]",
        default=options.DEFAULT_LINK,
        help="links, each compared; within one, ; separates the workers'",
    )
    compare.add_argument(
        "--variants",
        metavar="V[,V…]",
        default="overlapped,overwrite,blocking,alone",
        help="what to compare: these (alone is the fastest machine), and methods as --method has them",
    )
    compare.add_argument(
        "--blocking-steps", metavar="N", help="local steps of the blocking runs (default: as the overlapped ones)"
    )
    compare.add_argument("--repeat", metavar="R", default="3", help="repetitions, each with the next seed")
    compare.add_argument("--simulate", action="store_true", help="under a virtual clock instead of real processes")
    compare.add_argument(
        "--past-target", action="store_true", help="go on after the target, to compare what comes later too"
    )
    compare.add_argument("--output", metavar="DIR", type=Path, help="where to (default: a new folder under runs/)")
    options.add_json(compare, "print the results as JSON, progress on standard error")
    options.add_machines(compare, link=False)
    options.add_task(compare, per_worker=True)
    options.add_run_config(compare, *_VARIED, "shard")
    options.add_timeouts(compare)


def run(args: Namespace) -> int:
    from loscar_cli.monitor.progress_table import make_console
    from loscar_lab.compare import comparison as c
    from loscar_lab.compare.table import Progress, print_tables

    require_package("torch", "lab")
    require_package("matplotlib", "lab")
    target_loss = options.read_target_loss(args)
    if args.past_target and target_loss is None:
        raise ConfigError("--past-target says nothing without --target-loss")
    out: Path = args.output if args.output is not None else Path("runs") / time.strftime("%Y%m%d-%H%M%S-compare")
    seed = options.parse_int("--seed", args.seed)
    blocking_steps = _blocking_steps(args)
    cases = c.cases_of(
        _common(args),
        _distinct("--densities", args.densities, ","),
        _distinct("--links", args.links, r"\|"),
        _variants(args.variants, args.method),
        range(seed, seed + options.parse_int("--repeat", args.repeat, 1)),
        blocking_steps,
        out,
        own_density=isinstance(args.densities, options.Default),
    )
    # Before the first run: it may be a long time until the last one's options would be looked at.
    execute = _simulated(cases) if args.simulate else _real(args, cases)
    c.new_folder(out)

    rows: list[Row] = []
    with Progress(cases, sys.stderr if args.json else sys.stdout) as progress:
        clock = "under a virtual clock" if args.simulate else "of real processes, one after the other"
        progress.say(f"{len(cases)} runs {clock}; blocking ones with {blocking_steps} local steps; results in {out}")
        try:
            for row in c.run_all(cases, execute, target_loss):
                rows.append(row)
                progress.done(row, target_loss)
        finally:
            c.write_csv(out / "compare.csv", rows)
    results = c.results_of(rows, target_loss)
    own_density = list(dict.fromkeys(case.variant for case in cases if case.args.density is None))
    settings = {"task": args.task, "simulated": args.simulate, "target_loss": target_loss}
    settings |= {"past_target": args.past_target, "blocking_steps": blocking_steps, "out": str(out)}
    settings["own_density"] = own_density
    told = {"settings": settings, "results": results, "runs": [asdict(row) for row in rows]}
    write_json(out / "compare.json", told)
    c.draw(out, rows, results, target_loss)
    if args.json:
        print_json(told)
    else:
        print_tables(make_console(sys.stdout), results, target_loss)
        if own_density:
            print(f"with a density of their own: {', '.join(own_density)}")
        print(f"look at the curves first: {out / 'loss-seconds.png'}")
    return 0


def _common(args: Namespace) -> Namespace:
    """The options that all runs share, as `loscar run` or `loscar simulate` would have them."""
    common = Namespace(**{k: v for k, v in vars(args).items() if k not in _OWN})
    common.coordinates = common.dashboard = common.report_to = None
    common.keep_models = False
    common.method = options.Default("loscar")
    if args.simulate:
        common.churn, common.churn_every, common.downtime = "0", "10s", "5s"
    if args.eval_every == "0":
        common.eval_every = "1"
    if args.past_target:
        common.target_loss = None
    return common


def _variants(text: str, method: str) -> list[str]:
    """The variants, and the one of --method. A comma before KEY= goes on with a method's options."""
    from loscar_core.methods import METHODS
    from loscar_lab.compare.comparison import VARIANTS

    variants = _distinct("--variants", text, r",(?![^,:]*=)")
    for variant in variants:
        if ":" not in variant and variant not in {*VARIANTS, *METHODS}:
            raise ConfigError(
                f"--variants {variant!r} is not one of {', '.join(VARIANTS)}, nor a method: {', '.join(METHODS)}"
            )
    return variants if isinstance(method, options.Default) or method in variants else [*variants, str(method)]


def _distinct(option: str, text: str, separator: str) -> list[str]:
    """The items of a text; the separator is a regular expression."""
    items = [item.strip() for item in re.split(separator, text)]
    for item in items:
        if not item:
            raise ConfigError(f"{option} {text!r} has an empty item")
        if items.count(item) > 1:
            raise ConfigError(f"{option} {text!r} has {item} twice")
    return items


def _blocking_steps(args: Namespace) -> int:
    """N of the blocking runs: as given, else that of the overlapped ones, else what fits into their interval."""
    if options.parse_steps_or_auto("--overlap-steps", args.overlap_steps) == 0:
        raise ConfigError("--overlap-steps 0 would block: the overlapped runs need auto or at least 1")
    if args.blocking_steps is not None:
        return options.parse_int("--blocking-steps", args.blocking_steps, 1)
    local_steps = options.parse_steps_or_auto("--local-steps", args.local_steps)
    if local_steps is not None:
        if local_steps == 0:
            raise ConfigError("--local-steps 0 says nothing about the blocking runs: give --blocking-steps too")
        return local_steps
    step_s = options.parse_seconds("--step-time", args.step_time)
    if step_s == 0:
        raise ConfigError("--blocking-steps is needed: --local-steps auto and no --step-time do not say how many fit")
    automatic = args.sync_interval == "auto"
    interval_s = DEFAULT_SYNC_INTERVAL_S if automatic else options.parse_seconds("--sync-interval", args.sync_interval)
    return max(1, round(interval_s / step_s))


def _real(args: Namespace, cases: Sequence[Case]) -> Callable[[Case], dict[str, Any]]:
    """Look at every run's options; returns what does one run."""
    from loscar_cli.launch.local import execute_run

    plans = {case.name: read_run_plan(case.args) for case in cases}
    check_task(plans[cases[0].name])
    if args.download:
        download_task_data(args)
    return lambda case: execute_run(plans[case.name], quiet=True)


def _simulated(cases: Sequence[Case]) -> Callable[[Case], dict[str, Any]]:
    from loscar_lab.simulator.simulator import execute

    first = simulation_plan(cases[0].args)
    plans = {case.name: simulation_plan(case.args, first.task) for case in cases}
    return lambda case: execute(plans[case.name], case.args)
