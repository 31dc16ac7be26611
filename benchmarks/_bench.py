"""Shared benchmark utilities: options, running `loscar`, result files and tables.

Every benchmark is a seeded, standalone script that ends with `finish`. That function prints the measurements, writes
them as JSON to `benchmarks/results/`, and draws their chart if they have one.
"""

from __future__ import annotations

import argparse
import json
import os
import platform
import re
import statistics
import subprocess
import sys
from collections.abc import Mapping, Sequence
from datetime import date
from importlib import metadata
from importlib.util import find_spec
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[1]
RESULTS = ROOT / "benchmarks" / "results"
PLOT_DIR = ROOT / "docs" / "pictures"


def find_join_url(log: str) -> re.Match[str] | None:
    """Return the join URL in the file that the log of `loscar launch` names, or None. Group 1 has its addresses."""
    file = re.search(r"loscar join '?@(.+?/join-url)", log)
    return None if file is None else re.match(r"loscar://([^/]+)/\S+", Path(file[1]).read_text(encoding="utf-8"))


def parser(doc: str | None, seeds: str = "") -> argparse.ArgumentParser:
    """Return a parser with the options that all benchmarks share.

    Args:
        doc: The script's docstring, used as the description.
        seeds: Default of `--seeds`, which `parse_seeds` reads. If empty, the option is not added.
    """
    result = argparse.ArgumentParser(
        description=(doc or "").strip(), formatter_class=argparse.RawDescriptionHelpFormatter
    )
    result.add_argument("--json", action="store_true", help="print the result as JSON instead of a table")
    result.add_argument(
        "--output", metavar="FILE", type=Path, help="write the result to this file instead of benchmarks/results/"
    )
    if seeds:
        result.add_argument("--seeds", default=seeds, help="comma-separated seeds (default %(default)s)")
    return result


def add_baseline_option(parser: argparse.ArgumentParser) -> None:
    """Add `--baseline`, which names another build to compare with. The result file records that build's commit."""
    text = "interpreter of the environment in another checkout"
    parser.add_argument("--baseline", metavar="PYTHON", type=os.path.abspath, help=text)


def parse_seeds(arguments: argparse.Namespace) -> list[int]:
    return [int(text) for text in arguments.seeds.split(",")]


def loscar(arguments: Sequence[str], python: str = sys.executable) -> list[str]:
    """Return the command that runs `loscar ARGUMENTS` with an interpreter."""
    return [python, "-m", "loscar_cli", *arguments]


def run_summary(arguments: Sequence[str], directory: Path, *, simulate: bool = False) -> dict[str, Any]:
    """Execute `loscar run` or `loscar simulate` and return its summary. Exit with its error message if it fails."""
    name = "simulate" if simulate else "run"
    command = loscar([name, "--json", "--output", str(directory), "--log-level", "warning", *arguments])
    process = subprocess.run(command, capture_output=True, text=True, check=False)
    if process.returncode:
        sys.exit(
            f"loscar {name} {' '.join(arguments)} ended with status {process.returncode}:\n{process.stderr.strip()}"
        )
    summary: dict[str, Any] = json.loads(process.stdout)
    return summary


def cpu_model() -> str:
    """Return the name of this machine's processor, or "" if the system does not tell it."""
    cpuinfo = Path("/proc/cpuinfo")
    name = cpuinfo.exists() and re.search(r"^model name\s*: (.+)", cpuinfo.read_text(encoding="utf-8"), re.MULTILINE)
    return name[1] if name else platform.processor()


def machine() -> dict[str, Any]:
    """Describe the hardware and software of the measurement, without identifying the machine."""
    versions = {}
    for name in ("loscar", "torch", "numpy", "grpcio"):
        try:
            versions[name] = metadata.version(name)
        except metadata.PackageNotFoundError:
            versions[name] = "absent"
    return {
        "date": date.today().isoformat(),
        "commit": commit(),
        "cpu": cpu_model(),
        "cores": os.cpu_count(),
        "system": platform.system(),
        "architecture": platform.machine(),
        "python": platform.python_version(),
        **versions,
    }


def commit(directory: Path = ROOT) -> str:
    """Return the current commit, with "+" if the code has uncommitted changes, or "" outside a repository."""

    def git(*arguments: str) -> str:
        return subprocess.run(
            ["git", "-C", directory, *arguments], capture_output=True, text=True, check=False
        ).stdout.strip()

    # The results and charts of earlier benchmarks do not change what is measured.
    changes = git("status", "--porcelain", "--untracked-files=no", "--", ":!benchmarks/results", ":!docs", ":!*.md")
    return git("rev-parse", "--short", "HEAD") + ("+" if changes else "")


def table(headings: Sequence[str], rows: Sequence[Sequence[object]]) -> str:
    """Format a table with right-aligned columns."""
    cells = [list(map(str, row)) for row in (headings, *rows)]
    widths = [max(len(row[i]) for row in cells) for i in range(len(headings))]
    lines = ["  ".join(cell.rjust(width) for cell, width in zip(row, widths, strict=True)) for row in cells]
    return "\n".join(lines)


def spread(values: Sequence[float], digits: int = 3) -> str:
    """Format the mean of `values`, followed by ± half their range if there are several."""
    mean = statistics.fmean(values)
    half = (max(values) - min(values)) / 2
    return f"{mean:.{digits}f}" + (f" ± {half:.{digits}f}" if len(values) > 1 else "")


def finish(
    name: str,
    arguments: argparse.Namespace,
    result: Mapping[str, Any],
    headings: Sequence[str],
    rows: Sequence[Sequence[object]],
    text: str = "",
    *,
    baseline_rows: Sequence[Sequence[object]] = (),
    errors: Sequence[str] = (),
) -> int:
    """Write and print the result, and return the exit status: 1 if there are errors, otherwise 0.

    Args:
        name: Name of the result file, without its extension.
        arguments: Parsed command line, which provides `--output` and `--json`.
        result: Additional entries for the result file.
        headings: Column headings of the table, which `figures.py` can insert into the documentation.
        rows: Rows of the table.
        text: Additional text to print.
        baseline_rows: The same table for the build that `--baseline` names. The documentation does not show it.
        errors: Descriptions of the faults that the benchmark has found in LOSCAR, such as a violated invariant.
    """
    record: dict[str, Any] = {
        "benchmark": name,
        **result,
        "table": {"headings": list(headings), "rows": [[str(cell) for cell in row] for row in rows]},
        "machine": machine(),
    }
    if getattr(arguments, "baseline", None):
        record["baseline_commit"] = commit(Path(arguments.baseline).parent)
        record["baseline_rows"] = [[str(cell) for cell in row] for row in baseline_rows]
        text = f"The baseline:\n{table(headings, baseline_rows)}\n{text}"
    if not record["machine"]["commit"]:
        print("warning: the result records no commit, because Git finds no repository here", file=sys.stderr)
    path: Path = arguments.output or RESULTS / f"{name}.json"
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(record, indent=2) + "\n", encoding="utf-8")
    from benchmarks import _charts  # Imported late, so that it does not affect the measurements.

    if name in _charts.CHARTS and find_spec("matplotlib"):
        chart_path = path.with_suffix(".png") if arguments.output else PLOT_DIR / f"{name}.png"
        _charts.draw(name, record, chart_path)
    if arguments.json:
        print(json.dumps(record))
    else:
        print(table(headings, rows), *filter(None, [text]), f"written to {os.path.relpath(path)}", sep="\n")
    for error in errors:
        print(f"error: {error}", file=sys.stderr)
    return 1 if errors else 0
