"""Keeps an optimizer's own copies of the weights ("shadow weights") consistent with merges.

Examples are Schedule-Free's z, Lookahead's slow weights, and float32 master copies of low-precision weights. If a merge
changed only the model, the next optimizer steps would silently undo it. Every merge is therefore also applied to these
copies.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterator, Sequence

import torch
from torch import Tensor
from torch.optim import LBFGS, Optimizer

from loscar._torch.host_copy import HostCopy, copy_to_host
from loscar._torch.optimizer_hooks import post_step_hook, pre_step_hook
from loscar_core.errors import ConfigError

MAX_SHADOW_RELATIVE_DISTANCE = 0.5
"""Largest distance from the parameters, relative to their norm, at which a new optimizer state counts as a copy.

Moments and other states are much further away.
"""

NUM_COMPARED_VALUES = 1 << 12
"""Number of leading values of each tensor from which the distance to its parameter is computed."""

UNSUPPORTED_OPTIMIZERS = ("FTRL", "TRAC")
"""Names of optimizers that recompute the weights from gradient sums at each step, which discards any merge."""


def unwrap_optimizer(optimizer: Optimizer) -> Optimizer:
    """Return the innermost optimizer. Wrappers such as Accelerate's skip steps during gradient accumulation."""
    while isinstance(inner := getattr(optimizer, "optimizer", None), Optimizer):
        optimizer = inner
    return optimizer


class ShadowWeights:
    """Finds copies of the parameters in optimizer states, and stores them in flat tensors laid out like the model's.

    Args:
        storage_offsets: For each parameter, the index of the flat tensor that holds it and its offset there.
    """

    def __init__(self, parameters: Sequence[Tensor], storage_offsets: Sequence[tuple[int, int]]) -> None:
        self._parameters = parameters
        self._storage_offsets = storage_offsets
        self._parameter_ids = {id(p) for p in parameters}
        self._optimizers: dict[int, Optimizer] = {}
        self._unrelated: weakref.WeakSet[Optimizer] = weakref.WeakSet()
        self._state_keys: dict[int, tuple[str, ...]] = {}  # At the last scan, by optimizer id.
        self._is_shadow: dict[tuple[int, str], bool] = {}  # By optimizer id and state key.
        self._pending_distances: dict[tuple[int, str], HostCopy] = {}  # A GPU may still be computing these.
        self._flat: dict[tuple[int, str], tuple[Tensor, ...]] = {}

    def register_hooks(self) -> None:
        """Start detecting the model's optimizers from their steps."""
        pre_step_hook.add_listener(self._before_step)
        post_step_hook.add_listener(self._after_step)

    def close(self) -> None:
        """Stop detecting optimizers, and stop applying merges to their copies of the weights."""
        pre_step_hook.remove_listener(self._before_step)
        post_step_hook.remove_listener(self._after_step)
        self._flat.clear()
        self._optimizers.clear()

    def _before_step(self, optimizer: Optimizer) -> None:
        if self._is_new(optimizer):
            self.make_state_contiguous(optimizer)

    def _is_new(self, optimizer: Optimizer) -> bool:
        """Return whether `optimizer` trains this model and is not tracked yet.

        Optimizers of other models may step in other threads, so their steps must not touch the tracked state.
        """
        if id(optimizer) in self._optimizers or optimizer in self._unrelated:
            return False
        if any(id(p) in self._parameter_ids for group in optimizer.param_groups for p in group["params"]):
            return True
        self._unrelated.add(optimizer)
        return False

    def make_state_contiguous(self, optimizer: Optimizer) -> None:
        """Make gradients and optimizer states from before joining contiguous, as the parameters now are.

        In a `channels_last` model their memory order would differ, and a fused step would mix up the elements.
        """
        for p in self._parameters:
            if p.grad is not None and p.grad.layout is torch.strided:
                p.grad = p.grad.contiguous()
            state = optimizer.state.get(p, {})
            for name, tensor in state.items():
                if isinstance(tensor, Tensor) and tensor.shape == p.shape and tensor.layout is torch.strided:
                    state[name] = tensor.contiguous()

    def _after_step(self, optimizer: Optimizer) -> None:
        """Track a new optimizer of the model. Raises ConfigError if the optimizer cannot work with merges."""
        if not self._is_new(optimizer):
            return
        name = type(optimizer).__name__
        if name in UNSUPPORTED_OPTIMIZERS:
            raise ConfigError(f"{name} recomputes the weights at each step, so averaging would have no effect")
        if isinstance(optimizer, LBFGS) and optimizer.param_groups[0]["line_search_fn"] is None:
            raise ConfigError("LBFGS without a line search can diverge after averaging").with_hint(
                'use LBFGS(…, line_search_fn="strong_wolfe"), or another optimizer'
            )
        self._optimizers[id(optimizer)] = optimizer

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
            state_keys = tuple(next((optimizer.state[p] for p in self._parameters if p in optimizer.state), ()))
            needs_rescan = any(owner_id == optimizer_id for owner_id, _ in (*self._flat, *self._pending_distances))
            if self._state_keys.get(optimizer_id) == state_keys and not needs_rescan:
                continue  # This optimizer has no shadow weights.
            self._state_keys[optimizer_id] = state_keys
            candidates: dict[str, list[int]] = {}  # Parameter indices, by state key.
            for index, parameter in enumerate(self._parameters):
                for name, tensor in optimizer.state.get(parameter, {}).items():
                    has_same_shape = isinstance(tensor, Tensor) and tensor.shape == parameter.shape
                    if (
                        has_same_shape
                        and tensor.is_floating_point()
                        and self._is_shadow.get((optimizer_id, name), True)
                    ):
                        candidates.setdefault(name, []).append(index)
            for name, indices in candidates.items():
                key = optimizer_id, name
                if key not in self._is_shadow and key not in self._pending_distances:
                    self._pending_distances[key] = copy_to_host(self._squared_distance(optimizer, name, indices))
                if key in self._pending_distances and (wait or self._pending_distances[key].is_ready):
                    distance, norm = self._pending_distances.pop(key).values()
                    self._is_shadow[key] = bool(distance < MAX_SHADOW_RELATIVE_DISTANCE**2 * norm)
                if self._is_shadow.get(key):
                    self._move_to_flat(key, optimizer, indices, storages)

    def _squared_distance(self, optimizer: Optimizer, name: str, indices: Sequence[int]) -> Tensor:
        """Return the squared distance of the state `name` from the parameters, and the parameters' squared norm."""
        sums = []
        for index in indices:
            pair = self._parameters[index].detach(), optimizer.state[self._parameters[index]][name]
            parameter, other = (tensor.reshape(-1)[:NUM_COMPARED_VALUES].float() for tensor in pair)
            sums.append(torch.stack([(other.to(parameter) - parameter).square().sum(), parameter.square().sum()]))
        return torch.stack([tensor.to(sums[0].device, non_blocking=True) for tensor in sums]).sum(0)

    def _move_to_flat(
        self, key: tuple[int, str], optimizer: Optimizer, indices: Sequence[int], storages: Sequence[Tensor]
    ) -> None:
        """Move the optimizer state `key` of the parameters at `indices` into flat tensors shaped like `storages`."""
        for index in indices:
            parameter, (storage, start) = self._parameters[index], self._storage_offsets[index]
            state = optimizer.state[parameter]
            shadow: Tensor = state[key[1]]
            if key not in self._flat:
                self._flat[key] = tuple(torch.zeros_like(tensor, dtype=shadow.dtype) for tensor in storages)
            view = self._flat[key][storage][start : start + parameter.numel()].view(parameter.shape)
            if shadow.data_ptr() != view.data_ptr():
                view.copy_(shadow)
                state[key[1]] = view

    def for_storage(self, storage: int) -> Iterator[Tensor]:
        """Yield the optimizers' copies of the model's flat parameter tensor number `storage`."""
        return (flat[storage] for flat in self._flat.values())

    @property
    def tensors(self) -> list[Tensor]:
        """All flat tensors that hold optimizers' copies of the weights."""
        return [tensor for flat in self._flat.values() for tensor in flat]

    def reset_to_model(self, storages: Sequence[Tensor]) -> None:
        """Overwrite the optimizers' copies of the weights with the model's flat parameter tensors, `storages`."""
        for index, storage in enumerate(storages):
            for copy in self.for_storage(index):
                copy.copy_(storage)
