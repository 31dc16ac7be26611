"""`loscar server`: runs a parameter server."""

from __future__ import annotations

import logging
import os
import signal
import sys
from argparse import SUPPRESS, ArgumentParser, Namespace
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from loscar_cli import log_format, options
from loscar_cli.commands import silence_grpc_log
from loscar_cli.interrupts import exit_on_interrupt
from loscar_cli.monitor.dashboard.link import LINK_FILE, describe_link, write_link
from loscar_cli.stdio import best_effort_stream
from loscar_cli.strict_json import print_json
from loscar_cli.tls.clock_check import detect_wrong_clock
from loscar_core.errors import ConfigError
from loscar_core.project.trainings import find_launch_dir, split_training
from loscar_core.protocol.config import RunConfig, run_id_from_name
from loscar_core.server.config import ServerLimits
from loscar_core.system.private_files import find_writable_account_dir, remove_others_permissions
from loscar_proto.rpc.auth import ServerSecurity
from loscar_proto.rpc.join_url import JoinUrlIssuer
from loscar_server.config import ServerOptions, StreamLimits

if TYPE_CHECKING:
    import grpc

    from loscar_cli.monitor.dashboard.app import Dashboard
    from loscar_server.service import ParameterService

log = logging.getLogger("loscar")

_CHECKPOINT_OPTIONS = ("checkpoint_dir", "checkpoint_every", "keep_checkpoints", "resume")


def add_arguments(parser: ArgumentParser) -> None:
    options.add_dataclass_options(parser, ServerOptions, exclude=_CHECKPOINT_OPTIONS)
    options.add_dataclass_options(parser, ServerLimits, "min_workers")
    options.add_json_option(parser, "print the server's addresses as JSON")
    parser.add_argument("--output", metavar="DIR", type=Path, help="directory for the metrics, model and report.html")
    options.add_tracker_options(parser)
    options.add_dashboard_option(parser)
    parser.add_argument(
        "--metrics", metavar="HOST:PORT", help="serve Prometheus metrics here; port 0 picks a free port"
    )
    options.add_log_format_option(parser)
    options.add_muted_option(parser)
    parser.add_argument("--copied-workspace", type=Path, help=SUPPRESS)  # A second host backs this one up.
    options.add_script_seed_option(parser)
    options.add_run_config(parser, "seed")
    options.add_timeout_options(parser)
    options.add_dataclass_options(parser.add_argument_group("checkpoints"), ServerOptions, *_CHECKPOINT_OPTIONS)
    limits = parser.add_argument_group("limits")
    options.add_dataclass_options(limits, ServerLimits, exclude=("min_workers", *options.TIMEOUT_OPTIONS))
    options.add_dataclass_options(limits, StreamLimits)
    options.add_server_security(parser)


def run(args: Namespace) -> int:
    silence_grpc_log("ERROR")  # gRPC would log a failed TLS handshake for every HTTP health check of a proxy.
    log_format.set_context(role="server")
    sys.stdout = best_effort_stream(sys.stdout)
    with exit_on_interrupt():
        import asyncio

        from threadpoolctl import threadpool_limits

        from loscar_cli.monitor.dashboard.app import open_dashboard
        from loscar_cli.monitor.dashboard.history import StatusHistory
        from loscar_cli.monitor.progress_log import log_progress
        from loscar_cli.monitor.trackers import check_trackers
        from loscar_cli.run_dir.integrity import read_saved_config
        from loscar_cli.run_dir.seed import choose_seed
        from loscar_cli.run_dir.server_writer import ServerRunWriter
        from loscar_cli.run_dir.training_records import list_training_keys
        from loscar_cli.run_dir.writer import RunDirectory
        from loscar_cli.tls.join_urls import (
            enable_join_urls,
            issue_server_join_url,
            require_token,
        )
        from loscar_core.system import event_loops
        from loscar_core.system.memory import tune_malloc_for_server
        from loscar_server.process import ServerProcess, serve
        from loscar_server.prometheus import open_metrics_endpoint

    # Few users read the server's log, so the status also shows problems such as a full disk.
    log.addHandler(warnings := log_format.WarningRelay())
    if args.muted:
        log_format.divert_warnings()
    tune_malloc_for_server()
    threadpool_limits(1, "blas")  # The outer step's matrices are small, so further threads would only spin.

    server = read_server_options(args)
    if not (server.config.split_work or args.resume):
        options.reject_given(args, ["accumulation_factor"], "needs --split-work")
    if server.config.split_work and args.seed is None and server.config.shard.index == 0:
        seed = choose_seed(args.output, read_saved_config(args.checkpoint_dir if args.resume else None))
        server = replace(server, config=replace(server.config, seed=seed))
        args.seed = str(seed)  # This stores it in config.toml.
    check_trackers(args.report_to or ())
    if (clock_problem := detect_wrong_clock()) is not None:
        log.warning("%s: join URLs will not expire, and certificates may be rejected", clock_problem)
    server = require_token(enable_join_urls(server, args.advertise, args.credentials_dir))
    if server.run_name is not None:
        log_format.set_context(run=server.run_name, run_id=run_id_from_name(server.run_name).hex())

    with (
        open_metrics_endpoint(options.read_metrics_address(args)) as endpoint,
        open_dashboard(options.reject_empty("--dashboard", args.dashboard), server.security) as dashboard,
        ExitStack() as cleanup,
    ):
        metrics = None
        if endpoint is not None:
            from loscar_server.metrics import ServerMetrics

            metrics = ServerMetrics()
            endpoint.registry.register(metrics)

        run_writer = None
        if args.resume and args.output is not None and RunDirectory.is_complete(args.output):
            log.info("--output %s already contains a finished run; nothing more is written there", args.output)
        elif args.output is not None:
            run_writer = ServerRunWriter(args)

        tasks = []  # The event loop references tasks only weakly. It cancels them when it ends.

        def on_ready(process: ServerProcess) -> None:
            warnings.connect(process.service.machine.accountant.add_condition)
            tasks.append(asyncio.create_task(log_progress(process.service.current_status), name="progress log"))
            # The only training of a command continues with any arguments, unless it has finished.
            if server.training > 1 or (server.training and run_writer is None):
                launch_dir = find_launch_dir(args.output, server.training)
                process.service.training_keys = list_training_keys(launch_dir, server.training)
            if run_writer is not None:
                run_writer.start(process.service)
            info = {"listening": process.address, "run_id": process.service.machine.run_id.hex()}
            if endpoint is not None:
                info["metrics"] = endpoint.address
            if dashboard is not None:
                earlier = () if run_writer is None else run_writer.read_earlier_statuses(info["run_id"])
                dashboard.watch(process.service, StatusHistory(earlier))
                info["dashboard"] = dashboard.url
                if dashboard.link_token is not None:
                    link_file = _choose_link_file(dashboard, server.security)
                    write_link(link_file, dashboard.url, dashboard.link_token)
                    cleanup.callback(link_file.unlink, missing_ok=True)
                    info["dashboard_file"] = str(link_file)
            log_format.set_context(run=process.service.machine.run_name, run_id=info["run_id"])
            issuer = server.security.token
            if isinstance(issuer, JoinUrlIssuer):
                tunnels = process.service.admission.tunnels
                iroh = "" if tunnels is None else tunnels.address
                info["join"] = issue_server_join_url(issuer, process.address, args.advertise, iroh)
            if args.json:
                if "join" in info:  # A program has asked for the secret, and may read it from a file.
                    with suppress(OSError):
                        remove_others_permissions(sys.stdout.fileno())
                print_json(info)
            else:
                _announce(info, process.service.machine.run_name, issuer)

        async def serve_and_write() -> bool:
            try:
                notify = _notify_parent if args.exit_with_parent else None
                paused = await serve(server, on_ready, metrics, notify, partial(_make_copy_handlers, args))
            finally:
                if dashboard is not None:
                    await dashboard.finish()
            if run_writer is not None:
                await run_writer.finish(paused=paused)
            return paused

        paused = event_loops.run(serve_and_write())
    # Exit as if killed by SIGTERM, so that a script or supervisor can see that the run has not finished.
    return 128 + signal.SIGTERM if paused else 0


def _make_copy_handlers(args: Namespace, service: ParameterService) -> list[grpc.GenericRpcHandler]:
    if args.copied_workspace is None:
        return []
    from loscar_cli.hosts.remote.workspace import COPY_KEY_VARIABLE, Workspace
    from loscar_cli.hosts.run_copy import CopySource

    name, key = split_training(args.run_name)[0], os.environ[COPY_KEY_VARIABLE]
    return [CopySource(Workspace(args.copied_workspace), name, key, service.admission).make_rpc_handler()]


def _notify_parent(text: str) -> None:
    """Let the command that has started this server show a message, because the server's log may be on a full disk."""
    log.info("%s", text)
    print_json({"notice": text})


def read_server_options(args: Namespace) -> ServerOptions:
    """Return the server's options. Raises ConfigError if one is invalid."""
    config = options.read_run_config(args)
    server = ServerOptions(
        **options.read_dataclass_options(ServerOptions, args),
        config=config,
        explicit_options=frozenset(options.explicit_options(RunConfig, args)),
        limits=options.read_server_limits(args),
        security=ServerSecurity(options.read_token(args), args.tls_cert, args.tls_key, args.insecure),
        stream_limits=StreamLimits(**options.read_dataclass_options(StreamLimits, args)),
    )
    if server.checkpoint_dir is None:
        options.reject_given(args, _CHECKPOINT_OPTIONS, "needs --checkpoint-dir: the directory of the checkpoints")
    if args.report_to and args.output is None:
        raise ConfigError("--report-to needs --output: the directory for its files")
    return server


def _choose_link_file(dashboard: Dashboard, security: ServerSecurity) -> Path:
    """Return the file for the dashboard's link, which is beside the join URLs if the server has any."""
    if isinstance(security.token, JoinUrlIssuer):
        return security.token.identity_path.with_name(LINK_FILE).absolute()
    return find_writable_account_dir() / f"{LINK_FILE}-{dashboard.socket.getsockname()[1]}"


def _announce(info: dict[str, str], run_name: str, issuer: object) -> None:
    """Tell the user where the server listens, and how to join it if `issuer` creates join URLs."""
    from loscar_cli.tls.join_urls import format_invite_help, format_join_help, format_private_address_note

    is_terminal = sys.stdout.isatty()
    message = f"listening on {info['listening']}, run {run_name}"
    if "metrics" in info:
        message += f", metrics at http://{info['metrics']}/metrics"
    if "dashboard" in info:
        link = describe_link(info["dashboard"], info.get("dashboard_file"), is_terminal=is_terminal)
        message += f", dashboard at {link}"

    lines = [message]
    if isinstance(issuer, JoinUrlIssuer):
        if is_terminal:
            lines += [format_join_help(info["join"]), format_invite_help(issuer)]
        else:  # The join URL contains a secret, and other accounts may read a log.
            lines += filter(None, [format_invite_help(issuer, first=True), format_private_address_note(info["join"])])
    if log_format.stdout_goes_to_log_collector():
        for line in lines:
            log.info(line)
    else:
        print(*lines, sep="\n", flush=True)
