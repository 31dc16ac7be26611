"""Notices when a rank has run out of inputs within PyTorch's `Join`, which `DistributedDataParallel.join` opens.

Such a rank only mirrors the collectives of DistributedDataParallel, and would never reach a call of the session. So the
ranks add up a flag before each call. A rank without inputs sets its flag without waiting for the sum. When the block
ends, PyTorch gives all ranks the model of the last one, and the calls go on. The training thread owns this object.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist

from loscar._hooks.distributed import JOIN_END, JOIN_FORWARD, UNEVEN_INPUTS, stops_all_ranks
from loscar._hooks.patches import Patches
from loscar_core.errors import NO_SPLIT_REMEDY, ConfigError

if TYPE_CHECKING:
    from torch.distributed import ProcessGroup


class UnevenInputs:
    """Follows the script's `Join` blocks on one rank.

    Args:
        group: A group for tensors on the CPU, with all ranks of the worker.

    Attributes:
        is_possible: Whether the script has opened a `Join` block.
        has_rank_ended: Whether a rank is known to wait at the end of the current block.
    """

    def __init__(self, group: ProcessGroup) -> None:
        self.is_possible = False
        self._group = group
        self.has_rank_ended = False
        self._announcement: Any = None
        self._on_even: Callable[[], None] = lambda: None

    def watch(self, patches: Patches, on_even: Callable[[], None]) -> None:
        """Begin to observe. `on_even` is called on all ranks when they have reached the end of a block."""
        self._on_even = on_even
        # An attached script joins within its first block, when Python has already looked up `__exit__`.
        patches.wrap(JOIN_FORWARD, self._on_forward)
        if not UNEVEN_INPUTS.obstacle:
            patches.wrap(JOIN_END, self._on_end_of_inputs)

    def _on_forward(self, notify: Callable[[Any], Any], joinable: Any) -> Any:
        work = notify(joinable)
        if work is not None:
            UNEVEN_INPUTS.require()
            self.is_possible = True
        return work

    def _on_end_of_inputs(self, count_active_ranks: Callable[[Any], float], join: Any) -> float:
        """Tell the other ranks once that this one has no more inputs. `Join` calls this until no rank has any."""
        if stops_all_ranks(join):
            return count_active_ranks(join)
        if not self.has_rank_ended:
            self.has_rank_ended = self.is_possible = True
            self._announcement = dist.all_reduce(torch.ones(()), group=self._group, async_op=True)
        num_active = count_active_ranks(join)
        if not num_active:
            if self._announcement is not None:
                self._announcement.wait()
            self._announcement = None
            self.has_rank_ended = False
            self._on_even()
        return num_active

    def require_all_ranks(self, description: str) -> None:
        """Raise ConfigError if another rank will not reach the call with this description."""
        if self.is_possible and not self.has_rank_ended:
            num_ended = torch.zeros(())
            dist.all_reduce(num_ended, group=self._group)
            self.has_rank_ended = bool(num_ended)
        if self.has_rank_ended:
            raise ConfigError(f"all ranks must take part in {description}, but one has run out of inputs").with_hint(
                f"give all ranks equally many batches, as DistributedSampler does, or {NO_SPLIT_REMEDY}"
            )
