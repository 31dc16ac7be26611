"""The optimizer of Local MixVR (arXiv 2606.01128), a variance-reduced method with double momentum.

The run's rounds average the query point x, which is the model. After each round, `Session.all_reduce` averages the
weights w and the gradient estimator d. `loscar_core.methods.mixvr` holds the method's settings and merge rule.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import nullcontext
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import parameters_to_vector

from loscar._torch.module_wrappers import iter_wrapped_modules
from loscar.session import Session, SessionStatus
from loscar_core.errors import ConfigError, InterruptedRunError, RejectedError, ServerLostError
from loscar_core.methods.mixvr import MixVr

log = logging.getLogger("loscar.worker")

LossClosure = Callable[[], Tensor]
"""Computes the loss of a fixed batch at the model's current parameters. Every call must use the same batch."""

ALL_REDUCE_TIMEOUT_S = 120.0
"""Seconds that a synchronization waits for the slowest worker."""


class MixVR(torch.optim.Optimizer):
    """The Local MixVR optimizer (arXiv 2606.01128), for a run whose server was started with `--method mixvr`.

    The model holds the query point x. The optimizer keeps the weights w and a gradient estimator d. Step t on a batch z
    computes two gradients, so it takes a closure instead of using `.grad`:

        w  ← w − η t d
        x' ← γ w + (1 − γ) x
        d  ← ∇f(x'; z) + (1 − β) (d − ∇f(x; z))

    The paper's schedule has γ = 2 / (t + 2) and β = 1 / t. With the constant schedule, γ and β are the method's options
    and the step size is η instead of η t. Call `synchronize` before every step.

    Args:
        model: The model. Its trainable parameters must be float32 and on one device.
        lr: The learning rate η.
        minibatch: Draws a new batch and returns a closure that computes its scalar loss. Each synchronization calls it
            several times to refresh d.
        method: The method's options. The first `synchronize` replaces them with those of the run.

    Raises:
        ConfigError: If the parameters are not all float32 on one device.

    Example:
        >>> from loscar.optim import MixVR
        >>> def draw_batch():
        ...     inputs, targets = dataset[torch.randint(len(dataset), (8,))]
        ...     return lambda: loss_fn(model(inputs), targets)
        >>> with loscar.join(address, model) as session:
        ...     optimizer = MixVR(model, lr=0.001, minibatch=draw_batch)
        ...     for _ in range(10):
        ...         optimizer.synchronize(session)
        ...         session.step(loss=optimizer.step(draw_batch()))
    """

    def __init__(
        self, model: nn.Module, *, lr: float, minibatch: Callable[[], LossClosure], method: MixVr | None = None
    ) -> None:
        self._parameters = [p for p in model.parameters() if p.requires_grad]
        if {(p.dtype, p.device) for p in self._parameters} != {(torch.float32, self._parameters[0].device)}:
            raise ConfigError("method mixvr: the model's parameters have to be float32, on one device")
        # `t` is the number of the next step, from 1. `steps_left` counts the steps until the next round.
        super().__init__(self._parameters, {"lr": lr, "t": 1, "steps_left": 0})
        self._method = method or MixVr()
        self._minibatch = minibatch
        self._round: int | None = None
        # DDP reduces only the gradients of `backward`, and would wait for them after `autograd.grad`.
        self._no_sync = next(
            (m.no_sync for m in iter_wrapped_modules(model) if isinstance(m, DistributedDataParallel)), nullcontext
        )
        self._average_over_ranks: Callable[[list[Tensor]], None] = lambda _: None
        for p in self._parameters:  # d estimates the gradient at x_prev.
            self.state[p] = {"w": p.detach().clone(), "d": torch.zeros_like(p), "x_prev": p.detach().clone()}

    # --- training -------------------------------------------------------------------------------------------

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Take one local step and return the loss before the step.

        Args:
            closure: Returns the scalar loss of one fixed batch. It is called twice and must not call `backward`.

        Raises:
            TypeError: If no closure is given.
        """
        if closure is None:
            raise TypeError("MixVR computes two gradients on the same samples: step(closure) needs the closure")
        return self.take_step(closure)

    def take_step(self, loss: LossClosure) -> Tensor:
        """Take one local step on the batch of the closure `loss`, and return the detached loss before the step."""
        self._update_iterates()
        value = self._update_estimator([loss])
        self.param_groups[0]["steps_left"] -= 1
        if self.param_groups[0]["steps_left"] == 0:
            self._update_iterates()  # The next round averages this x. `synchronize` then updates d.
        return value

    @torch.no_grad()
    def _update_iterates(self) -> None:
        """Update the weights w and the model x by w ← w − η t d and x ← γ w + (1 − γ) x, and increment the step t."""
        group = self.param_groups[0]
        factor, gamma, _ = self._method.step_coefficients(group["t"])
        for x, state in self._parameter_states():
            state["w"].sub_(state["d"], alpha=group["lr"] * factor)
            x.lerp_(state["w"], gamma)
        group["t"] += 1

    def _update_estimator(self, losses: list[LossClosure]) -> Tensor:
        """Update the gradient estimate d at the current model x, with gradients averaged over the closures `losses`.

        This applies d ← ∇f(x) + (1 − β)(d − ∇f(x_prev)) and x_prev ← x, and returns the mean loss at the old x_prev.
        """
        beta = self._method.step_coefficients(self.param_groups[0]["t"])[2]
        current = [x.detach().clone() for x in self._parameters]
        self._set_parameters([state["x_prev"] for _, state in self._parameter_states()])
        value, old = self._gradients(losses)
        self._set_parameters(current)
        _, new = self._gradients(losses)
        with torch.no_grad():
            for (x, state), new_gradient, old_gradient in zip(self._parameter_states(), new, old, strict=True):
                state["d"].sub_(old_gradient).mul_(1.0 - beta).add_(new_gradient)
                state["x_prev"].copy_(x)
        return value

    def _gradients(self, losses: list[LossClosure]) -> tuple[Tensor, list[Tensor]]:
        """Return the mean loss over `losses`, and the mean gradients over `losses` and over the worker's ranks."""
        mean = torch.zeros((), dtype=torch.float32)
        total = [torch.zeros_like(p) for p in self._parameters]
        for loss in losses:
            with torch.enable_grad(), self._no_sync():
                value = loss()
                gradients = torch.autograd.grad(value, self._parameters, allow_unused=True)
            mean = mean + value.detach() / len(losses)
            for accumulated, gradient in zip(total, gradients, strict=True):
                if gradient is not None:
                    accumulated.add_(gradient, alpha=1.0 / len(losses))
        self._average_over_ranks(total)
        return mean, total

    @torch.no_grad()
    def _set_parameters(self, values: list[Tensor]) -> None:
        for x, value in zip(self._parameters, values, strict=True):
            x.copy_(value)

    def _parameter_states(self) -> list[tuple[Tensor, dict[str, Tensor]]]:
        return [(p, self.state[p]) for p in self._parameters]

    # --- synchronization ------------------------------------------------------------------------------------

    def synchronize(self, session: Session) -> None:
        """Average the weights w and the gradient estimate d over the workers, at the start and after each round.

        Call this before every step. A worker that misses an all-reduce keeps its own w and d until the next round.

        Args:
            session: The session with which the model joined.

        Raises:
            ConfigError: If the run's method is not mixvr.
            NonFiniteError: If w or d is not finite.
        """
        if session.internals.ranks is not None:
            self._average_over_ranks = session.internals.ranks.average
        vector = self.prepare_sync(session.status)
        if vector is None:
            return
        try:
            self.load_average(session.all_reduce(vector, f"mixvr {session.round}", timeout_s=ALL_REDUCE_TIMEOUT_S))
        except RejectedError as error:
            log.warning("%s continues with its local gradient estimate: %s", session.name, error)
        except (InterruptedRunError, ServerLostError) as error:  # The next `session.step` raises this error.
            log.debug("%s: %s", session.name, error)

    def prepare_sync(self, status: SessionStatus) -> Tensor | None:
        """After a new round, update the gradient estimate d and return the vector to average. Otherwise return None.

        The vector is the weights w followed by d: float32 of shape (2 * num_parameters,).
        """
        if status.round == self._round:
            return None
        is_first_sync = self._round is None
        self._round = status.round
        group = self.param_groups[0]
        if is_first_sync:
            if not isinstance(status.method, MixVr):
                raise ConfigError(f"the run's method is {status.method.name}, not mixvr")
            self._method = status.method
        if is_first_sync and group["t"] == 1:  # not resumed from a saved state
            for x, state in self._parameter_states():
                state["w"].copy_(x.detach())
                state["x_prev"].copy_(x.detach())
        if not is_first_sync or group["t"] == 1:
            self._update_estimator([self._minibatch() for _ in range(self._method.averaging_batches)])
        # Each round advances t by the local steps plus one, even if this worker missed some steps.
        rounds = status.position.round if is_first_sync else status.round
        group["t"] = max(group["t"], 1 + rounds * (self._method.local_steps + 1))
        group["steps_left"] = self._method.local_steps
        if is_first_sync and not status.joined_at_start:
            return None
        return parameters_to_vector(self._averaged_tensors())

    @torch.no_grad()
    def load_average(self, mean: Tensor) -> None:
        """Replace the weights w and the gradient estimate d with `mean`, the workers' average of both."""
        start = 0
        for values in self._averaged_tensors():
            values.copy_(mean[start : start + values.numel()].view(values.shape))
            start += values.numel()

    def _averaged_tensors(self) -> list[Tensor]:
        return [state[name] for name in ("w", "d") for _, state in self._parameter_states()]
