"""Notices that a run goes on without a worker that has its own data, which the global model may then forget."""

from __future__ import annotations

from collections.abc import Callable

from loscar_core.server.state import ServerState

MIN_MISSED_STEPS = 64
"""Number of the run's steps after which a worker's absence is reported. Equal loops never end at exactly one time."""


class StoppedWorkers:
    """Reports the workers that have finished, paused or left, in a run that does not split a script's work.

    A warning stays in the run's status until the worker trains again.
    """

    def __init__(self, server: ServerState) -> None:
        self._server = server
        self._reported_pauses: set[str] = set()
        self._last_steps: dict[str, int] = {}  # The run's step when each unreported worker was last seen training.

    def on_commit(self, run_steps: int, is_idle: Callable[[str], bool]) -> None:
        """Record who is training, and report the workers that stopped `MIN_MISSED_STEPS` ago."""
        for member in self._server.members.workers():
            if member.stats.report.steps and not is_idle(member.name):
                self._last_steps[member.name] = run_steps
        for name in [name for name, step in self._last_steps.items() if run_steps - step >= MIN_MISSED_STEPS]:
            del self._last_steps[name]
            self._report(name)

    def _report(self, name: str) -> None:
        # A worker may pause in every epoch. Its first warning returns to the status each time, without a log line.
        member = self._server.members.names.by_name.get(name)
        if member is not None and not member.stats.report.done:
            if name in self._reported_pauses:
                return
            self._reported_pauses.add(name)

        server = self._server
        text = (
            f"worker {name} stopped training while the others continue, so the model may forget data "
            "that only this worker has. Let all workers train until --max-steps or --duration ends the run "
            "(docs/split-data.md)"
        )
        server.warn_while(
            lambda: name not in self._last_steps, text, *server.members.workers(), topic=("stopped", name)
        )
