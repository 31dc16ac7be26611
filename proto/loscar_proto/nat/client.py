"""Starts and queries the child processes that forward a client's connections through iroh.

In the client's own process, iroh would compete with training for the interpreter lock, and its threads and sockets
would not survive a fork. A child process also tells the server at once when the client has been killed.
"""

from __future__ import annotations

import contextlib
import importlib.util
import subprocess
import sys
import threading
from pathlib import Path

from loscar_core.errors import ConnectError
from loscar_proto.nat.address import IrohAddress
from loscar_proto.system.sockets import close_in_forked_children

_lock = threading.Lock()
_forwarders: dict[IrohAddress, tuple[subprocess.Popen[str], int]] = {}
"""The process and the port for each server. A process exits when this one does, because its input then ends."""


def open_forwarder(address: IrohAddress) -> str:
    """Return a loopback HOST:PORT that leads to the server at `address`. Blocks while a forwarder starts.

    Raises:
        ConnectError: iroh is not installed or does not start. Another address of the server may work later.
    """
    if importlib.util.find_spec("iroh") is None:
        hint = "in your clone of LOSCAR, run: pip install '.[nat]'"
        raise ConnectError(f"joining from another network needs iroh ({hint})").with_hint(hint)
    with _lock:
        if address not in _forwarders or _forwarders[address][0].poll() is not None:
            # Unlike `python -m`, a path keeps the files in the user's directory from hiding modules.
            command = [sys.executable, str(Path(__file__).with_name("forwarder.py")), str(address)]
            pipe = subprocess.PIPE
            process = subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, bufsize=1, start_new_session=True)
            assert process.stdout is not None
            port = process.stdout.readline()
            if not port:
                raise ConnectError(f"iroh did not start (exit code {process.wait()})")
            _forwarders[address] = process, int(port)
            close_in_forked_children([("127.0.0.1", int(port))])
        return f"127.0.0.1:{_forwarders[address][1]}"


def describe_tunnel(address: IrohAddress) -> str:
    """Return `DIRECT`, `RELAYED` or the reason of a failure for the last tunnel to `address`; empty if none. Blocks."""
    with _lock, contextlib.suppress(KeyError, OSError):
        process, _ = _forwarders[address]
        assert process.stdin is not None
        assert process.stdout is not None
        process.stdin.write("\n")
        return str(process.stdout.readline()).strip()
    return ""
