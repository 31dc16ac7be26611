"""`loscar compare`: trains a task with several methods on simulated machines, and on the fastest of them alone.

A shared learning rate would favor the methods that amplify their updates, so each method gets its own.
"""

from __future__ import annotations

import logging
import math
import re
import time
from argparse import ArgumentParser, Namespace
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any

from loscar_cli import options
from loscar_cli.extras import require_torch
from loscar_cli.run_dir.writer import RUNS_DIR
from loscar_cli.strict_json import print_json
from loscar_core.errors import ConfigError, DivergedError
from loscar_core.methods.loscar_sgd import MergeKind
from loscar_core.options import iter_options
from loscar_core.protocol.config import RunConfig
from loscar_core.system.atomic_files import write_json
from loscar_core.system.new_files import check_absent
from loscar_core.system.plugins import load_method
from loscar_core.units import read_duration
from loscar_lab.commands.simulate import simulation_plan
from loscar_lab.comparison import BASELINE, RunResult, Trial, draw_comparison, format_comparison, make_row
from loscar_lab.delay_sweep import draw_sweep, tabulate_sweep
from loscar_lab.emulated_machines import has_run_length, read_machines
from loscar_lab.lr_search import GRID_FACTOR, LrSearch, initial_grid
from loscar_lab.output import can_draw_charts, format_table

log = logging.getLogger("loscar")

PRESETS: dict[str, dict[str, Any]] = {
    "overwrite": {"method": "paper", "merge": "overwrite"},
    "blocking": {"method": "paper", "overlap_steps": "0"},
    "topk": {"method": "loscar", "selection": "topk"},
    "drift-correction": {"method": "loscar", "drift_correction": True},
}
"""Methods with an option. The first is the baseline of arXiv 2605.20866, which lacks the delay correction."""

DEFAULT_METHODS = "loscar,topk,paper,overwrite,local-sgd,dppf,mixvr"

DEFAULT_DURATION = "5s"
"""Length of a run. It is shorter than that of `loscar run`, because a comparison has about a hundred runs."""

SWEEP_DEFAULTS = {
    "method": "paper,overwrite,blocking",
    "target_loss": "0.15",
    "sync_interval": "100ms",
}
"""The defaults with `--delays`. All methods train equally long between their rounds, and a run ends at the loss."""

MAX_SWEEP_DURATION = "2m"
MAX_SEEDS = 1000


@dataclass(frozen=True, slots=True)
class _Comparison:
    """The compared loss, each method's best trial for that loss, and each method's search. The baseline is last."""

    level: float
    best: list[Trial]
    searches: dict[str, LrSearch]


def add_arguments(parser: ArgumentParser) -> None:
    text = (
        "methods to compare: any --method of `loscar run`, overwrite and blocking (variants of paper), or "
        f"topk and drift-correction (loscar with these options) (default: {DEFAULT_METHODS}, and "
        "drift-correction unless --partition is iid)"
    )
    parser.add_argument("--method", metavar="NAME[,…]", help=text)
    text = "instead, compare delay-corrected, overwriting and blocking rounds at these round-trip times"
    parser.add_argument("--delays", metavar="TIME[,…]", help=text)
    text = "learning rates to try for each method (default: the task's, doubled or halved while that helps)"
    parser.add_argument("--lr", metavar="RATE[,…]", help=text)
    parser.add_argument("--seeds", metavar="N", default="3", help="number of seeds, which count up from --seed")
    text = "directory for the chart, the results and the runs (default: a new one under runs/)"
    parser.add_argument("--output", metavar="DIR", type=Path, help=text)
    options.add_json_option(parser, "print the results as JSON")
    options.add_emulated_worker_options(parser)
    options.add_evaluation_options(parser, eval_every="1")
    options.add_task_options(parser, "lr")
    options.add_run_config(parser, "method", "merge", "drift_correction", *options.SERVER_ONLY_OPTIONS)


def run(args: Namespace) -> int:
    require_torch()

    if args.delays is not None:
        for name, default in SWEEP_DEFAULTS.items():
            if isinstance(getattr(args, name), options.DefaultOptionValue | None):
                setattr(args, name, default)
    if not has_run_length(args):
        args.duration = DEFAULT_DURATION if args.delays is None else MAX_SWEEP_DURATION
    output = args.output or RUNS_DIR / time.strftime("%Y%m%d-%H%M%S-compare")
    if (output / "comparison.json").exists():
        raise ConfigError(f"--output {output} already contains a comparison: choose another directory")
    check_absent(output, ["comparison.png"])
    if args.method is None:
        args.method = DEFAULT_METHODS if args.partition == "iid" else f"{DEFAULT_METHODS},drift-correction"
    names = re.split(r",(?!\s*[\w-]+=)", args.method.replace(" ", ""))  # Commas also separate a method's options.
    plans = {name: _method_options(name, args) for name in names}
    for option in options.explicit_options(RunConfig, args):
        if all(getattr(plan, option) is None for plan in plans.values()):
            raise ConfigError(f"{options.to_flag(option)} applies to none of the compared methods")
    first_seed = options.parse_int("--seed", args.seed)
    seeds = range(first_seed, first_seed + options.parse_int("--seeds", args.seeds, 1, MAX_SEEDS))
    grid = _read_grid(args)
    if args.delays is not None:
        return _sweep_delays(args, plans, grid, output, seeds)

    comparison = _compare(
        plans, grid, output, seeds=seeds, target=options.read_target_loss(args), may_extend=args.lr is None
    )
    rows = _make_rows(comparison)
    _report(comparison, rows, seeds, args, output)
    _raise_if_diverged(rows)
    return 0


def _raise_if_diverged(rows: list[dict[str, Any]]) -> None:
    """Raise DivergedError if a method has diverged even at its best rate. `rows` are the runs of comparison.json."""
    if diverged := dict.fromkeys(row["method"] for row in rows if row["diverged"]):
        raise DivergedError(f"training has diverged with {', '.join(diverged)}").with_hint("give lower rates with --lr")


# --- Options ---


def _replace(args: Namespace, **changes: Any) -> Namespace:
    return Namespace(**vars(args) | changes)


def _read_grid(args: Namespace) -> list[float]:
    """Return the learning rates that each method tries first. Raises ConfigError if `--lr` is invalid."""
    from loscar_lab.tasks import load_task

    if args.lr is None:
        return initial_grid(load_task(args.task, args.data_dir, args.download).lr)
    grid = sorted({options.parse_float("--lr", text) for text in args.lr.split(",")})
    if grid[0] <= 0:
        raise ConfigError(f"--lr must be greater than 0, got {args.lr!r}")
    return grid


def _method_options(name: str, args: Namespace) -> Namespace:
    """Return the validated options that all runs of one method share."""
    preset = PRESETS.get(name, {"method": name})
    try:
        method = load_method(preset["method"])
    except ConfigError as error:
        raise error.with_hint(f"correct --method, which here also accepts {', '.join(PRESETS)}") from None
    given = options.explicit_options(RunConfig, args)
    values = vars(args) | given | preset | {"json": True, "lr": None}
    for option, field, _ in iter_options(RunConfig):
        if option in given and field.name in method.fixed:
            log.warning("%s does not apply to %s, which defines this setting", options.to_flag(option), name)
            values[option] = None
    if "selection" in given and "selection" not in method.fixed:
        selection = options.read_dataclass_options(RunConfig, args, "selection")["selection"]
        try:
            method.check_selection(selection)
            RunConfig(selection=selection, merge=MergeKind(preset.get("merge", MergeKind.DELAY_CORRECTED)))
        except ConfigError:
            log.warning("--selection %s does not apply to %s, which keeps its own", given["selection"], name)
            values["selection"] = None
    plan = Namespace(**values)
    options.read_run_config(read_machines(plan).server_args)
    return plan


def fastest_machine_options(fleet_args: Namespace, fleet: RunResult) -> Namespace:
    """Return the options of a run in which the fleet's fastest machine trains on all data, as without LOSCAR."""
    machines = read_machines(fleet_args)
    fastest = machines.slowdown.index(min(machines.slowdown))
    seconds = fleet.curve[-1].elapsed_s
    values = vars(fleet_args) | {name: None for name, _, _ in iter_options(RunConfig)}
    values |= {
        "workers": "1",
        "slowdown": str(machines.slowdown[fastest]),
        "device": machines.devices[fastest],
        "batch_size": None if machines.batch_sizes is None else str(machines.batch_sizes[fastest]),
        "partition": "iid",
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


# --- Training ---


def _compare(
    plans: dict[str, Namespace],
    grid: list[float],
    output: Path,
    *,
    seeds: range,
    target: float | None,
    may_extend: bool,
) -> _Comparison:
    """Find the rate with which each method, and the baseline, first reaches the compared loss.

    That loss is `target`, or else the lowest that each method reaches with all seeds at one of its rates.

    Raises:
        DivergedError: If every method diverges at every rate.
    """
    searches: dict[str, LrSearch] = {}

    def tune(name: str, plan: Namespace) -> Trial:
        log.info("simulating %s (%d of %d)", name, len(searches) + 1, len(plans) + 1)
        searches[name] = LrSearch(partial(_train, name, plan, seeds, output), grid, may_extend=may_extend)
        return searches[name].find_best(target)

    trials = [tune(name, plan) for name, plan in plans.items()]
    reference = next((trial.method for trial in trials if not trial.has_diverged), None)
    if reference is None:
        raise DivergedError("training has diverged with every method").with_hint("give lower rates with --lr")
    # A target ends the fastest runs early, which must not shorten the baseline's time.
    fleet_runs = [run for trial in searches[reference].trials.values() for run in trial.runs if run.curve]
    longest = max(fleet_runs, key=lambda run: run.curve[-1].elapsed_s)
    trials.append(tune(BASELINE, fastest_machine_options(plans[reference], longest)))

    level = max(trial.lowest_loss for trial in trials if not trial.has_diverged) if target is None else target
    return _Comparison(level, [search.find_best(level) for search in searches.values()], searches)


def _sweep_delays(args: Namespace, plans: dict[str, Namespace], grid: list[float], output: Path, seeds: range) -> int:
    """Find each method's best rate and its time to the target loss at each delay, and report them."""
    delays_s = sorted({read_duration("--delays", text) for text in args.delays.split(",")})
    links = {delay_s: ";".join(f"{link},rtt={delay_s:f}s" for link in args.link.split(";")) for delay_s in delays_s}
    for delay_s, link in links.items():
        if any(abs(spec.rtt_s - delay_s) > 1e-6 for spec in read_machines(_replace(args, link=link)).links):
            raise ConfigError("--delays sets the round-trip time, so --link must not set the delay of one direction")
    level = options.read_target_loss(args)
    assert level is not None

    sweep: dict[str, dict[float, Trial]] = {name: {} for name in plans}
    for delay_s, name in product(delays_s, plans):
        log.info("simulating %s at a round trip of %g s", name, delay_s)
        plan = _replace(plans[name], link=links[delay_s])
        train = _make_pruning_trainer(name, plan, seeds, output / f"rtt-{delay_s:g}s", level)
        best = sweep[name][delay_s] = LrSearch(train, grid, may_extend=args.lr is None).find_best(level)
        if args.lr is None and best.seconds_to(level) is not None:
            grid = [best.lr / GRID_FACTOR, best.lr]  # The next best rate is usually close, and low rates take long.

    runs = [
        {"method": name, "rtt_s": delay_s, **sweep[name][delay_s].summarize(level)}
        for name, delay_s in product(plans, delays_s)
    ]
    result = {"compared_loss": level, "runs": runs}
    write_json(output / "comparison.json", result)
    if can_draw_charts():
        title = (
            f"{args.task}, {args.workers} simulated workers\nmean and range of {len(seeds)} seeds, at the best rates"
        )
        draw_sweep(sweep, level, title, output / "comparison.png")
    if args.json:
        print_json(result)
    else:
        print(format_table(tabulate_sweep(runs)))
        print(f"\nMean time to a test loss of {level:g}. Results: {output}")
    _raise_if_diverged(runs)
    return 0


def _make_pruning_trainer(
    name: str, plan: Namespace, seeds: range, output: Path, level: float
) -> Callable[[float], Trial]:
    """Return a function like `_train` that gives a rate up once it cannot be the first to reach the loss `level`.

    At too high a rate, a model may stop learning without diverging, and would then use the whole time of every seed.
    """
    best_total_s = math.inf

    def train(lr: float) -> Trial:
        nonlocal best_total_s
        runs: list[RunResult] = []
        limited = plan
        # A method with a schedule, such as DPPF, would train differently in a shorter run.
        if plan.duration is not None and not load_method(plan.method).requires_run_length:
            limited = _replace(plan, duration=f"{min(read_duration('--duration', plan.duration), best_total_s):f}s")
        for seed in seeds:
            runs += _train(name, limited, range(seed, seed + 1), output, lr).runs
            if runs[-1].seconds_to(level) is None:
                return Trial(name, lr, runs)

        best_total_s = min(best_total_s, sum(run.curve[-1].elapsed_s for run in runs))
        return Trial(name, lr, runs)

    return train


def _train(name: str, plan: Namespace, seeds: range, output: Path, lr: float) -> Trial:
    """Train one method with one rate and each seed. A divergence disqualifies the rate, and skips the later seeds."""
    from loscar_lab.saved_model import check_final_loss

    runs = []
    for seed in seeds:
        directory = output / re.sub(r"[^\w.=-]", "_", name) / f"lr-{lr}-seed-{seed}"
        label = f"{name}, lr {lr:g}, seed {seed}"
        try:
            summary = _execute(_replace(plan, lr=str(lr), seed=str(seed), output=directory))
            check_final_loss(summary, plan.task, plan.data_dir)
        except DivergedError as error:
            log.info("%s: %s", label, error)
            runs.append(RunResult(seed, str(directory)))
            break
        runs.append(RunResult.from_summary(name, directory, summary))
        log.info("%s: test loss %.4f after %.1f s", label, summary["loss"], runs[-1].curve[-1].elapsed_s)
    return Trial(name, lr, runs)


def _execute(plan: Namespace) -> dict[str, Any]:
    """Perform one run as `loscar simulate` would, and return its summary."""
    from loscar_lab.simulator.simulator import execute

    # The run's config.toml must have only the options of `loscar simulate`.
    values = {name: value for name, value in vars(plan).items() if name != "seeds"}
    args = Namespace(**values, churn="0", keep_models=False)
    return execute(simulation_plan(args), args)


# --- Results ---


def _make_rows(comparison: _Comparison) -> list[dict[str, Any]]:
    """Return each method's entry in comparison.json, with all the rates that it has tried."""
    rows = []
    for trial in comparison.best:
        search = comparison.searches[trial.method]
        row = make_row(trial, comparison.best[-1], comparison.level)
        row["lr_at_edge"] = search.is_at_edge(trial.lr)
        row["grid"] = [search.trials[lr].summarize(comparison.level) for lr in sorted(search.trials)]
        rows.append(row)
    return rows


def _report(comparison: _Comparison, rows: list[dict[str, Any]], seeds: range, args: Namespace, output: Path) -> None:
    """Write the JSON file, the chart and the reports of the best runs, and print the results."""
    from loscar_cli.run_dir.report import write_report

    for trial in comparison.best:
        for finished in (run for run in trial.runs if run.curve):
            write_report(Path(finished.directory))
    result = {"compared_loss": comparison.level, "runs": rows}
    write_json(output / "comparison.json", result)
    if can_draw_charts():
        title = f"{args.task}, {args.workers} simulated workers, link: {args.link}\n"
        title += f"mean and range of {len(seeds)} seeds" if len(seeds) > 1 else f"seed {seeds[0]}"
        draw_comparison(comparison.best, comparison.level, title, output / "comparison.png")
    if args.json:
        print_json(result)
        return
    print(format_comparison(rows, comparison.level), end="\n\n")
    if len(seeds) > 1:
        print(f"Mean±standard deviation (range) of {len(seeds)} seeds.")
    if len(rows[0]["grid"]) == 1:
        print("All methods share one learning rate, which may favor some. Omit --lr to tune it for each.")
    if at_edge := [row["method"] for row in rows if row["lr_at_edge"]]:
        print(f"The best rate is at the edge of the grid for {', '.join(at_edge)}. Try further rates with --lr.")
    print(f"Results: {output}")
