"""Runs the emulated links of a load test in a separate process, because they need more CPU than the workers do."""

from __future__ import annotations

import asyncio
import json

from loscar_cli.launch.processes import init_child_process
from loscar_netem.link_spec import LinkSpec
from loscar_netem.proxy import LinkProxyGroup
from loscar_proto.system import event_loops


async def _serve(host: str, port: int, link: str, workers: int) -> None:
    """Print the ports of the links as JSON, and forward traffic until the process is terminated."""
    group = LinkProxyGroup(host, port, [LinkSpec.parse(link)] * workers)
    print(json.dumps(await group.start()), flush=True)
    await asyncio.Event().wait()


if __name__ == "__main__":
    event_loops.run(_serve(**init_child_process()))
