"""Finds the server and measures the link in a supervisor, while its script is still importing.

The script cannot do that itself: it may still fork, and gRPC does not work in the child of a process that has used it.
The results reach the script through a file. They only save round trips, so a script that finds none joins without them.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import astuple
from pathlib import Path
from typing import NamedTuple

from loscar.client.link_probe import LinkProbe
from loscar_core.errors import LoscarError
from loscar_core.protocol.link_speed import LinkSpeed
from loscar_proto.rpc.auth import ClientSecurity
from loscar_proto.rpc.channel import connect, find_server
from loscar_proto.rpc.join_url import JoinUrl

FILE_NAME = "link.json"

MEASUREMENT_TIMEOUT_S = 4.0
"""The measurement of a slower link is given up, so that it does not compete with the script's own traffic."""


class EarlyLink(NamedTuple):
    """The result of `find_server` and the speed of the link, each as far as it is known."""

    server: tuple[str, bytes] | None = None
    speed: LinkSpeed | None = None

    @classmethod
    def read(cls, directory: Path) -> EarlyLink:
        try:
            server, speed = json.loads((directory / FILE_NAME).read_text(encoding="utf-8"))
        except (OSError, ValueError):
            return cls()
        return cls(server and (server[0], bytes.fromhex(server[1])), speed and LinkSpeed(*speed))

    def write(self, directories: Sequence[Path]) -> None:
        text = json.dumps([self.server and (self.server[0], self.server[1].hex()), self.speed and astuple(self.speed)])
        for directory in directories:
            (directory / FILE_NAME).write_text(text, encoding="utf-8")


async def prepare_link(target: str, security: ClientSecurity, directories: Sequence[Path]) -> None:
    """Write the `EarlyLink` to the server at `target` into each directory. The scripts report any failure."""
    with suppress(LoscarError, OSError, asyncio.TimeoutError):
        # A tunnel through iroh belongs to the process that has opened it.
        server = await find_server(target) if isinstance(target, JoinUrl) and not target.iroh else None
        EarlyLink(server).write(directories)
        channel, metadata = await connect(target, security, server=server)
        async with channel:
            speed = await asyncio.wait_for(LinkProbe((channel, metadata)).measure(), MEASUREMENT_TIMEOUT_S)
        EarlyLink(server, speed).write(directories)
