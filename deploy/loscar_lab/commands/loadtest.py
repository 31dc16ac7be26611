"""`loscar loadtest`: measures how many workers a server can carry."""

from __future__ import annotations

import os
import sys
import time
from argparse import ArgumentParser, Namespace
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING

from loscar_cli import options
from loscar_cli.commands import silence_grpc_log
from loscar_cli.run_dir.writer import RUNS_DIR
from loscar_cli.strict_json import print_json
from loscar_core.errors import ConfigError, LimitMissedError
from loscar_core.options import iter_options
from loscar_core.protocol.config import RunConfig
from loscar_core.system.atomic_files import check_writable, explain_write_error, write_json
from loscar_lab.loadtest.options import LoadTestOptions
from loscar_lab.output import can_draw_charts

if TYPE_CHECKING:
    from loscar_lab.loadtest.runner import LoadTest

SERVER_OPTIONS = tuple(
    name
    for name, _, _ in iter_options(RunConfig)
    if name not in (*options.LENGTH_OPTIONS, "shard", "final_round", "drift_correction")
)
SERVER_STATE_NOTE = (
    "The server now holds a synthetic model, also in its checkpoints. It accepts further load tests, but rejects real "
    "workers.\nBefore you train, end its run with `loscar stop`, and start a run with a new name and directory."
)


def add_arguments(parser: ArgumentParser) -> None:
    text = "test this unused server, or these shards separated by ; (default: start a server)"
    parser.add_argument("server", nargs="?", metavar="JOIN_URL", help=text)
    options.add_dataclass_options(parser, LoadTestOptions)
    text = "directory for loadtest.json and loadtest.png (default: a new one under runs/)"
    parser.add_argument("--output", metavar="DIR", type=Path, help=text)
    options.add_json_option(parser)
    group = parser.add_argument_group("server without JOIN_URL")
    group.add_argument("--no-split-work", action="store_true", help="test the server of `launch --no-split-work`")
    options.add_dataclass_options(group, RunConfig, *SERVER_OPTIONS)
    options.add_client_security(parser)


def run(args: Namespace) -> int:
    silence_grpc_log()
    from loscar_core.system import event_loops
    from loscar_core.system.memory import tune_malloc_for_training
    from loscar_core.system.plugins import load_method
    from loscar_core.system.sockets import raise_connection_limit
    from loscar_lab.loadtest.runner import LoadTest, check_private_address
    from loscar_proto.rpc.address import parse_servers
    from loscar_proto.rpc.join_url import JoinUrl

    plan = LoadTestOptions(**options.read_dataclass_options(LoadTestOptions, args))
    if len(plan.links) < len(plan.link.split(";")):
        raise ConfigError(f"--link must name at most one link for each of the {len(plan.links)} workers")
    if load_method(args.method).syncs_explicitly:
        raise ConfigError(f"--method {args.method} needs its own optimizer, which synthetic workers do not have")
    options.read_run_config(Namespace(**{name: getattr(args, name) for name in SERVER_OPTIONS}))
    settings = {name: text for name, text in options.explicit_options(RunConfig, args).items() if name != "rounds"}
    servers = () if args.server is None else parse_servers(args.server)
    if servers and (settings or args.no_split_work or plan.shards > 1):
        flag = options.to_flag(min(settings, default="no_split_work" if args.no_split_work else "shards"))
        raise ConfigError(f"{flag} cannot change a running server: start that server with the setting instead")
    for server in servers:
        if not isinstance(server, JoinUrl):
            check_private_address(server)
    output = args.output or RUNS_DIR / time.strftime("%Y%m%d-%H%M%S-loadtest")
    with explain_write_error(f"--output {output}", ConfigError):
        output.parent.mkdir(parents=True, exist_ok=True)
    check_writable("--output", output, is_directory=True)

    tune_malloc_for_training()
    raise_connection_limit()
    test = LoadTest(plan, options.read_client_security(args))
    os.environ.pop("LOSCAR_TOKEN", None)  # A server that this test starts issues a join URL with its own token.
    try:
        event_loops.run(test.run(servers, settings | {"split_work": not args.no_split_work}))
    finally:  # The stages that precede an error or Ctrl+C are still worth reporting.
        if test.stages:
            _report(test, plan, output, as_json=args.json)
        if servers and any(worker.run.welcome for worker in test.workers):
            print(SERVER_STATE_NOTE, file=sys.stderr)
    if not test.stages[-1].meets(plan.limit_s):
        raise LimitMissedError(f"the rounds miss the limit of {args.limit} with {test.stages[-1].workers} workers")
    return 0


def _report(test: LoadTest, plan: LoadTestOptions, output: Path, *, as_json: bool) -> None:
    from loscar_lab.loadtest.report import draw_stages, find_capacity, format_stages

    stages, server = test.stages, test.server_settings
    result = {
        "options": asdict(plan) | {"server_link": str(plan.server_link)},
        "server": server,
        "max_workers": None if plan.limit_s is None else find_capacity(stages, plan.limit_s),
        "stages": [asdict(stage) for stage in stages],
    }
    if as_json:
        print_json(result)
    else:
        print(format_stages(stages, plan, server), f"Results: {output}", sep="\n", flush=True)
    output.mkdir(exist_ok=True)
    write_json(output / "loadtest.json", result)
    if can_draw_charts():
        draw_stages(stages, plan, server, output / "loadtest.png")
