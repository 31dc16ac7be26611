"""The zero gradients that a script sees after a skipped backward pass, because logging code expects tensors."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from itertools import tee
from typing import Any

import torch
from torch import Tensor

from loscar._torch.private_api import disable_dynamo

MAX_KEPT_VALUES = 1 << 20
"""Size of the largest shared tensor that keeps its memory during computed passes."""


class ZeroGradients:
    """Gives parameters views of one tensor of zeros, so that a skipped step allocates and clips nothing.

    The views overlap, so the owner must call `remove` before anything adds a true gradient to them.
    """

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self._unreached = list(parameters)  # The parameters that have never had a gradient.
        self._dense: list[Tensor] = []
        self._sparse: list[tuple[Tensor, Tensor]] = []  # Parameters with their empty gradients.
        self._views: list[tuple[Tensor, Tensor]] = []  # Likewise.
        self._shared: dict[Tensor, int] = {}  # One tensor per device and dtype, with its version when it was all zeros.
        self._is_in_use = False

    def record_reached_parameters(self) -> None:
        """Remember which parameters have a gradient after a computed pass. Only they get zeros."""
        reached = [(p, p.grad) for p in self._unreached if p.grad is not None]
        if reached:
            self.remove()
            self._unreached = [p for p in self._unreached if p.grad is None]
            self._dense += [p for p, gradient in reached if not gradient.is_sparse]
            self._sparse += [(p, torch.zeros_like(gradient)) for p, gradient in reached if gradient.is_sparse]
            self._views = []

    def fill(self) -> None:
        """Give zeros to the parameters that lack their gradient."""
        if not self._views:
            self._allocate()
        for zeros, version in self._shared.items():
            if zeros._version != version:  # The script has changed a gradient in place.
                self._shared[zeros] = zeros.zero_()._version
        for parameter, zeros in self._views:
            if parameter.grad is None and parameter.requires_grad:
                parameter.grad = zeros
        self._is_in_use = True

    def _allocate(self) -> None:
        largest = {(p.device, p.dtype): p for p in sorted(self._dense, key=torch.numel)}
        shared = {key: p.new_zeros(p.numel()) for key, p in largest.items()}
        # Unlike a view, its detached alias allows the `detach_` of `zero_grad`.
        self._views = [(p, shared[p.device, p.dtype][: p.numel()].view(p.shape).detach()) for p in self._dense]
        self._views += self._sparse
        self._shared = {zeros: zeros._version for zeros in shared.values()}

    def remove(self) -> None:
        """Take the zeros away, also because the optimizer must not move a parameter that no pass has used."""
        if not self._is_in_use:
            return
        self._is_in_use = False
        for parameter, zeros in self._views:
            if parameter.grad is zeros:
                parameter.grad = None
        if any(zeros.numel() > MAX_KEPT_VALUES for zeros in self._shared):
            self._views, self._shared = [], {}

    def close(self) -> None:
        """Replace the shared zeros by ordinary ones, which the script may use as it likes."""
        for parameter, zeros in self._views:
            if parameter.grad is zeros and not zeros.is_sparse:
                parameter.grad = torch.zeros_like(parameter)
        self._views, self._shared = [], {}

    @disable_dynamo
    def on_clip(
        self, clip: Callable[..., Tensor], parameters: Tensor | Iterable[Tensor], *args: Any, **kw: Any
    ) -> Tensor:
        """Perform `clip_grad_norm_`. If the first gradient is a shared zero, return 0 without visiting the others."""
        if self._is_in_use and not isinstance(parameters, Tensor):
            parameters, preview = tee(parameters)
            first = next((p.grad for p in preview if p.grad is not None), None)
            if first is not None and any(first is zeros for _, zeros in self._views):
                return torch.zeros((), dtype=first.dtype, device=first.device)
        return clip(parameters, *args, **kw)
