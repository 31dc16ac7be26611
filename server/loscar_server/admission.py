"""Admission to a server: checks tokens, limits streams and joins, and counts refusals."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections import Counter, deque
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, NoReturn, TypeVar
from urllib.parse import unquote

import grpc
from google.protobuf.message import DecodeError, Message
from grpc_health.v1 import health_pb2

from loscar_core.errors import (
    AuthenticationError,
    LoscarError,
    MalformedMessageError,
    RejectedError,
)
from loscar_core.server.membership.members import Caller
from loscar_proto.rpc.auth import check_token
from loscar_proto.rpc.errors import to_status
from loscar_proto.rpc.join_url import JoinUrlIssuer, revoked_error
from loscar_server.config import StreamLimits
from loscar_server.rejections import RejectionTable
from loscar_server.sockets import PeerAddress, close_connection, list_connections, normalize_peer

log = logging.getLogger("loscar.server")

Context = Any  # grpc.aio.ServicerContext, which is not typed
M = TypeVar("M", bound=Message)
Continuation = Callable[[Any], Awaitable[grpc.RpcMethodHandler]]

HEALTH_CHECK_METHOD = "/grpc.health.v1.Health/Check"
HEALTHY_RESPONSE = health_pb2.HealthCheckResponse(status=health_pb2.HealthCheckResponse.SERVING).SerializeToString()
MAX_UNAUTHENTICATED_PER_HOST = 16
MAX_UNAUTHENTICATED_SCANS = 5
"""Checks that a connection may pass without having made a call with the token."""

MAX_HEALTH_CHECKS_PER_HOST = 4
"""Health checks from one address that may be open at a time; each ends at once unless the caller does not read."""


def peer_host(context: Context) -> str:
    """The host of gRPC's peer text, such as ipv4:127.0.0.1:5000 or ipv6:%5B::1%5D:5000."""
    host = unquote(context.peer()).rpartition(":")[0]
    return host.removeprefix("ipv4:").removeprefix("ipv6:").strip("[]")


class AdmissionInterceptor(grpc.aio.ServerInterceptor):  # type: ignore[misc]
    """Admits calls, or refuses and counts them.

    Args:
        token: what every call must carry, or the issuer of the tickets, or None.
        limits: how many streams and joins are admitted.

    Attributes:
        revoked_names: the names of the withdrawn tickets, a few seconds old at most.
    """

    def __init__(self, token: str | JoinUrlIssuer | None, limits: StreamLimits) -> None:
        self.limits = limits
        self.rejections = RejectionTable()
        self._token = token
        self._hosts: Counter[str] = Counter()
        self._callers: Counter[str] = Counter()
        self._probes: Counter[str] = Counter()
        self._known: set[PeerAddress] = set()  # connections that have made a call with the token
        self._recent_joins: deque[float] = deque()
        self.num_fetches = 0
        self.revoked_names: frozenset[str] = frozenset()

    async def identify_caller(self, context: Context) -> Caller:
        """Return the address, ticket and permissions of a call that was admitted."""
        if not isinstance(self._token, JoinUrlIssuer):
            return Caller(peer_host(context))
        ticket = self._ticket_of(context)
        return Caller(peer_host(context), ticket, await asyncio.to_thread(self._token.may_stop, ticket))

    def _ticket_of(self, context: Context) -> str:
        """Return the name in the token of a call that was admitted with a ticket."""
        authorization = {str(key): value for key, value in context.invocation_metadata()}["authorization"]
        return str(authorization).removeprefix("Bearer ").partition(".")[0]

    def record_rejection(self, address: str, name: str, error: LoscarError) -> None:
        """Count a refusal and log it, at level info if it is the first of its kind."""
        first = self.rejections.record(address, name, error, time.monotonic())
        log.log(logging.INFO if first else logging.DEBUG, "refused %s: %s", f"{address} {name}".rstrip(), error)

    async def reject(self, context: Context, error: LoscarError) -> NoReturn:
        """End a call with an error's status."""
        self.record_rejection(peer_host(context), "", error)
        code, details = to_status(error)
        await context.abort(code, details)
        raise AssertionError("abort returned")

    async def monitor_connections(self, port: int) -> None:
        """End connections that make no call with the token in time; if one host has many, the oldest at once."""
        looks: Counter[PeerAddress] = Counter()
        while self._token is not None:
            await asyncio.sleep(self.limits.hello_timeout_s / MAX_UNAUTHENTICATED_SCANS)
            if isinstance(self._token, JoinUrlIssuer):
                with contextlib.suppress(OSError):
                    self.revoked_names = frozenset(await asyncio.to_thread(self._token.read_revoked_names))
            known = set(self._known)  # copied first: a later connection may be missing from the list below
            found = await asyncio.to_thread(list_connections, port)
            self._known -= known - found.keys()
            looks = Counter({peer: looks[peer] + 1 for peer in found.keys() - self._known})
            crowds = Counter(host for host, _ in looks)
            for peer, count in looks.most_common():
                if count >= MAX_UNAUTHENTICATED_SCANS or (count > 1 and crowds[peer[0]] > MAX_UNAUTHENTICATED_PER_HOST):
                    crowds[peer[0]] -= 1
                    close_connection(found[peer], peer)
                    self.record_rejection(peer[0], "", AuthenticationError("a connection made no call with the token"))

    def _know(self, context: Context) -> None:
        """Remember that this call's connection has shown the token."""
        if self._token is not None:
            self._known.add(normalize_peer(peer_host(context), int(context.peer().rpartition(":")[2])))

    async def intercept_service(self, continuation: Continuation, details: Any) -> grpc.RpcMethodHandler:
        """Check the token of every call, to any service, before its request is received."""
        try:
            await check_token(details.invocation_metadata, self._token)
        except AuthenticationError as error:
            wrong = error
        else:
            return await continuation(details)

        async def refuse(_: object, context: Context) -> None:
            try:
                if details.method == HEALTH_CHECK_METHOD:
                    await self._answer_probe(context)
                else:
                    await self.reject(context, wrong)
            except grpc.aio.InternalError:  # the caller is gone; gRPC would log a traceback
                raise asyncio.CancelledError from None

        # A handler for unary calls would first receive the whole request, however long that takes.
        return grpc.stream_stream_rpc_method_handler(refuse)

    async def _answer_probe(self, context: Context) -> None:
        """Answer a health check without a token, as Kubernetes sends it. The request is not read: the answer is always
        "healthy"."""
        host = peer_host(context)
        if self._probes[host] >= MAX_HEALTH_CHECKS_PER_HOST:
            await self.reject(context, RejectedError(f"{host} has {self._probes[host]} health checks open already"))
        self._probes[host] += 1
        try:
            await context.write(HEALTHY_RESPONSE)
        finally:
            self._probes[host] -= 1
            if not self._probes[host]:
                del self._probes[host]

    async def parse_request(self, message_type: type[M], data: bytes, context: Context) -> M:
        """Decode a call's request, or refuse the call."""
        self._know(context)
        try:
            return message_type.FromString(data)
        except DecodeError as error:
            await self.reject(context, MalformedMessageError(f"not a {message_type.DESCRIPTOR.name}: {error}"))

    @contextlib.asynccontextmanager
    async def admit_member(self, context: Context) -> AsyncIterator[str]:
        """Admit a member's stream; yields the caller's address."""
        now = time.monotonic()
        while self._recent_joins and now - self._recent_joins[0] > 1.0:
            self._recent_joins.popleft()
        if len(self._recent_joins) >= self.limits.joins_per_second:
            await self.reject(context, RejectedError(f"more than {self.limits.joins_per_second} joins a second"))
        async with self._stream(context) as host:
            self._recent_joins.append(now)
            yield host

    @contextlib.asynccontextmanager
    async def admit_fetch(self, context: Context) -> AsyncIterator[None]:
        """Admit a stream that fetches the model; their number is limited, since each may hold a copy of it."""
        if self.num_fetches >= self.limits.max_fetches:
            await self.reject(context, RejectedError(f"the model is being fetched {self.num_fetches} times already"))
        async with self._stream(context):
            self.num_fetches += 1
            try:
                yield
            finally:
                self.num_fetches -= 1

    @contextlib.asynccontextmanager
    async def call(self, context: Context) -> AsyncIterator[str]:
        """Admit a worker's further stream, for an average; these are counted apart from members' streams."""
        async with self._stream(context, self._callers) as host:
            yield host

    @contextlib.asynccontextmanager
    async def _stream(self, context: Context, counts: Counter[str] | None = None) -> AsyncIterator[str]:
        self._know(context)
        host, hosts = peer_host(context), self._hosts if counts is None else counts
        if hosts[host] >= self.limits.streams_per_host:
            await self.reject(context, RejectedError(f"{host} has {hosts[host]} streams already"))
        hosts[host] += 1
        try:
            # Sent now: together with the first message it would block the status until that message is written.
            await context.send_initial_metadata(())
            yield host
        finally:
            hosts[host] -= 1
            if not hosts[host]:
                del hosts[host]

    async def write_or_reject(self, context: Context, data: bytes) -> None:
        """Write a message to a stream that is not a member's; refuse a caller that does not read or was revoked."""
        if self.revoked_names and (ticket := self._ticket_of(context)) in self.revoked_names:
            await self.reject(context, revoked_error(ticket))
        writing = asyncio.ensure_future(context.write(data))
        try:
            await asyncio.wait({writing}, timeout=self.limits.stall_timeout_s)
        finally:
            if not writing.done():
                writing.cancel()
        if writing.cancelled() or not writing.done():
            await self.reject(context, stall_error(self.limits.stall_timeout_s))
        writing.result()


def stall_error(seconds: float) -> RejectedError:
    """The error that ends a stream whose peer does not read."""
    return RejectedError(f"nothing that was sent has been read for {seconds:g} s")
