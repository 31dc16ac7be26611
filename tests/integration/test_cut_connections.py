"""Tests workers and clients against a real service in this process, through a relay that cuts each connection."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import sys
import time
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import grpc
import numpy as np
import psutil
import pytest

from loscar.client import retry_policy
from loscar.client.connection import Connection, ConnectionOptions
from loscar.client.early_link import EarlyLink, prepare_link
from loscar.client.train_call import TrainCall
from loscar_core.compression.dtypes import WireDtype
from loscar_core.errors import ConnectError, ServerLostError
from loscar_core.protocol.config import Aggregation, RunConfig
from loscar_core.protocol.messages import HeartbeatReply, LeaveReason, WorkerReport
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server import effects as fx
from loscar_core.server.config import ServerLimits
from loscar_core.server.state_machine import ServerStateMachine
from loscar_core.split_work.micro_batches import MicroBatchReceipt, MicroBatchReport
from loscar_core.worker.effects import RoundOpened, RunEnded, WorkerEffect
from loscar_core.worker.state_machine import WorkerStateMachine
from loscar_proto.rpc import admin_client
from loscar_proto.rpc.admin_client import AdminClient
from loscar_proto.rpc.auth import ClientSecurity
from loscar_proto.rpc.call_status import CallStatus
from loscar_proto.rpc.channel import CLIENT_OPTIONS, FETCH_MODEL_METHOD, SERVER_OPTIONS
from loscar_server.service import ParameterService
from tests.harness.networks.cutting_relay import cutting_relay
from tests.harness.networks.raw_client import NO_BUFFERS, make_engine, make_layout
from tests.harness.paths import SCRIPTS
from tests.harness.processes.commands import Processes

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


def test_model_arrives_although_no_call_carries_it_and_the_worker_names_the_limit(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """A contribution begins again on each call, so the run cannot get further through this proxy."""

    async def main() -> None:
        async with serve(min_workers=1) as (service, port), cutting_relay(port, up=LIMIT) as address:
            with pytest.raises(ServerLostError, match="no progress with") as raised:
                await run_worker(address, 0, server_timeout_s=2.0)
            assert service.machine.replica is not None
            assert "limits the size" in raised.value.hint

    asyncio.run(main())
    assert caplog.text.count("connected again") <= retry_policy.MAX_LOGGED_RECONNECTS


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
            assert "MTU" in raised.value.hint

    asyncio.run(main())


async def wait_for_model(service: ParameterService) -> None:
    while service.machine.replica is None:  # noqa: ASYNC110
        await asyncio.sleep(0.01)


def test_fetch_starts_again_after_a_cut() -> None:
    async def main() -> None:
        async with serve(rounds=1, min_workers=1) as (service, port):
            await run_worker(f"127.0.0.1:{port}", 0)
            relay = cutting_relay(port, down=2 * LIMIT, max_cuts=2)
            async with relay as address, AdminClient(address, ClientSecurity()) as client:
                model = await client.fetch_model()
            assert service.machine.replica is not None
            np.testing.assert_array_equal(model.vector, service.machine.replica.vector)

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

            sender: Any = SimpleNamespace(outbox=SimpleNamespace(write_all=write_all), _send_snapshot_chunk=print)
            outcomes = await asyncio.gather(TrainCall._write(sender, call), return_exceptions=True)
        assert not any(outcomes)

    asyncio.run(main())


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


@pytest.mark.parametrize(("timeout", "num_bytes"), [("CHUNK_TIMEOUT_S", 2 * LIMIT), ("FIRST_CHUNK_TIMEOUT_S", 1000)])
def test_fetch_from_a_stuck_server_fails(timeout: str, num_bytes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admin_client, timeout, 0.1)

    async def main() -> None:
        async with serve(rounds=1, min_workers=1) as (_, port):
            await run_worker(f"127.0.0.1:{port}", 0)
            relay = cutting_relay(port, down=num_bytes, stalls=True)
            async with relay as address, AdminClient(address, ClientSecurity()) as client:
                with pytest.raises(ConnectError, match="no message from the server"):
                    await client.fetch_model()

    asyncio.run(main())


@pytest.mark.skipif(sys.platform != "linux", reason="other systems' resolvers may not know this form")
def test_name_that_only_the_systems_resolver_knows_reaches_the_server() -> None:
    async def main() -> None:
        async with (
            serve(rounds=1, min_workers=1) as (_, port),
            grpc.aio.insecure_channel(f"0x7f000001:{port}", CLIENT_OPTIONS) as channel,
        ):
            await asyncio.wait_for(channel.channel_ready(), 30)

    asyncio.run(main())


RECONNECTING_WORKER = """
import asyncio, threading
from tests.harness.networks.raw_client import make_engine
from loscar.client.connection import Connection, ConnectionOptions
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
    worker = processes.python("-c", RECONNECTING_WORKER, cwd=SCRIPTS)
    assert worker.wait() == 0, worker.err
    assert "pollers: 1" in worker.out


def test_loop_reports_at_once_after_a_cut() -> None:
    """No call lasts until a regular heartbeat, so only the report that follows a welcome can reach the server."""

    async def main() -> None:
        async with (
            serve(min_workers=2, heartbeat_s=60.0, worker_timeout_s=600.0) as (_, port),
            cutting_relay(port, max_age_s=1.0) as address,
        ):
            connection = Connection(make_engine("w0", 8), ConnectionOptions(address), WorkerReport)
            has_reported = asyncio.Event()

            def make_report() -> MicroBatchReport:
                if connection.reconnects:
                    has_reported.set()
                return MicroBatchReport(per_step=1)

            connection.micro_batches.make_micro_batch_report = make_report
            running = asyncio.create_task(connection.run(lambda _: None))
            await asyncio.wait_for(has_reported.wait(), 20)
            connection.leave(LeaveReason.LEFT)
            await running

    asyncio.run(main())


def test_supervisor_measures_the_link_for_its_scripts(tmp_path: Path) -> None:
    async def main() -> None:
        async with serve(min_workers=2) as (_, port):
            await prepare_link(f"127.0.0.1:{port}", ClientSecurity(), [tmp_path])

    assert EarlyLink.read(tmp_path) == EarlyLink()
    asyncio.run(main())
    assert EarlyLink.read(tmp_path).speed is not None


def test_loop_sends_no_further_report_while_its_last_one_is_unanswered() -> None:
    """This server splits no work, so it sends no receipts, like one that is too busy to read its reports."""

    async def main() -> None:
        async with serve(min_workers=2, heartbeat_s=60.0, worker_timeout_s=600.0) as (_, port):
            connection = Connection(make_engine("w0", 8), ConnectionOptions(f"127.0.0.1:{port}"), WorkerReport)
            mailbox, replies = connection.micro_batches, asyncio.Queue[HeartbeatReply]()
            mailbox.make_micro_batch_report = lambda: mailbox.cursor.make_report(per_step=1)

            def deliver(effects: Sequence[object]) -> None:
                for effect in effects:
                    if isinstance(effect, HeartbeatReply):
                        replies.put_nowait(effect)

            running = asyncio.create_task(connection.run(deliver))
            first = await replies.get()
            assert mailbox.cursor.claim_early_report()
            connection.schedule_report()
            await prepare_link(connection.address, ClientSecurity(), [])  # Several round trips pass.
            assert mailbox.cursor.is_early

            mailbox.on_receipt(MicroBatchReceipt(), first.timestamp_ns)
            connection.schedule_report()
            await asyncio.wait_for(replies.get(), 20)
            connection.leave(LeaveReason.LEFT)
            await running

    asyncio.run(main())
