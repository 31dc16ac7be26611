"""A plain gRPC echo server in a separate process, as a baseline for the cost of moving the bytes of a round."""

from __future__ import annotations

import asyncio
import sys
from typing import Any

import grpc

from loscar_core.system import event_loops
from loscar_proto.rpc.channel import SERVER_OPTIONS

METHOD = "/loscar.v1.Echo/Echo"


async def _echo(_: Any, context: Any) -> None:
    while (data := await context.read()) is not grpc.aio.EOF:
        await context.write(data)


async def serve_method(method: str, handler: Any) -> None:
    """Print the port, and serve the `method`, such as "/package.Service/Name", until standard input closes."""
    _, service, name = method.split("/")
    server = grpc.aio.server(options=SERVER_OPTIONS)
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(service, {name: handler}),))
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    print(port, flush=True)
    await asyncio.to_thread(sys.stdin.read)
    await server.stop(grace=None)


if __name__ == "__main__":
    event_loops.run(serve_method(METHOD, grpc.stream_stream_rpc_method_handler(_echo)))
