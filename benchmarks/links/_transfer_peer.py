"""The two ends of the transfers that nat_tunnel.py measures. They use the tunnel as a server and a worker do.

python _transfer_peer.py serve RELAY_URL    prints its iroh address, and then the route for each line of input
python _transfer_peer.py connect ADDRESS    runs a transfer for each line `up|down BYTES`, and prints its time
"""

from __future__ import annotations

import asyncio
import os
import socket
import sys
import threading
import time
from typing import BinaryIO

from loscar_proto.rpc.address import parse_address
from loscar_proto.rpc.iroh_address import open_forwarder

PORT = 50051
BLOCK = os.urandom(1_000_000)


def transfer(stream: BinaryIO, size: int, *, is_sender: bool) -> None:
    """Send or receive `size` bytes, a multiple of the block size, and return when the receiver has all of them."""
    for _ in range(size // len(BLOCK)):
        if is_sender:
            stream.write(BLOCK)
        else:
            assert len(stream.read(len(BLOCK))) == len(BLOCK)
    if not is_sender:
        stream.write(b"\n")
    stream.flush()
    if is_sender:
        assert stream.readline() == b"\n"


def serve_transfers(listener: socket.socket) -> None:
    while True:
        with listener.accept()[0] as connection, connection.makefile("rwb") as stream:
            for line in stream:
                direction, size = line.split()
                transfer(stream, int(size), is_sender=direction == b"down")


async def serve(relay: str) -> None:
    from loscar_proto.rpc.iroh_tunnel import TunnelListener, bind_endpoint

    threading.Thread(target=serve_transfers, args=(socket.create_server(("", PORT)),), daemon=True).start()
    tunnels = TunnelListener(await bind_endpoint(relay, os.urandom(32)), relay, ("127.0.0.1", PORT))
    print(tunnels.address, flush=True)
    while await asyncio.to_thread(sys.stdin.readline):
        print(*tunnels.current_routes().values(), flush=True)


def connect(address: str) -> None:
    target = parse_address(open_forwarder(address) if address.startswith("iroh:") else address, "address")
    with socket.create_connection(target) as connection, connection.makefile("rwb") as stream:
        for line in sys.stdin:
            direction, size = line.split()
            started = time.perf_counter()
            stream.write(line.encode())
            stream.flush()
            transfer(stream, int(size), is_sender=direction == "up")
            print(time.perf_counter() - started, flush=True)


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        from loscar_proto.system import event_loops

        event_loops.run(serve(sys.argv[2]))
    else:
        connect(sys.argv[2])
