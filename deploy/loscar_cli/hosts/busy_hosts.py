"""Decides whether a launch may replace the job that it finds on a host. A workspace has only one job at a time."""

from __future__ import annotations

import shlex
from typing import NamedTuple

from loscar_cli.hosts.fleet_record import FleetRecord
from loscar_cli.hosts.remote.workspace import HostError, JobSpec
from loscar_cli.hosts.shared_launch import SharedLaunch


class FoundJob(NamedTuple):
    """A job whose end no command has seen. The fields are the result of `Agent.describe_job`.

    Attributes:
        launched_ns: The `JobSpec.launched_ns` of the command that has started the job.
        lease: The path of the job's lease on the host, or None if the job has been asked to stop.
    """

    run_name: str
    launched_ns: int
    is_main: bool
    is_alive: bool
    lease: str | None

    def belongs_to(self, launch: SharedLaunch, spec: JobSpec) -> bool:
        """Return whether the job is of the same run as the new job `spec`."""
        if self.launched_ns == spec.launched_ns:
            return True
        # A name is used again if the user has deleted this machine's history. A command attaches to the main job of
        # its own run, so any main job that it would replace is of such a namesake.
        return self.run_name == launch.run_dir.name and not (launch.is_new_run or self.is_main)


def check_replaceable(job: FoundJob, host: str, launch: SharedLaunch) -> None:
    """Raise HostError if the `job` of another run is still going on, or if a command can still fetch its files."""
    name = job.run_name
    record = None if name == launch.run_dir.name else FleetRecord.read(launch.run_dir.with_name(name))
    is_unfetched = record is not None and record.is_active
    cause = f"run {name} is still going on there" if job.is_alive else f"the files of run {name} are not fetched yet"
    attach = f"give that run's command with --run-name {name} to fetch its files, or to attach and pause it with Ctrl+C"
    if is_unfetched and job.is_main:
        raise HostError(cause, f"choose another host, or {attach}")
    if job.lease is None or not (job.is_alive or is_unfetched):
        return

    # No command can attach to a run whose server or record is gone, so the user needs a way without one.
    release = shlex.join(["ssh", launch.record.config.hosts[host].ssh, shlex.join(["unlink", job.lease])])
    if is_unfetched:
        raise HostError(cause, f"{attach}. If its main host is gone, take this host out of it with `{release}`")
    raise HostError(cause, f"wait until it ends, or stop it there with `{release}`, which keeps its files")
