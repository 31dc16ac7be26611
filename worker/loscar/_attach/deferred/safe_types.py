"""The types that can hold stand-ins. A batch or a model's call with any other type is loaded or computed in full.

A container is safe if its items are its whole state, so that a new one with other items has nothing of the old batch.
"""

from __future__ import annotations

from collections import OrderedDict, UserDict
from collections.abc import Iterable, Iterator
from enum import Enum
from functools import lru_cache
from numbers import Number
from types import EllipsisType, NoneType
from typing import Any, NamedTuple

import torch
from torch import Tensor

SEQUENCES = tuple, list, torch.Size
MAPPINGS = dict, OrderedDict
CONTAINER_BASES: Any = tuple, list, dict, slice, UserDict

LIBRARY_BATCHES = {("transformers", "BatchEncoding"), ("transformers", "BatchFeature")}
LIBRARY_OUTPUTS = {("transformers", "ModelOutput"), ("diffusers", "BaseOutput")}
"""Mappings of other libraries, by package and name. Each model has its own subclass of the outputs."""

LIBRARY_CACHES = {("transformers", "Cache")}
"""Language models return these objects even in training, where scripts ignore them."""

CONSTANTS = NoneType, str, int, float, EllipsisType, range, Enum, torch.dtype, torch.device, torch.memory_format, Number
"""The immutable values that the arguments of a call may hold beside tensors."""


class Structure(NamedTuple):
    """The type of a container, the keys of a mapping, and the structures of the items. That of a leaf is None."""

    cls: Any
    keys: tuple[Any, ...] | None
    items: tuple[Structure | None, ...]


def library_name(definition: Any) -> tuple[str, str]:
    """Return the package and the name of a class or function, by which it is recognized without an import."""
    return str(definition.__module__).partition(".")[0], definition.__name__


def derives_from(value: object, classes: set[tuple[str, str]]) -> bool:
    return not classes.isdisjoint(map(library_name, type(value).__mro__))


def is_dense_tensor(value: object) -> bool:
    """Return whether `value` is an ordinary tensor, to which the script has attached nothing."""
    if type(value) is not Tensor or (vars(value) and not all(name.startswith("_") for name in vars(value))):
        return False
    return value.layout is torch.strided and not (value.is_nested or value.is_quantized)


def describe_type(value: object) -> str:
    return "a tensor that is not plain dense data" if type(value) is Tensor else f"the type `{type(value).__name__}`"


def _split_container(value: Any) -> tuple[tuple[Any, ...] | None, Iterable[Any]] | None:
    """Return the keys and the items of a safe container, or None for any other value."""
    cls = type(value)
    if not isinstance(value, CONTAINER_BASES):
        return None

    if cls in SEQUENCES or cls.__module__ == "torch.return_types":
        return None, value
    if cls is dict:
        return tuple(value), value.values()
    if cls is slice:
        return None, (value.start, value.stop, value.step)

    # A named tuple or a mapping can be rebuilt from its items only if it has no other state.
    if isinstance(value, tuple) and hasattr(cls, "_make"):
        return None if getattr(value, "__dict__", None) else (None, value)
    if cls in MAPPINGS or library_name(cls) in LIBRARY_BATCHES or derives_from(value, LIBRARY_OUTPUTS):
        # A tokenizer's result, for example, may keep the words of its batch beside the items.
        attributes = {name for name, state in getattr(value, "__dict__", {}).items() if state is not None}
        return (tuple(value.keys()), value.values()) if attributes <= {"data", *value.keys()} else None
    return None


def flatten(value: object) -> tuple[list[Any], Structure | None]:
    """Return the leaves of nested safe containers, and their structure. An unfamiliar container is a leaf."""
    if isinstance(value, Tensor):
        return [value], None
    leaves: list[Any] = []
    return leaves, _append_leaves(value, leaves)


def flatten_arguments(args: Any, kwargs: dict[str, Any]) -> tuple[list[Any], Structure | None]:
    """Return `flatten((args, kwargs))`, but faster for the usual call whose arguments are no containers."""
    leaves = [*args, *kwargs.values()]
    structure = _find_flat_structure(tuple(map(type, leaves)), tuple(kwargs))
    return (leaves, structure) if structure else flatten((args, kwargs))


@lru_cache(maxsize=256)
def _find_flat_structure(types: tuple[type, ...], keys: tuple[str, ...]) -> Structure | None:
    if any(issubclass(cls, CONTAINER_BASES) for cls in types):
        return None
    return flatten(((None,) * (len(types) - len(keys)), dict.fromkeys(keys)))[1]


def _append_leaves(value: object, leaves: list[Any]) -> Structure | None:
    if isinstance(value, Tensor) or (container := _split_container(value)) is None:
        leaves.append(value)
        return None
    keys, items = container
    return Structure(type(value), keys, tuple([_append_leaves(item, leaves) for item in items]))


def unflatten(leaves: Iterator[Any], structure: Structure | None) -> Any:
    """Return new containers of the given structure, which hold the next values of `leaves`."""
    if structure is None:
        return next(leaves)
    cls, items = structure.cls, [unflatten(leaves, inner) if inner else next(leaves) for inner in structure.items]
    if structure.keys is None:
        return slice(*items) if cls is slice else getattr(cls, "_make", cls)(items)
    mapping = dict(zip(structure.keys, items, strict=True))
    return cls(**mapping) if hasattr(cls, "__dataclass_fields__") else cls(mapping)


def unflatten_arguments(leaves: list[Any], structure: Any) -> tuple[Any, dict[str, Any]]:
    """Undo `flatten_arguments`, and faster than `unflatten` if the arguments are no containers."""
    args, kwargs = structure.items
    if any(args.items) or any(kwargs.items):
        return unflatten(iter(leaves), structure)  # type: ignore[no-any-return]
    return leaves[: len(args.items)], dict(zip(kwargs.keys, leaves[len(args.items) :], strict=True))


def flatten_like(value: Any, structure: Structure | None) -> list[Any]:
    """Return the leaves of `value` in the order of the keys in `structure`. Raises ValueError if it has other items."""
    if structure is None:
        return [value]
    keys, items = _split_container(value) or ((), ())
    if structure.keys is not None:
        items = [value[key] for key in structure.keys] if set(keys or ()) == set(structure.keys) else ()
    return [leaf for item, inner in zip(items, structure.items, strict=True) for leaf in flatten_like(item, inner)]


def describe_layout(leaves: list[Any], structure: Structure | None) -> object:
    """Return a value that is equal for two results of `flatten` if they differ only in sizes and values."""
    return structure, [(leaf.dtype, leaf.dim()) if isinstance(leaf, Tensor) else type(leaf) for leaf in leaves]


def iter_sequences(structure: Structure | None) -> Iterator[Structure]:
    """Yield the structures of all tuples and lists in a container, and of the container itself if it is one."""
    if structure is not None:
        if structure.cls in SEQUENCES:
            yield structure
        for item in structure.items:
            yield from iter_sequences(item)
