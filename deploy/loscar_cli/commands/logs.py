"""`loscar logs`: prints the output of a host of the latest run in this directory."""

from __future__ import annotations

import asyncio
import sys
from argparse import ArgumentParser, Namespace

from loscar_cli.hosts.host_files import HostFiles
from loscar_cli.hosts.remote_run import RemoteRun, find_run_with_hosts
from loscar_core.errors import ConfigError
from loscar_core.system import event_loops
from loscar_proto.rpc.address import LAUNCH_DIR

FOLLOW_INTERVAL_S = 0.5


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument("host", metavar="HOST", nargs="?", help="name of the host (default: the main worker)")
    parser.add_argument("--follow", action="store_true", help="print further output until the host's command ends")


def run(args: Namespace) -> int:
    """Print the host's saved log, and then the output that no `loscar launch` has fetched yet.

    Raises:
        ConfigError: If the latest run has no such host.
        ConnectError: If the host may have further output, but is unreachable.
    """
    remote = find_run_with_hosts()
    if remote is None:
        raise ConfigError("the latest run in this directory has no hosts, or there is none").with_hint(
            f"run this where you have run `loscar launch --hosts`; other logs are in {LAUNCH_DIR}/RUN/logs"
        )
    record = remote.record
    name = record.config.find_host("HOST", args.host or record.main_host or next(iter(record.config.hosts)))
    event_loops.run(_print_output(remote, name, follows=args.follow))
    return 0


async def _print_output(remote: RemoteRun, name: str, *, follows: bool) -> None:
    files = HostFiles(remote.run_dir, name)
    saved = files.read_saved()
    _write(files.log.read_bytes() if files.log.exists() else b"")
    if not saved.has_job:
        return
    offsets = saved.offsets
    async with remote.connect(name) as (session, _):
        while True:
            reply = await session.call("read_outputs", offsets=offsets)
            offsets = [offset + len(text) for offset, text in zip(offsets, reply["outputs"], strict=True)]
            _write("".join(reply["outputs"]).encode("latin-1"))
            if not reply["has_more"]:
                if not (follows and reply["is_alive"]):
                    return
                await asyncio.sleep(FOLLOW_INTERVAL_S)


def _write(output: bytes) -> None:
    sys.stdout.buffer.write(output)
    sys.stdout.flush()
