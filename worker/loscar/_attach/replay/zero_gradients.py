"""The zero gradients that a script sees after a skipped backward pass, because logging code expects tensors."""

from __future__ import annotations

import functools
import weakref
from collections.abc import Iterable, Sequence
from itertools import repeat
from operator import attrgetter, is_, itemgetter
from typing import Any

import torch
from torch import Tensor, nn

from loscar._attach.loops.script_source import script_frames
from loscar._hooks.modules import find_traversed_module
from loscar._hooks.optimizer import CLIP_GRAD_NORM
from loscar._hooks.patches import Patches
from loscar._torch.flat_model import FlatModel

MAX_KEPT_NORMS = 4096

MAX_KEPT_VALUES = 1 << 20
"""Size of the largest shared tensor that keeps its memory during computed passes."""

_read_gradient, _requires_grad = attrgetter("grad"), attrgetter("requires_grad")


class ZeroGradients:
    """Gives parameters views of one tensor of zeros, so that a skipped step allocates and clips nothing.

    The views overlap, so the owner must call `remove` before anything adds a true gradient to them.
    """

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self._unreached = list(parameters)  # The parameters that have never had a gradient.
        self._dense: list[Tensor] = []
        self._sparse: list[tuple[Tensor, Tensor]] = []  # Parameters with their empty gradients.
        self._views: list[tuple[Tensor, Tensor]] = []  # Likewise.
        self._shared: list[Tensor] = []  # One tensor for each device and dtype.
        self._filled: list[tuple[Tensor, Tensor]] = []  # The parameters that may hold zeros, with these zeros.
        self._is_step_filled = False
        self._norms: dict[object, Tensor] = {}  # The last norm of each set of parameters, and under None of any set.

    def watch(self, patches: Patches, model: FlatModel) -> None:
        """Hide the zeros from `clip_grad_norm_`. `Patches.wrap` would break a compiled graph."""
        clip = nn.utils.clip_grad_norm_
        # The compiler's tables may keep the function, which must not keep the model alive.
        model_id, change_detector = id(model.module), weakref.proxy(model.change_detector)

        @functools.wraps(clip)
        def clip_true_gradients(parameters: Tensor | Iterable[Tensor], *args: Any, **kwargs: Any) -> Tensor:
            if torch.compiler.is_compiling():
                return clip(parameters, *args, **kwargs)

            # A script may keep this function after the run. `_dense` is empty then, and the detector may be gone.
            is_whole_model = bool(self._dense) and id(find_traversed_module(parameters)) == model_id
            if is_whole_model:
                key: object = model_id
                is_skipped = self._is_step_filled and bool(self._filled)
            else:
                parameters = [parameters] if isinstance(parameters, Tensor) else list(parameters)
                key, is_skipped = (len(parameters), *map(id, parameters[:1])), self._are_zeros(parameters)

            # A skipped step has only zero gradients. Like its loss, its norm is that of the last computed step.
            if is_skipped:
                last_norm = self._norms.get(key, self._norms.get(None))
                return self._filled[0][0].new_zeros(()) if last_norm is None else last_norm.clone()
            norm = clip(change_detector.iter_parameters() if is_whole_model else parameters, *args, **kwargs)
            if len(self._norms) < MAX_KEPT_NORMS or key in self._norms:
                # A gradient scaler's overflow belongs to one step. `isfinite` would take four operations.
                self._norms[key] = self._norms[None] = norm.where(norm < torch.inf, self._norms.get(key, 0.0))
            return norm

        patches.assign(CLIP_GRAD_NORM, clip_true_gradients)
        for variables in (frame.f_globals for frame in script_frames()):  # Many scripts import the function by name.
            for name in [name for name, value in variables.items() if value is clip]:
                variables[name] = clip_true_gradients
                patches.callback(variables.__setitem__, name, clip)
        patches.callback(self._close)

    @property
    def has_gradients(self) -> bool:
        """Whether any parameter has its true or its zero gradient."""
        return any(p.grad is not None for p in (*self._dense, *map(itemgetter(0), self._sparse), *self._unreached))

    def _are_zeros(self, parameters: Iterable[Tensor]) -> bool:
        if not self._filled:
            return False
        pointers = {zeros.data_ptr() for zeros in self._shared}
        gradients = [gradient for p in parameters if (gradient := p.grad) is not None]
        return bool(gradients) and all(not g.is_sparse and g.data_ptr() in pointers for g in gradients)

    def on_step(self, *, was_computed: bool) -> None:
        """Remember which parameters have a gradient in a computed step. Only they get zeros."""
        self._is_step_filled = False
        if was_computed and (reached := [(p, p.grad) for p in self._unreached if p.grad is not None]):
            self._unreached = [p for p in self._unreached if p.grad is None]
            self._dense += [p for p, gradient in reached if not gradient.is_sparse]
            self._sparse += [(p, torch.zeros_like(gradient)) for p, gradient in reached if gradient.is_sparse]
            self._views = []

    def fill(self) -> None:
        """Give zeros to the parameters that lack their gradient."""
        # The script may have changed a gradient in place, or have assigned to its `data`.
        pointers = {zeros.zero_().data_ptr() for zeros in self._shared}
        if not self._views or not pointers.issuperset(map(Tensor.data_ptr, map(itemgetter(1), self._views))):
            self.remove()
            self._allocate()
        candidates = [*self._views, *((p, zeros.clone()) for p, zeros in self._sparse)]
        # A model may have hundreds of parameters, and usually all lack their gradient.
        parameters = list(map(itemgetter(0), candidates))
        if all(map(is_, map(_read_gradient, parameters), repeat(None))) and all(map(_requires_grad, parameters)):
            self._filled = missing = candidates
        else:
            missing = [pair for pair in candidates if pair[0].grad is None and pair[0].requires_grad]
            self._filled = [*self._find_holders(), *missing]
        self._is_step_filled = True
        for parameter, zeros in missing:
            parameter.grad = zeros

    def _allocate(self) -> None:
        largest = {(p.device, p.dtype): p for p in sorted(self._dense, key=torch.numel)}
        shared = {key: p.new_zeros(p.numel()) for key, p in largest.items()}
        self._views = []
        for p in self._dense:
            strides = torch.empty_like(p, device="meta").stride()  # Those of an ordinary gradient.
            self._views.append((p, shared[p.device, p.dtype].as_strided(p.shape, strides).detach()))
        self._shared = list(shared.values())

    def _find_holders(self) -> list[tuple[Tensor, Tensor]]:
        """Return the filled parameters that have their zeros, or what the script has made of them in this step."""
        return [(p, zeros) for p, zeros in self._filled if self._is_step_filled or p.grad is zeros]

    def remove(self) -> None:
        """Take the zeros away, also because the optimizer must not move a parameter that no pass has used."""
        for parameter, _ in self._find_holders():
            parameter.grad = None
        self._filled = []
        if any(zeros.numel() > MAX_KEPT_VALUES for zeros in self._shared):
            self._views, self._shared = [], []

    def _close(self) -> None:
        """Replace the shared zeros by ordinary ones, and release the model."""
        for parameter, zeros in self._filled:
            if parameter.grad is zeros and not zeros.is_sparse:
                parameter.grad = torch.zeros_like(parameter)
        for collection in (self._unreached, self._dense, self._sparse, self._views, self._shared, self._filled):
            collection.clear()
