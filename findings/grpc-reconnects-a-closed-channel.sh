#!/bin/sh
# In gRPC for Python (grpcio 1.85.1), a `grpc.aio` channel continues to connect after `await channel.close()`, for as
# long as the program holds a reference to one of its finished calls.
#
# Such a reference is easy to keep by accident: a stored exception holds it through its traceback. A client that opens a
# new channel for each attempt then reaches a restarted server with an additional connection, which makes no call.
#
# Output:
#     call released: no connection
#     call referenced: the closed channel connected
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir/env"
"$dir/env/bin/pip" install --quiet grpcio==1.85.1
"$dir/env/bin/python" - <<'PY'
import asyncio
import socket

import grpc


async def connects_after_close(keep_call):
    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))  # The port refuses connections until `listen` is called.
        address = f"127.0.0.1:{server.getsockname()[1]}"
        channel = grpc.aio.insecure_channel(address, [("grpc.enable_http_proxy", 0)])
        call = channel.stream_stream("/example.Service/Method")()
        assert await call.code() is grpc.StatusCode.UNAVAILABLE
        await channel.close()
        if not keep_call:
            del call
        server.listen()
        server.setblocking(False)
        try:
            connection, _ = await asyncio.wait_for(asyncio.get_running_loop().sock_accept(server), 5)
        except asyncio.TimeoutError:
            return False
        connection.close()
        return True


async def main():
    results = [await connects_after_close(keep_call) for keep_call in (False, True)]
    for label, connected in zip(("call released", "call referenced"), results):
        print(f"{label}: {'the closed channel connected' if connected else 'no connection'}")
    assert results == [False, True], "this has changed"


asyncio.run(main())
PY
