"""Lets a test run functions around the steps of all optimizers."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any


@dataclass(eq=False)
class AroundSteps:
    """An observer for `Patches.observe_steps`."""

    before: Callable[[Any], object] = lambda _: None
    after: Callable[[Any], object] = lambda _: None

    def before_step(self, optimizer: Any) -> None:
        self.before(optimizer)

    def after_step(self, optimizer: Any) -> None:
        self.after(optimizer)
