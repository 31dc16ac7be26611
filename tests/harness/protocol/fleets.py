"""Simulated training runs with default settings, in which single workers may fail."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import nn

from benchmarks._fleet import Fleet, FleetSimulation
from loscar_core.errors import LoscarError, NonFiniteError
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.messages import Leave, LeaveReason
from loscar_core.server.state_machine import ServerStateMachine
from loscar_lab.simulator.simulator import RUN_ID
from loscar_lab.tasks.base import ArrayDataset, Task

STEP_S = 0.1
LINK = "rtt=300ms,rate=20mbit"
SLOW_LINK = "rtt=3s,rate=100kbit"
LEARNING_RATES = {"sgd": 0.03, "adam": 3e-3}


class Imitation(Task):
    """An MLP learns to imitate a fixed random MLP, with enough data that more steps always lower the test loss."""

    def __init__(self, optimizer: str = "sgd", *, batch_norm: bool = False) -> None:
        generator = torch.Generator().manual_seed(0)
        inputs, hidden, output = (torch.randn(size, generator=generator) for size in ((42_000, 32), (32, 24), (24, 10)))
        labels = ((inputs @ hidden / 4).tanh() @ output).argmax(1)
        train, test = ArrayDataset(inputs[2000:], labels[2000:]), ArrayDataset(inputs[:2000], labels[:2000])
        super().__init__("imitation", train, test, batch_size=16, lr=LEARNING_RATES[optimizer])
        self.momentum = 0.9
        self._optimizer = optimizer
        self._batch_norm = batch_norm

    def build_model(self) -> nn.Module:
        norm = nn.BatchNorm1d(64) if self._batch_norm else nn.Identity()
        return nn.Sequential(nn.Linear(32, 64), norm, nn.ReLU(), nn.Linear(64, 10))

    def make_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        if self._optimizer == "adam":
            return torch.optim.AdamW(model.parameters(), lr=self.lr, fused=True)
        return super().make_optimizer(model)


class FaultyFleet(FleetSimulation):
    """A run whose learning rate decays linearly. A worker that fails leaves, as a real process does.

    Args:
        lr_factor: Multiplies the learning rate, given the worker's index and the fraction of the run that is over.
        report: Turns the loss of a step into the loss that the worker reports, or None.

    Attributes:
        errors: The error of each worker that has failed, by index.
    """

    def __init__(
        self,
        task: Task,
        fleet: Fleet | Sequence[float],
        *,
        steps: int = 300,
        link: str = LINK,
        lr_factor: Callable[[int, float], float] = lambda *_: 1.0,
        report: Callable[[float], float | None] = float,
        config: dict[str, Any] | None = None,
        **plan: Any,
    ) -> None:
        self.errors: dict[int, LoscarError] = {}
        self._report = report

        def schedule(index: int, progress: float) -> float:
            return task.lr * (1 - 0.9 * progress) * lr_factor(index, progress)

        fleet = fleet if isinstance(fleet, Fleet) else Fleet(tuple(fleet))
        settings = RunConfig(duration_s=steps * STEP_S, **(config or {}))
        super().__init__(task, fleet, settings, STEP_S, link, schedule, shared_data="partition" not in plan, **plan)

    @property
    def final_model(self) -> nn.Module:
        """The global model, after `loss` has been called."""
        return self._evaluator.model

    def loss(self) -> float:
        """Run to the end, and return the test loss of the global model."""
        with np.errstate(over="ignore", invalid="ignore"):
            return self.evaluate().loss

    def steps_of(self, index: int) -> int:
        return self._workers[index].session.stats.steps

    def restart_server(self, at_s: float, outage_s: float = 1.0) -> None:
        """Replace the server at this time by one that knows nothing, and let the workers reconnect after the outage."""

        def kill() -> None:
            for worker in self._workers:
                self._network.disconnect(worker)
                worker.session.on_disconnect()
            plan = self._plan
            self._server = ServerStateMachine(plan.config, plan.server_limits, RUN_ID, self._events.now)
            self._network._server = self._server
            for worker in self._workers:
                self._events.call_later(outage_s, partial(self._network.connect, worker))

        self._events.call_at(at_s, kill)

    def edit_weights(self, index: int, at_s: float, factor: float) -> None:
        """Let a worker's loop multiply its weights at this time."""

        def edit() -> None:
            session = self._workers[index].session
            session.flat_model.load_parameters(factor * session.flat_model.read_parameters())
            session.stats.num_edits += 1

        self._events.call_at(at_s, edit)

    def shift_inputs_of_layer(self, index: int, name: str, at_s: float, shift: float) -> None:
        """Add `shift` to the inputs of a worker's layer from this time on, as different data would."""

        def register() -> None:
            layer = self._workers[index].session.flat_model.module.get_submodule(name)
            layer.register_forward_pre_hook(lambda _, inputs: inputs[0] + shift)

        self._events.call_at(at_s, register)

    def _end_step(self, worker: Any) -> None:
        if worker.is_running:
            if (loss := self._report(worker.trainer.step().item())) is not None:
                worker.session.stats.losses.add(loss)
            worker.session.record_step()
            self._on_step_boundary(worker)

    def _run_next_event(self) -> None:
        try:
            super()._run_next_event()
        except NonFiniteError as error:
            worker = next(
                w for w in self._workers if w.alive and not np.isfinite(w.session.flat_model.read_values()).all()
            )
            self._network.send_to_server(worker, Leave(LeaveReason.FAILED, str(error)))
            self._on_error(worker, error)

    def _on_error(self, worker: Any, error: LoscarError) -> None:
        self.errors.setdefault(worker.index, error)
        worker.alive = False
        worker.peer = None
