"""A link emulator: a TCP proxy that delays bytes as a slow link would. It needs no privileges.

All connections of a proxy share one queue per direction, as they would share a real link. Bytes leave the queue at the
link's rate, in the order in which the proxy read them, and then travel for the one-way delay plus jitter. The order of
bytes within a connection never changes.

- Rate and jitter are applied to chunks that take 10 ms to transmit, with sizes between one packet and 16 KiB.
- The proxy buffers no more than the link can hold (delay times rate, plus 50 ms of queue) per connection and direction,
  so the sender experiences realistic backpressure.
- The TCP handshake is emulated. The proxy connects to the target after one one-way delay, starts reading from the
  client after one round trip, and from the target after one and a half. A failed connection is reported to the client
  after one round trip. The client's `connect()` still returns immediately, because the kernel completes it.
- An outage pauses transmission. Bytes that would arrive during an outage arrive at its end.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import random
import socket
import struct
import time
from collections.abc import Sequence
from functools import partial
from itertools import groupby

from loscar_cli.link_spec import LinkSpec, OneWayLinkSpec
from loscar_cli.netem.link_model import PACKET_BYTES, OneWayLinkModel, OrderedChannel
from loscar_proto.rpc.address import format_address, make_listen_error

_READ_BYTES = 128 << 10
_MAX_CHUNK_BYTES = 16 << 10
_TIMER_RESOLUTION_S = 0.001
"""Resolution of the event loop's timers. They fire late, so bytes are delivered up to half of this time early."""

_LINGER_RESET = struct.pack("ii", 1, 0)
"""SO_LINGER value that makes `close()` reset the connection."""


async def _sleep_until(at_s: float) -> None:
    while (wait_s := at_s - _TIMER_RESOLUTION_S / 2 - time.monotonic()) > 1e-4:  # noqa: ASYNC110 - waits for a deadline
        await asyncio.sleep(max(_TIMER_RESOLUTION_S, wait_s))  # Some loops round shorter waits to zero and would spin.


class OneWayLink:
    """The timing model, buffer limits and counters of one direction of a proxy, shared by all its connections."""

    def __init__(self, spec: OneWayLinkSpec, rng: random.Random, rtt_s: float) -> None:
        self.model = OneWayLinkModel(spec, (), rng, rtt_s)
        rate = spec.rate_bytes_per_s
        if rate is None:  # With unlimited bandwidth, the limits only bound the memory use.
            self.chunk_bytes = _MAX_CHUNK_BYTES if spec.jitter_s or spec.loss else _READ_BYTES
            in_flight = 32 << 20 if spec.max_delay_s else 0
            queue = 1 << 20
        else:
            self.chunk_bytes = int(min(_MAX_CHUNK_BYTES, max(PACKET_BYTES, 0.010 * rate)))
            in_flight = math.ceil(rate * spec.max_delay_s)
            queue = max(64 << 10, math.ceil(0.050 * rate))
        self.limit_bytes = in_flight + queue
        # With larger buffers, the kernel would queue megabytes in front of a slow link, and delay all later bytes.
        self.socket_bytes = None if rate is None else min(4 << 20, max(128 << 10, queue))
        self.forwarded_bytes = 0
        self.peak_held_bytes = 0


class _Stream:
    """One direction of one connection, which forwards bytes from `source` to `sink` from the time `opens_s` on."""

    def __init__(self, direction: OneWayLink, source: socket.socket, sink: socket.socket, opens_s: float) -> None:
        self._direction = direction
        self._source = source
        self._sink = sink
        self.channel = OrderedChannel(direction.model, last_arrival_s=opens_s)
        self._opens_s = opens_s
        self._in_flight: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue()
        self._buffered_bytes = 0
        self._has_capacity = asyncio.Event()
        if direction.socket_bytes is not None:
            source.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, direction.socket_bytes)

    async def read_source(self) -> None:
        """Read from the source, as far as the link has capacity, until end of stream. Raises OSError on a reset."""
        loop = asyncio.get_running_loop()
        direction = self._direction
        await _sleep_until(self._opens_s)
        while True:
            while (capacity := direction.limit_bytes - self._buffered_bytes) < PACKET_BYTES:
                self._has_capacity.clear()
                await self._has_capacity.wait()
            data = await loop.sock_recv(self._source, min(capacity, _READ_BYTES))
            self._buffered_bytes += len(data)
            direction.peak_held_bytes = max(direction.peak_held_bytes, self._buffered_bytes)
            size = direction.chunk_bytes
            # The end of the stream becomes an empty chunk, which is delayed like a packet.
            chunks = [data[offset : offset + size] for offset in range(0, len(data) or 1, size)]
            # Chunks behind a delayed chunk arrive at the same time, so they are written together.
            for at_s, group in groupby(chunks, lambda chunk: self.channel.send(time.monotonic(), len(chunk))):
                self._in_flight.put_nowait((at_s, b"".join(group)))
            if not data:
                return

    async def write_sink(self) -> None:
        """Write each chunk to the sink at its arrival time. Raises OSError if the sink has closed."""
        loop = asyncio.get_running_loop()
        while True:
            at_s, chunk = await self._in_flight.get()
            await _sleep_until(at_s)
            if not chunk:
                self._sink.shutdown(socket.SHUT_WR)
                return
            await loop.sock_sendall(self._sink, chunk)
            self._direction.forwarded_bytes += len(chunk)
            self._buffered_bytes -= len(chunk)
            self._has_capacity.set()


class LinkProxy:
    """Emulates one link in front of `target_host:target_port`.

    The proxy runs in the event loop that calls `start()`, and the spec's outages and resets count from that call.
    `seed` seeds the jitter and the losses of both directions.
    """

    def __init__(self, target_host: str, target_port: int, spec: LinkSpec, *, seed: int = 0) -> None:
        self.spec = spec
        self.up = OneWayLink(spec.up, random.Random(f"link/{seed}/up"), spec.rtt_s)
        self.down = OneWayLink(spec.down, random.Random(f"link/{seed}/down"), spec.rtt_s)
        self.connections_total = 0
        """Number of connections accepted since the start."""
        self._target = target_host, target_port
        self._listener: socket.socket | None = None
        self._accept_task: asyncio.Task[None] | None = None
        self._connection_tasks: set[asyncio.Task[None]] = set()
        self._resets: list[asyncio.TimerHandle] = []

    async def start(self, listen_host: str = "127.0.0.1", port: int = 0) -> int:
        """Start listening and return the port. Port 0 selects a free port.

        Raises:
            PortInUseError: If the address cannot be bound.
        """
        if self._listener is not None:
            raise RuntimeError("a link can be started only once")
        try:
            family = socket.getaddrinfo(listen_host, port, type=socket.SOCK_STREAM)[0][0]
            self._listener = socket.create_server((listen_host, port), family=family)
        except OSError as error:
            raise make_listen_error("link", listen_host, port, error) from None
        self.address: tuple[str, int] = self._listener.getsockname()[:2]
        """The host and port that clients connect to."""
        self._listener.setblocking(False)
        self._accept_task = asyncio.create_task(self._accept(self._listener))
        self._schedule_faults()
        return int(self.address[1])

    def _schedule_faults(self) -> None:
        now_s = time.monotonic()
        windows = [(now_s + begin_s, now_s + begin_s + length_s) for begin_s, length_s in self.spec.outages]
        self.up.model.set_outages(windows)
        self.down.model.set_outages(windows)
        loop = asyncio.get_running_loop()
        self._resets = [loop.call_later(at_s, self.reset_connections) for at_s in self.spec.resets]

    def reset_connections(self) -> None:
        """Reset all open connections, at both ends. New connections are accepted."""
        for connection in self._connection_tasks:
            connection.cancel()

    async def close(self) -> None:
        """Stop listening, reset open connections, and return when every socket is closed. Idempotent."""
        if self._listener is None or self._accept_task is None:
            return
        for timer in self._resets:
            timer.cancel()
        self._accept_task.cancel()
        self.reset_connections()
        await asyncio.gather(self._accept_task, *self._connection_tasks, return_exceptions=True)
        self._listener.close()

    # --- connections ----------------------------------------------------------------------------------------

    async def _accept(self, listener: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        while True:
            try:
                client, _ = await loop.sock_accept(listener)
            except OSError:  # Probably too many open files. Retry, because some may be closed soon.
                await asyncio.sleep(0.1)
                continue
            sockets = [client]
            connection = loop.create_task(self._serve_connection(sockets))
            self.connections_total += 1
            self._connection_tasks.add(connection)
            # Clean up in a callback, because the task may be canceled before it starts.
            connection.add_done_callback(partial(self._on_connection_done, sockets))

    def _on_connection_done(self, sockets: list[socket.socket], connection: asyncio.Task[None]) -> None:
        self._connection_tasks.discard(connection)
        closed_cleanly = not connection.cancelled() and connection.exception() is None
        for sock in sockets:
            with contextlib.suppress(OSError):
                if not closed_cleanly:
                    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _LINGER_RESET)
            sock.close()

    async def _serve_connection(self, sockets: list[socket.socket]) -> None:
        """Emulate the handshake, then forward until both ends close. Raises OSError if either end fails."""
        (client,) = sockets
        syn_s = self.up.model.compute_arrival_time(time.monotonic(), 0)
        syn_ack_s = self.down.model.compute_arrival_time(syn_s, 0)
        ack_s = self.up.model.compute_arrival_time(syn_ack_s, 0)
        await _sleep_until(syn_s)
        try:
            target = await self._connect_to_target(sockets)
        except OSError:
            await _sleep_until(syn_ack_s)
            raise
        for sock in sockets:  # Nagle's algorithm would add delays of its own.
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        up, down = _Stream(self.up, client, target, syn_ack_s), _Stream(self.down, target, client, ack_s)
        # A job fails when one end disappears. Map each job to the stream that delays this news to the other end.
        jobs = {
            asyncio.create_task(job): error_stream
            for job, error_stream in (
                (up.read_source(), up),
                (down.write_sink(), up),
                (down.read_source(), down),
                (up.write_sink(), down),
            )
        }
        try:
            done, _ = await asyncio.wait(jobs, return_when=asyncio.FIRST_EXCEPTION)
            for job in done:
                if (error := job.exception()) is not None:
                    await _sleep_until(jobs[job].channel.send(time.monotonic(), 0))
                    raise error
        finally:
            for job in jobs:
                job.cancel()
            await asyncio.gather(*jobs, return_exceptions=True)

    async def _connect_to_target(self, sockets: list[socket.socket]) -> socket.socket:
        """Connect to the target. The socket is appended to `sockets` first, so that cancellation closes it too."""
        loop = asyncio.get_running_loop()
        for family, socket_type, protocol, _, address in await loop.getaddrinfo(*self._target, type=socket.SOCK_STREAM):
            target = socket.socket(family, socket_type, protocol)
            target.setblocking(False)
            sockets.append(target)
            try:
                await loop.sock_connect(target, address)
            except OSError:
                sockets.remove(target)
                target.close()
            else:
                return target
        raise ConnectionError(f"link: cannot connect to {format_address(*self._target)}")


class LinkProxyGroup:
    """A `LinkProxy` for each worker, all to the same target and in the same event loop. Worker i uses `specs[i]`."""

    def __init__(self, target_host: str, target_port: int, specs: Sequence[LinkSpec], *, seed: int = 0) -> None:
        self.links = tuple(
            LinkProxy(target_host, target_port, spec, seed=seed * 1_000_003 + index) for index, spec in enumerate(specs)
        )

    async def start(self) -> list[int]:
        """Start all links on free ports of 127.0.0.1, and return the ports in order."""
        return [await link.start() for link in self.links]

    async def close(self) -> None:
        """Close all links. Idempotent."""
        await asyncio.gather(*(link.close() for link in self.links))
