"""`Session`, the interface between a training loop and a run.

The session belongs to the training thread. It implements the operations that block, on top of the non-blocking
`ServerGroup`. If several ranks form one worker, only rank 0 has servers: `Session._call` runs an operation there, and
gives the other ranks its result, the new status and the model.
"""

from __future__ import annotations

import atexit
import contextlib
import logging
import math
import os
import secrets
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from types import TracebackType
from typing import Any, NoReturn, TypeVar

import torch
from torch import Tensor
from torch.optim import Optimizer
from typing_extensions import Self

from loscar._sync.ddp_ranks import RankBroadcast
from loscar._sync.drift_correction import CorrectionChange, DriftCorrection
from loscar._sync.model_sync import SyncScheduleOverrides
from loscar._sync.sample_counter import SampleCounter
from loscar._sync.server_group import ServerGroup
from loscar._sync.status import SessionStatus
from loscar._sync.step_counter import StepCounter
from loscar._sync.thread_mailbox import MailboxVersions, wait_for_change
from loscar._sync.wait_log import WaitLogger
from loscar._torch.flat_model import FlatModel
from loscar._torch.loop_observer import BackwardLossObserver, ConstraintObserver, EditObserver, find_enlargement
from loscar._torch.merge_check import MergeCheck
from loscar._torch.patches import Patches
from loscar._torch.shadow_weights import unwrap_optimizer
from loscar._torch.validation import watch_validation
from loscar_core.errors import (
    NO_SPLIT_REMEDY,
    ConfigError,
    ModelChangedError,
    SessionFailedError,
    StopDeniedError,
)
from loscar_core.protocol.config import Aggregation, FinalRound, RunConfig
from loscar_core.protocol.global_model_replica import Floats
from loscar_core.protocol.messages import LeaveReason, Validation
from loscar_core.protocol.model_layout import tensor_offsets
from loscar_core.protocol.training_policy import TrainingPolicy
from loscar_core.redaction import redact_message
from loscar_core.worker.run_steps import to_run_steps
from loscar_core.worker.sync_schedule import TrainingAction
from loscar_proto.rpc.address import parse_servers

__all__ = ["Session", "SessionStatus"]

T = TypeVar("T")

log = logging.getLogger("loscar.worker")

WAIT_POLL_INTERVAL_S = 1.0
MAX_ERROR_DETAIL_LENGTH = 500
NUM_COMPARED_EDITED_VALUES = 1024
SAMPLE_WARNING_STEP = 20


@dataclass(slots=True)
class SessionInternals:
    """The parts of a session that `loscar.attach` and the integrations work with. They are not a public API.

    Attributes:
        ranks: The ranks that form the worker, or None if this process is a worker by itself.
        servers: The worker's side of the run. None on all ranks but the first.
        on_final_model: Called when the model has received its final values, and again before `close` frees their copy.
        finish_loop: Calls `finish` within a loop's last step. The wait ends early if the given function returns True.
        is_in_block: Whether a `with` block will close the session.
        step_listeners: Called after each computed step with its seconds, excluding synchronization and waits.
    """

    flat_model: FlatModel
    step_counter: StepCounter
    ranks: RankBroadcast | None
    release_model: Callable[[], None]
    finish_loop: Callable[[Callable[[], bool]], bool]
    servers: ServerGroup | None = None
    on_final_model: Callable[[], None] = lambda: None
    is_in_block: bool = False
    step_listeners: list[Callable[[float], None]] = field(default_factory=list)


class Session:
    """One worker's membership in a run. Create it with `loscar.join`.

    Call `step` after every optimizer step. The session sends parts of the model to the server in the background, and
    merges the averages of all workers into the model between two steps.

    When a `with` block ends normally, the session calls `finish` and then `close`, so a run ends at the latest when the
    blocks of all its workers have ended. After an error or a call of `drain`, the session only closes.

    If several ranks form one worker, all of them must call `step`, `sync`, `global_model`, `drain`
    and `finish`, and leave the `with` block, in the same order. A rank that deviates raises ConfigError. On all ranks,
    the properties other than `seed` hold the values of rank 0 as of the last such call.

    Copying or pickling a session gives a placeholder that takes part in no run.

    Attributes:
        closed: Whether this worker has left the run.
        layout: Names, shapes and dtypes of the tensors that the run averages.

    Example:
        >>> with loscar.join(address, model) as session:
        ...     _ = torch.manual_seed(session.seed)
        ...     for inputs, targets in loader:
        ...         loss = loss_fn(model(inputs), targets)
        ...         loss.backward()
        ...         optimizer.step()
        ...         optimizer.zero_grad()
        ...         session.step(loss)
        ...         if session.finished:
        ...             break
        >>> session.finished
        True
    """

    def __init__(
        self,
        flat_model: FlatModel,
        ranks: RankBroadcast | None,
        make_servers: Callable[[], ServerGroup],
        overrides: SyncScheduleOverrides,
        optimizer: Optimizer | None,
        project: Callable[[], object] | None,
    ) -> None:
        self.closed = False
        self.layout = flat_model.layout
        self._seed = secrets.randbits(32)
        self._flat_model = flat_model
        self._ranks = ranks
        self._step_counter = StepCounter(flat_model, self._count_step, lambda: self.finished)
        self._samples = SampleCounter(flat_model.parameters)
        self.internals = SessionInternals(flat_model, self._step_counter, ranks, self._release_model, self._finish_loop)
        self._merge_check = MergeCheck(flat_model)
        self._pid = os.getpid()
        self._interrupted = False
        self._deadline_s = math.inf  # At which `finish` or `drain` stops waiting.
        self._should_leave: Callable[[], bool] = lambda: False
        self._wait_log: WaitLogger | None = None  # Created when the worker starts to wait for the end of the run.
        self._holds_global_model = False
        self._warned_about_late_steps = False
        self._backward_losses = BackwardLossObserver()
        self._patches = Patches()
        self._reported_loss_step = -math.inf
        self._warned_about_samples = False
        self._drift_correction: DriftCorrection | None = None

        def join() -> RunConfig | None:
            servers = self.internals.servers = make_servers()
            for sync in servers.model_syncs:
                sync.spreads_merges = ranks is None  # Every time slice would cost a broadcast of the model.
            servers.connect(WaitLogger(servers).log_if_due)
            servers.start_training(overrides)
            self._synchronize()  # With `local_steps=0`, the first contribution is due before the first step.
            return servers.primary.communicator.status.config

        try:
            config = self._call("join", join)
            if config is not None and config.drift_correction:
                self._drift_correction = DriftCorrection(flat_model, self.internals.servers)
        except BaseException as error:
            self._close_after(error)
            raise
        # This also keeps the session and its optimizer hook alive if the caller drops the result of `join`. Exit
        # handlers run in reverse order, so this one runs before the I/O thread stops.
        atexit.register(self._disconnect)
        self._watch_loop(optimizer, project)
        self._step_started_s = time.perf_counter()

    def _watch_loop(self, optimizer: Optimizer | None, project: Callable[[], object] | None) -> None:
        """Start all observers of the training loop. They see each optimizer step in this order."""
        model, patches = self._flat_model, self._patches
        model.shadow_weights.watch(patches)
        if self.internals.servers is not None:
            self._backward_losses.watch(patches)
            watch_validation(patches, self._report_validation_loss)
            patches.callback(self._samples.stop_observing)
            if not (self.finished or self.status.splits_work):
                self._samples.start_observing()
        if self._drift_correction is not None:
            self._drift_correction.watch(patches, lambda: self.finished)
            patches.callback(setattr, self, "_drift_correction", None)  # Frees its tensors.
        self._merge_check.watch(patches)
        patches.after_step(self._step_counter.on_optimizer_step)
        if self.internals.servers is not None:
            EditObserver(model, self._on_edit).watch(patches)
            ConstraintObserver(model, lambda: self._step_counter.is_step_skipped).watch(patches)
        model.project = project
        if optimizer is not None:
            model.shadow_weights.match_memory_order(unwrap_optimizer(optimizer))  # It may be about to take a step.
            self.register_optimizer(optimizer)

    def _call(self, description: str, function: Callable[[], T]) -> T:
        """Call `function` in the process that talks to the servers. With several ranks, all get rank 0's result."""
        if self._ranks is None:
            return function()
        if self.closed:
            raise SessionFailedError("the session was closed")
        return self._ranks.call(description, function, lambda: self._servers.status)

    @property
    def _servers(self) -> ServerGroup:
        """The servers, for code that runs within `_call`."""
        assert self.internals.servers is not None
        return self.internals.servers

    @property
    def _is_open(self) -> bool:
        """Whether the worker has not left, and this is the process that joined rather than a forked child."""
        return not self.closed and os.getpid() == self._pid

    # --- State ----------------------------------------------------------------------------------------------

    @property
    def status(self) -> SessionStatus:
        """An immutable record of the worker's identity, timers, traffic and connection. Any thread may read it.

        Example:
            >>> status = session.status
            >>> status.run_name, status.connected, status.reconnects
            ('demo', True, 0)
        """
        return self._servers.status if self._ranks is None else self._ranks.status

    @property
    def finished(self) -> bool:
        """Whether the run has ended and the model holds its final values. The training loop should then stop.

        Example:
            >>> session.finished
            False
        """
        return self._servers.finished if self._ranks is None else self._ranks.status.finished

    @property
    def steps(self) -> int:
        """Number of optimizer steps that this worker has taken.

        Example:
            >>> session.step(train_step())
            >>> session.steps
            1
        """
        return self._servers.stats.steps if self._ranks is None else self._ranks.status.steps

    @property
    def round(self) -> int:
        """Number of the last round that was merged into the model, or 0 before the first merge.

        Example:
            >>> print(f"round {session.round}")
            round ...
        """
        return self._servers.primary.round if self._ranks is None else self._ranks.status.round

    @property
    def progress(self) -> float | None:
        """Completed fraction of the run, from 0 to 1, or None if the run has no set end.

        It follows whichever of `--rounds`, `--duration` and `--max-steps` is closest to its limit, and not this
        worker's own steps. It is therefore about equal on all workers, including slow workers and those that join late.
        It decreases only if the run gets a higher limit or is rolled back.

        Example:
            >>> 0 <= session.progress <= 1
            True
        """
        return self._servers.stats.progress if self._ranks is None else self._ranks.status.progress

    @property
    def name(self) -> str:
        """Name of this worker, which is unique in the run.

        Example:
            >>> session.name
            'w0'
        """
        return self.status.name

    @property
    def slot(self) -> int:
        """Index that the server assigned to this worker, from 0. It is unique among the current workers.

        Example:
            >>> own_indices = range(session.slot, 1000, 4)  # One of four partitions of a dataset.
        """
        return self.status.slot

    @property
    def seed(self) -> int:
        """A random number below 2³² with which to seed this process's sampling, after `loscar.join`.

        It differs for each worker, each rank and each start, even if the script has seeded its generators. Workers
        therefore repeat neither each other's batches, nor their own after a restart.

        Example:
            >>> generator = torch.Generator().manual_seed(session.seed)
        """
        return self._seed

    # --- Training -------------------------------------------------------------------------------------------

    def step(self, loss: Tensor | float | None = None, *, samples: int | Tensor | None = None) -> None:
        """Count an optimizer step, and when due, send parameters to the server and merge the averages it returned.

        Call this after every optimizer step. With `overlap_steps="auto"`, it waits for the network only at the end of
        the run. After the run has finished, it undoes the step, so that the model keeps its final values.

        With a PyTorch optimizer, all of this happens at the end of the optimizer's step, so that the loop's own
        clamping follows each merge. That step then also raises the errors, and this call reports its arguments.

        Args:
            loss: The loss of this step, for the server's status and its divergence guard. A tensor of any shape is
                averaged and read in the background, so training does not wait for a GPU. For steps without a
                loss, the session takes the sum of the step's backward passes.
            samples: Number of samples or tokens in this step on this rank, including accumulated batches. The server
                weights the workers by it, so pass it on all of them or on none. By default, the session counts the
                inputs of the model. An integer tensor with one element is read at once, and 0 is ignored.

        Raises:
            ConfigError: If `samples` is negative or not an integer, or the optimizer overwrites the merged averages.
            ModelChangedError: If a trainable parameter was added or replaced after `join`.
            NonFiniteError: If the model has contained NaN or infinity for 100 steps.
            ServerLostError: If no server was reachable for `NetworkOptions.server_timeout_s`.
            SessionFailedError: If the session is closed, or the background thread has failed.
            LoscarError: If this worker cannot continue for another reason.

        Example:
            >>> loss = train_step()
            >>> session.step(loss)
            >>> session.steps
            1
        """
        if samples is not None:
            self._samples.report(samples)
        if loss is not None and not self._step_counter.is_step_skipped and not self.finished:
            self.report_loss(loss)
        self._step_counter.on_session_step()

    def sync(self) -> bool:
        """Contribute to the open round now, and block until its average is merged and the next round has opened.

        This is how a loop takes part in rounds if the run's method has `syncs_explicitly`, as MixVR does. A worker that
        has missed the round only merges its average.

        Returns:
            Whether training can go on: False if the run has finished or `interrupt` was called.

        Raises:
            ConfigError: If the run's method schedules the rounds itself.
            LoscarError: If the session is closed, or fails while waiting.

        Example:
            >>> if session.status.method.syncs_explicitly:
            ...     session.sync()
        """

        def sync() -> bool:
            if not self.status.method.syncs_explicitly:
                raise ConfigError(f"sync() is not for method {self.status.method.name}, whose rounds follow the steps")
            if not self._is_open:
                raise SessionFailedError("sync() after the session was closed, or in a forked process")
            self._require_local_model()
            self._servers.request_round()
            with self._servers.stats.count_overhead():
                self._synchronize()
            self._step_started_s = time.perf_counter()
            return not (self._servers.finished or self._should_stop_waiting)

        return self._call("sync", sync)

    def register_optimizer(self, optimizer: Optimizer) -> None:
        """Count every step of an optimizer automatically. Afterward, `step` only reports its arguments.

        Args:
            optimizer: An optimizer that trains the model. It replaces any optimizer that was registered before.

        Example:
            >>> session.register_optimizer(optimizer)
            >>> loss = train_step()
            >>> session.steps
            1
        """
        self._step_counter.optimizer = unwrap_optimizer(optimizer)

    def report_loss(self, loss: Tensor | float) -> None:
        """Report the loss of a step as `step` does, without counting the step.

        Args:
            loss: A number, or a tensor of any shape, which is averaged and read in the background.

        Example:
            >>> session.report_loss(0.25)
        """
        servers = self.internals.servers
        if servers is not None:
            started_s = time.perf_counter()
            self._reported_loss_step = servers.stats.steps
            servers.stats.losses.add(loss)
            servers.stats.overhead_s += time.perf_counter() - started_s

    def _report_validation_loss(self, loss: float) -> None:
        servers = self._servers
        run = servers.primary.communicator.status
        assert run.config is not None
        step = servers.stats.work.position or max(0, to_run_steps(self.steps, run.step_offset))
        is_final = servers.finished and run.config.final_round is FinalRound.DENSE
        servers.stats.work.validation = Validation(loss, step, is_final)
        if servers.finished and self._is_open:  # The summary may be printed before the next regular heartbeat.
            servers.primary_connection.request_heartbeat()

    def _on_edit(self, indices: list[int]) -> None:
        """Tell the server that the loop has edited its weights, and reject an enlargement that would be repeated."""
        servers = self._servers
        if servers.finished:
            return
        servers.stats.num_edits += 1
        if not servers.primary.communicator.status.has_peers:
            return
        offsets = tensor_offsets(self.layout.parameters)
        for index in indices:
            values = self._flat_model.parameters[index].detach().flatten()[:NUM_COMPARED_EDITED_VALUES].float().cpu()
            global_values = servers.read_global_values(offsets[index], offsets[index] + values.numel())
            if (factor := find_enlargement(torch.from_numpy(global_values), values)) is not None:
                raise ModelChangedError(
                    f"the training loop has multiplied {self.layout.parameters[index].name} by {factor:.3g} at step "
                    f"{servers.stats.steps}, and each other worker would multiply the result again"
                ).with_hint("finish such a calibration on one machine, and start the run from its weights")

    def _count_step(self) -> None:
        duration_s = time.perf_counter() - self._step_started_s
        losses = self._backward_losses.pop_losses()
        is_needed = self.steps > self._reported_loss_step + 1  # Some loops report only rarely.
        is_needed &= self.steps > 0 or not self._step_counter.began_within_step
        if losses and is_needed and not self._step_counter.is_step_skipped and not self.finished:
            stats = self._servers.stats
            stats.losses.add(self._backward_losses.combine(losses, stats.pass_weights))
        if self._step_counter.is_step_skipped:
            servers = self.internals.servers
            if servers is not None and not self.finished and any(sync.has_work for sync in servers.model_syncs):
                with self._servers.stats.count_overhead():
                    self._require_local_model()
                    self._synchronize_after_step()
        elif self.finished:
            self._restore_final_model(keep_parameters=False)
        else:
            changes = self._call("step" if self._ranks is None else self._ranks.describe_step(), self._record_step)
            if self._drift_correction is not None:
                self._drift_correction.apply(changes)
        if not self._step_counter.is_step_skipped:
            for listener in self.internals.step_listeners:
                listener(duration_s)
        self._step_started_s = time.perf_counter()

    def _record_step(self) -> list[CorrectionChange]:
        """Count a step and synchronize. Return the changes of the drift correction, which all ranks need."""
        if self.closed:
            raise SessionFailedError("step() after the session was closed")
        self._require_local_model()
        servers = self._servers
        stats = servers.stats
        micro_batches = servers.primary_connection.micro_batches
        if not stats.steps and servers.status.splits_work and not micro_batches.follows_micro_batches:
            raise ConfigError("this run splits the work of a script, but this worker would train all of it").with_hint(
                f"replace the script's call of loscar.join by loscar.attach or a LoscarCallback, or {NO_SPLIT_REMEDY}"
            )
        with stats.count_overhead():
            self._count_samples()
            servers.record_step()
            if stats.steps.bit_count() == 1:  # Only at powers of two, because it may wait for a GPU.
                self._flat_model.shadow_weights.reject_trained_copies()
            self._synchronize_after_step()
            return [] if self._drift_correction is None else self._drift_correction.exchange(stats.steps)

    def _synchronize_after_step(self) -> None:
        """Call `_synchronize`, and check that training neither overwrites the merges nor changes frozen tensors."""
        servers = self._servers
        with self._merge_check.observe_merges(servers.stats.steps):
            self._synchronize()
        if servers.finished:
            self._merge_check.forget_merges()
        self._flat_model.frozen_check.on_step(is_last=servers.finished)

    def _count_samples(self) -> None:
        """Update the number of samples per step, and warn once if the server needs it but it is unknown."""
        run = self._servers.primary.communicator.status
        assert run.config is not None
        policy = TrainingPolicy.for_run(run.config)
        if not policy.weighs_by_batch_size:  # The server assigns the work itself.
            return
        samples = self._samples.on_step() * (1 if self._ranks is None else self._ranks.world_size)
        self._servers.stats.samples_per_step = samples
        self._servers.stats.work.on_step(samples)
        is_needed = run.members > 1 and policy.aggregation is Aggregation.ADAPTIVE
        is_unknown = not samples and self._samples.num_steps > SAMPLE_WARNING_STEP
        if is_needed and is_unknown and not self._warned_about_samples:
            self._warned_about_samples = True
            log.warning(
                "%s cannot see how many samples its steps contain, so the server weights it by its steps. Use the same "
                "batch size on all workers, or call session.step(loss, samples=N)",
                self.name,
            )

    def _synchronize(self) -> None:
        """Merge received updates and copy out model values for open rounds, blocking until the next step is allowed."""
        while True:
            action, versions = self._advance()
            if action is TrainingAction.TRAIN or self._should_stop_waiting:
                return
            self._wait(versions)

    def _advance(self) -> tuple[TrainingAction, MailboxVersions]:
        """Call `ServerGroup.advance`, and reapply the weight constraints if that changed the model."""
        servers = self._servers
        model_versions = self._flat_model.versions
        result = servers.advance()
        if self._flat_model.versions != model_versions:
            self._flat_model.apply_constraints()
        if servers.finished:
            self._samples.stop_observing()
            self.internals.on_final_model()
        return result

    def _wait(self, versions: MailboxVersions) -> None:
        """Block until the I/O thread has queued work newer than `versions`, for at most `WAIT_POLL_INTERVAL_S`."""
        servers = self._servers
        timeout_s = min(WAIT_POLL_INTERVAL_S, max(0.0, self._deadline_s - time.perf_counter()))
        servers.stats.record_wait(wait_for_change(versions, timeout_s))
        if servers.primary.drain_started or servers.in_final_round:  # Without steps, nothing else logs the progress.
            self._wait_log = self._wait_log or WaitLogger(servers)
            self._wait_log.log_if_due()

    @property
    def _should_stop_waiting(self) -> bool:
        return self._interrupted or time.perf_counter() >= self._deadline_s or self._should_leave()

    def _require_local_model(self) -> None:
        """Raise an error if a merge would be lost, or the module no longer has the parameters that the run averages."""
        if self._holds_global_model:
            raise SessionFailedError("this call is not allowed within global_model()")
        if not self._servers.finished:
            self._flat_model.change_detector.check()

    def _restore_final_model(self, *, keep_parameters: bool) -> None:
        """Undo changes to the model since the end of the run, because some libraries take a few more steps.

        With `keep_parameters`, only the buffers are restored, so that the loop's clamping or normalization stays.
        """

        def restore() -> None:
            final = self._servers.final_model()
            # With `--final-round none`, each worker keeps its own model. A released model has no parameters.
            if final is None or not self._flat_model.parameters:
                return
            parameters, buffers = final
            if not self._flat_model.restore(None if keep_parameters else parameters, buffers):
                return
            if self._ranks is not None:
                self._ranks.mark_model_changed()
            if not self._warned_about_late_steps:
                self._warned_about_late_steps = True
                log.warning(
                    "%s: steps after the run's end are undone. The model keeps the run's final values until the "
                    "session is closed",
                    self.name,
                )

        if self._can_call:
            self._call("the end", restore)

    @property
    def _can_call(self) -> bool:
        """Whether `_call` is still possible. A script may destroy its process group before the session."""
        return not self.closed and (self._ranks is None or torch.distributed.is_initialized())

    # --- Evaluating and saving ------------------------------------------------------------------------------

    @contextlib.contextmanager
    def global_model(self) -> Iterator[None]:
        """Temporarily load the global model into the local module.

        During training, the local weights differ from the global model by this worker's unsent training. Use this
        context manager to evaluate or save the global model. On exit, the local parameters and buffers are restored.

        The values come from this worker's copy as of the last committed round, so the call does not use the network.
        Rounds continue in the background. After the run has finished, nothing is swapped.

        Note:
            This needs host memory for two additional copies of the model. If several ranks form one worker, all of
            them must enter the block, and after an exception in the block their models differ.

        Raises:
            SessionFailedError: If `step`, `drain` or `finish` is called inside the block, or if blocks are nested.
            ModelChangedError: If a trainable parameter was added or replaced after `join`.

        Example:
            >>> with session.global_model():
            ...     torch.save(model.state_dict(), "model.pt")
        """
        if self.finished:
            self._restore_final_model(keep_parameters=self._step_counter.keeps_edits)
        with contextlib.ExitStack() as stack:
            self._call("global_model", lambda: stack.enter_context(self._swap_in_global_model()))
            yield
            self._call("the end of global_model", stack.close)

    @contextlib.contextmanager
    def _swap_in_global_model(self) -> Iterator[None]:
        if self._servers.finished:
            yield
            return
        self._require_local_model()
        parameters, buffers = self._servers.copy_global_model()
        self._holds_global_model = True
        try:
            with self._flat_model.swap_values(parameters, buffers):
                del parameters, buffers
                yield
        finally:
            self._holds_global_model = False

    def copy_local_values(self) -> Floats:
        """Return a copy of the local model's trainable parameters, followed by its averaged buffers.

        Returns:
            A new float32 NumPy array of shape `(layout.num_parameters + layout.buffer_size,)`.

        Example:
            >>> session.copy_local_values().shape
            (10,)
        """
        return self._flat_model.read_values()

    # --- Controlling the run and leaving it -----------------------------------------------------------------

    def set_address(self, servers: str) -> None:
        """Set the server address to use from the next reconnection on. The current connection stays open.

        Args:
            servers: The address or join URL of each of the run's servers, in the format that `loscar.join` accepts.

        Raises:
            ConfigError: If an address is malformed.

        Example:
            >>> session.set_address("replacement.example.com:50051")
        """
        if self.internals.servers is not None:
            for connection, address in zip(self._servers.connections, parse_servers(servers), strict=True):
                connection.address = address

    def interrupt(self) -> None:
        """Make blocking calls such as `step` and `finish` stop waiting, so that the training loop can exit.

        It is safe to call this from a signal handler or another thread. Waiting ends within about a second.

        Example:
            >>> import threading
            >>> timer = threading.Timer(3600, session.interrupt)  # Call timer.start() to limit the waiting.
        """
        self._interrupted = True

    def stop_run(self, reason: str = "a worker asked for it") -> None:
        """Ask the server to hold the final round and end the run for all workers. Returns immediately.

        Args:
            reason: Text for the server's log.

        Raises:
            LoscarError: If this worker's join URL does not permit stopping the run.

        Example:
            >>> session.stop_run("the target accuracy was reached")
            >>> session.finish()
            True
        """
        if self.internals.servers is None:
            return
        communicator = self.internals.servers.primary.communicator
        welcome = communicator.status.welcome
        if welcome is not None and welcome.stop_denied:
            raise StopDeniedError(f"the join URL of worker {self.name} may not stop the run")
        communicator.stop_run(reason)

    def drain(self, timeout_s: float) -> bool:
        """Stop training, and take part in rounds until all of this worker's training has reached the server.

        Call this before leaving a run early. If each round covers a fraction `density` of the model, it takes about
        `1 / density` rounds.

        Args:
            timeout_s: Maximum number of seconds to wait.

        Returns:
            Whether everything was sent.

        Raises:
            LoscarError: If the session fails while waiting.

        Example:
            >>> session.step(train_step())
            >>> session.drain(timeout_s=60)
            True
            >>> session.close()
        """

        def drain() -> bool:
            self._require_local_model()
            self._interrupted = False  # An interrupt that ended the training loop must not end the drain as well.
            self._deadline_s = time.perf_counter() + timeout_s
            self._servers.start_drain(leave_when_drained=True)
            return self._wait_until_drained()

        return self._call("drain", drain)

    def _wait_until_drained(self) -> bool:
        """Take part in rounds until all local training has been sent. Return False after a timeout or an interrupt."""
        while True:
            _, versions = self._advance()
            drained = self._servers.drained
            if drained or self._should_stop_waiting:
                return drained
            self._wait(versions)

    def finish(self, timeout_s: float | None = None) -> bool:
        """Stop training, and take part in rounds until the run ends. The model then holds the final global model.

        The run ends when it reaches the server's limit, or when all workers have called this method. Ctrl+C and
        `interrupt` stop the waiting. No further steps are possible afterward.

        Args:
            timeout_s: Maximum number of seconds to wait, or None for no limit.

        Returns:
            Whether the run has finished.

        Raises:
            LoscarError: If the session is closed, or fails while waiting.

        Example:
            >>> session.finish(timeout_s=60)
            True
        """
        return self.finished or self._call("finish", lambda: self._finish(timeout_s))

    def _finish(self, timeout_s: float | None) -> bool:
        self._require_local_model()
        if not self._is_open:
            raise SessionFailedError("finish() after the session was closed, or in a forked process")
        servers = self._servers
        self._flat_model.frozen_check.on_step(is_last=True)
        self._deadline_s = math.inf if timeout_s is None else time.perf_counter() + timeout_s
        servers.start_drain(leave_when_drained=False)
        config = servers.primary.communicator.status.config
        if config is not None and config.final_round is FinalRound.NONE:
            self._wait_until_drained()  # No final round will collect the remaining progress.
        servers.stats.draining = True
        if not servers.stop_requested:  # Otherwise the run ends anyway, and the heartbeat would overtake the reason.
            servers.primary_connection.request_heartbeat()
        self._synchronize()
        return servers.finished

    def _finish_unless_leaving(self) -> None:
        if self._is_open and not self._interrupted and not self._servers.primary.drain_started:
            self._finish(timeout_s=None)

    def close(self, reason: LeaveReason | None = None, detail: str = "") -> None:
        """Leave the run immediately. Calling it again has no effect.

        The model keeps its current values, which are the global model only if the run has finished. Its parameters
        no longer share one flat tensor.

        Args:
            reason: The reason to report to the server. By default, "finished" or "left".
            detail: Text for the server's log.

        Example:
            >>> session.close()
            >>> session.closed
            True
        """
        if reason is None and self._is_open and self.internals.servers is not None:
            self._flat_model.frozen_check.finish_comparison()
        atexit.unregister(self._disconnect)
        self._patches.close()
        if not self._is_open:
            return
        self._disconnect(reason, detail)
        servers = self.internals.servers
        if servers is not None and servers.finished:
            self.internals.on_final_model()
            servers.free_final_model()  # First, because unflattening temporarily needs more memory.
        self._flat_model.unflatten()

    def _finish_loop(self, should_leave: Callable[[], bool]) -> bool:
        self._should_leave = should_leave
        try:
            return self.finish()
        finally:
            self._should_leave = lambda: False
            self._step_counter.keeps_edits = True  # The rest of the last step may apply a constraint.

    def _release_model(self) -> None:
        """Let go of the model of a finished run. The session still reports validation losses and writes its file."""
        self._patches.close()
        self._patches = Patches()
        watch_validation(self._patches, self._report_validation_loss)
        self._step_counter.optimizer = None
        self._flat_model.release()

    def _close_after(self, error: BaseException | None) -> None:
        """Close the session, and report `error` to the server as the reason unless it is None or Ctrl+C."""
        if error is None or isinstance(error, KeyboardInterrupt):
            self.close()
        else:
            detail = redact_message(f"{type(error).__name__}: {error}", sys.argv, os.environ)
            self.close(LeaveReason.FAILED, detail[:MAX_ERROR_DETAIL_LENGTH])

    def _disconnect(self, reason: LeaveReason | None = None, detail: str = "") -> None:
        """Leave the run without touching the model. Does nothing if already closed, or in a forked child."""
        if not self._is_open:
            return
        self.closed = True
        servers = self.internals.servers
        if servers is None:
            return
        if reason is None:
            reason = LeaveReason.FINISHED if servers.finished else LeaveReason.LEFT
            if servers.stats.started and not servers.finished:
                name = servers.primary.communicator.status.name
                log.warning("%s has left before the run's end, so its own copy of the model is not final", name)
        servers.disconnect(reason, detail)

    def __enter__(self) -> Self:
        self.internals.is_in_block = True
        return self

    def __exit__(self, _: type[BaseException] | None, error: BaseException | None, __: TracebackType | None) -> None:
        self.internals.is_in_block = False
        try:
            if error is not None:
                return
            if self.finished:
                self._restore_final_model(keep_parameters=self._step_counter.keeps_edits)
            elif self._can_call:
                self._call("the end of the block", self._finish_unless_leaving)
            elif self.internals.servers is not None:  # Rank 0 finishes without the other ranks.
                self._finish_unless_leaving()
        except BaseException as exit_error:
            error = exit_error
            raise
        finally:
            self._close_after(error)

    def __reduce__(self) -> tuple[type[PickledSessionStub], tuple[Any, ...]]:
        return PickledSessionStub, (self.name, self.steps, self.round, self.progress, self.finished)


@dataclass(frozen=True, slots=True)
class PickledSessionStub:
    """A few properties of a `Session` at the time it was copied or pickled, without its connection or model.

    Training libraries copy and pickle their callbacks, which may hold a session.
    """

    name: str
    steps: int
    round: int
    progress: float | None
    finished: bool

    def step(self, *_: Any, **__: Any) -> NoReturn:
        """Raise SessionFailedError, because a copy cannot take part in the run."""
        raise SessionFailedError(f"this is a copy of {self.name}'s session, which takes part in no run: join again")

    def close(self, *_: Any) -> None:
        """Do nothing, because a copy has no connection."""
