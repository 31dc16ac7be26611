"""Tests of the mapping between errors and gRPC statuses, and of addresses, tokens and proxies."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import grpc
import pytest

from loscar_core.errors import (
    AuthenticationError,
    ConfigError,
    ConnectError,
    LoscarError,
    ProxyError,
    all_errors,
)
from loscar_proto.rpc.address import format_address, is_loopback, parse_address
from loscar_proto.rpc.auth import ClientSecurity, ServerSecurity, call_metadata, check_server_security, check_token
from loscar_proto.rpc.channel import STATUS_METHOD, connect
from loscar_proto.rpc.errors import MAX_DETAILS_LENGTH, from_status, to_status


@pytest.mark.parametrize("error_class", all_errors(), ids=lambda k: k.__name__)
def test_errors_round_trip_through_status(error_class: type[LoscarError]) -> None:
    code, details = to_status(error_class("bucket 3: invalid chunk: too long"))
    assert code is not grpc.StatusCode.OK
    back = from_status(code, details)
    assert type(back) is error_class
    assert str(back) == "bucket 3: invalid chunk: too long"


def test_details_are_one_short_line() -> None:
    _, details = to_status(ConfigError("a\nb" * 5000))
    assert "\n" not in details
    assert len(details) <= MAX_DETAILS_LENGTH


@pytest.mark.parametrize("code", [grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED, grpc.StatusCode.OK])
def test_network_status_is_retriable(code: grpc.StatusCode) -> None:
    error = from_status(code, "Connection refused")
    assert type(error) is ConnectError
    assert error.retriable
    assert type(from_status(code, None)) is ConnectError


def test_unimplemented_status_is_attributed_to_a_proxy() -> None:
    error = from_status(grpc.StatusCode.UNIMPLEMENTED, "Method not found!")
    assert type(error) is ProxyError
    assert error.retriable


@pytest.mark.parametrize(
    ("text", "host", "port"),
    [
        ("127.0.0.1:50051", "127.0.0.1", 50051),
        (" server.example:1 ", "server.example", 1),
        ("[::1]:65535", "::1", 65535),
        ("localhost:0", "localhost", 0),
    ],
)
def test_address_round_trips_through_text(text: str, host: str, port: int) -> None:
    assert parse_address(text, "server") == (host, port)
    assert parse_address(format_address(host, port), "server") == (host, port)


@pytest.mark.parametrize(
    "text", ["", "nowhere", ":1", "host:", "host:x", "host:65536", "host:-1", "::1:50051", "[::1]", "host:٣", "[]:1"]
)
def test_invalid_address_error_names_option(text: str) -> None:
    with pytest.raises(ConfigError, match=r"^server "):
        parse_address(text, "server")


@pytest.mark.parametrize(
    ("host", "expected"),
    [("localhost", True), ("127.0.0.9", True), ("::1", True), ("0.0.0.0", False), ("::", False), ("a.b", False)],
)
def test_is_loopback(host: str, expected: bool) -> None:
    assert is_loopback(host) is expected


def test_public_address_requires_tls_and_token() -> None:
    pem = Path("some.pem")
    check_server_security("127.0.0.1", ServerSecurity())
    check_server_security("0.0.0.0", ServerSecurity(insecure=True))
    check_server_security("0.0.0.0", ServerSecurity(token="t", certificate=pem, key=pem))
    with pytest.raises(ConfigError, match="--tls-cert and --tls-key and --token-file, or --insecure"):
        check_server_security("0.0.0.0", ServerSecurity())
    with pytest.raises(ConfigError, match="give --token-file, or"):
        check_server_security("host", ServerSecurity(certificate=pem, key=pem))
    with pytest.raises(ConfigError, match="give --tls-cert and --tls-key, or"):
        check_server_security("::", ServerSecurity(token="t"))


def test_check_token_accepts_only_exact_bearer_token() -> None:
    def check(metadata: Any, token: str | None) -> None:
        asyncio.run(check_token(metadata, token))

    check(None, None)
    check([("authorization", "Bearer whatever")], None)
    metadata = call_metadata(ClientSecurity("secret"))
    check(metadata, "secret")
    check([("user-agent", "x"), ("authorization", b"Bearer secret")], "secret")
    for wrong in ([], None):
        with pytest.raises(AuthenticationError, match="requires a token"):
            check(wrong, "secret")
    for text in ("Bearer", "Bearer ", "secret", "Bearer secret2", "bearer secret"):
        with pytest.raises(AuthenticationError, match="wrong token"):
            check([("authorization", text)], "secret")
    assert call_metadata(ClientSecurity()) == call_metadata(ClientSecurity("")) == []


@pytest.mark.parametrize("text", ["pässword", "two\nlines", "tab\t", " "])
def test_token_that_is_invalid_in_metadata_is_rejected(text: str) -> None:
    with pytest.raises(ConfigError, match="token"):
        call_metadata(ClientSecurity(text))
    with pytest.raises(ConfigError, match="token"):
        check_server_security("127.0.0.1", ServerSecurity(token=text))


@pytest.mark.parametrize(
    ("variable", "target", "uses_proxy"),
    [
        ("http_proxy", "127.0.0.1:1", False),
        ("http_proxy", "server.invalid:1", False),
        ("https_proxy", "server.invalid:1", False),
        ("grpc_proxy", "localhost:1", False),
        ("grpc_proxy", "server.invalid:1", True),
    ],
)
def test_only_grpc_proxy_is_used_and_never_for_loopback(
    variable: str, target: str, uses_proxy: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    requests = []

    async def reject(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        requests.append((await reader.readline()).decode())
        writer.write(b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
        writer.close()

    async def scenario() -> None:
        async with await asyncio.start_server(reject, "127.0.0.1", 0) as proxy:
            monkeypatch.setenv(variable, f"http://127.0.0.1:{proxy.sockets[0].getsockname()[1]}")
            channel, _ = await connect(target, ClientSecurity("token", insecure=True))
            with pytest.raises(grpc.RpcError):
                await channel.unary_unary(STATUS_METHOD)(b"", timeout=10)
            await channel.close()

    for name in ("grpc_proxy", "https_proxy", "http_proxy", "no_grpc_proxy", "no_proxy"):
        monkeypatch.delenv(name, raising=False)
    asyncio.run(scenario())
    assert [line.split()[:2] for line in requests] == [["CONNECT", target]] * uses_proxy
