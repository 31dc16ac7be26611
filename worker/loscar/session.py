"""`Session`, the interface between a training loop and a run.

The session belongs to the training thread. `loscar._sync.worker` implements it.
"""

from __future__ import annotations

import contextlib
import secrets
from collections.abc import Iterator
from dataclasses import dataclass
from types import TracebackType
from typing import Any, NoReturn

from torch import Tensor
from torch.optim import Optimizer
from typing_extensions import Self

from loscar._sync.leader import Leader
from loscar._sync.sample_counter import check_samples
from loscar._sync.status import SessionStatus
from loscar._sync.worker import Worker
from loscar._torch.shadow_weights import unwrap_optimizer
from loscar_core.errors import SessionFailedError
from loscar_core.protocol.global_model_replica import Floats
from loscar_core.protocol.messages import LeaveReason
from loscar_proto.rpc.address import parse_servers

__all__ = ["Session", "SessionStatus"]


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

    def __init__(self, worker: Worker) -> None:
        self.layout = worker.flat_model.layout
        self._worker = worker
        self._seed = secrets.randbits(32)

    # --- State ----------------------------------------------------------------------------------------------

    @property
    def status(self) -> SessionStatus:
        """An immutable record of the worker's identity, timers, traffic and connection. Any thread may read it.

        Example:
            >>> status = session.status
            >>> status.run_name, status.connected, status.reconnects
            ('demo', True, 0)
        """
        return self._worker.status

    @property
    def finished(self) -> bool:
        """Whether the run has ended and the model holds its final values. The training loop should then stop.

        Example:
            >>> session.finished
            False
        """
        return self._worker.finished

    @property
    def closed(self) -> bool:
        """Whether this worker has left the run.

        Example:
            >>> session.closed
            False
        """
        return self._worker.closed

    @property
    def steps(self) -> int:
        """Number of optimizer steps that this worker has taken.

        Example:
            >>> session.step(train_step())
            >>> session.steps
            1
        """
        return self._worker.steps

    @property
    def round(self) -> int:
        """Number of the last round that was merged into the model, or 0 before the first merge.

        Example:
            >>> print(f"round {session.round}")
            round ...
        """
        return self._worker.round

    @property
    def progress(self) -> float | None:
        """Completed fraction of the run, from 0 to 1, or None if the run has no set end.

        It follows whichever of `--rounds`, `--duration` and `--max-steps` is closest to its limit, and not this
        worker's own steps. It is therefore about equal on all workers, including slow workers and those that join late.
        It decreases only if the run gets a higher limit.

        Example:
            >>> 0 <= session.progress <= 1
            True
        """
        return self._worker.progress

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
            count = check_samples(samples)
            self._worker.group.tell(lambda leader: leader.reporter.samples.report(count))
        if loss is not None and not self._worker.step_counter.is_step_skipped and not self.finished:
            self.report_loss(loss)
        self._worker.step_counter.on_session_step()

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
        return self._worker.sync()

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
        self._worker.step_counter.optimizer = unwrap_optimizer(optimizer)

    def report_loss(self, loss: Tensor | float) -> None:
        """Report the loss of a step as `step` does, without counting the step.

        Args:
            loss: A number, or a tensor of any shape, which is averaged and read in the background.

        Example:
            >>> session.report_loss(0.25)
        """
        self._worker.group.tell(lambda leader: leader.reporter.report_loss(loss))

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
        with self._worker.global_model():
            yield

    def copy_local_values(self) -> Floats:
        """Return a copy of the local model's trainable parameters, followed by its averaged buffers.

        If FSDP2 has sharded the model, all ranks must call this method, and before the session is closed.

        Returns:
            A new float32 NumPy array of shape `(layout.num_parameters + layout.buffer_size,)`.

        Example:
            >>> session.copy_local_values().shape
            (10,)
        """
        return self._worker.read_local_values()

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
        self._worker.group.tell(Leader.set_addresses, parse_servers(servers))

    def interrupt(self) -> None:
        """Make blocking calls such as `step` and `finish` stop waiting, so that the training loop can exit.

        It is safe to call this from a signal handler or another thread. Waiting ends within about a second.

        Example:
            >>> import threading
            >>> timer = threading.Timer(3600, session.interrupt)  # Call timer.start() to limit the waiting.
        """
        self._worker.group.tell(Leader.interrupt)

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
        self._worker.group.tell(Leader.stop_run, reason)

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
        return self._worker.drain(timeout_s)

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
        return self._worker.finish(timeout_s)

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
        self._worker.close(reason, detail)

    def __enter__(self) -> Self:
        self._worker.is_in_block = True
        return self

    def __exit__(self, _: type[BaseException] | None, error: BaseException | None, __: TracebackType | None) -> None:
        self._worker.exit_block(error)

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
