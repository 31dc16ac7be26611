#!/bin/sh
# In grpcio (1.85.1), a `write()` that is pending when a `grpc.aio` stream ends replaces the status of the whole call by
# INTERNAL, "Internal error from Core". The reader, `call.code()` and `call.details()` then lose the server's status.
#
# Here the server aborts every call with PERMISSION_DENIED. A client that only reads always gets this status. A client
# that is also uploading mostly does not, even if the status arrived first, as the call's done callback shows.
#
# A client that retries on INTERNAL therefore retries a permanent rejection, and cannot show the reason for it.
#
# Output (the numbers of the second line vary):
#     not writing: INTERNAL in 0 of 40 calls; the done callback saw PERMISSION_DENIED in 40
#     writing: INTERNAL in 24 of 40 calls; the done callback saw PERMISSION_DENIED in 40
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir/env"
"$dir/env/bin/pip" install --quiet grpcio==1.85.1
"$dir/env/bin/python" - <<'PY'
import asyncio
import contextlib

import grpc

NUM_CALLS = 40


async def reject(_, context):
    await asyncio.sleep(0.05)
    await context.abort(grpc.StatusCode.PERMISSION_DENIED, "the real reason")


async def upload(call):
    with contextlib.suppress(grpc.RpcError, asyncio.InvalidStateError):
        while True:
            await call.write(bytes(1 << 20))


async def count(address, label, writes):
    read_codes, callback_texts = [], []
    for _ in range(NUM_CALLS):
        async with grpc.aio.insecure_channel(address) as channel:
            call = channel.stream_stream("/demo/Upload")()
            call.add_done_callback(lambda done: callback_texts.append(repr(done)))
            writer = asyncio.create_task(upload(call) if writes else asyncio.sleep(0))
            try:
                await call.read()
            except grpc.RpcError as error:
                read_codes.append(error.code())
            await writer
            await asyncio.sleep(0.01)
    replaced = read_codes.count(grpc.StatusCode.INTERNAL)
    seen = sum("the real reason" in text for text in callback_texts)
    print(f"{label}: INTERNAL in {replaced} of {NUM_CALLS} calls; the done callback saw PERMISSION_DENIED in {seen}")
    return replaced, seen


async def main():
    server = grpc.aio.server()
    methods = {"Upload": grpc.stream_stream_rpc_method_handler(reject)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("demo", methods)])
    address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    await server.start()
    idle = await count(address, "not writing", False)
    replaced, seen = await count(address, "writing", True)
    await server.stop(0)
    assert idle == (0, NUM_CALLS) and replaced + seen > NUM_CALLS, "this has changed"


asyncio.run(main())
PY
