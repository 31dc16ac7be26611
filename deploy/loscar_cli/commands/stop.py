"""`loscar stop`: stops a run for all its workers."""

from __future__ import annotations

from argparse import ArgumentParser, Namespace

from loscar_cli import options
from loscar_cli.commands import silence_grpc_log


def add_arguments(parser: ArgumentParser) -> None:
    options.add_server_address(parser)
    options.add_client_security(parser)


def run(args: Namespace) -> int:
    silence_grpc_log()
    from loscar_cli.hosts.remote_run import reach_servers
    from loscar_core.system import event_loops
    from loscar_proto.rpc.admin_client import AdminClient

    async def stop() -> None:
        # The first of a run's servers decides when it ends.
        async with reach_servers(args.server) as [server, *_], AdminClient(server, security) as client:
            await client.stop("loscar stop")

    security = options.read_client_security(args)
    event_loops.run(stop())
    print("the run will stop after the current round")
    return 0
