"""Connects the `torch.distributed` ranks that act as one worker, with DistributedDataParallel, FSDP2 or HSDP.

All ranks make the same calls between the same steps. The first rank executes each call, and broadcasts the outcome.
Until then, the other ranks follow its *orders*, with which `GroupModel` reads and writes the values that a round has
selected. Orders and outcomes travel over a gloo group, so that they never wait for a GPU, and values on a GPU over the
script's own group.
"""

from __future__ import annotations

import os
import pickle
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from loscar._sync.uneven_inputs import UnevenInputs
from loscar._torch.group_model import GroupModel
from loscar._torch.module_wrappers import iter_wrapped_modules
from loscar_core.errors import ConfigError, InterruptedRunError, LoscarError, SessionFailedError
from loscar_core.system.critical_section import critical_section

if TYPE_CHECKING:
    from torch.distributed import ProcessGroup

T = TypeVar("T")

FOLLOWER_TIMEOUT = timedelta(days=365)
"""How long the other ranks wait for rank 0, which may itself be waiting for the run to start or end."""

SHORT_MESSAGE_BYTES = 2048
"""Size of the fixed buffer in which small orders and outcomes are broadcast."""


def resolve_process_group(model: nn.Module, process_group: ProcessGroup | str | None) -> ProcessGroup | None:
    """Return the group of processes that form one worker, or None if this process is a worker by itself.

    Args:
        process_group: A group, None, or "auto" for the group of DistributedDataParallel or else the default group.

    Raises:
        ConfigError: If DistributedDataParallel uses a different group, or if torchrun started several processes but
            `torch.distributed` is not initialized.
    """
    ddp = next((module for module in iter_wrapped_modules(model) if isinstance(module, DistributedDataParallel)), None)
    ddp_group: Any = None if ddp is None else ddp.process_group
    group: Any = process_group

    if isinstance(process_group, str):
        if process_group != "auto":
            raise ConfigError(f"process_group must be a process group, None or 'auto', got {process_group!r}")
        group = ddp_group or (dist.group.WORLD if dist.is_available() else None)
        uses_torchrun = dist.is_available() and dist.is_torchelastic_launched()
        if group is None and uses_torchrun and os.environ["WORLD_SIZE"] != "1":
            raise ConfigError("torchrun has started several processes, but there is no process group").with_hint(
                "call torch.distributed.init_process_group() before joining, to make them one worker; with "
                "join(process_group=None) each is a worker of its own"
            )

    # DistributedDataParallel needs equal weights on all of its ranks, so they must merge together.
    if ddp_group is not None and ddp_group.size() > 1 and group is not ddp_group:
        raise ConfigError(
            "process_group= is not the group over which DistributedDataParallel averages the gradients"
        ).with_hint("leave out process_group=, or join with a model that is not wrapped")
    return group if group is not None and group.size() > 1 else None


class _Order(NamedTuple):
    """A call of `function(model, *arguments)` that the other ranks make together with the first one."""

    function: Callable[..., object]
    arguments: tuple[Any, ...]


class _Outcome(NamedTuple):
    """The result or the error of a call on the first rank."""

    description: str
    error: LoscarError | None = None
    result: Any = None


@critical_section
class RankChannel:
    """Executes calls on the first rank, and gives every rank the result and its part of the resulting model.

    Args:
        process_group: The ranks that form the worker. All of them must create this object.
        timeout_s: How long to wait for the other ranks to create theirs.

    Attributes:
        global_ranks: The ranks' numbers in the default process group, beginning with the first one's.
        is_leader: Whether this is the first rank.
        is_in_call: Whether this rank is within `call`.
        uneven_inputs: Tells whether a rank has run out of inputs before the others.

    Raises:
        ConfigError: If not all ranks arrive in time.
    """

    def __init__(self, process_group: ProcessGroup, timeout_s: float) -> None:
        self._process_group = process_group
        self.global_ranks = dist.get_process_group_ranks(process_group)
        self.is_leader = dist.get_rank() == self.global_ranks[0]
        self.is_in_call = False
        self._lock = threading.RLock()  # During the call that joins, the I/O thread reads and writes the model.
        # The first group only checks that all ranks arrive in time. Neither group is ever destroyed: PyTorch names a
        # group by the number of existing groups, so a later group would get a name that is in use.
        try:
            for timeout in (timedelta(seconds=timeout_s), FOLLOWER_TIMEOUT):
                group: Any = dist.new_group(self.global_ranks, timeout, "gloo", use_local_synchronization=True)
        except RuntimeError as error:
            raise ConfigError(
                f"rank {dist.get_rank()} joins, but not all ranks of its worker do: {str(error).splitlines()[0]}"
            ).with_hint(
                "call join on all ranks; with join(process_group=None), each rank is a worker of its own"
            ) from None
        self._cpu_group: ProcessGroup = group
        self.uneven_inputs = UnevenInputs(self._cpu_group)

    def gather(self, value: T) -> list[T]:
        """Return the values that the ranks pass to this method, all of which must call it."""
        values: list[Any] = [None] * len(self.global_ranks)
        with _explain_failure():
            dist.all_gather_object(values, value, self._cpu_group)
        return values

    # --- Calls ----------------------------------------------------------------------------------------------

    def call(self, description: str, function: Callable[[], T], model: GroupModel) -> T:
        """Call `function` on the leader, and return or raise its result on every rank.

        Raises:
            ConfigError: On a rank that passes another `description` than the leader, and thus makes another call.
                Also if another rank waits at the end of a `Join` block.
            SessionFailedError: If another rank has exited.
        """
        with _explain_failure():
            self.uneven_inputs.require_all_ranks(description)
        self.is_in_call = True
        try:
            outcome = self._lead(description, function) if self.is_leader else self._follow(model)
        finally:
            self.is_in_call = False
        if description != outcome.description:
            raise ConfigError(
                f"rank {dist.get_rank()} calls {description}, but rank {self.global_ranks[0]} {outcome.description}"
            ).with_hint(
                "all ranks of a worker take the same steps with the same model: wrap it in DistributedDataParallel or "
                "use FSDP2, and give them equally many batches; with join(process_group=None), each rank is a worker "
                "of its own"
            )
        if outcome.error is not None:
            raise outcome.error
        result: T = outcome.result
        return result

    def _lead(self, description: str, function: Callable[[], object]) -> _Outcome:
        """Call `function`, and send its result or error to the other ranks."""
        outcome = _Outcome(description, InterruptedRunError(f"rank {self.global_ranks[0]} was interrupted"))
        try:
            outcome = _Outcome(description, None, function())
        except LoscarError as error:
            outcome = _Outcome(description, error)
        except Exception as error:  # A user's callback may raise an error that cannot be pickled.
            wrapped = SessionFailedError(f"rank {self.global_ranks[0]}: {error!r}")
            wrapped.__cause__ = error
            outcome = _Outcome(description, wrapped)
        finally:  # After Ctrl+C too, because the other ranks would wait forever.
            with self._lock:
                self.is_in_call = False
                self._broadcast_message(outcome)
        return outcome

    def _follow(self, model: GroupModel) -> _Outcome:
        while isinstance(message := self._broadcast_message(None), _Order):
            message.function(model, *message.arguments)
        return message

    def _broadcast_message(self, message: _Order | _Outcome | None) -> _Order | _Outcome:
        """Return the leader's message on every rank. The other ranks pass None.

        A small message, as after most steps, takes one buffer of a fixed size, which is four times faster than
        `broadcast_object_list`.
        """
        pickled = pickle.dumps(message)
        framed = bytearray(len(pickled).to_bytes(8, "little") + pickled)
        head = framed[:SHORT_MESSAGE_BYTES].ljust(SHORT_MESSAGE_BYTES, b"\0")
        self._exchange(dist.broadcast, torch.frombuffer(head, dtype=torch.uint8))
        tail_size = 8 + int.from_bytes(head[:8], "little") - SHORT_MESSAGE_BYTES
        if tail := framed[SHORT_MESSAGE_BYTES:].ljust(tail_size, b"\0"):
            self._exchange(dist.broadcast, torch.frombuffer(tail, dtype=torch.uint8))
        return message or pickle.loads(head[8:] + tail)  # The leader keeps the original, whose error has a traceback.

    # --- The model's values ---------------------------------------------------------------------------------

    def run(self, function: Callable[..., T], model: GroupModel, *arguments: Any, **own_arguments: Any) -> T:
        """Return `function(model, *arguments, **own_arguments)`, which the other ranks call too within a call.

        They receive `function` and `arguments` by pickling, and do not receive `own_arguments`.
        """
        with self._lock:
            if self.is_in_call:
                self._broadcast_message(_Order(function, arguments))
            return function(model, *arguments, **own_arguments)

    def broadcast(self, values: Tensor) -> None:
        """Overwrite `values` with the leader's. Outside of a call, the leader is alone, and this does nothing."""
        if self.is_in_call:
            self._exchange(dist.broadcast, values)

    def add_up(self, values: Tensor) -> None:
        """Replace the leader's `values` by their sum over the ranks. Raises SessionFailedError outside of a call."""
        if not self.is_in_call:
            raise SessionFailedError("the other ranks have left, and this rank has only a part of the model").with_hint(
                "end the session's `with` block on all ranks before the script calls destroy_process_group"
            )
        self._exchange(dist.reduce, values)

    def average(self, tensors: Iterable[Tensor]) -> None:
        """Replace each tensor in place by its mean over the ranks, all of which must call this method."""
        for tensor in tensors:
            dist.all_reduce(tensor, group=self._group_for(tensor))
            tensor /= len(self.global_ranks)

    def _exchange(self, collective: Callable[..., object], tensor: Tensor) -> None:
        """Perform a collective operation whose root is the leader."""
        with _explain_failure():
            collective(tensor, self.global_ranks[0], group=self._group_for(tensor))

    def _group_for(self, tensor: Tensor) -> ProcessGroup:
        """Return a group that accepts the tensor's device. The script's own group may accept only GPUs."""
        return self._cpu_group if tensor.is_cpu else self._process_group


@contextmanager
def _explain_failure() -> Iterator[None]:
    try:
        yield
    except RuntimeError as error:
        raise SessionFailedError(f"another rank of this worker has exited: {error}") from None
