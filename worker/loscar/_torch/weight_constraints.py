"""Keeps the constraints of training loops that clamp, normalize or restore weights after the optimizer's step.

A merge can move a weight out of the range that such a loop maintains. The session therefore merges before the loop's
own correction if it finds one. No correction follows the final round or `global_model()`, so there it calls the user's
`project` function, or else applies the bounds to which it has seen the loop clamp. This runs in the training thread.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from loscar._torch.patches import Patches

BOUNDS_CHECK_INTERVAL = 8
"""Optimizer steps between two observations of the edited parameters' extreme values."""


class _WriteProbe:
    """Finds the parameters that are written to between its creation and `close`, even if no value changes.

    Args:
        watch_data: Also notice writes through `parameter.data`, which bypass the version counter. This changes the
            parameters' class until `close`, which would make `torch.compile` recompile a forward pass.
    """

    def __init__(self, parameters: Sequence[Tensor], *, watch_data: bool) -> None:
        self._states = [(parameter, parameter._version, parameter.data_ptr()) for parameter in parameters]
        self._aliases: list[tuple[Tensor, Tensor]] = []
        self._watched = [parameter for parameter in parameters if watch_data and type(parameter) is nn.Parameter]
        for parameter in self._watched:
            parameter.__class__ = _WatchedParameter
            _WatchedParameter.aliases[id(parameter)] = self._aliases

    def close(self) -> list[Tensor]:
        """Stop watching, and return the parameters that were written to."""
        for parameter in self._watched:
            parameter.__class__ = nn.Parameter
            del _WatchedParameter.aliases[id(parameter)]
        written = {id(parameter) for parameter, alias in self._aliases if alias._version > 0}
        return [
            parameter
            for parameter, version, pointer in self._states
            if id(parameter) in written or (parameter._version, parameter.data_ptr()) != (version, pointer)
        ]


class _WatchedParameter(nn.Parameter):
    """A parameter that records the tensors that its `data` attribute returns."""

    aliases: dict[int, list[tuple[Tensor, Tensor]]] = {}  # noqa: RUF012 - keyed by the parameter's id

    def __getattribute__(self, name: str) -> Any:
        value = super().__getattribute__(name)
        if name == "data":
            _WatchedParameter.aliases.get(id(self), []).append((self, value))
        return value

    def __deepcopy__(self, memo: dict[int, Any]) -> nn.Parameter:
        return memo.setdefault(id(self), nn.Parameter(self.detach().clone(), self.requires_grad))  # type: ignore[no-any-return]


class _ClampBounds:
    """Infers the bounds to which a loop clamps one parameter, without waiting for a GPU.

    A value is a bound if the loop has twice in a row moved the parameter's minimum or maximum back to exactly this
    value. All tensors here have the shape (2,) and hold the minimum and the negated maximum.
    """

    def __init__(self, parameter: Tensor) -> None:
        self._parameter = parameter
        self._bounds = self._candidates = self._before_edit = parameter.new_full((2,), -math.inf)

    def _extremes(self) -> Tensor:
        minimum, maximum = torch.aminmax(self._parameter.detach())
        return torch.stack([minimum, -maximum])

    def observe_before_edit(self) -> None:
        self._before_edit = self._extremes()

    def observe_after_edit(self) -> None:
        extremes = self._extremes()
        was_moved_back = extremes > self._before_edit
        self._bounds = torch.where(extremes < self._bounds, -math.inf, self._bounds)
        self._bounds = torch.where(was_moved_back & (extremes == self._candidates), extremes, self._bounds)
        self._candidates = torch.where(was_moved_back, extremes, self._candidates)

    def apply(self) -> None:
        # Autograd must not see the write: a GAN keeps the generator's graph across the critic's step.
        self._parameter.detach().data.clamp_(self._bounds[0], -self._bounds[1])


class WeightConstraints:
    """Notices that a loop edits its weights after the optimizer's step, and restores its constraints after a merge.

    Attributes:
        edited_after: The optimizer after whose step the loop edits weights before it calls `Session.step`, or None.
    """

    def __init__(self, parameters: Sequence[Tensor], trains_model: Callable[[Optimizer], bool]) -> None:
        self.edited_after: Optimizer | None = None
        self._parameters = parameters
        self._trains_model = trains_model
        self._project: Callable[[], object] | None = None
        self._expects_session_step = False
        self._steps = 0
        self._probe: _WriteProbe | None = None
        self._probed_optimizer: Optimizer | None = None  # set while the probe ends at `Session.step`
        self._bounds: list[_ClampBounds] = []
        self._is_observing = False

    def watch(self, patches: Patches, project: Callable[[], object] | None, *, expects_session_step: bool) -> None:
        """Start maintaining weight constraints with `project`, or without it, by watching how the loop clamps weights.

        Args:
            project: Restores the constraints in place.
            expects_session_step: Whether the loop calls `Session.step` itself, and so possibly after its edits.
        """
        self._project = project
        self._expects_session_step = expects_session_step
        if project is None:
            patches.before_step(self._before_optimizer_step)
            patches.after_step(self._after_optimizer_step)
            patches.callback(self._end_probe)

    def apply(self) -> None:
        """Call the user's projection or reapply the loop's observed clamping, after LOSCAR has changed the weights."""
        with torch.no_grad():
            if self._project is not None:
                self._project()
            for bounds in self._bounds:
                bounds.apply()

    def on_session_step(self) -> None:
        """Check whether the loop has edited weights since the optimizer's step."""
        if self._probed_optimizer is not None:
            self._end_probe()
            if not self._bounds:  # The edit may also follow `Session.step`, which is the safe order.
                self._probe = _WriteProbe(self._parameters, watch_data=False)

    def _after_optimizer_step(self, optimizer: Optimizer) -> None:
        if not self._trains_model(optimizer):
            return
        self._steps += 1
        is_power_of_two = self._steps.bit_count() == 1
        if not self._bounds and (is_power_of_two or self._steps <= BOUNDS_CHECK_INTERVAL):
            self._end_probe()
            self._probe = _WriteProbe(self._parameters, watch_data=self._expects_session_step)
            self._probed_optimizer = optimizer if self._expects_session_step else None
        self._is_observing = self._steps % BOUNDS_CHECK_INTERVAL == 0
        if self._is_observing:
            for bounds in self._bounds:
                bounds.observe_before_edit()

    def _before_optimizer_step(self, optimizer: Optimizer) -> None:
        if not self._trains_model(optimizer):
            return
        if self._is_observing:
            self._is_observing = False
            for bounds in self._bounds:
                bounds.observe_after_edit()
        self._end_probe()

    def _end_probe(self) -> None:
        probe, optimizer = self._probe, self._probed_optimizer
        self._probe = self._probed_optimizer = None
        if probe is not None and (edited := probe.close()):
            self._bounds = [_ClampBounds(parameter) for parameter in edited if parameter.numel()]
            self.edited_after = optimizer
