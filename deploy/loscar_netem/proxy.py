"""A link emulator: a TCP proxy that delays bytes as a slow link would. It needs no privileges.

All connections of the proxy share one queue per direction, as they would share the link: bytes leave at the link's
rate, in the order in which the proxy read them, and then travel for the one-way delay plus jitter. The order of bytes
within a connection never changes.

- Rate and jitter apply to chunks of 10 ms of the rate, between one packet and 16 KiB.
- The proxy reads no more than the link can hold (delay times rate, plus 50 ms of queue), so a sender gets backpressure
  as from the link. The bound is per connection and direction.
- The connection to the target is made when the first packet would arrive there, after one one-way delay; the client's
  bytes start after a full round trip, the target's after one and a half. A refusal reaches the client after a round
  trip. The client's own `connect()` still returns at once, since the kernel answers it.
- An outage stops the serialisation, and what would arrive during it arrives at its end.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import math
import random
import socket
import struct
import time
from collections.abc import Sequence
from functools import partial
from itertools import groupby
from types import TracebackType
from typing import Self

from loscar_core.errors import ConfigError, PortInUseError
from loscar_netem.link_model import DirectionModel, Window
from loscar_netem.link_spec import DirectionSpec, LinkSpec
from loscar_proto.rpc.address import format_address

_PACKET_BYTES, _MOST_BYTES = 1448, 16 << 10
_GRAIN_S = 0.001
"""Granularity of the loops' timers, which fire late: bytes that are due within half of it are delivered."""

_RESET = struct.pack("ii", 1, 0)
"""SO_LINGER value with which closing resets the connection."""


async def _until(at_s: float) -> None:
    while (wait_s := at_s - _GRAIN_S / 2 - time.monotonic()) > 1e-4:  # noqa: ASYNC110 - a time has no event
        await asyncio.sleep(max(_GRAIN_S, wait_s))  # some loops round down to zero and would spin


class Direction:
    """One direction of a proxy: its model, limits and counters, shared by all of its connections."""

    def __init__(self, spec: DirectionSpec, rng: random.Random) -> None:
        self.model = DirectionModel(spec, (), rng)
        rate = spec.rate_bytes_per_s
        if rate is None:  # only to bound the memory
            self.chunk_bytes, in_flight, queue = _MOST_BYTES, 32 << 20 if spec.max_delay_s else 0, 1 << 20
        else:
            self.chunk_bytes = int(min(_MOST_BYTES, max(_PACKET_BYTES, 0.010 * rate)))
            in_flight, queue = math.ceil(rate * spec.max_delay_s), max(64 << 10, math.ceil(0.050 * rate))
        self.limit_bytes = in_flight + queue
        # With larger buffers, the kernel would queue megabytes in front of a slow link, and delay all later bytes.
        self.socket_bytes = None if rate is None else min(4 << 20, max(128 << 10, queue))
        self.forwarded_bytes = 0
        self.peak_held_bytes = 0


class _Stream:
    """One direction of one connection: bytes on their way from `source` to `sink`."""

    def __init__(self, direction: Direction, source: socket.socket, sink: socket.socket, opens_s: float) -> None:
        self._direction = direction
        self._source, self._sink = source, sink
        self._arrives_s = opens_s
        self._opens_s = opens_s
        self._under_way: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue()
        self._held = 0
        self._room = asyncio.Event()
        if direction.socket_bytes is not None:
            source.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, direction.socket_bytes)

    def arrival_s(self, size: int) -> float:
        """When `size` bytes that leave now arrive."""
        self._arrives_s = max(self._arrives_s, self._direction.model.transit(time.monotonic(), size))
        return self._arrives_s

    async def take_in(self) -> None:
        """Read what the link can hold, until the source has ended. Raises OSError when it was reset."""
        loop, direction = asyncio.get_running_loop(), self._direction
        await _until(self._opens_s)
        while True:
            while (room := direction.limit_bytes - self._held) < _PACKET_BYTES:
                self._room.clear()
                await self._room.wait()
            data = await loop.sock_recv(self._source, min(room, 64 << 10))
            self._held += len(data)
            direction.peak_held_bytes = max(direction.peak_held_bytes, self._held)
            size = direction.chunk_bytes
            chunks = [data[at : at + size] for at in range(0, len(data) or 1, size)]  # the end is delayed like a packet
            # Chunks that a late one holds up arrive with it, and are handed over together.
            for at_s, together in groupby(chunks, lambda chunk: self.arrival_s(len(chunk))):
                self._under_way.put_nowait((at_s, b"".join(together)))
            if not data:
                return

    async def hand_over(self) -> None:
        """Write what has arrived. Raises OSError when the sink is gone."""
        loop = asyncio.get_running_loop()
        while True:
            at_s, chunk = await self._under_way.get()
            await _until(at_s)
            if not chunk:
                self._sink.shutdown(socket.SHUT_WR)
                return
            await loop.sock_sendall(self._sink, chunk)
            self._direction.forwarded_bytes += len(chunk)
            self._held -= len(chunk)
            self._room.set()


class LinkProxy:
    """Emulates one link in front of `target_host:target_port`.

    `seed` seeds the jitter of both directions. Everything runs in the loop that `start()` is called in. As an async
    context manager it listens on a free port of 127.0.0.1 unless it was started before.
    """

    def __init__(self, target_host: str, target_port: int, spec: LinkSpec, *, seed: int = 0) -> None:
        self.spec = spec
        self.up = Direction(spec.up, random.Random(f"link/{seed}/up"))
        self.down = Direction(spec.down, random.Random(f"link/{seed}/down"))
        self.connections_total = 0
        """Number of connections accepted since the start."""
        self._target = target_host, target_port
        self._listener: socket.socket | None = None
        self._accepting: asyncio.Task[None] | None = None
        self._open: set[asyncio.Task[None]] = set()
        self._resets: list[asyncio.TimerHandle] = []
        self._clock_start_s = 0.0
        self._cuts: list[tuple[Window, bool, bool]] = []

    @property
    def address(self) -> tuple[str, int]:
        """The host and port that clients connect to. Raises RuntimeError before `start()`."""
        if self._listener is None:
            raise RuntimeError("the link has not been started")
        host, port = self._listener.getsockname()[:2]
        return host, port

    @property
    def bytes_up(self) -> int:
        """Bytes handed over to the target so far."""
        return self.up.forwarded_bytes

    @property
    def bytes_down(self) -> int:
        """Bytes handed over to clients so far."""
        return self.down.forwarded_bytes

    @property
    def connections(self) -> int:
        """Connections that are open now."""
        return len(self._open)

    async def start(self, listen_host: str = "127.0.0.1", port: int = 0) -> int:
        """Start listening and return the port; 0 takes a free one.

        Raises:
            PortInUseError: the address is taken.
            ConfigError: it cannot be listened on.
        """
        if self._listener is not None:
            raise RuntimeError("a link can be started once")
        try:
            family = socket.getaddrinfo(listen_host, port, type=socket.SOCK_STREAM)[0][0]
            self._listener = socket.create_server((listen_host, port), family=family)
        except OSError as error:
            where = format_address(listen_host, port)
            if error.errno == errno.EADDRINUSE:
                raise PortInUseError(f"link: {where} is already in use") from None
            raise ConfigError(f"link: cannot listen on {where}: {error.strerror or error}") from None
        self._listener.setblocking(False)
        self._accepting = asyncio.create_task(self._accept(self._listener))
        self.restart_clock()
        return self.address[1]

    def restart_clock(self, start_s: float | None = None) -> None:
        """Make `start_s` (time.monotonic(); None: now) second 0 of the outages and resets.

        For runs that start later than their links. Resets whose time has passed are skipped.
        """
        now_s = time.monotonic()
        self._clock_start_s = now_s if start_s is None else start_s
        self._set_outages()
        for timer in self._resets:
            timer.cancel()
        waits = [self._clock_start_s + at_s - now_s for at_s in self.spec.resets]
        loop = asyncio.get_running_loop()
        self._resets = [loop.call_later(wait_s, self.reset_connections) for wait_s in waits if wait_s >= 0]

    def cut(self, duration_s: float, *, up: bool = True, down: bool = True) -> None:
        """Begin an outage, in addition to the spec's own; bytes that are already travelling still arrive."""
        now_s = time.monotonic()
        self._cuts = [cut for cut in self._cuts if cut[0][1] > now_s]
        self._cuts.append(((now_s, now_s + duration_s), up, down))
        self._set_outages()

    def become(self, spec: LinkSpec) -> None:
        """Have another delay and rate from now on; the outages and resets stay."""
        self.up.model.spec, self.down.model.spec = spec.up, spec.down

    def _set_outages(self) -> None:
        start_s = self._clock_start_s
        windows = [(start_s + begin_s, start_s + begin_s + length_s) for begin_s, length_s in self.spec.outages]
        self.up.model.set_outages(windows + [window for window, up, _ in self._cuts if up])
        self.down.model.set_outages(windows + [window for window, _, down in self._cuts if down])

    def reset_connections(self) -> None:
        """Reset all open connections, at both ends. New connections are accepted."""
        for connection in self._open:
            connection.cancel()

    async def close(self) -> None:
        """Stop listening, reset open connections, and return when every socket is closed. May be repeated."""
        if self._listener is None or self._accepting is None:
            return
        for timer in self._resets:
            timer.cancel()
        self._accepting.cancel()
        self.reset_connections()
        await asyncio.gather(self._accepting, *self._open, return_exceptions=True)
        self._listener.close()

    async def __aenter__(self) -> Self:
        if self._listener is None:
            await self.start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    # --- connections ----------------------------------------------------------------------------------------

    async def _accept(self, listener: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        while True:
            try:
                client, _ = await loop.sock_accept(listener)
            except OSError:  # too many open files: one of them may be closed soon
                await asyncio.sleep(0.1)
                continue
            sockets = [client]
            connection = loop.create_task(self._carry(sockets))
            self.connections_total += 1
            self._open.add(connection)
            # Not in the task itself: it may be cancelled before it starts.
            connection.add_done_callback(partial(self._over, sockets))

    def _over(self, sockets: list[socket.socket], connection: asyncio.Task[None]) -> None:
        self._open.discard(connection)
        orderly = not connection.cancelled() and connection.exception() is None
        for each in sockets:
            with contextlib.suppress(OSError):
                if not orderly:
                    each.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
            each.close()

    async def _carry(self, sockets: list[socket.socket]) -> None:
        """Serve a connection from its handshake to its end. Raises OSError if one of the ends was reset or refused."""
        now_s, (client,) = time.monotonic(), sockets
        there_s = self.up.model.transit(now_s, 0)
        back_s = self.down.model.transit(there_s, 0)
        open_s = self.up.model.transit(back_s, 0)
        await _until(there_s)
        try:
            target = await self._reach(sockets)
        except OSError:
            await _until(back_s)
            raise
        for each in sockets:
            each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        up, down = _Stream(self.up, client, target, back_s), _Stream(self.down, target, client, open_s)
        # A job fails when one end is gone; the other end learns of it after the link's delay.
        jobs = {
            asyncio.create_task(job): news
            for job, news in (
                (up.take_in(), up),
                (down.hand_over(), up),
                (down.take_in(), down),
                (up.hand_over(), down),
            )
        }
        try:
            done, _ = await asyncio.wait(jobs, return_when=asyncio.FIRST_EXCEPTION)
            for job in done:
                if (error := job.exception()) is not None:
                    await _until(jobs[job].arrival_s(0))
                    raise error
        finally:
            for job in jobs:
                job.cancel()
            await asyncio.gather(*jobs, return_exceptions=True)

    async def _reach(self, sockets: list[socket.socket]) -> socket.socket:
        """Connect to the target; a new socket is added to `sockets` at once."""
        loop = asyncio.get_running_loop()
        found = await loop.getaddrinfo(*self._target, type=socket.SOCK_STREAM)
        for number, (family, kind, protocol, _, address) in enumerate(found, start=1):
            target = socket.socket(family, kind, protocol)
            target.setblocking(False)
            sockets.append(target)
            try:
                await loop.sock_connect(target, address)
            except OSError:
                sockets.remove(target)
                target.close()
                if number == len(found):
                    raise
            else:
                return target
        raise ConfigError(f"link: {format_address(*self._target)} has no address")


class LinkFarm:
    """One link per worker to the same target, all in the running loop; worker i has the link `specs[i]`."""

    def __init__(self, target_host: str, target_port: int, specs: Sequence[LinkSpec], *, seed: int = 0) -> None:
        self.links = tuple(
            LinkProxy(target_host, target_port, spec, seed=seed * 1_000_003 + index) for index, spec in enumerate(specs)
        )

    @property
    def bytes_up(self) -> list[int]:
        """Bytes handed over to the target so far, per link."""
        return [link.bytes_up for link in self.links]

    @property
    def bytes_down(self) -> list[int]:
        """Bytes handed over to the worker so far, per link."""
        return [link.bytes_down for link in self.links]

    async def start(self) -> list[int]:
        """Start all links on free ports of 127.0.0.1 and return these in order; their outages have one clock."""
        ports = [await link.start() for link in self.links]
        start_s = time.monotonic()
        for link in self.links:
            link.restart_clock(start_s)
        return ports

    async def close(self) -> None:
        """Close all links. May be repeated."""
        await asyncio.gather(*(link.close() for link in self.links))

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()
