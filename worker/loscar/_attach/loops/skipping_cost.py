"""Reports once which work a machine repeats for the batches of the others, what that costs, and how to avoid it."""

from __future__ import annotations

import logging
from typing import NamedTuple

from loscar._sync.splitting.pass_timing import PassTimer

log = logging.getLogger("loscar.worker")

TIMING_CHECK = 8
"""The only check that reports slow skipping without a known obstacle. Among many checks, noise would fail one."""

MIN_REPORTED_COST = 0.2
"""Repeated loading is shown only if a skipped micro-batch takes this fraction of the time of a computed one."""


class Obstacle(NamedTuple):
    """The reason why work is not skipped, and the edit that avoids it. The default is the loop's own remedy."""

    reason: str
    remedy: str = ""


class SkippingCost:
    """Collects the obstacles of one loop.

    Attributes:
        forward: Why the forward passes of other machines are computed, or None.
        loading: Why their batches are loaded, or None.
        remedy: How a script of this kind skips more of its code, or an empty string.
    """

    def __init__(self) -> None:
        self.forward: Obstacle | None = None
        self.loading: Obstacle | None = None
        self.remedy = ""
        self._num_checks = 0
        self._has_reported = False

    def report_once(self, timer: PassTimer) -> None:
        """Log the cost if there is one. Loading alone causes no warning unless it is slow."""
        self._num_checks += 1
        if self._has_reported:
            return
        obstacles: dict[str, Obstacle] = {}
        if self.forward:
            obstacles["repeats the others' forward passes"] = self.forward
        # The forward pass needs the batch, so only an obstacle with a remedy of its own adds to that.
        if self.loading and (self.loading.remedy or not self.forward):
            obstacles["loads all batches"] = self.loading
        if not obstacles:
            if self._num_checks != TIMING_CHECK or not _is_slow(timer):
                return
            obstacles["runs the rest of the loop"] = Obstacle("only the model and a map-style DataLoader are skipped")

        self._has_reported = True
        skip_s, compute_s = timer.skipped.mean_s, timer.computed.mean_s
        remedies = {obstacle.remedy or self.remedy: None for obstacle in obstacles.values()}
        edits = ". Also ".join(filter(None, remedies))
        level = logging.INFO if skip_s > MIN_REPORTED_COST * compute_s else logging.DEBUG
        log.log(
            logging.WARNING if _is_slow(timer) or self.forward else level,
            "every machine %s. Skipping a micro-batch therefore takes %.3g s, and computing one %.3g s%s",
            ", and ".join(f"{work}, because {obstacle.reason}" for work, obstacle in obstacles.items()),
            skip_s,
            compute_s,
            edits and f". To avoid that, {edits}",
        )


def _is_slow(timer: PassTimer) -> bool:
    return 2 * timer.skipped.mean_s > timer.computed.mean_s
