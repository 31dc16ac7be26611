"""Admission control: authenticates calls, limits streams and joins, and counts rejections."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections import Counter, deque
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NoReturn, TypeVar
from urllib.parse import unquote

import grpc
from google.protobuf.message import DecodeError, Message
from grpc_health.v1 import health_pb2

from loscar_core.errors import AuthenticationError, LoscarError, MalformedMessageError, RejectedError
from loscar_core.server.membership.member import CallerIdentity
from loscar_core.server.status import RejectionStatus
from loscar_core.system.sockets import PeerAddress, close_connection, list_connections, normalize_peer
from loscar_proto.convert.fields import sanitize_text
from loscar_proto.rpc.auth import check_token
from loscar_proto.rpc.errors import to_status
from loscar_proto.rpc.flow_control import BandwidthLimit
from loscar_proto.rpc.join_url import JoinUrlIssuer, revoked_error
from loscar_proto.rpc.owner_token import CHALLENGE_HEADER, HEALTH_CHECK_METHOD, OwnerToken
from loscar_server.config import StreamLimits

if TYPE_CHECKING:
    from loscar_proto.rpc.iroh_tunnel import TunnelListener

log = logging.getLogger("loscar.server")

Context = Any  # grpc.aio.ServicerContext, which has no type stubs.
M = TypeVar("M", bound=Message)
Continuation = Callable[[Any], Awaitable[grpc.RpcMethodHandler]]

HEALTHY_RESPONSE = health_pb2.HealthCheckResponse(status=health_pb2.HealthCheckResponse.SERVING).SerializeToString()
MAX_UNAUTHENTICATED_PER_HOST = 16
MAX_SCANS_WITHOUT_AUTHENTICATION = 5
"""A connection is closed once this many consecutive scans have found it without an authenticated call."""

MAX_HEALTH_CHECKS_PER_HOST = 64
"""Limit on concurrent health checks per host. Each local client begins with one, and many may start together."""

OWNER_ONLY_MESSAGE = (
    "this server admits only the account that started it, with the same HOME and XDG_STATE_HOME and without a token. "
    "For other clients, start it with --advertise 127.0.0.1 and pass its join URL, or start it with --token-file"
)

MAX_ENTRIES = 256
MAX_NAME_LENGTH = 200
MAX_DETAIL_LENGTH = 300


_Entry = tuple[RejectionStatus, float]
"""The rejections of one client with one class of error, and the time of the latest on the server's clock."""


class RejectionTable:
    """Rejection counts by host, worker name and error class.

    Clients choose their own names, so only the `MAX_ENTRIES` most recent entries are kept. Evicted entries are summed
    by error class, which keeps the totals correct.
    """

    def __init__(self) -> None:
        self._recent: dict[tuple[str, str, str], _Entry] = {}  # Ordered from oldest to newest.
        self._evicted_by_kind: dict[str, _Entry] = {}

    def record(self, address: str, name: str, error: LoscarError, now: float) -> bool:
        """Count a rejection, and return whether it created a new entry."""
        name = sanitize_text(name, MAX_NAME_LENGTH)
        kind = type(error).__name__
        count = 1 + _count(self._recent.pop((address, name, kind), None))
        detail = sanitize_text(str(error), MAX_DETAIL_LENGTH)
        rejection = RejectionStatus(address=address, name=name, kind=kind, count=count, detail=detail)
        self._recent[address, name, kind] = rejection, now
        if len(self._recent) > MAX_ENTRIES:
            oldest, rejected_s = self._recent.pop(next(iter(self._recent)))
            total = oldest.count + _count(self._evicted_by_kind.get(oldest.kind))
            self._evicted_by_kind[oldest.kind] = replace(oldest, address="", name="", count=total), rejected_s
        return count == 1

    def status(self, now: float) -> list[RejectionStatus]:
        """Return the recent entries, newest first, and the sums of evicted entries, with their ages at `now`."""
        entries = [*reversed(self._recent.values()), *self._evicted_by_kind.values()]
        return [replace(rejection, ago_s=now - rejected_s) for rejection, rejected_s in entries]


def _count(entry: _Entry | None) -> int:
    return 0 if entry is None else entry[0].count


def peer_address(context: Context) -> PeerAddress:
    """Return the source of the caller's connection, parsed from a gRPC peer string such as `ipv4:127.0.0.1:5000`."""
    host, _, port = unquote(context.peer()).rpartition(":")
    return normalize_peer(host.removeprefix("ipv4:").removeprefix("ipv6:").strip("[]"), int(port))


class AdmissionInterceptor(grpc.aio.ServerInterceptor):  # type: ignore[misc]
    """Authenticates every call and enforces the stream limits.

    Args:
        token: Bearer token that calls must present, an object that verifies the individual tokens in join URLs (server
            addresses with credentials), or None to admit all calls.
        count_members: Returns the number of workers that are members of the run.

    Attributes:
        bandwidth: The limit that all worker streams and model downloads share.
        num_fetches: Number of model downloads in progress.
        revoked_names: Names of the revoked join URLs, refreshed every few seconds by `monitor_connections`.
        tunnels: The listener of a server with `--nat`, or None.
    """

    def __init__(
        self, token: str | JoinUrlIssuer | None, limits: StreamLimits, count_members: Callable[[], int]
    ) -> None:
        self.limits = limits
        self.bandwidth = BandwidthLimit(limits.max_bandwidth)
        self.rejections = RejectionTable()
        self._token = token
        self._count_members = count_members
        self._streams_by_host: Counter[str] = Counter()
        self._probes_by_host: Counter[str] = Counter()
        self._authenticated: set[PeerAddress] = set()  # Connections that have made an authenticated call.
        self._recent_joins: deque[float] = deque()
        self.num_fetches = 0
        self.revoked_names: frozenset[str] = frozenset()
        self.tunnels: TunnelListener | None = None

    def _host_of(self, peer: PeerAddress) -> str:
        """Return the host that a connection counts for. All tunnels arrive from this machine, but are not local."""
        return peer[0] if self.tunnels is None else self.tunnels.names.get(peer, peer[0])

    async def identify_caller(self, context: Context) -> CallerIdentity:
        """Return the address, the name of the credentials and the permissions of an authenticated call."""
        host = self._host_of(peer_address(context))
        if not isinstance(self._token, JoinUrlIssuer):
            return CallerIdentity(host)
        name = self._join_url_name(context)
        return CallerIdentity(host, name, await asyncio.to_thread(self._token.may_stop, name))

    def _join_url_name(self, context: Context) -> str:
        """Return the name under which the caller's credentials were issued, which is the prefix of its bearer token."""
        authorization = {str(key): value for key, value in context.invocation_metadata()}["authorization"]
        return str(authorization).removeprefix("Bearer ").partition(".")[0]

    def record_rejection(self, address: str, name: str, error: LoscarError) -> None:
        """Count and log a rejection. Repeats of the same rejection are logged at debug level only."""
        is_first = self.rejections.record(address, name, error, time.monotonic())
        log.log(logging.INFO if is_first else logging.DEBUG, "rejected %s: %s", f"{address} {name}".rstrip(), error)

    async def reject(self, context: Context, error: LoscarError) -> NoReturn:
        """Record a rejection and abort the call with the error's gRPC status."""
        self.record_rejection(self._host_of(peer_address(context)), "", error)
        code, details = to_status(error)
        await context.abort(code, details)
        raise AssertionError("abort returned")

    async def monitor_connections(self, port: int) -> None:
        """Periodically close connections to `port` that make no authenticated call, and reload revoked tokens.

        A connection normally has `hello_timeout_s` to authenticate. If a host has too many unauthenticated connections,
        its oldest ones are closed sooner. Returns immediately if the server requires no token.
        """
        scan_counts: Counter[PeerAddress] = Counter()
        while self._token is not None:
            await asyncio.sleep(self.limits.hello_timeout_s / MAX_SCANS_WITHOUT_AUTHENTICATION)
            if isinstance(self._token, JoinUrlIssuer):
                with contextlib.suppress(OSError):
                    self.revoked_names = frozenset(await asyncio.to_thread(self._token.read_revoked_names))
            # Copy first, because a connection that authenticates during the scan may be missing from its result.
            authenticated = set(self._authenticated)
            connections = await asyncio.to_thread(list_connections, port)
            self._authenticated -= authenticated - connections.keys()
            scan_counts = Counter({peer: scan_counts[peer] + 1 for peer in connections.keys() - self._authenticated})
            host_counts = Counter(map(self._host_of, scan_counts))
            for peer, count in scan_counts.most_common():
                host = self._host_of(peer)
                is_over_host_limit = count > 1 and host_counts[host] > MAX_UNAUTHENTICATED_PER_HOST
                if count >= MAX_SCANS_WITHOUT_AUTHENTICATION or is_over_host_limit:
                    host_counts[host] -= 1
                    close_connection(connections[peer], peer)
                    if is_over_host_limit:
                        self.record_rejection(host, "", AuthenticationError("too many unauthenticated connections"))
                    else:  # Proxies keep idle connections, and health checks need no token. No call was rejected.
                        log.debug("closed a connection from %s that made no authenticated call", host)

    def _mark_authenticated(self, context: Context) -> None:
        if self._token is not None:
            self._authenticated.add(peer_address(context))

    async def intercept_service(self, continuation: Continuation, details: Any) -> grpc.RpcMethodHandler:
        """Check the token of every call, to any service, before its request is received."""
        try:
            await check_token(details.invocation_metadata, self._token)
        except AuthenticationError as error:
            auth_error = AuthenticationError(OWNER_ONLY_MESSAGE) if isinstance(self._token, OwnerToken) else error
        else:
            return await continuation(details)

        async def handle_unauthenticated(_: object, context: Context) -> None:
            try:
                if details.method == HEALTH_CHECK_METHOD:
                    await self._reply_to_health_check(context)
                else:
                    await self.reject(context, auth_error)
            except grpc.aio.InternalError:  # The caller has disconnected; gRPC would log a traceback.
                raise asyncio.CancelledError from None

        # Use a streaming handler, because a unary one would first receive the entire request.
        return grpc.stream_stream_rpc_method_handler(handle_unauthenticated)

    async def _reply_to_health_check(self, context: Context) -> None:
        """Reply SERVING to a health check that has no token, without reading its request."""
        if isinstance(self._token, OwnerToken):
            context.set_trailing_metadata(((CHALLENGE_HEADER, self._token.challenge),))
        async with self._count_call(context, self._probes_by_host, MAX_HEALTH_CHECKS_PER_HOST, "health checks open"):
            await context.write(HEALTHY_RESPONSE)

    @contextlib.asynccontextmanager
    async def _count_call(self, context: Context, by_host: Counter[str], limit: int, noun: str) -> AsyncIterator[None]:
        """Count a call in `by_host` while it is open. Reject it if its host has `limit` such calls already."""
        host = self._host_of(peer_address(context))
        if by_host[host] >= limit:
            await self.reject(context, RejectedError(f"{host} has {by_host[host]} {noun} already"))
        by_host[host] += 1
        try:
            yield
        finally:
            by_host[host] -= 1
            if not by_host[host]:
                del by_host[host]

    async def parse_request(self, message_type: type[M], data: bytes, context: Context) -> M:
        """Decode the request of an authenticated call, and reject the call if the request is malformed."""
        self._mark_authenticated(context)
        try:
            return message_type.FromString(data)
        except DecodeError as error:
            await self.reject(context, MalformedMessageError(f"not a {message_type.DESCRIPTOR.name}: {error}"))

    @contextlib.asynccontextmanager
    async def admit_member(self, context: Context) -> AsyncIterator[None]:
        """Admit a worker's stream, or reject it if the join rate or host limit is exceeded."""
        now = time.monotonic()
        while self._recent_joins and now - self._recent_joins[0] > 1.0:
            self._recent_joins.popleft()
        if len(self._recent_joins) >= self.limits.joins_per_second:
            await self.reject(context, RejectedError(f"more than {self.limits.joins_per_second} joins per second"))
        async with self._admit_stream(context):
            self._recent_joins.append(now)
            yield

    @contextlib.asynccontextmanager
    async def admit_fetch(self, context: Context) -> AsyncIterator[None]:
        """Admit a model download. Concurrent downloads are limited, because each may hold a copy of the model."""
        if self.num_fetches >= self.limits.max_fetches:
            await self.reject(context, RejectedError(f"{self.num_fetches} model downloads are already in progress"))
        async with self._admit_stream(context):
            self.num_fetches += 1
            try:
                yield
            finally:
                self.num_fetches -= 1

    @contextlib.asynccontextmanager
    async def _admit_stream(self, context: Context) -> AsyncIterator[None]:
        self._mark_authenticated(context)
        # Behind a proxy or NAT, all workers have the same host. Only --max-workers limits their number.
        limit = self.limits.streams_per_host + self._count_members()
        async with self._count_call(context, self._streams_by_host, limit, "streams"):
            # Send the metadata now. If it went with the first message, a blocked write would also block the status.
            await context.send_initial_metadata(())
            yield

    async def write_or_reject(self, context: Context, data: bytes) -> None:
        """Write a message to a download stream. Reject the call if the client stalls or its token was revoked."""
        if self.revoked_names and (name := self._join_url_name(context)) in self.revoked_names:
            await self.reject(context, revoked_error(name))
        write_task = asyncio.ensure_future(context.write(data))
        try:
            await asyncio.wait({write_task}, timeout=self.limits.stall_timeout_s)
        finally:
            write_task.cancel()
        if write_task.cancelled() or not write_task.done():
            await self.reject(context, slow_reader_error(self.limits.stall_timeout_s))
        write_task.result()
        now = time.monotonic()
        await asyncio.sleep(self.bandwidth.outgoing.charge(len(data), now) - now)


def slow_reader_error(seconds: float) -> RejectedError:
    return RejectedError(f"the client has read nothing for {seconds:g} s")
