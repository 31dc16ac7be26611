"""Carries out a launch's orders on one host, and reports the outcome of each."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from dataclasses import asdict, replace
from pathlib import Path

from loscar_cli.hosts.fleet_files import FleetFiles
from loscar_cli.hosts.host_files import HostFiles, claim_host
from loscar_cli.hosts.job_follower import JobFollower
from loscar_cli.hosts.remote.messages import JobSpec, Open, RemoveJob, StartJob
from loscar_cli.hosts.remote.workspace import HostError, Workspace, describe_error
from loscar_cli.hosts.run_files import list_newest_checkpoints
from loscar_cli.hosts.ssh import SessionEndedError, open_session
from loscar_cli.hosts.transfers import Transfers
from loscar_cli.launch.events import Connected, Done, Event, Failed, HostEvent, JobChanged, Operation, Order, Poll, Save
from loscar_cli.launch.host_progress import HostProgress
from loscar_cli.run_dir.reader import read_statuses
from loscar_core.errors import LoscarError
from loscar_core.project.trainings import find_latest_training

log = logging.getLogger("loscar")


class SshMachine:
    """One host, across its SSH sessions. `spec` is the job that a copy starts."""

    def __init__(self, name: str, spec: JobSpec, fleet: FleetFiles) -> None:
        self._name = name
        self._new_spec = spec
        self._spec = spec  # Of the host's job, which an earlier command may have started.
        self._fleet = fleet
        self._files = HostFiles(fleet.run_dir, name)
        self._orders: asyncio.Queue[Order] = asyncio.Queue()
        self._connection = AsyncExitStack()
        self._follower = JobFollower(fleet, self._files, spec)

    def make_progress(self, *, attaches: bool) -> HostProgress:
        """Return the host's initial state, from what earlier commands have saved."""
        saved, is_main = self._files.saved, self._spec.is_main
        has_job = self._fleet.record.is_active if is_main else saved.has_job
        reason = "" if saved.has_job else saved.reason
        return HostProgress(self._name, is_main=is_main, attaches=attaches, has_job=has_job, reason=reason)

    def perform(self, order: Order) -> None:
        if not isinstance(order, Save):
            self._orders.put_nowait(order)
            return
        self._files.save(**asdict(order.status), has_job=order.has_job)
        if self._spec.is_main and self._fleet.record.is_active != order.has_job:
            self._fleet.record.is_active = order.has_job
            self._fleet.record.write(self._fleet.run_dir)

    async def run(self, report: Callable[[Event], None]) -> None:
        self._report = report
        with claim_host(self._fleet.run_dir, self._name):
            try:
                while True:
                    report(HostEvent(self._name, await self._answer(await self._orders.get())))
            finally:
                await self._follower.close_tunnels()
                await self._connection.aclose()

    async def _answer(self, order: Order) -> Connected | JobChanged | Done | Failed:
        try:
            if isinstance(order, Poll):
                return await self._follower.poll(self._session, self._workspace, order)
            return await self._operate(order)
        except (HostError, OSError) as error:
            cause, remedy = describe_error(error)
            return Failed(cause, remedy, is_connection_lost=isinstance(error, SessionEndedError))
        except Exception as error:  # The other machines can train on.
            log.exception("%s: the launcher has failed", self._name)
            return Failed(f"the launcher has failed: {error!r}", "report this as a bug")

    async def _operate(self, operation: Order) -> Connected | Done:
        await self._follower.close_tunnels()
        if operation is Operation.CONNECT:
            return await self._connect()
        transfers = Transfers(self._name, self._fleet, self._session, self._workspace)
        downloads = transfers.downloads
        match operation:
            case Operation.COPY | Operation.RESTART if problem := self._fleet.record.config.find_unset_variable():
                raise HostError(*problem)
            case Operation.COPY:
                self._spec = self._new_spec
                await transfers.start_job(self._spec, self._on_copied)
            case Operation.RESTART:
                await self._session.call(StartJob(self._spec))
            case Operation.FETCH:
                await downloads.fetch_results(self._spec.launched_ns)
                self._fleet.record.has_checkpoint = bool(list_newest_checkpoints((await downloads.fetch_run()).paths))
                with suppress(LoscarError):  # The files have arrived, and the command's report names a damaged one.
                    return Done(next(reversed(read_statuses(find_latest_training(self._fleet.run_dir))), None))
                return Done()
            case Operation.CLEAN:
                await self._session.call(RemoveJob())
                await (downloads.clean_up_run(self._spec) if self._spec.is_main else downloads.fetch_results(0))
                return Done()
        self._follower.on_new_job()
        return Done()

    async def _connect(self) -> Connected:
        await self._connection.aclose()
        record = self._fleet.record
        self._session = await self._connection.enter_async_context(open_session(record.config.hosts[self._name]))
        found = await self._session.call(Open(record.find_workspace(self._name)))
        self._workspace = Workspace(Path(found.root))
        job, job_run = found.job, Path(found.job.run_dir).name if found.job else None
        if job is not None and (job_run, job.is_main) == (self._fleet.run_dir.name, self._spec.is_main):
            self._spec = replace(job, variables=self._spec.variables)
        return Connected(found.python_version, str(self._workspace.project), job_run, bool(job and job.is_main))

    def _on_copied(self, total: str) -> None:
        self._report(HostEvent(self._name, f"copying, {total} so far"))
