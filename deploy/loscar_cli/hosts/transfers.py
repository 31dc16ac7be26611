"""Copies the project to a host, and fetches the results of a main host."""

from __future__ import annotations

import asyncio
import logging
import os
import re
import shlex
import shutil
import textwrap
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path

from loscar_cli.hosts.fleet_files import FleetFiles
from loscar_cli.hosts.fleet_record import FleetRecord, has_checkpoint
from loscar_cli.hosts.project_files import adopt_results
from loscar_cli.hosts.remote import messages
from loscar_cli.hosts.remote.workspace import HostError, Workspace, find_unused_directory, list_files, read_stamps
from loscar_cli.hosts.ssh import SshSession
from loscar_cli.hosts.sync_plan import Stamps, plan_sync, record_results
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

    def __init__(self, name: str, fleet: FleetFiles, session: SshSession, workspace: Workspace) -> None:
        self._name = name
        self._fleet = fleet
        self._session = session
        self._workspace = workspace
        self._run_name = fleet.run_dir.name

    async def start_job(self, spec: messages.JobSpec, on_progress: Callable[[str], None]) -> None:
        """Start a new job, and copy the project and the wheels that it waits for.

        Raises:
            HostError: If another run needs the host, the project has changed since the run's start, or the job should
                continue a run whose checkpoint the host no longer has.
        """
        fleet, session = self._fleet, self._session
        if fleet.changed_files is not None:
            remedy = "undo that, or pause the run and continue it with --run-name, which updates all hosts"
            raise HostError(f"it would train with other files than the run, because {fleet.changed_files}", remedy)
        found = await session.call(messages.Open(str(self._workspace.root)))
        await self._remove_earlier_job(found, spec)

        selected = set(map(str, fleet.files.copied))
        manifest, there = await session.call(messages.ListProject(sorted(selected)))
        if manifest.baseline is not None:  # The copy would replace what the script of an abandoned run has written.
            await self.fetch_results(found.last_launched_ns)
            manifest, there = await session.call(messages.ListProject(sorted(selected)))
        await self._prepare_run(found, spec)

        here = await asyncio.to_thread(read_stamps, selected | manifest.originals.keys())
        is_new_run = fleet.is_untrained or found.last_run_dir != spec.run_dir
        plan = plan_sync(manifest, here, there, selected, is_new_run=is_new_run)
        if kept_dir := await session.call(messages.Rearrange(plan.manifest, plan.move_aside, plan.delete)):
            announce(f"{self._name}: files that only this host has were in the way, and are now in {kept_dir} there")
        await session.call(messages.StartJob(spec))

        copied = _Tally(on_progress)
        await session.upload(Path(), plan.copy, self._workspace.project, copied.add)
        fleet.log_notice(self._name, f"copied {copied}")
        if (wheels := {spec.loscar_wheel, spec.pip_wheel}) != set(found.wheels):
            await session.upload(fleet.wheel_dir, wheels, self._workspace.wheels)

    async def _remove_earlier_job(self, found: messages.Inventory, spec: messages.JobSpec) -> None:
        """End the host's job unless another run needs it. The output of another run's job stays on the host."""
        job, name = found.job, Path(found.last_run_dir).name
        # A name is used again if the user has deleted this machine's history. A command attaches to the main job of
        # its own run, so any main job that it would replace is of such a namesake.
        is_namesake = self._fleet.is_new_run or (job is not None and job.is_main)
        if job is None or job.launched_ns == spec.launched_ns or (name == self._run_name and not is_namesake):
            await self._session.call(messages.RemoveJob())
            return

        record = None if name == self._run_name else FleetRecord.read(self._fleet.run_dir.with_name(name))
        is_unfetched = record is not None and record.is_active
        is_alive = found.is_job_alive
        cause = f"run {name} is still going on there" if is_alive else f"the files of run {name} are not fetched yet"
        fix = f"give that run's command with --run-name {name} to fetch its files, or to pause it with Ctrl+C"
        # No command can attach to a run whose server or record is gone, so the user needs a way without one.
        unlink = shlex.join(["unlink", str(self._workspace.lease)])
        release = shlex.join(["ssh", self._fleet.record.config.hosts[self._name].ssh, unlink])
        if is_unfetched and job.is_main:
            raise HostError(cause, f"choose another host, or {fix}")
        if is_unfetched and found.has_lease:
            raise HostError(cause, f"{fix}. If its main host is gone, take this host out of it with `{release}`")
        if is_alive and found.has_lease:
            raise HostError(cause, f"wait until it ends, or stop it there with `{release}`, which keeps its files")
        kept_dir = await self._session.call(messages.RemoveJob(keeps_files=True))
        announce(f"{self._name}: the last output of run {name} is now in {kept_dir} there")

    async def _prepare_run(self, found: messages.Inventory, spec: messages.JobSpec) -> None:
        """Make room for a new run's directory, or see to it that a main host has the run's checkpoint."""
        if self._fleet.is_new_run and found.last_launched_ns != spec.launched_ns:
            if kept_dir := await self._session.call(messages.FreeRunName(self._run_name)):
                announce(f"{self._name}: an earlier run had the same name, and is now in {kept_dir} there")
        elif spec.is_main and not _has_checkpoint((await self._describe_run()).paths):
            if self._fleet.record.has_checkpoint:
                raise HostError("it no longer has the run's checkpoint", "start a new run with another --run-name")
            if has_checkpoint(self._fleet.run_dir):
                await self._hand_over_run()

    async def _describe_run(self) -> messages.RunFiles:
        return await self._session.call(messages.DescribeRun(self._run_name))

    async def _hand_over_run(self) -> None:
        """Give the host the files from which its server continues, if this machine has had the run's server so far."""
        from loscar_server.checkpoint import load_newest_checkpoint

        run_dir = self._fleet.run_dir
        checkpoint = await asyncio.to_thread(load_newest_checkpoint, run_dir / CHECKPOINTS_DIR)
        assert checkpoint is not None
        file = run_dir / CHECKPOINTS_DIR / checkpoint.path.name
        if file != checkpoint.path:  # The server has rescued it from a full disk.
            await asyncio.to_thread(shutil.move, checkpoint.path, file)
        others = [f"{run_dir.name}/{path}" for path in filter(HANDED_OVER_FILE.fullmatch, list_files(run_dir))]

        # The checkpoint comes last, so that the next command repeats an interrupted transfer.
        for part in (others, [str(file.relative_to(run_dir.parent))]):
            await self._session.upload(run_dir.parent, part, self._workspace.runs)
        announce(f"{self._name}: it has the checkpoint of {run_dir.name} from now on")

    async def fetch_results(self, launched_ns: int) -> None:
        """Copy the results of a launch that began at `launched_ns` into the project, and update the manifest."""
        manifest, there = await self._session.call(messages.ListProject([]))
        results = plan_sync(manifest, {}, there, set(), is_new_run=False).fetch
        conflicts = await self._adopt(results, manifest.baseline or {}, launched_ns) if results else ()
        here = await asyncio.to_thread(read_stamps, there)
        adopted = set(results).difference(conflicts)
        await self._session.call(messages.Rearrange(record_results(manifest, here, there, adopted)))

    async def _adopt(self, results: list[str], baseline: Stamps, launched_ns: int) -> Iterable[str]:
        """Download the results, and return those that could not be put into the project."""
        fleet, fetched = self._fleet, _Tally(lambda _: None)
        download = fleet.run_dir.parent / ".loscar-downloads" / self._name
        download.mkdir(parents=True, exist_ok=True)
        await self._session.download(self._workspace.project, results, download, fetched.add)
        names = ", ".join(sorted({path.partition("/")[0] for path in results}))
        announce(f"{self._name}: fetched {fetched} into the project: {textwrap.shorten(names, MAX_NAMES_LENGTH)}")

        backup_dir = find_unused_directory(fleet.run_dir, DISPLACED_PREFIX)
        conflicts = await asyncio.to_thread(
            adopt_results, download, baseline, launched_ns, backup_dir / "local", fleet.protected
        )
        if backup_dir.exists():
            announce(f"The earlier versions of the replaced files are in {backup_dir / 'local'}.")
        if conflicts:
            backup_dir.mkdir(parents=True, exist_ok=True)
            kept_dir = download.replace(backup_dir / f"from-{self._name}")
            for path, reason in conflicts.items():
                text = "%s: %s was not replaced (%s). The script's version is %s"
                log.warning(text, self._name, path, reason, kept_dir / path)
        return conflicts

    async def fetch_run(self) -> None:
        """Copy the model, the report, the logs and the backups of a main host's run into the run's directory here."""
        run_dir, run = self._fleet.run_dir, await self._describe_run()
        if paths := list(filter(RUN_FILE.fullmatch, run.paths)):
            await self._session.download(self._workspace.runs / run_dir.name, paths, run_dir)

        # Until the script has reached its end, the same command must return to this run, and needs its checkpoint.
        (run_dir / SCRIPT_PENDING_FILE).unlink(missing_ok=True)
        if SCRIPT_PENDING_FILE in run.paths:
            (run_dir / SCRIPT_PENDING_FILE).touch()
        self._fleet.record.has_checkpoint = _has_checkpoint(run.paths)

    async def clean_up_run(self, spec: messages.JobSpec) -> None:
        """Delete those files of a finished run on the host that have arrived here, or that its model replaces."""
        run_dir, run = self._fleet.run_dir, await self._describe_run()
        if not run.last_status or SCRIPT_PENDING_FILE in run.paths:
            return
        unneeded = {path for path in run.paths if RUN_FILE.fullmatch(path) and os.path.lexists(run_dir / path)}
        if "model.safetensors" in unneeded:
            unneeded.update(filter(WORKING_FILE.fullmatch, run.paths))
        if any(argument.startswith("--keep-checkpoints=") for argument in spec.arguments):
            unneeded = {path for path in unneeded if not _has_checkpoint([path])}

        await self._session.call(messages.RemoveRunFiles(run_dir.name, sorted(unneeded)))
        if names := sorted({Path(path).parts[0] for path in run.paths if path not in unneeded}):
            announce(f"{self._name} keeps {format_names(names)} in {self._workspace.runs / run_dir.name} there.")


def _has_checkpoint(paths: Iterable[str]) -> bool:
    return any(path.startswith(f"{CHECKPOINTS_DIR}/state-") for path in paths)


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
