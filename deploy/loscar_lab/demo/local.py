"""Trains a task on emulated machines, and records the run.

The supervisors of `loscar launch` run the server and the workers. This module adds the emulated links, the evaluations
of the global model and the run directory.
"""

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

from loscar_cli.launch.local_server import LocalServer, find_free_port
from loscar_cli.launch.processes import ChildProcess, child_error, start_child
from loscar_cli.launch.script import ScriptOptions, ScriptWorkers, task_command
from loscar_cli.monitor.display import StatusDisplay
from loscar_cli.monitor.trackers import ExperimentTrackerGroup, open_trackers
from loscar_cli.run_dir.reader import load_options, read_json_lines
from loscar_cli.run_dir.report import write_report
from loscar_cli.run_dir.saved_model import evaluate_model
from loscar_cli.run_dir.summary import format_outcome, summarize_directory
from loscar_cli.run_dir.writer import RunDirectory
from loscar_cli.stdio import best_effort_stream
from loscar_cli.worker_options import TaskOptions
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


@dataclass(frozen=True, slots=True)
class LocalRunConfig:
    """The validated options of `loscar run`.

    Attributes:
        server: Contents of the server's configuration file.
        workers: Arguments of each worker's script, without the output path.
        schedules: Each worker's own `local_steps` and `overlap_steps`, if it has any.
        links: Emulated link of each worker, or None to connect the workers directly.
        target_loss: Test loss of the global model at which the run stops, or None.
        eval_every: Rounds between two evaluations of the global model; 0 disables them.
    """

    args: Namespace
    config: RunConfig
    server: dict[str, Any]
    workers: tuple[TaskOptions, ...]
    schedules: tuple[dict[str, Any], ...]
    links: tuple[LinkSpec, ...] | None
    target_loss: float | None
    eval_every: int


class LocalRun:
    """Starts one run on emulated machines, follows it, and stops it on request or at the target loss."""

    def __init__(
        self, plan: LocalRunConfig, run_dir: RunDirectory, progress: StatusDisplay, trackers: ExperimentTrackerGroup
    ) -> None:
        self._plan = plan
        self._run_dir = run_dir
        self._progress = progress
        self._trackers = trackers
        self._metrics_writes = BestEffortWrites(str(run_dir.metrics))
        self._task: asyncio.Task[Any] | None = None  # Set while child processes may exist.
        self._is_interrupted = False
        self._evaluated_round = -1
        self._seconds_to_target: float | None = None
        self._names = [f"w{slot}" for slot in range(len(plan.workers))]
        self._running: dict[asyncio.Task[int], ScriptWorkers] = {}
        self._evaluator: ChildProcess | None = None
        self._links: LinkProxyGroup | None = None
        self._last_status: RunStatus | None = None

    async def run(self) -> dict[str, Any]:
        """Run training to the end and return the summary, without the final model's loss and accuracy.

        Raises:
            WorkerFailedError: If the server fails, a worker cannot start, or no worker is left. If a failed child's
                exit code belongs to a more specific LoscarError, that error is raised instead.
            InterruptedRunError: If the user forces a stop, or interrupts the run before it has started.
        """
        plan = self._plan
        self._task = asyncio.current_task()
        try:
            async with contextlib.AsyncExitStack() as stack:
                address, supervision = await self._start_server(stack)
                for slot, target in enumerate(await self._start_links(address, stack)):
                    self._start_worker(slot, target, stack)
                await self._start_evaluator(address, stack)
                async with AdminClient(address, ClientSecurity(os.environ.get("LOSCAR_TOKEN") or None)) as client:
                    status = await self._watch(client, supervision)
                    await self._save_model(await client.fetch_model())
                await asyncio.wait(self._running, timeout=RUN_FINISH_TIMEOUT_S)
        except asyncio.CancelledError:
            raise InterruptedRunError("forced to stop before the run directory was complete") from None
        finally:
            self._task = None
        summary = summarize_directory(plan.config, status, self._names, self._run_dir)
        summary.update(task=plan.args.task, target_loss=plan.target_loss, seconds_to_target=self._seconds_to_target)
        if self._links is not None:
            summary["bytes_wire_up"] = [link.up.forwarded_bytes for link in self._links.links]
            summary["bytes_wire_down"] = [link.down.forwarded_bytes for link in self._links.links]
        return summary

    def on_signal(self, _: signal.Signals, repeated: bool) -> None:
        """Stop the run gracefully at the first termination signal, and at once when the user repeats the signal."""
        if self._task is not None:
            self._task.get_loop().call_soon_threadsafe(self._task.cancel if repeated else self._interrupt)
        elif repeated:
            os._exit(InterruptedRunError.exit_code)  # An exception could be swallowed by a running import.
        else:
            self._interrupt()

    def _interrupt(self) -> None:
        if not self._is_interrupted:
            finished = self._last_status is not None and self._last_status.phase == "finished"
            action = "writing the run directory" if finished else "stopping the run after this round"
            self._progress.print(f"{action}; interrupt again to stop immediately")
        self._is_interrupted = True

    def describe_length(self, summary: dict[str, Any]) -> str:
        """Return the run's length, with the final rounds, which the status counts but `summary["rounds"]` does not."""
        assert self._last_status is not None
        num_final = self._last_status.round - summary["rounds"]
        final = f" + {num_final} final" if num_final else ""
        return f"{summary['rounds']}{final} rounds in {summary['wall_seconds']:.1f} s"

    # --- Startup ---

    async def _start_server(self, stack: contextlib.AsyncExitStack) -> tuple[str, asyncio.Task[None]]:
        """Start the server, and return its address and the task that supervises it."""
        settings = {
            **self._plan.server,
            # With the same address and run ID, a restarted server recovers the run from its workers.
            "listen": f"127.0.0.1:{find_free_port('127.0.0.1')}",
            "run_name": os.urandom(16).hex(),
            "linger": "1000h",  # This process ends the server, once it has fetched the final model.
        }
        if self._plan.args.dashboard is not None:
            settings["dashboard"] = self._plan.args.dashboard
        server = LocalServer(settings, self._run_dir.log("server"))
        stack.push_async_callback(server.close)
        addresses = await server.start()
        supervision = asyncio.create_task(server.supervise(), name="server")
        stack.callback(supervision.cancel)
        if "dashboard" in addresses:
            self._progress.print(f"dashboard at {addresses['dashboard']}")
        return addresses["listening"], supervision

    async def _start_links(self, address: str, stack: contextlib.AsyncExitStack) -> list[str]:
        """Start the link emulator if the plan has links, and return the address that each worker connects to."""
        if self._plan.links is None:
            return [address] * len(self._plan.workers)
        host, port = parse_address(address, "server")
        self._links = LinkProxyGroup(host, port, self._plan.links, seed=self._plan.config.seed)
        stack.push_async_callback(self._links.close)
        return [f"127.0.0.1:{p}" for p in await self._links.start()]

    def _start_worker(self, slot: int, address: str, stack: contextlib.AsyncExitStack) -> None:
        name = self._names[slot]
        script = ScriptOptions(
            command=task_command(replace(self._plan.workers[slot], output=self._run_dir.path)),
            name=name,
            num_workers=1,
            model_path=None,
            log_dir=self._run_dir.log(name).parent,
            log_level="info",
            environment={"LOSCAR_JOIN": address, "OMP_NUM_THREADS": "1", "GRPC_VERBOSITY": "NONE"},
            join={"slot": slot, **self._plan.schedules[slot]},
            is_background=True,
        )
        machine = ScriptWorkers(script)
        stack.enter_context(machine.started(seed=None))
        self._running[asyncio.create_task(machine.wait(), name=name)] = machine

    async def _start_evaluator(self, address: str, stack: contextlib.AsyncExitStack) -> None:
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
            self._evaluator = await start_child(stack, "loscar_lab.demo.evaluator", settings, log)

    # --- Monitoring ---

    async def _watch(self, client: AdminClient, supervision: asyncio.Task[None]) -> RunStatus:
        """Poll the server until the run has finished, request a stop when one is due, and return the last status."""
        recorded_s = -METRICS_EVERY_S
        stop_sent = False
        while not supervision.done():
            # Check the processes before the status. If workers exited because the run finished, the status shows it.
            exited = [task for task in self._running if task.done()]
            try:
                status = await client.status()
            except ConnectError:  # The supervisor restarts the server or reports its failure.
                await client.close()
                await asyncio.sleep(STATUS_POLL_INTERVAL_S)
                continue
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
            if finished:
                return status
            self._report_exits(exited, has_started=status.elapsed_s >= 0)
            self.poll_evaluations()
            target_reached = self._seconds_to_target is not None
            if (self._is_interrupted or target_reached) and not stop_sent:
                stop_sent = True
                if status.elapsed_s < 0:
                    raise InterruptedRunError("interrupted before the run started")
                await client.stop("interrupted" if self._is_interrupted else "the target loss is reached")
            await asyncio.sleep(STATUS_POLL_INTERVAL_S)
        await supervision
        raise WorkerFailedError("the server was stopped before the end of the run")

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

    def _report_exits(self, exited: list[asyncio.Task[int]], *, has_started: bool) -> None:
        """Print why processes have exited, and raise a worker's error if the run cannot continue without it."""
        for task in exited:
            text = self._running.pop(task).describe_exit()
            if not has_started:  # The server would wait forever for this worker to join.
                raise child_error(text, task.result())
            if not self._running:
                raise child_error(f"no worker is left: {text}", task.result())
            self._progress.print(text)
        if self._evaluator is not None and self._evaluator.process.returncode:
            self._progress.print(f"the evaluations have stopped: {self._evaluator.last_error()}")
            self._evaluator = None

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
