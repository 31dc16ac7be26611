"""The links of a load test, in a process of their own: to carry the bytes costs more than the synthetic workers do."""

from __future__ import annotations

import asyncio
import json

import uvloop

from loscar_cli.launch.processes import init_child_process
from loscar_netem.link_spec import LinkSpec
from loscar_netem.proxy import LinkFarm


async def _serve(host: str, port: int, link: str, workers: int) -> None:
    """Print the links' ports, and carry bytes until this process is ended."""
    async with LinkFarm(host, port, [LinkSpec.parse(link)] * workers) as farm:
        print(json.dumps([each.address[1] for each in farm.links]), flush=True)
        await asyncio.Event().wait()


if __name__ == "__main__":
    uvloop.run(_serve(**init_child_process()))
