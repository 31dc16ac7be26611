"""Holds the arrays that belong to the global model, and copies them while rounds keep changing them."""

from __future__ import annotations

from collections.abc import Generator

import numpy as np

from loscar_core.compression.dtypes import WireDtype
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.global_model_replica import Floats, GlobalModelReplica
from loscar_core.protocol.model_size_policy import MAX_FINAL_ROUNDS, MemoryPolicy
from loscar_core.protocol.round_plan import (
    RoundKind,
    covers_all_coordinates,
)
from loscar_core.protocol.training_policy import TrainingPolicy
from loscar_core.selection.selectors import Indexer, SelectionKind
from loscar_core.server.config import ServerLimits
from loscar_core.server.rounds.initial_model import InitialModel


class GlobalModelStore:
    """The server's arrays of one float32 value per parameter, and the copies of them that are in progress.

    Args:
        replica: The global model. Whoever changes it must call `update_copies`.
        residual: A saved error-feedback residual, which is copied, or None.

    Attributes:
        residual: Progress that later rounds still have to deliver: the quantization errors of past aggregates and the
            stragglers' updates. None if the server has no such progress to keep.
        momentum: The momentum of the outer step, or None if the run has none.
        initial: The run's initial model, or None if this server lacks it or no worker could use it.
    """

    def __init__(
        self, replica: GlobalModelReplica, config: RunConfig, limits: ServerLimits, residual: Floats | None
    ) -> None:
        self.replica = replica
        self._limits = limits
        self._last_async_round = replica.position.round  # The round after which the residual last got an update.
        self._copies: list[list[tuple[Floats, Floats]]] = []  # The sources and targets of each copy in progress.

        # Even in float32, a top-k message omits the values that are tiny beside its largest one.
        is_lossy = config.wire_dtype is not WireDtype.FLOAT32 or config.selection is SelectionKind.TOPK
        self.residual: Floats | None = None
        if residual is not None:
            self.residual = self._allocate_vector()
            self.residual[:] = residual
        elif is_lossy:
            self.residual = self._allocate_vector()

        # A new server starts without momentum, which only slows its first sweeps.
        self.momentum = self._allocate_vector() if TrainingPolicy.for_run(config).has_outer_momentum else None

        self.initial: InitialModel | None = None
        if replica.position.round == 0 and config.split_work and config.shard.count == 1:
            self.initial = InitialModel(replica, self._allocate_vector(), limits.sizes.checkpoint_block_size)

    def add_to_residual(self, indexer: Indexer, update: Floats) -> None:
        """Add one float32 value to each given coordinate of the residual, and create the residual if necessary."""
        if self.residual is None:
            self.residual = self._allocate_vector()
        self.residual[indexer] += update
        self._last_async_round = self.replica.position.round
        self.update_copies(indexer)

    @property
    def is_residual_delivered(self) -> bool:
        """Whether the final rounds have covered the whole model since the last update of a straggler."""
        recent = self.replica.history.last(MAX_FINAL_ROUNDS)
        plans = [entry.plan for entry in recent if entry.position.round > self._last_async_round]
        ended_with_final_round = bool(plans) and plans[-1].kind is RoundKind.FINAL
        return ended_with_final_round and covers_all_coordinates(plans, self.replica.vector.size)

    def values_with_error_feedback(self, indexer: Indexer) -> Floats:
        """Return the global model plus the error-feedback residual at the given coordinates, as a new array."""
        values = self.replica.vector[indexer]
        return values + (0 if self.residual is None else self.residual[indexer])

    def copy_incrementally(
        self, vector_out: Floats | None, residual_out: Floats | None
    ) -> Generator[None, None, tuple[GlobalModelReplica, Floats | None]]:
        """Copy the global model and the error-feedback residual, yielding after each block so that rounds can continue.

        Args:
            vector_out: Float32 array that receives the parameters. It is allocated if None.
            residual_out: Float32 array that receives the residual. It is allocated if None.

        Returns:
            Copies of the model and of the residual, if there is one, both as of the latest commit.
        """
        replica, residual = self.replica, self.residual
        vector_out = np.empty_like(replica.vector) if vector_out is None else vector_out
        arrays = [(replica.vector, vector_out)]
        if residual is not None:
            residual_out = np.empty_like(residual) if residual_out is None else residual_out
            arrays.append((residual, residual_out))

        self._copies.append(arrays)  # Commits also update the blocks that are already copied.
        try:
            for start in range(0, replica.vector.size, self._limits.sizes.checkpoint_block_size):
                block = slice(start, start + self._limits.sizes.checkpoint_block_size)
                for source, target in arrays:
                    target[block] = source[block]
                yield
        finally:
            self._copies = [other for other in self._copies if other is not arrays]

        if residual is None:  # The residual may have been created during the copy.
            residual_out = None if self.residual is None else self.residual.copy()
        return replica.copy(vector_out), residual_out

    def update_copies(self, indexer: Indexer) -> None:
        """Write changed coordinates into the unfinished copies of the model that checkpoints and downloads take."""
        for arrays in self._copies:
            for source, target in arrays:
                target[indexer] = source[indexer]

    def _allocate_vector(self) -> Floats:
        """Return a zero for each parameter, in a file if the memory policy asks for that and the disk has space."""
        size = self.replica.vector.size
        policy = MemoryPolicy.for_model(size, self._limits.sizes)
        in_file = self._limits.file_allocator(size) if policy.spills_to_disk else None
        return np.zeros(size, np.float32) if in_file is None else in_file
