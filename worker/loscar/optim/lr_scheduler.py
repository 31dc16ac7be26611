"""A learning rate that follows the run's progress, not a worker's own steps."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Protocol

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LambdaLR

from loscar_core.errors import ConfigError

DECAY_SHAPES: dict[str, Callable[[float], float]] = {
    "cosine": lambda share: (1 + math.cos(math.pi * share)) / 2,
    "linear": lambda share: 1 - share,
}


class HasProgress(Protocol):
    """A session, or a callback that has one."""

    @property
    def progress(self) -> float | None: ...


def lr_scheduler(
    optimizer: Optimizer,
    session: HasProgress,
    shape: str | Callable[[float], float] = "cosine",
    *,
    warmup_ratio: float = 0.05,
    min_lr_ratio: float = 0.1,
) -> LambdaLR:
    """Make a scheduler for the optimizer's learning rate; call its `step` after each optimizer step.

    The rate depends on `session.progress` only. So all workers have the same one, and a worker that joins late begins
    with it, without a warm-up of its own.

    Args:
        optimizer: has the highest learning rate.
        session: whose run.
        shape: after the warm-up, `"cosine"` or `"linear"` from the highest to the lowest rate; or a function from the
            share of that time, 0 to 1, to a factor of the highest rate.
        warmup_ratio: share of the run in which the rate rises linearly, from the lowest to the highest.
        min_lr_ratio: the lowest learning rate, as a share of the highest.

    Raises:
        ConfigError: an argument out of range; or, here or by the scheduler's `step`, a run without an end.
    """
    known = DECAY_SHAPES.get(shape) if isinstance(shape, str) else shape
    if known is None:
        raise ConfigError(f"a schedule of shape {shape!r}: there are {', '.join(DECAY_SHAPES)}, or give a function")
    if not 0 <= warmup_ratio < 1 or not 0 <= min_lr_ratio <= 1:
        raise ConfigError(
            f"a schedule with warmup_ratio={warmup_ratio} and min_lr_ratio={min_lr_ratio}: they are shares"
        )

    def factor(_: int) -> float:
        progress = session.progress
        if progress is None:
            raise ConfigError("the run has no end that a schedule could follow").with_hint(
                "start its server with --rounds, --duration or --max-steps, or train with a constant learning rate"
            )
        if progress < warmup_ratio:
            return min_lr_ratio + (1 - min_lr_ratio) * progress / warmup_ratio
        value = known((progress - warmup_ratio) / (1 - warmup_ratio))
        return min_lr_ratio + (1 - min_lr_ratio) * value if isinstance(shape, str) else value

    return LambdaLR(optimizer, factor)
