"""Runs one link emulator as a process, for `loscar link`."""

from __future__ import annotations

import asyncio
import logging
import signal
from collections.abc import Callable

from loscar_cli import log_format
from loscar_core.errors import ConfigError
from loscar_netem.link_spec import LinkSpec
from loscar_netem.proxy import LinkProxy
from loscar_proto.rpc.address import format_address, parse_address
from loscar_proto.system import event_loops

log = logging.getLogger("loscar")


async def run_link(
    listen: str,
    to: str,
    spec: str,
    *,
    seed: int = 0,
    stop: asyncio.Event | None = None,
    print_line: Callable[[str], None] = lambda line: print(line, flush=True),
) -> None:
    """Run one emulated link until `stop` is set or, if `stop` is None, until SIGINT or SIGTERM.

    `print_line` receives one line when the link is listening, and one with the byte totals when it closes.

    Raises:
        ConfigError: If an address or `spec` is invalid.
        PortInUseError: If the address `listen` is in use.
    """
    listen_host, listen_port = parse_address(listen, "--listen")
    target_host, target_port = parse_address(to, "--to")
    if target_port == 0:
        raise ConfigError(f"--to {to}: port 0 cannot be connected to")
    proxy = LinkProxy(target_host, target_port, LinkSpec.parse(spec), seed=seed)
    loop = asyncio.get_running_loop()
    handled: list[signal.Signals] = []
    if stop is None:
        stop = asyncio.Event()
        for signum in (signal.SIGINT, signal.SIGTERM):
            loop.add_signal_handler(signum, stop.set)
            handled.append(signum)
    try:
        await proxy.start(listen_host, listen_port)
        try:
            print_line(f"link listening on {format_address(*proxy.address)}, to {to}: {proxy.spec}")
            await stop.wait()
        finally:
            await proxy.close()
        totals = f"{proxy.up.forwarded_bytes} bytes up, {proxy.down.forwarded_bytes} bytes down"
        print_line(f"link closed: {totals}, {proxy.connections_total} connections")
    finally:
        for signum in handled:
            loop.remove_signal_handler(signum)


def main(listen: str, to: str, spec: str, seed: int) -> int:
    """Run one emulated link in the foreground until SIGINT or SIGTERM, and return the exit status."""

    def print_line(line: str) -> None:
        print(line, flush=True)
        if log_format.stdout_goes_to_log_collector():
            log.info(line)

    log_format.set_context(role="link")
    event_loops.run(run_link(listen, to, spec, seed=seed, print_line=print_line))
    return 0
