"""`loscar` with little patience: what no option changes is a hundred times shorter than it is."""

from __future__ import annotations

import sys
from dataclasses import dataclass

from loscar_cli.main import main
from loscar_proto.rpc import channel
from loscar_server import config

HELLO_S, STALL_S, FETCHES = 0.5, 1.0, 2
MILLISECONDS = {"grpc.server_handshake_timeout_ms": 500, "grpc.max_connection_idle_ms": 1000}


@dataclass(frozen=True, slots=True)
class Impatient(config.StreamLimits):
    """What is not among the options would not be shortened: then a test waits in vain."""

    max_fetches: int = FETCHES
    hello_timeout_s: float = HELLO_S
    stall_timeout_s: float = STALL_S


if __name__ == "__main__":
    config.StreamLimits = Impatient  # type: ignore[misc]
    channel.SERVER_OPTIONS[:] = [(name, MILLISECONDS.get(name, value)) for name, value in channel.SERVER_OPTIONS]
    sys.exit(main())
