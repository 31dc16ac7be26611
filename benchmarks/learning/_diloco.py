"""DiLoCo (Douillard et al., arXiv 2311.08105) as a baseline, with all machines in one process.

Each machine takes its part of the script's steps. In a round, all machines stop, and SGD with Nesterov's momentum
applies the mean of their progress, in float32. The time for the rounds is free.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import product

import torch

from benchmarks.learning._scripts import Recipe
from benchmarks.learning._sparseloco import take_step

RATES, MOMENTA = (0.5, 0.7, 1.0, 1.4, 2.0), (0.0, 0.3, 0.6, 0.75, 0.9)

Settings = tuple[float, float]
"""The outer optimizer's learning rate and momentum."""


def train(make_recipe: Callable[[], Recipe], seed: int, num_machines: int, interval: int, settings: Settings) -> float:
    """Return the validation loss of the final global model, with a round after every `interval` steps."""
    recipes = []
    for _ in range(num_machines + 1):
        torch.manual_seed(seed)
        recipes.append(make_recipe())
    center, *machines = recipes
    rate, momentum = settings
    outer = torch.optim.SGD(center.model.parameters(), rate, momentum=momentum, nesterov=momentum > 0)
    tensors = list(zip(*(recipe.model.parameters() for recipe in recipes), strict=True))
    generator = torch.Generator().manual_seed(seed)

    num_steps = center.steps // num_machines
    for first_step in range(0, num_steps, interval):
        for step, machine in product(range(first_step, min(first_step + interval, num_steps)), machines):
            take_step(machine, center.schedule(step / num_steps), generator)
        with torch.no_grad():
            for global_value, *local_values in tensors:
                global_value.grad = global_value - torch.stack(local_values).mean(0)
            outer.step()
            for global_value, *local_values in tensors:
                for value in local_values:
                    value.copy_(global_value)
    return center.validate(center.model)


def find_best_settings(measure_loss: Callable[[Settings], float]) -> Settings:
    """Return the rate and the momentum on the grid with a lower loss than the next value of either would give."""

    def measure_at(point: tuple[int, int]) -> float:
        return measure_loss((RATES[point[0]], MOMENTA[point[1]]))

    row = column = 2
    while True:
        points = (row, column), (row - 1, column), (row + 1, column), (row, column - 1), (row, column + 1)
        best = min(((i, j) for i, j in points if 0 <= i < len(RATES) and 0 <= j < len(MOMENTA)), key=measure_at)
        if best == (row, column):
            return RATES[row], MOMENTA[column]
        row, column = best
