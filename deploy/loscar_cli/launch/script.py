"""Runs a training command as the workers of this machine, for `loscar launch`, `loscar join` and `loscar run`.

The command's processes find their settings in an environment variable, and join at their first optimizer step or by
calling `loscar.join`. Only the first worker runs in the project. The others start in copies of it once the first has
prepared its data. This module must not import PyTorch, which would delay the command and take memory from it.
"""

from __future__ import annotations

import asyncio
import json
import logging
import math
import os
import signal
import socket
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, ExitStack, contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain, count
from pathlib import Path
from typing import Any

from loscar import startup
from loscar_cli.launch.emulated_link import ADDRESS_FILE, start_link
from loscar_cli.launch.failure_cause import explain_signal
from loscar_cli.launch.gpus import VISIBLE_DEVICES, plan_worker_environments
from loscar_cli.launch.processes import module_command
from loscar_cli.launch.project_copy import ProjectCopy, remove_abandoned_copies
from loscar_cli.launch.run_monitor import RunMonitor
from loscar_cli.launch.script_environment import MISSING_HOOK_HINT, startup_settings, warn_about_missing_hook
from loscar_cli.launch.worker_names import name_worker
from loscar_cli.launch.worker_process import SIGNAL_STATUS_BASE, WorkerProcess
from loscar_cli.link_spec import LinkSpec
from loscar_cli.log_format import DetailLine, announce, divert_details, json_context
from loscar_cli.options import to_arguments, to_settings
from loscar_cli.run_dir.seed import NUM_GENERATOR_SEEDS, derive_hash_seed
from loscar_cli.worker_options import TASK_SCRIPT, TaskOptions, WorkerOptions
from loscar_core.errors import ConfigError, ResourceError
from loscar_core.project import script_report
from loscar_core.project.earlier_files import keep_earlier_files, remove_state_directory
from loscar_core.project.script_report import FailureRecord, Orders, Report
from loscar_core.project.training_identity import hash_variables
from loscar_core.project.trainings import BOUNDARY_FILE, SCRIPT_PENDING_FILE, split_training
from loscar_core.project.used_files import RECORD_FILE, UsedFiles
from loscar_core.system.atomic_files import check_writable, explain_write_error
from loscar_core.system.claims import try_claim
from loscar_core.system.file_search import find_modification_times
from loscar_core.system.files import lock_exclusively
from loscar_core.system.log_handler import KEY_FACT
from loscar_core.system.log_rotation import rotate_if_large
from loscar_core.system.processes import start_command
from loscar_core.system.signals import ShutdownSignalHandler
from loscar_core.system.spare_directory import SpareDirectory
from loscar_proto.migration.directories import migrate_directory
from loscar_proto.rpc.address import LAUNCH_DIR

log = logging.getLogger("loscar")

POLL_INTERVAL_S = 0.05
LOG_ROTATION_INTERVAL_S = 1.0
MAX_EXTRA_HOLD_S = 60.0
"""The first worker waits for the further ones as long as its own start has taken, and this much longer."""

DETAIL_FILE = "details.log"
EARLY_FAILURE_STEPS = 10


def task_command(options: TaskOptions) -> list[str]:
    """Return the training command that `--task` abbreviates."""
    return module_command(TASK_SCRIPT, *to_arguments({"task": options.task, **to_settings(options)}))


@dataclass(frozen=True, kw_only=True)
class ScriptOptions:
    """How this machine runs a training command.

    Attributes:
        name: Name of the first worker, or None for the host's name. The second one is `NAME#2`.
        num_workers: Number of times that the command is started, or None for once per GPU.
        model_path: File for the final model, or None for a new file in the working directory.
        log_dir: Directory for `DETAIL_FILE`, and for the output of all workers but the first, which has the terminal.
        environment: Additional environment variables. LOSCAR_JOIN must be among them.
        join: Keyword arguments of `loscar.join`.
        network: Keyword arguments of `NetworkOptions`.
        link: The link to emulate between each worker and the servers, or None.
        is_launcher: Whether the first worker is the main worker of `loscar launch`, and keeps the run's results.
        failure_dir: Directory that receives `ScriptWorkers.failure` for the parent process, or None.
    """

    command: Sequence[str]
    name: str | None
    num_workers: int | None
    model_path: Path | None
    log_dir: Path
    log_level: str
    environment: Mapping[str, str]
    join: Mapping[str, Any] = field(default_factory=dict)
    network: Mapping[str, Any] = field(default_factory=dict)
    link: LinkSpec | None = None
    exit_on_finish: bool = False
    is_launcher: bool = False
    failure_dir: Path | None = None


class ScriptWorkers:
    """The workers that run a command on this machine.

    Args:
        options: The command of the first worker, and of its copies.
        further: Workers with options of their own, which the run needs in order to start. `loscar run` uses them.

    Attributes:
        stop_signal: The first signal that asked the workers to stop, or None.
        failure: Why the first worker that failed has ended, or None. Decisions must use this record and not an exit
            status, because a script may choose a status that LOSCAR also uses.

    Raises:
        ConfigError: If the model file cannot be written, or the number of workers does not suit the GPUs.
    """

    def __init__(self, options: ScriptOptions, further: Sequence[ScriptOptions] = ()) -> None:
        self.stop_signal: signal.Signals | None = None
        self.failure: FailureRecord | None = None
        self._options = options
        self._further = further
        self._detail_file = divert_details(str(options.log_dir / DETAIL_FILE))
        self._model_path = _resolve_model_path(options.model_path)
        self._environments = plan_worker_environments(options.command, options.num_workers)
        self._workers: list[WorkerProcess] = []
        self._orders: dict[str, Orders] = {}
        self._hold_deadline_s = math.inf
        self._created_s = time.monotonic()
        self._report_dirs: dict[str, Path] = {}
        self._is_alone = True  # Whether no other command was running in this directory at the start.
        self._postponed: list[tuple[ProjectCopy, Callable[[], None]]] = []
        state_root = {**os.environ, **options.environment}.get(script_report.STATE_DIR_ENV_VAR)
        self._state_root = Path(state_root or LAUNCH_DIR).absolute()
        self._pending_file = self._state_root / SCRIPT_PENDING_FILE

    @property
    def names(self) -> list[str]:
        """The workers' names, also of those that have yet to start."""
        return list(self._report_dirs)

    @property
    def status_before_others(self) -> int | None:
        """The exit status of the first worker if it has failed while others still train, and otherwise None."""
        first, *others = self._workers
        if first.process.returncode is None or self.stop_signal or all(worker.has_exited() for worker in others):
            return None
        return first.read_exit_status() or None

    @property
    def has_main_exited(self) -> bool:
        """Whether the command of the first worker has exited."""
        return self._workers[0].has_exited()

    def list_trainings(self) -> dict[int, Report]:
        """Return a report for each training whose run a launch's main worker has asked for."""
        reports = self._workers[0].reports if self._options.is_launcher else []
        return {number: report for report in reports for number in report.trainings}

    @contextmanager
    def started(
        self,
        seed: int | None,
        monitor: RunMonitor | None = None,
        *,
        on_signal: Callable[[signal.Signals], None] | None = None,
    ) -> Iterator[None]:
        """Start the workers, which pause after importing PyTorch until `train`. Raises ConfigError on failure.

        The workers that wait for the first one's data start in `train`.

        Args:
            seed: The seed of a run that splits the work. Other workers must read different batches, and get None.
            monitor: Shows which names are taken. It is needed unless the options give a name.
            on_signal: Receives the shutdown signals during the block, in place of `stop`.
        """

        def handle_signal(number: signal.Signals, _: bool) -> None:
            self.stop_signal = self.stop_signal or number  # A worker may have got it too, and exit before `stop`.
            (on_signal or self.stop)(number)

        is_first_command = try_claim(Path.cwd(), repr(self._options.command))

        # The run may have a machine with this host name already, so the first free one of `host`, `host-2`, … is used.
        base = machine = self._options.name or socket.gethostname().partition(".")[0]
        if monitor is not None and not self._options.name:
            was_main = is_first_command and self._pending_file.exists()
            candidates = chain([base], (f"{base}-{number}" for number in count(2)))
            machine = next(name for name in candidates if monitor.try_claim_name(name, was_main=was_main))

        # Another command in this directory may have the main worker. A task writes no files.
        writes_files = TASK_SCRIPT not in self._options.command
        has_other_main = monitor is not None and monitor.status.main_worker not in ("", machine)
        self._is_alone = try_claim(Path.cwd(), "commands")
        if writes_files and not self._is_alone and (is_first_command or not has_other_main):
            log.info(
                "several workers run their commands in the same directory. Let your own code write files only "
                "`if loscar.is_main_worker()`, or give each worker its own path",
                extra=KEY_FACT,
            )

        with ExitStack() as stack:
            record = UsedFiles(Path.cwd(), self._state_root)
            migrate_directory(self._state_root)
            stack.callback(self._remove_unused_record)
            remove_abandoned_copies(record)
            stack.enter_context(keep_earlier_files(record))
            names = [name_worker(machine, number) for number in range(1, len(self._environments) + 1)]
            needs_copy = names if has_other_main and not is_first_command else names[1:]
            copies = {name: stack.enter_context(ProjectCopy(record, name)) for name in needs_copy if writes_files}
            if machine in copies:
                copies[machine].fill()

            # The copying may take long, so Ctrl+C keeps its usual effect until here.
            stack.enter_context(ShutdownSignalHandler(handle_signal))
            for name, variables in zip(names, self._environments, strict=True):
                self._make_report_dir(name, stack)
                copy = copies.get(name)
                start = partial(self._start, self._options, name, variables, seed, stack, copy)
                if copy is None or name == machine:
                    start()
                else:
                    self._postponed.append((copy, start))
            # A bare server makes the first to join its main worker, which must be the worker in the project.
            is_main_open = (
                monitor is not None and monitor.status.config["split_work"] and not monitor.status.main_worker
            )
            if self._postponed and not is_main_open:
                self._order([machine], is_held=True)
            for options in self._further:
                self._make_report_dir(str(options.name), stack)
                self._start(options, str(options.name), {}, seed, stack, None)
            yield
            for copy in copies.values():
                copy.is_complete = self.stop_signal is None and self.failure is None

    async def train(self, monitor: RunMonitor) -> int:
        """Run the workers until they exit, summarize the run if it has finished, and return the exit status.

        Raises:
            ConfigError: If the command exits successfully without having joined.
            ResourceError: If the final model could not be saved.
        """
        first = self._workers[0]
        monitor.own_names = self.names
        monitor.try_claim_name(first.name)
        may_be_main = monitor.status.config["split_work"] and self._assign_roles(monitor.status.main_worker)
        async with AsyncExitStack() as stack:
            await self._prepare_links(stack, monitor)
            self._order_training(monitor)
            stack.callback(asyncio.create_task(self._follow_trainings(monitor)).cancel)
            with warn_about_missing_hook(first.process.pid, first.has_joined) as lacks_hook:
                status = await self.wait()
        if (may_be_main or self._options.is_launcher) and not await self._may_continue(monitor):
            self._remove_finished_state()

        # Explain the failures whose cause the script's own output does not show.
        if status == 0 and not first.has_joined():
            if lacks_hook.is_set():
                raise ConfigError("the command ran without LOSCAR and did not join").with_hint(MISSING_HOOK_HINT)
            raise script_report.no_optimizer_step_error()
        is_early_failure = status and self.stop_signal is None and monitor.status.step < EARLY_FAILURE_STEPS
        if is_early_failure and VISIBLE_DEVICES in self._environments[0]:
            log.error("each copy of the script saw only some of the GPUs; if it needs them all, add --workers 1")

        await monitor.summarize()
        records = [report.final_model for report in first.reports if report.final_model]
        _log_final_model(records[-1] if records else None, succeeded=status == 0 and self.stop_signal is None)
        return status

    async def _may_continue(self, monitor: RunMonitor) -> bool:
        """Return whether the command that has just ended may be repeated in order to complete its runs."""
        has_failed = self._workers[0].read_exit_status() != 0
        if not (self._state_root / BOUNDARY_FILE).exists():
            return has_failed and bool(monitor.status.config["split_work"])
        await monitor.refresh()  # A shell may succeed although its last training has failed.
        return has_failed or not monitor.is_finished

    def _order(self, names: Iterable[str], **changes: Any) -> None:
        """Change fields of these workers' `Orders`. Raises ResourceError."""
        for name in names:
            if (orders := replace(self._orders[name], **changes)) != self._orders[name]:
                with explain_write_error(self._report_dirs[name]):
                    orders.write(self._report_dirs[name])
                self._orders[name] = orders

    def _order_training(self, monitor: RunMonitor) -> None:
        """Tell the scripts which training the server has, and whether a further one can still come."""
        status = monitor.status
        timeout_s = self._options.network.get("server_timeout_s", WorkerOptions().server_timeout_s)
        is_lost = self.has_main_exited if self._options.is_launcher else monitor.silence_s > timeout_s
        self._order(
            self.names,
            launch_name=split_training(status.run_name)[0],
            training=status.training,
            training_keys=status.training_keys,
            is_server_lost=is_lost or self.stop_signal is not None,
        )

    async def _follow_trainings(self, monitor: RunMonitor) -> None:
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            with suppress(ResourceError):  # The next pass tries again.
                self._order_training(monitor)

    def _assign_roles(self, main_worker: str) -> bool:
        """Tell the workers that cannot be the main worker of a split run, and return whether the first one can.

        Args:
            main_worker: The name of the main worker, or an empty string if the run has none yet.
        """
        others = [name for name in self._report_dirs if main_worker not in ("", name)]
        self._order(others, may_be_main=False)
        if self._workers[0].name in others:
            return False

        # The marker outlives a failed main worker, so that the same command can take its name again.
        with suppress(OSError):
            self._state_root.mkdir(parents=True, exist_ok=True)
            self._pending_file.touch()
        return True

    async def _prepare_links(self, stack: AsyncExitStack, monitor: RunMonitor) -> None:
        """Start the emulated link of each worker, or else measure the real link while the scripts import."""
        directories = list(self._report_dirs.values())
        if not self._options.link:
            stack.callback(asyncio.create_task(monitor.prepare_link(directories)).cancel)
            return
        for directory in directories:
            await start_link(stack, self._options.link, self._options.environment["LOSCAR_JOIN"], directory)

    def _remove_finished_state(self) -> None:
        """Delete what a restart of the main worker's script would have needed."""
        for marker in find_modification_times(self._state_root, f"state-*/{script_report.OBSOLETE_STATE_FILE}"):
            SpareDirectory(marker.parent).clear()
            remove_state_directory(marker.parent)
        with suppress(OSError):
            (self._state_root / BOUNDARY_FILE).unlink(missing_ok=True)
            self._pending_file.unlink()
            self._state_root.rmdir()

    def _remove_unused_record(self) -> None:
        """Delete the record of the script's files from the directory that all runs share, unless one is unfinished."""
        if self._state_root == LAUNCH_DIR.absolute() and not find_modification_times(self._state_root, "state-*"):
            with suppress(OSError):
                (self._state_root / RECORD_FILE).unlink()
                self._state_root.rmdir()

    def _make_report_dir(self, name: str, stack: ExitStack) -> None:
        directory = tempfile.TemporaryDirectory(prefix="loscar-", ignore_cleanup_errors=True)
        report_dir = self._report_dirs[name] = Path(stack.enter_context(directory))
        self._orders[name] = Orders()
        with suppress(OSError):
            lock_exclusively(stack.enter_context((report_dir / script_report.PARENT_LOCK_FILE).open("wb")).fileno())

    def _start(
        self,
        options: ScriptOptions,
        name: str,
        variables: Mapping[str, str],
        seed: int | None,
        stack: ExitStack,
        copy: ProjectCopy | None,
    ) -> None:
        """Start one worker, in `copy` or else in the project."""
        report_dir = self._report_dirs[name]
        has_terminal = not self._workers
        environment = {
            **({} if seed is None else {"PYTHONHASHSEED": str(derive_hash_seed(seed))}),
            **os.environ,
            **options.environment,
            **variables,
            "PYTHONPATH": os.pathsep.join([*startup.__path__, *filter(None, [os.environ.get("PYTHONPATH")])]),
            "GRPC_ENABLE_FORK_SUPPORT": "0",
        }
        if copy is not None:
            environment |= copy.list_variables(self._workers[0].process.pid if self._workers else None)
        if options.link:
            environment["LOSCAR_JOIN"] = f"@{report_dir / ADDRESS_FILE}"
        settings = {
            "exit_on_finish": options.exit_on_finish,
            "options": {**options.join, "name": name},
            "network": options.network,
            "report_dir": str(report_dir),
            "final_model": {"path": self._model_path, "directory": str(Path.cwd())} if has_terminal else None,
            "has_own_directory": self._is_alone or copy is not None,
            "gpus": variables.get(VISIBLE_DEVICES),
            "log_level": options.log_level,
            "detail_file": self._detail_file if has_terminal else None,
            "log_context": json_context(),
            "startup": {
                **startup_settings(),
                "seed": seed and seed % NUM_GENERATOR_SEEDS,
                "project": str(Path.cwd()),
                "directory": str(Path.cwd() if copy is None else copy.directory.resolve()),
                "variables": hash_variables(environment),
                "has_results": options.is_launcher and has_terminal,
                "state_root": str(self._state_root),
                "copy": copy and copy.describe(report_dir, options.log_dir, self._model_path),
            },
        }
        environment[script_report.ATTACH_ENV_VAR] = json.dumps(settings)
        log_file = output = None
        if not has_terminal:
            options.log_dir.mkdir(parents=True, exist_ok=True)
            log_file = options.log_dir / f"worker-{len(self._workers) + 1}.log"
            announce(DetailLine(f"The output of worker {name} goes to {log_file}."))
            output = stack.enter_context(log_file.open("ab"))
        try:
            process = start_command(options.command, environment, output, copy.directory if copy else None)
        except OSError as error:
            raise ConfigError(f"{options.command[0]}: {error.strerror}") from None
        stack.callback(process.terminate)  # This does nothing once the process has exited.
        self._workers.append(WorkerProcess(name, process, report_dir, log_file))

    async def _start_postponed(self) -> list[WorkerProcess]:
        """Start and return one waiting worker if the first is about to train, and so has downloaded its data."""
        first = self._workers[0]
        if not (self._postponed and first.is_joining()):
            return []
        copy, start = self._postponed.pop(0)
        await asyncio.to_thread(copy.fill)
        if self.stop_signal is not None or first.process.poll() == 0:
            self._postponed.clear()
            return []
        start()
        now_s = time.monotonic()
        self._hold_deadline_s = min(self._hold_deadline_s, now_s + (now_s - self._created_s) + MAX_EXTRA_HOLD_S)
        return self._workers[-1:]

    def _release_first(self) -> None:
        """Let the first worker join once the others do, so that the machine's workers begin their training together."""
        first, *others = self._workers
        if not self._orders[first.name].is_held:
            return
        are_ready = all(worker.has_exited() or worker.is_joining() for worker in others)
        if (are_ready and not self._postponed) or time.monotonic() >= self._hold_deadline_s:
            self._order([first.name], is_held=False)

    def stop(self, number: signal.Signals) -> None:
        """Pass on a signal that asks the workers to leave the run."""
        for worker in self._workers:
            worker.stop(number)
        self.stop_signal = self.stop_signal or number

    def record_failure(self, failure: FailureRecord) -> None:
        """Set `failure`, and pass it to the parent process. After a request to stop, no exit counts as a failure."""
        if self.stop_signal is None and (self.failure is None or self.failure.is_unneeded):
            self.failure = failure
            if self._options.failure_dir is not None:
                failure.write(self._options.failure_dir)

    async def wait(self) -> int:
        """Let the workers join, wait for all of them, and return the exit status of the first that failed, or 0."""
        self._order(self.names, is_server_ready=True)
        running = list(self._workers)
        first_failure = 0
        rotation_due_s = 0.0
        while running:
            await asyncio.sleep(POLL_INTERVAL_S)
            running += await self._start_postponed()
            self._release_first()
            if time.monotonic() >= rotation_due_s:
                rotation_due_s = time.monotonic() + LOG_ROTATION_INTERVAL_S
                for log_file in filter(None, (worker.log_file for worker in running)):
                    with suppress(OSError):  # A full disk must not end the run.
                        rotate_if_large(log_file)

            for worker in [worker for worker in running if worker.has_exited()]:
                running.remove(worker)
                status = self._on_exit(worker, running)
                first_failure = first_failure or status
        return first_failure

    def _on_exit(self, worker: WorkerProcess, running: Sequence[WorkerProcess]) -> int:
        """Tell the user and the `running` workers about a worker's exit, and return its status, or 0 if harmless."""
        status = worker.read_exit_status()
        is_first = worker is self._workers[0]
        if status:
            failure = worker.describe_failure()
            if failure.is_unneeded and not is_first:
                return 0
            if not is_first and self.stop_signal is None:
                log.error("%s; see %s", failure.message, worker.log_file)
            elif is_first and self.stop_signal is None and explain_signal(status - SIGNAL_STATUS_BASE):
                log.error("%s", failure.message)  # The script has had no chance to print an error.
            self.record_failure(failure)

        # If the run cannot start without this worker, the others would wait for it forever.
        is_needed = is_first or self._further
        if running and is_needed and not worker.has_joined():
            self.stop(signal.SIGTERM)

        if is_first and not status:
            with suppress(ResourceError):  # The others then run to their own end.
                self._order((other.name for other in running), has_first_succeeded=True)
        return status


def _resolve_model_path(path: Path | None) -> str | None:
    """Return `--save-model` as an absolute path, because the script may change its directory, and create its parents.

    Raises:
        ConfigError: If the file cannot be written, so that this is known before training starts.
    """
    if path is None:
        return None
    with explain_write_error(f"--save-model {path}", ConfigError):
        path.parent.mkdir(parents=True, exist_ok=True)
    check_writable("--save-model", path)
    return str(path.absolute())


def _log_final_model(record: script_report.FinalModelRecord | None, *, succeeded: bool) -> None:
    """Name the file with the run's final model. `succeeded` is whether the command has exited with the status 0.

    Raises:
        ResourceError: If the final model could not be written to any file.
    """
    if record is None:
        if succeeded:  # Its worker has only trained, or has left on purpose. Any other script fails without the model.
            log.info("this machine has no final model; `loscar fetch` downloads it from a finished run", extra=KEY_FACT)
        return
    if not record.path:
        raise ResourceError(f"the final model was not saved: {record.error}").with_hint(
            "download it with `loscar fetch` while the server is still running"
        )
    if record.error:
        log.error("%s", record.error)
    log.info(
        "%s final model is in %s%s",
        "the run's" if record.is_global else "this worker's",
        record.path,
        "" if record.is_complete else " (without frozen tensors or extra state: load it with strict=False)",
        extra=KEY_FACT,
    )
