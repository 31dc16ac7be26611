"""`loscar invite`: prints or revokes a join URL of the server on this machine."""

from __future__ import annotations

import logging
import time
from argparse import ArgumentParser, Namespace
from pathlib import Path

from loscar_cli import options
from loscar_cli.hosts.remote_run import find_remote_run
from loscar_cli.strict_json import print_json
from loscar_cli.tls.clock_check import detect_wrong_clock
from loscar_cli.tls.join_urls import default_state_dir, format_join_help, load_join_url_issuer
from loscar_core.errors import ConfigError
from loscar_core.options import DEFAULT_PORT
from loscar_proto.rpc.address import LAUNCH_DIR
from loscar_proto.rpc.join_url import JoinUrlIssuer

log = logging.getLogger("loscar")

SERVER_START_TIMEOUT_S = 30.0
"""Maximum wait for a server that was just started to write its credentials."""


def add_arguments(parser: ArgumentParser) -> None:
    text = (
        "directory with the server's certificate (default: .loscar if it exists, else that of a server on port 50051)"
    )
    parser.add_argument("directory", metavar="DIR", nargs="?", type=Path, help=text)
    parser.add_argument("--name", help="name by which the URL can be revoked (default: print the server's own URL)")
    text = "reject new connections with the URL after this time; open ones continue (default: never)"
    parser.add_argument("--expires", metavar="TIME", help=text)
    text = "allow URLs with this name to stop the run; by default only the server's own URL can"
    parser.add_argument("--allow-stop", action="store_true", help=text)
    text = "revoke the join URLs with this name and disconnect their workers"
    parser.add_argument("--revoke", metavar="NAME", help=text)
    options.add_json_option(parser)


def run(args: Namespace) -> int:
    expires = 0
    if args.expires is not None:
        if (problem := detect_wrong_clock()) is not None:
            raise ConfigError(f"{problem}: the join URL would already be expired").with_hint("set the clock first")
        expires = int(time.time() + options.parse_seconds("--expires", args.expires, positive=True))

    if args.revoke is not None:
        options.reject_given(args, ("name", "expires", "allow_stop"), "is for a new join URL, and not for --revoke")

    # The server keeps its key on disk, so join URLs are issued and revoked without a connection to it.
    directory = args.directory or (LAUNCH_DIR if LAUNCH_DIR.is_dir() else default_state_dir(DEFAULT_PORT))
    if (remote := find_remote_run(directory)) is not None:
        raise ConfigError(
            f"the server of {remote.run_dir.name} and its key are on {remote.record.main_host}"
        ).with_hint(
            f"add a host with `loscar launch --hosts`; while you are attached, {directory}/join-url has a join URL"
        )
    _wait_for_server(directory)
    issuer = load_join_url_issuer(directory)

    if args.revoke is not None:
        issuer.revoke(args.revoke)
        if args.json:
            print_json({"revoked": args.revoke})
        else:
            print(f"revoked the join URLs named {args.revoke}; their workers are disconnected")
        return 0

    if args.name is None:
        if expires:
            raise ConfigError("--expires needs --name: the server's own join URL never expires")
        if args.allow_stop:
            raise ConfigError("--allow-stop needs --name: the server's own join URL can always stop the run")
    join_url = issuer.issue(args.name, expires, may_stop=args.allow_stop)
    if args.json:
        print_json({"join": join_url})
    else:
        print(format_join_help(join_url))
    return 0


def _wait_for_server(directory: Path) -> None:
    """If `directory` exists, wait until a server has published its join URL there. Raise ConfigError on timeout."""
    deadline = None
    while directory.is_dir() and not (directory / JoinUrlIssuer.LOCAL_URL_FILE).exists():
        if deadline is None:
            log.warning("waiting for a server to start in %s", directory)
            deadline = time.monotonic() + SERVER_START_TIMEOUT_S
        if time.monotonic() > deadline:
            error = ConfigError(f"no server has issued join URLs in {directory}")
            raise error.with_hint("pass the --output of `loscar launch`, or the --checkpoint-dir of `loscar server`")
        time.sleep(0.1)
