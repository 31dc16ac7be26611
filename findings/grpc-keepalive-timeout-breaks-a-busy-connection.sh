#!/bin/sh
# In grpcio (1.85.1) on Linux, `grpc.keepalive_timeout_ms` is more than the time to wait for the reply to a ping. gRPC
# also sets it as the socket's TCP_USER_TIMEOUT, so the kernel breaks the connection if the next hop reads nothing for so
# long. An SSH tunnel does that when its buffers are full.
#
# Here no keepalive ping is due for an hour, and a message from the server arrives ten times a second. A relay pauses the
# other direction for eight seconds. The call survives that only with a longer keepalive timeout.
#
# Output:
#     keepalive timeout 60 s: OK
#     keepalive timeout 2 s: UNAVAILABLE, Stream removed (recvmsg:Connection timed out (110))
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir/env"
"$dir/env/bin/pip" install --quiet grpcio==1.85.1
"$dir/env/bin/python" - <<'PY'
import asyncio
import contextlib
import socket

import grpc

PAUSE_S = 8
LARGE_WINDOW = ("grpc.http2.lookahead_bytes", 16 << 20)


async def tick(_, context):
    for _ in range(10 * (PAUSE_S + 2)):
        await context.write(b"tick")
        await asyncio.sleep(0.1)


async def forward(reader, writer, pause_at):
    total = 0
    with contextlib.suppress(OSError), contextlib.closing(writer):
        while data := await reader.read(1 << 16):
            writer.write(data)
            if total < pause_at <= total + len(data):
                await asyncio.sleep(PAUSE_S)
            total += len(data)


async def call_through_relay(port, timeout_s):
    async def relay(client_reader, client_writer):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.gather(forward(client_reader, writer, 10_000), forward(reader, client_writer, 0))

    listener = socket.socket()
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 16)
    listener.bind(("127.0.0.1", 0))
    server = await asyncio.start_server(relay, sock=listener)
    options = [("grpc.keepalive_time_ms", 3_600_000), ("grpc.keepalive_timeout_ms", 1000 * timeout_s)]
    async with grpc.aio.insecure_channel(f"127.0.0.1:{listener.getsockname()[1]}", options) as channel:
        call = channel.stream_stream("/demo/Tick")()
        await call.read()
        await call.write(bytes(1 << 20))
        with contextlib.suppress(grpc.RpcError):
            while await call.read() is not grpc.aio.EOF:
                pass
        code, details = await call.code(), await call.details()
    server.close()
    print(f"keepalive timeout {timeout_s} s: {code.name}" + (f", {details}" if details else ""))
    return code


async def main():
    server = grpc.aio.server(options=[LARGE_WINDOW])
    methods = {"Tick": grpc.stream_stream_rpc_method_handler(tick)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("demo", methods)])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    codes = [await call_through_relay(port, timeout_s) for timeout_s in (60, 2)]
    await server.stop(0)
    assert codes == [grpc.StatusCode.OK, grpc.StatusCode.UNAVAILABLE], "this has changed"


asyncio.run(main())
PY
