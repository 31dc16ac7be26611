"""Tests that a client reaches a server over a high-latency link. Workers use the same kind of channel."""

from __future__ import annotations

import asyncio

import pytest

from loscar_cli.link_spec import LinkSpec
from loscar_cli.netem.proxy import LinkProxyGroup
from loscar_proto.rpc.address import parse_address
from loscar_proto.rpc.admin_client import AdminClient
from loscar_proto.rpc.auth import ClientSecurity
from tests.harness.processes.commands import Processes


@pytest.mark.slow
def test_client_reaches_a_server_over_a_satellite_link(processes: Processes) -> None:
    """Connecting takes one and a half round trips, and the client must not time out and start over."""
    host, port = parse_address(processes.server().address, "server")

    async def phase() -> str:
        farm = LinkProxyGroup(host, port, (LinkSpec.parse("satellite"),))
        [proxy_port] = await farm.start()
        client = AdminClient(f"127.0.0.1:{proxy_port}", ClientSecurity())
        try:
            return (await client.status()).phase
        finally:
            await client.close()
            await farm.close()

    assert asyncio.run(phase()) == "waiting"
