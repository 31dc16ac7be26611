"""Shows what `loscar rm` and `loscar clean` are about to delete, asks, and deletes it."""

from __future__ import annotations

import shutil
from argparse import ArgumentParser
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from loscar_cli.hosts.remote.messages import RemovePaths
from loscar_cli.hosts.remote.workspace import HostError, measure_size
from loscar_cli.monitor.columns import format_columns
from loscar_cli.runs.known_hosts import KnownHost
from loscar_cli.stdio import confirm
from loscar_core.errors import ConfigError, ConnectError
from loscar_core.system.spare_directory import SpareDirectory
from loscar_core.units import format_bytes


class Removal(NamedTuple):
    """A `path` of this machine, or of a `workspace` on a `host`, and `what` it holds."""

    what: str
    path: str
    num_bytes: int
    host: KnownHost | None = None
    workspace: str = ""

    @classmethod
    def locally(cls, what: str, path: Path) -> Removal:
        return cls(what, str(path), measure_size(path))


def add_yes_option(parser: ArgumentParser) -> None:
    parser.add_argument("--yes", "-y", action="store_true", help="do not ask")


def ask_about(removals: Sequence[Removal], *, is_confirmed: bool) -> None:
    """Print a table of the removals, and raise ConfigError unless the user agrees."""
    rows = [["machine", "size", "contents", "path"]]
    for what, path, num_bytes, host, workspace in removals:
        place = ("here", path) if host is None else (host.name, f"{host.root}/{workspace}/{path}")
        rows.append([place[0], format_bytes(num_bytes), what, place[1]])
    print(*format_columns(rows), sep="\n", flush=True)
    if not (is_confirmed or confirm(f"Remove these {_format_total(removals)}?")):
        raise ConfigError("nothing was removed").with_hint("answer `y`, or pass --yes")


async def carry_out(removals: Sequence[Removal]) -> None:
    """Delete on the hosts, and then here. Raises ConnectError if a host has failed, and then keeps the files here."""
    paths: dict[tuple[KnownHost, str], list[str]] = defaultdict(list)
    for removal in removals:
        if removal.host is not None:
            paths[removal.host, removal.workspace].append(removal.path)
    problems = []
    for (host, workspace), names in paths.items():
        try:
            await host.call(RemovePaths(f"{host.root}/{workspace}", names))
        except HostError as error:
            problems.append(f"{host.name}: {error.args[0]}")
    if problems:
        raise ConnectError("; ".join(problems)).with_hint("repeat the command to remove the rest")

    for path in (Path(removal.path) for removal in removals if removal.host is None):
        if path.is_dir() and not path.is_symlink():
            for directory in (path, *path.glob("checkpoints"), *path.glob("*/checkpoints"), *path.glob("state-*")):
                SpareDirectory(directory).clear()  # It may have files on another disk.
            shutil.rmtree(path)
        else:
            path.unlink(missing_ok=True)
    print(f"Removed {_format_total(removals)}.")


def _format_total(removals: Sequence[Removal]) -> str:
    return format_bytes(sum(removal.num_bytes for removal in removals))
