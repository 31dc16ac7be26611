"""`loscar server`: runs a parameter server."""

from __future__ import annotations

import logging
import signal
import sys
from argparse import ArgumentParser, Namespace
from functools import partial
from pathlib import Path

from loscar_cli import log_format
from loscar_cli import options as o
from loscar_cli.interrupts import ended_at_once
from loscar_cli.stdio import lenient
from loscar_cli.strict_json import print_json
from loscar_cli.tls.clock_check import wrong_clock
from loscar_core.errors import ConfigError
from loscar_core.protocol.config import RunConfig, run_id_from_name
from loscar_core.server.config import ServerLimits
from loscar_server import config as options
from loscar_server.config import ServerOptions

log = logging.getLogger("loscar")

_PROTECTION = ("checkpoint_dir", "checkpoint_every", "keep_checkpoints", "resume")


def declare(parser: ArgumentParser) -> None:
    o.add(parser, ServerOptions, without=_PROTECTION)
    o.add(parser, ServerLimits, "init_from_worker", "min_workers")
    o.add_json(parser, "say where it listens as JSON")
    parser.add_argument("--output", metavar="DIR", type=Path, help="write a run folder, for `loscar report`")
    o.add_dashboard(parser)
    o.add_metrics(parser)
    o.add_run(parser)
    o.add_timeouts(parser)
    protection = parser.add_argument_group("protection")
    o.add(protection, ServerOptions, *_PROTECTION)
    o.add(protection, ServerLimits, without=("min_workers", "init_from_worker", *o.TIMEOUTS))
    o.add(protection, options.StreamLimits)
    o.add_server_security(parser)


def run(args: Namespace) -> int:
    log_format.know(role="server")
    sys.stdout = lenient(sys.stdout)
    with ended_at_once():
        import asyncio

        import uvloop

        from loscar_cli.monitor.dashboard.app import dashboard_at
        from loscar_cli.monitor.prometheus import metrics_at
        from loscar_cli.run_dir.server_writer import ServerFolder
        from loscar_cli.run_dir.writer import RunFolder
        from loscar_cli.tls.join_urls import how_to_invite, how_to_join, how_to_reach, invite, with_tickets
        from loscar_proto.rpc.join_url import JoinUrlIssuer
        from loscar_proto.system.memory import tune_malloc_for_server
        from loscar_server.process import ServerProcess, serve

    tune_malloc_for_server()
    config = o.run_config(args)
    server = ServerOptions(
        **o.read(ServerOptions, args),
        config=config,
        explicit_options=frozenset(o.chosen(RunConfig, args)),
        limits=o.server_limits(args),
        security=o.server_security(args),
        stream_limits=options.StreamLimits(**o.read(options.StreamLimits, args)),
    )
    if server.resume and server.checkpoint_dir is None:
        raise ConfigError("--resume needs --checkpoint-dir: the folder to go on from")
    if config.shard.count > 1 and (server.run_name is None or server.limits.min_workers is None):
        raise ConfigError("--shard needs --run-name and --min-workers, the same for all shards: they are one run's")
    if (wrong := wrong_clock()) is not None:
        log.warning("%s: until it is right, tickets do not expire, and certificates may be refused", wrong)
    server = with_tickets(server, args.advertise, args.credentials_dir)
    if server.run_name is not None:
        log_format.know(run=server.run_name, run_id=run_id_from_name(server.run_name).hex())

    with (
        metrics_at(o.given("--metrics", args.metrics)) as endpoint,
        dashboard_at(o.given("--dashboard", args.dashboard), server.security) as dashboard,
    ):
        metrics = None
        if endpoint is not None:
            from loscar_server.metrics import ServerMetrics

            metrics = ServerMetrics()
            endpoint.serve(metrics)

        folder = None
        if args.resume and args.output is not None and RunFolder.is_complete(args.output):
            log.warning("--output %s holds a whole run already: nothing more is written there", args.output)
        elif args.output is not None:
            folder = ServerFolder(args)

        def ready(process: ServerProcess) -> None:
            if folder is not None:
                folder.follow(process.service)
            told = {"listening": process.address, "run_id": process.run_id.hex()}
            if endpoint is not None:
                told["metrics"] = endpoint.address
            if dashboard is not None:
                # Those of `loscar run` end with the run, and its model is in the run folder.
                reach = None if args.exit_with_parent else how_to_reach(process.address, server.security)
                dashboard.watch(process.service, asyncio.get_running_loop(), reach)
                told["dashboard"] = dashboard.url
            log_format.know(run=process.service.machine.run_name, run_id=told["run_id"])
            issuer = server.security.token
            if isinstance(issuer, JoinUrlIssuer):
                told["join"] = invite(issuer, process.address, args.advertise)
            if args.json:
                print_json(told)
                return
            also = "" if endpoint is None else f", metrics at http://{endpoint.address}/metrics"
            also += "" if dashboard is None else f", dashboard at {dashboard.url}"
            say = partial(print, flush=True) if (seen := not log_format.collected()) else log.info
            say(f"listening on {process.address}, run {process.service.machine.run_name}{also}")
            if isinstance(issuer, JoinUrlIssuer):
                if seen:  # whoever may read a log does not get the ticket with it
                    say(how_to_join(told["join"]))
                say(how_to_invite(issuer, first=not seen))

        async def serve_and_write() -> bool:
            paused = await serve(server, ready, metrics)
            if folder is not None:
                await folder.end(paused=paused)
            return paused

        paused = uvloop.run(serve_and_write())
    # As if by the signal itself: a script, or whoever watches over the process, sees that the run is not over.
    return 128 + signal.SIGTERM if paused else 0
