"""Gives a host's workers a fixed address for the tunnel to the server.

After a lost connection, sshd may hold the old session's port for hours. Each session therefore forwards a new port, but
a running worker cannot change its addresses.
"""

from __future__ import annotations

import socket
from contextlib import suppress
from pathlib import Path
from threading import Thread

from loscar_cli.hosts.remote.workspace import read_json

BUFFER_BYTES = 1 << 18

MAX_PROBE_BYTES = 4096
"""A worker may check the certificate at an address that it then does not use. That takes fewer bytes than this."""


class TunnelRelay:
    """Forwards each connection to the loopback port that `port_file` names at that moment, until this process exits.

    Attributes:
        address: HOST:PORT of the relay.
        is_used: Whether a worker has chosen the tunnel.
    """

    def __init__(self, port_file: Path) -> None:
        self._port_file = port_file
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self.is_used = False
        Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        while True:
            client, _ = self._listener.accept()
            Thread(target=self._serve, args=[client], daemon=True).start()

    def _serve(self, client: socket.socket) -> None:
        with (
            client,
            suppress(OSError),
            socket.create_connection(("127.0.0.1", read_json(self._port_file, 0))) as tunnel,
        ):
            download = Thread(target=self._copy, args=[tunnel, client], daemon=True)
            download.start()
            self._copy(client, tunnel)
            download.join()

    def _copy(self, source: socket.socket, target: socket.socket) -> None:
        num_bytes = 0
        with suppress(OSError):
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(BUFFER_BYTES):
                target.sendall(data)
                num_bytes += len(data)
                self.is_used |= num_bytes > MAX_PROBE_BYTES
        with suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)  # This also ends the opposite direction.
