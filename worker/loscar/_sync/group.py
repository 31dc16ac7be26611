"""The processes that form one worker. A single process is a group of one, so all other code is the same for ranks.

The first process has the worker's `Leader`. Other code reaches it in three ways:

- `ask` runs one of its decisions, in which all processes take part, and gives each the result.
- `tell` runs a report or a question on the first process alone.
- `view` has the facts that any process may read by itself, and that are equal on all of them.

The training thread owns these objects.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from typing import Concatenate, ParamSpec, TypeVar

import torch.distributed as dist
from torch import Tensor

from loscar._hooks.patches import Patches
from loscar._sync.leader import Leader, LeaderSnapshot
from loscar._sync.ranks import RankChannel
from loscar._torch.flat_model import FlatModel
from loscar._torch.group_model import GroupModel
from loscar._torch.sharding import reshard
from loscar_core.errors import ConfigError, SessionFailedError
from loscar_core.protocol.model_layout import require_same_layout
from loscar_core.system.critical_section import critical_section

P = ParamSpec("P")
T = TypeVar("T")

LeaderFactory = Callable[[int], Leader]
"""Creates the leader of a group with the given number of processes."""


class Group(ABC):
    """The interface of a single process and of several ranks. Its defaults are those of a single process.

    Attributes:
        view: The leader's state. Ranks see it as of their last decision, so that a script branches alike on all.
        size: Number of processes.
        rank: This process's number in the default process group, or 0.
        is_leader: Whether this is the first process.
        is_closed: Whether the worker has left its run. The `Worker` sets it.
        acts_alone: Whether this process may swap, finish or free its model at any line of the script. Ranks can do so
            only where all of them are, which is at a step. They therefore end the run at the script's last one.
        needs_whole_steps: Whether passes communicate, so that only whole steps can be skipped, and only in advance.
        received_signal: A signal that has asked this process to stop, and that waits for the other ranks, or None.
        stop_signal: The first process's `received_signal` as of the last decision.
        stops_together: Whether all processes act on a signal at the same step, so that they can still decide.
    """

    view: Leader | LeaderSnapshot
    size = 1
    rank = 0
    is_leader = True
    is_closed = False
    acts_alone = True
    needs_whole_steps = False
    received_signal: int | None = None
    stop_signal: int | None = None
    stops_together = True

    @abstractmethod
    def ask(
        self, description: str, decision: Callable[Concatenate[Leader, P], T], /, *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Run a method of `Leader` with the first process's arguments, and return or raise its result on all.

        Raises:
            ConfigError: On a rank that passes another `description` than the first, or if a rank has no more inputs.
            SessionFailedError: If another rank has exited.
        """

    @abstractmethod
    def tell(self, report: Callable[Concatenate[Leader, P], T], /, *args: P.args, **kwargs: P.kwargs) -> T | None:
        """Return `report(leader, ...)` on the first process, and None on the others. No process waits for another."""

    @abstractmethod
    def gather(self, value: T) -> list[T]:
        """Return the `value` of each process, all of which must call this method."""

    @abstractmethod
    def average(self, tensors: Iterable[Tensor]) -> None:
        """Replace each tensor in place by its mean over the processes, all of which must call this method."""

    @abstractmethod
    def watch(self, patches: Patches, on_even_inputs: Callable[[], None]) -> None:
        """Observe PyTorch's `Join` blocks, in which ranks take unequal steps, and report the end of each."""

    @property
    def can_ask(self) -> bool:
        """Whether decisions are still possible. A script may destroy its process group before the session."""
        return not self.is_closed

    @property
    @abstractmethod
    def may_have_merges(self) -> bool:
        """Whether a round may have work for the model. Only the leader knows, so ranks must assume it."""

    @property
    def may_have_uneven_inputs(self) -> bool:
        """Whether the script has opened a `Join` block."""
        return False

    @property
    def has_rank_ended(self) -> bool:
        """Whether a rank is known to wait at the end of the current `Join` block."""
        return False

    def describe_step(self) -> str:
        """Return the description of a computed step for `ask`."""
        return "step"


class SingleProcess(Group):
    """A process that is a worker by itself, and calls its leader directly."""

    view: Leader

    def __init__(self, model: FlatModel, make_leader: LeaderFactory) -> None:
        self.view = make_leader(self.size)
        self._model = model

    def ask(
        self, description: str, decision: Callable[Concatenate[Leader, P], T], /, *args: P.args, **kwargs: P.kwargs
    ) -> T:
        reshard(self._model.fsdp_modules)
        return decision(self.view, *args, **kwargs)

    def tell(self, report: Callable[Concatenate[Leader, P], T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        return report(self.view, *args, **kwargs)

    def gather(self, value: T) -> list[T]:
        return [value]

    def average(self, tensors: Iterable[Tensor]) -> None:
        pass

    def watch(self, patches: Patches, on_even_inputs: Callable[[], None]) -> None:
        pass

    @property
    def may_have_merges(self) -> bool:
        return self.view.has_merges


@critical_section
class RankGroup(Group):
    """Several ranks, to which the first one broadcasts its decisions. Its `view` exists from the first decision on.

    Raises:
        ModelMismatchError, ConfigError: If the ranks' models differ.
    """

    acts_alone = False
    needs_whole_steps = True
    stops_together = False

    def __init__(self, channel: RankChannel, model: GroupModel, make_leader: LeaderFactory) -> None:
        self.size = len(channel.global_ranks)
        self.rank = dist.get_rank()
        self.is_leader = channel.is_leader
        self._channel = channel
        self._model = model
        self._leader: Leader | None = None

        layouts = channel.gather(model.layout)
        for layout in layouts:
            require_same_layout(layouts[0], layout)
            if layout.parameters != layouts[0].parameters:  # Each rank rounds a merge to its own dtype.
                raise ConfigError("the ranks of one worker must hold their parameters in the same dtypes")

        def start() -> None:
            model.round_to_float32()  # Rewriting all values gives every replica those of the first one.
            self._leader = make_leader(self.size)

        channel.call("join", start, model)

    def ask(
        self, description: str, decision: Callable[Concatenate[Leader, P], T], /, *args: P.args, **kwargs: P.kwargs
    ) -> T:
        def lead() -> tuple[T, LeaderSnapshot, int | None]:
            assert self._leader is not None
            return decision(self._leader, *args, **kwargs), self._leader.take_snapshot(), self.received_signal

        reshard(self._model.fsdp_modules)
        if self.is_closed:
            raise SessionFailedError("the session was closed")
        if self._channel.is_in_call:  # A callback of the user asks as a part of another decision.
            return lead()[0]
        result, self.view, self.stop_signal = self._channel.call(description, lead, self._model)
        return result

    def tell(self, report: Callable[Concatenate[Leader, P], T], /, *args: P.args, **kwargs: P.kwargs) -> T | None:
        return None if self._leader is None else report(self._leader, *args, **kwargs)

    def gather(self, value: T) -> list[T]:
        return self._channel.gather(value)

    def average(self, tensors: Iterable[Tensor]) -> None:
        self._channel.average(tensors)

    def watch(self, patches: Patches, on_even_inputs: Callable[[], None]) -> None:
        self._channel.uneven_inputs.watch(patches, on_even_inputs)

    @property
    def can_ask(self) -> bool:
        return not self.is_closed and dist.is_initialized()

    @property
    def may_have_merges(self) -> bool:
        return True

    @property
    def may_have_uneven_inputs(self) -> bool:
        return self._channel.uneven_inputs.is_possible

    @property
    def has_rank_ended(self) -> bool:
        return self._channel.uneven_inputs.has_rank_ended

    def describe_step(self) -> str:
        """After 0, 1, 2, 4, ... steps, the description differs if the ranks' models do."""
        steps = self.view.steps
        # After uneven inputs, the ranks' optimizers have different states, so their models differ without LOSCAR too.
        is_compared = steps & (steps - 1) == 0 and not self.may_have_uneven_inputs
        return f"step with model {self._model.checksum_replicated():08x}" if is_compared else "step"
