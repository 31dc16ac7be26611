"""Baseline for model transfers: a plain gRPC stream of 1 MiB messages, without LOSCAR's protocol.

    python benchmarks/_bare_transfer.py
    python benchmarks/_bare_transfer.py --from PORT --bytes N

The first form is the server, which prints its port and exits when its standard input closes. The second form is the
client, which prints the seconds from creating the channel until all bytes are in one array. `large_model.py` starts
both.
"""

from __future__ import annotations

import argparse
import time
from typing import Any

import grpc
import numpy as np
import uvloop

from benchmarks._echo import serve_method
from loscar_proto.rpc.channel import CLIENT_OPTIONS

METHOD = "/bare.Transfer/Down"
MESSAGE_BYTES = 1 << 20


async def serve() -> None:
    payload = np.random.default_rng(0).bytes(MESSAGE_BYTES)

    async def down(request: bytes, context: Any) -> None:
        remaining = int(request)
        while remaining > 0:
            await context.write(payload[:remaining] if remaining < MESSAGE_BYTES else payload)
            remaining -= MESSAGE_BYTES

    await serve_method(METHOD, grpc.unary_stream_rpc_method_handler(down))


async def fetch(port: int, size: int) -> float:
    started = time.perf_counter()
    received, offset = np.empty(size, np.uint8), 0
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}", options=CLIENT_OPTIONS) as channel:
        call: Any = channel.unary_stream(METHOD)(str(size).encode())
        async for message in call:
            received[offset : offset + len(message)] = np.frombuffer(message, np.uint8)
            offset += len(message)
    assert offset == size
    return time.perf_counter() - started


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--from", type=int, dest="port", metavar="PORT")
    parser.add_argument("--bytes", type=int, default=100_000_000)
    args = parser.parse_args()
    if args.port is None:
        uvloop.run(serve())
    else:
        print(uvloop.run(fetch(args.port, args.bytes)))


if __name__ == "__main__":
    main()
