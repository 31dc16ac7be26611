"""Measures a worker's link, and waits until the server finds it fast enough for the run. It runs on the I/O thread."""

from __future__ import annotations

import asyncio
import logging
import math
import os
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress

import grpc

from loscar_core.errors import ConnectError
from loscar_core.protocol.link_speed import LinkSpeed
from loscar_proto._generated import parameter_server_pb2 as pb
from loscar_proto.rpc.channel import MAX_PROBE_BYTES, PROBE_LINK_METHOD, ChannelAndMetadata
from loscar_proto.rpc.errors import from_rpc_error

log = logging.getLogger("loscar.worker.server")

MIN_PROBE_BYTES, PROBE_GROWTH_FACTOR = 4 << 10, 4
MIN_TRANSFER_S = 0.3
"""Probes grow until one takes this much longer than a round trip, so that jitter hardly affects the result."""

MIN_TRANSFER_FRACTION = 0.1
"""A smaller part of a call's duration is indistinguishable from the jitter of its round trip."""

DEFAULT_SUFFICIENT_RATE = 1e6
"""Bytes per second at which a measurement ends while the server does not know the model's size."""

CALL_TIMEOUT_S = 30.0
POLL_INTERVAL_S = 0.5
FIRST_MEASUREMENT_INTERVAL_S, MAX_MEASUREMENT_INTERVAL_S = 1.0, 30.0
"""The time between measurements doubles. Machines are busy while they start, which can make any link look slow."""


class LinkProbe:
    """Makes the `ProbeLink` calls of one worker on an open channel.

    Args:
        on_reply: Called whenever the server has answered.
    """

    def __init__(self, connection: ChannelAndMetadata, on_reply: Callable[[], None] = lambda: None) -> None:
        channel, self._metadata = connection
        self._method = channel.unary_unary(
            PROBE_LINK_METHOD, pb.ProbeLinkRequest.SerializeToString, pb.ProbeLinkReply.FromString
        )
        self._on_reply = on_reply

    async def wait_for_admission(self, incarnation: bytes, max_rate: float | None) -> None:
        """Return when the worker may join.

        Args:
            max_rate: The worker's own bandwidth limit in bytes per second, or None.

        Raises:
            SlowLinkError: If the run ends first.
            LoscarError: If a call fails.
        """

        async def make_request(delay_s: float) -> pb.ProbeLinkRequest:
            await asyncio.sleep(delay_s)
            speed = (await self.measure()).limited_to(max_rate)
            return pb.ProbeLinkRequest(
                incarnation=incarnation,
                upload_rate=math.ceil(speed.upload_rate),
                download_rate=math.ceil(speed.download_rate),
                rtt_s=speed.rtt_s,
            )

        request = await make_request(0.0)
        obstacle, interval_s = "", FIRST_MEASUREMENT_INTERVAL_S
        # The questions go on during later measurements, because the server exits soon after the end of the run.
        next_request = asyncio.create_task(make_request(interval_s))
        try:
            while not (reply := await self._call(request)).may_join:
                if reply.obstacle != obstacle:
                    obstacle = reply.obstacle
                    log.warning("%s", obstacle)
                await asyncio.sleep(POLL_INTERVAL_S)
                if next_request.done():
                    request, interval_s = next_request.result(), min(2 * interval_s, MAX_MEASUREMENT_INTERVAL_S)
                    next_request = asyncio.create_task(make_request(interval_s))
        finally:
            next_request.cancel()
            await asyncio.gather(next_request, return_exceptions=True)

    async def measure(self) -> LinkSpeed:
        """Measure both directions, within the server's bandwidth limit. Raises LoscarError if a call fails."""
        reply = await self._call(pb.ProbeLinkRequest())  # This call also connects.
        sufficient_rate = reply.sufficient_rate or DEFAULT_SUFFICIENT_RATE
        rtt_s = min(await self._time_call(), await self._time_call())
        upload_rate = await measure_rate(lambda size: self._time_call(upload_bytes=size), rtt_s, sufficient_rate)
        download_rate = await measure_rate(lambda size: self._time_call(download_bytes=size), rtt_s, sufficient_rate)
        if upload_rate < sufficient_rate:  # On a slow link, the first calls may have queued behind earlier traffic.
            rtt_s = min(rtt_s, await self._time_call())
        return LinkSpeed(upload_rate, download_rate, rtt_s).limited_to(reply.max_rate)

    async def _time_call(self, upload_bytes: int = 0, download_bytes: int = 0) -> float:
        # A tunnel could compress anything but random bytes.
        request = pb.ProbeLinkRequest(padding=os.urandom(upload_bytes), reply_bytes=download_bytes)
        started_s = time.perf_counter()
        await self._call(request)
        return time.perf_counter() - started_s

    async def _call(self, request: pb.ProbeLinkRequest) -> pb.ProbeLinkReply:
        try:
            reply: pb.ProbeLinkReply = await self._method(request, metadata=self._metadata, timeout=CALL_TIMEOUT_S)
        except grpc.RpcError as error:
            raise from_rpc_error(error) from None
        self._on_reply()
        return reply


async def measure_rate(time_call: Callable[[int], Awaitable[float]], rtt_s: float, sufficient_rate: float) -> float:
    """Return the bytes per second of one direction of a link.

    Args:
        time_call: Transfers a number of bytes, and returns the seconds that this took, including a round trip.
        sufficient_rate: The measurement ends as soon as the link has proved to be this fast.

    Raises:
        LoscarError: If even the smallest transfer fails.
    """
    size = MIN_PROBE_BYTES
    duration_s = await time_call(size)
    # A proxy may limit the size of a call. The rounds may still fit, so the result so far has to do.
    with suppress(ConnectError):
        while size / duration_s < sufficient_rate:
            is_largest = size == MAX_PROBE_BYTES
            if is_largest or duration_s > rtt_s + MIN_TRANSFER_S:
                # A lost packet, TCP's slow start or a busy server may have delayed a single call.
                duration_s = min(duration_s, await time_call(size))
                if is_largest or duration_s > rtt_s + MIN_TRANSFER_S:
                    break
            duration_s = await time_call(size * PROBE_GROWTH_FACTOR)
            size *= PROBE_GROWTH_FACTOR
    return size / max(duration_s - rtt_s, MIN_TRANSFER_FRACTION * duration_s)
