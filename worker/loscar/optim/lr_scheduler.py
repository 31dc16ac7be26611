"""A learning rate scheduler that follows the progress of the run instead of one worker's step count."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Protocol

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LambdaLR

from loscar_core.errors import ConfigError

DECAY_SHAPES: dict[str, Callable[[float], float]] = {
    "cosine": lambda fraction: (1 + math.cos(math.pi * fraction)) / 2,
    "linear": lambda fraction: 1 - fraction,
}


class HasProgress(Protocol):
    """An object that reports the completed fraction of a run, such as a session or a trainer callback."""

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
    """Create a scheduler with linear warmup and decay that follows the completed fraction of the run.

    All workers therefore use the same learning rate, and a worker that joins late does not repeat the warmup. Call the
    scheduler's `step` after each optimizer step.

    With progress p, w = `warmup_ratio` and m = `min_lr_ratio`, the optimizer's learning rate is multiplied by:

        m + (1 − m) p / w                    if p < w
        m + (1 − m) f((p − w) / (1 − w))     otherwise

    For "linear", f(u) = 1 − u. For "cosine", f(u) = (1 + cos πu) / 2 (Loshchilov and Hutter, arXiv 1608.03983).

    Args:
        optimizer: The optimizer to schedule. Its current learning rate is the peak rate.
        session: A `Session`, the result of `loscar.attach`, or a `LoscarCallback`.
        shape: "cosine", "linear", or a function that maps the completed fraction of the decay phase (0 to 1) to a
            factor of the peak rate. `min_lr_ratio` is not applied to a function's result.
        warmup_ratio: Fraction of the run during which the rate rises to its peak, in [0, 1).
        min_lr_ratio: The initial and final rate as a fraction of the peak rate, in [0, 1].

    Returns:
        A `torch.optim.lr_scheduler.LambdaLR`.

    Raises:
        ConfigError: If an argument is out of range, or if the run has no fixed length. The scheduler's `step` can raise
            the latter error too.

    Example:
        >>> scheduler = loscar.lr_scheduler(optimizer, session, "cosine", warmup_ratio=0.05)
        >>> for _ in range(3):
        ...     loss = train_step()
        ...     scheduler.step()
        ...     session.step(loss=loss)
        >>> round(scheduler.get_last_lr()[0], 3)  # The warmup starts at a tenth of the peak rate, 0.01.
        0.001
    """
    decay = DECAY_SHAPES.get(shape) if isinstance(shape, str) else shape
    if decay is None:
        raise ConfigError(f"shape must be {', '.join(DECAY_SHAPES)} or a function, got {shape!r}")
    if not 0 <= warmup_ratio < 1:
        raise ConfigError(f"warmup_ratio must be in [0, 1), got {warmup_ratio}")
    if not 0 <= min_lr_ratio <= 1:
        raise ConfigError(f"min_lr_ratio must be in [0, 1], got {min_lr_ratio}")

    def factor(_: int) -> float:
        progress = session.progress
        if progress is None:
            raise ConfigError("the run has no end that a schedule could follow").with_hint(
                "start its server with --rounds, --duration or --max-steps, or train with a constant learning rate"
            )
        if progress < warmup_ratio:
            return min_lr_ratio + (1 - min_lr_ratio) * progress / warmup_ratio
        value = decay((progress - warmup_ratio) / (1 - warmup_ratio))
        return min_lr_ratio + (1 - min_lr_ratio) * value if isinstance(shape, str) else value

    return LambdaLR(optimizer, factor)
