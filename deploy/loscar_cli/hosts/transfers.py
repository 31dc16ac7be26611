"""Copies the project to a host, and fetches the results of a main host."""

from __future__ import annotations

import asyncio
import logging
import os
import re
import shutil
import textwrap
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from loscar_cli.hosts.busy_hosts import FoundJob, check_replaceable
from loscar_cli.hosts.fleet_record import has_checkpoint
from loscar_cli.hosts.project_files import adopt_results
from loscar_cli.hosts.remote.workspace import (
    FileStamp,
    HostError,
    JobSpec,
    Workspace,
    find_unused_directory,
    list_files,
    read_stamp,
)
from loscar_cli.hosts.shared_launch import SharedLaunch
from loscar_cli.hosts.ssh import SshSession
from loscar_cli.log_format import announce
from loscar_cli.run_dir.reader import HOSTS_DIR
from loscar_cli.run_dir.writer import DISPLACED_PREFIX
from loscar_core.project.script_report import SCRIPT_PENDING_FILE
from loscar_core.project.used_files import BACKUP_DIR, RECORD_FILE, format_names
from loscar_core.units import format_bytes

log = logging.getLogger("loscar")

MAX_NAMES_LENGTH = 100

CHECKPOINTS_DIR = "checkpoints"

RUN_FILE = re.compile(
    r"config\.toml|(metrics|evaluations)\.jsonl|summary\.json|report\.html|model\.safetensors|"
    rf"logs/(server|details|worker-\d+)\.log(\.1)?|tensorboard/\w[\w.-]*|{BACKUP_DIR}-\w+/(?s:.+)"
)
"""The files that the launching machine takes from a main host's run directory. The checkpoints stay there."""

WORKING_FILE = re.compile(rf"{CHECKPOINTS_DIR}/[^/]+|(state-\w+|{HOSTS_DIR})/.+|{re.escape(RECORD_FILE)}|wandb-id")
"""The files of that directory that only serve to continue the run, and are of no use once its model has arrived."""

HANDED_OVER_FILE = re.compile(rf"config\.toml|metrics\.jsonl|logs/server\.log|state-\w+/.+|{SCRIPT_PENDING_FILE}")
"""The files that a new main host gets beside the checkpoint, so that its charts, its log and its optimizer continue."""


class Transfers:
    """The file transfers of one SSH session with the host `name`. All methods may raise HostError."""

    def __init__(self, name: str, launch: SharedLaunch, session: SshSession, workspace: Workspace) -> None:
        self._name = name
        self._launch = launch
        self._session = session
        self._workspace = workspace

    async def prepare_workspace(self, spec: JobSpec) -> list[str]:
        """Make room for the project of a new job, and return the names of the wheels that the host has.

        Raises:
            HostError: If another run needs the host, or the job should continue a run whose checkpoint the host no
                longer has.
        """
        launch = self._launch
        await self._remove_earlier_job(spec)
        facts = await self._session.call("describe_files")
        if facts["has_results"]:  # The copy would replace what the script of an abandoned run has written.
            await self.fetch_results(facts["last_launch"]["launched_ns"])
            facts = await self._session.call("describe_files")
        if launch.is_new_run and facts["last_launch"]["launched_ns"] != spec.launched_ns:
            # The user may have deleted this machine's history, so that a name is used again.
            if kept_dir := await self._session.call("free_run_name", name=launch.run_dir.name):
                announce(f"{self._name}: an earlier run had the same name, and is now in {kept_dir} there")
        elif spec.is_main and launch.record.has_checkpoint:
            run = await self._session.call("describe_run", name=launch.run_dir.name)
            if not _has_checkpoint(run["files"]):
                raise HostError("it no longer has the run's checkpoint", "start a new run with another --run-name")
        elif spec.is_main:
            await self._hand_over_run()

        await self._make_room(spec, facts)
        return list(facts["wheels"])

    async def _hand_over_run(self) -> None:
        """Give the host the files from which its server continues, if this machine has had the run's server so far."""
        from loscar_server.checkpoint import load_newest_checkpoint

        run_dir = self._launch.run_dir
        paths = list(list_files(run_dir))
        run = await self._session.call("describe_run", name=run_dir.name)
        if _has_checkpoint(run["files"]) or not has_checkpoint(run_dir):
            return
        checkpoint = await asyncio.to_thread(load_newest_checkpoint, run_dir / CHECKPOINTS_DIR)
        assert checkpoint is not None
        file = run_dir / CHECKPOINTS_DIR / checkpoint.path.name
        if file != checkpoint.path:  # The server has rescued it from a full disk.
            await asyncio.to_thread(shutil.move, checkpoint.path, file)
        others = [Path(run_dir.name, path) for path in filter(HANDED_OVER_FILE.fullmatch, paths)]

        # The checkpoint comes last, so that the next command repeats an interrupted transfer.
        for part in (others, [file.relative_to(run_dir.parent)]):
            await self._session.upload(run_dir.parent, part, str(self._workspace.runs), lambda _: None)
        announce(f"{self._name}: it has the checkpoint of {run_dir.name} from now on")

    async def _remove_earlier_job(self, spec: JobSpec) -> None:
        """End the host's job unless another run needs it. The output of another run's job stays on the host."""
        fields = await self._session.call("describe_job")
        if fields is None or (job := FoundJob(**fields)).belongs_to(self._launch, spec):
            await self._session.call("remove_job")
            return
        check_replaceable(job, self._name, self._launch)
        kept_dir = await self._session.call("remove_job", keeps_files=True)
        announce(f"{self._name}: the last output of run {job.run_name} is now in {kept_dir} there")

    async def _make_room(self, spec: JobSpec, facts: dict[str, Any]) -> None:
        launch = self._launch
        # The script of a new run must not find a module or a checkpoint that the user has deleted here, or an old
        # version of an ignored file. Files that only the host has ever had, such as its downloads, stay.
        is_new_run = launch.is_untrained or facts["last_launch"]["run_dir"] != spec.run_dir
        changed = (path for path, stamp in facts["originals"].items() if read_stamp(Path(path)) != stamp)
        outdated = [path for path in changed if Path(path) not in launch.files.copied] if is_new_run else []
        directories = [str(path) for path in launch.files.copied if path.is_dir() and not path.is_symlink()]
        files = _read_stamps(set(map(str, launch.files.copied)).difference(directories))
        if kept_dir := await self._session.call("make_room", outdated=outdated, files=files, directories=directories):
            announce(f"{self._name}: files that only this host has were in the way, and are now in {kept_dir} there")

    async def copy_project(self, on_progress: Callable[[str], None]) -> None:
        """Copy the project's files that have changed, and pass a description of the total to `on_progress`."""
        copied = _Tally(on_progress)
        await self._session.upload(Path(), self._launch.files.copied, str(self._workspace.project), copied.add)
        self._launch.log_notice(self._name, f"copied {copied}")

    async def copy_wheels(self, spec: JobSpec, present: Iterable[str]) -> None:
        """Copy the wheels that the job installs, unless these are exactly the `present` ones."""
        wheels = {spec.loscar_wheel, spec.pip_wheel}
        if wheels != set(present):
            await self._session.upload(
                self._launch.wheel_dir, map(Path, wheels), str(self._workspace.wheels), lambda _: None
            )

    async def fetch_results(self, launched_ns: int) -> None:
        """Copy the files that the script has written into the project. Its launch began at `launched_ns`."""
        launch = self._launch
        if results := await self._session.call("list_results"):
            fetched = _Tally(lambda _: None)
            download = launch.run_dir.parent / ".loscar-downloads" / self._name
            download.mkdir(parents=True, exist_ok=True)
            await self._session.download(str(self._workspace.project), map(Path, results), download, fetched.add)
            names = ", ".join(sorted({Path(path).parts[0] for path in results}))
            announce(f"{self._name}: fetched {fetched} into the project: {textwrap.shorten(names, MAX_NAMES_LENGTH)}")

            backup_dir = find_unused_directory(launch.run_dir, DISPLACED_PREFIX)
            conflicts = await asyncio.to_thread(
                adopt_results, download, results, launched_ns, backup_dir / "local", launch.protected
            )
            if backup_dir.exists():
                announce(f"The earlier versions of the replaced files are in {backup_dir / 'local'}.")
            if conflicts:
                backup_dir.mkdir(parents=True, exist_ok=True)
                kept_dir = download.replace(backup_dir / f"from-{self._name}")
                for path, reason in conflicts.items():
                    text = "%s: %s was not replaced (%s). The script's version is %s"
                    log.warning(text, self._name, path, reason, kept_dir / path)
            await self._session.call(
                "record_originals", stamps=_read_stamps(results.keys() - conflicts), are_copies=True
            )
        await self._session.call("forget_results")

    async def fetch_run(self, spec: JobSpec) -> None:
        """Copy the model, the report, the logs and the backups of a main host's run into the run's directory here."""
        run_dir = self._launch.run_dir
        run = await self._session.call("describe_run", name=run_dir.name)
        if paths := [Path(path) for path in run["files"] if RUN_FILE.fullmatch(path)]:
            await self._session.download(str(self._workspace.runs / run_dir.name), paths, run_dir, lambda _: None)

        # Until the script has reached its end, the same command must return to this run, and needs its checkpoint.
        is_pending = SCRIPT_PENDING_FILE in run["files"]
        (run_dir / SCRIPT_PENDING_FILE).unlink(missing_ok=True)
        if is_pending:
            (run_dir / SCRIPT_PENDING_FILE).touch()
        self._launch.record.has_checkpoint = _has_checkpoint(run["files"])
        self._launch.record_main_job(is_active=False)
        if run["is_finished"] and not is_pending:
            await self._clean_up_run(run["files"], spec)

    async def _clean_up_run(self, paths: list[str], spec: JobSpec) -> None:
        """Delete those files of a finished run on the host that have arrived here, or that its model replaces."""
        run_dir = self._launch.run_dir
        unneeded = {path for path in paths if RUN_FILE.fullmatch(path) and os.path.lexists(run_dir / path)}
        if "model.safetensors" in unneeded:
            unneeded.update(filter(WORKING_FILE.fullmatch, paths))
        if any(argument.startswith("--keep-checkpoints=") for argument in spec.arguments):
            unneeded = {path for path in unneeded if not _has_checkpoint([path])}

        await self._session.call("remove_run_files", name=run_dir.name, paths=sorted(unneeded))
        if names := sorted({Path(path).parts[0] for path in paths if path not in unneeded}):
            announce(f"{self._name} keeps {format_names(names)} in {self._workspace.runs / run_dir.name} there.")

    async def record_namesakes(self) -> None:
        """Tell the host which of its new files have a namesake on this machine, without being copies of it."""
        namesakes = _read_stamps(await self._session.call("list_new_files"))
        await self._session.call("record_originals", stamps=namesakes, are_copies=False)


def _has_checkpoint(paths: Iterable[str]) -> bool:
    return any(path.startswith(f"{CHECKPOINTS_DIR}/state-") for path in paths)


def _read_stamps(paths: Iterable[str | Path]) -> dict[str, FileStamp]:
    return {str(path): stamp for path in paths if (stamp := read_stamp(Path(path)))}


@dataclass
class _Tally:
    """Counts the files of one run of rsync, and passes the totals to `on_progress`."""

    on_progress: Callable[[str], None]
    num_files: int = 0
    num_bytes: int = 0

    def add(self, num_bytes: int) -> None:
        self.num_files += 1
        self.num_bytes += num_bytes
        self.on_progress(str(self))

    def __str__(self) -> str:
        return f"{self.num_files:,} file{'s' * (self.num_files != 1)} ({format_bytes(self.num_bytes)})"
