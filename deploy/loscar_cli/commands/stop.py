"""`loscar stop`: ends a run for all its workers."""

from __future__ import annotations

from argparse import ArgumentParser, Namespace

from loscar_cli import options as o
from loscar_cli.commands import quiet_grpc


def declare(parser: ArgumentParser) -> None:
    parser.add_argument("--server", metavar="HOST:PORT", help="of several shards the first one's")
    o.add_client(parser)


def run(args: Namespace) -> int:
    quiet_grpc()
    import uvloop

    from loscar_proto.rpc.address import parse_server
    from loscar_proto.rpc.admin_client import Client

    async def stop() -> None:
        client = Client(server, o.client_security(args))
        try:
            await client.stop("loscar stop")
        finally:
            await client.close()

    server = parse_server(args.server, "--server")
    uvloop.run(stop())
    print("the run ends after its open round")
    return 0
