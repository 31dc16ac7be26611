"""The server's side of drift correction: averages the workers' gradients, and notices whether their data differ.

The gradients are no part of the global model, so neither checkpoints nor the digest cover them. A new server starts
without any, and a lost message only delays the correction. `loscar._sync.drift_correction` has the algorithm.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from statistics import fmean, median_low

import numpy as np

from loscar_core.compression.dtypes import Payload, encode, validated_norms
from loscar_core.errors import MalformedMessageError
from loscar_core.protocol.global_model_replica import Floats
from loscar_core.protocol.gradient_blocks import GRADIENT_DTYPE, make_gradient_blocks
from loscar_core.protocol.messages import GradientBlock
from loscar_core.protocol.model_buffers import MAX_MAGNITUDE

NUM_SAMPLED_VALUES = 2048

START_DRIFT, STOP_DRIFT = 0.5, 0.25
"""The correction starts above the first of these drifts of the gradients, and stops below the second."""

FIRST_WINDOW_DISCOUNT = 0.6
"""A single window cannot tell noise from drift, so its result is multiplied by this factor."""

MIN_ALIKE_WINDOWS = 2

MAX_USES = 4
"""A slow worker's gradient counts in at most this many averages."""

MAX_NORM_GROWTH = 10.0
"""A gradient is an outlier if it is this many times as long as the median has ever been."""


class DriftMeter:
    """Measures how persistently the workers move in different directions.

    Attributes:
        drift: Mean cosine between a worker's last two vectors, minus that between different workers' vectors from these
            two windows. It is near 0 for noise, and at least 1 for steady opposition. None until it is measured.
        is_repeated: Whether `drift` comes from two windows.
    """

    def __init__(self) -> None:
        self.drift: float | None = None
        self.is_repeated = False
        self._previous: dict[int, np.ndarray] = {}

    def add_window(self, vectors: Mapping[int, Floats]) -> None:
        """Update `drift` with a sample of each worker's latest gradient or update. All have the same shape."""
        directions = {key: v / np.linalg.norm(v.astype(np.float64)) for key, v in vectors.items() if v.any()}
        if len(directions) < 2:
            return
        previous, self._previous = self._previous, directions
        self.is_repeated = len(directions.keys() & previous.keys()) > 1
        if not self.is_repeated:
            previous = {key: FIRST_WINDOW_DISCOUNT * direction for key, direction in directions.items()}
        old, new = np.stack([(previous[key], directions[key]) for key in directions if key in previous], axis=1)
        self.drift = float(((old - old.mean(axis=0)) * new).sum()) / (len(new) - 1)


@dataclass(slots=True)
class _Gradient:
    payload: Payload
    norm: float
    num_uses: int = 0


@dataclass(slots=True)
class _Block:
    size: int
    gradients: dict[int, _Gradient] = field(default_factory=dict)  # The latest of each worker, by peer.
    max_norm: float = 0.0
    num_alike_windows: int = 0
    meter: DriftMeter = field(default_factory=DriftMeter)

    @property
    def waiting_peers(self) -> set[int]:
        return {peer for peer, gradient in self.gradients.items() if not gradient.num_uses}

    def drop_outliers(self) -> None:
        """Remove far too long gradients, so that the divergence guard has time to judge their workers."""
        norms = [gradient.norm for gradient in self.gradients.values() if gradient.norm]
        if len(norms) > 1:
            self.max_norm = max(self.max_norm, MAX_NORM_GROWTH * median_low(norms))
        self.gradients = {peer: g for peer, g in self.gradients.items() if g.norm <= (self.max_norm or math.inf)}
        if max(norms, default=0.0) > self.max_norm:
            self.max_norm *= 2  # The other workers may only have easier data.


class GradientAverager:
    """Averages the workers' mean gradients block by block.

    Attributes:
        differ: Whether the gradients differ persistently. Otherwise a correction would only add noise.
        trusts_first_window: Whether a single window may show that they differ. The owner sets it.
        may_become_alike: Whether a low drift may end `differ`. The owner sets it.
    """

    def __init__(self, num_parameters: int) -> None:
        self.differ = False
        self.trusts_first_window = True
        self.may_become_alike = True
        self._blocks = [_Block(block.size) for block in make_gradient_blocks(num_parameters)]

    @property
    def is_measured(self) -> bool:
        """Whether the gradients of two workers have been compared."""
        return any(block.meter.drift is not None for block in self._blocks)

    @property
    def are_alike(self) -> bool:
        """Whether all blocks have been compared repeatedly since the gradients last differed."""
        return all(block.num_alike_windows >= MIN_ALIKE_WINDOWS for block in self._blocks)

    def add(self, peer: int, message: GradientBlock, awaited_peers: set[int]) -> bool:
        """Store a gradient. Return whether its block is due, because all peers have sent it or one has done so twice.

        Raises:
            MalformedMessageError: If the block does not exist, or the values do not fit it.
            DivergedError: If a value is too large or not finite.
        """
        if message.block >= len(self._blocks):
            raise MalformedMessageError(f"gradient block must be below {len(self._blocks)}, got {message.block}")
        block = self._blocks[message.block]
        norms = validated_norms(message.values, GRADIENT_DTYPE, block.size, MAX_MAGNITUDE)
        is_overdue = peer in block.waiting_peers
        block.gradients[peer] = _Gradient(message.values, math.hypot(*norms.tolist()))
        return is_overdue or block.waiting_peers >= awaited_peers

    def average(
        self, index: int, trusted_peers: Collection[int], *, may_correct: bool
    ) -> list[tuple[tuple[int, ...], GradientBlock]]:
        """Average a block over the trusted peers, and return the peers that have sent it anew, with their replies."""
        block = self._blocks[index]
        waiting_peers = block.waiting_peers
        block.gradients = {p: g for p, g in block.gradients.items() if p in trusted_peers and g.num_uses < MAX_USES}
        block.drop_outliers()

        # Compute the mean, and sample the new gradients to measure how much the workers disagree.
        mean = np.zeros(block.size, np.float32)
        samples = {}
        for peer, gradient in block.gradients.items():
            values = GRADIENT_DTYPE.codec.values(gradient.payload, block.size)
            mean += values / len(block.gradients)
            if not gradient.num_uses:  # An odd stride reaches all columns of the usual matrices.
                samples[peer] = values[:: block.size // NUM_SAMPLED_VALUES | 1].copy()
            gradient.num_uses += 1

        # Separate thresholds for starting and stopping keep the correction from switching back and forth.
        block.meter.add_window(samples)
        meters = (
            other.meter for other in self._blocks if other.meter.is_repeated or self.trusts_first_window or self.differ
        )
        drift = fmean([meter.drift for meter in meters if meter.drift is not None] or [0.0])
        still_differ = self.differ and (drift > STOP_DRIFT or not self.may_become_alike)
        self.differ = len(trusted_peers) > 1 and (still_differ or drift > START_DRIFT)
        block.num_alike_windows = 0 if self.differ else block.num_alike_windows + (len(samples) > 1)

        # An empty reply tells a worker not to correct this block.
        corrected_peers = set(samples) if self.differ and may_correct and len(block.gradients) > 1 else set()
        encoded_mean = encode(mean, GRADIENT_DTYPE) if corrected_peers else b""
        replies = (corrected_peers, encoded_mean), (waiting_peers - corrected_peers, b"")
        return [(tuple(peers), GradientBlock(index, payload)) for peers, payload in replies if peers]
