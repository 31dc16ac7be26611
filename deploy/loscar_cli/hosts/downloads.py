"""Fetches the script's results and the run's files from a main host, during its job or after it."""

from __future__ import annotations

import asyncio
import logging
import os
import re
import shutil
import textwrap
from collections.abc import Callable, Collection
from dataclasses import dataclass
from pathlib import Path

from loscar_cli.hosts.project_files import adopt_results
from loscar_cli.hosts.remote import messages
from loscar_cli.hosts.remote.workspace import (
    FileStamp,
    Workspace,
    find_unused_directory,
    is_same_version,
    list_results,
    read_stamps,
)
from loscar_cli.hosts.run_files import CHECKPOINT_FILE, RUN_FILE, WORKING_FILE
from loscar_cli.hosts.ssh import SshSession
from loscar_cli.hosts.sync_plan import Stamps, record_results
from loscar_cli.log_format import announce
from loscar_cli.run_dir.writer import DISPLACED_PREFIX
from loscar_core.project.trainings import SCRIPT_PENDING_FILE, find_training_dir
from loscar_core.project.used_files import format_names
from loscar_core.system.atomic_files import write_json
from loscar_core.units import format_bytes
from loscar_proto.formats.stored_json import read_stored_json

log = logging.getLogger("loscar")

MAX_NAMES_LENGTH = 100

PREVIEWS_FILE = "previews.json"
"""Has the stamps of the files that were fetched during the job. Later versions replace them without a backup."""


@dataclass
class Downloads:
    """The downloads of one SSH session with the host `name`. All methods may raise HostError.

    Attributes:
        protected: Paths of this machine that the host's results must not change.
    """

    name: str
    run_dir: Path
    protected: Collection[Path]
    session: SshSession
    workspace: Workspace

    async def describe_run(self) -> messages.RunFiles:
        return await self.session.call(messages.DescribeRun(self.run_dir.name))

    def _read_previews(self) -> dict[str, FileStamp]:
        """Return the stamps of the files from earlier previews that the user has not changed since."""
        previews = read_stored_json(self.run_dir / PREVIEWS_FILE, dict[str, FileStamp]) or {}
        here = read_stamps(previews)
        return {path: stamp for path, stamp in previews.items() if is_same_version(stamp, here.get(path))}

    async def preview_results(self, launched_ns: int) -> None:
        """Copy the results of a running script into the project, as far as they are whole and new."""
        previews = self._read_previews()
        manifest, _ = await self.session.call(messages.ListProject([]))
        staged = await self.session.call(messages.StageResults(previews))
        try:
            source, baseline = Path(staged.directory, "project"), manifest.baseline or {}
            adopted = await self._adopt(source, staged.paths, baseline, launched_ns, previews)
        finally:
            await self.session.call(messages.RemovePaths(str(self.workspace.root), [staged.directory]))
        write_json(self.run_dir / PREVIEWS_FILE, previews | read_stamps(adopted))
        if staged.left_out:
            announce(f"{self.name}: left out {format_names(staged.left_out)}, which the script is still writing")
        elif not staged.paths:
            announce(f"{self.name}: the script has written no new files")

    async def fetch_results(self, launched_ns: int) -> None:
        """Copy the results of a launch that began at `launched_ns` into the project, and update the manifest."""
        manifest, there = await self.session.call(messages.ListProject([]))
        previews, baseline = self._read_previews(), manifest.baseline or {}
        results = list_results(manifest, there, previews)
        adopted = await self._adopt(self.workspace.project, results, baseline, launched_ns, previews)
        here = await asyncio.to_thread(read_stamps, there)
        await self.session.call(messages.Rearrange(record_results(manifest, here, there, adopted)))
        if results:
            (self.run_dir / PREVIEWS_FILE).unlink(missing_ok=True)

    async def _adopt(
        self, source: Path, results: list[str], baseline: Stamps, launched_ns: int, previews: Collection[str]
    ) -> set[str]:
        """Download the results from a directory of the host, and return those that are in the project now."""
        if not results:
            return set()
        fetched, is_preview = Tally(lambda _: None), source != self.workspace.project
        download = self.run_dir.parent / ".loscar-downloads" / f"{self.name}{' preview' * is_preview}"
        if is_preview:  # What an interrupted preview has left may be older than the project's files by now.
            shutil.rmtree(download, ignore_errors=True)
        download.mkdir(parents=True, exist_ok=True)
        await self.session.download(source, results, download, fetched.add)
        names = ", ".join(sorted({path.partition("/")[0] for path in results}))
        announce(f"{self.name}: fetched {fetched} into the project: {textwrap.shorten(names, MAX_NAMES_LENGTH)}")

        backup_dir = find_unused_directory(self.run_dir, DISPLACED_PREFIX)
        conflicts = await asyncio.to_thread(
            adopt_results, download, baseline, launched_ns, backup_dir / "local", self.protected, previews
        )
        if backup_dir.exists():
            announce(f"The earlier versions of the replaced files are in {backup_dir / 'local'}.")
        if conflicts:
            backup_dir.mkdir(parents=True, exist_ok=True)
            kept_dir = download.replace(backup_dir / f"from-{self.name}")
            for path, reason in conflicts.items():
                text = "%s: %s was not replaced (%s). The script's version is %s"
                log.warning(text, self.name, path, reason, kept_dir / path)
        return set(results).difference(conflicts)

    async def fetch_run(self, wanted: re.Pattern[str] = RUN_FILE) -> messages.RunFiles:
        """Copy the models, the reports, the logs and the backups of a main host's run into the run's directory here."""
        run_dir, run = self.run_dir, await self.describe_run()
        # Until the script has reached its end, the same command must return to this run, and needs its checkpoint.
        if SCRIPT_PENDING_FILE in run.paths:
            (run_dir / SCRIPT_PENDING_FILE).touch()
        if paths := list(filter(wanted.fullmatch, run.paths)):
            await self.session.download(self.workspace.runs / run_dir.name, paths, run_dir)
        if SCRIPT_PENDING_FILE not in run.paths:
            (run_dir / SCRIPT_PENDING_FILE).unlink(missing_ok=True)

        # A run that continues from an older copy takes a training up again that had finished on its lost host.
        for number, status in run.statuses:
            summary = find_training_dir(Path(), number) / "summary.json"
            if status and str(summary) not in run.paths:
                (run_dir / summary).unlink(missing_ok=True)
        return run

    async def clean_up_run(self, spec: messages.JobSpec) -> None:
        """Delete those files of a finished run on the host that have arrived here, or that its models replace."""
        run_dir, run = self.run_dir, await self.describe_run()
        if not run.has_ended:
            return
        unneeded = {path for path in run.paths if RUN_FILE.fullmatch(path) and os.path.lexists(run_dir / path)}
        if all(str(find_training_dir(Path(), number) / "model.safetensors") in unneeded for number, _ in run.statuses):
            unneeded.update(filter(WORKING_FILE.fullmatch, run.paths))
        if any(argument.startswith("--keep-checkpoints=") for argument in spec.arguments):
            unneeded = {path for path in unneeded if not CHECKPOINT_FILE.fullmatch(path)}

        await self.session.call(messages.RemoveRunFiles(run_dir.name, sorted(unneeded)))
        if names := sorted({Path(path).parts[0] for path in run.paths if path not in unneeded}):
            announce(f"{self.name} keeps {format_names(names)} in {self.workspace.runs / run_dir.name} there.")


@dataclass
class Tally:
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
