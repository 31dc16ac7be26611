"""Runs `loscar` with much lower values for the timeouts and limits that have no command-line option."""

from __future__ import annotations

import sys

from loscar_cli.main import main
from loscar_proto.rpc import channel
from tests.harness.processes.limit_overrides import override_defaults

# Well-behaved test clients must meet the hello timeout too, even if the test process pauses to collect garbage.
HELLO_S, STALL_S, FETCHES = 2.0, 1.0, 2
MILLISECONDS = {"grpc.server_handshake_timeout_ms": 1000, "grpc.max_connection_idle_ms": 1000}


if __name__ == "__main__":
    override_defaults(max_fetches=FETCHES, hello_timeout_s=HELLO_S, stall_timeout_s=STALL_S)
    channel.SERVER_OPTIONS[:] = [(name, MILLISECONDS.get(name, value)) for name, value in channel.SERVER_OPTIONS]
    sys.exit(main())
