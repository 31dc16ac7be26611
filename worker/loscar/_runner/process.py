"""The worker process: load a task, join, train until the run is over, write down what happened."""

from __future__ import annotations

import contextlib
import json
import logging
import os
import signal
import statistics
import time
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import asdict, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

from loscar._join import join
from loscar._runner.checkpoint import (
    StatefulObserver,
    WorkerCheckpointer,
    load_worker_checkpoint,
    save_worker_checkpoint,
)
from loscar._runner.config import WorkerOptions, parse_metadata
from loscar._runner.eval_snapshots import EvalSnapshot, EvalSnapshotWriter
from loscar._runner.trainer import Trainer
from loscar._sync.observer import Observer
from loscar._torch.indexing import GPU_DEVICE_TYPES
from loscar.round_record import RoundRecord
from loscar.session import Session
from loscar.tasks import Task, load_task
from loscar.tasks.partition import BatchIterator, partition
from loscar_core.errors import (
    ConfigError,
    ConnectError,
    InterruptedRunError,
    ResourceError,
    RunFinishedError,
    RunMismatchError,
    ServerLostError,
)
from loscar_proto.formats.model_file import read_end_marker, save_model
from loscar_proto.system.atomic_files import BestEffortWrites, write_json
from loscar_proto.system.log_rotation import append_to_series
from loscar_proto.system.signals import ShutdownSignalHandler

if TYPE_CHECKING:
    from loscar.metrics import WorkerMetrics

log = logging.getLogger("loscar.worker")

MAX_STEP_DURATIONS = 8192

EXTENSION_TIMEOUT_S = 3.0
"""How long a worker that has the final model of its --run-name looks for a server that continues the run."""

HYPERPARAMETERS = ("lr", "momentum", "nesterov", "dampening", "weight_decay", "betas", "eps")
"""Entries of an optimizer's parameter groups that a saved state does not restore. Others may be counters."""

OUTPUT_OPTIONS = ("result", "rounds_log", "save_model", "save_local_model", "checkpoint", "evaluation")
"""Options that name an output file."""

JOIN_OPTIONS = (
    *("token", "name", "slot", "local_steps", "sync_interval_s", "overlap_steps"),
    *("tls_ca", "tls_cert", "tls_key", "insecure", "connect_timeout_s", "server_timeout_s"),
)
"""Options that are passed on to `loscar.join`."""


def choose_device(text: str) -> torch.device:
    """The device that --device names. Raises ConfigError if this machine does not have it."""
    if text == "auto":
        there = (gpu for gpu in GPU_DEVICE_TYPES if hasattr(torch, gpu) and getattr(torch, gpu).is_available())
        return torch.device(next(there, "cpu"))
    try:
        device = torch.device(text)
        torch.zeros(1, device=device).item()  # works only if the device exists
    except (RuntimeError, AssertionError) as error:
        raise ConfigError(f"--device {text}: {str(error).splitlines()[0]:.200}") from None
    return device


class GracefulShutdown:
    """Ends the training after the current step when a signal tells this process to end; the same once more ends it at
    once."""

    def __init__(self) -> None:
        self.requested = False
        self._session: Session | None = None
        self._joining = False

    def install(self) -> None:
        ShutdownSignalHandler(self._on_signal).install()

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

    def _on_signal(self, number: signal.Signals, again: bool) -> None:
        if again:
            os._exit(128 + number)
        if self.requested:
            return
        self.requested = True
        when = "" if self._session is None else " after this step"
        with contextlib.suppress(OSError):  # the log's reader may be gone, and its disk full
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


class StepTimer:
    """Slows steps down as the options ask, and records their durations.

    Args:
        min_step_s: least time of a step, to be multiplied by `slowdown`; 0 multiplies the step's own time.
        slowdown: at least 1.
        on_step: called with every step's seconds, or None.
    """

    def __init__(self, min_step_s: float, slowdown: float, on_step: Callable[[float], None] | None = None) -> None:
        self._floor_s = min_step_s * slowdown
        self._slowdown = slowdown
        self._note = on_step
        self.durations_s: deque[float] = deque(maxlen=MAX_STEP_DURATIONS)

    def finish_step(self, started: float) -> None:
        """Sleep until the step that began at `started` (`perf_counter`) has lasted long enough."""
        took = time.perf_counter() - started
        wanted = max(self._floor_s, took * self._slowdown if self._floor_s == 0 else 0.0)
        if wanted > took:
            time.sleep(wanted - took)
        took = time.perf_counter() - started
        self.durations_s.append(took)
        if self._note is not None:
            self._note(took)

    @property
    def median_s(self) -> float:
        return statistics.median(self.durations_s) if self.durations_s else 0.0


def run_worker(
    options: WorkerOptions,
    metrics: WorkerMetrics | None = None,
    on_join: Callable[[Session], None] | None = None,
    make_audit_log: Callable[[torch.nn.Module, dict[str, Any] | None], StatefulObserver] | None = None,
) -> int:
    """Train until the run is over or a signal asks to leave; returns the exit status.

    Args:
        options: see `WorkerOptions`.
        metrics: gets the session's events and figures.
        on_join: called once the run has been joined.
        make_audit_log: for an audit: makes the worker's observer, from its model and the books in its saved state.

    Raises:
        LoscarError: see `loscar.join` and `Session.step`.
    """
    if not options.slowdown >= 1:
        raise ConfigError(f"slowdown {options.slowdown:g} is not at least 1: a machine can only be made slower")
    _check_outputs(options)
    if options.threads is not None:
        torch.set_num_threads(options.threads)
    saved = load_worker_checkpoint(options.checkpoint)
    over = b"" if saved is None else bytes.fromhex(saved.get("over", ""))
    if over:
        saved = None
    if options.save_model is not None:  # if it was taken away, the run's end has to be seen again
        over = bytes.fromhex(read_end_marker(options.save_model))
    has_seen_end = bool(options.run_id) and over.startswith(options.run_id)
    if has_seen_end:  # Only a server that has extended the run has work for this worker.
        options = replace(options, connect_timeout_s=min(options.connect_timeout_s, EXTENSION_TIMEOUT_S))
    stopper = GracefulShutdown()
    stopper.install()
    task = load_task(options.task, options.data_dir, batch_size=options.batch_size, lr=options.lr)
    # Checked here, before this worker takes a slot in the run.
    partition(task.labels(), options.partition, options.num_partitions, options.slot or 0, options.seed)
    model = task.make_model(options.seed).to(choose_device(options.device))
    task.make_optimizer(model)  # torch's first one imports its compiler for seconds: before the run, not in it
    books = None if make_audit_log is None else make_audit_log(model, None if saved is None else saved["books"])
    timer = StepTimer(options.step_time_s, options.slowdown, None if metrics is None else metrics.record_step)
    try:
        session = stopper.join_interruptibly(lambda: _join(options, model, saved, over, metrics, books))
    except (ConnectError, RunMismatchError) as error:
        if has_seen_end:
            return _stay_away(options, "the run of this --run-name is over: this worker has been there")
        if not (isinstance(error, RunFinishedError) and error.participated):
            raise  # it has come for another run than the one that this server still has
        return _stay_away(options, str(error))
    with session:
        batches = _batches(options, task, session, saved)
        trainer = Trainer(task, model, session.method, batches)
        if saved is not None:
            _load_optimizer(options, trainer.optimizer, saved)
            log.info("%s goes on from %s after %d steps", session.name, options.checkpoint, session.steps)
        if metrics is not None:
            metrics.set_session(session)
        if options.save_local_model is not None:
            session.keep_last_local_values()
        if on_join is not None:
            on_join(session)
        log.info("%s joined run %s at slot %d", session.name, session.run_name, session.slot)
        saver = WorkerCheckpointer(
            options.checkpoint, options.checkpoint_every_s, session, trainer.optimizer, batches, books
        )
        _train(session, model, trainer, timer, stopper, saver)
        if not session.finished:
            saver.save()
            if options.drain_timeout_s > 0:
                if not session.drain(options.drain_timeout_s):
                    log.info("left after %g s; the last progress was not sent", options.drain_timeout_s)
                saver.save()
    final_of = session.end_marker if session.finished else ""
    for output, values, run in (
        ("save_model", session.copy_local_values, final_of),
        ("save_local_model", session.last_local_values, ""),
    ):
        if getattr(options, output) is not None:
            with _writing(options, output) as path:
                found, layout = values(), session.layout
                size = found.size - layout.buffer_size
                save_model(path, layout, found[:size], found[size:], run)
            log.info("saved the model in %s", path)
    if final_of and options.checkpoint is not None:  # after the model, which would be lost if this were all there is
        with _expendable(options, "checkpoint"):
            save_worker_checkpoint(options.checkpoint, {"over": final_of})
    if options.result is not None:
        with _expendable(options, "result"):
            write_json(options.result, collect_results(session, timer))
    return 0


def _stay_away(options: WorkerOptions, why: str) -> int:
    """Whoever starts everything again after the end, as container engines do, must not replace the final model."""
    kept = options.save_model or options.checkpoint
    log.info("%s, and %s stays as it is. For another run name it anew (--run-name), or move that file away", why, kept)
    return 0


@contextlib.contextmanager
def _writing(options: WorkerOptions, output: str) -> Iterator[Path]:
    """The path of an output. A failed write raises ResourceError with the option and the file."""
    path: Path = getattr(options, output)
    try:
        yield path
    except OSError as error:
        raise ResourceError(f"{_named(output)} {path} cannot be written: {error.strerror or error}") from None


def _expendable(options: WorkerOptions, output: str) -> BestEffortWrites:
    """For an output that only records what happened."""
    return BestEffortWrites(f"{_named(output)} {getattr(options, output)}")


def _named(output: str) -> str:
    return f"--{output.replace('_', '-')}"


def _check_outputs(options: WorkerOptions) -> None:
    """Raises ConfigError if an output file cannot be written, before the training rather than after it."""
    for output in OUTPUT_OPTIONS:
        option, path = _named(output), getattr(options, output)
        if path is None:
            continue
        if path.is_dir():
            raise ConfigError(f"{option} {path} is a folder: give a file in it")
        if not path.parent.is_dir():
            raise ConfigError(f"{option} {path} cannot be written: there is no folder {path.parent}")
        if not os.access(path.parent, os.W_OK):
            raise ConfigError(f"{option} {path} cannot be written: the folder is read-only for this user")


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
    over: bytes,
    metrics: WorkerMetrics | None,
    observer: Observer | None,
) -> Session:
    """Join the run with the callbacks that the options ask for."""
    told: list[Callable[[RoundRecord], None]] = [] if metrics is None else [metrics.record_round]
    if options.rounds_log is not None:
        path, expendable = options.rounds_log, _expendable(options, "rounds_log")
        is_first = True

        def write(record: RoundRecord) -> None:
            nonlocal is_first
            with expendable:
                if is_first:
                    path.open("wb").close()  # not those of an earlier life
                    is_first = False
                append_to_series(path, json.dumps(asdict(record)) + "\n", "merged_s")

        told.append(write)

    def on_round(record: RoundRecord) -> None:
        for tell in told:
            tell(record)

    writer: EvalSnapshotWriter | None = None
    evaluation = options.evaluation

    def on_evaluation(session: Session, round_: int) -> None:
        nonlocal writer, evaluation
        if evaluation is None:
            return
        values = session.copy_local_values()
        try:
            writer = writer or EvalSnapshotWriter(evaluation, values.size)
        except OSError as error:
            log.error("%s cannot be written: %s; training goes on without live evaluations", evaluation, error.strerror)
            evaluation = None
        else:
            writer.write(EvalSnapshot(round_, session.elapsed_s, session.steps, values))

    return join(
        options.servers,
        model,
        **{name: getattr(options, name) for name in JOIN_OPTIONS},
        run_name=options.run_id.hex(),
        on_round=on_round if told else None,
        on_evaluation=None if options.evaluation is None else on_evaluation,
        state_dict=None if saved is None else saved["session"],
        seen_end_marker=over,
        observer=observer,
        metadata=parse_metadata(options.metadata),
        tune_allocator=True,
        process_group=None,  # tasks do not average gradients over processes
    )


def _batches(options: WorkerOptions, task: Task, session: Session, saved: dict[str, Any] | None) -> BatchIterator:
    slot = session.slot
    indices = partition(task.labels(), options.partition, options.num_partitions, slot, options.seed)
    # A worker that takes over a slot later must not repeat the data order of the slot's first worker.
    incarnation = 0 if session.joined_at_start else int.from_bytes(session.engine.incarnation[:4], "little")
    kept = None if saved is None else saved["batches"]
    if kept is not None and kept["slot"] != slot:
        log.warning(
            "slot %d belongs to another worker now: starting the data of slot %d from the beginning", kept["slot"], slot
        )
        kept = None
    if kept is not None:
        incarnation = kept["incarnation"]
    batches = BatchIterator(task.train, indices, task.batch_size, seed=options.seed, slot=slot, incarnation=incarnation)
    if kept is not None:
        try:
            batches.load_state_dict(kept)
        except ConfigError:
            log.warning(
                "the data starts from the beginning: the saved state has --seed %d and a partition of %d samples, and "
                "this worker --seed %d and %d samples",
                *(kept["seed"], kept["samples"], options.seed, len(indices)),
            )
    return batches


def _train(
    session: Session,
    model: torch.nn.Module,
    trainer: Trainer,
    timer: StepTimer,
    stopper: GracefulShutdown,
    saver: WorkerCheckpointer,
) -> None:
    model.train()
    while not session.finished and not stopper.requested:
        if trainer.mixvr is not None:
            trainer.mixvr.synchronize(session)
        started = time.perf_counter()
        loss = trainer.step()
        timer.finish_step(started)
        try:
            session.step(loss=loss)
        except ServerLostError:
            saver.save()  # for a restart of this worker, when the run may have a server again
            raise
        saver.save_if_due()


def collect_results(session: Session, timer: StepTimer) -> dict[str, Any]:
    """The worker's final figures, for --result."""
    return {
        "name": session.name,
        "slot": session.slot,
        "finished": session.finished,
        "steps": session.steps,
        "run_seconds": session.elapsed_s,
        "idle_seconds": session.idle_s,
        "idle_fraction": session.idle_fraction,
        "overhead_seconds": session.overhead_s,
        "step_seconds_median": timer.median_s,
        "bytes_up": session.bytes_up,
        "bytes_down": session.bytes_down,
        "contributions": session.contributions,
        "reconnects": session.reconnects,
    }
