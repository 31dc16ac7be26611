"""`loscar doctor`: looks for common problems.

A check returns what it found, or raises the error that a command would end with; or `Doubt`, for what works but may not
be wanted. The exit code is that of the first failed check.
"""

from __future__ import annotations

import contextlib
import errno
import importlib.util
import os
import re
import shutil
import sys
import time
from argparse import ArgumentParser, Namespace
from collections.abc import Callable, Iterator
from importlib import metadata
from pathlib import Path
from typing import TYPE_CHECKING, Any

from loscar_cli import options
from loscar_cli.commands import silence_grpc_log
from loscar_cli.strict_json import print_json
from loscar_core import PROTOCOL_VERSION
from loscar_core.errors import AuthenticationError, ConfigError, LoscarError, ResourceError, VersionMismatchError
from loscar_core.units import size

if TYPE_CHECKING:
    from loscar_proto.rpc.auth import ClientSecurity

MIN_FREE_DISK_BYTES = 1 << 30
EXPIRY_WARNING_DAYS = 14


class CheckWarning(Exception):
    """What works, but may not be wanted."""


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument("--server", metavar="HOST:PORT", help="is this server reachable?")
    parser.add_argument("--listen", metavar="HOST:PORT", help="could a server listen here?")
    parser.add_argument("--server-cert", metavar="FILE", type=Path, help="look at a server's certificate")
    parser.add_argument("--server-key", metavar="FILE", type=Path, help="and whether this key belongs to it")
    parser.add_argument("--task", help="are this task's data there?")
    parser.add_argument("--data-dir", metavar="DIR", type=Path, help="where they should be")
    parser.add_argument("--output", metavar="DIR", type=Path, help="can this folder be written?")
    options.add_json(parser)
    options.add_client_security(parser)


def run(args: Namespace) -> int:
    silence_grpc_log()
    findings = []
    for name, check in select_checks(args):
        state, code = "ok", 0
        try:
            text = check()
        except CheckWarning as doubt:
            state, text = "warning", str(doubt)
        except LoscarError as error:
            state, text, code = "failed", f"{error}; {error.hint}", error.exit_code
        findings.append({"check": name, "state": state, "text": text, "exit_code": code})
        if not args.json:
            print(f"{state:<8} {name}: {text}")
    if args.json:
        print_json(findings)
    return next((int(str(f["exit_code"])) for f in findings if f["exit_code"]), 0)


def select_checks(args: Namespace) -> Iterator[tuple[str, Callable[[], str]]]:
    """Those that were asked for, in order."""
    security = options.read_client_security(args)
    if args.server_key is not None and args.server_cert is None:
        raise ConfigError("--server-key needs --server-cert: the certificate that it should belong to")
    yield (
        "loscar",
        lambda: f"{metadata.version('loscar')}, protocol {PROTOCOL_VERSION}, Python {sys.version.split()[0]}",
    )
    yield "packages", check_packages
    yield "torch", check_torch
    if args.listen is not None:
        yield "listen", lambda: check_listen_address(args.listen)
    if args.server_cert is not None:
        yield "server certificate", lambda: check_certificate(args.server_cert, args.server_key, args.tls_ca)
    if args.tls_ca is not None:
        yield "authority", lambda: check_certificate(args.tls_ca)
    if args.tls_cert is not None:
        yield "own certificate", lambda: check_certificate(args.tls_cert, args.tls_key)
    if args.server is not None or os.environ.get("LOSCAR_JOIN"):
        yield "server", lambda: check_server(args.server, security)
    if args.task is not None:
        yield "task", lambda: check_task(args.task, args.data_dir)
    if args.output is not None:
        yield "out", lambda: check_output_dir(args.output)


def check_packages() -> str:
    """What loscar itself needs, in the versions that it needs."""
    found = []
    for wanted in metadata.requires("loscar") or ():
        match = re.fullmatch(r"([\w-]+)>=([\d.]+)", wanted)
        if match is not None:  # and not an extra's, or another system's
            name, least = match.groups()
            try:
                version = metadata.version(name)
            except metadata.PackageNotFoundError:
                raise ConfigError(f"{name} is not installed").with_hint("pip install loscar") from None
            if _numbers(version) < _numbers(least):
                raise VersionMismatchError(f"{name} {version}: at least {least} is needed")
            found.append(f"{name} {version}")
    return ", ".join(found)


def _numbers(version: str) -> tuple[int, ...]:
    return tuple(int(p) for p in version.split("+")[0].split(".")[:3] if p.isdigit())


def check_torch() -> str:
    if importlib.util.find_spec("torch") is None:
        raise CheckWarning("not installed; workers need it: pip install 'loscar[worker]'")
    return metadata.version("torch")


def check_listen_address(address: str) -> str:
    from loscar_proto.rpc.address import check_port_free, parse_address

    check_port_free(*parse_address(address, "--listen"))
    return f"{address} is free"


def check_certificate(path: Path, key: Path | None = None, ca: Path | None = None) -> str:
    """Whether it is one, fits its key and its authority, and is valid now."""
    import datetime

    from cryptography import x509
    from cryptography.exceptions import InvalidSignature
    from cryptography.hazmat.primitives.serialization import load_pem_private_key

    found = _pem(path, x509.load_pem_x509_certificate, "certificate")
    if key is not None:
        private = _pem(key, lambda data: load_pem_private_key(data, None), "key without a password")
        if private.public_key() != found.public_key():
            raise ConfigError(f"{key} does not belong to {path}")
    if ca is not None:
        try:
            found.verify_directly_issued_by(_pem(ca, x509.load_pem_x509_certificate, "certificate"))
        except (ValueError, TypeError, InvalidSignature):
            raise AuthenticationError(f"{path} was not signed by {ca}") from None
    now = datetime.datetime.now(datetime.UTC)
    left = found.not_valid_after_utc - now
    if found.not_valid_before_utc > now:
        since = f"{found.not_valid_before_utc:%Y-%m-%d %H:%M} UTC"
        raise AuthenticationError(f"{path} is valid only from {since}: is the clock right?")
    if left.total_seconds() <= 0:
        raise AuthenticationError(f"{path} expired on {found.not_valid_after_utc:%Y-%m-%d}")
    text = f"{path} is valid for {left.days} days more"
    if key is not None and os.name == "posix" and key.stat().st_mode & 0o077:
        raise CheckWarning(f"{text}; {key} can be read by others: chmod 600 {key}")
    if left.days < EXPIRY_WARNING_DAYS:
        raise CheckWarning(text)
    return text


def _pem(path: Path, load: Callable[[bytes], Any], what: str) -> Any:
    try:
        return load(path.read_bytes())
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror}") from None
    except (ValueError, TypeError):
        raise ConfigError(f"{path} holds no {what}") from None


def check_server(given: str | None, security: ClientSecurity) -> str:
    import asyncio

    from loscar_proto.rpc.address import parse_server
    from loscar_proto.rpc.admin_client import Client

    async def ask() -> str:
        client = Client(address, security)
        try:
            started = time.monotonic()
            reply = await client.status()
            took_s = time.monotonic() - started
        finally:
            await client.close()
        if reply.protocol_version != PROTOCOL_VERSION:
            text = f"{address} speaks protocol {reply.protocol_version}, this is {PROTOCOL_VERSION}"
            raise VersionMismatchError(text)
        run = f"run {reply.run_name}, {reply.phase}, round {reply.round}, {len(reply.members)} members"
        return f"{address} answered in {took_s * 1000:.0f} ms: {run}"

    address = parse_server(given, "--server")
    return asyncio.run(ask())


def check_task(name: str, data_dir: Path | None) -> str:
    if importlib.util.find_spec("torch") is None:
        raise ConfigError("tasks need PyTorch").with_hint("pip install 'loscar[worker]'")
    from loscar.tasks import load_task

    loaded = load_task(name, data_dir)
    return f"{name}: {len(loaded.train)} training samples, {len(loaded.test)} for testing"


def check_output_dir(out: Path) -> str:
    """Whether something can be written there, or where it would be made."""
    existing = next(path for path in (out, *out.parents) if path.exists())
    probe = existing / ".loscar-doctor"
    try:
        free = shutil.disk_usage(existing).free
        try:
            probe.write_bytes(bytes(1 << 16))
        finally:
            with contextlib.suppress(NotADirectoryError):
                probe.unlink(missing_ok=True)
    except OSError as error:
        kind = ResourceError if error.errno in (errno.ENOSPC, errno.EDQUOT) else ConfigError
        raise kind(f"{existing} cannot be written: {error.strerror}") from None
    text = f"{existing} can be written, {size(free)} are free"
    if free < MIN_FREE_DISK_BYTES:
        raise CheckWarning(text)
    return text
