"""Tests of the link emulator on real sockets: accuracy, ordering, limits and shutdown.

Tests of delays and rates use a virtual clock, so their results do not depend on the machine's load.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import random
import signal
import socket
import statistics
import struct
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import asynccontextmanager
from typing import Any, TypeVar

import pytest
import uvloop
from hypothesis import given, settings
from hypothesis import strategies as st

from loscar_cli.link_spec import LinkSpec, OneWayLinkSpec
from loscar_cli.netem.link_model import OneWayLinkModel
from loscar_cli.netem.proxy import LinkProxyGroup
from loscar_core.errors import PortInUseError
from tests.harness.networks.controlled_link import ControlledLink
from tests.harness.networks.virtual_time import run_in_virtual_time
from tests.harness.processes.commands import free_port

T = TypeVar("T")
Loop = Callable[[], asyncio.AbstractEventLoop]
Handler = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]

LOOPS: dict[str, Loop] = {"asyncio": asyncio.new_event_loop, "uvloop": uvloop.new_event_loop}


def run(main: Coroutine[Any, Any, T], loop: Loop = asyncio.new_event_loop) -> T:
    with asyncio.Runner(loop_factory=loop) as runner:
        return runner.run(asyncio.wait_for(main, 20))


@pytest.fixture(params=["uvloop", pytest.param("asyncio", marks=pytest.mark.slow)])
def loop(request: pytest.FixtureRequest) -> Loop:
    return LOOPS[request.param]


def loop_time() -> float:
    return asyncio.get_running_loop().time()


async def until(condition: Callable[[], object], timeout_s: float = 5.0) -> None:
    async with asyncio.timeout(timeout_s):
        while not condition():  # noqa: ASYNC110  # The emulator's state has no event to wait for.
            await asyncio.sleep(0.001)


async def close_writer(writer: asyncio.StreamWriter) -> None:
    writer.close()
    with contextlib.suppress(OSError):
        await writer.wait_closed()


@asynccontextmanager
async def serving(handler: Handler) -> AsyncIterator[int]:
    """Run a server on 127.0.0.1 and yield its port. On exit, cancel its handlers and wait for them."""
    tasks: set[asyncio.Task[None]] = set()

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        tasks.add(task)
        try:
            await handler(reader, writer)
        except (OSError, asyncio.CancelledError):
            pass  # The streams of Python 3.11 log a canceled handler as an error.
        finally:
            await close_writer(writer)
            tasks.discard(task)

    server = await asyncio.start_server(handle, "127.0.0.1", 0)
    try:
        yield server.sockets[0].getsockname()[1]
    finally:
        server.close()
        for task in list(tasks):
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await server.wait_closed()


async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    while data := await reader.read(1 << 16):
        writer.write(data)
        await writer.drain()
    writer.write_eof()


async def discard(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    while await reader.read(1 << 16):
        pass


@asynccontextmanager
async def link_to(handler: Handler, spec: str, seed: int = 0) -> AsyncIterator[ControlledLink]:
    """Run a server, and yield a proxy that emulates the link `spec` in front of it."""
    async with serving(handler) as port, ControlledLink("127.0.0.1", port, LinkSpec.parse(spec), seed=seed) as proxy:
        yield proxy


async def connect(port: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    return await asyncio.open_connection("127.0.0.1", port)


# --- the link model with a simulated clock --------------------------------------------------------


def test_bytes_are_serialized_then_delayed() -> None:
    model = OneWayLinkModel(OneWayLinkSpec(0.1, 0.0, 1000.0), (), random.Random(1))
    assert model.compute_arrival_time(5.0, 500) == pytest.approx(5.6)
    assert model.compute_arrival_time(5.0, 500) == pytest.approx(6.1)  # Queued behind the first transfer.
    # An empty packet keeps its place in the queue but uses no bandwidth.
    assert model.compute_arrival_time(5.0, 0) == pytest.approx(6.1)
    assert model.compute_arrival_time(9.0, 500) == pytest.approx(9.6)  # Idle time earns no credit.


def test_outage_pauses_serialization_and_holds_arrivals() -> None:
    model = OneWayLinkModel(OneWayLinkSpec(0.1, 0.0, 1000.0), [(10.0, 12.0), (11.0, 13.0)], random.Random(1))
    # These bytes are sent before the outage, but would arrive during it.
    assert model.compute_arrival_time(9.95, 10) == pytest.approx(13.0)
    # 30 ms are sent before the outage and the rest after it.
    assert model.compute_arrival_time(9.97, 100) == pytest.approx(13.17)
    assert model.compute_arrival_time(11.0, 0) == pytest.approx(13.17)
    assert model.compute_arrival_time(14.0, 100) == pytest.approx(14.2)


def test_the_same_seed_gives_the_same_jitter() -> None:
    spec = OneWayLinkSpec(0.1, 0.05)
    one, same, other = (OneWayLinkModel(spec, (), random.Random(seed)) for seed in (1, 1, 2))
    samples = [one.compute_arrival_time(0.0, 1) for _ in range(10)]
    assert samples == [same.compute_arrival_time(0.0, 1) for _ in range(10)]
    assert samples != [other.compute_arrival_time(0.0, 1) for _ in range(10)]


@given(
    st.lists(st.tuples(st.floats(0, 0.5), st.integers(0, 5000)), max_size=30),
    st.lists(st.tuples(st.floats(0, 5), st.floats(0.01, 2)), max_size=4),
)
@settings(max_examples=100, deadline=None)
def test_the_rate_is_never_exceeded(sends: list[tuple[float, int]], outages: list[tuple[float, float]]) -> None:
    windows = [(begin_s, begin_s + length_s) for begin_s, length_s in outages]
    model = OneWayLinkModel(OneWayLinkSpec(0.0, 0.0, 10_000.0), windows, random.Random(1))
    now_s = previous_s = 0.0
    for wait_s, n_bytes in sends:
        now_s += wait_s
        arrival_s = model.compute_arrival_time(now_s, n_bytes)
        assert arrival_s >= now_s + n_bytes / 10_000 - 1e-9
        assert arrival_s >= previous_s - 1e-9
        assert not any(begin_s <= arrival_s < end_s for begin_s, end_s in windows)
        previous_s = arrival_s


# --- accuracy -------------------------------------------------------------------------------------


async def delays_s(port: int, pings: int) -> tuple[float, float, float]:
    """Return the minimum upstream, downstream and round-trip delays to a `reply_with_time` server on `port`."""
    reader, writer = await connect(port)
    try:
        up_s: list[float] = []
        down_s: list[float] = []
        for number in range(pings + 3):
            sent_s = loop_time()
            writer.write(struct.pack("d", sent_s))
            (replied_s,) = struct.unpack("d", await reader.readexactly(8))
            if number >= 3:  # The first pings also include the handshake.
                up_s.append(replied_s - sent_s)
                down_s.append(loop_time() - replied_s)
        both_s = [up + down for up, down in zip(up_s, down_s, strict=True)]
        return min(up_s), min(down_s), min(both_s)
    finally:
        await close_writer(writer)


async def reply_with_time(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(asyncio.IncompleteReadError):
        while True:
            await reader.readexactly(8)
            writer.write(struct.pack("d", loop_time()))


@pytest.mark.parametrize(
    "text",
    ["rtt=40ms", "delay-up=5ms,delay-down=60ms", "rtt=30ms,rate=10mbit", "rtt=3ms"],
)
def test_measured_delays_match_spec(text: str) -> None:
    spec = LinkSpec.parse(text)

    async def main() -> None:
        async with serving(reply_with_time) as port, ControlledLink("127.0.0.1", port, spec) as proxy:
            emulated = await delays_s(proxy.address[1], 15)
        expected = (spec.up.delay_s, spec.down.delay_s, spec.rtt_s)
        assert emulated == pytest.approx(expected, abs=0.002)

    run_in_virtual_time(main())


async def send_zeros(writer: asyncio.StreamWriter, total_bytes: int) -> None:
    block = bytes(1 << 15)
    for _ in range(total_bytes // len(block)):
        writer.write(block)
        await writer.drain()
    writer.write_eof()


async def measure_rate(reader: asyncio.StreamReader) -> float:
    """Return the median bytes per second over sliding windows."""
    arrivals = []
    received = 0
    while data := await reader.read(1 << 16):
        received += len(data)
        arrivals.append((loop_time(), received))
    windows = zip(arrivals, arrivals[len(arrivals) // 8 :], strict=False)
    return statistics.median((last - first) / (last_s - first_s) for (first_s, first), (last_s, last) in windows)


@pytest.mark.extended
@pytest.mark.parametrize("text", ["rtt=20ms,up=8mbit,down=40mbit", "jitter=10ms,rtt=40ms,up=64mbit,down=3mbit"])
def test_rates_are_limited_in_both_directions_at_once(text: str) -> None:
    spec = LinkSpec.parse(text)
    up_rate, down_rate = spec.up.rate_bytes_per_s, spec.down.rate_bytes_per_s
    assert up_rate is not None
    assert down_rate is not None

    async def main() -> None:
        measured: asyncio.Future[float] = asyncio.get_running_loop().create_future()

        async def both(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            _, rate = await asyncio.gather(send_zeros(writer, int(2 * down_rate)), measure_rate(reader))
            measured.set_result(rate)

        async with serving(both) as port, ControlledLink("127.0.0.1", port, spec) as proxy:
            reader, writer = await connect(proxy.address[1])
            _, rate = await asyncio.gather(send_zeros(writer, int(2 * up_rate)), measure_rate(reader))
            assert rate == pytest.approx(down_rate, rel=0.05)
            assert await measured == pytest.approx(up_rate, rel=0.05)
            assert proxy.up.forwarded_bytes == int(2 * up_rate) >> 15 << 15
            assert proxy.down.forwarded_bytes == int(2 * down_rate) >> 15 << 15
            await close_writer(writer)

    run_in_virtual_time(main())


def test_concurrent_connections_share_the_rate_and_keep_their_bytes_apart() -> None:
    async def main() -> None:
        async with link_to(echo, "up=8mbit") as proxy:

            async def talk(number: int) -> None:
                reader, writer = await connect(proxy.address[1])
                message = struct.pack("I", number) * 8000
                writer.write(message)
                assert await reader.readexactly(len(message)) == message
                await close_writer(writer)

            started_s = loop_time()
            await asyncio.gather(*(talk(number) for number in range(60)))
            assert proxy.up.forwarded_bytes / (loop_time() - started_s) == pytest.approx(1_000_000, rel=0.1)
            assert proxy.connections_total == 60
            assert proxy.up.forwarded_bytes == proxy.down.forwarded_bytes == 60 * 32_000

    run_in_virtual_time(main())


def test_proxy_survives_accept_error(monkeypatch: pytest.MonkeyPatch) -> None:
    accept, failed_accepts = asyncio.SelectorEventLoop.sock_accept, []

    async def full_at_first(self: asyncio.SelectorEventLoop, listener: socket.socket) -> tuple[socket.socket, Any]:
        if not failed_accepts:
            failed_accepts.append(listener)
            raise OSError(errno.EMFILE, "Too many open files")
        return await accept(self, listener)

    async def main() -> None:
        async with link_to(echo, "none") as proxy:
            reader, writer = await connect(proxy.address[1])
            writer.write(b"x")
            assert await reader.readexactly(1) == b"x"
            await close_writer(writer)

    monkeypatch.setattr(asyncio.SelectorEventLoop, "sock_accept", full_at_first)
    run(main())
    assert failed_accepts


def test_handshake_costs_one_round_trip() -> None:
    async def greet(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"hello")
        writer.write(await reader.readexactly(1))

    async def main() -> None:
        took_s = []
        async with link_to(greet, "rtt=60ms") as proxy:
            for _ in range(5):
                started_s = loop_time()
                reader, writer = await connect(proxy.address[1])
                writer.write(b"x")
                await reader.readexactly(5)
                first_s = loop_time() - started_s
                await reader.readexactly(1)
                took_s.append((first_s, loop_time() - started_s))
                await close_writer(writer)
        # Opening takes one round trip. The client's packet and the reply then take half a round trip each.
        for times in zip(*took_s, strict=True):
            assert min(times) == pytest.approx(0.120, abs=0.012)

    run_in_virtual_time(main())


# --- order and integrity --------------------------------------------------------------------------


@given(
    st.lists(st.integers(1, 60_000), min_size=1, max_size=15),
    st.sampled_from(["none", "rtt=4ms,jitter=4ms", "rtt=2ms,jitter=1ms,dist=pareto,rate=200mbit"]),
    st.sampled_from(sorted(LOOPS)),
    st.integers(0, 1000),
)
@settings(max_examples=15, deadline=None)
def test_streams_arrive_intact_and_in_order(sizes: list[int], text: str, name: str, seed: int) -> None:
    rng = random.Random(seed)
    blocks = [rng.randbytes(size) for size in sizes]

    async def main() -> None:
        async with link_to(echo, text, seed) as proxy:
            reader, writer = await connect(proxy.address[1])

            async def send() -> None:
                for block in blocks:
                    writer.write(block)
                    await writer.drain()
                    if rng.random() < 0.3:
                        await asyncio.sleep(0.001)
                writer.write_eof()

            _, received = await asyncio.gather(send(), reader.read())
            assert received == b"".join(blocks)
            assert proxy.up.forwarded_bytes == proxy.down.forwarded_bytes == sum(sizes)
            await close_writer(writer)

    run(main(), LOOPS[name])


# --- outages, resets and refused connections ------------------------------------------------------


def test_outage_holds_data_until_it_ends() -> None:
    async def main() -> None:
        async with link_to(reply_with_time, "rtt=10ms,outage=200ms@100ms") as proxy:
            reader, writer = await connect(proxy.address[1])
            writer.write(bytes(8))
            await reader.readexactly(8)
            start_s = loop_time()
            proxy.restart_clock()
            await asyncio.sleep(0.12)
            forwarded = proxy.up.forwarded_bytes
            writer.write(bytes(8))
            await asyncio.sleep(0.1)
            assert proxy.up.forwarded_bytes == forwarded
            (arrived_s,) = struct.unpack("d", await reader.readexactly(8))
            assert arrived_s - start_s == pytest.approx(0.305, abs=0.015)
            await close_writer(writer)

    run_in_virtual_time(main())


@pytest.mark.parametrize("direction", ["up", "down"])
def test_cut_affects_only_one_direction(direction: str) -> None:
    async def main() -> None:
        async with link_to(echo, "none") as link:
            reader, writer = await asyncio.open_connection(*link.address)
            writer.write(b"a")
            assert await reader.readexactly(1) == b"a"
            passed = (link.up.forwarded_bytes, link.down.forwarded_bytes)
            cut_at = loop_time()
            link.start_outage(0.2, up=direction == "up", down=direction == "down")
            writer.write(b"b")
            if direction == "down":
                await until(lambda: link.up.forwarded_bytes == passed[0] + 1)
                assert loop_time() - cut_at < 0.002
            assert await reader.readexactly(1) == b"b"
            assert loop_time() - cut_at == pytest.approx(0.2, abs=0.002)
            await close_writer(writer)

    run_in_virtual_time(main())


def test_reset_closes_all_connections_and_allows_new_ones(loop: Loop) -> None:
    ends: list[str] = []

    async def record_close(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while data := await reader.read(100):
                writer.write(data)
            ends.append("end")
        except ConnectionResetError:
            ends.append("reset")

    async def main() -> None:
        async with link_to(record_close, "rtt=4ms,reset@100ms") as proxy:
            pairs = [await connect(proxy.address[1]) for _ in range(3)]
            for reader, writer in pairs:
                writer.write(b"x")
                assert await reader.readexactly(1) == b"x"
            proxy.restart_clock()
            for reader, writer in pairs:
                with pytest.raises(ConnectionResetError):
                    await reader.read()
                await close_writer(writer)
            reader, writer = await connect(proxy.address[1])
            writer.write(b"y")
            assert await reader.readexactly(1) == b"y"
            assert ends == ["reset"] * 3
            writer.write_eof()
            assert await reader.read() == b""
            await close_writer(writer)

    run(main(), loop)


def test_connections_reset_during_setup_are_removed(loop: Loop) -> None:
    async def main() -> None:
        rng = random.Random(1)
        async with link_to(discard, "none") as proxy:
            for _ in range(200):
                with socket.socket() as client:
                    client.setblocking(False)
                    with contextlib.suppress(BlockingIOError):
                        client.connect(proxy.address)
                    for _ in range(rng.randrange(12)):
                        await asyncio.sleep(0)
                    proxy.reset_connections()
                for _ in range(rng.randrange(4)):
                    await asyncio.sleep(0)
            await until(lambda: proxy.connections == 0)

    run(main(), loop)


@pytest.mark.parametrize("by_client", [True, False])
def test_peer_reset_reaches_other_end_after_delay(by_client: bool) -> None:
    seen_s: list[float] = []

    def abort(writer: asyncio.StreamWriter) -> None:
        sock = writer.get_extra_info("socket")
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        writer.transport.abort()

    async def handler(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(await reader.readexactly(1))
        await reader.readexactly(1)
        if by_client:
            with pytest.raises(ConnectionResetError):
                await reader.read()
            seen_s.append(loop_time())
        else:
            seen_s.append(loop_time())
            abort(writer)

    async def main() -> None:
        async with link_to(handler, "rtt=60ms") as proxy:
            reader, writer = await connect(proxy.address[1])
            writer.write(b"x")
            await reader.readexactly(1)
            writer.write(b"y")
            if by_client:
                await asyncio.sleep(0.01)
                at_s = loop_time()
                abort(writer)
                await until(lambda: seen_s)
                delay_s = seen_s[0] - at_s
            else:
                with pytest.raises(ConnectionResetError):
                    await reader.read()
                delay_s = loop_time() - seen_s[0]
            assert delay_s == pytest.approx(0.030, abs=0.012)
            await close_writer(writer)

    run_in_virtual_time(main())


def test_refused_connection_reaches_client_after_round_trip() -> None:
    async def main() -> None:
        async with ControlledLink("127.0.0.1", free_port(), LinkSpec.parse("rtt=40ms")) as proxy:
            started_s = loop_time()
            reader, writer = await connect(proxy.address[1])
            with pytest.raises(ConnectionResetError):
                await reader.read()
            assert loop_time() - started_s == pytest.approx(0.040, abs=0.012)
            assert proxy.connections == 0
            await close_writer(writer)

    run_in_virtual_time(main())


def test_connection_closed_during_handshake_is_removed(loop: Loop) -> None:
    async def main() -> None:
        async with link_to(discard, "rtt=100ms") as proxy:
            _, writer = await connect(proxy.address[1])
            writer.write(b"x")
            await close_writer(writer)
            await until(lambda: proxy.connections_total and not proxy.connections)

    run(main(), loop)


# --- backpressure ---------------------------------------------------------------------------------


@pytest.mark.parametrize("text", ["none", "rtt=20ms,rate=400mbit", "rtt=10ms,jitter=5ms,rate=1mbit"])
def test_buffered_bytes_are_bounded_when_receiver_does_not_read(text: str, loop: Loop) -> None:
    async def main() -> None:
        release = asyncio.Event()
        received = 0

        async def read_after_release(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            nonlocal received
            await release.wait()
            while data := await reader.read(1 << 16):
                received += len(data)

        async with link_to(read_after_release, text) as proxy:
            _, writer = await connect(proxy.address[1])
            sent = 0

            async def flood() -> None:
                nonlocal sent
                block = bytes(1 << 16)
                while True:
                    writer.write(block)
                    sent += len(block)
                    await writer.drain()

            task = asyncio.create_task(flood())
            if "rate=1mbit" in text:
                await asyncio.sleep(0.3)  # The link is the limit long before the kernel's buffers are full.
            else:
                stuck_at = -1
                async with asyncio.timeout(5):
                    while sent != stuck_at:
                        stuck_at = sent
                        await asyncio.sleep(0.1)
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
            assert proxy.up.peak_held_bytes <= proxy.up.limit_bytes
            assert proxy.up.peak_held_bytes >= proxy.up.limit_bytes // 2
            if text == "none":
                release.set()
                writer.write_eof()
                await until(lambda: received >= sent)
            assert proxy.up.peak_held_bytes <= proxy.up.limit_bytes
            writer.transport.abort()

    run(main(), loop)


# --- shutdown -------------------------------------------------------------------------------------


def open_sockets() -> set[str]:
    sockets = set()
    for name in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):
            target = os.readlink(f"/proc/self/fd/{name}")
            if target.startswith("socket:"):
                sockets.add(target)
    return sockets


@pytest.mark.skipif(not os.path.isdir("/proc/self/fd"), reason="counts sockets under /proc")
@pytest.mark.parametrize("after_s", [0.0, 0.005, 0.1])
def test_close_leaves_no_tasks_and_no_sockets(after_s: float, loop: Loop) -> None:
    async def main() -> None:
        before = open_sockets()
        clients: list[socket.socket] = []
        # The server never accepts, replies or closes, so no connection ends by itself.
        with socket.create_server(("127.0.0.1", 0), backlog=64) as listener:
            proxy = ControlledLink(
                "127.0.0.1", listener.getsockname()[1], LinkSpec.parse("rtt=20ms,reset@60s,outage=1s@50s")
            )
            port = await proxy.start()
            for _ in range(8):
                client = socket.create_connection(("127.0.0.1", port))
                client.sendall(b"x" * 1000)
                clients.append(client)
            await asyncio.sleep(after_s)
            await proxy.close()
            await proxy.close()
            assert proxy.connections == 0
            for client in clients:
                client.close()
        assert asyncio.all_tasks() == {asyncio.current_task()}
        with pytest.raises(ConnectionRefusedError):
            await connect(port)
        await asyncio.sleep(0.01)
        assert open_sockets() == before

    with asyncio.Runner(loop_factory=loop) as runner:
        runner.run(main())


def test_port_in_use_raises_specific_error() -> None:
    async def main() -> None:
        async with ControlledLink("127.0.0.1", 1, LinkSpec()) as first:
            second = ControlledLink("127.0.0.1", 1, LinkSpec())
            with pytest.raises(PortInUseError, match="already in use"):
                await second.start(port=first.address[1])
            await second.close()
        with pytest.raises(PortInUseError, match="cannot listen"):
            await ControlledLink("127.0.0.1", 1, LinkSpec()).start("192.0.2.1")

    run(main())


def test_link_farm_gives_each_worker_its_own_link() -> None:
    specs = [LinkSpec.parse(f"rtt={ms}ms") for ms in (10, 40, 80)]

    async def main() -> None:
        async with serving(reply_with_time) as port, contextlib.AsyncExitStack() as stack:
            farm = LinkProxyGroup("127.0.0.1", port, specs)
            stack.push_async_callback(farm.close)
            await farm.start()
            trips = await asyncio.gather(*(delays_s(link.address[1], 12) for link in farm.links))
            for trip, spec in zip(trips, specs, strict=True):
                assert trip[2] == pytest.approx(spec.rtt_s, abs=0.006)
            assert (
                [link.up.forwarded_bytes for link in farm.links]
                == [link.down.forwarded_bytes for link in farm.links]
                == [120, 120, 120]
            )
            with pytest.raises(RuntimeError):
                await farm.links[0].start()

    run_in_virtual_time(main())


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_link_command_exits_on_signal(number: signal.Signals) -> None:
    with socket.create_server(("127.0.0.1", 0)) as target:
        to = f"127.0.0.1:{target.getsockname()[1]}"
        command = [sys.executable, "-m", "loscar_cli", "link", "rtt=2ms", "--to", to]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
            assert process.stdout is not None
            try:
                line = process.stdout.readline()
                assert line.endswith(f", to {to}: rtt=2ms\n")
                port = int(line.removeprefix("link listening on 127.0.0.1:").partition(",")[0])
                with socket.create_connection(("127.0.0.1", port)) as client, target.accept()[0] as server:
                    client.sendall(b"abc")
                    assert server.recv(3, socket.MSG_WAITALL) == b"abc"
                    process.send_signal(number)
                    assert process.stdout.readline() == "link closed: 3 bytes up, 0 bytes down, 1 connections\n"
                assert process.wait(10) == 0
            finally:
                process.kill()


def test_lost_packets_delay_their_chunk_by_whole_retransmissions() -> None:
    link = LinkSpec.parse("200ms,loss=2%")
    assert LinkSpec.parse(str(link)) == link
    model = OneWayLinkModel(link.up, (), random.Random(1), link.rtt_s)
    delays_ms = [round(1e3 * model.compute_arrival_time(0.0, 10 * 1448)) for _ in range(20_000)]
    assert delays_ms.count(100) / len(delays_ms) == pytest.approx(0.98**10, abs=0.01)
    assert {100, 350, 600} <= set(delays_ms) <= {100, 350, 600, 850, 1100}
