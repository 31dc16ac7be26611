"""Evaluates the mean of the simulated workers' local models."""

from __future__ import annotations

import numpy as np

from loscar.simulation import FlatModel
from loscar_core.protocol.global_model_replica import Floats
from loscar_lab.tasks.base import Evaluation, Task


class Evaluator:
    """Collects the workers' models round by round, and evaluates models on the task's test data.

    Attributes:
        model: The module into which a model is loaded for evaluation.
    """

    def __init__(self, task: Task, seed: int) -> None:
        self.model = task.make_model(seed)
        self._flat_model = FlatModel(self.model)
        self._task = task
        self._vectors_by_round: dict[int, dict[int, Floats]] = {}

    def add(self, round_: int, index: int, vector: Floats, num_expected: int) -> Evaluation | None:
        """Add the parameters and buffers of worker `index` after a round.

        Returns:
            The evaluation of the mean if `num_expected` workers have now added their models, and otherwise None.
        """
        vectors = self._vectors_by_round.setdefault(round_, {})
        vectors[index] = vector
        if len(vectors) < num_expected:
            return None
        # Drop earlier rounds too: a worker that died will never complete them.
        self._vectors_by_round = {later: v for later, v in self._vectors_by_round.items() if later > round_}
        mean = np.mean([v.astype(np.float64) for v in vectors.values()], axis=0).astype(np.float32)
        num_parameters = self._flat_model.layout.num_parameters
        return self.evaluate(mean[:num_parameters], mean[num_parameters:])

    def evaluate(self, parameters: Floats, buffers: Floats) -> Evaluation:
        """Load flat parameters and buffers into `model`, and return its test metrics."""
        self._flat_model.load_parameters(parameters)
        self._flat_model.buffers.load(buffers[: self._flat_model.layout.buffer_size])  # Without optimizer state.
        return self._task.evaluate(self.model)
