"""The CPU time that simulated workers and servers spend on the values that they average.

Each process handles its messages one after the other on one core. That core is assumed to be free for this work, so
the time delays rounds but not optimizer steps. Transfers of the whole model cost no CPU time.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from loscar_lab.simulator.events import EventQueue


@dataclass(frozen=True, slots=True)
class CpuCosts:
    """CPU time per averaged value, in nanoseconds. benchmarks/server/cpu_cost.py measures it.

    Attributes:
        worker_ns: Time on each worker to copy and encode a value, and to decode and merge its average. This is the
            benchmark's `worker_ns`.
        server_ns_per_contribution: Time on the server for each worker that contributes the value. This is the
            benchmark's `server_ns` divided by its number of workers, with `--outer-step off`.
        outer_step_ns: Additional time on the server for each value of a round that has the outer step.
    """

    worker_ns: float
    server_ns_per_contribution: float
    outer_step_ns: float = 0.0


DEFAULT_CPU_COSTS = CpuCosts(worker_ns=7.4, server_ns_per_contribution=5.3, outer_step_ns=7.0)
"""Optimistic costs for int2. On two shared cores, benchmarks/server/cpu_cost.py measures several times as much."""


class Processor:
    """One core of a simulated process, which runs tasks in the order of their submission."""

    def __init__(self, events: EventQueue) -> None:
        self._events = events
        self._free_at_s = 0.0
        self._num_queued = 0

    def submit(self, duration_s: float, on_done: Callable[[], None], head_start_s: float = 0.0) -> None:
        """Call `on_done` after all earlier tasks and `duration_s` seconds, or right now if that takes no time.

        Args:
            head_start_s: Seconds ago at which the task could have begun.
        """
        if duration_s == 0 and self._num_queued == 0:
            on_done()
            return
        self._free_at_s = max(self._free_at_s, self._events.now - head_start_s) + duration_s
        self._num_queued += 1
        self._events.call_at(max(self._events.now, self._free_at_s), partial(self._finish, on_done))

    def _finish(self, on_done: Callable[[], None]) -> None:
        self._num_queued -= 1
        on_done()
