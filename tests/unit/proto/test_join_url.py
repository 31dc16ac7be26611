"""Tests of join URLs: parsing them among plain addresses, and issuing and verifying their tokens."""

from __future__ import annotations

import asyncio
import copy
import time
from pathlib import Path

import pytest
from cryptography import x509
from hypothesis import assume, given
from hypothesis import strategies as st

from loscar_cli.tls.certificates import create_self_signed_certificate
from loscar_cli.tls.join_urls import format_join_help
from loscar_core.errors import AuthenticationError, ConfigError, JoinUrlError
from loscar_core.options import DEFAULT_SERVER
from loscar_proto.rpc.address import parse_server, parse_servers
from loscar_proto.rpc.auth import call_metadata, check_token
from loscar_proto.rpc.join_url import JoinUrl, JoinUrlIssuer, compute_fingerprint, sign_token

FINGERPRINT = compute_fingerprint(b"a certificate")
TOKEN = sign_token(bytes(32), "anna", 0)
JOIN_URL = f"loscar://server.example:50051/{FINGERPRINT}.{TOKEN}"

hosts = st.one_of(st.ip_addresses(v=4).map(str), st.ip_addresses(v=6).map("[{}]".format), st.just("a-b.example"))
addresses = st.builds("{}:{}".format, hosts, st.integers(1, 65535))
names = st.text("abcXYZ019_-", min_size=1, max_size=32)
join_urls = st.builds(
    lambda servers, certificate, secret, name, expires: (
        ",".join(servers),
        compute_fingerprint(certificate),
        sign_token(secret, name, expires),
    ),
    st.lists(addresses, min_size=1, max_size=3),
    st.binary(max_size=40),
    st.binary(min_size=32, max_size=32),
    names,
    st.integers(0, 10**11 - 1),
)


@given(st.lists(st.one_of(join_urls, addresses), min_size=1, max_size=3))
def test_join_urls_and_addresses_can_be_mixed(shards: list[tuple[str, str, str] | str]) -> None:
    text = ";".join(s if isinstance(s, str) else "loscar://{}/{}.{}".format(*s) for s in shards)
    for server, expected in zip(parse_servers(text), shards, strict=True):
        if isinstance(expected, str):
            assert (server, type(server)) == (expected, str)
        else:
            assert isinstance(server, JoinUrl)
            assert (str(server), server.fingerprint, server.token) == expected


def test_formatted_join_url_does_not_contain_token() -> None:
    join_url = parse_server(JOIN_URL)
    assert f"{join_url} {join_url!r} {join_url:>50}".count(TOKEN) == 0
    assert copy.deepcopy(join_url).token == TOKEN  # type: ignore[attr-defined]


@given(st.integers(0, JOIN_URL.index(TOKEN)), st.integers(0, 12))
def test_truncated_join_url_is_rejected(start: int, missing: int) -> None:
    """The URL may be cut at either end. The error does not repeat the partial token, whose rest could be guessed."""
    text = JOIN_URL[start : len(JOIN_URL) - missing]
    assume(text != JOIN_URL)
    with pytest.raises(ConfigError) as raised:
        parse_servers(text)
    assert text[-10:] not in str(raised.value)


@given(st.integers(0, len(JOIN_URL) - 1))
def test_no_prefix_of_join_url_parses_as_server(length: int) -> None:
    with pytest.raises(ConfigError):
        parse_servers(JOIN_URL[:length])


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (f"{JOIN_URL}x", "server: the join URL is incomplete: copy it from loscar:// to its end"),
        (JOIN_URL[:-1], "the join URL is incomplete"),
        (JOIN_URL.replace("anna", "a b"), "the join URL is incomplete"),
        (JOIN_URL.replace(".0.", ".01."), "the join URL is incomplete"),
        (JOIN_URL.replace(FINGERPRINT, FINGERPRINT[1:]), "the join URL is incomplete"),
        (JOIN_URL.replace(":50051", ""), "server 'server.example': expected HOST:PORT"),
        (JOIN_URL.replace(":50051", ":50051,"), "server '': expected HOST:PORT"),
        (JOIN_URL.replace("loscar:", "https:"), "the join URL is incomplete"),
        (JOIN_URL.replace("server.", "server.."), "server..example is not a valid host name"),
        ("https://server.example:50051", "expected HOST:PORT without https://"),
        (f"{JOIN_URL};{JOIN_URL}", "server: expected a single server"),
        ("a:1,b:2", "server 'a:1,b:2': expected a single HOST:PORT"),
    ],
)
def test_invalid_join_urls_have_specific_errors(text: str, expected: str) -> None:
    with pytest.raises(ConfigError) as raised:
        parse_server(text)
    assert expected in str(raised.value)


def test_server_defaults_to_environment_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("LOSCAR_JOIN", raising=False)
    assert parse_servers(None) == (DEFAULT_SERVER,)
    monkeypatch.setenv("LOSCAR_JOIN", JOIN_URL)
    assert parse_server(None).token == TOKEN  # type: ignore[attr-defined]
    assert parse_server("a:1") == "a:1"
    monkeypatch.setenv("LOSCAR_JOIN", "nowhere")
    with pytest.raises(ConfigError, match="LOSCAR_JOIN 'nowhere': expected HOST:PORT"):
        parse_servers(None)


def test_join_url_can_be_read_from_file(tmp_path: Path) -> None:
    file = tmp_path / "join-url"
    with pytest.raises(ConfigError, match="join-url: No such file"):
        parse_server(f"@{file}")
    for text in (JOIN_URL, format_join_help(JOIN_URL), f'{{"join": "{JOIN_URL}"}}'):
        file.write_text(text, encoding="utf-8")
        assert parse_server(f"@{file}").token == TOKEN  # type: ignore[attr-defined]
    file.write_text("nothing", encoding="utf-8")
    with pytest.raises(ConfigError, match="join-url: the file contains no join URL"):
        parse_server(f"@{file}")


# --- the issuer ---------------------------------------------------------------------------------------------


@pytest.fixture
def issuer(tmp_path: Path) -> JoinUrlIssuer:
    directory = tmp_path / "kept"
    create_self_signed_certificate(directory / JoinUrlIssuer.IDENTITY_FILE)
    assert directory.stat().st_mode & 0o077 == 0
    assert [file.stat().st_mode & 0o777 for file in directory.iterdir()] == [0o600]
    new_issuer = JoinUrlIssuer(directory)
    new_issuer.set_addresses("a:1,b:2", "127.0.0.1:1")
    return new_issuer


def authenticate(issuer: JoinUrlIssuer, join_url: str) -> None:
    from loscar_proto.rpc.auth import ClientSecurity

    token = JoinUrl.parse(join_url).token
    asyncio.run(check_token(call_metadata(ClientSecurity(token)), issuer))


def test_join_url_is_valid_until_expired_or_revoked(issuer: JoinUrlIssuer, tmp_path: Path) -> None:
    default_url, soon = issuer.issue(), int(time.time()) + 1000
    anna, late = issuer.issue("anna", soon), issuer.issue("late", int(time.time()))
    for join_url in (default_url, anna, issuer.issue("late", soon)):
        authenticate(issuer, join_url)
    assert JoinUrlIssuer(tmp_path / "kept").issue() == default_url, "the URL must be the same after a restart"
    with pytest.raises(JoinUrlError, match=r"join URL late expired on \d{4}-\d\d-\d\d \d\d:\d\d UTC"):
        authenticate(issuer, late)
    JoinUrlIssuer(tmp_path / "kept").revoke("anna")  # Another process would revoke it like this.
    with pytest.raises(JoinUrlError, match="join URL anna has been revoked"):
        authenticate(issuer, anna)
    authenticate(issuer, default_url)
    with pytest.raises(ConfigError, match="join URL anna has been revoked"):
        issuer.issue("anna")
    issuer.revoke("1")
    with pytest.raises(JoinUrlError, match="revoked"):
        authenticate(issuer, default_url)
    authenticate(issuer, issuer.issue())
    with pytest.raises(ConfigError, match="the name 12 is reserved for the server's own join URLs"):
        issuer.issue("12")
    for name in ("", "a b", "a.b", "a\nb", "é", "x" * 33):
        for use in (issuer.issue, issuer.revoke):
            with pytest.raises(ConfigError, match="name must be 1 to 32 letters"):
                use(name)


def test_certificate_tolerates_clock_that_is_years_off(issuer: JoinUrlIssuer) -> None:
    certificate = x509.load_pem_x509_certificate(issuer.identity_path.read_bytes())
    assert certificate.not_valid_before_utc.year < 2000
    assert certificate.not_valid_after_utc.year > 2100


def test_forged_tokens_are_rejected(issuer: JoinUrlIssuer) -> None:
    """Modified tokens and tokens that were signed with another key are both invalid."""
    good = JoinUrl.parse(issuer.issue("anna", 10**10)).token
    name, expires, code = good.split(".")
    for token in (
        f"{name}.0.{code}",
        f"{name}.{10**10 + 1}.{code}",
        f"Anna.{expires}.{code}",
        f"{name}.{expires}.{code[:-1]}{'B' if code[-1] == 'A' else 'A'}",
        f"{name}.{expires}.",
        sign_token(bytes(32), name, int(expires)),
        f"{good} ",
        good[:-1],
        "",
    ):
        with pytest.raises(AuthenticationError, match="wrong token"):
            asyncio.run(check_token([("authorization", f"Bearer {token}")], issuer))
    with pytest.raises(AuthenticationError, match="wrong token"):
        asyncio.run(check_token([("authorization", good)], issuer))
    with pytest.raises(AuthenticationError, match="requires a token"):
        asyncio.run(check_token([], issuer))


@pytest.mark.parametrize("suffix", ["", "@relay.example", "@http:10.0.0.1:3340"])
def test_iroh_address_is_parsed_beside_the_ordinary_addresses(suffix: str) -> None:
    iroh = f"iroh:{'_' * 42}8{suffix}"
    url = JoinUrl.parse(f"loscar://iroh:1,b:2,{iroh}/{'f' * 43}.1.0.{'c' * 22}")
    assert url == "iroh:1,b:2"
    assert url.iroh == iroh
