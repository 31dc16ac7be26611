"""Puts an emulated link between a machine's workers and their servers, for `--link` of `launch` and `join`."""

from __future__ import annotations

from contextlib import AsyncExitStack
from pathlib import Path

from loscar_cli.launch.processes import start_child
from loscar_cli.link_spec import LinkSpec
from loscar_core.errors import ConfigError
from loscar_proto.rpc.address import parse_servers
from loscar_proto.rpc.channel import find_server
from loscar_proto.rpc.join_url import SCHEME, JoinUrl

ADDRESS_FILE = "linked-servers"


async def start_link(stack: AsyncExitStack, link: LinkSpec, servers: str, directory: Path) -> None:
    """Start `loscar link` in front of each server, and write their addresses to `ADDRESS_FILE` in `directory`.

    Args:
        stack: Stops the emulators when it is closed.
        servers: The servers, in the syntax of `parse_servers`.
        directory: A private directory, because the file holds the tokens of join URLs.

    Raises:
        LoscarError: If a server has no join URL or cannot be reached.
    """
    targets = []
    for server in parse_servers(servers):
        if not isinstance(server, JoinUrl):
            hint = f"run `loscar link SPEC --to {server}`, and join the address that it prints"
            raise ConfigError(f"--link needs a join URL, got the address {server}").with_hint(hint)
        address, _ = await find_server(server)
        arguments = [str(link), f"--to={address}", "--json"]
        child = await start_child(stack, "loscar_cli link", arguments, directory / "link.log", read_stdout=True)
        address = (await child.read_announcement())["listening"]
        targets.append(f"{SCHEME}{address}/{server.fingerprint}.{server.token}")
    (directory / ADDRESS_FILE).write_text(";".join(targets), encoding="utf-8")
