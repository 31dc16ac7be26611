"""Copies the project to a host, and starts its job."""

from __future__ import annotations

import asyncio
import shlex
import shutil
from collections.abc import Callable
from pathlib import Path

from loscar_cli.hosts.downloads import Downloads, Tally
from loscar_cli.hosts.fleet_files import FleetFiles
from loscar_cli.hosts.fleet_record import FleetRecord, has_checkpoint
from loscar_cli.hosts.remote import messages
from loscar_cli.hosts.remote.workspace import HostError, Workspace, list_files, read_stamps
from loscar_cli.hosts.run_files import CHECKPOINTS_DIR, HANDED_OVER_FILE, list_newest_checkpoints
from loscar_cli.hosts.ssh import SshSession
from loscar_cli.hosts.sync_plan import plan_sync
from loscar_cli.log_format import announce
from loscar_core.project.trainings import find_training_dir, has_launch_ended, list_trainings


class Transfers:
    """The file transfers of one SSH session with the host `name`. All methods may raise HostError."""

    def __init__(self, name: str, fleet: FleetFiles, session: SshSession, workspace: Workspace) -> None:
        self._name = name
        self._fleet = fleet
        self._session = session
        self._workspace = workspace
        self._run_name = fleet.run_dir.name
        self.downloads = Downloads(name, fleet.run_dir, fleet.protected, session, workspace)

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
        await session.call(messages.RequireIdleHost(self._name))
        await self._remove_earlier_job(found, spec)

        selected = set(map(str, fleet.files.copied))
        manifest, there = await session.call(messages.ListProject(sorted(selected)))
        if manifest.baseline is not None:  # The copy would replace what the script of an abandoned run has written.
            await self.downloads.fetch_results(found.last_launched_ns)
            manifest, there = await session.call(messages.ListProject(sorted(selected)))
        await self._prepare_run(found, spec)

        here = await asyncio.to_thread(read_stamps, selected | manifest.originals.keys())
        is_new_run = fleet.is_untrained or found.last_run_dir != spec.run_dir
        plan = plan_sync(manifest, here, there, selected, is_new_run=is_new_run)
        if kept_dir := await session.call(messages.Rearrange(plan.manifest, plan.move_aside, plan.delete)):
            announce(f"{self._name}: files that only this host has were in the way, and are now in {kept_dir} there")
        await session.call(messages.StartJob(spec))

        copied = Tally(on_progress)
        await session.upload(Path(), selected, self._workspace.project, copied.add)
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
        fix = f"use `loscar {'pause' if is_alive else 'fetch'} {name}`"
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
        is_first_start = self._fleet.is_new_run and found.last_launched_ns != spec.launched_ns
        if obsolete := [name for name in found.copied_runs if self._is_obsolete(name, is_first_start=is_first_start)]:
            await self._session.call(messages.RemovePaths(found.root, [f"copies/{name}" for name in obsolete]))
        if is_first_start:
            if kept_dir := await self._session.call(messages.FreeRunName(self._run_name)):
                announce(f"{self._name}: an earlier run had the same name, and is now in {kept_dir} there")
        elif spec.is_main and not list_newest_checkpoints((await self.downloads.describe_run()).paths):
            if self._fleet.record.has_checkpoint:
                raise HostError("it no longer has the run's checkpoint", "start a new run with another --run-name")
            if has_checkpoint(self._fleet.run_dir):
                await self._hand_over_run()

    def _is_obsolete(self, name: str, *, is_first_start: bool) -> bool:
        """Return whether the host's copy of a run is that of a namesake, or the run's results have arrived here."""
        if name == self._run_name:
            return is_first_start
        run_dir = self._fleet.run_dir.with_name(name)
        return has_launch_ended(run_dir) and (record := FleetRecord.read(run_dir)) is not None and not record.is_active

    async def _hand_over_run(self) -> None:
        """Give the host the files from which its server continues, if this machine has had the run's server so far."""
        from loscar_server.checkpoint import load_newest_checkpoint

        run_dir = self._fleet.run_dir
        checkpoints = []
        for number in list_trainings(run_dir):
            directory = find_training_dir(run_dir, number) / CHECKPOINTS_DIR
            if directory.is_dir() and (checkpoint := await asyncio.to_thread(load_newest_checkpoint, directory)):
                file = directory / checkpoint.path.name
                if file != checkpoint.path:  # The server has rescued it from a full disk.
                    await asyncio.to_thread(shutil.move, checkpoint.path, file)
                checkpoints.append(str(file.relative_to(run_dir.parent)))
        others = [f"{run_dir.name}/{path}" for path in filter(HANDED_OVER_FILE.fullmatch, list_files(run_dir))]

        # The checkpoints come last, so that the next command repeats an interrupted transfer.
        for part in (others, checkpoints):
            await self._session.upload(run_dir.parent, part, self._workspace.runs)
        announce(f"{self._name}: it has the checkpoint of {run_dir.name} from now on")
