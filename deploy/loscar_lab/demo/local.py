"""Runs a server and its workers as local child processes, optionally connected by emulated network links."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sys
import time
from argparse import Namespace
from dataclasses import dataclass, replace
from typing import Any

from loscar._runner.config import WorkerOptions
from loscar_cli.launch.processes import ChildProcess, ChildProcesses, child_error
from loscar_cli.monitor.display import StatusDisplay
from loscar_cli.monitor.trackers import ExperimentTrackerGroup, open_trackers
from loscar_cli.options import to_settings
from loscar_cli.run_dir.reader import load_options, read_json_lines
from loscar_cli.run_dir.report import write_report
from loscar_cli.run_dir.saved_model import evaluate_model
from loscar_cli.run_dir.summary import format_outcome, summarize_directory
from loscar_cli.run_dir.writer import RunDirectory
from loscar_cli.stdio import best_effort_stream
from loscar_core.errors import ConnectError, InterruptedRunError, LoscarError, ResourceError, WorkerFailedError
from loscar_core.protocol.config import RunConfig
from loscar_core.server.status import RunStatus
from loscar_lab.netem.link_spec import LinkSpec
from loscar_lab.netem.proxy import LinkProxyGroup
from loscar_proto.formats.model_file import save_model
from loscar_proto.rpc.address import parse_address
from loscar_proto.rpc.admin_client import AdminClient, FetchedModel
from loscar_proto.rpc.auth import ClientSecurity
from loscar_proto.system import event_loops
from loscar_proto.system.atomic_files import BestEffortWrites
from loscar_proto.system.signals import ShutdownSignalHandler

STATUS_POLL_INTERVAL_S = 0.25
METRICS_EVERY_S = 1.0
DISK_SPACE_TIMEOUT_S = 600.0
RUN_FINISH_TIMEOUT_S = 60.0
EXIT_TIMEOUT_S = 2.0


@dataclass(frozen=True, slots=True)
class LocalRunConfig:
    """The validated options of `loscar run`.

    Attributes:
        server: Contents of the server's configuration file.
        workers: Options of each worker, without the server's address and output paths.
        links: Emulated link of each worker, or None to connect the workers directly.
        target_loss: Test loss of the global model at which the run stops, or None.
        eval_every: Rounds between two evaluations of the global model; 0 disables them.
    """

    args: Namespace
    config: RunConfig
    server: dict[str, Any]
    workers: tuple[WorkerOptions, ...]
    links: tuple[LinkSpec, ...] | None
    target_loss: float | None
    eval_every: int


class LocalRun:
    """Starts, monitors and stops the server, worker and evaluator processes of one run."""

    _server: ChildProcess

    def __init__(
        self, plan: LocalRunConfig, run_dir: RunDirectory, progress: StatusDisplay, trackers: ExperimentTrackerGroup
    ) -> None:
        self._plan = plan
        self._run_dir = run_dir
        self._progress = progress
        self._trackers = trackers
        self._metrics_writes = BestEffortWrites(str(run_dir.metrics))
        self._children = ChildProcesses()
        self._loop: asyncio.AbstractEventLoop | None = None  # Set while child processes may exist.
        self._is_interrupted = False
        self._is_forced = False
        self._evaluated_round = -1
        self._seconds_to_target: float | None = None
        self._workers: list[ChildProcess] = []
        self._evaluator: ChildProcess | None = None
        self._reported_exits: set[str] = set()
        self._links: LinkProxyGroup | None = None
        self._last_status: RunStatus | None = None

    async def run(self) -> dict[str, Any]:
        """Run training to the end and return the summary, without the final model's loss and accuracy.

        Raises:
            WorkerFailedError: If the server exits, a worker cannot start, or no worker is left. If a failed child's
                exit code belongs to a more specific LoscarError, that error is raised instead.
            InterruptedRunError: If the user forces a stop, or interrupts the run before it has started.
        """
        self._loop = asyncio.get_running_loop()
        try:
            address = await self._start_server()
            targets = await self._start_links(address)
            async with AdminClient(address, ClientSecurity(os.environ.get("LOSCAR_TOKEN") or None)) as client:
                await self._start_workers(targets)
                await self._start_evaluator(address)
                await self._watch(client)
                await self._save_model(await client.fetch_model())
                await self._wait_for_workers()
            self._raise_if_forced()
            assert self._last_status is not None
            plan = self._plan
            summary = summarize_directory(
                plan.config, self._last_status, [w.name for w in self._workers], self._run_dir
            )
            summary.update(task=plan.args.task, target_loss=plan.target_loss, seconds_to_target=self._seconds_to_target)
            if self._links is not None:
                summary["bytes_wire_up"] = [link.up.forwarded_bytes for link in self._links.links]
                summary["bytes_wire_down"] = [link.down.forwarded_bytes for link in self._links.links]
            return summary
        except ConnectError:
            await self._diagnose_connect_error()
            raise
        except WorkerFailedError:
            self._raise_if_forced()  # A forced stop kills a server that is still starting.
            raise
        finally:
            await self._children.stop_all()
            if self._links is not None:
                await self._links.close()
            self._loop = None

    def on_signal(self, _: signal.Signals, repeated: bool) -> None:
        """Stop the run gracefully at the first termination signal, and at once when the user repeats the signal."""
        if self._loop is not None:
            self._loop.call_soon_threadsafe(self._interrupt, repeated)
        elif repeated:
            os._exit(InterruptedRunError.exit_code)  # An exception could be swallowed by a running import.
        else:
            self._interrupt(repeated)

    def _interrupt(self, forced: bool) -> None:
        if forced:
            self._is_forced = True
            self._children.kill_all()
        elif not self._is_interrupted:
            finished = self._last_status is not None and self._last_status.phase == "finished"
            action = "writing the run directory" if finished else "stopping the run after this round"
            self._progress.print(f"{action}; interrupt again to stop immediately")
        self._is_interrupted = True

    def _raise_if_forced(self) -> None:
        if self._is_forced:
            raise InterruptedRunError("forced to stop before the run directory was complete")

    def describe_length(self, summary: dict[str, Any]) -> str:
        """Return the run's length, with the final rounds, which the status counts but `summary["rounds"]` does not."""
        assert self._last_status is not None
        num_final = self._last_status.round - summary["rounds"]
        final = f" + {num_final} final" if num_final else ""
        return f"{summary['rounds']}{final} rounds in {summary['wall_seconds']:.1f} s"

    # --- Startup ---

    async def _start_server(self) -> str:
        # The server must outlive the run until the final model is fetched; `stop_all` ends it earlier.
        settings = {**self._plan.server, "listen": "127.0.0.1:0", "linger": "10m", "json": True}
        if self._plan.args.dashboard is not None:
            settings["dashboard"] = self._plan.args.dashboard
        log = self._run_dir.log("server")
        self._server = await self._children.start("loscar_cli server", settings, log, read_stdout=True)
        info: dict[str, str] = await self._server.read_announcement()
        if "dashboard" in info:
            self._progress.print(f"dashboard at {info['dashboard']}")
        return info["listening"]

    async def _start_links(self, address: str) -> list[str]:
        """Start the link emulator if the plan has links, and return the address that each worker connects to."""
        if self._plan.links is None:
            return [address] * len(self._plan.workers)
        host, port = parse_address(address, "server")
        self._links = LinkProxyGroup(host, port, self._plan.links, seed=self._plan.config.seed)
        return [f"127.0.0.1:{p}" for p in await self._links.start()]

    async def _start_workers(self, targets: list[str]) -> None:
        for options, target in zip(self._plan.workers, targets, strict=True):
            worker_options = replace(options, servers=target)
            settings = {**to_settings(worker_options), "task": options.task, "output": str(self._run_dir.path)}
            log = self._run_dir.log(str(options.name))
            self._workers.append(await self._children.start("loscar_cli join", settings, log))

    async def _start_evaluator(self, address: str) -> None:
        if self._plan.eval_every:
            worker = self._plan.workers[0]
            settings = {
                "server": address,
                "eval_every": self._plan.eval_every,
                "out": str(self._run_dir.evaluations),
                "task": worker.task,
                **({} if worker.data_dir is None else {"data_dir": str(worker.data_dir)}),
            }
            log = self._run_dir.log("evaluator")
            self._evaluator = await self._children.start("loscar_lab.demo.evaluator", settings, log)

    # --- Monitoring ---

    async def _watch(self, client: AdminClient) -> None:
        """Poll the server and the child processes until the run has finished, and request a stop when one is due."""
        recorded_s = -METRICS_EVERY_S
        stop_sent = False
        while True:
            self._check_server()
            # Check the processes before the status. If workers exited because the run finished, the status shows it.
            exited = [child for child in self._workers if child.process.returncode is not None]
            status = await client.status()
            finished = status.phase == "finished"
            if finished and self._last_status is not None:
                # The workers have already left, so show the members of the previous status.
                status = replace(status, members=self._last_status.members)
            self._last_status = status
            self._progress.show(status)
            if finished or status.elapsed_s - recorded_s >= METRICS_EVERY_S:
                recorded_s = status.elapsed_s
                with self._metrics_writes:
                    self._run_dir.append_metrics(status)
                self._trackers.record(status)
                self._children.rotate_logs()
            if finished:
                return
            self._check_workers(exited, started=status.elapsed_s >= 0)
            self.poll_evaluations()
            target_reached = self._seconds_to_target is not None
            if (self._is_interrupted or target_reached) and not stop_sent:
                stop_sent = True
                if status.elapsed_s < 0:
                    raise InterruptedRunError("interrupted before the run started")
                await client.stop("interrupted" if self._is_interrupted else "the target loss is reached")
            await asyncio.sleep(STATUS_POLL_INTERVAL_S)

    def poll_evaluations(self) -> None:
        """Forward new lines of evaluations.jsonl to the trackers, and check whether the target loss is reached."""
        for evaluation in read_json_lines(self._run_dir.evaluations, {"round", "elapsed_s", "loss"}):
            if evaluation["round"] <= self._evaluated_round:
                continue
            self._evaluated_round = evaluation["round"]
            self._trackers.evaluation(evaluation)
            reached = self._plan.target_loss is not None and evaluation["loss"] <= self._plan.target_loss
            if reached and self._seconds_to_target is None:
                self._seconds_to_target = seconds = evaluation["elapsed_s"]
                self._progress.print(f"target reached at {seconds:.2f} s: test loss {evaluation['loss']:.4f}")

    async def _diagnose_connect_error(self) -> None:
        """Raise the cause of a failed call to the server, if it is a forced stop or the server's exit."""
        with contextlib.suppress(asyncio.TimeoutError):
            await asyncio.wait_for(self._server.process.wait(), EXIT_TIMEOUT_S)
        self._check_server()

    def _check_server(self) -> None:
        """Raise an error if the server process has exited or the user has forced a stop."""
        self._raise_if_forced()
        if self._server.process.returncode is not None:
            raise WorkerFailedError(_describe_exit(self._server))

    def _check_workers(self, exited: list[ChildProcess], *, started: bool) -> None:
        """Report each failed child once. Raise an error if a worker exits before training starts, or none is left."""
        if exited and not started:
            # The server would wait forever for this worker to join.
            raise child_error(_describe_exit(exited[0]), exited[0].process.returncode)
        for child in (*exited, self._evaluator):
            if child is not None and child.process.returncode and child.name not in self._reported_exits:
                self._reported_exits.add(child.name)
                self._progress.print(_describe_exit(child))
        if len(exited) == len(self._workers):
            exit_codes = {child.process.returncode for child in exited}
            # If all workers failed with the same exit code, this command returns that code too.
            raise child_error(
                f"no worker is left: {_describe_exit(exited[-1])}", exit_codes.pop() if len(exit_codes) == 1 else None
            )

    async def _save_model(self, model: FetchedModel) -> None:
        """Save the final model. This is its only copy, so retry for `DISK_SPACE_TIMEOUT_S` if the write fails.

        Raises:
            ResourceError: If the timeout expires or the user has interrupted the run.
        """
        path, deadline = self._run_dir.model, time.monotonic() + DISK_SPACE_TIMEOUT_S
        warned = False
        while True:
            try:
                return save_model(path, model.layout, model.vector, model.buffers)
            except OSError as error:
                reason = f"{path} cannot be written: {error.strerror or error}"
            if self._is_interrupted or time.monotonic() > deadline:
                raise ResourceError(reason)
            if not warned:
                warned = True
                self._progress.print(
                    f"{reason}; retrying for {DISK_SPACE_TIMEOUT_S / 60:g} minutes; Ctrl+C discards the model"
                )
            await asyncio.sleep(STATUS_POLL_INTERVAL_S)

    async def _wait_for_workers(self) -> None:
        waits = [asyncio.create_task(c.process.wait()) for c in self._workers if c.process.returncode is None]
        if waits:
            await asyncio.wait(waits, timeout=RUN_FINISH_TIMEOUT_S)


def _describe_exit(child: ChildProcess) -> str:
    status = child.process.returncode or 0
    outcome = f"was killed by signal {-status}" if status < 0 else f"exited with status {status}"
    return f"{child.name} {outcome}: {child.last_error()}"


def execute_run(plan: LocalRunConfig) -> dict[str, Any]:
    """Run training, evaluate the final model, write summary.json, and return the summary.

    Raises:
        LoscarError: If the run fails. The run directory contains the logs.
    """
    args = plan.args
    run_dir = RunDirectory(args.output)
    run_dir.write_options(args)
    progress = StatusDisplay(best_effort_stream(sys.stderr if args.json else sys.stdout))
    trackers = open_trackers(args.report_to or (), run_dir.path, load_options(run_dir.path))
    run = LocalRun(plan, run_dir, progress, trackers)

    try:
        with ShutdownSignalHandler(run.on_signal):
            with progress:
                summary = event_loops.run(run.run())
            summary.update(evaluate_model(run_dir.model, args.task, args.data_dir))
            with BestEffortWrites(str(run_dir.summary)):
                run_dir.write_summary(summary)
            run.poll_evaluations()
            trackers.result(summary)
    except LoscarError:
        progress.print(f"the run directory is {run_dir.path}")
        raise
    finally:
        trackers.close()
    if not args.json:
        lines = [format_outcome(summary, run.describe_length(summary)), f"the run directory is {run_dir.path}"]
        print(*lines, _write_report(run_dir), sep="\n", file=best_effort_stream(sys.stdout), flush=True)
    return summary


def _write_report(run_dir: RunDirectory) -> str:
    """Write the report of a finished run, and return a line with its path or with the reason why there is none."""
    try:
        return f"the report is {write_report(run_dir.path)}"
    except LoscarError as error:  # The model is saved, so the run has still succeeded.
        return f"there is no report: {error}"
