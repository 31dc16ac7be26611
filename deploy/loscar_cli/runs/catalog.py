"""Finds runs by name. It only reads the launcher's history and the runs' directories."""

from __future__ import annotations

import math
import os
import re
import shlex
from argparse import ArgumentParser, Namespace
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path

from loscar_cli.hosts.fleet_record import FleetRecord
from loscar_cli.hosts.remote_run import RemoteRun
from loscar_cli.launch.run_history import CONTAINER_CLAIM, HISTORY_FILE, Invocation, read_history
from loscar_core.errors import ConfigError, UnreadableFileError
from loscar_core.project.trainings import find_latest_training, split_training
from loscar_core.system.claims import is_claimed
from loscar_core.system.file_search import find_modification_times
from loscar_proto.rpc.address import LAUNCH_DIR
from loscar_proto.rpc.join_url import JoinUrlIssuer

MAX_LISTED_NAMES = 30

NAME_HELP = "name of a run (default: the only active run, or else the latest)"


@dataclass(frozen=True)
class Run:
    """A launch, or one of its trainings.

    Attributes:
        directory: The directory of the launch.
        is_latest: Whether it was launched last. A `loscar launch` that is running in its `--output` then has it.
        number: The training that the user has named, or None for the whole launch.
    """

    directory: Path
    invocation: Invocation
    is_latest: bool
    number: int | None = None

    @property
    def name(self) -> str:
        """The name of the launch."""
        return self.directory.name

    @property
    def arguments(self) -> str:
        """The words that select the launch in a shell command."""
        output = self.directory.parent
        return shlex.join([self.name, *([] if output == LAUNCH_DIR else [f"--output={output}"])])

    @cached_property
    def record(self) -> FleetRecord | None:
        return FleetRecord.read(self.directory)

    @property
    def remote(self) -> RemoteRun | None:
        """The run on its main host, if no command has seen its end there yet."""
        return RemoteRun(self.directory, self.record) if self.record and self.record.is_active else None

    @property
    def has_launcher(self) -> bool:
        """Whether a `loscar launch` on this machine has the run, or is attached to it."""
        return self.is_latest and is_claimed(self.directory.parent, "launch")

    @property
    def has_container(self) -> bool:
        """Whether the run's server is running in a container of Compose, which has no launcher."""
        return self.is_latest and is_claimed(self.directory.parent, CONTAINER_CLAIM.format(self.name))

    @property
    def is_active(self) -> bool:
        return self.remote is not None or self.has_launcher or self.has_container

    def reject_container(self) -> None:
        """Raise ConfigError if the run's processes belong to Compose, which would start them again."""
        if self.has_container:
            raise ConfigError(f"{self.name} is going on in containers").with_hint("`docker compose down` pauses it")

    def reread(self) -> Run:
        """Return the run with its current record."""
        return replace(self)


def add_output_option(parser: ArgumentParser) -> None:
    text = "the --output of `loscar launch`"
    parser.add_argument("--output", metavar="DIR", type=Path, default=LAUNCH_DIR, help=text)


def add_run_arguments(parser: ArgumentParser) -> None:
    parser.add_argument("run", metavar="RUN", nargs="?", help=NAME_HELP)
    add_output_option(parser)


def add_run_or_server_argument(parser: ArgumentParser) -> None:
    text = "name of a run, join URL, @FILE or HOST:PORT (default: LOSCAR_JOIN, else the only active or the latest run)"
    parser.add_argument("server", nargs="?", metavar="RUN|JOIN_URL", help=text)


def split_output(output: Path | None) -> tuple[Path, Path | None]:
    """Return the directory of the runs and the file to write, for a command whose `--output` may name either."""
    return (output, None) if output is not None and (output / HISTORY_FILE).is_file() else (LAUNCH_DIR, output)


def list_runs(output: Path) -> list[Run]:
    """Return the launches that have not been removed, with the latest one last. Raises ConfigError."""
    if output != LAUNCH_DIR and not output.is_dir():
        raise ConfigError(f"--output {output} is not a directory").with_hint("pass the --output of `loscar launch`")
    history = read_history(output).runs
    latest = next(reversed(history), None)
    return [Run(output / name, entry, name == latest) for name, entry in history.items() if (output / name).is_dir()]


def find_run(output: Path, name: str | None) -> Run:
    """Return the run called `name`, by default the only active run or else the latest. Raises ConfigError."""
    runs = list_runs(output)
    if not runs:
        raise ConfigError(f"{output} has no runs" + (f", so there is none called {name!r}" if name else "")).with_hint(
            "run this where you have run `loscar launch`, and with the same --output"
        )
    if name is None:
        active = list(filter(_is_known_active, runs))
        return active[0] if len(active) == 1 else runs[-1]

    launch, number = split_training(name)
    run = next((run for run in runs if run.name == launch), None)
    if run is None:
        raise unknown_name_error(name, [run.name for run in runs])
    return run if launch == name else replace(run, number=number)


def _is_known_active(run: Run) -> bool:
    with suppress(UnreadableFileError):  # One damaged run must not hide the others.
        return run.is_active
    return False


def unknown_name_error(name: str, names: Sequence[str]) -> ConfigError:
    omitted = f"{len(names) - MAX_LISTED_NAMES:,} earlier ones, " if len(names) > MAX_LISTED_NAMES else ""
    error = ConfigError(f"there is no run {name!r}; the runs are: {omitted}{', '.join(names[-MAX_LISTED_NAMES:])}")
    return error.with_hint("`loscar runs` describes them")


def find_run_unless_server(args: Namespace, output: Path) -> Run | None:
    """Return the run that `args.server` selects, or None if the command concerns a server with that address."""
    if args.server is not None:
        is_name = re.fullmatch(r"[^:@;]+", args.server) and ((output / HISTORY_FILE).exists() or output != LAUNCH_DIR)
        return find_run(output, args.server) if is_name else None
    if output != LAUNCH_DIR:
        return find_run(output, None)
    if os.environ.get("LOSCAR_JOIN") or not list_runs(output):
        return None

    run = find_run(output, None)
    if run.has_container:
        return None

    # Another kind of server may have left its address here since.
    address = find_modification_times(output, JoinUrlIssuer.LOCAL_URL_FILE).values()
    own = find_modification_times(find_latest_training(run.directory), "metrics.jsonl", "logs/server.log").values()
    return None if not run.is_active and max(address, default=0) > max(own, default=math.inf) else run
