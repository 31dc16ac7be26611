"""The worker process of `loscar join --task`: loads a task, joins a run, trains, and writes the results."""

from __future__ import annotations

import contextlib
import json
import logging
import os
import signal
import statistics
import time
from collections import deque
from collections.abc import Callable
from dataclasses import asdict, fields, replace
from typing import TYPE_CHECKING, Any

import torch

from loscar._join import default_name, internal_join_options, join
from loscar._runner.checkpoint import WorkerCheckpointer, load_worker_checkpoint, save_worker_checkpoint
from loscar._runner.config import WorkerOptions, parse_metadata
from loscar._runner.trainer import Trainer
from loscar._shared_paths import claim_file
from loscar._torch.indexing import GPU_DEVICE_TYPES
from loscar.network_options import NetworkOptions
from loscar.optim.mixvr import add_state_buffers
from loscar.round_record import RoundRecord
from loscar.session import Session
from loscar.tasks import Task, load_task
from loscar.tasks.partition import BatchIterator, partition
from loscar_core.errors import (
    ConfigError,
    ConnectError,
    InterruptedRunError,
    MissingStateError,
    RunFinishedError,
    RunMismatchError,
    ServerLostError,
)
from loscar_proto.formats.model_file import read_end_marker, save_model
from loscar_proto.system.atomic_files import BestEffortWrites, check_writable, explain_write_error, write_json
from loscar_proto.system.log_rotation import append_to_series
from loscar_proto.system.signals import ShutdownSignalHandler

if TYPE_CHECKING:
    from loscar.metrics import WorkerMetrics

log = logging.getLogger("loscar.worker")

MAX_STEP_DURATIONS = 8192

FINISHED_RUN_CONNECT_TIMEOUT_S = 3.0
"""Seconds that a worker whose run has finished tries to connect, in case a server has raised the run's limit."""

HYPERPARAMETERS = ("lr", "momentum", "nesterov", "dampening", "weight_decay", "betas", "eps")
"""Entries of an optimizer's parameter groups that a saved state does not restore. Others may be counters."""

JOIN_OPTIONS = ("name", "slot", "local_steps", "sync_interval_s", "overlap_steps")
"""Options that are passed on to `loscar.join`."""


def choose_device(text: str) -> torch.device:
    """Return the device for a --device value. Raises ConfigError if this machine does not have it."""
    if text == "auto":
        available = (gpu for gpu in GPU_DEVICE_TYPES if hasattr(torch, gpu) and getattr(torch, gpu).is_available())
        return torch.device(next(available, "cpu"))
    try:
        device = torch.device(text)
        torch.zeros(1, device=device).item()  # works only if the device exists
    except (RuntimeError, AssertionError) as error:
        raise ConfigError(f"--device {text}: {str(error).splitlines()[0]:.200}") from None
    return device


class GracefulShutdown:
    """Stops training after the current step on a termination signal. A repeated signal exits immediately."""

    def __init__(self) -> None:
        self.requested = False
        self._session: Session | None = None
        self._joining = False

    def join_interruptibly(self, join: Callable[[], Session]) -> Session:
        """Call `join`. Raises InterruptedRunError when a signal comes before it returns."""
        if not self.requested:
            self._joining = True
            try:
                self._session = join()
            except KeyboardInterrupt:
                pass
            finally:
                self._joining = False
        if self._session is None:
            raise InterruptedRunError("interrupted before the run started")
        return self._session

    def on_signal(self, signum: signal.Signals, is_repeated: bool) -> None:
        if is_repeated:
            os._exit(128 + signum)
        if self.requested:
            return
        self.requested = True
        when = "" if self._session is None else " after this step"
        with contextlib.suppress(OSError):  # The pipe may be closed or the disk full.
            os.write(2, _log_line(f"leaving{when}; once more to stop at once"))
        if self._session is not None:
            self._session.interrupt()
        elif self._joining:
            raise KeyboardInterrupt


def _log_line(text: str) -> bytes:
    """Format a log line for a signal handler, which must not use the log itself: the signal may have interrupted it."""
    handlers = logging.getLogger().handlers
    record = log.makeRecord(log.name, logging.INFO, __file__, 0, text, (), None)
    return f"{handlers[0].format(record) if handlers else text}\n".encode(errors="replace")


def run_worker(
    options: WorkerOptions,
    metrics: WorkerMetrics | None = None,
    on_join: Callable[[Session], None] | None = None,
) -> int:
    """Train until the run finishes or a signal stops the worker, and return the exit status.

    Args:
        options: The command-line options.
        metrics: Receives step and round measurements for Prometheus.
        on_join: Called with the session after joining.

    Raises:
        LoscarError: If an option is invalid, an output cannot be written, or joining or training fails.
    """
    for option, path in (("--save-model", options.save_model), ("--checkpoint", options.checkpoint)):
        if path is not None:
            check_writable(option, path)
    if options.threads is not None:
        torch.set_num_threads(options.threads)
    if options.checkpoint is not None:
        given_name = None if options.name == default_name() else options.name
        options = replace(options, checkpoint=claim_file(options.checkpoint, given_name))
    saved = load_worker_checkpoint(options.checkpoint)
    end_marker = b"" if saved is None else bytes.fromhex(saved.get("end_marker", ""))
    if end_marker:
        saved = None
    if options.save_model is not None:  # If the model file was removed, fetch the final model again.
        end_marker = bytes.fromhex(read_end_marker(options.save_model))
    has_seen_end = bool(options.run_id) and end_marker.startswith(options.run_id)
    if has_seen_end:  # Only a server that has extended the run has work for this worker.
        options = replace(options, connect_timeout_s=min(options.connect_timeout_s, FINISHED_RUN_CONNECT_TIMEOUT_S))
    shutdown = GracefulShutdown()
    ShutdownSignalHandler(shutdown.on_signal).install()
    task = load_task(options.task, options.data_dir, batch_size=options.batch_size, lr=options.lr)
    # Checked here, before this worker takes a slot in the run.
    partition(task.labels(), options.partition, options.num_partitions, options.slot or 0, options.seed)
    if options.partition != "iid" and options.num_partitions is None:
        raise ConfigError(f"--partition {options.partition} needs --num-partitions, the number of workers")
    model = task.make_model(options.seed).to(choose_device(options.device))
    # The first optimizer imports PyTorch's compiler, which takes seconds. Do that before joining.
    task.make_optimizer(model)
    try:
        session = shutdown.join_interruptibly(lambda: _join(options, model, saved, end_marker, metrics))
    except (ConnectError, RunMismatchError) as error:
        if has_seen_end:
            reason = "this run has finished and this worker already has its final model"
        elif isinstance(error, RunFinishedError) and error.participated:
            reason = str(error)
        else:
            raise  # The worker expects a different run from the one on this server.
        # Container engines may restart a worker after the run, and that must not overwrite the final model.
        path = options.save_model or options.checkpoint
        log.info("%s; %s is left unchanged. To train again, use a new --run-name or move that file", reason, path)
        return 0
    with session:
        batches = _make_batches(options, task, session, saved)
        session.internals.step_counter.counts_in_hook = False  # The pause of --step-time must precede the merge.
        trainer = Trainer(task, model, session.status.method, batches)
        if saved is not None:
            _load_optimizer(options, trainer.optimizer, saved)
            log.info("%s resumes from %s after %d steps", session.name, options.checkpoint, session.steps)
        if metrics is not None:
            metrics.session = session
        if on_join is not None:
            on_join(session)
        log.info("%s joined run %s", session.name, session.status.run_name)
        checkpointer = WorkerCheckpointer(
            options.checkpoint, options.checkpoint_every_s, session, trainer.optimizer, batches
        )
        model.train()
        median_step_s = _train(options, session, trainer, shutdown, checkpointer, metrics)
        if not session.finished:
            checkpointer.save()
            if options.drain_timeout_s > 0:
                if not session.drain(options.drain_timeout_s):
                    log.info("left after %g s; the last progress was not sent", options.drain_timeout_s)
                checkpointer.save()
    _write_outputs(options, session, median_step_s)
    return 0


def _write_outputs(options: WorkerOptions, session: Session, median_step_s: float) -> None:
    end_marker = session.status.end_marker if session.finished else ""
    if (path := options.save_model) is not None:
        with explain_write_error(f"--save-model {path}"):
            model = session.internals.flat_model
            save_model(path, session.layout, model.read_parameters(), model.read_buffers(), end_marker, is_shared=True)
        log.info("saved the model in %s", path)
    # Replace the checkpoint only after the model is saved, because it may hold the only other copy.
    if end_marker and options.checkpoint is not None:
        with BestEffortWrites(f"--checkpoint {options.checkpoint}"):
            save_worker_checkpoint(options.checkpoint, {"end_marker": end_marker})
    if options.result is not None:
        with BestEffortWrites(str(options.result)):
            write_json(options.result, collect_results(session, median_step_s))


def _load_optimizer(options: WorkerOptions, optimizer: torch.optim.Optimizer, saved: dict[str, Any]) -> None:
    """Restore the optimizer's saved state, but keep the hyperparameters that the task and the options have set now.

    Raises:
        ConfigError: The state is of another kind of optimizer.
    """
    groups = getattr(optimizer, "param_groups", [])  # A task's optimizer need not be PyTorch's.
    current = [{name: group[name] for name in HYPERPARAMETERS if name in group} for group in groups]
    try:
        optimizer.load_state_dict(saved["optimizer"])
    except (AttributeError, LookupError, TypeError, ValueError) as error:
        raise ConfigError(f"--checkpoint {options.checkpoint} does not fit --task {options.task}: {error}") from None
    for group, settings in zip(getattr(optimizer, "param_groups", []), current, strict=True):
        for name, value in settings.items():
            if group.get(name) != value:
                label = "--lr" if name == "lr" else f"the optimizer's {name}"
                log.warning("%s changes from %s in the saved state to %s", label, group.get(name), value)
        group.update(settings)


def _join(
    options: WorkerOptions,
    model: torch.nn.Module,
    saved: dict[str, Any] | None,
    end_marker: bytes,
    metrics: WorkerMetrics | None,
) -> Session:
    log_writes = BestEffortWrites(str(options.rounds_log))
    is_first_round = True

    def on_round(record: RoundRecord) -> None:
        nonlocal is_first_round
        if metrics is not None:
            metrics.record_round(record)
        if options.rounds_log is not None:
            with log_writes:
                if is_first_round:
                    options.rounds_log.open("wb").close()  # Discard the records of an earlier process.
                    is_first_round = False
                append_to_series(options.rounds_log, json.dumps(asdict(record)) + "\n", "merged_s")

    def join_run() -> Session:
        return join(
            options.servers,
            model,
            **{name: getattr(options, name) for name in JOIN_OPTIONS},
            network=NetworkOptions(**{field.name: getattr(options, field.name) for field in fields(NetworkOptions)}),
            run_name=options.run_id.hex(),
            on_round=None if metrics is None and options.rounds_log is None else on_round,
            metadata=parse_metadata(options.metadata),
            tune_allocator=True,
            process_group=None,  # tasks do not average gradients over processes
        )

    if saved is not None and saved.get("has_mixvr_state"):
        add_state_buffers(model)
    with internal_join_options(seen_end_marker=end_marker):
        with contextlib.suppress(MissingStateError):  # Only the server knows whether the run's method is MixVR.
            return join_run()
        add_state_buffers(model)
        return join_run()


def _make_batches(options: WorkerOptions, task: Task, session: Session, saved: dict[str, Any] | None) -> BatchIterator:
    """Create the iterator over this worker's part of the training data, resuming from the checkpoint if it matches."""
    status = session.status
    slot = status.slot
    indices = partition(task.labels(), options.partition, options.num_partitions, slot, options.seed)
    # A worker that takes over a slot later must not repeat the data order of the slot's first worker.
    incarnation = 0 if status.joined_at_start else int.from_bytes(bytes.fromhex(status.incarnation)[:4], "little")
    state = None if saved is None else saved["batches"]
    if state is not None and state["slot"] != slot:
        log.warning(
            "partition %d belongs to another worker now: starting partition %d from the beginning",
            state["slot"],
            slot,
        )
        state = None
    if state is not None:
        incarnation = state["incarnation"]
    batches = BatchIterator(task.train, indices, task.batch_size, seed=options.seed, slot=slot, incarnation=incarnation)
    if state is not None:
        try:
            batches.load_state_dict(state)
        except ConfigError:
            log.warning(
                "the data starts from the beginning: the saved state has --seed %d and a partition of %d samples, and "
                "this worker --seed %d and %d samples",
                *(state["seed"], state["samples"], options.seed, len(indices)),
            )
    return batches


def _train(
    options: WorkerOptions,
    session: Session,
    trainer: Trainer,
    shutdown: GracefulShutdown,
    checkpointer: WorkerCheckpointer,
    metrics: WorkerMetrics | None,
) -> float:
    """Train until the run finishes or a signal arrives, and return the median seconds of the recent steps."""
    durations_s: deque[float] = deque(maxlen=MAX_STEP_DURATIONS)
    while not session.finished and not shutdown.requested:
        try:
            if trainer.mixvr is not None and not trainer.mixvr.synchronize(session):
                break
            started = time.perf_counter()
            loss = trainer.step()
            compute_s = time.perf_counter() - started
            target_s = (options.step_time_s or compute_s) * options.slowdown
            if target_s > compute_s:  # Emulate a slower machine.
                time.sleep(target_s - compute_s)
            durations_s.append(time.perf_counter() - started)
            if metrics is not None:
                metrics.record_step(durations_s[-1])
            session.step(loss=loss)
        except ServerLostError:
            checkpointer.save()  # A restarted worker can resume once the server is back.
            raise
        checkpointer.save_if_due()
    return statistics.median(durations_s or [0.0])


def collect_results(session: Session, median_step_s: float) -> dict[str, Any]:
    """Return the worker's final metrics for its file in the run directory."""
    return {
        "name": session.name,
        "slot": session.slot,
        "finished": session.finished,
        "steps": session.steps,
        "run_seconds": session.status.elapsed_s,
        "idle_seconds": session.status.idle_s,
        "idle_fraction": session.status.idle_fraction,
        "overhead_seconds": session.status.overhead_s,
        "step_seconds_median": median_step_s,
        "bytes_up": session.status.bytes_up,
        "bytes_down": session.status.bytes_down,
        "contributions": session.status.contributions,
        "reconnects": session.status.reconnects,
    }
