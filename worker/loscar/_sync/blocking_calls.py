"""The blocking operations of a worker, from joining a run to leaving it. Runs in the training thread."""

from __future__ import annotations

import contextlib
import logging
import math
import os
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future, wait
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from loscar._sync.progress_log import ProgressLogger
from loscar._sync.shards import ShardedClient
from loscar._sync.thread_mailbox import MailboxVersions, wait_for_change
from loscar._sync.wait_log import WaitLogger
from loscar_core.errors import (
    ConfigError,
    InterruptedRunError,
    MalformedMessageError,
    NonFiniteError,
    ServerLostError,
    SessionFailedError,
    StopDeniedError,
)
from loscar_core.protocol.config import FinalRound
from loscar_core.protocol.messages import LeaveReason
from loscar_core.worker.sync_schedule import TrainingAction

log = logging.getLogger("loscar.worker")

WAIT_POLL_INTERVAL_S = 1.0
ALL_REDUCE_POLL_S = 0.1


class Participant:
    """Takes part in a run on behalf of a `Session`, and waits for the servers where that is necessary.

    If several ranks form one worker, only rank 0 has a participant. Public methods without a docstring implement the
    `Session` method of the same name.

    Attributes:
        client: Synchronizes the model with the servers.
        closed: Whether the worker has left the run.
        unflattens_on_close: Whether `close` gives each parameter its own memory again.
        on_final_model: Called when the model has received its final values, and again before `close` frees their copy.
        splits_work: Whether the training loop computes only the micro-batches that the server assigns to it.
    """

    def __init__(self, client: ShardedClient) -> None:
        self.client = client
        self.closed = False
        self.unflattens_on_close = True
        self.on_final_model: Callable[[], None] = lambda: None
        self.splits_work = False
        self._flat_model = client.flat_model
        self._data_cursors = client.primary_runner.connection.data_cursors
        self._pid = os.getpid()
        self._interrupted = False
        self._deadline_s = math.inf  # At which `finish` or `drain` stops waiting.
        self._progress_log = ProgressLogger(client)
        self._wait_log: WaitLogger | None = None  # Created when the worker starts to wait for the end of the run.
        self._num_unlabeled_all_reduces = 0
        self._holds_global_model = False
        self._warned_about_late_steps = False

    @property
    def is_open(self) -> bool:
        """Whether the worker has not left, and this is the process that joined rather than a forked child."""
        return not self.closed and os.getpid() == self._pid

    @property
    def run_splits_work(self) -> bool:
        """Whether the server was started with `--steps` or `--split-work`."""
        config = self.client.status.config
        return config is not None and config.split_work

    def join(self) -> None:
        """Connect to the servers, receive the initial model, and block until the run has started."""
        self.client.connect(WaitLogger(self.client).log_if_due)
        self._synchronize()  # With `local_steps=0`, the first snapshot is due before the first step.

    # --- Training -------------------------------------------------------------------------------------------

    def step(self, loss: Tensor | float | None) -> None:
        if self.closed:
            raise SessionFailedError("step() after the session was closed")
        self._require_local_model()
        client = self.client
        stats = client.stats
        if not stats.steps and self.run_splits_work and not self.splits_work:
            raise ConfigError("this run splits the work of a script, but this worker would train all of it").with_hint(
                "join with `loscar worker -- COMMAND`, loscar.attach or a LoscarCallback, or start the server without "
                "--steps and --split-work"
            )
        started_s = time.perf_counter()
        idle_before_s = stats.idle_s
        client.record_step()
        self._data_cursors.on_step()
        if loss is not None:
            stats.losses.add(loss)
        self._synchronize()
        self._progress_log.log_if_due()
        stats.overhead_s += time.perf_counter() - started_s - (stats.idle_s - idle_before_s)

    def skip_step(self) -> None:
        """Merge and contribute as after a step, without counting one."""
        self._require_local_model()
        self._synchronize()

    def interrupt(self) -> None:
        self._interrupted = True

    def _synchronize(self) -> None:
        """Merge received updates and copy out model values for open rounds, blocking until the next step is allowed."""
        while True:
            action, versions = self._advance()
            if action is TrainingAction.TRAIN or self._should_stop_waiting:
                return
            self._wait(versions)

    def _advance(self) -> tuple[TrainingAction, MailboxVersions]:
        """Do the synchronization that is due, without blocking, and reapply weight constraints if the model changed.

        Returns:
            Whether to train or to wait, and the change counters of the I/O thread's queues, to pass to `_wait`.
        """
        model_versions = self._flat_model.versions
        result = self.client.advance()
        if self._flat_model.versions != model_versions:
            self._flat_model.constraints.apply()
        if self.client.finished:
            self.on_final_model()
        return result

    def _wait(self, versions: MailboxVersions) -> None:
        """Block until the I/O thread has queued work newer than `versions`, for at most `WAIT_POLL_INTERVAL_S`."""
        client = self.client
        timeout_s = min(WAIT_POLL_INTERVAL_S, max(0.0, self._deadline_s - time.perf_counter()))
        client.record_wait(wait_for_change(versions, timeout_s))
        if client.primary.drain_started or client.in_final_round:  # Without steps, nothing else logs the progress.
            self._wait_log = self._wait_log or WaitLogger(client)
            self._wait_log.log_if_due()

    @property
    def _should_stop_waiting(self) -> bool:
        return self._interrupted or time.perf_counter() >= self._deadline_s

    def _require_local_model(self) -> None:
        """Check that updates can be merged into the model.

        Raises:
            SessionFailedError: If the global model is swapped in, so that a merge would be lost.
            ModelChangedError: If the model's trainable parameters are no longer those that the run averages.
        """
        if self._holds_global_model:
            raise SessionFailedError("this call is not allowed within global_model()")
        if not self.client.finished:
            self._flat_model.change_detector.check()

    # --- All-reduce -----------------------------------------------------------------------------------------

    def all_reduce(self, tensor: Tensor, label: str | None, timeout_s: float, at_least: int) -> Tensor:
        if not self.is_open:
            raise SessionFailedError("all_reduce() after the session was closed, or in a forked process")
        if label is None:  # Count the call even if it fails, because the other workers count theirs.
            self._num_unlabeled_all_reduces += 1
            label = f"#{self._num_unlabeled_all_reduces}"
        if not tensor.is_floating_point():
            raise ConfigError(f"all_reduce() needs a floating-point tensor, got {tensor.dtype}; cast it first")
        if not 0 < timeout_s < math.inf or not 1 <= at_least < 1 << 31:
            raise ConfigError(f"all_reduce() with timeout_s={timeout_s} and at_least={at_least}: out of range")
        wire_dtype = torch.float64 if tensor.dtype == torch.float64 else torch.float32
        values = tensor.detach().to(device="cpu", dtype=wire_dtype, copy=True).reshape(-1).numpy()
        if values.size == 0:
            return tensor.detach().clone()
        if not np.isfinite(values).all():
            raise NonFiniteError("all_reduce() of a tensor with NaN or infinity")
        try:
            future = self.client.primary_runner.all_reduce(label, values, timeout_s, at_least)
        except MalformedMessageError as error:
            raise ConfigError(str(error)) from None
        return torch.from_numpy(self._wait_for_mean(future)).reshape(tensor.shape).to(tensor.device, tensor.dtype)

    def _wait_for_mean(self, future: Future[NDArray[Any]]) -> NDArray[Any]:
        """Wait for the result of an all-reduce. If the session ends first, raise its error."""
        started_s = time.perf_counter()
        try:
            while True:
                wait({future}, ALL_REDUCE_POLL_S)
                if future.done():
                    return future.result()
                if self._interrupted:
                    raise InterruptedRunError("interrupted while waiting for an all-reduce")
                self.client.primary.mailbox.raise_if_failed()
                if self.closed:
                    raise SessionFailedError("the session was closed during an all-reduce")
                if self.client.primary_runner.ended:
                    raise ServerLostError("the run has finished, and no server is left for the all-reduce")
        finally:
            self.client.record_wait(time.perf_counter() - started_s)

    # --- The global model and saved states ------------------------------------------------------------------

    @contextlib.contextmanager
    def global_model(self) -> Iterator[None]:
        if self.client.finished:
            yield
            return
        self._require_local_model()
        parameters, buffers = self.client.copy_global_model()
        self._holds_global_model = True
        try:
            with self._flat_model.swap_values(parameters, buffers):
                del parameters, buffers
                yield
        finally:
            self._holds_global_model = False

    def restore_final_model(self, *, keep_parameters: bool) -> bool:
        """Undo changes to the model since the end of the run, and return whether there were any.

        Some libraries take a few more steps before they stop. Nothing is undone after `close`, or if each worker keeps
        its own model (`--final-round none`).

        Args:
            keep_parameters: Whether to restore only the buffers, so that the loop's clamping or normalization stays.
        """
        changed = not self.closed and self.client.restore_final_model(keep_parameters=keep_parameters)
        if changed and not self._warned_about_late_steps:
            self._warned_about_late_steps = True
            log.warning(
                "%s: steps after the run's end are undone. The model keeps the run's final values until the session is "
                "closed",
                self.client.name,
            )
        return changed

    def state_dict(self) -> dict[str, Any]:
        self._require_local_model()
        return {**self.client.state_dict(), "all_reduces": self._num_unlabeled_all_reduces}

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Restore a result of `state_dict` before `join`. Raises ConfigError if it is malformed or does not fit."""
        try:
            self.client.load_state_dict(state_dict)
            self._num_unlabeled_all_reduces = state_dict["all_reduces"]
        except (AttributeError, LookupError, TypeError, ValueError) as error:
            raise ConfigError(f"state_dict must be a result of Session.state_dict in this version: {error!r}") from None

    # --- Leaving --------------------------------------------------------------------------------------------

    def stop_run(self, reason: str) -> None:
        welcome = self.client.status.welcome
        if welcome is not None and welcome.stop_denied:
            raise StopDeniedError(f"the join URL of worker {self.client.name} may not stop the run")
        self.client.primary.communicator.stop_run(reason)

    def drain(self, timeout_s: float) -> bool:
        self._require_local_model()
        self._interrupted = False  # An interrupt that ended the training loop must not end the drain as well.
        self._deadline_s = time.perf_counter() + timeout_s
        self.client.start_drain(leave_when_drained=True)
        return self._wait_until_drained()

    def _wait_until_drained(self) -> bool:
        """Take part in rounds until all local training has been sent. Return False after a timeout or an interrupt."""
        while True:
            _, versions = self._advance()
            drained = self.client.drained
            if drained or self._should_stop_waiting:
                return drained
            self._wait(versions)

    def finish(self, timeout_s: float | None) -> bool:
        self._require_local_model()
        client = self.client
        if not self.is_open:
            raise SessionFailedError("finish() after the session was closed, or in a forked process")
        self._deadline_s = math.inf if timeout_s is None else time.perf_counter() + timeout_s
        client.start_drain(leave_when_drained=False)
        config = client.status.config
        if config is not None and config.final_round is FinalRound.NONE:
            self._wait_until_drained()  # No final round will collect the remaining progress.
        client.stats.draining = True
        self._data_cursors.release_untrained_samples()
        if not client.stop_requested:  # Otherwise the run ends anyway, and the heartbeat would overtake the reason.
            client.primary_runner.send_heartbeat()
        self._synchronize()
        return client.finished

    def finish_unless_leaving(self) -> None:
        """Wait for the run's end, unless the worker was interrupted or has already called `drain` or `finish`."""
        if self.is_open and not self._interrupted and not self.client.primary.drain_started:
            self.finish(timeout_s=None)

    def disconnect(self, reason: LeaveReason | None = None, detail: str = "") -> None:
        """Leave the run without touching the model. Does nothing if already closed, or in a forked child."""
        if not self.is_open:
            return
        self.closed = True
        client = self.client
        if reason is None:
            reason = LeaveReason.FINISHED if client.finished else LeaveReason.LEFT
            if client.started and not client.finished:
                log.warning(
                    "%s has left before the run's end: it keeps its local model, not the global one", client.name
                )
        client.disconnect(reason, detail)

    def close(self, reason: LeaveReason | None, detail: str) -> None:
        if self.closed:
            return
        self.disconnect(reason, detail)
        if self.client.finished:
            self.on_final_model()
            self.client.free_final_model()  # First, because unflattening temporarily needs more memory.
        # With unmerged updates, the model must stay flat so that a later `state_dict` can merge them.
        if self.unflattens_on_close and self.client.is_fully_merged:
            self._flat_model.unflatten()
