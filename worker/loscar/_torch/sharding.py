"""Describes the part of a tensor that this process holds, if FSDP2 has sharded a model across several ranks.

`fully_shard` replaces each parameter by a DTensor, and gives each rank a range of its rows. An operation on a DTensor
may wait for all ranks, so code that runs on only one of them must use `local_values`.
"""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterable
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from loscar._hooks.heap import has_instance
from loscar._torch.indexing import StorageIndex
from loscar_core.errors import ConfigError, LoscarError
from loscar_core.units import ceil_div


def is_sharded(tensor: object) -> bool:
    """Return whether `tensor` is a DTensor, without the slow import of that class."""
    return hasattr(type(tensor), "device_mesh")


def local_values(tensor: Tensor) -> Tensor:
    """Return the rows of a DTensor that this rank holds, which share its memory, or else `tensor` itself."""
    if not is_sharded(tensor):
        return tensor
    with torch.no_grad():
        local: Tensor = tensor.to_local()  # type: ignore[attr-defined]
    return local


class HeldRange(NamedTuple):
    """The values [start, stop) of a flat tensor, which this rank holds.

    Attributes:
        is_source: Whether this rank supplies the values for a round. Of several replicas, only the first does.
    """

    start: int
    stop: int
    is_source: bool

    def intersect(self, index: StorageIndex) -> tuple[StorageIndex, StorageIndex]:
        """Return the positions in `index` of the held values, and the indices of these values in the held part."""
        if isinstance(index, Tensor):
            positions = ((index >= self.start) & (index < self.stop)).nonzero().flatten()
            return positions, index[positions] - self.start
        assert isinstance(index, slice), "FSDP2 accepts no `channels_last` weights"
        start = max(index.start, self.start)
        stop = max(start, min(index.stop, self.stop))
        return slice(start - index.start, stop - index.start), slice(start - self.start, stop - self.start)


def find_held_range(tensor: Any) -> HeldRange:
    """Return this rank's part of a DTensor that `require_supported_parallelism` has accepted."""
    mesh, first_row, is_source = tensor.device_mesh, 0, True
    for axis, placement in enumerate(tensor.placements):
        if placement.is_replicate():
            is_source &= mesh.get_local_rank(axis) == 0
        else:  # The rows are divided as by `torch.chunk`, so the last ranks may have fewer rows, or none.
            first_row = ceil_div(len(tensor), mesh.size(axis)) * mesh.get_local_rank(axis)
    start = first_row * tensor.shape[1:].numel()
    return HeldRange(start, start + local_values(tensor).numel(), is_source)


def find_fsdp_modules(modules: Iterable[nn.Module]) -> list[Any]:
    """Return the modules to which `fully_shard` has been applied."""
    fsdp_module = getattr(sys.modules.get("torch.distributed.fsdp"), "FSDPModule", ())
    return [module for module in modules if isinstance(module, fsdp_module)]


def reshard(fsdp_modules: Iterable[Any]) -> None:
    """Drop the complete copies that FSDP2 keeps after an evaluation, which would hide all writes to the shards."""
    for module in fsdp_modules:
        module.reshard()


def require_supported_parallelism(model: nn.Module, ranks: Collection[int]) -> None:
    """Raise ConfigError unless the model is complete, or FSDP2 has sharded its rows across exactly these ranks.

    Args:
        ranks: The global ranks that form the worker. Empty if this process is a worker by itself.
    """
    if any("_fsdp_wrapped_module" in name for name, _ in model.named_modules()):
        raise _unsupported("the first version of FSDP, FullyShardedDataParallel,")
    stage = getattr(sys.modules.get("torch.distributed.pipelining"), "PipelineStage", None)
    if stage is not None and has_instance(stage):
        raise _unsupported("pipeline parallelism")

    uses_fsdp = bool(find_fsdp_modules(model.modules()))
    parameter: Any
    for name, parameter in model.named_parameters():
        if hasattr(parameter, "ds_id"):
            raise _unsupported("DeepSpeed's ZeRO-3")
        if not is_sharded(parameter):
            continue
        # Tensor parallelism adds a cut, or a dimension of the mesh after the one of FSDP2.
        *replicas, cut = parameter.placements
        cuts_rows = type(cut).__name__ == "Shard" and cut.dim == 0 and all(each.is_replicate() for each in replicas)
        if not (uses_fsdp and cuts_rows):
            raise _unsupported(f"{name} has the placements {parameter.placements}, but tensor parallelism")
        holders = sorted(parameter.device_mesh.mesh.flatten().tolist())
        if holders != sorted(ranks or holders[:1]):
            raise ConfigError(
                f"the ranks {holders} share parameter {name}, but they do not form this worker"
            ).with_hint("apply `fully_shard` across all ranks, and join on each of them without process_group=")


def _unsupported(subject: str) -> LoscarError:
    return ConfigError(f"{subject} is not supported").with_hint(
        "use `fully_shard` with its default placement, or DistributedDataParallel"
    )
