"""Trains a script of `_scripts.py` in one process: alone, with data parallelism, or in LOSCAR's simulator.

A simulation has the script's own batches, and the planner, the auto-tuner, the codecs and the training rule of a real
run. Its clock is virtual, so the same arguments give the same loss on one machine, whatever else that machine does.
It omits the time for attaching, skipping and merging. `simulation_fidelity.py` compares it with real runs.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from benchmarks._fleet import Fleet, FleetSimulation
from benchmarks.learning._scripts import Recipe, train_in_loop
from benchmarks.speedup import _gpt
from loscar.simulation import SimulatedLoop
from loscar_cli.link_spec import LinkSpec
from loscar_core.errors import DivergedError
from loscar_core.protocol.config import RunConfig
from loscar_lab.simulator.simulator import Simulation, SimulationPlan
from loscar_lab.simulator.worker_state import SimulatedWorker
from loscar_lab.tasks.base import ArrayDataset, Task

LOCAL_LINK = "rtt=10ms"
"""The delay stands for the time that real processes on one machine need to pass on a message."""

RACE_LINK = "rtt=50ms,rate=20mbit"

JITTER = 0.05
"""Relative spread of a pass's duration. Real machines do not take their steps at the same instants."""

POLL_S = 0.01


class ScriptTask(Task):
    """Gives each simulated worker its own recipe. The training set has the script's batches in their order."""

    def __init__(self, make_recipe: Callable[[], Recipe], seed: int) -> None:
        self.recipe = recipe = make_recipe()
        self.recipes: dict[nn.Module, Recipe] = {}
        self._make_recipe = make_recipe
        generator = torch.Generator().manual_seed(seed)
        count = recipe.steps * recipe.accumulation
        self.batches = [recipe.draw("train", recipe.batch_size, generator) for _ in range(count)]
        data = ArrayDataset(*map(torch.cat, zip(*self.batches, strict=True)))
        super().__init__("script", data, data, batch_size=recipe.batch_size, lr=1.0)

    def build_model(self) -> nn.Module:
        recipe = self._make_recipe()
        self.recipes[recipe.model] = recipe
        return recipe.model

    def make_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return self.recipes[model].optimizers[-1]


class Script:
    """The body of `train_in_loop` on one simulated worker, which computes only the micro-batches of its `loop`."""

    def __init__(self, task: ScriptTask, worker: SimulatedWorker) -> None:
        self._recipe = recipe = task.recipes[worker.session.flat_model.module]
        self.loop = SimulatedLoop(worker.session, recipe.optimizers, recipe.steps, recipe.accumulation)
        self.num_passes = 0
        self._batches = task.batches
        self._rates = [(group, group["lr"]) for optimizer in recipe.optimizers for group in optimizer.param_groups]
        self._average = recipe.make_average() if worker.index == 0 else None  # Only the first machine's result counts.

    def take_step(self) -> Tensor:
        recipe, own_batches = self._recipe, self.loop.own_batches
        self._update_average(self.loop.step)
        total = torch.zeros(())
        for inputs, targets in map(self._batches.__getitem__, own_batches):
            loss = recipe.loss(recipe.model(inputs), targets) / len(own_batches)
            loss.backward()
            total += loss.detach()
        self.num_passes += len(own_batches)

        if recipe.max_grad_norm:
            nn.utils.clip_grad_norm_(recipe.model.parameters(), recipe.max_grad_norm)
        for group, rate in self._rates:
            group["lr"] = rate * recipe.schedule(self.loop.step / recipe.steps)
        for optimizer in recipe.optimizers:
            optimizer.step()
            optimizer.zero_grad()
        return total

    def _update_average(self, num_steps: int) -> None:
        """Update the EMA for all of the script's first steps, because a real script also does so in skipped ones."""
        while self._average is not None and self._average.n_averaged < num_steps:
            self._average.update_parameters(self._recipe.model)

    def validate(self) -> float:
        self._update_average(self._recipe.steps)
        return self._recipe.validate(self._average or self._recipe.model)


class ScriptSimulation(Simulation):
    """Simulates machines that split the work of a `ScriptTask`. `plan.step_s` is the duration of a micro-batch."""

    def __init__(self, plan: SimulationPlan) -> None:
        super().__init__(plan)
        assert isinstance(plan.task, ScriptTask)
        self._random = random.Random(plan.config.seed)
        self.scripts = [Script(plan.task, worker) for worker in self._workers]
        for worker, script in zip(self._workers, self.scripts, strict=True):
            worker.loop = script.loop
            worker.trainer.step = script.take_step  # type: ignore[method-assign]

    def _start_step(self, worker: SimulatedWorker) -> None:
        duration_s = worker.step_s * self._random.lognormvariate(0, JITTER)
        self._events.call_later(duration_s, partial(self._end_pass, worker))

    def _end_pass(self, worker: SimulatedWorker) -> None:
        loop = self.scripts[worker.index].loop
        if loop.try_begin_pass(stop_step=loop.step + 1):
            self._start_step(worker)
        elif loop.is_within_step:  # The server has not assigned the rest of this step yet.
            self._events.call_later(POLL_S, partial(self._end_pass, worker))
        else:
            self._end_step(worker)


def simulate(
    make_recipe: Callable[[], Recipe],
    speeds: Sequence[float],
    seed: int,
    run_s: float,
    link: str = LOCAL_LINK,
    payload_scale: float = 1.0,
    **options: Any,
) -> dict[str, float]:
    """Simulate `loscar launch`. Return the loss, which is NaN after a divergence, and the first machine's share.

    The result also has the run's rounds, bytes, virtual seconds and steps for each average, and the bytes that the last
    machine has uploaded.

    Args:
        speeds: Each machine's speed relative to the first one's.
        run_s: Virtual duration of the run without overhead.
        link: The link of each further machine.
        payload_scale: Factor on the bytes and the CPU time of the model's values.
        options: Fields of `RunConfig`.
    """
    torch.manual_seed(seed)
    task = ScriptTask(make_recipe, seed)
    pass_s = tuple(run_s * sum(speeds) / len(task.batches) / speed for speed in speeds)
    links = LinkSpec.parse(LOCAL_LINK), *[LinkSpec.parse(link)] * (len(speeds) - 1)
    config = RunConfig(seed=seed, steps=task.recipe.steps, **options)
    simulation = ScriptSimulation(SimulationPlan(task, config, len(speeds), links, pass_s, payload_scale=payload_scale))
    try:
        result = simulation.run()
    except DivergedError:
        counts = dict.fromkeys(("rounds", "bytes", "upload_bytes", "seconds", "steps_per_average"), 0.0)
        return {"loss": math.nan, "share": 1 / sum(speeds), **counts}
    main = simulation.scripts[0]
    return {
        "loss": main.validate(),
        "share": main.num_passes / len(task.batches),
        "rounds": result.status.round,
        "bytes": sum(result.wire_up + result.wire_down),
        "upload_bytes": result.wire_up[-1],
        "seconds": result.status.elapsed_s,
        "steps_per_average": result.status.steps_per_average or 0.0,
    }


def train_data_parallel(make_recipe: Callable[[], Recipe], num_machines: int, seed: int) -> float:
    """Return the loss of machines that average the gradients of each step, or for one machine that of the script.

    Each machine computes at least one micro-batch per step. The run has as many samples as the script, in fewer steps.
    """
    torch.manual_seed(seed)
    recipe = make_recipe()
    if num_machines > recipe.accumulation:
        recipe = recipe.with_length(recipe.accumulation / num_machines)
        recipe = replace(recipe, batch_size=recipe.batch_size * num_machines, accumulation=1)
    return train_in_loop(recipe, seed, on_progress=lambda _: None)


def simulate_race(
    speeds: Sequence[float], seed: int, duration_s: float, link: str = RACE_LINK, text: Tensor | None = None
) -> float:
    """Return the test loss of LOSCAR's run in `compare_systems.py`, in which the machines train at their own pace."""
    task = _gpt.Characters(text)
    task.configure(batch_size=_gpt.BATCH)
    simulation = FleetSimulation(
        task,
        Fleet(tuple(speeds)),
        RunConfig(seed=seed, duration_s=duration_s),
        step_s=0.2,
        link=link,
        schedule=lambda _, progress: _gpt.lr_at(progress, task.lr),
        shared_data=True,
    )
    return simulation.evaluate().loss
