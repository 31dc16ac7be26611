"""`loscar report`: writes a page with plots of one or several runs."""

from __future__ import annotations

from argparse import ArgumentParser, Namespace
from pathlib import Path

from loscar_cli import options
from loscar_cli.strict_json import print_json


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument("runs", metavar="RUN", type=Path, nargs="+", help="run folders")
    parser.add_argument("--output", metavar="DIR", type=Path, help="where to (default: RUN/report; of several, report)")
    options.add_json(parser)


def run(args: Namespace) -> int:
    from loscar_cli.run_dir.reader import load_runs
    from loscar_lab.report.html_report import write_report

    runs = load_runs(args.runs)
    default = args.runs[0] / "report" if len(args.runs) == 1 else Path("report")
    told = write_report(runs, args.output or default)
    if args.json:
        print_json(told)
    else:
        print(f"the report is {told['page']}")
    return 0
