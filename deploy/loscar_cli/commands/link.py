"""`loscar link`: runs a link emulator."""

from __future__ import annotations

import logging
import signal
from argparse import ArgumentParser, Namespace

from loscar_cli import log_format, options
from loscar_cli.strict_json import print_json
from loscar_core.errors import ConfigError

log = logging.getLogger("loscar")


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument("spec", metavar="SPEC", nargs="?", default="wan", help="a preset or rtt=…,jitter=…,rate=…")
    parser.add_argument("--listen", metavar="HOST:PORT", default="127.0.0.1:0", help="address to listen on")
    parser.add_argument("--to", metavar="HOST:PORT", required=True, help="address to forward connections to")
    options.add_json_option(parser, "print the address as JSON, and everything else to the log")
    parser.set_defaults(log_format=None)
    parser.add_argument("--seed", metavar="N", default="0", help="random seed for the jitter")


def run(args: Namespace) -> int:
    """Forward connections until SIGINT or SIGTERM, and then print how many bytes have passed."""
    import asyncio

    from loscar_cli.link_spec import LinkSpec
    from loscar_cli.netem.proxy import LinkProxy
    from loscar_core.system import event_loops
    from loscar_proto.rpc.address import format_address, parse_address

    log_format.set_context(role="link")
    listen = parse_address(args.listen, "--listen")
    host, port = parse_address(args.to, "--to")
    if port == 0:
        raise ConfigError(f"--to {args.to}: port 0 cannot be connected to")
    proxy = LinkProxy(host, port, LinkSpec.parse(args.spec), seed=options.parse_int("--seed", args.seed))
    report = log.info if args.json else _print_line

    async def forward() -> None:
        stop = asyncio.Event()
        for number in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(number, stop.set)
        await proxy.start(*listen)
        if args.json:
            print_json({"listening": format_address(*proxy.address)})
        report(f"link listening on {format_address(*proxy.address)}, to {args.to}: {proxy.spec}")
        await stop.wait()
        await proxy.close()

    event_loops.run(forward())
    totals = f"{proxy.up.forwarded_bytes} bytes up, {proxy.down.forwarded_bytes} bytes down"
    report(f"link closed: {totals}, {proxy.connections_total} connections")
    return 0


def _print_line(line: str) -> None:
    print(line, flush=True)
    if log_format.stdout_goes_to_log_collector():
        log.info(line)
