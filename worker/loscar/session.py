"""`Session`, the interface between a training loop and a run.

The session decides which optimizer steps count, and passes every operation to its `Participant`. If several ranks form
one worker, operations go through a `RankBroadcast`, which executes them on rank 0.
"""

from __future__ import annotations

import atexit
import contextlib
import threading
from collections.abc import Callable, Iterable, Iterator
from dataclasses import fields
from types import TracebackType
from typing import Any, TypeVar, cast

from torch import Tensor
from torch.optim import Optimizer
from typing_extensions import Self

from loscar._sync.blocking_calls import Participant
from loscar._sync.ddp_ranks import RankBroadcast, multi_rank_split_error
from loscar._sync.pickled_session import PickledSessionStub
from loscar._sync.shards import ShardedClient, read_model_values
from loscar._torch.backward_pass import after_backward
from loscar._torch.flat_model import FlatModel
from loscar._torch.optimizer_hooks import post_step_hook
from loscar._torch.shadow_weights import unwrap_optimizer
from loscar.data import AssignedBatchSampler, make_dataset_spec
from loscar_core.data.sample_ranges import DataAssignment
from loscar_core.errors import SessionFailedError
from loscar_core.methods import Method
from loscar_core.protocol.global_model_replica import Floats
from loscar_core.protocol.messages import LeaveReason
from loscar_core.protocol.model_layout import Layout
from loscar_core.protocol.term_history import Position

T = TypeVar("T")

MAX_DEFERRED_STEPS = 16
"""Number of `step` calls that may wait for an optimizer step. A gradient scaler can skip several steps in a row."""

MAX_ERROR_DETAIL_LENGTH = 500


class Session:
    """One worker's membership in a run. Create it with `loscar.join`.

    Call `step` after every optimizer step. The session sends parts of the model to the server in the background, and
    merges the averages of all workers into the model between two steps.

    When a `with` block ends normally, the session calls `finish` and then `close`, so a run ends at the latest when the
    blocks of all its workers have ended. After an error or a call of `drain`, the session only closes.

    If several ranks form one worker, all of them must call `step`, `all_reduce`, `global_model`, `state_dict`, `drain`
    and `finish`, and leave the `with` block, in the same order. A rank that deviates raises ConfigError. On all ranks,
    the properties hold the values of rank 0 as of the last such call.

    Copying or pickling a session gives a placeholder that takes part in no run.

    Example:
        >>> with loscar.join(address, model) as session:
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

    def __init__(self, flat_model: FlatModel, backend: Participant | RankBroadcast) -> None:
        self._flat_model = flat_model
        self._backend = backend
        if isinstance(backend, RankBroadcast):
            self._ranks: RankBroadcast | None = backend
            self._participant = backend.participant  # None except on rank 0.
            self._properties = cast(ShardedClient, backend.properties)
        else:
            self._ranks = None
            self._participant = backend
            self._properties = backend.client
        self._optimizer: Optimizer | None = None  # Its steps count without a call of `step`.
        self._deferred_steps = 0  # Calls of `step` that are not counted yet, or -1 if the optimizer's step came first.
        self._has_uncounted_step = False  # Whether an optimizer has stepped since the last call of `step`.
        self._keeps_edits = False  # Whether the loop may be applying its weight constraints to the final model.
        self._is_step_skipped = False  # Whether the optimizer's current step leaves the model unchanged.
        self._is_in_block = False
        self._training_thread = threading.get_ident()
        # This also keeps the session and its optimizer hook alive if the caller drops the result of `join`.
        atexit.register(self._disconnect)

    # --- Training -------------------------------------------------------------------------------------------

    def step(self, loss: Tensor | float | None = None) -> None:
        """Count an optimizer step, and when due, send parameters to the server and merge the averages it returned.

        Call this after every optimizer step. With `overlap_steps="auto"`, it waits for the network only at the end of
        the run. After the run has finished, it undoes the step, so that the model keeps its final values.

        If the loop edits weights between the optimizer's step and this call, for example to clamp them, the session
        detects that. It then merges at the end of the optimizer's step instead, so that the edit follows each merge.

        Args:
            loss: The loss of this step, for logs and the server's status. A tensor of any shape is averaged and read
                in the background, so training does not wait for a GPU.

        Raises:
            ModelChangedError: If a trainable parameter was added or replaced after `join`.
            NonFiniteError: If the model contains NaN or infinity.
            ServerLostError: If no server was reachable for `server_timeout_s`.
            SessionFailedError: If the session is closed, or the background thread has failed.
            LoscarError: If this worker cannot continue for another reason.

        Example:
            >>> loss = train_step()
            >>> session.step(loss)
            >>> session.steps
            1
        """
        self._training_thread = threading.get_ident()
        self._flat_model.constraints.on_session_step()
        if self._optimizer is None and not self._defer_step():
            self._count_step(loss)
            self._keeps_edits = self._properties.finished and self._has_uncounted_step
            self._has_uncounted_step = False
        elif loss is not None:
            self.report_loss(loss)

    def register_optimizer(self, optimizer: Optimizer) -> None:
        """Count every step of an optimizer automatically. Afterward, `step` only reports the loss.

        Args:
            optimizer: An optimizer that trains the model. It replaces any optimizer that was registered before.

        Example:
            >>> session.register_optimizer(optimizer)
            >>> loss = train_step()
            >>> session.steps
            1
        """
        self._optimizer = unwrap_optimizer(optimizer)

    def report_loss(self, loss: Tensor | float) -> None:
        """Report a training loss for logs and the server's status, without counting a step.

        Args:
            loss: A number, or a tensor of any shape, which is averaged and read in the background.

        Example:
            >>> session.report_loss(0.25)
        """
        if self._participant is not None:
            self._participant.client.report_loss(loss)

    def _after_step(self, optimizer: Optimizer) -> None:
        """Handle a step of any optimizer in this process. Called by PyTorch's global optimizer hook."""
        if optimizer is not self._optimizer and not self._flat_model.shadow_weights.is_tracking(optimizer):
            return
        self._training_thread = threading.get_ident()
        # After the run has finished, every step is undone at once, so that the model can be saved at any time.
        if optimizer is self._optimizer or (self._properties.finished and self._is_driven_by_hook):
            after_backward(self._count_step)
        elif optimizer is self._flat_model.constraints.edited_after:
            # The loop edits its weights next, so this is the last safe moment for a merge.
            after_backward(self._count_deferred_steps)
        after_backward(self._record_optimizer_step)

    @property
    def _is_driven_by_hook(self) -> bool:
        """Whether steps are counted in the optimizer hook, and not in `step`."""
        return self._optimizer is not None or self._flat_model.constraints.edited_after is not None

    def _count_deferred_steps(self) -> None:
        while self._deferred_steps >= 0:
            self._deferred_steps -= 1
            self._count_step()

    def _record_optimizer_step(self) -> None:
        self._has_uncounted_step = True
        self._keeps_edits = self._properties.finished and self._is_driven_by_hook

    def _defer_step(self) -> bool:
        """If the loop edits weights after optimizer steps, postpone counting this step and return True.

        The optimizer hook then counts it, so that merges happen just before the loop's edit.
        """
        if self._flat_model.constraints.edited_after is None or self.closed:
            return False
        if self.finished:
            return True
        if self._deferred_steps >= MAX_DEFERRED_STEPS:
            return False  # The loop no longer uses that optimizer.
        self._deferred_steps += 1
        return True

    def _count_step(self, loss: Tensor | float | None = None) -> None:
        if self._is_step_skipped:
            if self._participant is not None and not self._properties.finished:
                self._participant.skip_step()
        elif self._properties.finished:
            self._backend.restore_final_model(keep_parameters=False)
        else:
            self._backend.step(loss)

    def _restore_final_model(self) -> None:
        """Undo changes to the model since the end of the run, except for the loop's own weight constraints."""
        self._backend.restore_final_model(keep_parameters=self._keeps_edits)

    def _call(self, description: str, function: Callable[[Participant], T]) -> T:
        """Call `function` with the object that talks to the server. With several ranks, all get rank 0's result."""
        if isinstance(self._backend, RankBroadcast):
            return self._backend.call(description, function)
        return function(self._backend)

    # --- Data -----------------------------------------------------------------------------------------------

    def batch_sampler(self, length: int, batch_size: int, *, seed: int = 0, name: str = "data") -> AssignedBatchSampler:
        """Return a batch sampler that splits a dataset dynamically among the workers.

        In each epoch, the workers together train every sample once. Faster workers receive more batches, and the
        untrained samples of a failed worker go to the others. Each `step` marks the oldest fetched batches as trained.
        If it is unclear whether a sample was trained, it is repeated rather than skipped.

        Args:
            length: Number of samples in the dataset. It must be equal on all workers.
            batch_size: Number of samples per batch on this worker.
            seed: Seed for the order of the samples, which differs in each epoch. It must be equal on all workers.
            name: Identifies the dataset if the run uses several.

        Returns:
            A sampler to pass to `DataLoader` as `batch_sampler`.

        Raises:
            ConfigError: If an argument is out of range, another dataset has this name, or the worker has several
                ranks. If the dataset differs from that of the other workers, iterating raises this error.
            SessionFailedError: If the session is closed, or the caller is a forked process.

        Example:
            >>> sampler = session.batch_sampler(len(dataset), batch_size=8)
            >>> for inputs, targets in torch.utils.data.DataLoader(dataset, batch_sampler=sampler):
            ...     session.step(train_step())
        """
        return self._make_sampler(make_dataset_spec(name, length, batch_size, seed, is_itemized=False), batch_size)

    def assigned_items(self, length: int, *, seed: int = 0, name: str = "data") -> Iterator[int]:
        """Split large items, such as the files of a streaming dataset, dynamically among the workers.

        An item counts as trained when the next one is requested. The unfinished item of a failed worker goes to
        another worker.

        Args:
            length: Number of items. It must be equal on all workers.
            seed: Seed for the order of the items, which differs in each epoch. It must be equal on all workers.
            name: Identifies the dataset if the run uses several.

        Returns:
            An iterator over the indices that this worker should train. It ends with the current epoch of the run.

        Raises:
            ConfigError: If an argument is out of range, another dataset has this name, or the worker has several ranks.
            SessionFailedError: If the session is closed, or the caller is a forked process.

        Example:
            >>> files = ["a.jsonl", "b.jsonl", "c.jsonl"]
            >>> sorted(files[index] for index in session.assigned_items(len(files), name="files"))
            ['a.jsonl', 'b.jsonl', 'c.jsonl']
        """
        return self._make_sampler(make_dataset_spec(name, length, 1, seed, is_itemized=True), 1).iter_items()

    def _make_sampler(self, spec: DataAssignment, batch_size: int) -> AssignedBatchSampler:
        if isinstance(self._backend, RankBroadcast):
            raise multi_rank_split_error()
        if not self._backend.is_open:
            raise SessionFailedError("data can only be split in the process that has joined, until the session closes")
        return AssignedBatchSampler(self._backend.client, spec, batch_size)

    # --- All-reduce -----------------------------------------------------------------------------------------

    def all_reduce(
        self, tensor: Tensor, label: str | None = None, *, timeout_s: float = 60.0, at_least: int = 1
    ) -> Tensor:
        """Average a tensor over all workers of the run, independently of the rounds and the model.

        The call blocks until all workers have called or left, or until the timeout. All callers receive the same dense,
        unquantized values, also after a reconnection. A worker that calls too late receives the mean of the others if
        at least half of the workers are in it. If the server is restarted, the waiting workers repeat the all-reduce
        among themselves, so their result can differ from one that the old server had already delivered to others. A
        worker with several ranks contributes the mean over its ranks.

        Args:
            tensor: A floating-point tensor of any shape on any device, which is not modified. float64 is averaged in
                float64, and all other dtypes in float32.
            label: Calls with the same label are averaged together, and each label can be used once per run. Without
                labels, calls are matched by their order on each worker. Use labels if workers may join later.
            timeout_s: Seconds to wait for the other workers. If workers pass different values, the majority decides.
            at_least: Minimum number of workers that the mean must include.

        Returns:
            A new tensor with the shape, dtype and device of `tensor`.

        Raises:
            ConfigError: If the tensor is not floating-point, or an argument is out of range.
            NonFiniteError: If the tensor or the mean contains NaN or infinity.
            RejectedError: If fewer than `at_least` workers called in time, the label was used before, or the server
                has too little memory.
            ProtocolError: If the tensors of the other workers have a different size.
            ConnectError: If a proxy cuts every stream before the tensor has passed, also after the timeout.
            LoscarError: If the session has failed or was closed.

        Example:
            >>> session.all_reduce(torch.tensor([0.5, 2.0]), label="validation 1")
            tensor([0.5000, 2.0000])
        """
        return self._backend.all_reduce(tensor, label, timeout_s, at_least)

    def _average_over_ranks(self, tensors: Iterable[Tensor]) -> None:
        """Replace each tensor in place by its mean over the ranks of this worker."""
        if self._ranks is not None:
            self._ranks.average(tensors)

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
            SessionFailedError: If `step`, `state_dict`, `drain` or `finish` is called inside the block, or if blocks
                are nested.
            ModelChangedError: If a trainable parameter was added or replaced after `join`.

        Example:
            >>> with session.global_model():
            ...     torch.save(model.state_dict(), "model.pt")
        """
        if self.finished:
            self._restore_final_model()
        with contextlib.ExitStack() as stack:
            self._call("global_model", lambda participant: stack.enter_context(participant.global_model()))
            yield
            self._call("the end of global_model", lambda _: stack.close())

    def state_dict(self) -> dict[str, Any]:
        """Return the state with which `loscar.join(state_dict=...)` resumes this worker after a restart.

        Call it between two steps and before `model.state_dict()`, because it first merges all waiting updates into the
        model. It does not include the optimizer's state or the position in the data.

        Returns:
            The worker's identity, its local model, its copy of the global model and its recently sent updates. The
            dictionary contains only tensors, numbers and strings, so `torch.load(weights_only=True)` accepts it. With
            several ranks, all must call this method, and all but rank 0 receive an empty dictionary.

        Raises:
            SessionFailedError: If called inside `global_model`.
            ModelChangedError: If a trainable parameter was added or replaced after `join`.

        Example:
            >>> torch.save({"loscar": session.state_dict(), "optimizer": optimizer.state_dict()}, "worker.pt")
        """
        state: dict[str, Any] = {}
        self._call("state_dict", lambda participant: state.update(participant.state_dict()))
        return state

    def copy_local_values(self) -> Floats:
        """Return a copy of the local model's trainable parameters, followed by its averaged buffers.

        Returns:
            A new float32 NumPy array of shape `(layout.num_parameters + layout.buffer_size,)`.

        Example:
            >>> session.copy_local_values().shape
            (10,)
        """
        return read_model_values(self._flat_model)

    # --- Controlling the run and leaving it -----------------------------------------------------------------

    def set_address(self, servers: str) -> None:
        """Set the server address to use from the next reconnection on. The current connection stays open.

        Args:
            servers: Addresses or join URLs in the format that `loscar.join` accepts, for the same number of shards.

        Raises:
            ConfigError: If an address is malformed.

        Example:
            >>> session.set_address("replacement.example.com:50051")
        """
        if self._participant is not None:
            self._participant.client.set_address(servers)

    def interrupt(self) -> None:
        """Make blocking calls such as `step` and `finish` stop waiting, so that the training loop can exit.

        It is safe to call this from a signal handler or another thread. Waiting ends within about a second.

        Example:
            >>> import threading
            >>> timer = threading.Timer(3600, session.interrupt)  # Call timer.start() to limit the waiting.
        """
        if self._participant is not None:
            self._participant.interrupt()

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
        if self._participant is not None:
            self._participant.stop_run(reason)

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
        return self._call("drain", lambda participant: participant.drain(timeout_s))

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
        return self.finished or self._call("finish", lambda participant: participant.finish(timeout_s))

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
        atexit.unregister(self._disconnect)
        post_step_hook.remove_listener(self._after_step)
        self._flat_model.constraints.close()
        if self._participant is not None:
            self._participant.close(reason, detail)
        if self._ranks is not None:
            self._ranks.close()

    def _close_after(self, error: BaseException | None) -> None:
        """Close the session, and report `error` to the server as the reason unless it is None or Ctrl+C."""
        if error is None or isinstance(error, KeyboardInterrupt):
            self.close()
        else:
            self.close(LeaveReason.FAILED, f"{type(error).__name__}: {error}"[:MAX_ERROR_DETAIL_LENGTH])

    def _hand_over(self) -> Participant:
        """Give up and return this session's server connection, for a multi-rank session that will then close it."""
        assert self._participant is not None
        atexit.unregister(self._disconnect)
        return self._participant

    def _disconnect(self) -> None:
        if self._participant is not None:
            self._participant.disconnect()

    @property
    def _is_abandoned(self) -> bool:
        """Whether the calling thread trained this session and left it open, as an interrupted notebook cell does."""
        return not self._is_in_block and self._training_thread == threading.get_ident()

    def __enter__(self) -> Self:
        self._is_in_block = True
        return self

    def __exit__(self, _: type[BaseException] | None, error: BaseException | None, __: TracebackType | None) -> None:
        self._is_in_block = False
        try:
            if error is not None:
                return
            if self.finished:
                self._restore_final_model()
            elif self._ranks is not None and self._ranks.is_usable:
                self._ranks.call("the end of the block", Participant.finish_unless_leaving)
            elif self._participant is not None:
                self._participant.finish_unless_leaving()
        except BaseException as exit_error:
            error = exit_error
            raise
        finally:
            self._close_after(error)

    def __reduce__(self) -> tuple[type[PickledSessionStub], tuple[Any, ...]]:
        return PickledSessionStub, tuple(getattr(self, field.name) for field in fields(PickledSessionStub))

    # --- Properties -----------------------------------------------------------------------------------------

    @property
    def finished(self) -> bool:
        """Whether the run has ended and the model holds its final values. The training loop should then stop.

        Example:
            >>> session.finished
            False
        """
        return self._properties.finished

    @property
    def closed(self) -> bool:
        """Whether this worker has left the run.

        Example:
            >>> session.closed
            False
        """
        return self._backend.closed

    @property
    def started(self) -> bool:
        """Whether the run has started for this worker. It is always True after `join` has returned.

        Example:
            >>> session.started
            True
        """
        return self._properties.started

    @property
    def draining(self) -> bool:
        """Whether the worker has called `finish` and waits for the end of the run.

        Example:
            >>> session.draining
            False
        """
        return self._properties.draining

    @property
    def in_final_round(self) -> bool:
        """Whether the worker has sent its model for the run's final averaging round and waits for the result.

        Example:
            >>> session.in_final_round
            False
        """
        return self._properties.in_final_round

    @property
    def joined_at_start(self) -> bool:
        """Whether this worker joined before the first round was committed.

        Example:
            >>> needs_warmup = not session.joined_at_start
        """
        return self._properties.joined_at_start

    @property
    def name(self) -> str:
        """Name of this worker, which is unique in the run.

        Example:
            >>> session.name
            'w0'
        """
        return self._properties.name

    @property
    def slot(self) -> int:
        """Index that the server assigned to this worker, from 0. It is unique among the current workers.

        Example:
            >>> generator = torch.Generator().manual_seed(session.slot)
        """
        return self._properties.slot

    @property
    def run_name(self) -> str:
        """The server's `--run-name`, or `run_id` if the run has no name.

        Example:
            >>> session.run_name
            'demo'
        """
        return self._properties.run_name

    @property
    def run_id(self) -> str:
        """Identifier of the run, as 32 hexadecimal digits.

        Example:
            >>> len(session.run_id)
            32
        """
        return self._properties.run_id

    @property
    def end_marker(self) -> str:
        """Hexadecimal ID that marks this run as completed. It changes if the run gets a higher limit or is rolled back.

        Example:
            >>> session.end_marker.startswith(session.run_id)
            True
        """
        return self._properties.end_marker

    @property
    def method(self) -> Method:
        """The training method that the server has chosen for the run.

        Example:
            >>> isinstance(session.method.name, str)
            True
        """
        return self._properties.method

    @property
    def layout(self) -> Layout:
        """Names, shapes and dtypes of the tensors that the run averages.

        Example:
            >>> session.layout.num_parameters
            10
        """
        return self._flat_model.layout

    @property
    def steps(self) -> int:
        """Number of optimizer steps that this worker has taken, including those before it was resumed.

        Example:
            >>> session.step(train_step())
            >>> session.steps
            1
        """
        return self._properties.steps

    @property
    def round(self) -> int:
        """Number of the last round that was merged into the model, or 0 before the first merge.

        Example:
            >>> print(f"round {session.round}")
            round ...
        """
        return self._properties.round

    @property
    def position(self) -> Position:
        """Server term and round number of the last global update received. It may not be merged into the model yet.

        Example:
            >>> session.position.round >= session.round
            True
        """
        return self._properties.position

    @property
    def loss(self) -> float | None:
        """Mean of the losses that were reported between two recent heartbeats, or None before the first of them.

        Example:
            >>> session.loss is None
            True
        """
        return self._properties.loss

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
        return self._properties.progress

    @property
    def elapsed_s(self) -> float:
        """Seconds since the start of the run, including the time before this worker joined.

        Example:
            >>> print(f"run time: {session.elapsed_s:.0f} s")
            run time: ... s
        """
        return self._properties.elapsed_s

    @property
    def idle_s(self) -> float:
        """Seconds for which the training thread has waited for the server.

        Example:
            >>> session.idle_s <= session.elapsed_s
            True
        """
        return self._properties.idle_s

    @property
    def idle_fraction(self) -> float:
        """Fraction of the time since `join` that the training thread has spent waiting for the server.

        Example:
            >>> 0 <= session.idle_fraction <= 1
            True
        """
        return self._properties.idle_fraction

    @property
    def overhead_s(self) -> float:
        """Seconds that the training thread has spent on synchronization, excluding waits.

        Example:
            >>> session.step(train_step())
            >>> overhead_per_step_s = session.overhead_s / session.steps
        """
        return self._properties.overhead_s

    @property
    def bytes_up(self) -> int:
        """Payload bytes of all model updates that this worker has sent.

        Example:
            >>> print(f"sent {session.bytes_up / 1e6:.1f} MB")
            sent 0.0 MB
        """
        return self._properties.bytes_up

    @property
    def bytes_down(self) -> int:
        """Payload bytes of all averaged updates that this worker has received.

        Example:
            >>> print(f"received {session.bytes_down / 1e6:.1f} MB")
            received 0.0 MB
        """
        return self._properties.bytes_down

    @property
    def contributions(self) -> dict[str, int]:
        """Number of model updates that this worker has sent, in total and by what the server did with them.

        Each "sent" update is "included" in a round's average, "deferred" to a later round, or still "outstanding".

        Example:
            >>> list(session.contributions)
            ['sent', 'included', 'deferred', 'outstanding']
        """
        return self._properties.contributions

    @property
    def connected(self) -> bool:
        """Whether the worker is currently connected to all of its servers. Training continues while it reconnects.

        Example:
            >>> session.connected
            True
        """
        return self._properties.connected

    @property
    def reconnects(self) -> int:
        """Number of times that the worker has reconnected to a server.

        Example:
            >>> session.reconnects
            0
        """
        return self._properties.reconnects

    @property
    def rtt_s(self) -> float | None:
        """Round-trip time of the last heartbeat in seconds, to the slowest server, or None before the first reply.

        Example:
            >>> is_distant = session.rtt_s is not None and session.rtt_s > 0.1
        """
        return self._properties.rtt_s

    @property
    def _run_splits_work(self) -> bool:
        """Whether the server assigns micro-batches. With several ranks, all of them must read this property."""
        return self._call("join", lambda participant: participant.run_splits_work)

    @property
    def _incarnation(self) -> bytes:
        """Identifier of this worker process, 16 bytes."""
        return self._properties.status.incarnation

    @property
    def _engine(self) -> Any:
        """The protocol state machine for the server of shard 0, for tests. It belongs to the I/O thread."""
        return self._properties.primary_runner.connection.engine
