"""`loscar report`: writes a page with plots of one or several runs."""

from __future__ import annotations

from argparse import ArgumentParser, Namespace
from pathlib import Path

from loscar_deploy.common import options as o
from loscar_deploy.common.strict_json import print_json


def declare(parser: ArgumentParser) -> None:
    parser.add_argument("runs", metavar="RUN", type=Path, nargs="+", help="run folders")
    parser.add_argument("--output", metavar="DIR", type=Path, help="where to (default: RUN/report; of several, report)")
    o.add_json(parser)


def run(args: Namespace) -> int:
    from loscar_deploy.lab.report import write_report
    from loscar_deploy.run.data import load_runs

    runs = load_runs(args.runs)
    default = args.runs[0] / "report" if len(args.runs) == 1 else Path("report")
    told = write_report(runs, args.output or default)
    if args.json:
        print_json(told)
    else:
        print(f"the report is {told['page']}")
    return 0
