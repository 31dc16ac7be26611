"""Searches a grid of learning rates for the rate with which one method trains best."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from loscar_lab.comparison import Trial

GRID_FACTOR = 2
MAX_GRID_SIZE = 8


def initial_grid(task_lr: float) -> list[float]:
    """Return the first rates to try. They rise from the task's rate, because a default errs on the safe side."""
    return [task_lr * GRID_FACTOR**power for power in range(3)]


class LrSearch:
    """Trains one method with each rate of a grid, and keeps the results.

    Args:
        train: Trains the method with a learning rate, once for each seed.
        grid: The rates that the constructor tries.
        may_extend: Whether `find_best` may add rates, up to a total of `MAX_GRID_SIZE`.

    Attributes:
        trials: The results so far, by learning rate.
    """

    def __init__(self, train: Callable[[float], Trial], grid: Sequence[float], *, may_extend: bool) -> None:
        self._train = train
        self._may_extend = may_extend
        self.trials = {lr: train(lr) for lr in grid}

    def find_best(self, level: float | None) -> Trial:
        """Return the best trial by `Trial.rank(level)`, after extending the grid while that trial is at its edge."""
        while True:
            best = min(self.trials.values(), key=lambda trial: trial.rank(level))
            can_extend = self._may_extend and len(self.trials) < MAX_GRID_SIZE
            if not (can_extend and self.is_at_edge(best.lr)):
                return best
            lr = best.lr / GRID_FACTOR if best.lr == min(self.trials) else best.lr * GRID_FACTOR
            self.trials[lr] = self._train(lr)

    def is_at_edge(self, lr: float) -> bool:
        """Return whether `lr` is the lowest or the highest of several rates that were tried."""
        return len(self.trials) > 1 and lr in (min(self.trials), max(self.trials))
