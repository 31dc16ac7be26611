"""Keeps an optimizer's own copies of the weights ("shadow weights") consistent with merges.

Examples are Schedule-Free's z, Lookahead's slow weights, and float32 master copies of low-precision weights. If a merge
changed only the model, the next optimizer steps would silently undo it. Every merge is therefore also applied to these
copies. `loscar._torch.merge_check` detects the copies that are not found here.
"""

from __future__ import annotations

import threading
import weakref
from collections.abc import Hashable, Iterable, Iterator, Sequence
from contextlib import ExitStack
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.optim import LBFGS, Optimizer

from loscar._hooks.optimizer import parameters_of
from loscar._torch.host_copy import HostCopy, copy_to_host
from loscar._torch.master_weights import reject_master_weights
from loscar._torch.sharding import is_sharded, local_values
from loscar_core.errors import ConfigError

MAX_SHADOW_RELATIVE_DISTANCE = 0.5
"""Largest distance from the parameters, relative to their norm, at which a new optimizer state counts as a copy.

Moments and other states are much further away.
"""

KNOWN_STATE_KEYS = frozenset(("step", "exp_avg", "exp_avg_sq", "max_exp_avg_sq", "square_avg", "momentum_buffer"))
"""PyTorch's states that are never copies, although they may happen to be near parameters that start at zero."""

NUM_COMPARED_VALUES = 1 << 12
"""Number of leading values of each tensor from which the distance to its parameter is computed."""

_StatePath = tuple[Hashable, ...]
"""The keys and indices that lead to a tensor in an optimizer's state, without the parameter that it belongs to."""


class _StateEntry(NamedTuple):
    """The tensor `container[key]` in an optimizer's state, which belongs to parameter number `parameter_index`."""

    parameter_index: int
    container: Any
    key: Hashable


def unwrap_optimizer(optimizer: Optimizer) -> Optimizer:
    """Return the innermost optimizer. Wrappers such as Accelerate's skip steps during gradient accumulation."""
    while isinstance(inner := getattr(optimizer, "optimizer", None), Optimizer):
        optimizer = inner
    return optimizer


def is_schedule_free(optimizer: Optimizer) -> bool:
    """Return whether the optimizer has the methods that switch the model between trained and averaged weights."""
    return all(callable(getattr(optimizer, name, None)) for name in ("train", "eval"))


def averaged_weights(optimizers: Iterable[Any]) -> ExitStack:
    """Return a context in which the model has the weights that schedule-free optimizers evaluate.

    The final model must be made from those weights, because loading it resets the copies from which they are computed.
    """
    undo = ExitStack()
    for optimizer in optimizers:
        if is_schedule_free(optimizer):
            sums = [p.data.sum(dtype=torch.float32).item() for p in parameters_of(optimizer)]
            optimizer.eval()
            if sums != [p.data.sum(dtype=torch.float32).item() for p in parameters_of(optimizer)]:
                undo.callback(optimizer.train)  # The script had not switched the mode itself.
    return undo


def find_exact_copies(optimizer: Optimizer) -> dict[Tensor, Tensor]:
    """Return the tensors in an optimizer's state that are copies of the current weights, each with its parameter."""
    by_key: dict[Hashable, dict[Tensor, Tensor]] = {}
    for p in parameters_of(optimizer):
        for key, value in optimizer.state.get(p, {}).items():
            if type(value) in (Tensor, nn.Parameter) and not value.is_sparse and value.shape == p.shape:
                by_key.setdefault(key, {})[value] = p
    copies: dict[Tensor, Tensor] = {}
    for pairs in by_key.values():  # A single parameter proves nothing, because a zero bias equals its new moments.
        if all(torch.allclose(value.to(p), p) for value, p in pairs.items()) and any(map(Tensor.any, pairs)):
            copies |= pairs
    return copies


class ShadowWeights:
    """Finds copies of the parameters in optimizer states, and stores them in flat tensors laid out like the model's.

    Args:
        storage_offsets: For each parameter, the index of the flat tensor that holds it and its offset there.
    """

    def __init__(self, parameters: Sequence[Tensor], storage_offsets: Sequence[tuple[int, int]]) -> None:
        self._parameters = parameters
        self._storage_offsets = storage_offsets
        self._index_by_id = {id(p): index for index, p in enumerate(parameters)}
        self._optimizers: dict[int, Optimizer] = {}
        self._unrelated: weakref.WeakKeyDictionary[Optimizer, int] = weakref.WeakKeyDictionary()  # With its thread.
        self._structures: dict[int, tuple[int, list[_StatePath]]] = {}  # Of each state at the last scan, by its owner.
        self._is_shadow: dict[tuple[int, _StatePath], bool] = {}  # By optimizer id and path.
        self._pending_distances: dict[tuple[int, _StatePath], HostCopy] = {}  # A GPU may still be computing these.
        self._flat: dict[tuple[int, _StatePath], dict[int, Tensor]] = {}

    def release(self) -> None:
        """Stop applying merges to the optimizers' copies of the weights."""
        self._flat.clear()
        self._optimizers.clear()

    def before_step(self, optimizer: Optimizer) -> None:
        """Prepare the state of a new optimizer of the model."""
        if self._is_new(optimizer):
            self.match_memory_order(optimizer)

    def _is_new(self, optimizer: Optimizer) -> bool:
        """Return whether `optimizer` trains this model and is not tracked yet.

        Optimizers of other models may step in other threads, so their steps must not touch the tracked state.
        """
        if id(optimizer) in self._optimizers or optimizer in self._unrelated:
            return False
        if any(id(p) in self._index_by_id for p in parameters_of(optimizer)):
            return True
        self._unrelated[optimizer] = threading.get_ident()
        return False

    def match_memory_order(self, optimizer: Optimizer) -> None:
        """Give gradients and optimizer states the memory order of their parameters, which joining may have changed.

        Otherwise a fused step would mix up the elements.
        """
        for p in self._parameters:
            for tensor in (p.grad, *optimizer.state.get(p, {}).values()):
                if type(tensor) is not Tensor or tensor.layout is not torch.strided:
                    continue
                if tensor.shape == p.shape and tensor.stride() != p.stride():
                    tensor.data = tensor.new_empty_strided(p.shape, p.stride()).copy_(tensor)

    def after_step(self, optimizer: Optimizer) -> None:
        """Track a new optimizer of the model. Raises ConfigError if the optimizer cannot work with merges."""
        if not self._is_new(optimizer):
            return
        if isinstance(optimizer, LBFGS) and optimizer.param_groups[0]["line_search_fn"] is None:
            raise ConfigError("LBFGS without a line search can diverge after averaging").with_hint(
                'use LBFGS(…, line_search_fn="strong_wolfe"), or another optimizer'
            )
        self._optimizers[id(optimizer)] = optimizer

    def reject_trained_copies(self) -> None:
        """Raise ConfigError if no optimizer trains the model, and an optimizer of this thread trains a copy of it."""
        if not self._optimizers:
            thread_id = threading.get_ident()
            optimizers = (reference() for reference in self._unrelated.keyrefs())  # Other threads may add entries.
            own = [other for other in optimizers if other is not None and self._unrelated[other] == thread_id]
            reject_master_weights([p for optimizer in own for p in parameters_of(optimizer)], (), self._parameters)

    def trains_model(self, optimizer: Optimizer) -> bool:
        """Return whether `optimizer` trains this model, also before its first step."""
        return self.is_tracking(optimizer) or self._is_new(optimizer)

    def is_tracking(self, optimizer: Optimizer) -> bool:
        """Return whether `optimizer` has taken a step on this model."""
        return id(optimizer) in self._optimizers

    def find_shadow_weights(self, storages: Sequence[Tensor], *, wait: bool = False) -> None:
        """Find new or reallocated copies of the weights in optimizer states. Call this before each merge.

        Without `wait`, a GPU may still be comparing a new state with the parameters, so a new copy may miss one merge.
        """
        for optimizer_id, optimizer in self._optimizers.items():
            first_state: dict[Any, Any] = next(
                (optimizer.state[p] for p in self._parameters if p in optimizer.state), {}
            )
            structure = len(optimizer.state), [path for path, _ in self._iter_state(first_state, (), 0)]
            needs_rescan = any(owner_id == optimizer_id for owner_id, _ in (*self._flat, *self._pending_distances))
            if self._structures.get(optimizer_id) == structure and not needs_rescan:
                continue  # This optimizer has no shadow weights.
            self._structures[optimizer_id] = structure

            # Any unknown state tensor with its parameter's shape may be a copy of the weights.
            candidates: dict[_StatePath, list[_StateEntry]] = {}
            for path, entry in self._iter_state(optimizer.state, (), None):
                tensor = entry.container[entry.key]
                has_same_shape = tensor.shape == self._parameters[entry.parameter_index].shape
                is_candidate = has_same_shape and tensor.is_floating_point() and entry.key not in KNOWN_STATE_KEYS
                if is_candidate and self._is_shadow.get((optimizer_id, path), True):
                    candidates.setdefault(path, []).append(entry)

            # It is one if its values are close to the weights. The result is read later, to avoid waiting for a GPU.
            for path, entries in candidates.items():
                key = optimizer_id, path
                if key not in self._is_shadow:
                    if key not in self._pending_distances:
                        self._pending_distances[key] = copy_to_host(self._squared_distance(entries))
                    if wait or self._pending_distances[key].is_ready:
                        distance, norm = self._pending_distances.pop(key).values()
                        self._is_shadow[key] = bool(distance < MAX_SHADOW_RELATIVE_DISTANCE**2 * norm)
                if self._is_shadow.get(key):
                    self._move_to_flat(key, entries, storages)

    def _iter_state(
        self, container: Any, path: _StatePath, parameter_index: int | None
    ) -> Iterator[tuple[_StatePath, _StateEntry]]:
        """Yield the tensors in nested dictionaries and lists that lie below a key which is one of the parameters."""
        for key, value in container.items() if isinstance(container, dict) else enumerate(container):
            is_parameter = isinstance(key, Tensor)
            index = self._index_by_id.get(id(key)) if is_parameter else parameter_index
            inner_path = path if is_parameter else (*path, key)
            if isinstance(value, dict | list):
                yield from self._iter_state(value, inner_path, index)
            # Quantized states cannot be subtracted.
            elif type(local_values(value)) in (Tensor, nn.Parameter) and index is not None:
                yield inner_path, _StateEntry(index, container, key)

    def _squared_distance(self, entries: Sequence[_StateEntry]) -> Tensor:
        """Return the squared distance of the entries from their parameters, and the parameters' squared norm."""
        sums = []
        for entry in entries:
            pair = self._parameters[entry.parameter_index], entry.container[entry.key]
            parameter, other = (local_values(t).detach().reshape(-1)[:NUM_COMPARED_VALUES].float() for t in pair)
            sums.append(torch.stack([(other.to(parameter) - parameter).square().sum(), parameter.square().sum()]))
        return torch.stack([tensor.to(sums[0].device, non_blocking=True) for tensor in sums]).sum(0)

    def _move_to_flat(
        self, key: tuple[int, _StatePath], entries: Sequence[_StateEntry], storages: Sequence[Tensor]
    ) -> None:
        """Move the entries of the optimizer state `key` into flat tensors shaped like `storages`."""
        for entry in entries:
            storage, start = self._storage_offsets[entry.parameter_index]
            shadow: Tensor = entry.container[entry.key]
            flat = self._flat.setdefault(key, {})
            if is_sharded(shadow):  # Like its parameter, it stays in place.
                flat[storage] = local_values(shadow).data.view(-1)
                continue
            if storage not in flat:
                flat[storage] = torch.zeros_like(storages[storage], dtype=shadow.dtype)
            view = flat[storage].as_strided(shadow.shape, self._parameters[entry.parameter_index].stride(), start)
            if shadow.data_ptr() != view.data_ptr():
                entry.container[entry.key] = view.copy_(shadow.detach())

    def for_storage(self, storage: int) -> Iterator[Tensor]:
        """Yield the optimizers' copies of the model's flat parameter tensor number `storage`."""
        return (flat[storage] for flat in self._flat.values() if storage in flat)

    @property
    def tensors(self) -> list[Tensor]:
        """All flat tensors that hold optimizers' copies of the weights."""
        return [tensor for flat in self._flat.values() for tensor in flat.values()]

    def reset_to_model(self, storages: Sequence[Tensor]) -> None:
        """Overwrite the optimizers' copies of the weights with the model's flat parameter tensors, `storages`."""
        for index, storage in enumerate(storages):
            for copy in self.for_storage(index):
                copy.copy_(storage)
