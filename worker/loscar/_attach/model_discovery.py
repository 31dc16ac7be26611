"""Finds the model that an optimizer trains, by searching the objects that the garbage collector tracks."""

from __future__ import annotations

import gc
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from itertools import chain, compress, count, pairwise, starmap
from typing import Any, TypeVar
from weakref import WeakKeyDictionary

import torch
from torch import nn
from torch.optim import Optimizer

from loscar._torch.master_weights import reject_master_weights
from loscar._torch.module_wrappers import ExtraTensors, ModelWithTensors
from loscar._torch.optimizer_hooks import parameters_of
from loscar._torch.patches import Patches
from loscar._torch.shadow_weights import unwrap_optimizer
from loscar.session import Session
from loscar_core.errors import ConfigError

T = TypeVar("T")

_creation_index: WeakKeyDictionary[Optimizer, int] = WeakKeyDictionary()
_creation_counter = count()
_search_result: ContextVar[tuple[tuple[type, ...], Sequence[Any]]] = ContextVar("search_result", default=((), ()))


def record_optimizer_order(patches: Patches) -> None:
    """Record the order in which optimizers are created, which is the same on all machines."""

    def on_init(init: Callable[..., None], optimizer: Optimizer, /, *args: Any, **kwargs: Any) -> None:
        init(optimizer, *args, **kwargs)
        _creation_index[optimizer] = next(_creation_counter)

    patches.replace(Optimizer, "__init__", on_init)


def subclasses_of(cls: type) -> set[type]:
    """Return `cls` and all classes that derive from it."""
    return {cls}.union(*map(subclasses_of, type.__subclasses__(cls)))


def _search(classes: set[type]) -> list[Any]:
    """Return the objects of these exact types that the garbage collector tracks.

    The list of all objects also holds the tuples that other threads are still building, which makes those threads fail.
    It is therefore filled, filtered and cleared within one call of `list`, which runs no Python code and so never lets
    another thread run. `gc.get_referrers` is safe too, but slow for the hundreds of subclasses of `nn.Module`.
    """
    class_ids = set(map(id, classes))
    objects: list[Any] = []
    fill = map(objects.extend, starmap(gc.get_objects, [()]))
    matches = compress(objects, map(class_ids.__contains__, map(id, map(type, objects))))
    clear = starmap(objects.clear, [()])
    num_frozen = gc.get_freeze_count()  # The search omits frozen objects.
    gc.unfreeze()
    results = list(chain(fill, matches, clear))
    if num_frozen:
        gc.freeze()
    return results[1:-1]  # Without the results of `fill` and `clear`.


@contextmanager
def single_search(*bases: type) -> Iterator[None]:
    """Within this block, let `live_instances` answer for these classes from one search, which is made on entry."""
    classes = set(chain.from_iterable(map(subclasses_of, bases)))
    instances = _search(classes)
    token = _search_result.set((bases, instances))
    try:
        yield
    finally:
        _search_result.reset(token)
        instances.clear()  # The I/O thread's tasks have copied the context, and would keep all models alive.


def live_instances(cls: type[T]) -> list[T]:
    """Return all instances of `cls` in this process. A search takes a tenth of a second or more."""
    bases, instances = _search_result.get()
    if not issubclass(cls, bases):
        return _search(subclasses_of(cls))
    return [instance for instance in instances if issubclass(type(instance), cls)]


def is_in_open_session(session: Session, optimizer: Optimizer) -> bool:
    """Return whether `session` is open and averages any parameter that `optimizer` trains."""
    joined_ids = {id(p) for p in session.internals.flat_model.parameters}
    return not session.closed and any(id(p) in joined_ids for p in trainable_parameters(optimizer))


def has_stepped(optimizer: Optimizer) -> bool:
    """Return whether the optimizer's state shows a past step. A state with a step count of 0 does not."""
    return any(optimizer.state[p].get("step", 1) > 0 for p in parameters_of(optimizer) if p in optimizer.state)


def trainable_parameters(optimizer: Optimizer) -> list[torch.Tensor]:
    return [p for p in parameters_of(optimizer) if p.requires_grad]


def find_model(optimizers: Sequence[Optimizer]) -> nn.Module:
    """Return a module that has all tensors that the optimizers train, including tensors that belong to no module.

    Args:
        optimizers: The optimizer that is about to step, followed by the script's other optimizers.

    Raises:
        ConfigError: If an optimizer trains a copy of a model's weights, or if different machines could put the tensors
            of two optimizers in different orders.
    """
    modules = [m for m in live_instances(nn.Module) if not isinstance(m, ModelWithTensors | ExtraTensors)]
    owned = {id(p): p for module in modules for p in module.parameters(recurse=False)}
    optimized = {id(p): p for optimizer in optimizers for p in parameters_of(optimizer)}
    unowned = [p for key, p in optimized.items() if key not in owned]
    reject_master_weights(unowned, modules, (p for key, p in owned.items() if p.requires_grad and key not in optimized))

    groups = [[p for p in trainable_parameters(optimizer) if id(p) in owned] for optimizer in optimizers]
    model = _find_owner([group for group in groups if group], modules) if any(groups) else nn.Module()
    tensors = _order_unowned_tensors(optimizers, set(map(id, unowned)))
    return ModelWithTensors(model, tensors) if tensors else model


def _order_unowned_tensors(optimizers: Iterable[Optimizer], unowned_ids: set[int]) -> list[torch.Tensor]:
    """Return the trained tensors that belong to no module, in an order that is the same on all machines."""
    groups: dict[tuple[int, str], list[torch.Tensor]] = {}
    for optimizer in map(unwrap_optimizer, optimizers):
        if tensors := [p for p in trainable_parameters(optimizer) if id(p) in unowned_ids]:
            known = groups.setdefault((_creation_index.get(optimizer, -1), str(_shapes(tensors))), tensors)
            if list(map(id, known)) != list(map(id, tensors)):
                raise ConfigError("two optimizers train tensors that look alike and belong to no module").with_hint(
                    "create the optimizers inside the `attach` block, so that all machines agree on their order"
                )
    return list({id(p): p for key in sorted(groups) for p in groups[key]}.values())


def _find_owner(groups: Iterable[list[torch.Tensor]], all_modules: Iterable[nn.Module]) -> nn.Module:
    """Return the module that has all the given parameters, or a `ModuleList` if no single module has them all.

    Among modules with the same trainable parameters, one that has `save_pretrained` is preferred, so that tensor names
    match the library's files. Otherwise the outermost module is chosen.

    Args:
        groups: The parameters of each optimizer. The first group comes first in a `ModuleList`.
        all_modules: The modules to choose from.

    Raises:
        ConfigError: If two later groups have equal shapes, so that machines could put them in different orders.
    """
    modules = [({id(p) for p in m.parameters() if p.requires_grad}, m) for m in all_modules]
    first, *others = {frozenset(map(id, parameters)): parameters for parameters in groups}.values()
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
