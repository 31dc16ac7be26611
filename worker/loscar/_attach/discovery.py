"""Finds the model."""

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


def live_instances(kind: type[T]) -> list[T]:
    """All objects of a class in this process."""
    frozen = gc.get_freeze_count()  # they are hidden
    gc.unfreeze()
    found = [each for each in gc.get_objects() if issubclass(type(each), kind)]
    if frozen:
        gc.freeze()
    return found


def is_in_open_session(session: Session, optimizer: Optimizer) -> bool:
    """Whether what this optimizer trains is in that session, which is still open."""
    joined = {id(p) for p in session._view._parameters}
    return not session.closed and any(id(p) in joined for p in trainable_parameters(optimizer))


def has_stepped(optimizer: Optimizer) -> bool:
    """Whether its state says so. Some have a state from the beginning, with a count of 0."""
    parameters = (p for group in optimizer.param_groups for p in group["params"])
    return any(optimizer.state[p].get("step", 1) > 0 for p in parameters if p in optimizer.state)


def trainable_parameters(optimizer: Optimizer) -> list[torch.Tensor]:
    return [p for group in optimizer.param_groups for p in group["params"] if p.requires_grad]


def find_model(optimizers: Iterable[Optimizer]) -> nn.Module:
    """The module whose parameters these train; several as a list, if no module has them all.

    Of modules with the same trained parameters it is the outermost that can be saved by itself, so that names are those
    in the library's files, or else the innermost, since losses and trainers may hold a model too.

    Raises:
        ConfigError: the first optimizer trains what no module has, or two train models that look alike, so that another
            machine might take one for the other.
    """
    own = [({id(p) for p in module.parameters() if p.requires_grad}, module) for module in live_instances(nn.Module)]
    held = set().union(*(ids for ids, _ in own))
    first, *others = {frozenset(map(id, parts)): parts for parts in map(trainable_parameters, optimizers)}.values()
    if not held.issuperset(map(id, first)):
        raise ConfigError("no module has all parameters that the optimizer trains").with_hint(
            "join with a module that has them: loscar.join(…, optimizer=…)"
        )
    # In the same order on all machines.
    by_shape = sorted(
        ([list(p.shape) for p in parts], id(parts), parts) for parts in others if held.issuperset(map(id, parts))
    )
    left = dict.fromkeys(map(id, chain(first, *(parts for *_, parts in by_shape))))
    able = [(len(ids), module) for ids, module in own if left.keys() <= ids]
    if able:
        least = min(size for size, _ in able)
        nearest = (module for size, module in able if size == least)
        return max(nearest, key=lambda m: (hasattr(m, "save_pretrained"), sum(1 for _ in m.modules())))
    if any(one == other for (one, *_), (other, *_) in pairwise(by_shape)):
        raise ConfigError("two optimizers train models that look alike: which is which on another machine?").with_hint(
            "join with a module that has both by name, such as nn.ModuleDict: loscar.join(…, optimizer=…)"
        )
    found = nn.ModuleList()
    while left:
        parts, module = max(
            ((ids, m) for ids, m in own if next(iter(left)) in ids <= left.keys()), key=lambda e: len(e[0])
        )
        found.append(module)
        left = {p: None for p in left if p not in parts}
    return found
