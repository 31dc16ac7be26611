"""Lets several `torch.distributed` ranks act as one worker: rank 0 takes part in the run, and the others mirror it.

All ranks make the same session calls between the same steps. Rank 0 executes each call and broadcasts the outcome. If
the call changed the model, rank 0 also broadcasts the complete model. That is half the traffic of one step of
DistributedDataParallel, and it keeps the ranks bitwise identical.
"""

from __future__ import annotations

import os
import pickle
from collections.abc import Callable, Iterable
from datetime import timedelta
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar
from zlib import crc32

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from loscar._sync.status import SessionStatus
from loscar._torch.flat_model import FlatModel
from loscar._torch.module_wrappers import iter_wrapped_modules
from loscar_core.errors import ConfigError, InterruptedRunError, LoscarError, SessionFailedError
from loscar_core.protocol.model_layout import require_same_layout
from loscar_core.system.critical_section import critical_section

if TYPE_CHECKING:
    from torch.distributed import ProcessGroup

T = TypeVar("T")

FOLLOWER_TIMEOUT = timedelta(days=365)
"""How long the other ranks wait for rank 0, which may itself be waiting for the run to start or end."""

NUM_CHECKSUM_SAMPLES = 4096
"""Approximate number of values per flat parameter tensor compared to check that all ranks have the same model."""

SHORT_MESSAGE_BYTES = 2048
"""Size of the fixed buffer in which small outcomes are broadcast."""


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


class _Outcome(NamedTuple):
    """The result or error of a session call on rank 0, with the session's new state, as sent to the other ranks."""

    description: str
    error: LoscarError | None = None
    result: Any = None
    model_changed: bool = False
    status: SessionStatus | None = None


@critical_section
class RankGroup:
    """Executes session calls on rank 0, and gives every rank the result and the resulting model.

    Args:
        process_group: The ranks that form the worker. All of them must create this object.
        timeout_s: How long to wait for the other ranks to create theirs.

    Attributes:
        status: Rank 0's status as of the last call. It is equal on all ranks, so a training loop takes the same
            branches everywhere.

    Raises:
        ConfigError: If not all ranks arrive in time.
        ModelMismatchError: If the models of the ranks have different layouts.
    """

    status: SessionStatus

    def __init__(self, process_group: ProcessGroup, flat_model: FlatModel, timeout_s: float) -> None:
        self._process_group = process_group
        self._ranks = dist.get_process_group_ranks(process_group)
        self.world_size = len(self._ranks)
        self._is_leader = dist.get_rank() == self._ranks[0]
        self._flat_model = flat_model
        self._broadcast_version: list[int] = []  # The `_model_version` that the other ranks have.
        # The first group only checks that all ranks arrive in time. Neither group is ever destroyed: PyTorch names a
        # group by the number of existing groups, so a later group would get a name that is in use.
        try:
            for timeout in (timedelta(seconds=timeout_s), FOLLOWER_TIMEOUT):
                # Use gloo, so that control messages never wait for a GPU.
                self._cpu_group = dist.new_group(self._ranks, timeout, "gloo", use_local_synchronization=True)
        except RuntimeError as error:
            raise ConfigError(
                f"rank {dist.get_rank()} joins, but not all ranks of its worker do: {str(error).splitlines()[0]}"
            ).with_hint(
                "call join on all ranks; with join(process_group=None), each rank is a worker of its own"
            ) from None
        layouts: list[Any] = [None] * len(self._ranks)
        dist.all_gather_object(layouts, flat_model.layout, self._cpu_group)
        for layout in layouts:
            require_same_layout(layouts[0], layout)
            if layout.parameters != layouts[0].parameters:  # The ranks exchange their parameters without conversion.
                raise ConfigError("the ranks of one worker must hold their parameters in the same dtypes")

    def describe_step(self) -> str:
        """Return the name of a step for `call`. After 0, 1, 2, 4, ... steps, it differs if the ranks' models do."""
        steps = self.status.steps
        return f"step with model {self._checksum():08x}" if steps & (steps - 1) == 0 else "step"

    def mark_model_changed(self) -> None:
        """Make the current call broadcast the model, although the versions of its storages may be unchanged."""
        self._broadcast_version = []

    def average(self, tensors: Iterable[Tensor]) -> None:
        """Replace each tensor in place by its mean over the ranks."""
        for tensor in tensors:
            dist.all_reduce(tensor, group=self._process_group)
            tensor /= len(self._ranks)

    def call(self, description: str, function: Callable[[], T], get_status: Callable[[], SessionStatus]) -> T:
        """Call `function` and then `get_status` on rank 0, and return or raise the function's result on every rank.

        Raises:
            ConfigError: On a rank that passes another `description` than rank 0, and thus makes another call.
        """
        outcome = self._broadcast_outcome(self._execute(description, function, get_status) if self._is_leader else None)
        if description != outcome.description:
            raise ConfigError(
                f"rank {dist.get_rank()} calls {description}, but rank {self._ranks[0]} {outcome.description}"
            ).with_hint(
                "all ranks of a worker make the same calls with the same model: wrap it in DistributedDataParallel; "
                "with join(process_group=None), each rank is a worker of its own"
            )
        if outcome.error is not None:
            raise outcome.error
        assert outcome.status is not None
        self.status = outcome.status
        if outcome.model_changed:
            self._broadcast_model()
        result: T = outcome.result
        return result

    def _execute(
        self, description: str, function: Callable[[], object], get_status: Callable[[], SessionStatus]
    ) -> _Outcome:
        """Call `function` on rank 0, and package its result or error and the session's state for the other ranks."""
        try:
            result = function()
        except LoscarError as error:
            return _Outcome(description, error)
        except Exception as error:  # A user's callback may raise an error that cannot be pickled.
            wrapped = SessionFailedError(f"rank {self._ranks[0]}: {error!r}")
            wrapped.__cause__ = error
            return _Outcome(description, wrapped)
        except BaseException as error:  # After Ctrl+C, for example, the other ranks would otherwise wait forever.
            self._broadcast_outcome(_Outcome(description, InterruptedRunError(f"rank {self._ranks[0]}: {error!r}")))
            raise
        status = get_status()
        model_changed = self._broadcast_version != self._model_version(status.round)
        return _Outcome(description, result=result, model_changed=model_changed, status=status)

    def _broadcast_outcome(self, outcome: _Outcome | None) -> _Outcome:
        """Return the result or error of rank 0's call on every rank. The other ranks pass None.

        A small outcome, as after most steps, is sent in one fixed-size buffer, which is four times faster than
        `broadcast_object_list`.
        """
        pickled = pickle.dumps(outcome)
        if len(pickled) > SHORT_MESSAGE_BYTES:
            pickled = pickle.dumps(None)
        buffer = bytearray(pickled.ljust(SHORT_MESSAGE_BYTES, b"\0"))
        dist.broadcast(torch.frombuffer(buffer, dtype=torch.uint8), self._ranks[0], self._cpu_group)
        received: list[Any] = [pickle.loads(buffer)]
        if received[0] is None:
            received = [outcome]
            dist.broadcast_object_list(received, self._ranks[0], self._cpu_group)
        return outcome or received[0]  # Rank 0 keeps the original, whose error has a traceback.

    def _model_version(self, round_number: int) -> list[int]:
        """Return a value that changes whenever the session, but not an optimizer, changes the model.

        It includes the round number because a round may change only the buffers.
        """
        return [round_number, *self._flat_model.versions]

    def _broadcast_model(self) -> None:
        model = self._flat_model
        model.reattach_parameters()
        # Waiting makes the result equal on all ranks.
        model.shadow_weights.find_shadow_weights(model.storages, wait=True)
        for storage in (*model.storages, *model.shadow_weights.tensors):
            self._broadcast_tensor(storage)
        model.buffers.broadcast(self._broadcast_tensor)
        self._broadcast_version = self._model_version(self.status.round)

    def _broadcast_tensor(self, tensor: Tensor) -> None:
        dist.broadcast(tensor, self._ranks[0], self._cpu_group if tensor.device.type == "cpu" else self._process_group)

    def _checksum(self) -> int:
        """Return the CRC-32 of a sample of the parameters. This waits for the GPU."""
        samples = []
        for storage in self._flat_model.storages:
            stride = 1 + storage.numel() // NUM_CHECKSUM_SAMPLES
            samples.append(storage[::stride].float().cpu())
        return crc32(torch.cat(samples).numpy().data)
