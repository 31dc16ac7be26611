"""Decides from a loader's parts which sizes of a batch are certain without loading it.

Equal sizes so far prove nothing: most sequences of a dataset may reach its length limit, and a `collate_fn` may drop a
rare broken sample.
"""

from __future__ import annotations

import inspect
from types import CodeType, FunctionType
from typing import Any

from torch.utils import data

from loscar._attach.answers import Answer
from loscar._attach.deferred.deferred_batch import KnownSizes
from loscar._attach.deferred.safe_types import flatten, iter_sequences, library_name
from loscar._hooks.bytecode import has_condition
from loscar._hooks.loader import LoaderEpoch

STACKING_FUNCTIONS = {("torch", "default_collate"), ("timm", "fast_collate"), ("timm", "FastCollateMixup")}
STACKING_FUNCTIONS |= {("transformers", "default_data_collator"), ("transformers", "DefaultDataCollator")}

STACKING_NAMES = {"zip", "tuple", "list", "dict", "map", "append", "torch", "stack", "tensor", "long", "float"}
"""A function without conditions that uses only these names can neither pad nor join its samples."""

RANDOM_SAMPLERS = data.RandomSampler, data.SubsetRandomSampler, data.WeightedRandomSampler


def _list_names(code: CodeType, variables: dict[str, Any]) -> set[str]:
    """Return the names in a function and its helpers, and "if" if any of them has a condition or a `try`."""
    names = {*code.co_names, *code.co_freevars, *(["if"] if has_condition(code) else [])}
    helpers = (variables.pop(name, None) for name in code.co_names)
    inner = [f.__code__ for f in helpers if isinstance(f, FunctionType) and library_name(f)[0] != "torch"]
    inner += [constant for constant in code.co_consts if isinstance(constant, CodeType)]
    return names.union(*(_list_names(other, variables) for other in inner))


def find_known_sizes(loader: LoaderEpoch, batch: object, batch_size: int) -> tuple[Answer, KnownSizes]:
    """Return whether the `collate_fn` keeps all samples and keys, and which sizes full batches share with `batch`."""
    # The collate function decides the shapes, and those of PyTorch and Transformers are known.
    collate = loader.collate
    if library_name(type(collate)) == ("transformers", "RemoveColumnsCollator"):
        collate = collate.data_collator
    package, name = library_name(collate if hasattr(collate, "__name__") else type(collate))
    stacks = (package, name) in STACKING_FUNCTIONS
    if not stacks:
        if package in ("torch", "transformers"):
            return Answer.YES, KnownSizes.NONE  # Their other functions pad or join the samples.

        # The script's own function is judged by the names that it uses. It may drop or pad samples.
        function = collate if hasattr(collate, "__code__") else getattr(collate, "func", collate.__call__)
        if not hasattr(function, "__code__"):
            return Answer.UNKNOWN, KnownSizes.NONE
        methods = inspect.getmembers(type(getattr(function, "__self__", None)), inspect.isfunction)
        names = _list_names(function.__code__, function.__globals__ | dict(methods))
        if names & {"if", "filter", "filterfalse", "compress"}:
            return Answer.UNKNOWN, KnownSizes.NONE
        tensors, structure = flatten(batch)
        has_rows = all(tensor.shape[:1] == (batch_size,) for tensor in tensors)
        lists_samples = any(len(sequence.items) == batch_size for sequence in iter_sequences(structure))
        if lists_samples or not (has_rows and names <= STACKING_NAMES):
            return Answer.YES, KnownSizes.NONE

    # In a random order, samples of unequal shapes would meet in a batch, and could not be stacked.
    sampler = loader.sampler
    is_shuffled = isinstance(sampler, RANDOM_SAMPLERS) or (type(sampler) is data.DistributedSampler and sampler.shuffle)
    if (is_shuffled and batch_size > 1) or type(loader.dataset) is data.TensorDataset:
        return Answer.YES, KnownSizes.ALL
    return Answer.YES, KnownSizes.LENGTH if stacks else KnownSizes.NONE
