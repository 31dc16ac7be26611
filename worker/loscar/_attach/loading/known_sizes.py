"""Decides from a loader's parts which sizes of a batch are certain without loading it.

Equal sizes so far prove nothing: most sequences of a dataset may reach its length limit, and a `collate_fn` may drop a
rare broken sample.
"""

from __future__ import annotations

import dis
from types import CodeType, FunctionType
from typing import Any

from torch.utils import data

from loscar._attach.deferred.deferred_batch import KnownSizes
from loscar._attach.deferred.safe_types import Structure, library_name

STACKING_FUNCTIONS = {("torch", "default_collate"), ("timm", "fast_collate"), ("timm", "FastCollateMixup")}
STACKING_FUNCTIONS |= {("transformers", "default_data_collator"), ("transformers", "DefaultDataCollator")}

REGROUPING_NAMES = {"zip", "tuple", "list", "dict", "map", "append", "torch", "stack", "tensor", "long", "float"}
RANDOM_SAMPLERS = data.RandomSampler, data.SubsetRandomSampler, data.WeightedRandomSampler


def _only_regroups(code: CodeType) -> bool:
    """Return whether a function has no conditions, and calls nothing that could drop, join or pad samples."""
    has_condition = any("_IF_" in instruction.opname for instruction in dis.get_instructions(code))
    inner = (constant for constant in code.co_consts if isinstance(constant, CodeType))
    return not has_condition and set(code.co_names) <= REGROUPING_NAMES and all(map(_only_regroups, inner))


def _lists_samples(structure: Structure | None, batch_size: int) -> bool:
    """Return whether a sequence in a batch has an item for each sample."""
    if structure is None:
        return False
    is_list = structure.keys is None and len(structure.items) == batch_size
    return is_list or any(_lists_samples(item, batch_size) for item in structure.items)


def find_known_sizes(iterator: Any, structure: Structure | None, batch_size: int) -> KnownSizes | None:
    """Return the sizes that all full batches share, or None if not even the lengths of their lists are certain."""
    collate = iterator._collate_fn
    if library_name(type(collate)) == ("transformers", "RemoveColumnsCollator"):
        collate = collate.data_collator
    is_function = isinstance(collate, FunctionType)
    stacks = library_name(collate if is_function else type(collate)) in STACKING_FUNCTIONS
    regroups = is_function and not (collate.__closure__ or collate.__defaults__) and _only_regroups(collate.__code__)
    if not stacks and _lists_samples(structure, batch_size):
        return KnownSizes.NONE if regroups else None
    # In a random order, samples of unequal shapes would meet in a batch, and could not be stacked.
    sampler = iterator._index_sampler
    mixes_samples = (
        batch_size > 1 and type(sampler) is data.BatchSampler and isinstance(sampler.sampler, RANDOM_SAMPLERS)
    )
    if (stacks or regroups) and (mixes_samples or type(iterator._dataset) is data.TensorDataset):
        return KnownSizes.ALL
    return KnownSizes.LENGTH if stacks else KnownSizes.NONE
