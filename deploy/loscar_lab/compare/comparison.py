"""Runs LOSCAR's variants and other methods over several densities and links, and aggregates the results.

All variants of a repetition use the same seed and run before the next repetition starts. Background load on the machine
therefore affects all variants alike, and ratios can be computed from pairs of runs with equal seeds.
"""

from __future__ import annotations

import csv
import math
import re
from argparse import Namespace
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass, fields
from io import StringIO
from pathlib import Path
from statistics import fmean, median, stdev
from typing import Any

from loscar_cli import options
from loscar_cli.run_dir.reader import RecordedRun, load_run
from loscar_core.errors import ConfigError, DivergedError, InterruptedRunError, LoscarError
from loscar_core.options import iter_options
from loscar_core.protocol.config import RunConfig
from loscar_lab.report.timeline import write_trace
from loscar_lab.speedup import measured_speedup
from loscar_proto.system.atomic_files import write_atomic
from loscar_proto.system.plugins import load_method

SINGLE_MACHINE_VARIANT = "alone"
VARIANTS = ("overlapped", "overwrite", "blocking", SINGLE_MACHINE_VARIANT)
"""Three variants of LOSCAR-SGD, and the fastest machine training alone. Any other variant is a `--method` value."""

_UNSAFE_NAME_CHARS = re.compile(r"[^=.\w]+")

FINAL_WINDOW_FRACTION = 0.1
"""The evaluations in this last fraction of a run's time determine its final loss and accuracy."""

MIN_FINAL_EVALUATIONS = 3

DIVERGED = "the training diverged"
TARGET_REACHED = "the target loss is reached"


@dataclass(frozen=True, slots=True)
class ComparisonCase:
    """One run of a comparison.

    Attributes:
        variant: One of `VARIANTS`, or a `--method` value.
        density, link: The values as given on the command line.
        seed: Seed of the repetition.
        name: Name of the run's directory.
        args: Parsed options for `loscar run` or `loscar simulate`.
    """

    variant: str
    density: str
    link: str
    seed: int
    name: str
    args: Namespace


@dataclass(frozen=True, slots=True)
class RunMetrics:
    """The measurements of one run.

    Attributes:
        seconds_to_target, steps_to_target, bytes_to_target: Run time, steps (mean over workers) and payload (all
            workers, both directions) at the first evaluation that reached the target loss. None if none did.
        seconds: Total run time.
        rounds: Number of committed rounds.
        steps: Optimizer steps, as the mean over workers.
        loss, accuracy: Test metrics, as medians over the last tenth of the run. None if training diverged. The
            accuracy is also None for regression tasks.
        bytes_up, bytes_down: Payload of all workers.
        idle_max, idle_mean: Maximum and mean over workers of the fraction of time in which training was blocked.
    """

    seconds_to_target: float | None
    steps_to_target: float | None
    bytes_to_target: int | None
    seconds: float
    rounds: int | None
    steps: float
    loss: float | None
    accuracy: float | None
    bytes_up: int
    bytes_down: int
    idle_max: float | None
    idle_mean: float | None


@dataclass(frozen=True, slots=True)
class ComparisonRow:
    """The outcome of one run of a comparison, which becomes one line of compare.csv.

    Attributes:
        lost: Number of workers that did not finish the run.
        stopped: The reason why the run ended.
        directory: Path of the run directory.
    """

    variant: str
    density: str
    link: str
    seed: int
    metrics: RunMetrics
    lost: int
    stopped: str
    directory: str

    def to_dict(self) -> dict[str, Any]:
        """Return the row as a flat dictionary with the keys `COLUMNS`."""
        values = asdict(self) | asdict(self.metrics)
        return {column: values[column] for column in COLUMNS}


COLUMNS = (
    *("variant", "density", "link", "seed"),
    *(field.name for field in fields(RunMetrics)),
    *("lost", "stopped", "directory"),
)


@dataclass(frozen=True, slots=True)
class MetricSummary:
    """Summary statistics of one metric over the repetitions.

    Attributes:
        mean, deviation, min, max: Computed from the known values; None if there are none. The deviation is the sample
            standard deviation, or 0 for a single value.
        values: The value of each repetition, or None where it is unknown.
    """

    mean: float | None
    deviation: float | None
    min: float | None
    max: float | None
    values: list[float | None]


def summarize_metric(values: Sequence[float | None]) -> MetricSummary:
    known = [v for v in values if v is not None]
    if not known:
        return MetricSummary(None, None, None, None, list(values))
    return MetricSummary(fmean(known), stdev(known) if len(known) > 1 else 0.0, min(known), max(known), list(values))


def make_cases(
    common: Namespace,
    densities: Sequence[str],
    links: Sequence[str],
    variants: Sequence[str],
    seeds: Sequence[int],
    blocking_steps: int,
    output_dir: Path,
    own_density: bool = False,
) -> list[ComparisonCase]:
    """Return all runs in the order of execution. Each repetition starts with a different variant.

    Args:
        common: The options that all runs share.
        blocking_steps: Local steps per round of the blocking variant.
        output_dir: Directory of the comparison.
        own_density: Whether a method that has a default density uses it in place of `densities`.
    """
    settings = {variant: _variant_options(variant, blocking_steps, own_density) for variant in variants}
    cases = []
    for repetition, seed in enumerate(seeds):
        rotation = repetition % len(variants)
        for link_number, link in enumerate(links, start=1):
            for density in densities:
                for variant in (*variants[rotation:], *variants[:rotation]):
                    name = f"link{link_number}-density{density}-seed{seed}-{_UNSAFE_NAME_CHARS.sub('-', variant)}"
                    overrides = {
                        "density": density,
                        "link": link,
                        "seed": str(seed),
                        "output": output_dir / "runs" / name,
                    }
                    overrides |= (
                        _fastest_machine_options(common, link)
                        if variant == SINGLE_MACHINE_VARIANT
                        else settings[variant]
                    )
                    cases.append(
                        ComparisonCase(variant, density, link, seed, name, Namespace(**{**vars(common), **overrides}))
                    )
    return cases


def _fastest_machine_options(common: Namespace, link: str) -> dict[str, Any]:
    """Return the options of a run in which the fastest machine trains on all data and never waits.

    The machine keeps its link, so that it is evaluated as often as the other variants are.
    """
    count = options.parse_int("--workers", common.workers, 1)
    slowdowns = options.parse_slowdowns(common.slowdown or "1", count)
    fastest = slowdowns.index(min(slowdowns))
    links = link.split(";")
    return {
        "workers": "1",
        "slowdown": f"{slowdowns[fastest]:g}",
        "link": links[fastest] if len(links) == count else link,
        "device": options.split_per_worker("--device", common.device, count)[fastest],
        "batch_size": common.batch_size and options.split_per_worker("--batch-size", common.batch_size, count)[fastest],
        "partition": "iid",
        "merge": "delay-corrected",
        "overlap_steps": None,
    }


def _variant_options(variant: str, blocking_steps: int, own_density: bool) -> dict[str, Any]:
    """Return the command-line options that select one of the compared methods. Options that it fixes become None."""
    if variant in VARIANTS:
        schedule = {"local_steps": str(blocking_steps), "overlap_steps": "0"} if variant == "blocking" else {}
        return {"merge": "overwrite" if variant == "overwrite" else "delay-corrected", **schedule}
    method = load_method(variant)
    fixed = {*method.required_config(), *({"density"} & method.defaults.keys() if own_density else ())}
    return {"method": variant, **{name: None for name, field, _ in iter_options(RunConfig) if field.name in fixed}}


def run_all(
    cases: Sequence[ComparisonCase], execute: Callable[[ComparisonCase], dict[str, Any]], target_loss: float | None
) -> Iterator[ComparisonRow]:
    """Run the cases in order and yield a row for each, including runs that diverge.

    Args:
        execute: Runs one case and returns its summary.

    Raises:
        InterruptedRunError: If a signal ended a run.
        LoscarError: If a run failed. The message starts with the name of the run.
    """
    for case in cases:
        try:
            stopped = execute(case)["stopped"]
        except DivergedError:
            stopped = DIVERGED
        except InterruptedRunError:
            raise
        except LoscarError as error:
            raise type(error)(f"{case.name}: {error}") from None
        if stopped == "interrupted":
            raise InterruptedRunError(f"interrupted in {case.name}; the runs before it are complete")
        yield make_comparison_row(case, load_run(case.args.output, case.variant), target_loss, stopped)


def make_comparison_row(
    case: ComparisonCase, run: RecordedRun, target_loss: float | None, stopped: str
) -> ComparisonRow:
    """Return a finished run's line of the comparison table, computed from its run directory."""
    summary = run.summary or {}
    workers = run.workers()
    idle = [w.idle_fraction for w in workers if w.idle_fraction is not None]
    reached = None if target_loss is None else run.first_evaluation_below(target_loss)
    loss, accuracy = final_metrics(run)
    if loss is None and summary:
        stopped = DIVERGED
    metrics = RunMetrics(
        seconds_to_target=None if reached is None else float(reached["elapsed_s"]),
        steps_to_target=None if reached is None else fmean(reached["steps"]),
        bytes_to_target=None if reached is None else run.transferred_bytes_at(reached["round"]),
        seconds=run.duration_s,
        rounds=summary.get("rounds"),
        steps=fmean(w.steps for w in workers) if workers else 0.0,
        loss=loss,
        accuracy=accuracy,
        bytes_up=sum(w.bytes_up for w in workers),
        bytes_down=sum(w.bytes_down for w in workers),
        idle_max=max(idle, default=None),
        idle_mean=fmean(idle) if idle else None,
    )
    lost = 0 if stopped == DIVERGED else sum(not w.finished for w in workers)
    return ComparisonRow(case.variant, case.density, case.link, case.seed, metrics, lost, stopped, str(run.path))


def final_metrics(run: RecordedRun) -> tuple[float | None, float | None]:
    """Return the median test loss and accuracy over the end of a run, so that a single spike does not decide.

    Both are None if the last loss or the median loss is not finite. The accuracy is None if the task has none.
    """
    window = [e for e in run.evaluations if e["elapsed_s"] >= (1 - FINAL_WINDOW_FRACTION) * run.duration_s]
    window = window if len(window) >= MIN_FINAL_EVALUATIONS else run.evaluations[-MIN_FINAL_EVALUATIONS:]
    summary = run.summary or {}
    # Without a dense final round the global model lacks the latest progress, so use only the evaluations.
    if "loss" in summary and (summary.get("final") != "none" or not window):
        window = [*window, summary]
    losses = [math.inf if e["loss"] is None or math.isnan(e["loss"]) else e["loss"] for e in window]
    if not losses or not math.isfinite(losses[-1]) or not math.isfinite(median(losses)):
        return None, None
    accuracies = [e["accuracy"] for e in window if e["accuracy"] is not None]
    return median(losses), median(accuracies) if accuracies else None


def paired_ratios(rows: Sequence[ComparisonRow], baseline_rows: Sequence[ComparisonRow], metric: str) -> MetricSummary:
    """Divide the metric of each row by the metric of the baseline row with the same seed."""
    baselines = {row.seed: getattr(row.metrics, metric) for row in baseline_rows}
    ratios: list[float | None] = []
    for row in rows:
        value = getattr(row.metrics, metric)
        baseline = baselines.get(row.seed)
        ratios.append(value / baseline if value is not None and baseline else None)
    return summarize_metric(ratios)


def paired_speedups(
    rows: Sequence[ComparisonRow], alone: Sequence[ComparisonRow], target_loss: float | None
) -> MetricSummary:
    """Return a variant's speedup over the fastest machine alone, seed by seed."""
    baselines = {row.seed: load_run(Path(row.directory)) for row in alone}
    values: list[float | None] = []
    for row in rows:
        comparable = row.seed in baselines and row.stopped != DIVERGED
        run = load_run(Path(row.directory))
        values.append(measured_speedup(run, baselines[row.seed], target_loss) if comparable else None)
    return summarize_metric(values)


def aggregate_rows(rows: Sequence[ComparisonRow], target_loss: float | None) -> list[dict[str, Any]]:
    """Return one entry for each link, density and variant, with the `MetricSummary` of every metric over the seeds.

    Three further metrics come from pairs of runs with equal seeds: `time_ratio` is the time to the target relative to
    the blocking variant, `loss_ratio` is the loss relative to the overlapped variant, and `speedup` is relative to the
    fastest machine alone. Without a target loss, the metrics that depend on it are None.
    """
    groups: dict[tuple[str, str, str], list[ComparisonRow]] = {}
    for row in rows:
        groups.setdefault((row.link, row.density, row.variant), []).append(row)
    settings = list(dict.fromkeys((row.link, row.density) for row in rows))
    entries = []
    for link, density in settings:
        for variant in dict.fromkeys(row.variant for row in rows):
            runs = sorted(groups.get((link, density, variant), []), key=lambda row: row.seed)
            if not runs:
                continue
            entry: dict[str, Any] = {"link": link, "density": density, "variant": variant, "runs": len(runs)}
            entry["reached"] = (
                None if target_loss is None else sum(r.metrics.seconds_to_target is not None for r in runs)
            )
            entry["diverged"] = sum(r.stopped == DIVERGED for r in runs)
            entry["workers_lost"] = sum(r.lost for r in runs)
            for metric in ("seconds_to_target", "steps_to_target", "bytes_to_target"):
                entry[metric] = (
                    None
                    if target_loss is None
                    else asdict(summarize_metric([getattr(r.metrics, metric) for r in runs]))
                )
            for metric in ("seconds", "steps", "loss", "accuracy", "bytes_up", "bytes_down", "idle_max", "idle_mean"):
                entry[metric] = asdict(summarize_metric([getattr(r.metrics, metric) for r in runs]))
            entry["bytes"] = asdict(summarize_metric([r.metrics.bytes_up + r.metrics.bytes_down for r in runs]))
            blocking = groups.get((link, density, "blocking"), [])
            overlapped = groups.get((link, density, "overlapped"), [])
            timed = target_loss is not None and bool(blocking)
            entry["time_ratio"] = asdict(paired_ratios(runs, blocking, "seconds_to_target")) if timed else None
            entry["loss_ratio"] = asdict(paired_ratios(runs, overlapped, "loss")) if overlapped else None
            alone = groups.get((link, density, SINGLE_MACHINE_VARIANT), [])
            entry["speedup"] = asdict(paired_speedups(runs, alone, target_loss)) if alone else None
            entries.append(entry)
    return entries


def create_output_dir(path: Path) -> None:
    """Create the directory of a comparison.

    Raises:
        ConfigError: If the directory already contains a comparison or a run, or cannot be written.
    """
    for marker, content in (("runs", "a comparison"), ("compare.json", "a comparison"), ("config.toml", "a run")):
        if (path / marker).exists():
            raise ConfigError(f"--output {path} already contains {content}: choose another directory")
    try:
        path.mkdir(parents=True, exist_ok=True)
        (path / "runs").mkdir()
    except OSError as error:
        raise ConfigError(f"--output {path} cannot be written: {error.strerror or error}") from None


def write_csv(path: Path, rows: Sequence[ComparisonRow]) -> None:
    """Write one line per run; unknown values are empty."""
    text = StringIO(newline="")
    writer = csv.writer(text)
    writer.writerow(COLUMNS)
    writer.writerows(["" if v is None else v for v in row.to_dict().values()] for row in rows)
    write_atomic(path, text.getvalue())


def write_plots(
    output_dir: Path, rows: Sequence[ComparisonRow], results: Sequence[dict[str, Any]], target_loss: float | None
) -> None:
    """Write the plots, and a timeline of the first seed's runs."""
    from loscar_lab.report.plots import Series, loss_figure, metric_by_density_figure, save

    variants = list(dict.fromkeys(row.variant for row in rows))
    panels: dict[str, list[Series]] = {}
    first_seed_runs = []
    for row in sorted(rows, key=lambda row: variants.index(row.variant)):
        setting = f"density {row.density}, link {row.link}"
        run = load_run(Path(row.directory), f"{row.variant}, {setting}")
        panels.setdefault(setting, []).append((row.variant, run, variants.index(row.variant)))
        if row.seed == min(r.seed for r in rows):
            first_seed_runs.append(run)
    write_trace(first_seed_runs, output_dir / "timeline.json")
    final_loss_label = "test loss, median of the last tenth" + (
        "\n(runs end at the target)" if any(r.stopped == TARGET_REACHED for r in rows) else ""
    )
    figures = {
        "loss-seconds": loss_figure(panels, "seconds", target_loss),
        "loss-steps": loss_figure(panels, "steps", target_loss),
        "loss-bytes": loss_figure(panels, "bytes", target_loss),
        "final-loss": metric_by_density_figure(results, "loss", final_loss_label, "diverged"),
    }
    if target_loss is not None:
        label = f"run time to test loss {target_loss:g} / s"
        figures["time-to-target"] = metric_by_density_figure(results, "seconds_to_target", label, "not reached")
    for name, figure in figures.items():
        if figure is not None:
            save(figure, output_dir / f"{name}.png")
