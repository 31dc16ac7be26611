"""`loscar loadtest`: measures how many workers a server can carry."""

from __future__ import annotations

import logging
import os
import signal
import sys
import time
from argparse import ArgumentParser, Namespace
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from loscar_cli import options
from loscar_cli.commands import silence_grpc_log
from loscar_cli.run_dir.writer import RUNS_DIR
from loscar_cli.strict_json import print_json
from loscar_core.errors import ConfigError, InvalidLoadTestError, LimitMissedError
from loscar_core.options import iter_options
from loscar_core.protocol.config import RunConfig
from loscar_core.system.atomic_files import check_writable, explain_write_error, write_atomic, write_json
from loscar_core.system.new_files import check_absent
from loscar_lab.loadtest.options import LoadTestOptions

if TYPE_CHECKING:
    from loscar_proto.rpc.auth import ClientSecurity

log = logging.getLogger("loscar")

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
    text = "directory for loadtest.json and report.html (default: a new one under runs/)"
    parser.add_argument("--output", metavar="DIR", type=Path, help=text)
    options.add_json_option(parser)
    group = parser.add_argument_group("server without JOIN_URL")
    group.add_argument("--no-split-work", action="store_true", help="test the server of `launch --no-split-work`")
    options.add_dataclass_options(group, RunConfig, *SERVER_OPTIONS)
    options.add_client_security(parser)


def run(args: Namespace) -> int:
    silence_grpc_log()
    from loscar_core.system.memory import require_memory, tune_malloc_for_training
    from loscar_core.system.plugins import load_method
    from loscar_core.system.sockets import raise_connection_limit
    from loscar_lab.loadtest.runner import check_private_address
    from loscar_proto.rpc.address import parse_servers
    from loscar_proto.rpc.join_url import JoinUrl

    plan = LoadTestOptions(**options.read_dataclass_options(LoadTestOptions, args))
    if len(plan.links) < len(plan.link.split(";")):
        raise ConfigError(f"--link must name at most one link for each of the {len(plan.links)} workers")
    if {"rounds", "duration"} <= options.explicit_options(LoadTestOptions, args).keys():
        raise ConfigError("--rounds and --duration both set the length of a stage: give only one")
    if load_method(args.method).syncs_explicitly:
        raise ConfigError(f"--method {args.method} needs its own optimizer, which synthetic workers do not have")
    server_args = Namespace(**{name: getattr(args, name) for name in SERVER_OPTIONS})
    options.read_run_config(server_args)
    settings = options.explicit_options(RunConfig, server_args)
    servers = () if args.server is None else parse_servers(args.server)
    if servers and (settings or args.no_split_work or plan.shards > 1):
        flag = options.to_flag(min(settings, default="no_split_work" if args.no_split_work else "shards"))
        raise ConfigError(f"{flag} cannot change a running server: start that server with the setting instead")
    if not servers:
        options.reject_given(args, ("token_file", "tls_ca", "insecure"), "needs the address of a running server")
    for server in servers:
        if not isinstance(server, JoinUrl):
            check_private_address(server)
    num_copies = 1 if servers else 2  # The synthetic workers share one float32 model, and a local server has another.
    purpose = f"a load test with {plan.num_parameters:,} parameters"
    require_memory(4 * num_copies * plan.num_parameters, purpose, "lower --params, or use a machine with more memory")
    output = args.output or RUNS_DIR / time.strftime("%Y%m%d-%H%M%S-loadtest")
    with explain_write_error(f"--output {output}", ConfigError):
        output.parent.mkdir(parents=True, exist_ok=True)
    check_writable("--output", output, is_directory=True)
    if not (output / "loadtest.json").exists():  # A repeated test replaces its own results.
        check_absent(output, ["report.html"])

    security = options.read_client_security(args)
    tune_malloc_for_training()
    raise_connection_limit()
    os.environ.pop("LOSCAR_TOKEN", None)  # A server that this test starts issues a join URL with its own token.
    settings |= {"split_work": not args.no_split_work, "seed": args.seed}  # Otherwise the server would draw a seed.
    return _measure(plan, security, servers, settings, output, as_json=args.json)


def _measure(
    plan: LoadTestOptions,
    security: ClientSecurity,
    servers: Sequence[str],
    settings: dict[str, Any],
    output: Path,
    *,
    as_json: bool,
) -> int:
    """Run the test, and save each stage when it ends, so that an error or a signal loses no finished stage."""
    import asyncio

    from rich.live import Live
    from rich.text import Text

    from loscar_cli.monitor.display import make_console
    from loscar_core.system import event_loops
    from loscar_lab.loadtest.report import LoadTestResult, format_table, format_text, render_page
    from loscar_lab.loadtest.runner import LoadTest
    from loscar_lab.loadtest.stage import Verdict

    # The result begins with the verdict, so stdout stays empty until the end. Meanwhile, stderr shows the progress.
    progress = Live(console=make_console(sys.stderr), auto_refresh=False, transient=True, redirect_stdout=False)
    result: LoadTestResult | None = None

    def report_progress(line: str) -> None:
        if progress.console.is_interactive and log.isEnabledFor(logging.INFO):
            text = f"{format_table(result)}\n{line}" if result else line
            progress.start()
            progress.update(Text(text, no_wrap=True, overflow="ellipsis"), refresh=True)
        else:
            log.info("%s", line)

    def save_result() -> None:
        nonlocal result
        result = LoadTestResult(plan, test.server_settings, tuple(test.stages), test.abandoned, test.history)
        output.mkdir(exist_ok=True)
        write_json(output / "loadtest.json", result.to_json())
        write_atomic(output / "report.html", render_page(result))

    async def run_until_terminated() -> None:
        task = asyncio.create_task(test.run(servers, settings))
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
        await task

    test = LoadTest(plan, security, save_result, report_progress)
    try:
        event_loops.run(run_until_terminated())
    except asyncio.CancelledError:
        return 128 + signal.SIGTERM
    finally:
        progress.stop()
        if result and as_json:
            print_json(result.to_json())
        elif result:
            print(format_text(result), f"Report: {output / 'report.html'}", sep="\n", flush=True)
        if servers and any(worker.run.welcome for worker in test.workers):
            print(SERVER_STATE_NOTE, file=sys.stderr)

    assert result is not None
    verdict, _ = result.judge()
    if verdict is Verdict.INVALID:
        raise InvalidLoadTestError("the load test is invalid")
    if verdict is Verdict.FAILED:
        raise LimitMissedError("the load test has failed")
    return 0
