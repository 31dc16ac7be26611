"""Finds the model that an optimizer trains, by searching the objects that the garbage collector tracks."""

from __future__ import annotations

import gc
from collections.abc import Iterable
from itertools import chain, pairwise
from typing import TypeVar

import torch
from torch import nn
from torch.optim import Optimizer

from loscar.session import Session
from loscar_core.errors import ConfigError

T = TypeVar("T")


def live_instances(cls: type[T]) -> list[T]:
    """Return all instances of `cls` in this process."""
    num_frozen = gc.get_freeze_count()  # gc.get_objects() omits frozen objects.
    gc.unfreeze()
    instances = [obj for obj in gc.get_objects() if issubclass(type(obj), cls)]
    if num_frozen:
        gc.freeze()
    return instances


def is_in_open_session(session: Session, optimizer: Optimizer) -> bool:
    """Return whether `session` is open and averages any parameter that `optimizer` trains."""
    joined_ids = {id(p) for p in session._flat_model._parameters}
    return not session.closed and any(id(p) in joined_ids for p in trainable_parameters(optimizer))


def has_stepped(optimizer: Optimizer) -> bool:
    """Return whether the optimizer's state shows a past step. A state with a step count of 0 does not."""
    parameters = (p for group in optimizer.param_groups for p in group["params"])
    return any(optimizer.state[p].get("step", 1) > 0 for p in parameters if p in optimizer.state)


def trainable_parameters(optimizer: Optimizer) -> list[torch.Tensor]:
    return [p for group in optimizer.param_groups for p in group["params"] if p.requires_grad]


def find_model(optimizers: Iterable[Optimizer]) -> nn.Module:
    """Return the module whose parameters the optimizers train, or a `ModuleList` if no single module has them all.

    Among modules with the same trainable parameters, one that has `save_pretrained` is preferred, so that tensor names
    match the library's files. Otherwise the outermost module is chosen.

    Args:
        optimizers: The optimizer that is about to step, followed by the script's other optimizers.

    Raises:
        ConfigError: If a parameter of the first optimizer belongs to no module, or if two other optimizers train
            parameters of equal shapes, which different machines could put in different orders.
    """
    modules = [({id(p) for p in m.parameters() if p.requires_grad}, m) for m in live_instances(nn.Module)]
    owned_ids = set().union(*(ids for ids, _ in modules))
    distinct = {frozenset(map(id, parameters)): parameters for parameters in map(trainable_parameters, optimizers)}
    first, *others = distinct.values()
    if not owned_ids.issuperset(map(id, first)):
        raise ConfigError("no module has all parameters that the optimizer trains").with_hint(
            "join with a module that has them: loscar.join(…, optimizer=…)"
        )
    others = [parameters for parameters in others if owned_ids.issuperset(map(id, parameters))]
    others.sort(key=_shapes)  # The order must be the same on all machines.
    remaining = dict.fromkeys(map(id, chain(first, *others)))  # An ordered set.

    candidates = [(len(ids), module) for ids, module in modules if remaining.keys() <= ids]
    if candidates:
        min_size = min(size for size, _ in candidates)
        smallest = (module for size, module in candidates if size == min_size)
        return max(smallest, key=lambda m: (hasattr(m, "save_pretrained"), sum(1 for _ in m.modules())))

    if any(_shapes(a) == _shapes(b) for a, b in pairwise(others)):
        raise ConfigError("two optimizers train models that look alike, so machines could confuse them").with_hint(
            "join with a module that has both by name, such as nn.ModuleDict: loscar.join(…, optimizer=…)"
        )
    combined = nn.ModuleList()
    while remaining:
        # Take the largest module that has the next parameter and no parameter outside the remaining ones.
        next_id = next(iter(remaining))
        owners = [(ids, module) for ids, module in modules if next_id in ids and ids <= remaining.keys()]
        covered, module = max(owners, key=lambda owner: len(owner[0]))
        combined.append(module)
        remaining = {key: None for key in remaining if key not in covered}
    return combined


def _shapes(parameters: list[torch.Tensor]) -> list[list[int]]:
    return [list(p.shape) for p in parameters]
