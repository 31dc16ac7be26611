"""Runs the emulated links of a load test in a separate process, so that they can use another CPU core."""

from __future__ import annotations

import asyncio
import json

from loscar_cli.launch.processes import init_child_process
from loscar_cli.link_spec import LinkSpec
from loscar_cli.netem.proxy import LinkProxy, LinkProxyGroup
from loscar_core.system import event_loops


async def _serve(servers: list[tuple[str, int]], links: list[str], server_link: str) -> None:
    """Print the port of each server's link to each worker as JSON, and forward traffic until terminated."""
    groups: list[LinkProxyGroup] = []
    for host, port in servers:
        if server_link != "none":
            shared = LinkProxy(host, port, LinkSpec.parse(server_link))
            await shared.start()
            host, port = shared.address
        groups.append(LinkProxyGroup(host, port, [LinkSpec.parse(link) for link in links]))
        for link, first in zip(groups[-1].links, groups[0].links, strict=True):
            link.up, link.down = first.up, first.down  # A worker's connections to all shards share its bandwidth.
    print(json.dumps([await group.start() for group in groups]), flush=True)
    await asyncio.Event().wait()


if __name__ == "__main__":
    event_loops.run(_serve(**init_child_process()))
