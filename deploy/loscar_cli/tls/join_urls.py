"""A server's tickets: where it keeps what they need, which addresses they have, and what others are told."""

from __future__ import annotations

import contextlib
import os
import shlex
import socket
from dataclasses import replace
from pathlib import Path

from loscar_core.errors import ConfigError
from loscar_proto.rpc.address import format_address, is_loopback, parse_address
from loscar_proto.rpc.auth import ServerSecurity
from loscar_proto.rpc.join_url import JoinUrlIssuer
from loscar_server.config import ServerOptions

_FAR = ((socket.AF_INET, "192.0.2.1"), (socket.AF_INET6, "2001:db8::1"))
"""Addresses for documentation (RFC 5737, RFC 3849): the way to them is the way to any far machine."""


def enable_join_urls(options: ServerOptions, advertised: str | None, kept: Path | None = None) -> ServerOptions:
    """The options of a server that lets others in by tickets, if others can reach it and nothing else protects it.

    Args:
        advertised: see `reachable`; tickets are also made for a loopback address that is advertised.
        kept: the folder of the certificate; None stands for that of the checkpoints, or else `state_folder`.

    Raises:
        ConfigError: the certificate cannot be read or written, or the addresses are malformed.
    """
    host, port = parse_address(options.listen, "--listen")
    if options.security != ServerSecurity():
        for option, given in (("--advertise", advertised), ("--credentials-dir", kept)):
            if given is not None:
                raise ConfigError(f"{option} is for tickets: a server with other security options makes none")
        return options
    if advertised is None and is_loopback(host):
        return options
    advertised_addresses(options.listen, advertised)  # raises before anything is made
    issuer = open_issuer(kept or options.checkpoint_dir or default_state_dir(port), make=True)
    return replace(options, security=ServerSecurity(issuer, issuer.identity_path, issuer.identity_path))


def default_state_dir(port: int) -> Path:
    """Where a server without checkpoints keeps its certificate."""
    return Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local" / "state") / "loscar" / str(port)


def open_issuer(folder: Path, *, make: bool = False) -> JoinUrlIssuer:
    """The issuer of the tickets of the server whose certificate is in this folder.

    Args:
        make: make the certificate if there is none.

    Raises:
        ConfigError: there is none, or it cannot be read or written.
    """
    identity = folder / JoinUrlIssuer.IDENTITY_FILE
    try:
        if make and not identity.exists():
            from loscar_cli.tls.certificates import create_identity

            create_identity(identity)
        return JoinUrlIssuer(folder)
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", None) or "not a server's certificate and key"
        refused = ConfigError(f"{identity}: {reason}")
        raise (refused.with_hint("choose another folder with --checkpoint-dir") if make else refused) from None


def advertised_addresses(listening: str, advertised: str | None) -> str:
    """The addresses in a server's tickets, HOST:PORT[,HOST:PORT…].

    Args:
        listening: where it listens, HOST:PORT.
        advertised: HOST[:PORT][,…]; None stands for the address of this machine that others see.
    """
    host, port = parse_address(listening, "--listen")
    if advertised is None:
        return format_address(_outward() if host in ("0.0.0.0", "::") else host, port)
    hosts = [text.strip() for text in advertised.split(",")]
    addresses = [text if ":" in text.rpartition("]")[2] else f"{text}:{port}" for text in hosts]
    for address in addresses:
        parse_address(address, "--advertise")
    return ",".join(addresses)


def _outward() -> str:
    for family, far in _FAR:
        # Connecting a datagram socket sends nothing: it only finds the way.
        with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((far, 9))
            return str(probe.getsockname()[0])
    return socket.gethostname()


def issue_server_join_url(issuer: JoinUrlIssuer, listening: str, advertised: str | None) -> str:
    """The ticket of the server that listens here, which `loscar invite` has from now on too."""
    host, port = parse_address(listening, "--listen")
    here = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host)
    issuer.set_addresses(advertised_addresses(listening, advertised), format_address(here, port))
    return issuer.issue()


def format_join_help(ticket: str) -> str:
    """What to enter on another machine. Each command is a line of its own, to be copied whole."""
    command = shlex.join(["loscar", "worker", "--join", ticket])
    return f'Another machine joins with\n{command}\nand a loop of your own with\nloscar.join("{ticket}", model)'


def format_invite_help(issuer: JoinUrlIssuer, *, first: bool = False) -> str:
    """Where tickets come from: further ones, or the first."""
    return f"{'The ticket for other machines' if first else 'Further tickets, and their end'}: {_inviting(issuer)}"


def _inviting(issuer: JoinUrlIssuer) -> str:
    return shlex.join(["loscar", "invite", str(issuer.identity_path.parent.resolve())])


def format_connection_help(listening: str, security: ServerSecurity) -> tuple[str, str]:
    """The options with which `loscar worker` and `loscar fetch` find a server, without any secret, and a remark."""
    if isinstance(security.token, JoinUrlIssuer):
        return (
            "--join TICKET",
            f"The server has printed the ticket. On its machine, {_inviting(security.token)} does so too.",
        )
    options = ["--server", advertised_addresses(listening, None)]
    options += [] if security.certificate is None else ["--tls-ca", "ca.pem"]
    options += [] if security.client_ca is None else ["--tls-cert", "NAME.pem", "--tls-key", "NAME-key.pem"]
    options += [] if security.token is None else ["--token-file", "token"]
    near = is_loopback(parse_address(listening, "--listen")[0])
    return " ".join(options), "Only the server's own machine reaches this address, or a tunnel to it." if near else ""
