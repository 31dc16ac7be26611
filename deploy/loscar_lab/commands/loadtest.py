"""`loscar loadtest`: measures a server under many synthetic workers."""

from __future__ import annotations

import math
import sys
from argparse import ArgumentParser, Namespace
from importlib.util import find_spec
from typing import Any

from loscar_cli import options
from loscar_cli.commands import silence_grpc_log
from loscar_cli.extras import install_hint
from loscar_cli.strict_json import print_json
from loscar_core.errors import ConfigError

DEFAULT_SERIES_ROUNDS = "50"
"""Default number of rounds per test when several worker counts are tested."""


def add_arguments(parser: ArgumentParser) -> None:
    from loscar_lab.loadtest.options import LoadTestOptions

    text = "use this fresh server, started with --min-workers N on a private network, instead of starting one"
    parser.add_argument("server", nargs="?", metavar="JOIN_URL", help=text)
    text = "number of synthetic workers, all in this process; several numbers are tested in turn"
    parser.add_argument("--workers", metavar="N[,N…]", default="16", help=text)
    text = "report the largest worker count for which 95 %% of the rounds take less than this"
    parser.add_argument("--limit", metavar="TIME", help=text)
    options.add_dataclass_options(parser, LoadTestOptions, exclude=("workers", "server"))
    options.add_json_option(parser)
    options.add_client_security(parser)


def run(args: Namespace) -> int:
    silence_grpc_log()
    from loscar_lab.loadtest.options import LoadTestOptions
    from loscar_lab.loadtest.report import format_capacity, format_result, max_workers_within, run_load_tests
    from loscar_proto.system import event_loops
    from loscar_proto.system.memory import tune_malloc_for_training

    tune_malloc_for_training()  # as real workers do
    limit_s = math.inf if args.limit is None else options.parse_seconds("--limit", args.limit, positive=True)
    counts = args.workers.split(",")
    is_series = len(counts) > 1 or args.limit is not None
    if is_series and isinstance(args.rounds, options.DefaultOptionValue):
        args.rounds = DEFAULT_SERIES_ROUNDS
    values = [
        options.read_dataclass_options(LoadTestOptions, Namespace(**{**vars(args), "workers": text})) for text in counts
    ]
    plans = [LoadTestOptions(**fields) for fields in sorted(values, key=lambda fields: fields["workers"])]
    if args.server is not None and len(plans) > 1:
        raise ConfigError("a given server allows only one value of --workers: each number needs a fresh server")
    if find_spec("psutil") is None and args.server is None:
        print(f"the server's CPU and memory are not measured without psutil; {install_hint('lab')}", file=sys.stderr)
    results = event_loops.run(run_load_tests(plans, options.read_client_security(args), limit_s))
    report: dict[str, Any] = results[0]
    if is_series:
        limit = {} if args.limit is None else {"limit_s": limit_s, "max_workers": max_workers_within(results, limit_s)}
        report = {**limit, "tests": results}
    if args.json:
        print_json(report)
    elif not is_series:
        print("\n".join(format_result(results[0])))
    elif args.limit is not None:
        print(format_capacity(results, plans[0].link, limit_s))
    return 0
