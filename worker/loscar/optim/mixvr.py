"""The optimizer of Local MixVR: double momentum with two gradients on the same samples; see
`loscar_core.methods.mixvr`.

The run's rounds average the query point x, which is the model; `session.all_reduce` averages w and d after each round.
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

from loscar._sync.base_session import BaseSession
from loscar._torch.flat_model import iter_wrapped_modules
from loscar.session import Session
from loscar_core.errors import ConfigError, InterruptedRunError, RejectedError, ServerLostError
from loscar_core.methods.mixvr import MixVr

log = logging.getLogger("loscar.worker")

LossClosure = Callable[[], Tensor]
"""The loss of some samples at the model's present parameters; two calls must use the same samples."""

AVERAGE_S = 120.0
"""How long a synchronisation waits for the vectors of the slowest worker."""


class MixVR(torch.optim.Optimizer):
    """Local MixVR for any model and loss, in a run of `--method mixvr`:

        with loscar.join(server, model) as session:
            optimizer = MixVR(model, lr=0.05, minibatch=lambda: loss_of(next(batches)))
            while not session.finished:
                optimizer.synchronise(session)
                session.step(loss=optimizer.take_step(loss_of(next(batches))))

    Args:
        model: its trainable parameters, float32.
        lr: η.
        minibatch: makes the loss of fresh samples: ⌈αK⌉ of them are drawn for each synchronisation.
        method: the options; a session's run has its own, which replace these.

    Raises:
        ConfigError: parameters that are not float32, or not on one device.
    """

    def __init__(
        self, model: nn.Module, *, lr: float, minibatch: Callable[[], LossClosure], method: MixVr | None = None
    ) -> None:
        self._parameters = [p for p in model.parameters() if p.requires_grad]
        if {(p.dtype, p.device) for p in self._parameters} != {(torch.float32, self._parameters[0].device)}:
            raise ConfigError("method mixvr: the model's parameters have to be float32, on one device")
        # t is the number of the next step, from 1; `left` counts the local steps until the next round.
        super().__init__(self._parameters, {"lr": lr, "t": 1, "left": 0})
        self._method = method or MixVr()
        self._minibatch = minibatch
        self._round: int | None = None  # the round of the last synchronisation; None before the first
        # DistributedDataParallel averages the gradients of `backward` only, and would wait for them.
        self._alone = next(
            (m.no_sync for m in iter_wrapped_modules(model) if isinstance(m, DistributedDataParallel)), nullcontext
        )
        self._pool: Callable[[list[Tensor]], None] = lambda _: None  # over the processes that are one worker
        for p in self._parameters:  # d estimates the gradient at `place`
            self.state[p] = {"w": p.detach().clone(), "d": torch.zeros_like(p), "place": p.detach().clone()}

    # --- training -------------------------------------------------------------------------------------------

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """`take_step` in the form of torch's optimizers. The closure returns the loss and does not call `backward`."""
        if closure is None:
            raise TypeError("MixVR computes two gradients on the same samples: step(closure) needs the closure")
        return self.take_step(closure)

    def take_step(self, loss: LossClosure) -> Tensor:
        """One local step; returns the loss at the point before it, detached."""
        self._move()
        value = self._follow([loss])
        self.param_groups[0]["left"] -= 1
        if self.param_groups[0]["left"] == 0:
            self._move()  # the next round averages the moved x; d follows in `synchronise`
        return value

    @torch.no_grad()
    def _move(self) -> None:
        """w ← w − η t d, x ← γ w + (1 − γ) x, t ← t + 1"""
        group = self.param_groups[0]
        factor, gamma, _ = self._method.step_coefficients(group["t"])
        for x, own in self._values():
            own["w"].sub_(own["d"], alpha=group["lr"] * factor)
            x.lerp_(own["w"], gamma)
        group["t"] += 1

    def _follow(self, losses: list[LossClosure]) -> Tensor:
        """d ← ∇f(x) + (1 − β)(d − ∇f(place)), place ← x, with the mean gradients of these samples.

        Afterwards d estimates the gradient at x again, wherever the model has moved. Returns the mean loss at the old
        place.
        """
        beta = self._method.step_coefficients(self.param_groups[0]["t"])[2]
        here = [x.detach().clone() for x in self._parameters]
        self._place([own["place"] for _, own in self._values()])
        value, old = self._gradients(losses)
        self._place(here)
        _, new = self._gradients(losses)
        with torch.no_grad():
            for (x, own), a, b in zip(self._values(), new, old, strict=True):
                own["d"].sub_(b).mul_(1.0 - beta).add_(a)
                own["place"].copy_(x)
        return value

    def _gradients(self, losses: list[LossClosure]) -> tuple[Tensor, list[Tensor]]:
        """Mean loss and mean gradients; these over all processes of the worker."""
        mean, total = torch.zeros((), dtype=torch.float32), [torch.zeros_like(p) for p in self._parameters]
        for loss in losses:
            with torch.enable_grad(), self._alone():
                value = loss()
                found = torch.autograd.grad(value, self._parameters, allow_unused=True)
            mean = mean + value.detach() / len(losses)
            for t, g in zip(total, found, strict=True):
                if g is not None:
                    t.add_(g, alpha=1.0 / len(losses))
        self._pool(total)
        return mean, total

    @torch.no_grad()
    def _place(self, values: list[Tensor]) -> None:
        for x, value in zip(self._parameters, values, strict=True):
            x.copy_(value)

    def _values(self) -> list[tuple[Tensor, dict[str, Tensor]]]:
        return [(p, self.state[p]) for p in self._parameters]

    # --- synchronisations -----------------------------------------------------------------------------------

    def synchronize(self, session: Session) -> None:
        """Average w and d over the workers, if that is due: at the run's start and after each round. Call it before
        every step. A worker that misses an average goes on with its own w and d until the next one.

        Raises:
            ConfigError: the run's method is another one.
            NonFiniteError: the training has diverged.
        """
        vector = self.prepare_sync(session)
        if vector is None:
            return
        try:
            self.load_average(session.all_reduce(vector, f"mixvr {session.round}", timeout_s=AVERAGE_S))
        except RejectedError as error:
            log.warning("%s goes on with its own gradient estimate: %s", session.name, error)
        except (InterruptedRunError, ServerLostError) as error:  # the training loop sees it at its next step
            log.debug("%s: %s", session.name, error)

    def prepare_sync(self, session: BaseSession) -> Tensor | None:
        """This worker's vector for the average that is due, w and d as 2d float32; None if none is due."""
        if session.round == self._round:
            return None
        joined, self._round, self._pool = self._round is None, session.round, session.average_over_ranks
        group = self.param_groups[0]
        if joined:
            if not isinstance(session.method, MixVr):
                raise ConfigError(f"the run's method is {session.method.name}, not mixvr")
            self._method = session.method
        if joined and group["t"] == 1:  # not resumed from a saved state
            for x, own in self._values():
                own["w"].copy_(x.detach())
                own["place"].copy_(x.detach())
        if not joined or group["t"] == 1:
            self._follow([self._minibatch() for _ in range(self._method.averaging_batches)])
        # Every round has the local steps and the synchronisation's move, also for a worker that missed some of them.
        rounds = session.position.round if joined else session.round
        group["t"] = max(group["t"], 1 + rounds * (self._method.local_steps + 1))
        group["left"] = self._method.local_steps
        if joined and not session.joined_at_start:
            return None
        return parameters_to_vector(self._averaged())

    @torch.no_grad()
    def load_average(self, mean: Tensor) -> None:
        """Take over the average of the workers' vectors."""
        start = 0
        for values in self._averaged():
            values.copy_(mean[start : start + values.numel()].view(values.shape))
            start += values.numel()

    def _averaged(self) -> list[Tensor]:
        return [own[name] for name in ("w", "d") for _, own in self._values()]
