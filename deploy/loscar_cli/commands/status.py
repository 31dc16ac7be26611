"""`loscar status`: shows the status of a run, once or until the run finishes."""

from __future__ import annotations

from argparse import ArgumentParser, Namespace
from pathlib import Path

from loscar_cli import options
from loscar_cli.commands import silence_grpc_log
from loscar_core.errors import ConfigError
from loscar_core.options import DEFAULT_SERVER


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument(
        "--server", metavar="HOST:PORT", help=f"server address (default: LOSCAR_JOIN, else {DEFAULT_SERVER})"
    )
    parser.add_argument("--watch", action="store_true", help="update the status until the run finishes")
    parser.add_argument("--verbose", action="store_true", help="also show protocol details, such as rounds and latency")
    options.add_json_option(parser)
    options.add_tracker_options(parser)
    parser.add_argument("--output", metavar="DIR", type=Path, help="directory for --report-to (default: runs/RUN_ID)")
    options.add_client_security(parser)


def run(args: Namespace) -> int:
    silence_grpc_log()
    from loscar_cli.monitor.status_printer import show_status
    from loscar_cli.monitor.trackers import check_trackers
    from loscar_proto.system import event_loops

    if not args.watch and (args.report_to or args.output is not None):
        raise ConfigError("--report-to and --output need --watch: they record the status over time")
    if args.output is not None and not args.report_to:
        raise ConfigError("--output is for the files of --report-to: give one")
    trackers = args.report_to or ()
    check_trackers(trackers)
    security = options.read_client_security(args)
    return event_loops.run(
        show_status(
            args.server,
            security,
            as_json=args.json,
            watch=args.watch,
            verbose=args.verbose,
            tracker_names=trackers,
            output=args.output,
        )
    )
