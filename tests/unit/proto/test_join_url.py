"""Tickets as text: what is in them, how they are told from addresses, and what their issuer accepts."""

from __future__ import annotations

import asyncio
import copy
import time
from itertools import chain
from pathlib import Path

import pytest
from cryptography import x509
from hypothesis import assume, given
from hypothesis import strategies as st

from loscar_cli.tls.certificates import create_identity
from loscar_cli.tls.join_urls import format_join_help
from loscar_core.errors import AuthenticationError, ConfigError, JoinUrlError
from loscar_proto.rpc.address import DEFAULT_SERVER, parse_server, parse_servers
from loscar_proto.rpc.auth import call_metadata, check_token
from loscar_proto.rpc.join_url import JoinUrl, JoinUrlIssuer, compute_fingerprint, sign_token

FINGERPRINT = compute_fingerprint(b"a certificate")
TOKEN = sign_token(bytes(32), "anna", 0)
WHOLE = f"loscar://server.example:50051/{FINGERPRINT}.{TOKEN}"

hosts = st.one_of(st.ip_addresses(v=4).map(str), st.ip_addresses(v=6).map("[{}]".format), st.just("a-b.example"))
addresses = st.builds("{}:{}".format, hosts, st.integers(1, 65535))
names = st.text("abcXYZ019_-", min_size=1, max_size=32)
tickets = st.builds(
    lambda where, certificate, secret, name, expires: (
        ",".join(where),
        compute_fingerprint(certificate),
        sign_token(secret, name, expires),
    ),
    st.lists(addresses, min_size=1, max_size=3),
    st.binary(max_size=40),
    st.binary(min_size=32, max_size=32),
    names,
    st.integers(0, 10**11 - 1),
)


@given(st.lists(st.lists(st.one_of(tickets, addresses), min_size=1, max_size=3), min_size=1, max_size=3))
def test_tickets_and_addresses_go_together(shards: list[list[tuple[str, str, str] | str]]) -> None:
    """In any number and order: a ticket's own commas and semicolons between shards are told apart."""
    text = ";".join(
        ",".join(s if isinstance(s, str) else "loscar://{}/{}.{}".format(*s) for s in each) for each in shards
    )
    found = parse_servers(text)
    assert [len(each) for each in found] == [len(each) for each in shards]
    for server, said in zip(chain(*found), chain(*shards), strict=True):
        if isinstance(said, str):
            assert (server, type(server)) == (said, str)
        else:
            assert isinstance(server, JoinUrl)
            assert (str(server), server.fingerprint, server.token) == said


def test_no_text_of_a_ticket_has_its_token() -> None:
    ticket = parse_server(WHOLE, "--join")
    assert f"{ticket} {ticket!r} {ticket:>50}".count(TOKEN) == 0
    assert copy.deepcopy(ticket).token == TOKEN  # type: ignore[attr-defined]


@given(st.integers(0, WHOLE.index(TOKEN)), st.integers(0, 12))
def test_a_ticket_that_was_not_copied_whole_is_noticed(start: int, missing: int) -> None:
    """At either end; what could be completed by guessing is not repeated."""
    text = WHOLE[start : len(WHOLE) - missing]
    assume(text != WHOLE)
    with pytest.raises(ConfigError) as found:
        parse_servers(text, "--join")
    assert text[-10:] not in str(found.value)


@given(st.integers(0, len(WHOLE) - 1))
def test_no_beginning_of_a_ticket_is_taken_for_another_server(length: int) -> None:
    with pytest.raises(ConfigError):
        parse_servers(WHOLE[:length], "--join")


@pytest.mark.parametrize(
    ("text", "said"),
    [
        (f"{WHOLE}x", "--join: the join URL is incomplete: copy it from loscar:// to its end"),
        (WHOLE[:-1], "the join URL is incomplete"),
        (WHOLE.replace("anna", "a b"), "the join URL is incomplete"),
        (WHOLE.replace(".0.", ".01."), "the join URL is incomplete"),
        (WHOLE.replace(FINGERPRINT, FINGERPRINT[1:]), "the join URL is incomplete"),
        (WHOLE.replace(":50051", ""), "--join 'server.example': expected HOST:PORT"),
        (WHOLE.replace(":50051", ":50051,"), "--join '': expected HOST:PORT"),
        (WHOLE.replace("loscar:", "https:"), "the join URL is incomplete"),
        (WHOLE.replace("server.", "server.."), "server..example is not a valid host name"),
        ("https://server.example:50051", "expected HOST:PORT without https://"),
        (f"{WHOLE};{WHOLE}", "--join: expected a single server"),
        (f"{WHOLE},a:1", "--join: expected a single server"),
    ],
)
def test_bad_tickets_are_told_apart(text: str, said: str) -> None:
    with pytest.raises(ConfigError) as found:
        parse_server(text, "--join")
    assert said in str(found.value)


def test_the_environment_names_the_server(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("LOSCAR_JOIN", raising=False)
    assert parse_servers(None) == ((DEFAULT_SERVER,),)
    monkeypatch.setenv("LOSCAR_JOIN", WHOLE)
    assert parse_server(None, "--server").token == TOKEN  # type: ignore[attr-defined]
    assert parse_server("a:1", "--server") == "a:1"
    monkeypatch.setenv("LOSCAR_JOIN", "nowhere")
    with pytest.raises(ConfigError, match="LOSCAR_JOIN 'nowhere': expected HOST:PORT"):
        parse_servers(None, "--server")


def test_a_file_may_have_the_ticket(tmp_path: Path) -> None:
    file = tmp_path / "ticket"
    with pytest.raises(ConfigError, match="ticket: No such file"):
        parse_server(f"@{file}", "--join")
    for text in (WHOLE, format_join_help(WHOLE), f'{{"join": "{WHOLE}"}}'):
        file.write_text(text, encoding="utf-8")
        assert parse_server(f"@{file}", "--join").token == TOKEN  # type: ignore[attr-defined]
    file.write_text("nothing", encoding="utf-8")
    with pytest.raises(ConfigError, match="ticket: the file contains no join URL"):
        parse_server(f"@{file}", "--join")


# --- the server's side --------------------------------------------------------------------------------------


@pytest.fixture
def issuer(tmp_path: Path) -> JoinUrlIssuer:
    folder = tmp_path / "kept"
    create_identity(folder / JoinUrlIssuer.IDENTITY_FILE)
    assert folder.stat().st_mode & 0o077 == 0
    assert [file.stat().st_mode & 0o777 for file in folder.iterdir()] == [0o600]
    made = JoinUrlIssuer(folder)
    made.set_addresses("a:1,b:2", "127.0.0.1:1")
    return made


def opens(issuer: JoinUrlIssuer, ticket: str) -> None:
    from loscar_proto.rpc.auth import ClientSecurity

    token = JoinUrl.parse(ticket).token
    asyncio.run(check_token(call_metadata(ClientSecurity(token)), issuer))


def test_a_ticket_opens_its_own_server_until_it_expires_or_is_withdrawn(issuer: JoinUrlIssuer, tmp_path: Path) -> None:
    own, soon = issuer.issue(), int(time.time()) + 1000
    anna, late = issuer.issue("anna", soon), issuer.issue("late", int(time.time()))
    for ticket in (own, anna, issuer.issue("late", soon)):
        opens(issuer, ticket)
    assert JoinUrlIssuer(tmp_path / "kept").issue() == own, "it is the same after a restart"
    with pytest.raises(JoinUrlError, match=r"join URL late expired on \d{4}-\d\d-\d\d \d\d:\d\d UTC"):
        opens(issuer, late)
    JoinUrlIssuer(tmp_path / "kept").revoke("anna")  # as another process does
    with pytest.raises(JoinUrlError, match="join URL anna has been revoked"):
        opens(issuer, anna)
    opens(issuer, own)
    with pytest.raises(ConfigError, match="join URL anna has been revoked"):
        issuer.issue("anna")
    issuer.revoke("1")
    with pytest.raises(JoinUrlError, match="revoked"):
        opens(issuer, own)
    opens(issuer, issuer.issue())
    with pytest.raises(ConfigError, match="the name 12 is reserved for the server's own join URLs"):
        issuer.issue("12")
    for name in ("", "a b", "a.b", "a\nb", "é", "x" * 33):
        for use in (issuer.issue, issuer.revoke):
            with pytest.raises(ConfigError, match="name must be 1 to 32 letters"):
                use(name)


def test_a_clock_that_is_years_slow_keeps_nobody_out(issuer: JoinUrlIssuer) -> None:
    certificate = x509.load_pem_x509_certificate(issuer.identity_path.read_bytes())
    assert certificate.not_valid_before_utc.year < 2000
    assert certificate.not_valid_after_utc.year > 2100


def test_nobody_else_can_make_a_ticket(issuer: JoinUrlIssuer) -> None:
    """Neither by changing one, nor with another server's key."""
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
