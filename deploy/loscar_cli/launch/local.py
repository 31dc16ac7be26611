"""`loscar run`: a whole run on this machine, with one process and one emulated link for each worker."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
import sys
import time
from argparse import Namespace
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from loscar._runner.config import WorkerOptions
from loscar_cli.launch.processes import ChildProcess, ChildProcesses
from loscar_cli.monitor.progress_table import ProgressDisplay
from loscar_cli.monitor.trackers import Trackers, open_trackers
from loscar_cli.options import to_settings
from loscar_cli.run_dir.saved_model import evaluate_model
from loscar_cli.run_dir.summary import build_summary, format_test_result
from loscar_cli.run_dir.writer import RunDirectory
from loscar_cli.stdio import best_effort_stream
from loscar_core.errors import (
    ConnectError,
    InterruptedRunError,
    LoscarError,
    ResourceError,
    WorkerFailedError,
    all_errors,
)
from loscar_core.protocol.config import RunConfig
from loscar_core.server.lost_progress import describe_lost_progress
from loscar_core.server.status import RunStatus
from loscar_netem.link_spec import LinkSpec
from loscar_netem.proxy import LinkFarm
from loscar_proto.formats.model_file import save_model
from loscar_proto.rpc.address import parse_address
from loscar_proto.rpc.admin_client import Client, FetchedModel
from loscar_proto.rpc.auth import ClientSecurity
from loscar_proto.system.atomic_files import BestEffortWrites
from loscar_proto.system.signals import ShutdownSignalHandler

POLL_S = 0.25
METRICS_EVERY_S = 1.0
START_TIMEOUT_S = 60.0
DISK_SPACE_TIMEOUT_S = 600.0
END_TIMEOUT_S = 60.0
EXIT_TIMEOUT_S = 2.0


@dataclass(frozen=True, slots=True)
class RunPlan:
    """A run on this machine, after its options were checked.

    Attributes:
        args: the command line.
        config: the run's configuration.
        server: the contents of the server's configuration file.
        workers: each worker's options, without the server's address and the files.
        links: each worker's link; None without emulation.
        target_loss: test loss of the live models' average that ends the run, or None.
    """

    args: Namespace
    config: RunConfig
    server: dict[str, Any]
    workers: tuple[WorkerOptions, ...]
    links: tuple[LinkSpec, ...] | None
    target_loss: float | None

    @property
    def names(self) -> list[str]:
        """The workers' names, by slot."""
        return [f"w{i}" for i in range(len(self.workers))]


class LocalRun:
    """Starts, watches and ends the processes of one run."""

    def __init__(
        self, plan: RunPlan, folder: RunDirectory, progress: ProgressDisplay, writers: Trackers | None = None
    ) -> None:
        self._plan = plan
        self._folder = folder
        self._progress = progress
        self._writers = writers or Trackers({})
        self._evaluated_round = -1
        self._expendable = BestEffortWrites(str(folder.metrics))
        self._children = ChildProcesses()
        self._server: ChildProcess | None = None
        self._workers: list[ChildProcess] = []
        self._farm: LinkFarm | None = None
        self._last: RunStatus | None = None
        self._reported: set[str] = set()
        self._evaluator: ChildProcess | None = None
        self._seconds_to_target: float | None = None
        self.signals = 0
        self._loop: asyncio.AbstractEventLoop | None = None  # while there are processes
        self._asked_to_stop = False
        self._forced = asyncio.Event()

    async def run(self) -> dict[str, Any]:
        """Do the whole run; returns the summary without the model's loss and accuracy.

        Raises:
            WorkerFailedError: a worker could not start, or none is left.
            InterruptedRunError: the user forced the end.
        """
        self._loop = asyncio.get_running_loop()
        try:
            address = await self._start_server()
            targets = await self._start_links(address)
            client = self._client(address)
            try:
                await self._start_workers(targets)
                await self._start_evaluator()
                await self._watch(client)
                await self._save(await client.fetch_model())
                await self._await_workers()
            finally:
                await client.close()
            if self._forced.is_set():
                raise _forced()
            assert self._last is not None
            plan = self._plan
            return build_summary(
                plan.config,
                plan.names,
                self._last,
                self._folder,
                task=plan.workers[0].task,
                farm=self._farm,
                target_loss=plan.target_loss,
                seconds_to_target=self._seconds_to_target,
            )
        except ConnectError as error:
            raise await self._why_unreachable(error) from None
        finally:
            await self._children.stop_all()
            if self._farm is not None:
                await self._farm.close()
            for name in self._plan.names:
                self._folder.worker_slots(name).unlink(missing_ok=True)
            self._loop = None

    def on_signal(self, _: signal.Signals, again: bool) -> None:
        """See `ShutdownSignalHandler`: the first one lets the command finish in order, a repeated one does not."""
        if self._loop is not None:
            self._loop.call_soon_threadsafe(self._asked_to_end, again)
        elif again:
            os._exit(InterruptedRunError.exit_code)  # not an exception, which could interrupt an import
        else:
            self._asked_to_end(again)

    def _asked_to_end(self, again: bool) -> None:
        self.signals += 1
        if again:
            self._forced.set()
            self._children.kill_all()
        elif self.signals == 1:
            over = self._last is not None and self._last.phase == "finished"
            what = "writing the run folder" if over else "ending the run after this round"
            self._progress.say(f"{what}; once more to stop at once")

    def final_rounds(self, summary: dict[str, Any]) -> int:
        """How many rounds the end took, which a summary does not count, but the table does."""
        return 0 if self._last is None else max(0, self._last.round - int(summary["rounds"]))

    def _client(self, address: str) -> Client:
        return Client(address, ClientSecurity(os.environ.get("LOSCAR_TOKEN") or None))

    # --- starting -------------------------------------------------------------------------------------------

    async def _start_server(self) -> str:
        settings = {**self._plan.server, "listen": "127.0.0.1:0", "linger": "10m", "json": True}
        if self._plan.args.dashboard is not None:
            settings["dashboard"] = self._plan.args.dashboard
        log = self._folder.log("server")
        self._server = server = await self._children.start("loscar_cli server", settings, log, read_stdout=True)
        assert server.process.stdout is not None
        with contextlib.suppress(TimeoutError):
            line = await asyncio.wait_for(server.process.stdout.readline(), START_TIMEOUT_S)
            if line:
                told: dict[str, str] = json.loads(line)
                if "dashboard" in told:
                    self._progress.say(f"dashboard at {told['dashboard']}")
                return told["listening"]
        if self._forced.is_set():
            raise _forced()
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(server.process.wait(), EXIT_TIMEOUT_S)
        raise _failure(f"the server did not start: {server.last_error()}", server.returncode)

    async def _start_links(self, address: str) -> list[str]:
        if self._plan.links is None:
            return [address] * len(self._plan.workers)
        host, port = parse_address(address, "server")
        self._farm = LinkFarm(host, port, self._plan.links, seed=self._plan.config.seed)
        return [f"127.0.0.1:{p}" for p in await self._farm.start()]

    async def _start_workers(self, targets: list[str]) -> None:
        folder = self._folder
        for name, options, target in zip(self._plan.names, self._plan.workers, targets, strict=True):
            own = replace(
                options,
                servers=target,
                result=folder.worker_result(name),
                rounds_log=folder.worker_rounds(name),
                save_local_model=folder.worker_model(name) if self._plan.args.keep_models else None,
                evaluation=folder.worker_slots(name) if self._plan.config.eval_every else None,
            )
            self._workers.append(await self._children.start("loscar_cli worker", to_settings(own), folder.log(name)))

    async def _start_evaluator(self) -> None:
        if self._plan.config.eval_every:
            worker = self._plan.workers[0]
            settings = {
                "slots": [str(self._folder.worker_slots(name)) for name in self._plan.names],
                "out": str(self._folder.evaluations),
                "task": worker.task,
                **({} if worker.data_dir is None else {"data_dir": str(worker.data_dir)}),
            }
            log = self._folder.log("evaluator")
            self._evaluator = await self._children.start("loscar_cli.launch.evaluator", settings, log)

    # --- watching -------------------------------------------------------------------------------------------

    async def _watch(self, client: Client) -> None:
        """Follow the run until it is over on the server."""
        noted_s = -METRICS_EVERY_S
        while True:
            self._check_server()
            # Looked up before the status, which then shows whether their end has ended the run.
            gone = [child for child in self._workers if child.returncode is not None]
            reply = await client.status()
            over = reply.phase == "finished"
            if over and self._last is not None:
                # The workers have left by now: show the members of the status before.
                reply = replace(reply, members=self._last.members)
            self._last = reply
            self._progress.show(reply, last=over)
            if over or reply.elapsed_s - noted_s >= METRICS_EVERY_S:
                noted_s = reply.elapsed_s
                with self._expendable:
                    self._folder.append_metrics(reply)
                self._writers.record(reply)
                self._children.rotate_logs()
            if over:
                return
            self._check_workers(gone, started=reply.elapsed_s >= 0)
            self.follow_evaluations()
            why = "" if self._seconds_to_target is None else "the target loss is reached"
            why = "interrupted" if self.signals else why
            if why and not self._asked_to_stop:
                self._asked_to_stop = True
                if reply.elapsed_s < 0:
                    raise InterruptedRunError("interrupted before the run started")
                await client.stop(why)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._forced.wait(), POLL_S)

    def follow_evaluations(self) -> None:
        """Hand new evaluations to the writers; the first one at or below the target loss ends the run."""
        for line in self._folder.read_evaluations():
            if line["round"] <= self._evaluated_round:
                continue
            self._evaluated_round = line["round"]
            self._writers.evaluation(line)
            target, seconds = self._plan.target_loss, line["elapsed_s"]
            if target is not None and self._seconds_to_target is None and line["loss"] <= target:
                self._seconds_to_target = seconds
                self._progress.say(f"target reached at {seconds:.2f} s: test loss {line['loss']:.4f}")

    async def _why_unreachable(self, error: ConnectError) -> LoscarError:
        """The error to report when a call to the server fails: it may have died, or been killed by the second
        Ctrl+C."""
        if self._server is not None:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._server.wait(), EXIT_TIMEOUT_S)
            try:
                self._check_server()
            except LoscarError as cause:
                return cause
        return error

    def _check_server(self) -> None:
        """Raise an error if the server has ended, or the user has forced the end."""
        assert self._server is not None
        if self._forced.is_set():
            raise _forced()
        if self._server.returncode is not None:
            raise WorkerFailedError(_ended(self._server))

    def _check_workers(self, gone: list[ChildProcess], *, started: bool) -> None:
        """Report workers that have died; raise an error if none is left."""
        for child in gone:
            if child.name in self._reported:
                continue
            self._reported.add(child.name)
            if not started:
                # The start would wait for this worker forever.
                raise _failure(_ended(child), child.returncode)
            if child.returncode:
                self._progress.say(_ended(child))
        if self._evaluator is not None and self._evaluator.returncode and "evaluator" not in self._reported:
            self._reported.add("evaluator")
            self._progress.say(_ended(self._evaluator))
        if len(gone) == len(self._workers):
            how = {child.returncode for child in gone}
            # If all ended with one exit code, this command does too.
            raise _failure(f"no worker is left: {_ended(gone[-1])}", how.pop() if len(how) == 1 else None)

    async def _save(self, model: FetchedModel) -> None:
        """Write the run's model, which is nowhere else: with a full disk, wait until there is room.

        Raises:
            ResourceError: there is none in time, or the user does not want to wait.
        """
        path, until = self._folder.model, time.monotonic() + DISK_SPACE_TIMEOUT_S
        said = False
        while True:
            try:
                return save_model(path, model.layout, model.vector, model.statistics)
            except OSError as error:
                reason = f"{path} cannot be written: {error.strerror or error}"
            if self.signals or time.monotonic() > until:
                raise ResourceError(reason)
            if not said:
                said = True
                self._progress.say(
                    f"{reason}; trying again for {DISK_SPACE_TIMEOUT_S / 60:g} minutes, Ctrl+C gives the model up"
                )
            await asyncio.sleep(POLL_S)

    async def _await_workers(self) -> None:
        """Give the workers time to learn of the end and to write their figures."""
        waits = [asyncio.create_task(c.wait()) for c in self._workers if c.returncode is None]
        if waits:
            await asyncio.wait(waits, timeout=END_TIMEOUT_S)


def _ended(child: ChildProcess) -> str:
    status = child.returncode or 0
    how = f"was ended by signal {-status}" if status < 0 else f"ended with status {status}"
    return f"{child.name} {how}: {child.last_error()}"


def _forced() -> InterruptedRunError:
    return InterruptedRunError("forced to end before the run folder was complete")


def _failure(text: str, status: int | None) -> LoscarError:
    """The error for a child that has failed; its class follows from the child's exit code, which this command
    returns."""
    kinds = {cls.exit_code: cls for cls in reversed(all_errors()) if cls.exit_code != LoscarError.exit_code}
    return kinds.get(status or 0, WorkerFailedError)(text)


def execute_run(
    plan: RunPlan,
    *,
    quiet: bool = False,
    make_run: Callable[[RunPlan, RunDirectory, ProgressDisplay, Trackers], LocalRun] = LocalRun,
) -> dict[str, Any]:
    """Run, evaluate, write the summary; returns it. Shows the progress unless `quiet`.

    Args:
        make_run: makes the object that does the run, here or on a cluster.

    Raises:
        LoscarError: the run failed; the folder holds the logs.
    """
    import uvloop

    args = plan.args
    folder = RunDirectory(args.output)
    folder.write_options(args)
    progress = ProgressDisplay(best_effort_stream(sys.stderr if args.json else sys.stdout), quiet=quiet)
    writers = open_trackers(args.report_to or (), folder.path, folder.path.resolve().name)
    writers.settings(folder.options())
    run = make_run(plan, folder, progress, writers)

    async def go() -> dict[str, Any]:
        with progress:
            return await run.run()

    try:
        with ShutdownSignalHandler(run.on_signal):
            summary = uvloop.run(go())
            summary.update(evaluate_model(folder.model, args.task, args.data_dir))
            with BestEffortWrites(str(folder.summary)):
                folder.write_summary(summary)
            run.follow_evaluations()
            writers.result(summary)
    except LoscarError:
        progress.say(f"the run folder is {folder.path}")
        raise
    finally:
        writers.close()
    if not args.json and not quiet:
        _print_result(plan, folder, summary, run.final_rounds(summary))
    return summary


def _print_result(plan: RunPlan, folder: RunDirectory, summary: dict[str, Any], finals: int) -> None:
    say = partial(print, file=best_effort_stream(sys.stdout), flush=True)
    idle = [f for f in summary["idle_fraction"] if f is not None]
    say(
        f"consensus {format_test_result(summary)}\n"
        f"after {summary['rounds']}{f' + {finals} final' if finals else ''} rounds in {summary['wall_seconds']:.1f} s; "
        f"no worker waited more than {max(idle, default=0):.1%} of that time"
    )
    for name, reason in summary["lost_progress"].items():
        say(describe_lost_progress(name, reason))
    if plan.target_loss is not None and summary["seconds_to_target"] is None:
        say(f"target loss {plan.target_loss:g} NOT reached")
    say(f"the run folder is {folder.path}")
