"""A worker's session: the interface between a training loop and a run.

The training thread owns the model. Between two optimizer steps it takes a snapshot of the open round's coordinates, or
merges an update from the mailbox. It waits for the network only if the pace demands it.
"""

from __future__ import annotations

import atexit
import contextlib
import logging
import math
import os
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, wait
from dataclasses import fields, replace
from functools import partial
from types import TracebackType
from typing import Any, Self

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.optim import Optimizer

from loscar._sync.background import ConnectionRunner
from loscar._sync.base_session import BaseSession, MailboxVersions
from loscar._sync.connection import ConnectionOptions
from loscar._sync.mailbox import wait_for_change
from loscar._sync.model_sync import ModelSync, SessionHooks, SyncOverrides
from loscar._sync.observer import Observer
from loscar._sync.progress_log import ProgressLogger
from loscar._sync.session_copy import DetachedSession
from loscar._sync.training_stats import TrainingStats
from loscar._sync.wait_log import WaitLogger
from loscar._torch.flat_model import FlatModel
from loscar._torch.optimizer_hooks import post_step_hook
from loscar._torch.shadow_weights import unwrap_optimizer
from loscar.data import AssignedBatchSampler, make_dataset_spec
from loscar.round_record import RoundRecord
from loscar_core.data.ranges import DataAssignment
from loscar_core.errors import (
    ConfigError,
    InterruptedRunError,
    MalformedMessageError,
    NonFiniteError,
    RunFinishedError,
    ServerLostError,
    SessionFailedError,
    StopDeniedError,
)
from loscar_core.protocol.config import FinalRound, RunConfig
from loscar_core.protocol.layout import require_same_layout
from loscar_core.protocol.messages import Reason
from loscar_core.worker.checkpoint import import_worker
from loscar_core.worker.machine import WorkerEngine
from loscar_core.worker.sync_schedule import Action
from loscar_proto.formats.checkpoint import decode_worker_state
from loscar_proto.rpc.address import parse_servers
from loscar_proto.system.memory import release_freed_memory

log = logging.getLogger("loscar.worker")

WAIT_POLL_INTERVAL_S = 1.0
ALL_REDUCE_POLL_S = 0.1
DRAIN_TIMEOUT_S = 60.0
WELCOME_POLL_INTERVAL_S = 0.02

MAX_DEFERRED_STEPS = 16
"""Calls of `step` that may wait for the optimizer, which a gradient scaler skips several times in a row."""

PER_SHARD_SETTINGS = frozenset(
    ("seed", "shard", "rounds", "duration_s", "max_steps", "eval_every", "generation", "generation_round")
)
"""Settings that may differ between the servers of a run: each has its own selections, and only shard 0 ends and
evaluates the run."""


class Session(BaseSession):
    """One worker's membership of a run; made by `join`, closed by `with` or `close`.

    Args:
        flat_model: the model.
        shards: for each shard's server the worker's half of the protocol, and how to connect.
        overrides: overrides the servers' pace.
        on_round: called in the training thread after every merged round.
        on_evaluation: called right after each `eval_every`-th round was merged, with this object and the round.
        observer: see `Observer`.

    Attributes:
        name: this worker's name.
        has_follower_ranks: whether other processes take over this model, storage by storage.
        closed: whether it has left the run for good.
    """

    _counted: Optimizer | None = None  # whose steps count by themselves
    _deferred_steps = 0  # Calls of `step` that are not counted yet; -1 if the optimizer's step came first.
    _has_uncounted_step = False  # whether an optimizer has stepped since the last call of `step`
    _keeps_edits = False  # whether the loop may be correcting the final model, as it does after each optimizer step
    _is_in_block = False
    _training_thread: int | None = None

    def __init__(
        self,
        flat_model: FlatModel,
        shards: Sequence[tuple[WorkerEngine, ConnectionOptions]],
        overrides: SyncOverrides,
        *,
        on_round: Callable[[RoundRecord], None] | None = None,
        on_evaluation: Callable[[Session, int], None] | None = None,
        observer: Observer | None = None,
    ) -> None:
        changed, training = threading.Condition(), TrainingStats(time.monotonic)
        evaluate = None if on_evaluation is None else partial(on_evaluation, self)
        hooks = SessionHooks(on_round, evaluate, observer)
        self._backgrounds: list[ConnectionRunner] = []
        halves = []
        for engine, options in shards:
            part = flat_model.shard_view(engine.shard)
            report = partial(training.make_report, engine)
            background = ConnectionRunner(engine, part, options, report, changed, observer)
            self._backgrounds.append(background)
            halves.append(ModelSync(part, background.communicator, overrides, training, hooks))
        super().__init__(flat_model, halves, training)
        self._shares = self._backgrounds[0].connection.data_cursors
        self.name = self.engine.name
        self.has_follower_ranks = False
        self._pid = os.getpid()
        self._interrupted = False
        self._until = math.inf  # when `finish` or `part` gives up
        self._wait_log: WaitLogger | None = None  # once the last wait has begun
        self.closed = False
        self._all_reduces = 0  # number of all-reduces without a label
        self._progress_log = ProgressLogger(self)
        self._lent = False  # whether the model has the run's values for a while
        self._was_changed = False  # after the run's end

    # --- joining --------------------------------------------------------------------------------------------

    def _join(self) -> None:
        """Connect, take the initial model, and wait for the run's start."""
        first, *further = self._backgrounds
        boxes = [half.mailbox for half in self.model_syncs]
        resumed = self.engine.initialized
        first.start()
        atexit.register(self._disconnect)
        try:
            if further:
                self._wait_for(lambda: self.engine.welcome is not None, WELCOME_POLL_INTERVAL_S)
            for background in further:  # as the worker that shard 0 has welcomed
                engine = background.communicator.engine
                engine.run_id, engine.accepts_any_run, engine.slot = self.engine.run_id, False, self.engine.slot
                background.start()
            if not resumed:
                self._wait_for(lambda: all(box.initialized for box in boxes))
            release_freed_memory()
            for half in self.model_syncs:
                half.communicator.announce_ready()
            self._wait_for(lambda: all(box.pending_round is not None or box.run_end is not None for box in boxes))
            if not resumed and self.engine.accepts_any_run:
                self._check_not_over()
            for half in self.model_syncs[1:]:
                check_shard_configs_match(self.engine.config, half.engine.config)
            self.start_training()
            # With N = 0 the first snapshot is due before the first step.
            self._synchronise()
        except BaseException as error:
            self.close(*_why(error))
            raise

    def _check_not_over(self) -> None:
        """Raises RunFinishedError when no time has passed in the run since this worker was welcomed, and it has ended."""
        welcome, engine = self.engine.welcome, self.engine
        if welcome is None or self.model_syncs[0].mailbox.run_end is None or engine.elapsed_s > welcome.elapsed_s:
            return
        rounds = engine.anchor.position.round
        raise RunFinishedError(
            f"run {self.run_name} is over, after {rounds} rounds: its server only gives its model away"
        )

    def _wait_for(self, ready: Callable[[], bool], slice_s: float = WAIT_POLL_INTERVAL_S) -> None:
        wait_log, boxes = WaitLogger(self, self._backgrounds[0].connection), [half.mailbox for half in self.model_syncs]
        while True:
            looks = [(box, box.version) for box in boxes]  # taken first: later changes end the wait
            for box in boxes:
                box.raise_if_failed()
            if ready():
                return
            wait_for_change(looks, slice_s)
            wait_log.log_if_due()

    # --- training -------------------------------------------------------------------------------------------

    @property
    def slot(self) -> int:
        """This worker's place in the run."""
        return self.engine.slot

    @property
    def run_name(self) -> str:
        """The run's name, as given to the server."""
        return "" if self.engine.config is None else self.engine.config.name or self.run_id

    @property
    def run_id(self) -> str:
        return self.engine.run_id.hex()

    @property
    def end_marker(self) -> str:
        """Identifies the end of this run in saved files, in hexadecimal digits; see `RunConfig.end_marker`."""
        config = self.engine.config
        return self.run_id if config is None else config.end_marker(self.engine.run_id).hex()

    @property
    def should_stop(self) -> bool:
        """Whether the run is over, so that the training loop should end."""
        return self.finished

    def register_optimizer(self, optimizer: Optimizer) -> None:
        """Call `step` by itself after each step of this optimizer; further calls only note the loss."""
        self._counted = unwrap_optimizer(optimizer)

    def _after_step(self, optimizer: Optimizer) -> None:
        if optimizer is not self._counted and not self._view.shadow_weights.is_tracking(optimizer):
            return
        self._training_thread = threading.get_ident()
        edited_after = self._view.constraints.edited_after
        is_driven_by_hook = self._counted is not None or edited_after is not None
        # After the run's end no step may stay, so that the model can be saved at any time.
        if optimizer is self._counted or (self.finished and is_driven_by_hook):
            self._stepped()
        elif optimizer is edited_after:
            # The loop corrects its weights next, so this is the last safe moment for a merge.
            while self._deferred_steps >= 0:
                self._deferred_steps -= 1
                self._stepped()
        self._has_uncounted_step = True
        self._keeps_edits = self.finished and is_driven_by_hook

    @property
    def _is_abandoned(self) -> bool:
        """Whether the calling thread trained this session and left it open, as an interrupted notebook cell does."""
        return not self._is_in_block and self._training_thread == threading.get_ident()

    def step(self, loss: Tensor | float | None = None) -> None:
        """Call this after every optimizer step. It takes snapshots and merges averages when they are due.

        Once the run is over it undoes the step: the model keeps the run's final values.

        If the loop edits weights between the optimizer's step and this call, for example to clamp them, the session
        notices that. From then on it merges at the end of the optimizer's step, so that the edit follows each merge.

        Args:
            loss: this step's loss, shown in status and logs. The tensor is kept detached and read in the
                background, so training does not wait for a GPU.

        Raises:
            LoscarError: the run cannot go on for this worker (a dead background task included).
        """
        self._training_thread = threading.get_ident()
        self._view.constraints.on_session_step()
        if self._counted is None and not self._defer_step():
            self._stepped(loss)
            self._keeps_edits = self.finished and self._has_uncounted_step
            self._has_uncounted_step = False
        elif loss is not None:
            self.report_loss(loss)

    def _defer_step(self) -> bool:
        """Leave this step to the optimizer's hook if the loop edits weights; return whether it was deferred."""
        if self._view.constraints.edited_after is None or self.closed:
            return False
        if self.finished:
            return True
        if self._deferred_steps >= MAX_DEFERRED_STEPS:
            return False  # The loop no longer uses that optimizer.
        self._deferred_steps += 1
        return True

    def advance(self) -> tuple[Action, MailboxVersions]:
        """Do what `BaseSession.advance` does, and restore the loop's constraints if that changed the model."""
        versions = self._view.versions
        result = super().advance()
        if self._view.versions != versions:
            self._view.constraints.apply()
        return result

    def _stepped(self, loss: Tensor | float | None = None) -> None:
        """The optimizer has taken a step."""
        if self.finished:
            self._put_back()
            return
        if self.closed:
            raise SessionFailedError("step() after the session was closed")
        self._require_own_model()
        entered = time.perf_counter()
        waited_before = self.idle_s
        self.record_step()
        self._shares.on_step()
        if loss is not None:
            self.report_loss(loss)
        self._synchronise()
        self._progress_log.log_if_due()
        self._training.overhead_s += time.perf_counter() - entered - (self.idle_s - waited_before)

    def _synchronise(self) -> None:
        """Do everything that is due between these two steps, and wait if the pace demands it."""
        while True:
            action, looks = self.advance()
            if action is Action.TRAIN or self._gives_up:
                return
            self._wait(looks)

    def _wait(self, looks: MailboxVersions) -> None:
        """Wait until something arrives, or for a short time."""
        self.record_wait(wait_for_change(looks, min(WAIT_POLL_INTERVAL_S, max(0.0, self._until - time.monotonic()))))
        if self.model_syncs[0].drain_started or self.in_final_round:  # without steps, nothing else shows the progress
            self._wait_log = self._wait_log or WaitLogger(self, self._backgrounds[0].connection)
            self._wait_log.log_if_due()

    @property
    def _gives_up(self) -> bool:
        """Whether to stop waiting, even if nothing has arrived."""
        return self._interrupted or time.monotonic() >= self._until

    # --- data -----------------------------------------------------------------------------------------------

    def batch_sampler(self, length: int, batch_size: int, *, seed: int = 0, name: str = "data") -> AssignedBatchSampler:
        """This machine's share of a data set, for `DataLoader(dataset, batch_sampler=…)`.

        In each epoch the run's machines train each sample once. Who asks more often gets more, and what a lost machine
        had not trained goes to the others. `step` says that the oldest batch is trained, or the oldest ones if it comes
        after several. Where that is not certain, samples come twice, and none is lost.

        Args:
            length: number of samples, such as `len(dataset)`.
            batch_size: this machine's; it may differ from that of an earlier pass.
            seed: of the order, which differs in each epoch.
            name: tells several data sets apart. All workers give the same length and seed for a name.

        Raises:
            ConfigError: a number makes no sense, or another data set has the name; by the loader, if it is another one
                than the other workers'.
        """
        return self._batches(make_dataset_spec(name, length, batch_size, seed, units=False), batch_size)

    def assigned_items(self, length: int, *, seed: int = 0, name: str = "data") -> Iterator[int]:
        """This machine's share of data that come in whole units, such as the files of a stream: their numbers, each
        until the next one is asked for. One pass, which ends with the run's epoch; otherwise as `batches`.

        Args:
            length: number of units.
            seed, name: see `batches`.
        """
        return self._batches(make_dataset_spec(name, length, 1, seed, units=True), 1).iter_items()

    def _batches(self, told: DataAssignment, size: int) -> AssignedBatchSampler:
        if self.closed or os.getpid() != self._pid:
            raise SessionFailedError("data are shared out in the process that has joined, before the session is closed")
        return AssignedBatchSampler(self, self._backgrounds[0], self._shares.get_cursor(told, size), size)

    # --- all-reduce ---------------------------------------------------------------------------------------------

    def all_reduce(
        self, tensor: Tensor, label: str | None = None, *, timeout_s: float = 60.0, at_least: int = 1
    ) -> Tensor:
        """Average a tensor over the run's workers, which all have to call this; independent of rounds and model.

        The call blocks until all workers have called or left, or until the timeout. All callers receive the same dense,
        unquantized values, also after a reconnection. A worker that calls too late receives the mean of the others if
        at least half of the workers are in it. If the server is restarted, the waiting workers repeat the all-reduce
        among themselves, so their result can differ from one that the old server had already delivered to others.

        Args:
            tensor: any floating dtype and device; float64 is averaged as such, others in float32. Not changed.
            label: calls with the same label are averaged together; each label can be used once in a run. Without
                labels, the first calls of all workers go together, then the second ones, and so on. If workers may join
                later, give labels.
            timeout_s: how long to wait for other workers. If they give other times, that of most of them counts.
            at_least: smallest number of vectors with which this worker wants the average.

        Returns:
            A new tensor of the same shape, dtype and device.

        Raises:
            ConfigError: not a floating tensor, or an option that makes no sense.
            NonFiniteError: NaN or infinity in it, or in the mean.
            RejectedError: fewer than `at_least` came in time, the label was used before, or the server lacks memory.
            MalformedMessageError: the others' tensors are of another size.
            LoscarError: as `step`.
        """
        if self.closed or os.getpid() != self._pid:
            raise SessionFailedError("all_reduce() after the session was closed, or in a forked process")
        if label is None:  # counted even if this call fails, as in the other workers
            self._all_reduces += 1
            label = f"#{self._all_reduces}"
        if not tensor.is_floating_point():
            raise ConfigError(
                f"all_reduce() of a tensor of {tensor.dtype}: only floating ones have a mean; cast it first"
            )
        if not (timeout_s > 0 and math.isfinite(timeout_s)) or not 1 <= at_least < 1 << 31:
            raise ConfigError(f"all_reduce() with timeout_s={timeout_s} and at_least={at_least}: out of range")
        wide = torch.float64 if tensor.dtype == torch.float64 else torch.float32
        values = tensor.detach().to(device="cpu", dtype=wide, copy=True).reshape(-1).numpy()
        if values.size == 0:
            return tensor.detach().clone()
        if not np.isfinite(values).all():
            raise NonFiniteError("all_reduce() of a tensor with NaN or infinity")
        try:
            future = self._backgrounds[0].all_reduce(label, values, timeout_s, at_least)
        except MalformedMessageError as error:
            raise ConfigError(str(error)) from None
        return torch.from_numpy(self._wait_for_mean(future)).reshape(tensor.shape).to(tensor.device, tensor.dtype)

    def _wait_for_mean(self, future: Future[NDArray[Any]]) -> NDArray[Any]:
        """Wait for the result of an all-reduce. If the session ends first, raise its error."""
        started = time.monotonic()
        try:
            while True:
                wait({future}, ALL_REDUCE_POLL_S)
                if future.done():
                    return future.result()
                if self._interrupted:
                    raise InterruptedRunError("interrupted while waiting for an all-reduce")
                self.model_syncs[0].mailbox.raise_if_failed()
                if self.closed:
                    raise SessionFailedError("the session was closed during an all-reduce")
                if self._backgrounds[0].ended:
                    raise ServerLostError("the run has finished, and no server is left for the all-reduce")
        finally:
            self.record_wait(time.monotonic() - started)

    def set_address(self, servers: str) -> None:
        """Set new addresses of the run's servers, as for `join`; used for the next connection."""
        for background, targets in zip(self._backgrounds, parse_servers(servers), strict=True):
            background.connection.servers = targets

    # --- figures --------------------------------------------------------------------------------------------

    @property
    def reconnects(self) -> int:
        return sum(background.connection.reconnects for background in self._backgrounds)

    @property
    def connected(self) -> bool:
        """Whether there is an open stream to the server of every shard."""
        return all(background.connection.connected for background in self._backgrounds)

    @property
    def rtt_s(self) -> float | None:
        """Round trip of the last answered heartbeat, or None; with several shards the longest."""
        known = [b.connection.rtt_s for b in self._backgrounds if b.connection.rtt_s is not None]
        return max(known, default=None)

    # --- the run's model ------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def global_model(self) -> Iterator[None]:
        """Within this block the model has what the run has learned so far, not what this worker has.

        It holds the last average of each weight; validate or save it there. After the block the model has its own
        values again, and training goes on as if nothing had been. Rounds go on meanwhile. It takes the memory of two
        more models. Steps, `state_dict`, `part` and `finish` are not possible in it.
        """
        if self.finished:
            self._put_back(keep_parameters=self._keeps_edits)
            yield  # the model is the consensus
            return
        self._require_own_model()
        parts = [background.copy_global_model() for background in self._backgrounds]
        vector, statistics = parts[0] if len(parts) == 1 else map(np.concatenate, zip(*parts, strict=True))
        self._lent = True
        try:
            with self._view.swap_values(vector, statistics):
                del parts, vector, statistics
                yield
        finally:
            self._lent = False

    def _require_own_model(self) -> None:
        """Raises SessionFailedError within `consensus`, where a merge would be lost, and ModelChangedError if what the
        model trains now is not what the run averages."""
        if self._lent:
            raise SessionFailedError("not within global_model(): the model has the run's values there, not its own")
        if not self.finished:
            self._view.change_detector.check()

    def _put_back(self, *, keep_parameters: bool = False) -> bool:
        """The run is over: undo what was done to the model since, as by a library that cannot stop at once.

        Nothing is undone after `close`, and where each worker ends with a model of its own (`--final-round none`).

        Args:
            keep_parameters: restore only the buffers, so that the loop's clamping or normalization stays.

        Returns:
            Whether the model had changed.
        """
        ends = [half.run_end for half in self.model_syncs]
        vectors = [end.vector for end in ends if end is not None and end.vector is not None]
        if self.closed or len(vectors) < len(ends) or ends[0] is None or ends[0].buffers is None:
            return False
        vector = None
        if not keep_parameters:
            vector = vectors[0] if len(vectors) == 1 else np.concatenate(vectors)
        changed = self._view.restore(vector, ends[0].buffers)
        if changed and not self._was_changed:
            self._was_changed = True
            log.warning(
                "%s: steps after the run's end are undone. The model keeps the run's final values until the session is "
                "closed",
                self.name,
            )
        return changed

    # --- saving ---------------------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """This worker's state for `join(state=…)`: anchor, ledger and live parameters.

        Call it between two steps, and before `model.state_dict()`, since it merges waiting updates into the model. Save
        the optimizer and the data position yourself. It contains only tensors, numbers and text, so `torch.save` and
        `torch.load(weights_only=True)` accept it.
        """
        self._require_own_model()
        self._view.synchronize_devices()
        shards = list(map(self._exported, self.model_syncs, self._backgrounds))
        self._view.constraints.apply()
        return {
            "shards": shards,
            "live": torch.from_numpy(self._view.read_parameters()),
            "live_statistics": torch.from_numpy(self._view.read_buffers()),
            "frozen": [list(segment.fingerprint) for segment in self._view.fingerprint_frozen()],
            "steps": self.steps,
            "all_reduces": self._all_reduces,
        }

    @staticmethod
    def _exported(half: ModelSync, background: ConnectionRunner) -> dict[str, Tensor]:
        while True:
            exported = background.export_state(half.merge_pending())
            if exported is not None:  # otherwise there are new updates to merge first
                return {name: torch.from_numpy(array) for name, array in exported.items()}

    def resume(self, state_dict: Mapping[str, Any]) -> None:
        """Go on as the worker that saved this `state_dict`; call it before joining.

        Raises:
            ConfigError: it is not such a state, or the run has another number of shards.
        """
        try:
            kept = state_dict["shards"]
            if len(kept) != len(self.model_syncs):
                raise ConfigError(f"the state is of a run over {len(kept)} shards, not {len(self.model_syncs)}")
            for half, tensors in zip(self.model_syncs, kept, strict=True):
                arrays = {name: tensor.numpy() for name, tensor in tensors.items()}
                saved = decode_worker_state(arrays, half.engine.sizes)
                told, sketches = saved.state.layout, state_dict["frozen"]
                frozen = (
                    replace(s, fingerprint=tuple(sketch)) for s, sketch in zip(told.frozen, sketches, strict=True)
                )
                require_same_layout(replace(told, frozen=tuple(frozen)), half.engine.layout)
                half.engine.layout = told  # training may have changed frozen tensors since
                import_worker(half.engine, saved)
            self._view.load_parameters(state_dict["live"].numpy())
            self._view.load_buffers(state_dict["live_statistics"].numpy(), global_values=self.engine.anchor.buffers)
            self.name = self.engine.name
            self._training.steps = state_dict["steps"]
            self._all_reduces = state_dict["all_reduces"]
        except (AttributeError, LookupError, TypeError, ValueError) as error:
            raise ConfigError(f"state is not what Session.state_dict gives in this version: {error!r}") from None

    # --- the end --------------------------------------------------------------------------------------------

    def interrupt(self) -> None:
        """End the waiting in `step` soon, so that the training loop can end. Signal handlers may call it."""
        self._interrupted = True

    def stop_run(self, reason: str = "a worker asked for it") -> None:
        """Ask the server to end the run for all workers, with its final round.

        Raises:
            StopDeniedError: this worker's ticket may not stop the run.
        """
        welcome = self.engine.welcome
        if welcome is not None and welcome.stop_denied:
            raise StopDeniedError(f"the ticket of worker {self.name} may not stop the run")
        self.model_syncs[0].communicator.stop_run(reason)

    def drain(self, timeout_s: float) -> bool:
        """Before leaving, take part in rounds without training until all progress was contributed, or the time is over.
        With density ρ and sweeps that takes about 1/ρ rounds.

        Returns:
            Whether all progress was contributed.

        Raises:
            LoscarError: as `step`.
        """
        self._require_own_model()
        self._interrupted = False  # the interrupt has ended the training, and must not end this
        self._until = time.monotonic() + timeout_s
        for half in self.model_syncs:
            half.start_drain(leave_when_drained=len(self.model_syncs) == 1)
        return self._hand_over()

    def _hand_over(self) -> bool:
        """Wait until all progress was contributed since `start_drain`. False if the waiting ended before that."""
        while True:
            _, looks = self.advance()
            parted = self.finished or all(half.drained for half in self.model_syncs)
            if parted or self._gives_up:
                return parted
            self._wait(looks)

    def finish(self, timeout_s: float | None = None) -> bool:
        """Take part without training until the run is over. Afterwards the model is the consensus, as in all workers.

        Leaving the `with` block calls this. The run ends as its server was configured, or when all workers wait for its
        end. Ctrl+C and `interrupt` end the waiting. No more steps are possible afterwards.

        Args:
            timeout_s: longest wait; None for no limit.

        Returns:
            Whether the run is over.

        Raises:
            LoscarError: as `step`.
        """
        self._require_own_model()
        if self.finished:
            return True
        if self.closed or os.getpid() != self._pid:
            raise SessionFailedError("finish() after the session was closed, or in a forked process")
        self._until = math.inf if timeout_s is None else time.monotonic() + timeout_s
        for half in self.model_syncs:
            half.start_drain(leave_when_drained=False)
        config = self.engine.config
        if config is not None and config.final_round is FinalRound.NONE:
            self._hand_over()  # there is no final round to include the progress
        self._training.draining = True
        self._shares.release_all()
        if not self._asked_to_stop:  # otherwise the run ends anyway, and the report would arrive before the reason
            self._backgrounds[0].send_heartbeat()
        self._synchronise()
        return self.finished

    def _leave(self) -> None:
        """The `with` block was left before the run's end: finish, or contribute the progress if the run has no end."""
        config = self.engine.config
        if self.model_syncs[0].drain_started or self._interrupted or config is None:
            return
        if (config.rounds, config.duration_s, config.max_steps) != (None, None, None):
            self.finish()
            return
        log.warning(
            "the run has no --rounds, --duration or --max-steps: %s hands over what it has learned and leaves. "
            "session.finish() waits until all workers have finished, or the run is stopped",
            self.name,
        )
        self.drain(DRAIN_TIMEOUT_S)

    def close(self, reason: Reason | None = None, detail: str = "") -> None:
        """Leave the run at once; may be called twice. The model keeps its values, which are the consensus only after
        the run's end, and its parameters get memory of their own again."""
        post_step_hook.remove_listener(self._after_step)
        self._view.constraints.close()
        if not self.closed:
            self._disconnect(reason, detail)
            if self.finished:
                for half in self.model_syncs:
                    half.free_final_model()
            if not self.has_follower_ranks and all(
                half.is_fully_merged for half in self.model_syncs
            ):  # else `state_dict` still has to merge
                self._view.unflatten()

    def _disconnect(self, reason: Reason | None = None, detail: str = "") -> None:
        if self.closed or os.getpid() != self._pid:
            return
        self.closed = True
        atexit.unregister(self._disconnect)
        if reason is None:
            reason = Reason.FINISHED if self.finished else Reason.LEFT
            if self.started and not self.finished:
                log.warning("%s has left before the run's end: its model is its own, not the consensus", self.name)
        # A background that died has been reported by step(); closing must not hide that error.
        for background in reversed(self._backgrounds):
            with contextlib.suppress(Exception):
                background.close(reason, detail)

    def __reduce__(self) -> tuple[type[DetachedSession], tuple[Any, ...]]:
        """A copy, such as in a pickled callback, only tells what this session was."""
        return DetachedSession, tuple(getattr(self, field.name) for field in fields(DetachedSession))

    def __enter__(self) -> Self:
        self._is_in_block = True
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, _: TracebackType | None) -> None:
        self._is_in_block = False
        if error is None and not self.closed and os.getpid() == self._pid:
            try:
                if self.finished:
                    self._put_back(keep_parameters=self._keeps_edits)
                else:
                    self._leave()
            except BaseException as ended:
                self.close(*_why(ended))
                raise
        self.close(*_why(error))


def _why(error: BaseException | None) -> tuple[Reason | None, str]:
    """The reason for leaving that is sent to the server."""
    if error is None or isinstance(error, KeyboardInterrupt):
        return None, ""
    return Reason.FAILED, f"{type(error).__name__}: {error}"[:500]


def check_shard_configs_match(first: RunConfig | None, other: RunConfig | None) -> None:
    """Raises ConfigError if the servers of two shards were started with different settings."""
    assert first is not None
    assert other is not None
    for field in fields(RunConfig):
        one, two = getattr(first, field.name), getattr(other, field.name)
        if field.name not in PER_SHARD_SETTINGS and one != two:
            name = field.name.removesuffix("_s").replace("_", " ")
            raise ConfigError(
                f"the servers of shards {first.shard} and {other.shard} were not started alike: "
                f"{name} is {one} and {two}"
            )
