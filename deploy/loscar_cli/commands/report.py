"""`loscar report`: saves the dashboard page of a recorded run as one HTML file."""

from __future__ import annotations

from argparse import ArgumentParser, Namespace
from pathlib import Path


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument("run_dir", metavar="RUN", type=Path, help="a run directory")
    parser.add_argument("--output", metavar="FILE", type=Path, help="file to write (default: RUN/report.html)")


def run(args: Namespace) -> int:
    from loscar_cli.run_dir.report import write_report

    print(f"wrote the report to {write_report(args.run_dir, args.output)}")
    return 0
