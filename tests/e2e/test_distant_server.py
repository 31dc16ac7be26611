"""A server at the other end of a slow link is reached by one-off calls and by workers, whose channels are the same."""

from __future__ import annotations

import asyncio

import pytest
from processes import Processes

from loscar_netem.link_spec import LinkSpec
from loscar_netem.proxy import LinkFarm
from loscar_proto.rpc.address import parse_address
from loscar_proto.rpc.admin_client import Client
from loscar_proto.rpc.auth import ClientSecurity


@pytest.mark.slow
def test_a_server_behind_a_satellite_is_reached(processes: Processes) -> None:
    """Connecting takes one and a half round trips: that is no reason to give up and start again."""
    host, port = parse_address(processes.server().address, "server")

    async def phase() -> str:
        farm = LinkFarm(host, port, (LinkSpec.parse("satellite"),))
        [near] = await farm.start()
        client = Client(f"127.0.0.1:{near}", ClientSecurity())
        try:
            return (await client.status()).phase
        finally:
            await client.close()
            await farm.close()

    assert asyncio.run(phase()) == "waiting"
