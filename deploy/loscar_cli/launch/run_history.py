"""Remembers the runs that `loscar launch` has started from a directory, and decides whether a command resumes one.

A name is never used twice, even if its directory was deleted. Workers of the old run may still be waiting for their
server, and a server with the same run name would recover that run from them.
"""

from __future__ import annotations

import hashlib
import os
import re
import shlex
import shutil
import subprocess
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from loscar_cli.options import to_arguments
from loscar_cli.run_dir.ownership import has_only_working_files, is_users_directory
from loscar_cli.run_dir.training_records import to_text
from loscar_core.errors import ConfigError, ModelChangedError, UnreadableFileError
from loscar_core.project.trainings import TRAININGS_FILE, has_launch_ended, list_trainings
from loscar_core.project.used_files import UsedFiles, format_names
from loscar_core.redaction import PLACEHOLDER, redact_command
from loscar_core.system.atomic_files import explain_write_error, write_atomic
from loscar_core.system.claims import is_claimed, try_claim
from loscar_proto.formats.stored_json import read_stored_json
from loscar_proto.formats.version import record_format
from loscar_proto.migration.directories import migrate_directory, require_known_format
from loscar_proto.rpc.address import LAUNCH_DIR

SOURCE_SUFFIXES = frozenset({".py", ".sh", ".yaml", ".yml", ".toml", ".json"})
NATIVE_DATA_SUFFIXES = frozenset({".arrow", ".feather", ".h5", ".hdf5", ".parquet", ".safetensors"})
"""Files with these suffixes count as inputs if the command names them. Others may be logs or databases."""

CONTAINER_CLAIM = "container of {}"
"""The server's container claims this key beside the history, with the name of its run."""

HISTORY_FILE = "launch.json"

VACANCY_FILE = "main-worker-vacant"
"""A run's directory has this file while `launch` only serves other machines. It ends when the file is deleted."""

PAUSE_FILE = "pause-requested"
"""`loscar pause` creates this file in a run's directory, and the `launch` that has or follows the run deletes it."""

GIT_TIMEOUT_S = 5.0

INTERRUPTED_STATUSES = frozenset({0, 129, 130, 143})
"""Exit statuses of a script that has not failed: after its own exit, a closed terminal, Ctrl+C and SIGTERM."""

TAKEOVER_TIMEOUT_S, TAKEOVER_POLL_INTERVAL_S = 600.0, 0.1


class Invocation(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The command line of a run. `UsedFiles` has its files.

    Attributes:
        command: The training command, without its secrets.
        options: The options that a run keeps when it is resumed, as command-line arguments.
        command_checksum: SHA-256 of the complete command, because what looks like a secret may be a setting.
        named_files: The existing files that the command names, which a shell or native code may read unobserved.
        unrecorded_options: The options whose values at the run's start are unknown, so that any value continues it.
        arguments: All options of the latest `loscar launch` without their secrets, or None if they are unknown.
        directory: The working directory of that command, or an empty string if it is unknown.
        commit: The project's Git commit at the run's start, with "-dirty" after changes, or an empty string.
        started_at: The Unix time of the run's start, or 0 if it is unknown.
    """

    command: list[str]
    options: list[str]
    command_checksum: str
    named_files: list[str]
    unrecorded_options: list[str] = []
    arguments: list[str] | None = None
    directory: str = ""
    commit: str = ""
    started_at: float = 0.0

    @classmethod
    def describe(cls, command: Sequence[str], options: Mapping[str, Any], arguments: Sequence[str] = ()) -> Invocation:
        return cls(
            command=redact_command(command),
            options=sorted(to_arguments(options)),
            command_checksum=_compute_checksum(command),
            named_files=_find_named_files(command),
            arguments=[to_text(word) for word in redact_command(arguments)],
            directory=to_text(os.getcwd()),
        )

    @property
    def is_complete(self) -> bool:
        """Whether the command can be repeated from this record, which lacks anything that looks like a secret."""
        has_all_options = self.arguments is not None and PLACEHOLDER not in " ".join(self.arguments)
        return has_all_options and self.command_checksum == _compute_checksum(self.command)

    def find_change(self, earlier: Invocation) -> str | None:
        """Return how this invocation differs from an earlier one, or None if it does not."""
        if self.command_checksum != earlier.command_checksum:
            is_visible = self.command != earlier.command
            return f"it ran `{shlex.join(earlier.command)}`" if is_visible else "a hidden argument has changed"
        options = [option for option in self.options if option.partition("=")[0] not in earlier.unrecorded_options]
        if options != earlier.options:
            return f"it was launched with {' '.join(redact_command(earlier.options)) or 'other options'}"
        return None


class StoredHistory(msgspec.Struct, forbid_unknown_fields=True):
    """The contents of `HISTORY_FILE`, with the latest run last. `RunHistory` describes the other fields."""

    port: int | None
    runs: dict[str, Invocation]
    uses_nat: bool = False


def _compute_checksum(command: Sequence[str]) -> str:
    return hashlib.sha256(ascii(list(command)).encode()).hexdigest()


def _read_commit() -> str:
    command = ["git", "--no-optional-locks", "describe", "--always", "--dirty", "--abbrev=12", "--exclude=*"]
    with suppress(OSError, subprocess.SubprocessError):
        return subprocess.check_output(command, text=True, stderr=subprocess.DEVNULL, timeout=GIT_TIMEOUT_S).strip()
    return ""


def _is_unfinished(run_dir: Path) -> bool:
    require_known_format(run_dir)
    return run_dir.is_dir() and not has_launch_ended(run_dir)


def _check_if_unfinished(run_dir: Path) -> None:
    """Raise UnreadableFileError if a run is unfinished, but cannot continue from its files."""
    from loscar_cli.run_dir.integrity import require_usable_files

    if _is_unfinished(run_dir):
        require_usable_files(run_dir)


def read_history(directory: Path) -> StoredHistory:
    """Migrate a directory and return its history, which may be empty. Raises ConfigError."""
    migrate_directory(directory, _check_if_unfinished)
    try:
        return read_stored_json(directory / HISTORY_FILE, StoredHistory) or StoredHistory(port=None, runs={})
    except UnreadableFileError as error:
        raise error.with_hint(
            "restore it from a backup, or rename it and pass --run-name to continue an unfinished run"
        ) from None


def is_served_elsewhere(directory: Path) -> bool:
    """Return whether another `loscar launch` runs in `directory`, and will not hand its run over."""
    latest = find_latest_run(directory)
    return latest is not None and not (latest / VACANCY_FILE).exists() and is_claimed(directory, "launch")


def _find_named_files(command: Sequence[str]) -> list[str]:
    words = dict.fromkeys([*command, *" ".join(command).split()])  # The argument of `bash -c` names files too.
    paths = (word.rpartition("=")[2] for word in words)
    inputs = [path for path in paths if Path(path).suffix in SOURCE_SUFFIXES | NATIVE_DATA_SUFFIXES]
    program = [word for word in command[:1] if word.startswith("./")]  # Any other program is an installed one.
    return list(filter(os.path.isfile, program + inputs))


def _open_used_files(run_dir: Path) -> UsedFiles:
    return UsedFiles(Path.cwd(), run_dir.absolute())


def find_changed_files(run_dir: Path) -> str | None:
    """Return a clause that names the changed inputs of a run, or None if there are none."""
    names = list(_open_used_files(run_dir).find_changes())
    return f"{format_names(names)} {'has' if len(names) == 1 else 'have'} changed" if names else None


def find_latest_run(directory: Path) -> Path | None:
    """Return the directory of the run that was launched last, or None. Raises ConfigError."""
    name = next(reversed(read_history(directory).runs), None)
    return None if name is None else directory / name


def advise_restart(run_dir: Path, status: int, goal: str, *, is_named: bool) -> str:
    """Return a sentence that says how to return to a run whose script has exited with `status`.

    Args:
        goal: The beginning of the sentence, such as "To continue it".
        is_named: Whether the command has `--run-name` already.
    """
    if status == ModelChangedError.exit_code:
        return "This script would fail again. Correct it, and start another run with a new --run-name."
    command = "run the command again" if is_named else f"run the command with --run-name {run_dir.name}"
    if status not in INTERRUPTED_STATUSES:  # Without the name, the correction would begin a new run.
        return f"{goal}, first correct the cause of the error, and then {command}."
    if not is_named and (change := find_changed_files(run_dir)):
        return f"{goal} although {change}, {command}."
    return f"{goal}, run the same command again."


class SelectedRun(NamedTuple):
    """The run that a command starts or resumes. `note` says what has changed since an unfinished run.

    `is_running` says that another command has started the run's server, here or on a main host.
    """

    name: str
    is_new: bool
    note: str | None = None
    is_taken_over: bool = False
    is_running: bool = False

    @property
    def action(self) -> str:
        """What the command does with the run, as the beginning of a message."""
        if self.is_running:
            return "Attaching to"
        return "Starting" if self.is_new else "Resuming"


class RunHistory:
    """The file `launch.json` in the directory of `loscar launch`. Only one process may change it at a time.

    Attributes:
        port: The port in the join URL, or None before the first run.
        uses_nat: Whether the latest server was started with `--nat`.

    Raises:
        ConfigError: If the directory cannot be written, or the file is damaged or from a newer release.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        migrate_directory(directory, _check_if_unfinished)  # A migration takes the claim itself.
        self._is_claimed = try_claim(directory, "launch")
        history = read_history(directory)
        self.port = history.port
        self.uses_nat = history.uses_nat
        self._runs = history.runs
        is_own = directory == LAUNCH_DIR or not any(directory.glob("[!.]*"))
        with explain_write_error(f"--output {directory}", ConfigError):
            if is_own and not os.path.lexists(directory / ".gitignore"):
                write_atomic(directory / ".gitignore", "*\n")  # The directory holds the server's private key.

    def select(self, invocation: Invocation, name: str | None) -> SelectedRun:
        """Return the run called `name`, else the latest run if the invocation continues it, else a new run.

        Raises:
            ConfigError: If `name` is not a plain file name, or belongs to a run that cannot be continued.
        """
        if name is not None:
            if not re.fullmatch(r"\w[\w.-]*", name):
                raise ConfigError(f"--run-name must consist of letters, digits, dots and dashes, got {name!r}")
            run_dir = self._directory / name
            if name not in self._runs and is_users_directory(run_dir):
                raise ConfigError(f"{run_dir} has files that are not a run's").with_hint("choose another --run-name")
            if not self._is_unused(name) and not _is_unfinished(run_dir):
                raise ConfigError(f"run {name} has finished or was deleted").with_hint(
                    "choose another --run-name, or omit the option"
                )
            change = self._find_change(name, invocation)
            return SelectedRun(name, self._is_unused(name), change and f"Resuming {name} although {change}.")
        note = None
        latest = next(reversed(self._runs), None)
        if latest is not None and _is_unfinished(self._directory / latest):
            change = self._find_change(latest, invocation)
            if change is None:
                return SelectedRun(latest, is_new=False)
            note = f"Not resuming {latest}, because {change}. To resume it anyway, pass --run-name {latest}."
        unused = filter(self._is_unused, (f"run-{number}" for number in count(1)))
        return SelectedRun(next(unused), is_new=True, note=note)

    def make_latest(self, name: str | None) -> None:
        """Let `select_running` and commands such as `loscar stop` find the run called `name`, if there is one."""
        if name in self._runs:
            self._runs[name] = self._runs.pop(name)
            self._save()

    def select_running(self, invocation: Invocation, name: str | None) -> SelectedRun:
        """Return the latest run, which is going on. Raises ConfigError if it has another name, command or option."""
        latest, earlier = next(reversed(self._runs.items()))
        if name not in (None, latest) or invocation.command_checksum != earlier.command_checksum:
            raise ConfigError(
                f"{latest} is still going on or unfetched, and runs `{shlex.join(earlier.command)}`"
            ).with_hint(
                f"`loscar pause {latest}` frees its machines and fetches its files. For other hosts, choose a new "
                "--run-name. To train several settings in turn, launch a script that runs them all"
            )
        for option in sorted({*invocation.options} - {*earlier.options}):
            if option.partition("=")[0] not in (*earlier.unrecorded_options, "--main-worker"):  # A host has two names.
                raise ConfigError(
                    f"{latest} is still going on or unfetched, and was started without {redact_command([option])[0]}"
                ).with_hint(f"omit the option to attach to it or to add hosts, or first use `loscar pause {latest}`")
        return SelectedRun(latest, is_new=False, is_running=True)

    def _find_change(self, name: str, invocation: Invocation) -> str | None:
        change = invocation.find_change(self._runs.get(name, invocation))
        return change or find_changed_files(self._directory / name)

    def _is_unused(self, name: str) -> bool:
        return name not in self._runs and not (self._directory / name).exists()

    def claim(self, selected: SelectedRun) -> SelectedRun:
        """Reserve the directory for a run and return that run. Take it over from a `launch` whose script has failed.

        Raises:
            ConfigError: If another process keeps using the directory, or the run cannot continue from its files.
        """
        deadline_s = time.monotonic()
        with suppress(FileNotFoundError):
            (self._directory / selected.name / VACANCY_FILE).unlink()
            selected = selected._replace(is_taken_over=not self._is_claimed)
            deadline_s += TAKEOVER_TIMEOUT_S  # The other process saves the run first.
        while not self._is_claimed:
            if time.monotonic() >= deadline_s:
                raise ConfigError(f"another `loscar launch` is running in {self._directory}").with_hint(
                    "add a worker to its run with `loscar join -- COMMAND` or --hosts, or choose another --output"
                )
            time.sleep(TAKEOVER_POLL_INTERVAL_S)
            self._is_claimed = try_claim(self._directory, "launch")
        if not selected.is_new:
            _check_if_unfinished(self._directory / selected.name)
            migrate_directory(self._directory / selected.name)
        return selected

    def record(self, name: str, invocation: Invocation) -> None:
        """Make `name` the latest run, which continues with the current versions of its inputs."""
        # A command may name its output, as in `> log.json`. A file that did not exist at its first start is no input.
        named_files = invocation.named_files
        for earlier in self._runs.values():
            if earlier.command == invocation.command:  # Another command may read what this one has written.
                named_files = [path for path in named_files if path in earlier.named_files]

        used_files = _open_used_files(self._directory / name)
        used_files.accept_changes()
        for path in named_files:
            used_files.add_input(used_files.to_name(path))

        first = self._runs.pop(name, None)
        is_corrected = first is not None and first.command_checksum != invocation.command_checksum
        if is_corrected and list_trainings(self._directory / name) == [1]:  # New arguments are no other training then.
            (self._directory / name / TRAININGS_FILE).unlink(missing_ok=True)
        commit, started_at = (_read_commit(), time.time()) if first is None else (first.commit, first.started_at)
        self._runs[name] = msgspec.structs.replace(
            invocation, named_files=named_files, commit=commit, started_at=started_at
        )
        self._save()

    def discard(self, name: str) -> None:
        """Remove a new run that no worker has joined, unless the script or a host has left files in its directory."""
        if not has_only_working_files(self._directory / name):
            return
        shutil.rmtree(self._directory / name, ignore_errors=True)
        del self._runs[name]
        self._save()

    def _save(self) -> None:
        record_format(self._directory)
        content = msgspec.json.encode(StoredHistory(self.port, self._runs, self.uses_nat))
        write_atomic(self._directory / HISTORY_FILE, msgspec.json.format(content))
