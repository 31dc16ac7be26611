"""Places a worker's optimizer steps in the run's step count, which `--max-steps` limits.

The run's step count is the length of the longest sequence of steps that the global model contains, whichever workers
took them. Like a Lamport clock, a worker's count rises with each of its steps, and jumps to the global model's count if
that is higher. Steps that workers take side by side therefore count once, and steps that build on each other add up.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(slots=True)
class RunSteps:
    """The relation between a worker's own step count and that of the run.

    Attributes:
        offset: The run's step count in the local model, minus the worker's own step count. It is None from a call of
            `reset` until the next call of `align`.
        missed: Steps that the global model has gained in rounds without this worker, while the worker had new steps.
    """

    offset: int | None = None
    missed: int = 0
    _model_steps: int = 0
    _sent_steps: int | None = None  # The worker's own step count when it last had nothing to send.

    def reset(self) -> None:
        """Forget the worker's steps, because the server discards its updates."""
        self.offset = self._sent_steps = None

    def align(self, model_steps: int, own_steps: int) -> None:
        """Record that the worker has a global model of `model_steps` steps, and has taken `own_steps` itself."""
        offset = model_steps - own_steps
        # The step in progress began before this model arrived, so it does not build on it.
        self.offset = offset if self.offset is None else max(self.offset, offset - 1)
        if self._sent_steps in (None, own_steps):
            self.on_included(model_steps, own_steps)
        self.missed += max(0, model_steps - self._model_steps)
        self._model_steps = model_steps

    def on_included(self, model_steps: int, own_steps: int | None) -> None:
        """Record that a global model of `model_steps` steps includes a contribution.

        Args:
            own_steps: The worker's step count in the contribution, or None if the contribution was empty.
        """
        self._model_steps = model_steps
        if own_steps is not None:
            self._sent_steps = own_steps
            self.missed = 0


def to_run_steps(own_steps: int, offset: int | None) -> int:
    """Return the run's step count after `own_steps` steps of a worker with this `RunSteps.offset`; 0 if unknown."""
    return 0 if offset is None else max(0, own_steps + offset)
