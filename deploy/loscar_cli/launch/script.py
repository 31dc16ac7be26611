"""Runs the user's training command as the workers of this machine, for `loscar launch` and `loscar join`.

The command's processes find their settings in an environment variable, and join at their first optimizer step. This
module must not import PyTorch, which would delay the command and take memory from it.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import signal
import socket
import subprocess
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from itertools import chain, count
from pathlib import Path
from typing import Any

from loscar._attach import script_report, startup
from loscar_cli.launch.gpus import VISIBLE_DEVICES, plan_worker_environments
from loscar_cli.launch.run_monitor import RunMonitor
from loscar_cli.launch.script_environment import MISSING_HOOK_HINT, startup_settings, warn_about_missing_hook
from loscar_cli.launch.script_result import log_final_model, resolve_model_path
from loscar_cli.log_format import announce
from loscar_core.errors import ConfigError
from loscar_proto.system.claims import try_claim
from loscar_proto.system.files import lock_exclusively
from loscar_proto.system.processes import forward_signal, start_command, to_exit_status
from loscar_proto.system.signals import ShutdownSignalHandler

log = logging.getLogger("loscar")

POLL_INTERVAL_S = 0.05
EARLY_FAILURE_STEPS = 10


@dataclass(frozen=True, kw_only=True)
class ScriptOptions:
    """How this machine runs a training command.

    Attributes:
        name: Name of the first worker, or None for the host's name. Further workers get a numbered name.
        num_workers: Number of times that the command is started, or None for once per GPU.
        model_path: File for the final model, or None for a new file in the working directory.
        log_dir: Directory for the output of all workers but the first, which has the terminal.
        environment: Additional environment variables. LOSCAR_JOIN must be among them.
        join: Keyword arguments of `loscar.join`.
        network: Keyword arguments of `NetworkOptions`.
        metrics: Host and port of the first worker's Prometheus metrics, or None. Further workers use the next ports.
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
    metrics: tuple[str, int] | None = None
    exit_on_finish: bool = False


@dataclass
class _Worker:
    """One start of the command. `log_file` is None if its output goes to the terminal."""

    name: str
    process: subprocess.Popen[bytes]
    report_dir: Path
    log_file: Path | None

    @property
    def joined_marker(self) -> Path:
        return self.report_dir / "joined"

    def read_exit_status(self) -> int:
        status = self.process.returncode
        if status in (0, 1) and self.joined_marker.exists():
            # If a LoscarError ended the script, the file contains the error's exit code.
            status = int(self.joined_marker.read_text(encoding="utf-8") or status)
        return to_exit_status(status)


class ScriptWorkers:
    """The workers that run a command on this machine.

    Attributes:
        stop_signal: The first signal that asked the workers to stop, or None.

    Raises:
        ConfigError: If the model file cannot be written, or the number of workers does not suit the GPUs.
    """

    def __init__(self, options: ScriptOptions) -> None:
        self.stop_signal: signal.Signals | None = None
        self._options = options
        self._model_path = resolve_model_path(options.model_path)
        self._environments = plan_worker_environments(options.command, options.num_workers)
        self._workers: list[_Worker] = []

    @contextmanager
    def started(self, seed: int | None, monitor: RunMonitor | None = None) -> Iterator[None]:
        """Start the workers, which wait for `train` once they have imported PyTorch. Raises ConfigError on failure.

        Args:
            seed: The seed of a run that splits the work. Other workers must read different batches, and get None.
            monitor: Shows which names are taken. It is needed unless the options give a name.
        """
        if not try_claim(Path.cwd(), repr(self._options.command)) or len(self._environments) > 1:
            log.info(
                "several workers run this command in the same directory. The checkpoints of Transformers and "
                "Lightning are kept apart; if the script saves other files, give each worker its own path for them"
            )
        base = self._options.name or socket.gethostname().partition(".")[0]
        names: Iterator[str] = chain([base], (f"{base}-{number}" for number in count(2)))
        if monitor is not None and not self._options.name:
            names = filter(monitor.try_claim_name, names)
        with ExitStack() as stack, ShutdownSignalHandler(lambda number, _: self.stop(number)):
            for environment, name in zip(self._environments, names, strict=False):
                self._workers.append(self._start(name, environment, seed and seed % 2**32, stack))
            yield

    async def train(self, monitor: RunMonitor) -> int:
        """Run the workers until they exit, summarize the run if it has finished, and return the exit status.

        Raises:
            ConfigError: If the command exits successfully without having joined.
            ResourceError: If the final model could not be saved.
        """
        monitor.own_names = [worker.name for worker in self._workers]
        for worker in self._workers:
            monitor.try_claim_name(worker.name)
            (worker.report_dir / script_report.SERVER_READY_FILE).touch()
        first = self._workers[0]
        with warn_about_missing_hook(first.process.pid, first.joined_marker.exists) as lacks_hook:
            status = await self._wait()
        if status == 0 and not first.joined_marker.exists():
            if lacks_hook.is_set():
                raise ConfigError("the command ran without LOSCAR and did not join").with_hint(MISSING_HOOK_HINT)
            raise script_report.no_optimizer_step_error()
        is_early_failure = status and self.stop_signal is None and monitor.status.step < EARLY_FAILURE_STEPS
        if is_early_failure and VISIBLE_DEVICES in self._environments[0]:
            log.error("each copy of the script saw only some of the GPUs; if it needs them all, add --workers 1")
        await monitor.summarize()
        record = script_report.FinalModelRecord.read(first.report_dir)
        log_final_model(record, succeeded=status == 0 and self.stop_signal is None)
        return status

    def _start(self, name: str, variables: Mapping[str, str], seed: int | None, stack: ExitStack) -> _Worker:
        options = self._options
        report_dir = Path(
            stack.enter_context(tempfile.TemporaryDirectory(prefix="loscar-", ignore_cleanup_errors=True))
        )
        with suppress(OSError):
            lock_exclusively(stack.enter_context((report_dir / script_report.PARENT_LOCK_FILE).open("wb")).fileno())
        is_first = not self._workers
        settings = {
            "exit_on_finish": options.exit_on_finish,
            "options": {**options.join, "name": name},
            "network": options.network,
            "metrics": options.metrics and (options.metrics[0], options.metrics[1] + len(self._workers)),
            "joined": str(report_dir / "joined"),
            "final_model": {"path": self._model_path, "directory": str(Path.cwd())} if is_first else None,
            "gpus": variables.get(VISIBLE_DEVICES),
            "log_level": options.log_level,
            "startup": {**startup_settings(), "seed": seed},
        }
        environment = {
            **({} if seed is None else {"PYTHONHASHSEED": str(seed)}),  # The order of a set may order a vocabulary.
            **os.environ,
            **options.environment,
            **variables,
            script_report.ATTACH_ENV_VAR: json.dumps(settings),
            "PYTHONPATH": os.pathsep.join([*startup.__path__, *filter(None, [os.environ.get("PYTHONPATH")])]),
            "GRPC_ENABLE_FORK_SUPPORT": "0",
        }
        log_file = output = None
        if not is_first:
            options.log_dir.mkdir(parents=True, exist_ok=True)
            log_file = options.log_dir / f"worker-{len(self._workers) + 1}.log"
            output = stack.enter_context(log_file.open("ab"))
            announce(f"The output of worker {name} goes to {log_file}.")
        try:
            process = start_command(options.command, environment, output)
        except OSError as error:
            raise ConfigError(f"{options.command[0]}: {error.strerror}") from None
        stack.callback(process.terminate)  # This does nothing once the process has exited.
        return _Worker(name, process, report_dir, log_file)

    def stop(self, number: signal.Signals) -> None:
        """Pass on a signal that asks the workers to leave the run."""
        for worker in self._workers:
            receipt = None if self.stop_signal else worker.report_dir / script_report.INTERRUPT_RECEIPT_FILE
            forward_signal(worker.process, number, receipt)
        self.stop_signal = self.stop_signal or number

    async def _wait(self) -> int:
        """Wait for all workers, and return the exit status of the first that failed, or 0."""
        running = list(self._workers)
        first_failure = 0
        while running:
            await asyncio.sleep(POLL_INTERVAL_S)
            for worker in [worker for worker in running if worker.process.poll() is not None]:
                running.remove(worker)
                status = worker.read_exit_status()
                first_failure = first_failure or status
                if running and worker is self._workers[0] and not worker.joined_marker.exists():
                    self.stop(signal.SIGTERM)  # The others would wait for their lead forever.
                if status and worker.log_file is not None and self.stop_signal is None:
                    log.error("worker %s failed with exit code %d; see %s", worker.name, status, worker.log_file)
        return first_failure
