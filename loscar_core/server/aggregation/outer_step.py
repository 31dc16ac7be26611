"""The outer step: shrinks what oscillates in the aggregated updates, and amplifies what persists.

A few singular directions dominate the update of a weight matrix. They are the steep ones, in which the workers already
oscillate, while the many flat directions move too little. IsoLoCo (Horoi et al., arXiv 2607.03011) therefore gives all
singular values of the averaged update the same size. This module applies that idea to blocks of rows. With the rows Δⱼ
of a block, scaled to unit length in U, it computes

    V = (U Uᵀ)^(-7/8) U            an exponent of -1/2 would make the singular values equal; this one trains better
    cⱼ = cos(Uⱼ, Vⱼ)               1 for a row that is unrelated to the others
    Wⱼ = min(b, 1/cⱼ⁴) ‖Δⱼ‖ Vⱼ / ‖Vⱼ‖

A row grows only as far as it has turned away from the dominant directions, so an update whose spectrum is flat already
hardly changes.

A dominant direction can also be steady progress, for which k workers need the sum of their updates instead of the mean.
Progress persists over time, whereas oscillation cancels. The step therefore combines the whitened update W with a
moving average m of the unchanged aggregates Δ, as far as Δ continues its direction. For each block of 512 values:

    A = max(0, cos(Δ, m));   m ← (1 - r) m + r Δ;   M = m min(1, ‖Δ‖ / ‖m‖)
    F = min(1, A / A₁)⁴;   G = clip(q (A - A₀) / (1 - A₀), F, 1)
    Δ ← (1 - F) W + D G M

The cosine is about A₀ without any progress, and about A₁ for an update that stays the same. M follows a decaying
learning rate, and does not repeat the long update after an outage. A value of M counts only where Δ has the same sign
(Liang et al., arXiv 2411.16085), so a value of Δ that is zero stays zero.

If the workers split a script's work, its author has tuned how far the model moves. D is then the factor with which a
steady update, such as weight decay, moves it as far as on one machine. Runs without split work have F = 0 and q = 1.
If the workers undo earlier updates, gain_control.py lowers b and q. The constants were chosen by measurement, and
benchmarks/learning/ablation.py shows what each part contributes.

Only the server computes the step, and the workers receive its result, so their replicas do not depend on it. Its last
bits depend on the BLAS library and on the CPU, so a check on another machine needs a tolerance.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass, replace
from math import inf, prod, sqrt

import numpy as np

from loscar_core.compression.dtypes import block_norms, block_products, scale_blocks
from loscar_core.protocol.global_model_replica import Floats
from loscar_core.protocol.model_layout import Layout, tensor_offsets
from loscar_core.units import ceil_div

BLOCK_ROWS = 32
"""Usual number of rows that are processed together. The CPU time per value grows in proportion."""

MAX_BLOCK_ROWS = 2 * BLOCK_ROWS
"""Upper limit of that number. A matrix with at most this many columns, such as a LoRA factor, is transposed first."""

LONG_ROW_EXPONENTS, SHORT_ROW_EXPONENTS = (7 / 8, 4), (1 / 2, 3)
"""The exponents of U Uᵀ and of cⱼ. The smallest singular values of short rows are mostly chance."""

MIN_LONG_ROW, MIN_LONG_ROW_SPLIT_WORK = 128, 64
"""Shortest row with the exponents of long rows, without and with split work."""

MIN_VOCABULARY_ROWS = 30_000
"""A matrix with this many rows is an embedding table or an output layer. Whitening it would only cost CPU time."""

MAX_GAIN = 2.0
"""The limit b for aggregates of at least 16 steps. With fewer steps, a gain acts like a higher learning rate."""

WARMUP_SWEEPS = 4
"""The whitening fades in over this many averages of the model, because long first updates are mostly signal."""

SHORT_UPDATE_STEPS = 2
"""An update of this many steps per worker needs no fade-in, and a longer one skips a proportionally smaller part."""

MOMENTUM_RATE = 0.2
"""Weight of an aggregate in the moving average (r), unless the updates of split work are long."""

MAX_MOMENTUM_RATE, MOMENTUM_STEPS = 0.4, 12
"""The largest r, and the number of steps that the moving average of long updates covers until r reaches that limit.

If the average lags further behind the updates, long runs end higher.
"""

SPLIT_WORK_SLOPE = 1.5
"""The constant q for workers that split a script's work."""

UNKNOWN_MOMENTUM_COSINE = 0.4
"""The lowest A₀ for an optimizer whose momentum the workers cannot shorten."""

NUM_SQUARINGS = 11
"""Eigenvalues of U Uᵀ below MAX_BLOCK_ROWS / 2^NUM_SQUARINGS, which is 3% of their mean, all get about equal gains."""

MAX_NOISE_GAIN = 8.0
"""Largest factor by which normalizing Vᵢ may amplify errors. An update of low rank exceeds it and is mostly kept."""

MAX_KERNEL_SIZE = 16
"""A tensor of three dimensions is a convolution if the last is at most this long, and otherwise stacked matrices."""


@dataclass(frozen=True, slots=True)
class MatrixSpan:
    """Consecutive values of a matrix in row-major order, at the positions [start, stop) of a flat vector.

    Attributes:
        width: Number of columns of the matrix.
        first_column: Column of the value at `start`. It is not 0 if the layout or a bucket begins within a row.
    """

    start: int
    stop: int
    width: int
    first_column: int = 0


@dataclass(frozen=True, slots=True)
class OuterStep:
    """The outer step for one bucket.

    Attributes:
        matrices: The matrices that the bucket holds, at positions relative to the bucket.
        max_gain: Largest factor by which a row is amplified (b), at least 1.
        strength: Weight of the whitened update, in [0, 1]. The rest of the weight goes to the unchanged update.
        momentum_gain: Factor for the moving average (D). With 0, the step only whitens.
        momentum_rate: Weight of the aggregate in the moving average (r), in [0, 1].
        noise_cosine: Cosine up to which an aggregate shows no steady progress (A₀), in [0, 1).
        steady_cosine: Cosine that an update which stays the same reaches despite quantization noise (A₁), in (0, 1].
            With infinity, the momentum never replaces the whitened update.
        slope: How quickly the weight of the momentum grows with the cosine (q), above 0.
        min_long_row: Shortest row with the exponents of long rows.
        num_steps: Number of steps by which the optimizers' momentum has decayed within the update.
    """

    matrices: tuple[MatrixSpan, ...]
    max_gain: float
    strength: float = 1.0
    momentum_gain: float = 0.0
    momentum_rate: float = MOMENTUM_RATE
    noise_cosine: float = 0.0
    steady_cosine: float = inf
    slope: float = 1.0
    min_long_row: int = MIN_LONG_ROW
    num_steps: float = 1.0

    @classmethod
    def after(cls, steps: int, sweeps: float, matrices: tuple[MatrixSpan, ...]) -> OuterStep:
        """Return the step for updates of `steps` optimizer steps in total, after `sweeps` outer steps on the model."""
        max_gain = min(MAX_GAIN, max(1.0, steps / 2) ** (1 / 3))
        return cls(matrices, max_gain, strength=min(1.0, sweeps / WARMUP_SWEEPS))

    def at_level(self, level: float) -> OuterStep:
        """Return this step with the strength that a `GainController` has chosen. The level 1 leaves it unchanged."""
        return replace(self, max_gain=self.max_gain ** max(0.0, level), slope=self.slope * min(1.0, 1 + level))

    def apply(self, update: Floats, momentum: Floats) -> None:
        """Change the bucket's aggregate and its moving average in place. Both are contiguous float32 vectors."""
        if not self.momentum_gain:
            self.whiten(update)
            return
        lengths, old_lengths = block_norms(update), block_norms(momentum)
        with np.errstate(over="ignore", invalid="ignore"):
            cosines = np.fmax(safe_ratio(block_products(update, momentum), lengths * old_lengths), 0).clip(max=1)
            extra = update - momentum
            extra *= np.float32(self.momentum_rate)
            momentum += extra
            shortening = _find_shortening(momentum, lengths)
            has_momentum = _have_same_sign(update, momentum, scratch=extra)
        steadiness = (cosines / self.steady_cosine).clip(max=1) ** 4
        persistence = self.slope * (cosines - self.noise_cosine) / (1 - self.noise_cosine)

        np.multiply(momentum, has_momentum, out=extra)
        scale_blocks(extra, self.momentum_gain * persistence.clip(steadiness, 1) * shortening)
        self.whiten(update)
        scale_blocks(update, 1 - steadiness)
        update += extra

    def whiten(self, update: Floats) -> None:
        """Even out the singular values of the matrices in `update`, a contiguous float32 vector, in place.

        Example:
            >>> update = np.float32([3, 1, 3, -1])  # Two rows that agree in their first column.
            >>> OuterStep((MatrixSpan(0, 4, width=2),), max_gain=1.0).whiten(update)
            >>> update.round().tolist()
            [2.0, 2.0, 2.0, -2.0]
        """
        for span in self.matrices:
            values, width = update[span.start : span.stop], span.width
            num_rows = ceil_div(span.first_column + values.size, width)
            is_narrow = width <= MAX_BLOCK_ROWS and width < num_rows
            num_blocks = 1 if is_narrow else max(1, round(num_rows / BLOCK_ROWS))
            # Zeros complete the last block and the rows that the bucket splits.
            blocks = np.zeros((num_blocks, ceil_div(num_rows, num_blocks), width), np.float32)
            filled = slice(span.first_column, span.first_column + values.size)
            blocks.reshape(-1)[filled] = values
            rows = blocks.transpose(0, 2, 1) if is_narrow else blocks
            mixing = _mixing_matrices(rows, self.strength, self.max_gain, self.min_long_row)
            whitened = blocks @ mixing.transpose(0, 2, 1) if is_narrow else mixing @ blocks
            np.multiply(whitened.reshape(-1)[filled], values != 0, out=values)


def _have_same_sign(update: Floats, momentum: Floats, scratch: Floats) -> np.ndarray:
    is_same: np.ndarray = np.multiply(update, momentum, out=scratch) > 0
    return is_same


def _find_shortening(momentum: Floats, lengths: Floats) -> np.ndarray:
    """Return the factor for each block of the momentum with which it is no longer than the aggregate."""
    factors: np.ndarray = np.fmin(safe_ratio(lengths, block_norms(momentum)), 1)
    return factors


def choose_split_momentum_rate(num_steps: float) -> float:
    """Return r for workers that split a script's work, if an update holds `num_steps` steps of one worker."""
    return min(max(MOMENTUM_RATE, num_steps / MOMENTUM_STEPS), MAX_MOMENTUM_RATE)


def estimate_noise_cosine(num_workers: float, stride: float, steps: float) -> float:
    """Return the cosine between consecutive aggregates that the outer momentum should ignore (A₀).

    With gradient accumulation, several workers take the same step, so their optimizers keep the script's long momentum.
    That alone correlates the aggregates: at the best learning rates of fine-tunings, their cosine is about
    1 / √(1 + steps). Further momentum then overshoots. Workers that take turns need that momentum for their omitted
    steps, so their A₀ is about 0 once the stride has been measured.

    Args:
        num_workers: Sum of the workers' speeds relative to the fastest, at least 1.
        stride: Number of the script's steps for each step of the fastest worker, from 1 to `num_workers`.
        steps: Optimizer steps of that worker in one update, at least 1.

    Example:
        >>> [estimate_noise_cosine(num_workers=2, stride=stride, steps=3) for stride in (1, 2)]
        [0.5, 0.0]
    """
    return max(0.0, min(num_workers, 2) - stride) / sqrt(1 + steps)


def row_width(shape: Sequence[int]) -> int:
    """Return the number of values in a row of a tensor.

    The rows of a convolution are its output channels. Stacked matrices, such as experts, count as one tall matrix.
    """
    is_stack = len(shape) == 3 and shape[-1] > MAX_KERNEL_SIZE
    return shape[-1] if is_stack or len(shape) == 1 else prod(shape[1:])


class MatrixIndex:
    """Finds the weight matrices in a range of coordinates of `layout`, whose first and last tensor may be partial."""

    def __init__(self, layout: Layout) -> None:
        self._matrices: list[MatrixSpan] = []
        for spec, start in zip(layout.parameters, tensor_offsets(layout.parameters), strict=False):
            tensor, first, _ = spec.origin()
            shape = [side for side in tensor.shape if side != 1]
            if len(shape) > 1 and spec.size and shape[0] < MIN_VOCABULARY_ROWS:
                width = row_width(shape)
                self._matrices.append(MatrixSpan(start, start + spec.size, width, first % width))
        self._stops = [matrix.stop for matrix in self._matrices]

    def within(self, start: int, stop: int, excluded: Sequence[tuple[int, int]] = ()) -> tuple[MatrixSpan, ...]:
        """Return the parts of matrices in [start, stop) that are longer than a row, relative to `start`.

        Args:
            excluded: The ranges of coordinates whose matrices are left out.
        """
        spans = []
        for matrix in self._matrices[bisect_right(self._stops, start) : bisect_right(self._stops, stop) + 1]:
            low, high = max(start, matrix.start), min(stop, matrix.stop)
            if high - low > matrix.width and not any(first <= low < end for first, end in excluded):
                column = (matrix.first_column + low - matrix.start) % matrix.width
                spans.append(MatrixSpan(low - start, high - start, matrix.width, column))
        return tuple(spans)


def _mixing_matrices(blocks: Floats, strength: float, max_gain: float, min_long_row: int) -> Floats:
    """Return the square matrices whose products with `blocks`, of shape (blocks, rows, columns), are whitened.

    Every norm and cosine in the module's docstring follows from the Gram matrix, so the values are read only once.
    """
    with np.errstate(over="ignore", invalid="ignore"):
        gram = blocks @ blocks.transpose(0, 2, 1)
    gram[~np.isfinite(gram)] = 0  # A row whose square is out of range stays as it is.
    norms = np.sqrt(_diagonal(gram) * (_diagonal(gram) > 1e-30))
    inverse_norms = safe_ratio(1.0, norms)
    gram *= inverse_norms * inverse_norms.transpose(0, 2, 1)

    exponent, gain_exponent = LONG_ROW_EXPONENTS if blocks.shape[2] >= min_long_row else SHORT_ROW_EXPONENTS
    mixing = _inverse_power(gram, exponent)
    mixing /= np.sqrt(_row_products(mixing, mixing))
    overlaps = mixing @ gram  # V Uᵀ
    lengths = np.sqrt(np.maximum(_row_products(overlaps, mixing), 0))
    cosines = safe_ratio(_diagonal(overlaps), lengths)
    gains = 1 / np.clip(cosines**gain_exponent, 1 / max_gain, 1)
    weights = strength * np.minimum(1, lengths * MAX_NOISE_GAIN) ** 2
    mixing *= safe_ratio(weights * gains, lengths) * norms * inverse_norms.transpose(0, 2, 1)
    _diagonal(mixing)[:] += 1 - weights
    return mixing


def _inverse_power(gram: Floats, exponent: float) -> Floats:
    """Return a multiple of each Gram matrix to the power of -`exponent`, with a bounded gain.

    λ^(-p) is proportional to the integral of t^p exp(-tλ) over log t. Its sum over t = 1, 2, 4, … needs only repeated
    squaring, because exp(-λ) ≈ 1 - λ for small λ.
    """
    growth = 2**exponent
    decay = gram * np.float32(-1 / MAX_BLOCK_ROWS)
    _diagonal(decay)[:] += 1
    total: Floats = decay.copy()
    _diagonal(total)[:] += 1 / (growth - 1)  # This term stands for t = 1/2, 1/4, …
    for k in range(1, NUM_SQUARINGS + 1):
        decay = decay @ decay
        total += growth**k * decay
    return total


def _row_products(first: np.ndarray, second: np.ndarray) -> np.ndarray:
    products: np.ndarray = np.einsum("bij,bij->bi", first, second)
    return products[..., np.newaxis]


def _diagonal(matrices: Floats) -> Floats:
    """Return a writable view of the diagonals, with shape (blocks, rows, 1)."""
    diagonals: Floats = np.einsum("bii->bi", matrices)
    return diagonals[..., np.newaxis]


def safe_ratio(numerators: np.ndarray | float, denominators: np.ndarray, fill: float = 0.0) -> np.ndarray:
    """Divide elementwise; the result is `fill` where the denominator is 0."""
    ratios = np.full(denominators.shape, fill, np.result_type(numerators, denominators))
    np.divide(numerators, denominators, out=ratios, where=denominators > 0)
    return ratios
