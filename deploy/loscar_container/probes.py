"""Lets other processes in a server's container reach that server: the health check, and the command `phase`."""

from __future__ import annotations

import json
import socket
import sys
import tempfile
from argparse import Namespace
from pathlib import Path

from loscar_cli import options
from loscar_cli.commands import silence_grpc_log
from loscar_core.errors import LoscarError
from loscar_core.system.atomic_files import open_atomic
from loscar_proto.rpc.address import local_host, parse_address, parse_servers


def probe_file() -> Path:
    """Return the file in which the container's first process describes the server while its command runs."""
    return Path(tempfile.gettempdir(), "loscar-probe.json")


def write_probe(server: str, args: Namespace) -> None:
    """Let the probes connect to `server`, with the port and the security options of the parsed command `args`."""
    host, port = parse_address(args.listen, "--listen")
    probe_file().with_name("loscar-port").write_text(f"{local_host(host)} {port}\n")  # entry.sh reads this.
    probe = {name: getattr(args, name, None) for name in ("token_file", "tls_ca", "tls_cert", "insecure")}
    with open_atomic(probe_file(), mode=0o600) as file:  # A join URL contains a secret.
        file.write(json.dumps({"server": server, **probe}, default=str).encode())


def print_phase() -> int:
    """Print the run's phase and return 0 if the server replies. Otherwise, print the reason and return 1."""
    try:
        print(_read_phase())
    except (LoscarError, OSError) as error:
        print(error, file=sys.stderr)
        return 1
    return 0


def _read_phase() -> str:
    if not probe_file().exists():
        raise LoscarError("the container's command has not started yet, or has ended")
    probe = Namespace(**json.loads(probe_file().read_bytes()))
    server = parse_servers(probe.server)[0]
    if probe.tls_cert:  # The user's certificate is not valid for the loopback address.
        socket.create_connection(parse_address(server, "--listen")).close()
        return "listening"
    silence_grpc_log()
    from loscar_core.system import event_loops
    from loscar_proto.rpc.admin_client import AdminClient

    probe.token_file = probe.token_file and Path(probe.token_file)
    probe.tls_ca = probe.tls_ca and Path(probe.tls_ca)

    async def request_phase() -> str:
        async with AdminClient(server, options.read_client_security(probe)) as client:
            status = await client.status()
        return status.phase

    return event_loops.run(request_phase())
