"""`loscar doctor`: checks for common setup problems.

Each check returns a description of its result, raises `CheckWarning` for a possible problem, or raises the LoscarError
that a real command would fail with. The exit code is that of the first failed check.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import importlib.util
import re
import shutil
import sys
import time
from argparse import ArgumentParser, Namespace
from collections.abc import Callable, Iterator
from importlib import metadata
from pathlib import Path

from loscar_cli import options
from loscar_cli.commands import silence_grpc_log
from loscar_cli.extras import install_hint, require_torch
from loscar_cli.strict_json import print_json
from loscar_core import PROTOCOL_VERSION
from loscar_core.errors import ConfigError, LoscarError, ResourceError, VersionMismatchError
from loscar_core.system import require_unix
from loscar_core.units import format_bytes
from loscar_proto.rpc.address import check_port_free, find_default_server, parse_address, parse_server
from loscar_proto.rpc.auth import ClientSecurity
from loscar_proto.rpc.iroh_address import close_forwarder
from loscar_proto.rpc.join_url import JoinUrl

MIN_FREE_DISK_BYTES = 1 << 30


class CheckWarning(Exception):
    """Raised by a check that passed but found a possible problem, such as little free disk space."""


def add_arguments(parser: ArgumentParser) -> None:
    options.add_server_address(parser)
    parser.add_argument("--listen", metavar="HOST:PORT", help="check that a server can listen on this address")
    parser.add_argument("--task", help="check that this task and its data can be loaded")
    parser.add_argument("--data-dir", metavar="DIR", type=Path, help="directory with the task's data")
    parser.add_argument("--output", metavar="DIR", type=Path, help="check that this directory is writable")
    options.add_json_option(parser)
    options.add_client_security(parser)


def run(args: Namespace) -> int:
    silence_grpc_log()
    if args.task is None:
        options.reject_given(args, ["data_dir"], "needs --task")
    findings = []
    exit_code = 0
    for name, check in select_checks(args):
        state, code = "ok", 0
        try:
            text = check()
        except CheckWarning as warning:
            state, text = "warning", str(warning)
        except LoscarError as error:
            state, text, code = "failed", f"{error}; {error.hint}", error.exit_code
        exit_code = exit_code or code
        findings.append({"check": name, "state": state, "text": text, "exit_code": code})
        if not args.json:
            print(f"{state:<8} {name}: {text}")
    if args.json:
        print_json(findings)
    return exit_code


def select_checks(args: Namespace) -> Iterator[tuple[str, Callable[[], str]]]:
    """Yield the name and function of each check that the command line requests."""
    security = options.read_client_security(args)
    yield (
        "loscar",
        lambda: f"{metadata.version('loscar')}, protocol {PROTOCOL_VERSION}, Python {sys.version.split()[0]}",
    )
    yield "packages", check_packages
    yield "torch", check_torch
    if args.listen is not None:
        yield "listen", lambda: check_listen_address(args.listen)
    if args.server is not None or find_default_server() is not None:
        yield "server", lambda: check_server(args.server, security)
    elif args.listen is None:
        yield "server", report_missing_join_url
    if args.task is not None:
        yield "task", lambda: check_task(args.task, args.data_dir)
    if args.output is not None:
        yield "out", lambda: check_output_dir(args.output)


def check_packages() -> str:
    """Check that the required dependencies are installed in at least their minimum versions, and list them."""
    installed = []
    for requirement in metadata.requires("loscar") or ():
        match = re.fullmatch(r"([\w-]+)>=([\d.]+)", requirement)
        if match is not None:  # Requirements of extras and other platforms do not match.
            name, minimum = match.groups()
            try:
                version = metadata.version(name)
            except metadata.PackageNotFoundError:
                raise ConfigError(f"{name} is not installed").with_hint(
                    "in your clone of LOSCAR, run: pip install ."
                ) from None
            if _version_tuple(version) < _version_tuple(minimum):
                raise VersionMismatchError(f"{name} {version}: at least {minimum} is needed")
            installed.append(f"{name} {version}")
    return ", ".join(installed)


def _version_tuple(version: str) -> tuple[int, ...]:
    return tuple(int(p) for p in version.split("+")[0].split(".")[:3] if p.isdigit())


def check_torch() -> str:
    if importlib.util.find_spec("torch") is None:
        raise CheckWarning(f"not installed, but workers need it; {install_hint('worker')}")
    return metadata.version("torch")


def check_listen_address(address: str) -> str:
    require_unix("`loscar server`")
    check_port_free(*parse_address(address, "--listen"))
    return f"{address} is free"


def report_missing_join_url() -> str:
    raise CheckWarning("not checked, since no join URL was given; pass the URL that `loscar launch` prints")


def check_server(target: str | None, security: ClientSecurity) -> str:
    from loscar_proto.rpc.admin_client import AdminClient

    async def query_status() -> str:
        async with AdminClient(address, security) as client:
            started = time.perf_counter()
            reply = await client.status()
            elapsed_s = time.perf_counter() - started
            route = close_forwarder(address.iroh) if isinstance(address, JoinUrl) else ""
        if reply.protocol_version != PROTOCOL_VERSION:
            text = f"{address} uses protocol {reply.protocol_version}, but this client uses {PROTOCOL_VERSION}"
            raise VersionMismatchError(text)
        run = f"run {reply.run_name}, {reply.phase}, round {reply.round}, {len(reply.members)} workers"
        server = f"the server's iroh address ({route})" if route else address
        return f"{server} replied in {elapsed_s * 1000:.0f} ms: {run}"

    address = parse_server(target)
    return asyncio.run(query_status())


def check_task(name: str, data_dir: Path | None) -> str:
    require_torch()
    from loscar_lab.tasks import load_task

    loaded = load_task(name, data_dir)
    return f"{name}: {len(loaded.train)} training samples, {len(loaded.test)} for testing"


def check_output_dir(output: Path) -> str:
    """Check that `output`, or its nearest existing parent directory, is writable and has enough free space."""
    existing = next(path for path in (output, *output.parents) if path.exists())
    probe = existing / ".loscar-doctor"
    try:
        free = shutil.disk_usage(existing).free
        try:
            probe.write_bytes(bytes(1 << 16))
        finally:
            with contextlib.suppress(NotADirectoryError):
                probe.unlink(missing_ok=True)
    except OSError as error:
        error_type = ResourceError if error.errno in (errno.ENOSPC, errno.EDQUOT) else ConfigError
        raise error_type(f"{existing} cannot be written: {error.strerror}") from None
    text = f"{existing} can be written, {format_bytes(free)} are free"
    if free < MIN_FREE_DISK_BYTES:
        raise CheckWarning(text)
    return text
