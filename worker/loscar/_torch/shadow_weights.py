"""Copies of the weights that an optimizer keeps, and draws the model back to.

Such are Schedule-Free's z, Lookahead's slow weights, and float32 masters of narrower weights. A merge that changed the
model alone would be undone by the next steps, without a word. So these copies move along with the model.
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
"""A tensor of an optimizer's state is a copy of a parameter if it differs from it by less than this share of its norm,
when it is first seen. Moments and other states are far away."""

NUM_COMPARED_VALUES = 1 << 12
"""Values of a tensor that are compared for that."""

UNSUPPORTED_OPTIMIZERS = ("FTRL", "TRAC")
"""Classes that compute the weights anew from sums of gradients."""


def unwrap_optimizer(optimizer: Optimizer) -> Optimizer:
    """Without wrappers, such as accelerate's, which skips steps while gradients are accumulated."""
    while isinstance(inner := getattr(optimizer, "optimizer", None), Optimizer):
        optimizer = inner
    return optimizer


class ShadowWeights:
    """The copies of a model's parameters in the states of its optimizers, as flat tensors like the model's storages.

    Args:
        parameters: the model's.
        storage_offsets: for each of them the number of its storage, and where it begins there.
    """

    def __init__(self, parameters: Sequence[Tensor], storage_offsets: Sequence[tuple[int, int]]) -> None:
        self._parameters, self._places = parameters, storage_offsets
        self._known = {id(p) for p in parameters}
        self._optimizers: dict[int, Optimizer] = {}
        self._strangers: weakref.WeakSet[Optimizer] = weakref.WeakSet()
        self._names: dict[int, tuple[str, ...]] = {}  # in an optimizer's first state, when it was last looked through
        self._is_copy: dict[tuple[int, str], bool] = {}  # by optimizer and name in its states
        self._distances: dict[tuple[int, str], HostCopy] = {}  # that a GPU may still compute: a step does not wait
        self._flat: dict[tuple[int, str], tuple[Tensor, ...]] = {}

    def register_hooks(self) -> None:
        """Find the model's optimizers by their steps, until `close`."""
        pre_step_hook.add_listener(self._steps)
        post_step_hook.add_listener(self._stepped)

    def close(self) -> None:
        """Follow the model no longer."""
        pre_step_hook.remove_listener(self._steps)
        post_step_hook.remove_listener(self._stepped)
        self._flat.clear()
        self._optimizers.clear()

    def _steps(self, optimizer: Optimizer) -> None:
        if self._is_new(optimizer):
            self.make_state_contiguous(optimizer)

    def _is_new(self, optimizer: Optimizer) -> bool:
        """Whether this one trains the model, and has not taken a step yet.

        Others may train other models, in other threads: nothing here may be touched while they take steps.
        """
        if id(optimizer) in self._optimizers or optimizer in self._strangers:
            return False
        if any(id(p) in self._known for group in optimizer.param_groups for p in group["params"]):
            return True
        self._strangers.add(optimizer)
        return False

    def make_state_contiguous(self, optimizer: Optimizer) -> None:
        """Let gradients and states from before joining lie in memory as the parameters do now. Those of a model in the
        format `channels_last` do not, and fused steps would take one value for another."""
        for p in self._parameters:
            if p.grad is not None and p.grad.layout is torch.strided:
                p.grad = p.grad.contiguous()
            state = optimizer.state.get(p, {})
            for name, tensor in state.items():
                if isinstance(tensor, Tensor) and tensor.shape == p.shape and tensor.layout is torch.strided:
                    state[name] = tensor.contiguous()

    def _stepped(self, optimizer: Optimizer) -> None:
        """An optimizer has taken a step. Raises ConfigError if averages would be lost on it."""
        if not self._is_new(optimizer):
            return
        name = type(optimizer).__name__
        if name in UNSUPPORTED_OPTIMIZERS:
            raise ConfigError(f"{name} computes the weights anew at each step, so averages would have no effect")
        if isinstance(optimizer, LBFGS) and optimizer.param_groups[0]["line_search_fn"] is None:
            raise ConfigError("after an average, a step of LBFGS may go far astray").with_hint(
                'use LBFGS(…, line_search_fn="strong_wolfe"), or another optimizer'
            )
        self._optimizers[id(optimizer)] = optimizer

    def is_tracking(self, optimizer: Optimizer) -> bool:
        """Whether this one has trained the model."""
        return id(optimizer) in self._optimizers

    def scan(self, storages: Sequence[Tensor], *, wait: bool = False) -> None:
        """Find new copies, and those that an optimizer has replaced; call it before a merge.

        Args:
            wait: for a GPU that still has to tell which tensors are copies. Otherwise these may miss a merge.
        """
        for number, optimizer in self._optimizers.items():
            present = tuple(next((optimizer.state[p] for p in self._parameters if p in optimizer.state), ()))
            open_ = any(of == number for of, _ in (*self._flat, *self._distances))
            if self._names.get(number) == present and not open_:
                continue  # it has none
            self._names[number], names = present, dict[str, list[int]]()
            for at, parameter in enumerate(self._parameters):
                for name, tensor in optimizer.state.get(parameter, {}).items():
                    alike = isinstance(tensor, Tensor) and tensor.shape == parameter.shape
                    if alike and tensor.is_floating_point() and self._is_copy.get((number, name), True):
                        names.setdefault(name, []).append(at)
            for name, those in names.items():
                key = number, name
                if key not in self._is_copy and key not in self._distances:
                    self._distances[key] = copy_to_host(self._distance(optimizer, name, those))
                if key in self._distances and (wait or self._distances[key].is_ready):
                    distance, norm = self._distances.pop(key).values()
                    self._is_copy[key] = bool(distance < MAX_SHADOW_RELATIVE_DISTANCE**2 * norm)
                if self._is_copy.get(key):
                    self._gather(key, optimizer, those, storages)

    def _distance(self, optimizer: Optimizer, name: str, those: Sequence[int]) -> Tensor:
        """Of a state's tensors from their parameters, and the parameters' norm, both squared; in their first values."""
        sums = []
        for at in those:
            pair = self._parameters[at].detach(), optimizer.state[self._parameters[at]][name]
            parameter, other = (each.reshape(-1)[:NUM_COMPARED_VALUES].float() for each in pair)
            sums.append(torch.stack([(other.to(parameter) - parameter).square().sum(), parameter.square().sum()]))
        return torch.stack([each.to(sums[0].device, non_blocking=True) for each in sums]).sum(0)

    def _gather(self, key: tuple[int, str], optimizer: Optimizer, those: Sequence[int], like: Sequence[Tensor]) -> None:
        """Let an optimizer's copies be parts of flat tensors."""
        for at in those:
            parameter, (storage, start) = self._parameters[at], self._places[at]
            state = optimizer.state[parameter]
            own: Tensor = state[key[1]]
            if key not in self._flat:
                self._flat[key] = tuple(torch.zeros_like(each, dtype=own.dtype) for each in like)
            part = self._flat[key][storage][start : start + parameter.numel()].view(parameter.shape)
            if own.data_ptr() != part.data_ptr():
                part.copy_(own)
                state[key[1]] = part

    def for_storage(self, storage: int) -> Iterator[Tensor]:
        """The copies of one storage."""
        return (flat[storage] for flat in self._flat.values())

    @property
    def tensors(self) -> list[Tensor]:
        """All of them."""
        return [tensor for flat in self._flat.values() for tensor in flat]

    def reset_to_model(self, storages: Sequence[Tensor]) -> None:
        """Give the copies the model's values: those of the run, which all workers have."""
        for number, storage in enumerate(storages):
            for copy in self.for_storage(number):
                copy.copy_(storage)
