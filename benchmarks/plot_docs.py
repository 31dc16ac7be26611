"""The pictures of the documentation, from real runs of `loscar run` on this machine.

    python benchmarks/plot_docs.py                  draw all of them into docs/pictures/; about three minutes
    python benchmarks/plot_docs.py --only timeline  one of them

`timeline.png`: what the training threads did and what was in flight, LOSCAR beside blocking, over the same slow link.
`losses.png`: the loss against time, overlapped, overwriting and blocking, at two densities over another slow link.
`selection.png`: which coordinates the rounds of one sweep at density 0.05 carry, by the function that the runs use.
`paper.png`: what `paper.py` has measured, with the values of the paper.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Any

from benchmarks import _bench, figures
from benchmarks.papers.paper import FIGURES, HEADINGS, MERGES
from loscar_cli.run_dir.reader import RunData, load_run
from loscar_core.selection.selectors import SelectionKind, count_for_density, select, sweep_length
from loscar_lab.report import plots
from loscar_lab.report.timeline import in_flight_spans, training_spans

if TYPE_CHECKING:
    from matplotlib.figure import Figure


FOUR = ["--task", "digits", "--workers", "4", "--slowdown", "1,1,1,2", "--step-time", "10ms"]
SLOW = "w3"
BLOCKING = ["--local-steps", "25", "--overlap-steps", "0"]
"""As many steps as a fast worker takes in the overlapped runs' `--sync-interval`, 250 ms."""

TIMELINE_LINK = "rtt=400ms,rate=2mbit"
WINDOW_S = 1.7, 7.3
LOSSES_LINK = "rtt=200ms,rate=1mbit"
DENSITIES = ("1", "0.05")
LOSSES_S = 15
DENSITY = 0.05
SHOWN = 60


def run(folder: Path, label: str, *flags: str) -> RunData:
    """One `loscar run` into a folder, read back."""
    print(f"loscar run {' '.join(flags)}", file=sys.stderr, flush=True)
    _bench.run_summary([*FOUR, *flags], folder)
    found = load_run(folder, label)
    found.rounds = {f"{name}, half speed" if name == SLOW else name: lines for name, lines in found.rounds.items()}
    return found


def timeline(scratch: Path) -> Figure:
    common = ["--link", TIMELINE_LINK, "--density", "0.05", "--duration", "8s"]
    return draw_timeline(
        run(scratch / "overlapped", "LOSCAR", *common), run(scratch / "blocking", "blocking", *common, *BLOCKING)
    )


def draw_timeline(*runs: RunData) -> Figure:
    """Each worker's training thread over some seconds and, above it, its contributions in flight."""
    looks: dict[str, dict[str, Any]] = {
        "compute": {"color": plots.SKY, "label": "computing"},
        "wait": {"facecolor": "white", "edgecolor": plots.VERMILLION, "hatch": "/////", "label": "waiting"},
    }
    flight = {"color": plots.ORANGE, "label": "contribution or answer in flight"}
    figure = plots.new_figure(0.75 + sum(0.55 + 0.42 * len(run.rounds) for run in runs))
    panels = figure.subplots(len(runs), 1, sharex=True)
    for found, axes in zip(runs, panels, strict=True):
        for place, lines in enumerate(found.rounds.values()):
            for what, look in looks.items():
                spans = [(start, end - start) for kind, start, end, _ in training_spans(lines) if kind == what]
                axes.broken_barh(spans, (-place - 0.30, 0.36), linewidth=0.8, **look)
            spans = [(start, end - start) for _, start, end, _ in in_flight_spans(lines)]
            axes.broken_barh(spans, (-place + 0.12, 0.17), linewidth=0.6, **flight)
            merges = [line["merged_s"] for line in lines]
            axes.plot(merges, [-place - 0.12] * len(merges), "|k", markersize=11, markeredgewidth=1.8, label="merge")
        idle = max(w.idle_fraction or 0.0 for w in found.workers())
        axes.set_yticks([-i for i in range(len(found.rounds))], list(found.rounds))
        told = "nobody waits" if idle < 0.001 else f"waiting takes up to {idle:.1%} of a worker's run"
        axes.set_title(f"{found.label}: {told}", loc="left")
        axes.grid(False, axis="y")
        axes.spines["left"].set_visible(False)
    panels[-1].set_xlim(*WINDOW_S)
    panels[-1].set_xlabel("run time / s")
    plots.legend_above(figure)
    return figure


def losses(scratch: Path) -> Figure:
    variants = {
        "LOSCAR: overlapped, delay-corrected": [],
        "overlapped, overwriting": ["--merge", "overwrite"],
        "blocking": BLOCKING,
    }
    series: dict[str, list[plots.Series]] = {}
    for density in DENSITIES:
        for number, (label, flags) in enumerate(variants.items()):
            common = ["--link", LOSSES_LINK, "--density", density, "--duration", f"{LOSSES_S}s"]
            found = run(scratch / f"{density}-{number}", label, *common, "--eval-every", "1", *flags)
            series.setdefault(f"density {density}", []).append((label, found, number))
    figure = plots.loss_figure(series, "seconds", None)
    assert figure is not None
    return figure


def selection(_: Path) -> Figure:
    dimension = 4810  # of the task digits
    count = count_for_density(DENSITY, dimension)
    rounds = sweep_length(dimension, count)
    figure = plots.new_figure(3.3)
    panels = figure.subplots(1, 2, sharey=True)
    for axes, kind, colour in zip(
        panels, (SelectionKind.SWEEP, SelectionKind.RANDOM), (plots.BLUE, plots.VERMILLION), strict=True
    ):
        times = [0] * SHOWN
        for number in range(1, rounds + 1):
            for coordinate in select(kind, 0, number, dimension, count).tolist():
                if coordinate < SHOWN:
                    axes.fill_between(
                        [coordinate, coordinate + 1], number - 0.5, number + 0.5, color=colour, linewidth=0
                    )
                    times[coordinate] += 1
        never, often = sum(t == 0 for t in times), sum(t > 1 for t in times)
        told = "each once" if (never, often) == (0, 0) else f"{never} never, {often} more than once"
        axes.set_title(f"{kind.value}: of these {SHOWN}, {told}", loc="left")
        axes.set_xlim(0, SHOWN)
        axes.set_ylim(rounds + 0.5, 0.5)
        axes.set_yticks([1, 5, 10, 15, 20])
        axes.set_xlabel(f"coordinate (the first {SHOWN} of {dimension:,})")
    panels[0].set_ylabel("round")
    return figure


def paper(_: Path) -> Figure:
    measured = figures.load("paper")["mean_loss"]
    figure = plots.new_figure(3.2)
    panels = figure.subplots(1, 2, sharey=True)
    for setting, axes in zip((FIGURES["main"][0], FIGURES["delay"][1]), panels, strict=True):
        for number, (way, label) in enumerate(zip(MERGES[::-1], HEADINGS[4:1:-1], strict=True)):
            losses = measured[str(setting)][way][1:]
            axes.plot(range(1, len(losses) + 1), losses, label=label, **{**plots.style(number), "marker": ""})
            shown = [(at, values[MERGES.index(way)]) for (what, at), values in setting.paper.items() if what == "loss"]
            axes.plot(*zip(*shown, strict=True), "o", color=plots.style(number)["color"])
        axes.plot([], [], "ok", label="the paper's values")
        axes.set_title(str(setting), loc="left")
        axes.set_xscale("log")
        axes.set_xticks([1, 2, 5, 10, 20], ["1", "2", "5", "10", "20"])
        axes.minorticks_off()
        axes.set_xlabel("round")
    panels[0].set_ylabel("training loss")
    plots.legend_above(figure)
    return figure


DRAWN = {"timeline": timeline, "losses": losses, "selection": selection, "paper": paper}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", choices=DRAWN, help="one of them")
    parser.add_argument("--output", metavar="DIR", type=Path, default=_bench.PICTURES, help="default: docs/pictures")
    arguments = parser.parse_args()
    arguments.output.mkdir(parents=True, exist_ok=True)
    for name, draw in DRAWN.items():
        if arguments.only in (None, name):
            with tempfile.TemporaryDirectory(prefix="loscar-pictures-") as scratch:
                print(plots.save(draw(Path(scratch)), arguments.output / f"{name}.png"))
    return 0


if __name__ == "__main__":
    sys.exit(main())
