"""Tests workers and clients against a real service in this process, through a relay that cuts each connection."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import time
from collections.abc import AsyncIterator, Callable, Sequence
from types import SimpleNamespace
from typing import Any

import grpc
import numpy as np
import psutil
import pytest
from cutting_relay import cutting_relay
from paths import HARNESS
from processes import Processes
from raw_client import NO_BUFFERS, make_layout

from loscar._sync import retry_policy
from loscar._sync.connection import Connection, ConnectionOptions
from loscar_core.compression.dtypes import WireDtype
from loscar_core.errors import ConnectError
from loscar_core.protocol.config import Aggregation, RunConfig
from loscar_core.protocol.messages import LeaveReason, WorkerReport
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server import effects as fx
from loscar_core.server.config import ServerLimits
from loscar_core.server.state_machine import ServerStateMachine
from loscar_core.worker.effects import RoundOpened, RunEnded, WorkerEffect
from loscar_core.worker.state_machine import WorkerStateMachine
from loscar_proto._generated import parameter_server_pb2 as pb
from loscar_proto.convert.fields import layout_to_pb
from loscar_proto.rpc import admin_client, stream_cuts
from loscar_proto.rpc.admin_client import AdminClient
from loscar_proto.rpc.auth import ClientSecurity
from loscar_proto.rpc.call_status import CallStatus
from loscar_proto.rpc.channel import FETCH_MODEL_METHOD, SERVER_OPTIONS
from loscar_proto.rpc.flow_control import BandwidthLimit
from loscar_proto.rpc.stream_cuts import DOWNLOAD_ADVICE, MTU_ADVICE
from loscar_server.service import ParameterService

SIZE = 100_000
LIMIT = 100_000
"""A stream carries a quarter of the model, of a contribution and of an aggregate."""


@contextlib.asynccontextmanager
async def serve(
    rounds: int | None = None, on_effect: Callable[[fx.ServerEffect], None] = lambda _: None, **limits: Any
) -> AsyncIterator[tuple[ParameterService, int]]:
    """Yield a service with dense float32 rounds, and its port."""
    config = RunConfig(
        rounds=rounds,
        selection=SelectionKind.ALL,
        wire_dtype=WireDtype.FLOAT32,
        aggregation=Aggregation.MEAN,
        local_steps=1,
    )
    machine = ServerStateMachine(config, ServerLimits(**limits), b"r" * 16, time.monotonic())
    service = ParameterService(machine, None, on_effect)
    server = grpc.aio.server(options=SERVER_OPTIONS)
    server.add_generic_rpc_handlers([service.make_rpc_handler()])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    timer = asyncio.create_task(service.run_timer())
    try:
        yield service, port
    finally:
        timer.cancel()
        await server.stop(0)


async def run_worker(address: str, seed: int, step: float = 1.0, **options: float) -> WorkerStateMachine:
    """Run a worker that adds `step` to every coordinate in each round, and return its engine after the run."""
    vector = np.random.default_rng(seed).integers(1 << 20, size=SIZE).astype(np.float32)
    engine = WorkerStateMachine(f"w{seed}", bytes([seed + 1]) * 16, make_layout(SIZE), vector, NO_BUFFERS, slot=seed)
    connection = Connection(engine, ConnectionOptions(address, **options), WorkerReport)  # type: ignore[arg-type]

    def deliver(effects: Sequence[WorkerEffect]) -> None:
        for effect in effects:
            if isinstance(effect, RoundOpened):
                connection.send(engine.make_contribution(effect, engine.replica.vector + step, NO_BUFFERS, 1, 0) or ())
            elif isinstance(effect, RunEnded):
                connection.leave(LeaveReason.FINISHED)

    await connection.run(deliver)
    return engine


@pytest.mark.parametrize("direction", ["up", pytest.param("down", marks=pytest.mark.slow)])
def test_run_finishes_although_no_stream_carries_a_model_or_a_round(
    direction: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(retry_policy, "INITIAL_BACKOFF_S", 0.01)

    events: list[fx.ServerEffect] = []

    async def main() -> None:
        async with serve(rounds=1, on_effect=events.append, min_workers=2) as (service, port):
            async with cutting_relay(port, **{direction: LIMIT}) as address:  # type: ignore[arg-type]
                engines = await asyncio.gather(run_worker(address, 0), run_worker(address, 1))
            assert service.machine.replica is not None
            assert service.machine.ending.lost_progress == {}
            for engine in engines:
                np.testing.assert_array_equal(engine.replica.vector, service.machine.replica.vector)
                assert engine.contribution_log.records[2].subtracted_mask == 0b1111  # All buckets of the final round.

    asyncio.run(main())
    assert sum(isinstance(event, fx.MemberJoined) for event in events) == 2
    assert "lost before training began" in caplog.text
    assert caplog.text.count("connected again") <= 2 * retry_policy.MAX_LOGGED_RECONNECTS


@pytest.mark.slow
@pytest.mark.parametrize("direction", ["up", "down"])
def test_worker_gives_up_and_names_the_mtu_if_large_messages_never_arrive(direction: str) -> None:
    """For "down", another worker supplies the initial model, which this worker then has to download."""

    async def main() -> None:
        async with serve(min_workers=1, worker_timeout_s=0.5, heartbeat_s=0.1) as (service, port):
            if direction == "down":
                donor = asyncio.create_task(run_worker(f"127.0.0.1:{port}", 0))
                await wait_for_model(service)
                donor.cancel()
            async with cutting_relay(port, stalls=True, **{direction: 8000}) as address:
                with pytest.raises(ConnectError, match="no progress with") as raised:
                    await run_worker(address, 1, connect_timeout_s=3.0)
            assert MTU_ADVICE in raised.value.hint

    asyncio.run(main())


async def wait_for_model(service: ParameterService) -> None:
    while service.machine.replica is None:  # noqa: ASYNC110
        await asyncio.sleep(0.01)


def test_fetch_returns_one_round_although_rounds_pass_between_its_streams(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    # How much of a stream's last bytes arrives depends on timing, so any sizes count as similar here.
    for name, value in {"SIZE_TOLERANCE": 1e9, "MIN_SIZE_LIMIT_BYTES": 1, "MIN_AGE_LIMIT_S": 1e9}.items():
        monkeypatch.setattr(stream_cuts, name, value)
    continue_download = AdminClient._continue_download

    async def main() -> None:
        async with serve(min_workers=1) as (service, port), cutting_relay(port, down=LIMIT) as address:
            worker = asyncio.create_task(run_worker(f"127.0.0.1:{port}", 0))
            await wait_for_model(service)
            replica = service.machine.replica
            assert replica is not None
            initial = replica.vector - replica.position.round

            async def continue_after_a_round(client: AdminClient, download: Any) -> None:
                position = replica.position
                while replica.position == position:  # noqa: ASYNC110
                    await asyncio.sleep(0.001)
                await continue_download(client, download)

            monkeypatch.setattr(AdminClient, "_continue_download", continue_after_a_round)
            client = AdminClient(address, ClientSecurity())
            model = await client.fetch_model()
            await client.close()
            worker.cancel()
            await asyncio.gather(worker, return_exceptions=True)
            np.testing.assert_array_equal(model.vector, initial + model.position.round)

    asyncio.run(main())
    assert caplog.text.count(DOWNLOAD_ADVICE) == 1


def test_fetch_retries_a_stream_that_is_cut_before_its_first_chunk(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admin_client, "RESUME_INTERVAL_S", 0.0)

    async def main() -> None:
        async with serve(rounds=1, min_workers=1) as (service, port):
            await run_worker(f"127.0.0.1:{port}", 0)
            relay = cutting_relay(port, down=1000, max_cuts=2)
            async with relay as address, AdminClient(address, ClientSecurity()) as client:
                model = await client.fetch_model()
            assert service.machine.replica is not None
            np.testing.assert_array_equal(model.vector, service.machine.replica.vector)

    asyncio.run(main())


def test_fetch_starts_over_if_the_server_has_lost_its_copy_and_releases_the_copy() -> None:
    async def main() -> None:
        async with serve(rounds=1, min_workers=1) as (service, port):
            engine = await run_worker(f"127.0.0.1:{port}", 0)
            download = admin_client._ModelDownload()
            client = AdminClient(f"127.0.0.1:{port}", ClientSecurity())
            async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
                first = pb.ModelChunk.FromString(await channel.unary_stream(FETCH_MODEL_METHOD)(b"").read())
            first.values = bytes(len(first.values))  # The prefix of another model.
            download.add(first)
            await client._continue_download(download)
            assert download.model is not None
            np.testing.assert_array_equal(download.model.vector, engine.replica.vector)
            await client.fetch_model()
            await client.close()
            assert list(service._downloads._downloads) == [download.id]

    asyncio.run(main())


@contextlib.asynccontextmanager
async def channel_to(handler: Callable[..., Any]) -> AsyncIterator[grpc.aio.Channel]:
    """Yield a channel to a bare gRPC server whose streaming method /s/m calls `handler`."""
    server = grpc.aio.server()
    methods = {"m": grpc.stream_stream_rpc_method_handler(handler)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("s", methods)])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
            yield channel
    finally:
        await server.stop(0)


def test_status_survives_a_write_that_is_pending_when_the_stream_ends() -> None:
    async def reject(_: object, context: Any) -> None:
        await context.read()
        await context.abort(grpc.StatusCode.PERMISSION_DENIED, "the real reason")

    async def upload(call: Any) -> None:
        with contextlib.suppress(grpc.RpcError, asyncio.InvalidStateError):
            while True:
                await call.write(bytes(1 << 20))

    async def main() -> None:
        async with channel_to(reject) as channel:
            for _ in range(10):
                call = channel.stream_stream("/s/m")()
                status = CallStatus(call)
                await upload(call)
                with pytest.raises(grpc.aio.AioRpcError) as raised:
                    await call.read()
                assert (await status.restore(call, raised.value)).details() == "the real reason"

    asyncio.run(main())


def test_write_that_is_pending_when_the_reader_gives_up_leaves_the_error_to_the_reader() -> None:
    """In grpcio 1.85, cancelling a call makes its pending write raise CancelledError (`grpc/aio/_call.py`)."""

    async def ignore(*_: object) -> None:
        await asyncio.Event().wait()

    async def main() -> None:
        async with channel_to(ignore) as channel:
            call = channel.stream_stream("/s/m")()
            await call.wait_for_connection()

            async def write_all(*_: object) -> None:
                asyncio.get_running_loop().call_soon(call.cancel)
                await call.write(bytes(32 << 20))  # It exceeds the window of a server that does not read.

            connection: Any = SimpleNamespace(_outbox=SimpleNamespace(write_all=write_all), _send_snapshot_chunk=print)
            may_write = asyncio.Event()
            may_write.set()
            outcomes = await asyncio.gather(Connection._write(connection, call, may_write), return_exceptions=True)
        assert not any(outcomes)

    asyncio.run(main())


@pytest.mark.slow
def test_fetch_keeps_its_stream_while_growing_chunks_arrive(monkeypatch: pytest.MonkeyPatch) -> None:
    """On this line, the last chunks take longer than the timeout, but little longer than the ones before them."""
    monkeypatch.setattr(admin_client, "CHUNK_TIMEOUT_S", 1.5)
    num_calls = 0
    continue_download = AdminClient._continue_download

    async def count_calls(client: AdminClient, download: Any) -> None:
        nonlocal num_calls
        num_calls += 1
        await continue_download(client, download)

    monkeypatch.setattr(AdminClient, "_continue_download", count_calls)

    async def main() -> None:
        async with serve(rounds=1, min_workers=1) as (service, port):
            await run_worker(f"127.0.0.1:{port}", 0)
            service.admission.bandwidth = BandwidthLimit(20_000)
            client = AdminClient(f"127.0.0.1:{port}", ClientSecurity())
            await client.fetch_model()
            await client.close()

    asyncio.run(main())
    assert num_calls == 1


def test_chunks_of_a_download_stay_small_under_a_low_limit_of_the_server() -> None:
    async def main() -> None:
        async with serve(rounds=1, min_workers=1) as (service, port):
            await run_worker(f"127.0.0.1:{port}", 0)
            service.admission.bandwidth.bytes_per_s = 100_000  # The buckets stay unlimited, so that nothing waits.
            async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
                sizes = [len(chunk) async for chunk in channel.unary_stream(FETCH_MODEL_METHOD)(b"")]
            assert max(sizes) < 20_000

    asyncio.run(main())


@pytest.mark.skipif(not hasattr(socket, "TCP_USER_TIMEOUT"), reason="only Linux has this timeout")
def test_system_does_not_break_the_connection_of_a_worker_while_a_tunnel_is_full() -> None:
    async def main() -> None:
        async with serve(min_workers=1) as (service, port):
            worker = asyncio.create_task(run_worker(f"127.0.0.1:{port}", 0))
            await wait_for_model(service)
            fds = [each.fd for each in psutil.Process().net_connections() if each.raddr and each.raddr.port == port]
            with socket.socket(fileno=os.dup(fds[0])) as client:
                timeout_ms = client.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT)
            worker.cancel()
            await asyncio.gather(worker, return_exceptions=True)
            assert timeout_ms >= 60_000

    asyncio.run(main())


def test_fetch_from_a_stuck_server_fails_soon_after_the_last_chunk(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = SimpleNamespace(monotonic=lambda: 0.0)
    monkeypatch.setattr(admin_client, "time", clock)
    monkeypatch.setattr(admin_client, "RESUME_INTERVAL_S", 0.0)
    layout = layout_to_pb(make_layout(SIZE))

    async def fall_silent(_: AdminClient, download: Any) -> None:
        if download.model is None:
            download.add(pb.ModelChunk(layout=layout, total=SIZE, values=bytes(1 << 14)))
        end_s = clock.monotonic() + admin_client.CHUNK_TIMEOUT_S
        clock.monotonic = lambda: end_s
        raise ConnectError("no message from the server")

    monkeypatch.setattr(AdminClient, "_continue_download", fall_silent)
    with pytest.raises(ConnectError, match="made no progress") as raised:
        asyncio.run(AdminClient("127.0.0.1:1", ClientSecurity()).fetch_model())
    assert clock.monotonic() == 2 * admin_client.CHUNK_TIMEOUT_S
    assert MTU_ADVICE not in raised.value.hint


RECONNECTING_WORKER = """
import asyncio, threading
from raw_client import make_engine
from loscar._sync.connection import Connection, ConnectionOptions
from loscar_core.protocol.messages import LeaveReason, WorkerReport

started = []
start = threading.Thread.start
threading.Thread.start = lambda self: (started.append(self.name), start(self))

class Counting(Connection):
    attempts = 0

    async def _connect(self, target):
        self.attempts += 1
        if self.attempts == 3:
            print("pollers:", sum(not name.startswith("asyncio") for name in started))
            self.leave(LeaveReason.FINISHED)
        return await super()._connect(target)

asyncio.run(Counting(make_engine("w", 8), ConnectionOptions("127.0.0.1:1"), WorkerReport).run(lambda _: None))
"""


@pytest.mark.slow
def test_grpc_does_not_shut_down_between_two_attempts(processes: Processes) -> None:
    """Its shutdown joins the poller thread, which waits for any write that is stuck on an abandoned connection."""
    worker = processes.python("-c", RECONNECTING_WORKER, cwd=HARNESS)
    assert worker.wait() == 0, worker.err
    assert "pollers: 1" in worker.out
