"""Finds the model that an optimizer trains, among all objects of the process."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Sequence
from itertools import count
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import nn
from torch.optim import Optimizer

from loscar._hooks.heap import live_instances
from loscar._hooks.optimizer import OPTIMIZER_INIT, parameters_of
from loscar._hooks.patches import Patches
from loscar._hooks.tensors import iter_tensors
from loscar._sync.worker import Worker
from loscar._torch.master_weights import reject_master_weights
from loscar._torch.module_wrappers import ExtraTensors, ModelWithTensors, iter_wrapped_modules
from loscar._torch.shadow_weights import find_exact_copies, unwrap_optimizer
from loscar_core.errors import ConfigError

_creation_index: WeakKeyDictionary[Optimizer, int] = WeakKeyDictionary()
_creation_counter = count()
_initial_states: WeakKeyDictionary[Optimizer, object] = WeakKeyDictionary()  # Until the optimizer's first step.


def watch_optimizers(patches: Patches) -> None:
    """Record the order in which optimizers are created, which is the same on all machines."""

    def on_init(init: Callable[..., None], optimizer: Optimizer, /, *args: Any, **kwargs: Any) -> None:
        init(optimizer, *args, **kwargs)
        _creation_index[optimizer] = next(_creation_counter)
        _initial_states[optimizer] = optimizer.state

    patches.wrap(OPTIMIZER_INIT, on_init)
    patches.callback(_initial_states.clear)


def record_step(optimizer: Optimizer) -> None:
    """Let `has_stepped` know that `optimizer` has taken a step."""
    _initial_states.pop(optimizer, None)


def is_in_open_session(worker: Worker, optimizer: Optimizer) -> bool:
    """Return whether `worker` is open and averages any parameter that `optimizer` trains."""
    return not worker.closed and not set(worker.flat_model.parameters).isdisjoint(trainable_parameters(optimizer))


def has_stepped(optimizer: Optimizer) -> bool:
    """Return whether the optimizer has a state from earlier steps, which it has taken itself or loaded."""
    # Every load replaces `state`, whereas bitsandbytes does not call PyTorch's hooks for loads.
    if _initial_states.get(optimizer) is optimizer.state:
        return False
    # Accelerate loads a new optimizer's own state, steps may be skipped, and nothing is observed before `attach`.
    # Without gradients, a state consists of constants and copies of the weights. Quantized tensors cannot be compared.
    copies = find_exact_copies(optimizer)
    tensors = (tensor for tensor in iter_tensors(list(optimizer.state.values())) if tensor not in copies)
    return any(type(t) is not torch.Tensor or (t.flatten() != t.flatten()[:1]).any() for t in tensors)


def all_parameters(optimizers: Iterable[Optimizer]) -> list[torch.Tensor]:
    return [p for optimizer in optimizers for p in parameters_of(optimizer)]


def trainable_parameters(optimizer: Optimizer) -> list[torch.Tensor]:
    return [p for p in parameters_of(optimizer) if p.requires_grad]


def find_model(optimizers: Sequence[Optimizer], called: Collection[int] = ()) -> nn.Module:
    """Return a module that has all tensors that the optimizers train, including tensors that belong to no module.

    Args:
        optimizers: The optimizer that is about to step, followed by the script's other optimizers.
        called: The IDs of the outermost modules that the training calls.

    Raises:
        ConfigError: If an optimizer trains a copy of a model's weights, or if different machines could put the tensors
            of two optimizers in different orders.
    """
    modules = [m for m in live_instances(nn.Module) if not isinstance(m, ModelWithTensors | ExtraTensors)]
    owned = {id(p): p for module in modules for p in module.parameters(recurse=False)}
    optimized = {id(p): p for p in all_parameters(optimizers)}
    unowned = [p for key, p in optimized.items() if key not in owned]
    reject_master_weights(unowned, modules, (p for key, p in owned.items() if p.requires_grad and key not in optimized))

    trained = {key for key, p in optimized.items() if p.requires_grad and key in owned}
    ids_by_module = [({id(p) for p in m.parameters() if p.requires_grad}, m) for m in modules]
    if owners := [(ids, module) for ids, module in ids_by_module if trained and trained <= ids]:
        _, model = max(owners, key=lambda owner: (-len(owner[0]), _rank(owner[1], called)))
    else:
        model = nn.ModuleList()
        for key in map(id, _order_tensors(optimizers, trained, first=optimizers[0])):
            # Take the largest module that has the next parameter and no parameter outside the remaining ones.
            if key in trained:
                owners = [(ids, module) for ids, module in ids_by_module if key in ids and ids <= trained]
                covered, module = max(owners, key=lambda owner: (len(owner[0]), _rank(owner[1], called)))
                model.append(module)
                trained -= covered
    tensors = _order_tensors(optimizers, set(map(id, unowned)))
    return ModelWithTensors(model, tensors) if tensors else model


def _rank(module: nn.Module, called: Collection[int]) -> tuple[float, ...]:
    """Return a key that is highest for the model among modules with the same trainable parameters.

    A module with `save_pretrained` comes first, so that tensor names match the library's files. Next is the innermost
    that contains the training's calls, because a moving average may hold the model too. The outermost is the default.
    """
    is_called = [any(id(inner) in called for inner in iter_wrapped_modules(part)) for part in module.modules()]
    if hasattr(module, "save_pretrained"):
        return math.inf, len(is_called)
    num_shapes = len({p.shape for p in module.parameters() if not nn.parameter.is_lazy(p)})
    # A frozen backbone belongs to the model even if it runs without gradients. Unlike a copy, it adds shapes.
    return sum(is_called), num_shapes, -len(is_called) if any(is_called) else len(is_called)


def _order_tensors(optimizers: Iterable[Optimizer], ids: set[int], first: object = None) -> list[torch.Tensor]:
    """Return the trained tensors with these IDs in the same order on all machines, beginning with those of `first`."""
    groups: dict[tuple[bool, str, int], list[torch.Tensor]] = {}
    for optimizer in map(unwrap_optimizer, optimizers):
        if tensors := [p for p in trainable_parameters(optimizer) if id(p) in ids]:
            key = optimizer is not first, str([p.shape for p in tensors]), _creation_index.get(optimizer, -1)
            if list(map(id, groups.setdefault(key, tensors))) != list(map(id, tensors)):
                raise ConfigError("two optimizers train tensors that look alike, and no module has both").with_hint(
                    "create the optimizers inside the `attach` block, so that all machines agree on their order"
                )
    return list({id(p): p for key in sorted(groups) for p in groups[key]}.values())
