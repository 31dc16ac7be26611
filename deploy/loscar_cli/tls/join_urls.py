"""Sets up a server's token or join URLs: its certificate, its advertised addresses, and instructions for users."""

from __future__ import annotations

import contextlib
import shlex
import socket
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import psutil

from loscar_cli.extras import require_package
from loscar_core.errors import ConfigError
from loscar_core.system.private_files import load_or_create_owner_key, user_state_dir
from loscar_proto.rpc.address import format_address, is_loopback, is_private, local_host, parse_address
from loscar_proto.rpc.auth import ServerSecurity
from loscar_proto.rpc.iroh_address import read_relay_url
from loscar_proto.rpc.join_url import JoinUrl, JoinUrlIssuer
from loscar_proto.rpc.owner_token import OwnerToken
from loscar_server.config import ServerOptions

MAX_OWN_ADDRESSES = 4
_BRIDGES = "docker", "br-", "veth", "virbr", "vmnet", "vboxnet", "cni", "podman", "lxc", "lxd"
"""Prefixes of the interfaces that lead only to this machine's containers and virtual machines."""

_REMOTE_ADDRESSES = ((socket.AF_INET, "192.0.2.1"), (socket.AF_INET6, "2001:db8::1"))
"""Addresses reserved for documentation (RFC 5737, RFC 3849). The route to them is the default route."""


def enable_join_urls(
    options: ServerOptions, advertised: str | None, credentials_dir: Path | None = None
) -> ServerOptions:
    """Return `options` with join URLs and TLS enabled, if the server is remotely reachable and has no other security.

    Args:
        advertised: Value of `--advertise`. If given, join URLs are enabled even on a loopback address, as they are
            by `options.nat`.
        credentials_dir: Directory of the certificate. Defaults to the checkpoint directory, else `default_state_dir`.

    Raises:
        ConfigError: If the certificate cannot be read or written, an address is malformed, iroh is missing, or
            an option for join URLs is combined with other security options or a plain loopback address.
    """
    host, port = parse_address(options.listen, "--listen")
    if options.security != ServerSecurity():
        url_options = {"--advertise": advertised, "--credentials-dir": credentials_dir, "--nat": options.nat or None}
        for option, value in url_options.items():
            if value is not None:
                raise ConfigError(f"{option} is for join URLs, which other security options disable")
        return options
    if options.nat:
        require_package("iroh", "nat", "--nat")
        read_relay_url()  # Reject a malformed URL before creating any files.
    elif advertised is None and is_loopback(host):
        if credentials_dir is not None:
            raise ConfigError("--credentials-dir is for join URLs, which on a loopback address need --advertise")
        return options
    advertised_addresses(options.listen, advertised)  # Validate the addresses before creating any files.
    issuer = load_join_url_issuer(credentials_dir or options.checkpoint_dir or default_state_dir(port), make=True)
    return replace(options, security=ServerSecurity(issuer, issuer.identity_path, issuer.identity_path))


def require_token(options: ServerOptions) -> ServerOptions:
    """Return `options` with a token that admits only this account, if a loopback server would otherwise admit all.

    Raises:
        ResourceError: If the account's key cannot be stored.
    """
    security = options.security
    if security.token is not None or security.insecure or not is_loopback(parse_address(options.listen, "--listen")[0]):
        return options
    return replace(options, security=replace(security, token=OwnerToken(load_or_create_owner_key())))


def default_state_dir(port: int) -> Path:
    """Return the directory in which a server without a checkpoint directory keeps its certificate."""
    return user_state_dir() / str(port)


def load_join_url_issuer(directory: Path, *, make: bool = False) -> JoinUrlIssuer:
    """Return the join URL issuer of the server whose certificate is in `directory`.

    With `make`, a missing certificate is created.

    Raises:
        ConfigError: If the certificate is missing or cannot be read or written.
    """
    identity = directory / JoinUrlIssuer.IDENTITY_FILE
    try:
        if make and not identity.exists():
            from loscar_cli.tls.certificates import create_self_signed_certificate

            create_self_signed_certificate(identity)
        return JoinUrlIssuer(directory)
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", None) or "not a server's certificate and key"
        config_error = ConfigError(f"{identity}: {reason}")
        raise (
            config_error.with_hint("choose another directory for the run's files") if make else config_error
        ) from None


def advertised_addresses(listening: str, advertised: str | None) -> str:
    """Return the addresses to put in a server's join URLs, as HOST:PORT[,HOST:PORT…].

    Args:
        listening: Address that the server listens on, as HOST:PORT.
        advertised: Value of `--advertise`, as HOST[:PORT][,…]. None selects the listening address, with a wildcard
            host replaced by this machine's outbound address, which may be a VPN's, and its addresses in local networks.
    """
    host, port = parse_address(listening, "--listen")
    if advertised is None:
        hosts = [_outbound_address(), *_lan_addresses()] if host in ("0.0.0.0", "::") else [host]
        return ",".join(format_address(host, port) for host in list(dict.fromkeys(hosts))[:MAX_OWN_ADDRESSES])
    hosts = [text.strip() for text in advertised.split(",")]
    addresses = [text if ":" in text.rpartition("]")[2] else f"{text}:{port}" for text in hosts]
    for address in addresses:
        parse_address(address, "--advertise")
    return ",".join(addresses)


def _lan_addresses() -> list[str]:
    active = {name for name, link in psutil.net_if_stats().items() if link.isup and not name.startswith(_BRIDGES)}
    addresses = (
        entry for name, entries in sorted(psutil.net_if_addrs().items()) if name in active for entry in entries
    )
    hosts = (entry.address for entry in addresses if entry.family == socket.AF_INET)
    return [host for host in hosts if is_private(host) and not is_loopback(host)]


def _outbound_address() -> str:
    for family, remote in _REMOTE_ADDRESSES:
        # Connecting a UDP socket sends no packet. It only selects the route and the local address.
        with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((remote, 9))
            return str(probe.getsockname()[0])
    # A network without a default route rarely has a DNS server that knows this machine's name.
    return next(iter(_lan_addresses()), socket.gethostname())


def issue_server_join_url(issuer: JoinUrlIssuer, listening: str, advertised: str | None, iroh: str = "") -> str:
    """Store the server's addresses for later use by `loscar invite`, and return the server's own join URL."""
    host, port = parse_address(listening, "--listen")
    addresses = advertised_addresses(listening, advertised)
    issuer.set_addresses(f"{addresses},{iroh}" if iroh else addresses, format_address(local_host(host), port))
    return issuer.issue()


def format_join_command(join_url: str, arguments: Sequence[str]) -> str:
    """Return a shell command that joins a run. The URL is in a variable, because other accounts can read arguments."""
    return f"LOSCAR_JOIN={shlex.quote(join_url)} {shlex.join(['loscar', 'join', *arguments])}"


def format_join_help(join_url: str) -> str:
    """Return instructions for joining from another machine, with each command on its own line for easy copying."""
    command = format_join_command(join_url, ["--", "python", "train.py"])
    api_call = f'loscar.join("{join_url}", model)'
    note = format_private_address_note(join_url)
    instructions = (
        f"To join from another machine, run your training script like this:\n{command}\n"
        f"Or call this in your training loop:\n{api_call}\n"
        "To train the demo instead, replace `-- python train.py` with `--task digits`."
    )
    return instructions if note is None else f"{instructions}\n{note}"


def format_private_address_note(join_url: str) -> str | None:
    """Return a note if none of the addresses in a join URL can be reached from the internet, otherwise None."""
    url = JoinUrl.parse(join_url)
    if url.iroh:
        return None
    hosts = [parse_address(address, "--advertise")[0] for address in url.split(",")]
    if all(map(is_loopback, hosts)):
        scope = f"{hosts[0]} is a loopback address, so this join URL works only on this machine or through a tunnel"
    elif all(is_loopback(host) or is_private(host) for host in hosts):
        host = next(filter(is_private, hosts))
        scope = f"{host} is a private address, so this join URL works only within its network or VPN"
    else:
        return None
    return f"Note: {scope}. For other workers, add --nat, or forward the port and add --advertise PUBLIC_HOST."


def format_invite_help(issuer: JoinUrlIssuer, *, first: bool = False) -> str:
    """Return a line that points to `loscar invite`. Set `first` if no join URL has been printed yet."""
    purpose = "To get the join URL for other machines" if first else "To create or revoke join URLs"
    return f"{purpose}: loscar invite {shlex.quote(str(issuer.identity_path.parent.resolve()))}"
