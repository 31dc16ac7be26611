"""The two ends of the transfers that nat_tunnel.py measures. They use the tunnel as a server and a worker do.

python _transfer_peer.py serve RELAY_URL        prints its iroh address
python _transfer_peer.py connect ADDRESS ROUTE  runs a transfer for each line `up|down BYTES`, and prints its time
"""

from __future__ import annotations

import asyncio
import os
import socket
import sys
import threading
import time
from typing import BinaryIO

from loscar_proto.nat.address import IrohAddress
from loscar_proto.nat.client import describe_tunnel, open_forwarder
from loscar_proto.rpc.address import parse_address

PORT = 50051
BLOCK = os.urandom(1_000_000)
ROUTE_TIMEOUT_S = 60.0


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
    from loscar_proto.nat.listener import TunnelListener

    threading.Thread(target=serve_transfers, args=(socket.create_server(("", PORT)),), daemon=True).start()
    tunnels = await TunnelListener.start(os.urandom(32), relay, ("127.0.0.1", PORT))
    print(tunnels.address, flush=True)
    await asyncio.Event().wait()


def connect(address: str, route: str) -> None:
    iroh = IrohAddress.parse(address) if address.startswith("iroh:") else None
    target = parse_address(address if iroh is None else open_forwarder(iroh), "address")
    with socket.create_connection(target) as connection, connection.makefile("rwb") as stream:
        deadline = time.monotonic() + ROUTE_TIMEOUT_S
        for line in sys.stdin:
            while iroh is not None and describe_tunnel(iroh) != route:
                assert time.monotonic() < deadline, f"the tunnel is not {route}"
                time.sleep(0.1)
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
        connect(*sys.argv[2:])
