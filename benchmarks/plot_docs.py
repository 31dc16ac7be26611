"""Draw the plots of the documentation in docs/pictures/.

    python benchmarks/plot_docs.py --recorded       redraw the charts of the recorded results; a few seconds
    python benchmarks/plot_docs.py                  also draw the timeline, which needs two runs
    python benchmarks/plot_docs.py --only timeline  draw one plot

The charts of the recorded results are defined in `_charts.py`. The other plots are:

    timeline.png     training thread activity and messages in flight, for LOSCAR and a blocking run
    paper.png        the results of `paper.py`, together with the paper's values
"""

from __future__ import annotations

import argparse
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

from benchmarks import _bench, _charts, _plots, _tables
from benchmarks.papers.paper import FIGURES, MERGES
from loscar_cli.run_dir.reader import read_json_lines

if TYPE_CHECKING:
    from matplotlib.figure import Figure


COMMON_OPTIONS = ["--task", "digits", "--workers", "4", "--slowdown", "1,1,1,2", "--step-time", "10ms"]
SLOW_WORKER = "w3"
BLOCKING = ["--local-steps", "25", "--overlap-steps", "0"]
"""A blocking run with as many steps per round as a fast worker takes in 250 ms."""

TIMELINE_LINK = "rtt=400ms,rate=2mbit"
WINDOW_S = 1.7, 7.3
MERGE_LABELS = ("LOSCAR", "Overwriting merge", "Blocking")


Rounds = list[dict[str, Any]]
"""The records of one worker's log of rounds."""


def run(directory: Path, *flags: str) -> Path:
    """Execute a run with `directory` as its output, and return that directory."""
    print(" ".join(flags), file=sys.stderr, flush=True)
    _bench.run_summary([*COMMON_OPTIONS, *flags], directory)
    return directory


def read_rounds(directory: Path) -> dict[str, Rounds]:
    """Return the log of rounds of each worker, by its label in the plot."""
    rounds = {}
    for path in sorted(directory.glob("workers/*.rounds.jsonl")):
        name = path.name.removesuffix(".rounds.jsonl")
        rounds[f"{name}, half speed" if name == SLOW_WORKER else name] = read_json_lines(path, {"round"})
    return rounds


def timeline(scratch: Path) -> Figure:
    common = ["--link", TIMELINE_LINK, "--density", "0.05", "--duration", "8s"]
    runs = {"LOSCAR": run(scratch / "overlapped", *common), "Blocking": run(scratch / "blocking", *common, *BLOCKING)}
    return draw_timeline({label: read_rounds(directory) for label, directory in runs.items()})


def training_spans(lines: Rounds) -> Iterator[tuple[str, float, float]]:
    """Yield ("compute" or "wait", start, end) for each interval of a worker's training thread."""
    position_s = 0.0
    for line in lines:
        for start, end in sorted(line["waits"]):
            yield "compute", position_s, start
            yield "wait", start, end
            position_s = end
        yield "compute", position_s, line["merged_s"]
        position_s = line["merged_s"]


def waiting_fraction(lines: Rounds) -> float:
    """Return the fraction of the plotted time window that a worker spent waiting."""
    first_s, last_s = WINDOW_S
    waits = [wait for line in lines for wait in line["waits"]]
    return sum(max(0.0, min(end, last_s) - max(start, first_s)) for start, end in waits) / (last_s - first_s)


def draw_timeline(runs: dict[str, dict[str, Rounds]]) -> Figure:
    """Plot each worker's training thread over a few seconds, with its contributions in flight above it."""
    styles: dict[str, dict[str, Any]] = {
        "compute": {"color": _plots.SKY, "label": "Computing"},
        "wait": {"facecolor": "white", "edgecolor": _plots.VERMILLION, "hatch": "/////", "label": "Waiting"},
    }
    flight = {"color": _plots.ORANGE, "label": "Data in flight"}
    figure = _plots.new_figure(0.75 + sum(0.55 + 0.42 * len(rounds) for rounds in runs.values()))
    panels = figure.subplots(len(runs), 1, sharex=True)
    for (label, rounds), axes in zip(runs.items(), panels, strict=True):
        for row, lines in enumerate(rounds.values()):
            for activity, style in styles.items():
                spans = [(start, end - start) for kind, start, end in training_spans(lines) if kind == activity]
                axes.broken_barh(spans, (-row - 0.30, 0.36), linewidth=0.8, **style)
            sent = [line for line in lines if line["captured_s"] is not None]
            spans = [(line["captured_s"], line["received_s"] - line["captured_s"]) for line in sent]
            axes.broken_barh(spans, (-row + 0.12, 0.17), linewidth=0.6, **flight)
            merges = [line["merged_s"] for line in lines]
            axes.plot(merges, [-row - 0.12] * len(merges), "|k", markersize=11, markeredgewidth=1.8, label="Merge")
        idle = max(waiting_fraction(lines) for lines in rounds.values())
        axes.set_yticks([-i for i in range(len(rounds))], list(rounds))
        summary = "no worker waits" if idle < 0.001 else f"workers wait for up to {idle:.0%} of the time"
        axes.set_title(f"{label}: {summary}", loc="left", fontsize=10, fontweight="bold")
        axes.grid(False, axis="y")
        axes.spines["left"].set_visible(False)
    panels[-1].set_xlim(*WINDOW_S)
    panels[-1].set_xlabel("Training time (s)")
    _plots.legend_above(figure)
    return figure


def paper(_: Path) -> Figure:
    measured = _tables.load("paper")["mean_loss"]
    figure = _plots.new_figure(3.2)
    panels = figure.subplots(1, 2, sharey=True)
    for setting, axes in zip((FIGURES["main"][0], FIGURES["delay"][1]), panels, strict=True):
        for number, (variant, label) in enumerate(zip(MERGES[::-1], MERGE_LABELS, strict=True)):
            losses = measured[str(setting)][variant][1:]
            axes.plot(range(1, len(losses) + 1), losses, label=label, **{**_plots.style(number), "marker": ""})
            shown = [
                (at, values[MERGES.index(variant)])
                for (metric, at), values in setting.paper.items()
                if metric == "loss"
            ]
            axes.plot(*zip(*shown, strict=True), "o", color=_plots.style(number)["color"])
        axes.plot([], [], "ok", label="The paper's values")
        axes.set_title(f"a9a with {setting}", loc="left", fontsize=10, fontweight="bold")
        axes.set_xscale("log")
        axes.set_xticks([1, 2, 5, 10, 20], ["1", "2", "5", "10", "20"])
        axes.minorticks_off()
        axes.set_xlabel("Round")
    panels[0].set_ylabel("Training loss")
    _plots.legend_above(figure)
    return figure


PLOTS = {"timeline": timeline, "paper": paper}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", choices=[*_charts.CHARTS, *PLOTS], help="draw only this plot")
    parser.add_argument("--recorded", action="store_true", help="draw only the charts of recorded results")
    parser.add_argument("--output", metavar="DIR", type=Path, default=_bench.PLOT_DIR, help="default: docs/pictures")
    arguments = parser.parse_args()
    arguments.output.mkdir(parents=True, exist_ok=True)
    for name in _charts.CHARTS:
        if arguments.only in (None, name):
            print(_charts.draw(name, _tables.load(name), arguments.output / f"{name}.png"))
    for name, draw in PLOTS.items():
        needs_run = name == "timeline"
        if arguments.only in (None, name) and not (needs_run and arguments.recorded):
            with tempfile.TemporaryDirectory(prefix="loscar-pictures-") as scratch:
                print(_plots.save(draw(Path(scratch)), arguments.output / f"{name}.png"))
    return 0


if __name__ == "__main__":
    sys.exit(main())
