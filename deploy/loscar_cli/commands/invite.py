"""`loscar invite`: prints a ticket of this machine's server, or withdraws one."""

from __future__ import annotations

import logging
import time
from argparse import ArgumentParser, Namespace
from pathlib import Path

from loscar_cli import options
from loscar_cli.strict_json import print_json
from loscar_cli.tls.clock_check import require_plausible_clock
from loscar_core.errors import ConfigError

log = logging.getLogger("loscar")

SERVER_START_TIMEOUT_S = 30.0
"""How long a server may take to begin, that the command before this one has started."""


def add_arguments(parser: ArgumentParser) -> None:
    text = "the server's --checkpoint-dir, or the folder that it names (default: that of port 50051)"
    parser.add_argument("folder", metavar="DIR", nargs="?", type=Path, help=text)
    parser.add_argument("--name", help="tickets are withdrawn by name (default: print the server's own one again)")
    text = "no connection is taken with the ticket after this time; one that is open goes on (default: never)"
    parser.add_argument("--expires", metavar="TIME", help=text)
    text = "let the tickets of this name stop the run; otherwise only the server's own ticket may"
    parser.add_argument("--allow-stop", action="store_true", help=text)
    text = "invalidate the tickets of this name, and disconnect their workers"
    parser.add_argument("--revoke", metavar="NAME", help=text)
    options.add_json(parser)


def run(args: Namespace) -> int:
    from loscar_cli.tls.join_urls import default_state_dir, format_join_help, open_issuer

    if args.expires is not None:
        require_plausible_clock("the ticket")
    expires = (
        0
        if args.expires is None
        else int(time.time() + options.parse_seconds("--expires", args.expires, positive=True))
    )
    folder = args.folder or default_state_dir(50051)
    _await_server(folder)
    issuer = open_issuer(folder)
    if args.revoke is not None:
        issuer.revoke(args.revoke)
        said = {"withdrawn": args.revoke}
        print_json(said) if args.json else print(
            f"withdrew the tickets named {args.revoke}; their workers are disconnected"
        )
        return 0
    if expires and args.name is None:
        raise ConfigError("--expires needs --name: the server's own ticket is everybody's")
    if args.allow_stop and args.name is None:
        raise ConfigError("--allow-stop needs --name: the server's own ticket may always stop the run")
    ticket = issuer.issue(args.name, expires, may_stop=args.allow_stop)
    if args.json:
        print_json({"join": ticket})
    else:
        print(format_join_help(ticket))
    return 0


def _await_server(folder: Path) -> None:
    """Raises ConfigError if no server makes tickets in this folder, which is there."""
    from loscar_proto.rpc.join_url import JoinUrlIssuer

    end = None
    while folder.is_dir() and not (folder / JoinUrlIssuer.LOCAL_URL_FILE).exists():
        if end is None:
            log.warning("waiting for a server to begin in %s", folder)
            end = time.monotonic() + SERVER_START_TIMEOUT_S
        if time.monotonic() > end:
            raise ConfigError(f"no server has made tickets in {folder}").with_hint("name the server's --checkpoint-dir")
        time.sleep(0.1)
