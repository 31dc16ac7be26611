"""The iroh address in a join URL, `iroh:KEY[@RELAY]`, and the child process through which a client reaches it.

In the client's own process, iroh would compete with training for the interpreter lock, and its threads would not
survive a fork. A child process also tells the server at once when the client has been killed.
"""

from __future__ import annotations

import importlib.util
import os
import re
import subprocess
import sys
import threading
from pathlib import Path

from loscar_core.errors import ConfigError, ConnectError
from loscar_core.system.sockets import close_in_forked_children

_RELAY_HOST_PATTERN = r"[A-Za-z0-9.-]+(?::[0-9]{1,5})?"
IROH_ADDRESS_PATTERN = rf"iroh:[A-Za-z0-9_-]{{43}}(?:@(?:http:)?{_RELAY_HOST_PATTERN})?"

_lock = threading.Lock()
_forwarders: dict[str, tuple[subprocess.Popen[bytes], int]] = {}
"""The process and the port for each iroh address. A process exits when this one does, because its input then ends."""


def read_relay_url() -> str | None:
    """Return the URL in `LOSCAR_RELAY`, or None if it is not set. Raises `ConfigError` if it is malformed."""
    url = os.environ.get("LOSCAR_RELAY", "").removesuffix("/")
    if url and not re.fullmatch(f"https?://{_RELAY_HOST_PATTERN}", url):
        raise ConfigError(f"LOSCAR_RELAY must be https://HOST[:PORT] or http://HOST[:PORT], got {url!r}")
    return url or None


def open_forwarder(address: str) -> str:
    """Return a loopback HOST:PORT that leads to an iroh address. Blocks while its forwarder starts.

    Raises:
        ConnectError: iroh is not installed or does not start. Another address of the server may work later.
    """
    if importlib.util.find_spec("iroh") is None:
        hint = "in your clone of LOSCAR, run: pip install '.[nat]'"
        raise ConnectError(f"joining from another network needs iroh ({hint})").with_hint(hint)
    with _lock:
        if address not in _forwarders or _forwarders[address][0].poll() is not None:
            # Unlike `python -m`, a path keeps the files in the user's directory from hiding modules.
            command = [sys.executable, str(Path(__file__).with_name("iroh_tunnel.py")), address]
            process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True)
            assert process.stdout is not None
            if not (port := process.stdout.readline()):
                raise ConnectError(f"iroh did not start (exit code {process.wait()})")
            _forwarders[address] = process, int(port)
            close_in_forked_children([("127.0.0.1", int(port))])
        return f"127.0.0.1:{_forwarders[address][1]}"


def close_forwarder(address: str) -> str:
    """End the forwarder to an iroh address, and return "direct" or "relayed", or "" if it had no tunnel.

    Every tunnel begins on the relay, so this blocks for some seconds if an open tunnel is not direct yet.
    """
    if address not in _forwarders:
        return ""
    process, _ = _forwarders.pop(address)
    return process.communicate(b"route\n")[0].decode().strip()
