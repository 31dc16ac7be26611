"""`loscar compare`: runs LOSCAR's variants and other methods side by side, with repetitions."""

from __future__ import annotations

import re
import sys
import time
from argparse import ArgumentParser, Namespace
from collections.abc import Callable, Sequence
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
from loscar_proto.system import require_unix
from loscar_proto.system.atomic_files import write_json

if TYPE_CHECKING:
    from loscar_lab.compare.comparison import ComparisonCase, ComparisonRow

_COMPARE_ONLY_OPTIONS = ("densities", "links", "variants", "repeat", "simulate", "blocking_steps", "past_target")
"""Options of `compare` that single runs do not have."""

_VARIED_OPTIONS = ("density", "merge")
"""Options of a single run that the comparison sets itself."""


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument(
        "--densities",
        "--density",
        metavar="P[,P…]",
        default=options.DefaultOptionValue("0.05"),
        help="densities to compare; if omitted, methods use their own default",
    )
    parser.add_argument(
        "--links",
        "--link",
        metavar="SPEC[|SPEC…]",
        default=options.DEFAULT_LINK,
        help="links to compare; within a link, ; separates the workers",
    )
    parser.add_argument(
        "--variants",
        metavar="V[,V…]",
        default="overlapped,overwrite,blocking,alone",
        help="variants to compare (alone: the fastest machine by itself), or --method values",
    )
    parser.add_argument(
        "--blocking-steps", metavar="N", help="local steps of the blocking runs (default: same as the overlapped runs)"
    )
    parser.add_argument("--repeat", metavar="R", default="3", help="number of repetitions, with consecutive seeds")
    parser.add_argument(
        "--simulate", action="store_true", help="simulate under a virtual clock instead of real processes"
    )
    parser.add_argument("--past-target", action="store_true", help="keep training after the target loss is reached")
    parser.add_argument("--output", metavar="DIR", type=Path, help="output directory (default: a new one under runs/)")
    options.add_json_option(parser, "print the results as JSON, progress on standard error")
    options.add_emulated_worker_options(parser, link=False)
    options.add_task_options(parser, per_worker=True)
    options.add_run_config(parser, *_VARIED_OPTIONS, *options.SERVER_ONLY_OPTIONS)
    options.add_timeout_options(parser)


def run(args: Namespace) -> int:
    from loscar_cli.monitor.display import make_console
    from loscar_lab.compare import comparison
    from loscar_lab.compare.table import ComparisonProgress, print_tables

    if not args.simulate:
        require_unix("`loscar compare` without --simulate")
    require_package("torch", "lab")
    require_package("matplotlib", "lab")
    target_loss = options.read_target_loss(args)
    if args.past_target and target_loss is None:
        raise ConfigError("--past-target requires --target-loss")
    output_dir: Path = args.output if args.output is not None else Path("runs") / time.strftime("%Y%m%d-%H%M%S-compare")
    seed = options.parse_int("--seed", args.seed)
    blocking_steps = _blocking_steps(args)
    cases = comparison.make_cases(
        _common_options(args),
        _split_distinct("--densities", args.densities, ","),
        _split_distinct("--links", args.links, r"\|"),
        _parse_variants(args.variants, args.method),
        range(seed, seed + options.parse_int("--repeat", args.repeat, 1)),
        blocking_steps,
        output_dir,
        own_density=isinstance(args.densities, options.DefaultOptionValue),
    )
    # Validate the options of all runs now, so that a mistake does not surface hours later.
    execute = _simulated_executor(cases) if args.simulate else _real_executor(args, cases)
    comparison.create_output_dir(output_dir)

    rows: list[ComparisonRow] = []
    with ComparisonProgress(cases, sys.stderr if args.json else sys.stdout) as progress:
        clock = "under a virtual clock" if args.simulate else "of real processes, one after the other"
        progress.print_line(
            f"{len(cases)} runs {clock}; blocking runs with {blocking_steps} local steps; results in {output_dir}"
        )
        try:
            for row in comparison.run_all(cases, execute, target_loss):
                rows.append(row)
                progress.report_run(row, target_loss)
        finally:
            comparison.write_csv(output_dir / "compare.csv", rows)
    results = comparison.aggregate_rows(rows, target_loss)
    own_density = list(dict.fromkeys(case.variant for case in cases if case.args.density is None))
    settings = {"task": args.task, "simulated": args.simulate, "target_loss": target_loss}
    settings |= {"past_target": args.past_target, "blocking_steps": blocking_steps, "output": str(output_dir)}
    settings["own_density"] = own_density
    report = {"settings": settings, "results": results, "runs": [row.to_dict() for row in rows]}
    write_json(output_dir / "compare.json", report)
    comparison.write_plots(output_dir, rows, results, target_loss)
    if args.json:
        print_json(report)
    else:
        print_tables(make_console(sys.stdout), results, target_loss)
        if own_density:
            print(f"methods that used their own density: {', '.join(own_density)}")
        print(f"loss curves: {output_dir / 'loss-seconds.png'}")
    return 0


def _common_options(args: Namespace) -> Namespace:
    """Return the options that all runs share, in the form that `loscar run` and `loscar simulate` expect."""
    common = Namespace(**{k: v for k, v in vars(args).items() if k not in _COMPARE_ONLY_OPTIONS})
    common.coordinates = common.dashboard = common.report_to = None
    common.keep_models = False
    common.method = options.DefaultOptionValue("loscar")
    if args.simulate:
        common.churn, common.churn_every, common.downtime = "0", "10s", "5s"
    if args.eval_every is None:
        common.eval_every = "1"
    if args.past_target:
        common.target_loss = None
    return common


def _parse_variants(text: str, method: str) -> list[str]:
    """Return the entries of --variants, plus --method if given. A comma before KEY= continues a method's options."""
    from loscar_core.methods import METHODS
    from loscar_lab.compare.comparison import VARIANTS

    variants = _split_distinct("--variants", text, r",(?![^,:]*=)")
    for variant in variants:
        if ":" not in variant and variant not in {*VARIANTS, *METHODS}:
            raise ConfigError(
                f"--variants must be one of {', '.join(VARIANTS)} or a method ({', '.join(METHODS)}), got {variant!r}"
            )
    return (
        variants if isinstance(method, options.DefaultOptionValue) or method in variants else [*variants, str(method)]
    )


def _split_distinct(option: str, text: str, separator: str) -> list[str]:
    """Split `text` at the regular expression `separator`. Raises ConfigError for empty or repeated items."""
    items = [item.strip() for item in re.split(separator, text)]
    for item in items:
        if not item:
            raise ConfigError(f"{option} {text!r} has an empty item")
        if items.count(item) > 1:
            raise ConfigError(f"{option} {text!r} has {item} twice")
    return items


def _blocking_steps(args: Namespace) -> int:
    """Return the steps per round of the variant that waits for each average, from --blocking-steps or other options."""
    if options.parse_steps_or_auto("--overlap-steps", args.overlap_steps) == 0:
        raise ConfigError("--overlap-steps 0 would block: the overlapped runs need auto or at least 1")
    if args.blocking_steps is not None:
        return options.parse_int("--blocking-steps", args.blocking_steps, 1)
    local_steps = options.parse_steps_or_auto("--local-steps", args.local_steps)
    if local_steps is not None:
        if local_steps == 0:
            raise ConfigError("--local-steps 0 cannot be used for the blocking runs: give --blocking-steps too")
        return local_steps
    step_s = options.parse_seconds("--step-time", args.step_time)
    if step_s == 0:
        raise ConfigError(
            "--blocking-steps is required: it cannot be derived from --local-steps auto without --step-time"
        )
    automatic = args.sync_interval == "auto"
    interval_s = DEFAULT_SYNC_INTERVAL_S if automatic else options.parse_seconds("--sync-interval", args.sync_interval)
    return max(1, round(interval_s / step_s))


def _real_executor(args: Namespace, cases: Sequence[ComparisonCase]) -> Callable[[ComparisonCase], dict[str, Any]]:
    """Validate the options of all cases, and return a function that runs one case with real processes."""
    from loscar_cli.launch.local import execute_run

    plans = {case.name: read_run_plan(case.args) for case in cases}
    check_task(plans[cases[0].name])
    if args.download:
        download_task_data(args)
    return lambda case: execute_run(plans[case.name], quiet=True)


def _simulated_executor(cases: Sequence[ComparisonCase]) -> Callable[[ComparisonCase], dict[str, Any]]:
    """Validate the options of all cases, and return a function that simulates one case."""
    from loscar_lab.simulator.simulator import execute

    first = simulation_plan(cases[0].args)
    plans = {case.name: simulation_plan(case.args, first.task) for case in cases}
    return lambda case: execute(plans[case.name], case.args)
