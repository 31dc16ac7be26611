"""What the benchmarks share: options, running `loscar`, targets, the result file with its table, a picture of losses.

Every benchmark is a script of its own: seeded, ends by itself, and ends with `finish`, which says what was measured and
whether the targets are met (exit status 0 or 1), and writes the same as JSON to `benchmarks/results/`.
"""

from __future__ import annotations

import argparse
import json
import operator
import os
import platform
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from datetime import date
from importlib import metadata
from pathlib import Path
from typing import Any, NamedTuple

ROOT = Path(__file__).resolve().parents[1]
RESULTS = ROOT / "benchmarks" / "results"
PICTURES = ROOT / "docs" / "pictures"


def parser(doc: str | None, seeds: str = "") -> argparse.ArgumentParser:
    """A parser with the options that all benchmarks have.

    Args:
        doc: the script's docstring.
        seeds: the default of `--seeds`, for those that have it; `seeds_of` reads it.
    """
    made = argparse.ArgumentParser(
        description=(doc or "").strip(), formatter_class=argparse.RawDescriptionHelpFormatter
    )
    made.add_argument("--json", action="store_true", help="print the result as JSON instead of a table")
    made.add_argument("--output", metavar="FILE", type=Path, help="write it here instead of to benchmarks/results/")
    if seeds:
        made.add_argument("--seeds", default=seeds, help="which seeds (default %(default)s)")
    return made


def seeds_of(arguments: argparse.Namespace) -> list[int]:
    return [int(text) for text in arguments.seeds.split(",")]


def loscar(arguments: Sequence[str]) -> list[str]:
    """The command that runs `loscar ARGUMENTS` with this interpreter."""
    return [sys.executable, "-m", "loscar_cli", *arguments]


def run_summary(arguments: Sequence[str], folder: Path) -> dict[str, Any]:
    """One `loscar run`; its summary. Exits with the run's own message when it fails."""
    command = loscar(["run", "--json", "--output", str(folder), "--log-level", "warning", *arguments])
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(f"loscar run {' '.join(arguments)} ended with status {done.returncode}:\n{done.stderr.strip()}")
    summary: dict[str, Any] = json.loads(done.stdout)
    return summary


def overhead_fractions(folder: Path, workers: int) -> list[float]:
    """Per worker, the share of its run that its training thread spent in `session.step()`, waits apart."""
    shares = []
    for i in range(workers):
        figures = json.loads((folder / "workers" / f"w{i}.json").read_text(encoding="utf-8"))
        shares.append(round(figures["overhead_seconds"] / figures["run_seconds"], 5))
    return shares


def run_seeds(arguments: argparse.Namespace, options: Sequence[str] = ()) -> list[dict[str, Any]]:
    """One `loscar run` with these options for each seed; their figures."""
    runs = []
    with tempfile.TemporaryDirectory(prefix="loscar-bench-") as scratch:
        for seed in seeds_of(arguments):
            folder = Path(scratch) / f"seed{seed}"
            summary = run_summary([*options, "--seed", str(seed)], folder)
            runs.append(
                {
                    "seed": seed,
                    "accuracy": round(summary["accuracy"], 4),
                    "loss": round(summary["loss"], 4),
                    "rounds": summary["rounds"],
                    "steps": summary["steps"],
                    "wall_seconds": round(summary["wall_seconds"], 2),
                    "idle_fraction": [round(f, 5) for f in summary["idle_fraction"]],
                    "overhead_fraction": overhead_fractions(folder, summary["workers"]),
                    "bytes_up": summary["bytes_up"],
                    "bytes_down": summary["bytes_down"],
                    "contributions": summary["contributions"],
                }
            )
            print(f"seed {seed}: accuracy {runs[-1]['accuracy']:.4f}", file=sys.stderr, flush=True)
    return runs


def machine() -> dict[str, Any]:
    """What the figures depend on, as far as it can be told without naming anybody's computer."""
    versions = {}
    for name in ("loscar", "torch", "numpy", "grpcio"):
        try:
            versions[name] = metadata.version(name)
        except metadata.PackageNotFoundError:
            versions[name] = "absent"
    return {
        "date": date.today().isoformat(),
        "commit": commit(),
        "cores": os.cpu_count(),
        "system": platform.system(),
        "architecture": platform.machine(),
        "python": platform.python_version(),
        **versions,
    }


def commit() -> str:
    """The present commit, with a plus if files have been changed since; empty outside a repository."""
    command = ["git", "-C", str(ROOT), "describe", "--always", "--exclude=*", "--dirty=+"]
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()


def table(headings: Sequence[str], rows: Sequence[Sequence[object]]) -> str:
    """Columns as wide as they need to be, numbers to the right."""
    cells = [list(map(str, row)) for row in (headings, *rows)]
    widths = [max(len(row[i]) for row in cells) for i in range(len(headings))]
    lines = ["  ".join(cell.rjust(width) for cell, width in zip(row, widths, strict=True)) for row in cells]
    return "\n".join(lines)


def spread(values: Sequence[float], digits: int = 3) -> str:
    """Mean, and half the range where there are several."""
    mean = statistics.fmean(values)
    half = (max(values) - min(values)) / 2
    return f"{mean:.{digits}f}" + (f" ± {half:.{digits}f}" if len(values) > 1 else "")


COMPARED = {"at most": operator.le, "at least": operator.ge, "exactly": operator.eq}


class Target(NamedTuple):
    """What is to be reached, and what was measured: two numbers, or two truths.

    Attributes:
        name: the result has what was measured under this name.
        measured: None if it could not be measured, which misses the target.
        how: a key of `COMPARED`.
    """

    name: str
    measured: float | None
    how: str
    wanted: float

    @property
    def met(self) -> bool:
        return self.measured is not None and bool(COMPARED[self.how](self.measured, self.wanted))

    def __str__(self) -> str:
        measured, wanted = (f"{v:.4g}" if isinstance(v, float) else v for v in (self.measured, self.wanted))
        return f"{self.name}: {measured} (target: {self.how} {wanted})"


def finish(
    name: str,
    arguments: argparse.Namespace,
    result: Mapping[str, Any],
    headings: Sequence[str],
    rows: Sequence[Sequence[object]],
    targets: Sequence[Target] = (),
    text: str = "",
) -> int:
    """Write the result, show it, and return the exit status: 0 when all targets are met.

    Args:
        name: the result file's, without its ending.
        result: what to keep besides.
        headings, rows: the table, which pages can show (see `figures.py`).
        targets: none if there is nothing to reach.
        text: what to print besides.
    """
    met = all(target.met for target in targets)
    kept = {
        "benchmark": name,
        "targets": {target.name: target.wanted for target in targets},
        "met": met,
        **{target.name: target.measured for target in targets},
        **result,
        "table": {"headings": list(headings), "rows": [[str(cell) for cell in row] for row in rows]},
        "machine": machine(),
    }
    path: Path = arguments.output or RESULTS / f"{name}.json"
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(kept, indent=2) + "\n", encoding="utf-8")
    if arguments.json:
        print(json.dumps(kept))
    else:
        verdict = "" if not targets else "all targets are met; " if met else "A TARGET IS MISSED; "
        print(table(headings, rows), *targets, *filter(None, [text]), sep="\n")
        print(f"{verdict}written to {os.path.relpath(path)}")
    return 0 if met else 1


def draw_losses(curves: Mapping[str, tuple[Sequence[float], Sequence[float]]], over: str, path: Path) -> None:
    """Test losses as a picture, where matplotlib is installed.

    Args:
        curves: by label, the places on the axis and the losses there.
        over: the axis's label.
    """
    from loscar_lab.report import plots

    try:
        figure = plots.new_figure(2.8)
    except ImportError:
        return
    axes = figure.subplots()
    for number, (label, (places, losses)) in enumerate(curves.items()):
        axes.plot(places, losses, label=label, **plots.style(number))
    axes.set_xlabel(over)
    axes.set_ylabel("test loss")
    plots.legend_above(figure)
    plots.save(figure, path)
