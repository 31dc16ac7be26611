"""`loscar compare`: compares LOSCAR's variants and other methods over densities and links.

All variants of a repetition have the same seed, and run one after the other before the next repetition begins. So other
load on this machine affects all variants alike, and ratios come from pairs.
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
from loscar_cli.run_dir.reader import RunData, load_run
from loscar_core.errors import ConfigError, DivergedError, InterruptedRunError, LoscarError
from loscar_core.options import iter_options
from loscar_core.protocol.config import RunConfig
from loscar_lab.report.timeline import write_trace
from loscar_lab.speedup import measured_speedup
from loscar_proto.system.atomic_files import write_atomic
from loscar_proto.system.plugins import load_method

ALONE = "alone"
VARIANTS = ("overlapped", "overwrite", "blocking", ALONE)
"""Three variants of LOSCAR-SGD, and the fastest machine by itself. Any other variant is a method's text."""

_SPECIAL = re.compile(r"[^=.\w]+")

LATE, FEWEST = 0.1, 3
"""The share of a run's time whose evaluations say how good it ended, and how many of them at least."""

DIVERGED = "the training diverged"
TARGET_REACHED = "the target loss is reached"


@dataclass(frozen=True, slots=True)
class Case:
    """One run to do.

    Attributes:
        variant: one of VARIANTS, or a method.
        density, link: the texts from the command line.
        seed: of the repetition.
        name: of the run's folder.
        args: the options of `loscar run` or `loscar simulate`.
    """

    variant: str
    density: str
    link: str
    seed: int
    name: str
    args: Namespace


@dataclass(frozen=True, slots=True)
class Row:
    """One run's outcome; a line of compare.csv.

    Attributes:
        variant, density, link, seed: the case.
        seconds_to_target, steps_to_target, bytes_to_target: run time, steps (mean over workers) and payload (all
            workers, both ways) at the first evaluation at or below the target; None when it was not reached.
        seconds: run time at the end.
        rounds: rounds committed.
        steps: mean over workers.
        loss, accuracy: on the test data, medians over the last tenth of the run time; None when the training diverged,
            and the accuracy also where the targets are no classes.
        bytes_up, bytes_down: payload of all workers.
        idle_max, idle_mean: share of a worker's run in which its training thread waited for the service.
        lost: workers that were not there at the end.
        stopped: why the run ended.
        folder: the run folder.
    """

    variant: str
    density: str
    link: str
    seed: int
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
    lost: int
    stopped: str
    folder: str


@dataclass(frozen=True, slots=True)
class Spread:
    """One figure over several repetitions.

    Attributes:
        mean, deviation, least, most: over the known values; the deviation is the sample's, and 0 for one value.
        values: by repetition; None if unknown.
    """

    mean: float | None
    deviation: float | None
    least: float | None
    most: float | None
    values: list[float | None]


def spread(values: Sequence[float | None]) -> Spread:
    known = [v for v in values if v is not None]
    if not known:
        return Spread(None, None, None, None, list(values))
    return Spread(fmean(known), stdev(known) if len(known) > 1 else 0.0, min(known), max(known), list(values))


def cases_of(
    common: Namespace,
    densities: Sequence[str],
    links: Sequence[str],
    variants: Sequence[str],
    seeds: Sequence[int],
    blocking_steps: int,
    out: Path,
    own_density: bool = False,
) -> list[Case]:
    """All runs in their order: repetition by repetition, the variants in turn.

    Args:
        common: the options that all runs share.
        blocking_steps: N of the blocking runs, whose Q is 0.
        out: the comparison's folder.
        own_density: a method that prefers a density has that one.
    """
    settings = {variant: _settings(variant, blocking_steps, own_density) for variant in variants}
    cases = []
    for repetition, seed in enumerate(seeds):
        turn = repetition % len(variants)
        for place, link in enumerate(links, start=1):
            for density in densities:
                for variant in (*variants[turn:], *variants[:turn]):
                    name = f"link{place}-density{density}-seed{seed}-{_SPECIAL.sub('-', variant)}"
                    own = {"density": density, "link": link, "seed": str(seed), "output": out / "runs" / name}
                    own |= _fastest_machine(common, link) if variant == ALONE else settings[variant]
                    cases.append(Case(variant, density, link, seed, name, Namespace(**{**vars(common), **own})))
    return cases


def _fastest_machine(common: Namespace, link: str) -> dict[str, Any]:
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


def _settings(variant: str, blocking_steps: int, own_density: bool) -> dict[str, Any]:
    """The options of a variant's runs. Those that its method fixes are left out, whatever the others have."""
    if variant in VARIANTS:
        blocks = {"local_steps": str(blocking_steps), "overlap_steps": "0"} if variant == "blocking" else {}
        return {"merge": "overwrite" if variant == "overwrite" else "delay-corrected", **blocks}
    method = load_method(variant)
    fixed = {*method.required_config(), *({"density"} & method.defaults.keys() if own_density else ())}
    return {"method": variant, **{name: None for name, field, _ in iter_options(RunConfig) if field.name in fixed}}


def run_all(
    cases: Sequence[Case], execute: Callable[[Case], dict[str, Any]], target_loss: float | None
) -> Iterator[Row]:
    """Do the runs one after the other, and yield a row for each. A diverged training also gives a row.

    Args:
        execute: does one run; returns its summary.

    Raises:
        InterruptedRunError: a run was ended by a signal.
        LoscarError: a run failed; names the run.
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
        yield row_of(case, load_run(case.args.output, case.variant), target_loss, stopped)


def row_of(case: Case, run: RunData, target_loss: float | None, stopped: str) -> Row:
    """The outcome of a finished run, from its folder."""
    summary = run.summary or {}
    workers = run.workers()
    idle = [w.idle_fraction for w in workers if w.idle_fraction is not None]
    reached = None if target_loss is None else run.reached(target_loss)
    loss, accuracy = late(run)
    if loss is None and summary:
        stopped = DIVERGED
    return Row(
        case.variant,
        case.density,
        case.link,
        case.seed,
        None if reached is None else float(reached["elapsed_s"]),
        None if reached is None else fmean(reached["steps"]),
        None if reached is None else run.payload_at(reached["round"]),
        run.seconds,
        summary.get("rounds"),
        fmean(w.steps for w in workers) if workers else 0.0,
        loss,
        accuracy,
        sum(w.bytes_up for w in workers),
        sum(w.bytes_down for w in workers),
        max(idle, default=None),
        fmean(idle) if idle else None,
        0 if stopped == DIVERGED else sum(not w.finished for w in workers),
        stopped,
        str(run.path),
    )


def late(run: RunData) -> tuple[float | None, float | None]:
    """Test loss and accuracy as medians over the run's last part, so that no single moment decides.

    None for the loss if the last one is not finite, or most of them; None for the accuracy if there is none.
    """
    found = [e for e in run.evaluations if e["elapsed_s"] >= (1 - LATE) * run.seconds]
    found = found if len(found) >= FEWEST else run.evaluations[-FEWEST:]
    summary = run.summary or {}
    # Without a dense final round the consensus lacks the latest progress, so the live models' average counts.
    if "loss" in summary and (summary.get("final") != "none" or not found):
        found = [*found, summary]
    losses = [math.inf if e["loss"] is None or math.isnan(e["loss"]) else e["loss"] for e in found]
    if not losses or not math.isfinite(losses[-1]) or not math.isfinite(median(losses)):
        return None, None
    accuracies = [e["accuracy"] for e in found if e["accuracy"] is not None]
    return median(losses), median(accuracies) if accuracies else None


def ratios(rows: Sequence[Row], base: Sequence[Row], figure: str) -> Spread:
    """A variant's figure divided by that of another one, seed by seed; None if one of them is unknown."""
    others = {row.seed: getattr(row, figure) for row in base}
    values: list[float | None] = []
    for row in rows:
        mine, other = getattr(row, figure), others.get(row.seed)
        values.append(mine / other if mine is not None and other else None)
    return spread(values)


def speedups(rows: Sequence[Row], alone: Sequence[Row], target_loss: float | None) -> Spread:
    """Return a variant's speedup over the fastest machine alone, seed by seed."""
    baselines = {row.seed: load_run(Path(row.folder)) for row in alone}
    values: list[float | None] = []
    for row in rows:
        comparable = row.seed in baselines and row.stopped != DIVERGED
        run = load_run(Path(row.folder))
        values.append(measured_speedup(run, baselines[row.seed], target_loss) if comparable else None)
    return spread(values)


def results_of(rows: Sequence[Row], target_loss: float | None) -> list[dict[str, Any]]:
    """One entry for each link, density and variant, in the order of the rows: every figure with its spread.

    `time_ratio` is the time to the target over the blocking runs', `loss_ratio` the loss over the overlapped runs',
    and `speedup` is over the runs of the fastest machine alone; all from pairs with the same seed. Without a target the
    figures to it are null.
    """
    groups: dict[tuple[str, str, str], list[Row]] = {}
    for row in rows:
        groups.setdefault((row.link, row.density, row.variant), []).append(row)
    settings = list(dict.fromkeys((row.link, row.density) for row in rows))
    found = []
    for link, density in settings:
        for variant in dict.fromkeys(row.variant for row in rows):
            own = sorted(groups.get((link, density, variant), []), key=lambda row: row.seed)
            if not own:
                continue
            entry: dict[str, Any] = {"link": link, "density": density, "variant": variant, "runs": len(own)}
            entry["reached"] = None if target_loss is None else sum(r.seconds_to_target is not None for r in own)
            entry["diverged"] = sum(r.stopped == DIVERGED for r in own)
            entry["workers_lost"] = sum(r.lost for r in own)
            for figure in ("seconds_to_target", "steps_to_target", "bytes_to_target"):
                entry[figure] = None if target_loss is None else asdict(spread([getattr(r, figure) for r in own]))
            for figure in ("seconds", "steps", "loss", "accuracy", "bytes_up", "bytes_down", "idle_max", "idle_mean"):
                entry[figure] = asdict(spread([getattr(r, figure) for r in own]))
            entry["bytes"] = asdict(spread([r.bytes_up + r.bytes_down for r in own]))
            blocking = groups.get((link, density, "blocking"), [])
            overlapped = groups.get((link, density, "overlapped"), [])
            timed = target_loss is not None and bool(blocking)
            entry["time_ratio"] = asdict(ratios(own, blocking, "seconds_to_target")) if timed else None
            entry["loss_ratio"] = asdict(ratios(own, overlapped, "loss")) if overlapped else None
            alone = groups.get((link, density, ALONE), [])
            entry["speedup"] = asdict(speedups(own, alone, target_loss)) if alone else None
            found.append(entry)
    return found


def new_folder(path: Path) -> None:
    """Make the comparison's folder.

    Raises:
        ConfigError: it holds a comparison or a run already, or cannot be written.
    """
    for held, what in (("runs", "a comparison"), ("compare.json", "a comparison"), ("config.toml", "a run")):
        if (path / held).exists():
            raise ConfigError(f"--output {path} holds {what} already: give another folder")
    try:
        path.mkdir(parents=True, exist_ok=True)
        (path / "runs").mkdir()
    except OSError as error:
        raise ConfigError(f"--output {path} cannot be written: {error.strerror or error}") from None


def write_csv(path: Path, rows: Sequence[Row]) -> None:
    """Write one line per run; unknown values are empty."""
    text = StringIO(newline="")
    writer = csv.writer(text)
    writer.writerow([f.name for f in fields(Row)])
    writer.writerows(["" if v is None else v for v in asdict(row).values()] for row in rows)
    write_atomic(path, text.getvalue())


def draw(out: Path, rows: Sequence[Row], results: Sequence[dict[str, Any]], target_loss: float | None) -> None:
    """Write the plots, and a timeline of the first seed's runs."""
    from loscar_lab.report.plots import Series, figure_by_density, loss_figure, save

    variants = list(dict.fromkeys(row.variant for row in rows))
    panels: dict[str, list[Series]] = {}
    first = []
    for row in sorted(rows, key=lambda row: variants.index(row.variant)):
        setting = f"density {row.density}, link {row.link}"
        run = load_run(Path(row.folder), f"{row.variant}, {setting}")
        panels.setdefault(setting, []).append((row.variant, run, variants.index(row.variant)))
        if row.seed == min(r.seed for r in rows):
            first.append(run)
    write_trace(first, out / "timeline.json")
    final = "test loss, median of the last tenth" + (
        "\n(runs end at the target)" if any(r.stopped == TARGET_REACHED for r in rows) else ""
    )
    figures = {
        "loss-seconds": loss_figure(panels, "seconds", target_loss),
        "loss-steps": loss_figure(panels, "steps", target_loss),
        "loss-bytes": loss_figure(panels, "bytes", target_loss),
        "final-loss": figure_by_density(results, "loss", final, "diverged"),
    }
    if target_loss is not None:
        label = f"run time to test loss {target_loss:g} / s"
        figures["time-to-target"] = figure_by_density(results, "seconds_to_target", label, "not reached")
    for name, figure in figures.items():
        if figure is not None:
            save(figure, out / f"{name}.png")
