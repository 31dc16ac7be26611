"""`loscar report`: writes a page with plots of one or several runs."""

from __future__ import annotations

from argparse import ArgumentParser, Namespace
from pathlib import Path

from loscar_cli import options
from loscar_cli.strict_json import print_json


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument("runs", metavar="RUN", type=Path, nargs="+", help="run directories")
    parser.add_argument(
        "--output", metavar="DIR", type=Path, help="output directory (default: RUN/report, or report for several runs)"
    )
    options.add_json_option(parser)


def run(args: Namespace) -> int:
    from loscar_cli.run_dir.reader import load_runs
    from loscar_lab.report.html_report import write_report

    runs = load_runs(args.runs)
    default_output = args.runs[0] / "report" if len(args.runs) == 1 else Path("report")
    report = write_report(runs, args.output or default_output)
    if args.json:
        print_json(report)
    else:
        print(f"wrote the report to {report['page']}")
    return 0
