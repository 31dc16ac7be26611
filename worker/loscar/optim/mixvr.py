"""The optimizer of Local MixVR (arXiv 2606.01128), a variance-reduced method with double momentum.

A synchronization takes two blocking rounds, because the estimator d is refreshed at the average of the query points x:

    odd round    refresh d at the current x, then average d
    even round   take the local steps, then average x and the weights w

x is the model. w and the averaged d are buffers of the model, so a worker that joins late, misses a round or outlives
the server receives them as it receives x. The number of the open round tells every worker what to do next.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from contextlib import nullcontext
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from loscar._torch.module_wrappers import iter_wrapped_modules
from loscar._torch.sharding import is_sharded
from loscar.session import Session, SessionStatus
from loscar_core.errors import ConfigError, MissingStateError
from loscar_core.methods.mixvr import STATE_BUFFERS, MixVr

LossClosure = Callable[[], Tensor]
"""Computes the loss of a fixed batch at the model's current parameters. Every call must use the same batch."""


def add_state_buffers(model: nn.Module) -> list[Tensor]:
    """Return the buffers that MixVR averages, adding them to the model if needed. Its `state_dict` omits them."""
    *_, module = iter_wrapped_modules(model)  # The session sees only the innermost module.
    x = _flatten(p for p in model.parameters() if p.requires_grad)
    for name, values in zip(STATE_BUFFERS, (x, torch.zeros_like(x), x.new_zeros(())), strict=True):
        if not hasattr(module, name):
            module.register_buffer(name, values, persistent=False)
    return [module.get_buffer(name) for name in STATE_BUFFERS]


class MixVR(torch.optim.Optimizer):
    """The Local MixVR optimizer (arXiv 2606.01128), for a run whose server was started with `--method mixvr`.

    The model holds the query point x. The optimizer keeps the weights w and a gradient estimator d. Step t on a batch z
    computes two gradients, so it takes a closure instead of using `.grad`:

        w  ← w − η t d
        x' ← γ w + (1 − γ) x
        d  ← ∇f(x'; z) + (1 − β) (d − ∇f(x; z))

    The paper's schedule has γ = 2 / (t + 2) and β = 1 / t. With the constant schedule, γ and β are the method's options
    and the step size is η instead of η t. Create the optimizer before `loscar.join`, because it adds buffers to the
    model, and call `synchronize` before every step.

    Args:
        model: The model. Its trainable parameters must be float32 and on one device.
        lr: The learning rate η.
        minibatch: Draws a new batch and returns a closure that computes its scalar loss. Each synchronization calls it
            several times to refresh d.

    Raises:
        ConfigError: If the parameters are not all float32 on one device, or are sharded.

    Example:
        >>> from loscar.optim import MixVR
        >>> def draw_batch():
        ...     inputs, targets = dataset[torch.randint(len(dataset), (8,))]
        ...     return lambda: loss_fn(model(inputs), targets)
        >>> optimizer = MixVR(model, lr=0.01, minibatch=draw_batch)
        >>> with loscar.join(address, model) as session:
        ...     while optimizer.synchronize(session) and session.steps < 20:
        ...         session.step(loss=optimizer.step(draw_batch()))
    """

    def __init__(self, model: nn.Module, *, lr: float, minibatch: Callable[[], LossClosure]) -> None:
        self._parameters = [p for p in model.parameters() if p.requires_grad]
        if {(p.dtype, p.device) for p in self._parameters} != {(torch.float32, self._parameters[0].device)}:
            raise ConfigError("method mixvr: the model's parameters have to be float32, on one device")
        if any(map(is_sharded, self._parameters)):
            raise ConfigError("method mixvr does not work with FSDP2")
        # `t` is the number of the next step, from 1. `steps_left` counts the steps until the contribution to `round`.
        # `d_round` is the last round to which this worker contributed its d.
        super().__init__(self._parameters, {"lr": lr, "t": 1, "round": 0, "steps_left": 0, "d_round": 0})
        self._method = MixVr()  # Until the run's options are known.
        self._minibatch = minibatch
        # DDP reduces only the gradients of `backward`, and would wait for them after `autograd.grad`.
        self._no_sync = next(
            (m.no_sync for m in iter_wrapped_modules(model) if isinstance(m, DistributedDataParallel)), nullcontext
        )
        self._average_over_ranks: Callable[[list[Tensor]], None] = lambda _: None
        self._w, self._shared_d, self._shared_d_round = add_state_buffers(model)
        # This worker's own d estimates the gradient at x_prev, which keeps it valid when a merge moves x.
        x = _flatten(self._parameters)
        self.state[self._parameters[0]] = {"d": torch.zeros_like(x), "x_prev": x}

    @property
    def _estimator(self) -> dict[str, Tensor]:
        """The flat tensors d and x_prev. As in `torch.optim.LBFGS`, they are the state of the first parameter."""
        state: dict[str, Tensor] = self.state[self._parameters[0]]
        return state

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Take one local step and return the detached loss before the step.

        Args:
            closure: Returns the scalar loss of one fixed batch. It is called twice and must not call `backward`.

        Raises:
            TypeError: If no closure is given.
        """
        if closure is None:
            raise TypeError("MixVR computes two gradients on the same samples: step(closure) needs the closure")
        self._update_iterates()
        loss = self._update_estimator([closure])
        self.param_groups[0]["steps_left"] -= 1
        if self.param_groups[0]["steps_left"] == 0:
            self._update_iterates()  # The synchronization's own step, whose estimator is updated after the average.
        return loss

    def synchronize(self, session: Session) -> bool:
        """Take part in the rounds that are due. Call this before every step.

        Args:
            session: The session with which the model joined.

        Returns:
            Whether to take another step: False if the run has finished or the session was interrupted.

        Raises:
            ConfigError: If the run's method is not mixvr, or the optimizer was created after joining.
            LoscarError: If the session fails while waiting.
        """
        if not session.layout.has_mixvr_state:
            raise MissingStateError("the model joined without the buffers of MixVR")
        self._average_over_ranks = session._worker.group.average
        while not session.finished and self.prepare_round(session.status):
            if not session.sync():
                return False
        return not session.finished

    def prepare_round(self, status: SessionStatus) -> bool:
        """Begin the work for the open round if it is new, and return whether the contribution to it is complete."""
        if not isinstance(status.method, MixVr):
            raise ConfigError(f"the run's method is {status.method.name}, not mixvr")
        self._method = status.method
        group = self.param_groups[0]
        if status.open_round == group["round"] + 1 and group["steps_left"] <= 0:
            self._begin_round(status.open_round)
        elif status.open_round != group["round"]:
            # Rounds do not wait for a worker that is new or has missed one, until it contributes. If it took its steps
            # first, a slow worker would always be too late.
            group.update(round=status.open_round, steps_left=0)
        return bool(group["steps_left"] <= 0)

    def _begin_round(self, round_: int) -> None:
        """Bring the estimator d to the merged model x, and set the step counters for the round."""
        group, estimator, method = self.param_groups[0], self._estimator, self._method
        averages_d = round_ % 2 == 1
        shared_d_round = self._shared_d_round.item()
        if shared_d_round == 0:  # The run's initial model may differ from the one with which w was created.
            self._w.copy_(_flatten(self._parameters))
        # The marker is averaged with d. It is off if a worker contributed without refreshing d, or if none contributed.
        if not averages_d and math.isclose(shared_d_round, round_ - 1, rel_tol=1e-6):
            estimator["d"].copy_(self._shared_d)
            if group["d_round"] != round_ - 1:  # Otherwise x_prev already is the point at which d was refreshed.
                estimator["x_prev"] = _flatten(self._parameters)
        else:
            self._update_estimator([self._minibatch() for _ in range(method.averaging_batches)])
        if averages_d:
            self._shared_d.copy_(estimator["d"])
            self._shared_d_round.fill_(round_)
            group["d_round"] = round_
            group["steps_left"] = 0
        else:
            group["steps_left"] = method.local_steps
        group["round"] = round_
        # Each synchronization advances t by the local steps plus one, even if this worker missed some steps.
        group["t"] = 1 + (round_ - 1) // 2 * (method.local_steps + 1)

    def _update_iterates(self) -> None:
        """Update the weights w and the model x by w ← w − η t d and x ← γ w + (1 − γ) x, and increment the step t."""
        group = self.param_groups[0]
        factor, gamma, _ = self._method.step_coefficients(group["t"])
        self._w.sub_(self._estimator["d"], alpha=group["lr"] * factor)
        self._load_parameters(_flatten(self._parameters).lerp_(self._w, gamma))
        group["t"] += 1

    def _update_estimator(self, losses: list[LossClosure]) -> Tensor:
        """Update the gradient estimate d at the current model x, with gradients averaged over the closures `losses`.

        This applies d ← ∇f(x) + (1 − β)(d − ∇f(x_prev)) and x_prev ← x, and returns the mean loss at the old x_prev.
        """
        estimator = self._estimator
        _, _, beta = self._method.step_coefficients(self.param_groups[0]["t"])
        x = _flatten(self._parameters)
        loss, old_gradient = self._gradient_at(estimator["x_prev"], losses)
        _, new_gradient = self._gradient_at(x, losses)
        estimator["d"].sub_(old_gradient).mul_(1.0 - beta).add_(new_gradient)
        estimator["x_prev"] = x
        return loss

    def _gradient_at(self, point: Tensor, losses: list[LossClosure]) -> tuple[Tensor, Tensor]:
        """Load `point` into the model. Return the mean of `losses`, and its flat gradient averaged over the ranks."""
        self._load_parameters(point)
        mean = point.new_zeros(())
        gradient = torch.zeros_like(point)
        for loss in losses:
            with torch.enable_grad(), self._no_sync():
                value = loss()
                gradients = torch.autograd.grad(value, self._parameters, materialize_grads=True)
            mean = mean + value.detach() / len(losses)
            gradient.add_(_flatten(gradients), alpha=1.0 / len(losses))
        self._average_over_ranks([gradient])
        return mean, gradient

    @torch.no_grad()
    def _load_parameters(self, vector: Tensor) -> None:
        sizes = [p.numel() for p in self._parameters]
        for parameter, values in zip(self._parameters, torch.split(vector, sizes), strict=True):
            parameter.copy_(values.view_as(parameter))


def _flatten(tensors: Iterable[Tensor]) -> Tensor:
    """Return the tensors' values as one new vector."""
    return torch.cat([tensor.detach().to_dense().reshape(-1) for tensor in tensors])
