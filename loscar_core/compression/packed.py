"""The codecs with several values per byte: int4 and int2.

A payload has one bfloat16 scale for each group of values, followed by all codes, the first in the lowest bits. A value
decodes to level * scale, where the level is exact in float32, so the result is the same on every machine.

Four levels cannot represent a group in which a few values dominate, as they do in the updates of SGD and of
sparse embeddings. int2 therefore rotates such a group by a randomized Hadamard transform, after which its
values are close to normally distributed (Suresh et al., arXiv 1611.00429; Vargaftik et al., arXiv 2105.08339).

Zeros decode to zeros in every codec, so that weights which nobody changes stay exact. In int2, a group that
contains a zero is therefore *sparse*: it has other levels, which include 0, and it is never rotated.

This module computes with NumPy. After `load_kernels`, it passes whole groups to compiled loops that give the same bits.
"""

from __future__ import annotations

from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from loscar_core.compression import packed_format as fmt
from loscar_core.compression.codecs import OUTGOING_VALUES_LABEL, Codec, Floats, Payload, require_finite
from loscar_core.errors import MalformedMessageError, NonFiniteError
from loscar_core.units import ceil_div

Bytes = NDArray[np.uint8]
Headers = NDArray[np.uint16]
"""The bfloat16 bit patterns of the groups' scales. In int2, the highest and lowest bits are flags."""

_VALUES_PER_PASS: Final = 1 << 15
"""Number of values that NumPy processes at a time, so that intermediate results stay in the CPU cache."""
_SIGNS: Final = fmt.SIGNS.astype(np.float32)


class PackedCodec(Codec):
    """Base class of the codecs with several codes per byte.

    Args:
        levels: The level of each code, for each set of levels that a header can select.
        group_size: Number of values that share a scale.
        max_level: Largest magnitude of a decoded value, in units of its scale.
        max_header: Bit pattern of the largest scale that decoders accept.
        scale_mask: The bits of a header that hold the scale.

    Attributes:
        levels_by_byte: The levels of the codes in each byte, int16 of shape (256 * sets of levels, codes per byte).
    """

    def __init__(
        self, levels: list[tuple[int, ...]], *, group_size: int, max_level: int, max_header: int, scale_mask: int
    ) -> None:
        self.bits = len(levels[0]).bit_length() - 1
        self.itemsize = self.bits / 8
        self.group_size = group_size
        self._max_level = max_level
        self._max_header = max_header
        self._scale_mask = np.uint16(scale_mask)
        self._codes_per_byte = 8 // self.bits
        self._group_bytes = group_size // self._codes_per_byte
        codes = np.arange(256)[:, np.newaxis] >> np.arange(0, 8, self.bits) & len(levels[0]) - 1
        self.levels_by_byte = np.concatenate([np.array(level_set, np.int16)[codes] for level_set in levels])
        self._squares_by_byte = np.square(self.levels_by_byte).sum(axis=1).astype(np.uint8)
        # Maps a byte to the levels of its codes. A void dtype is copied as raw bytes and needs no alignment.
        self._table = self.levels_by_byte.astype(np.float32).view(f"V{4 * self._codes_per_byte}").ravel()
        # Multiplying a word with one code per byte by this constant packs all the codes into its highest byte.
        self._packing_multiplier = np.array(
            sum(1 << (8 - self.bits) * (i + 1) for i in range(self._codes_per_byte)), f"<u{self._codes_per_byte}"
        )

    def size(self, count: int) -> int:
        return 2 * ceil_div(count, self.group_size) + ceil_div(count, self._codes_per_byte)

    def encode(self, values: Floats) -> bytes:
        values = np.ascontiguousarray(values)
        payload = np.empty(self.size(values.size), np.uint8)
        headers, packed = self._split(payload, values.size)
        done = 0
        if Codec.kernels is not None:
            groups = values.size // self.group_size
            done = groups * self.group_size
            rows = packed[: groups * self._group_bytes].reshape(groups, self._group_bytes)
            if not Codec.kernels.encode(values[:done].reshape(groups, self.group_size), self.bits, headers, rows):
                require_finite(values, OUTGOING_VALUES_LABEL)
        for start in range(done, values.size, _VALUES_PER_PASS):
            block = values[start : start + _VALUES_PER_PASS]
            if padding := -block.size % self.group_size:
                block = np.concatenate((block, np.zeros(padding, np.float32)))
            block = block.reshape(-1, self.group_size)
            # Non-negative floats sort like their bit patterns, and the integer maximum is twice as fast.
            peaks = np.maximum.reduce(np.abs(block).view(np.int32), axis=1).view(np.float32)
            if not np.maximum.reduce(peaks) < np.inf:
                require_finite(values, OUTGOING_VALUES_LABEL)
            first = start // self.group_size
            headers[first : first + len(block)], codes = self._quantize(block, peaks, padding)
            words = codes.reshape(-1).view(self._packing_multiplier.dtype)
            words *= self._packing_multiplier
            target = packed[first * self._group_bytes :][: words.size]
            target[:] = words.view(np.uint8)[self._codes_per_byte - 1 :: self._codes_per_byte][: target.size]
        return payload.tobytes()

    def decode(self, payload: Payload, out: Floats) -> None:
        self._decode(payload, out, None)

    def decode_add(self, payload: Payload, out: Floats, factor: float) -> None:
        self._decode(payload, out, np.float32(factor))

    def cut(self, payload: Payload, count: int, start: int, stop: int) -> bytes:
        headers, packed = self._split(np.frombuffer(payload, np.uint8), count)
        groups = slice(start // self.group_size, ceil_div(stop, self.group_size))
        codes = slice(start // self._codes_per_byte, ceil_div(stop, self._codes_per_byte))
        return headers[groups].tobytes() + packed[codes].tobytes()

    def validate(self, payload: Payload, count: int) -> float:
        headers, _ = self._split(np.frombuffer(payload, np.uint8), count)
        largest = int(np.maximum.reduce(headers & self._scale_mask, initial=0))
        if largest > self._max_header:
            scales = self._scales(headers)
            if not np.isfinite(scales).all():
                raise NonFiniteError("received values: a scale is not finite")
            if np.signbit(scales).any():
                raise MalformedMessageError("a scale is negative")
            raise NonFiniteError("received values: a scale is so large that its values overflow")
        return float(np.uint32(largest << 16).view(np.float32)) * self._max_level

    def squared_norms(self, payload: Payload, count: int) -> NDArray[np.float64]:
        """Return each group's sum of squares in a payload of `count` values, without decoding them."""
        headers, packed = self._split(np.frombuffer(payload, np.uint8), count)
        groups = count // self.group_size
        # A rotation preserves the norm, so the levels of the codes suffice.
        sums = np.empty(headers.size, np.float64)
        offsets = self.table_offsets(headers)
        rows = packed[: groups * self._group_bytes].reshape(groups, self._group_bytes)
        if Codec.kernels is None:
            sums[:groups] = self._squares_by_byte.take(rows + offsets[:groups, np.newaxis]).sum(axis=1)
        else:
            Codec.kernels.sum_lookups(rows, offsets, self._squares_by_byte, sums)
        if groups < headers.size:
            entries = packed[groups * self._group_bytes :] + offsets[-1:]
            rest = self.levels_by_byte[entries].reshape(-1)[: count % self.group_size]
            sums[-1] = np.square(rest).sum()
        sums *= np.square(self._scales(headers), dtype=np.float64)
        return sums

    def table_offsets(self, headers: Headers) -> NDArray[np.uint16]:
        """Return for each group the row of `levels_by_byte` at which its set of levels begins."""
        if self.bits == 4:
            return np.zeros(headers.size, np.uint16)
        return np.asarray((headers & fmt.SPARSE) << 8, np.uint16)

    def _decode(self, payload: Payload, out: Floats, factor: np.float32 | None) -> None:
        """Store the decoded values in `out` if `factor` is None, and otherwise add their multiple to it."""
        headers, packed = self._split(np.frombuffer(payload, np.uint8), out.size)
        offsets = self.table_offsets(headers)
        done = 0
        if Codec.kernels is not None:
            groups = out.size // self.group_size
            done = groups * self.group_size
            rows = packed[: groups * self._group_bytes].reshape(groups, self._group_bytes)
            target = out[:done].reshape(groups, self.group_size)
            Codec.kernels.decode(headers, offsets, rows, self.levels_by_byte, target, factor)
        for start in range(done, out.size, _VALUES_PER_PASS):
            target = out[start : start + _VALUES_PER_PASS]
            first, groups = start // self.group_size, ceil_div(target.size, self.group_size)
            block_headers = headers[first : first + groups]
            code_bytes = packed[first * self._group_bytes : (first + groups) * self._group_bytes]
            is_in_place = factor is None and target.size % self.group_size == 0
            levels = target if is_in_place else np.zeros(groups * self.group_size, np.float32)
            # Every byte is in the table; the default mode would copy the output.
            entries = levels[: code_bytes.size * self._codes_per_byte].view(self._table.dtype)
            table_rows = code_bytes.astype(np.intp)
            if self.bits < 4:
                table_rows += offsets[first : first + groups].repeat(self._group_bytes)[: code_bytes.size]
            self._table.take(table_rows, out=entries, mode="clip")
            block = levels.reshape(groups, self.group_size)
            if self.bits < 4:
                _rotate_back(block, np.flatnonzero(is_rotated(block_headers[: target.size // self.group_size])))
            block *= self._scales(block_headers)[:, np.newaxis]
            if factor is not None:
                levels *= factor
                target += levels[: target.size]
            elif not is_in_place:
                target[:] = levels[: target.size]

    def _quantize(self, groups: Floats, peaks: Floats, padding: int) -> tuple[NDArray[np.uint32], Bytes]:
        """Return the header of each row of `groups` and the code of each value.

        Args:
            groups: Finite values of shape (number of groups, group size).
            peaks: The largest magnitude in each row.
            padding: Number of zeros at the end of the last row that are not sent.
        """
        raise NotImplementedError

    def _split(self, payload: Bytes, count: int) -> tuple[Headers, Bytes]:
        """Return views of the headers and of the packed codes in a payload of `count` values."""
        split = 2 * ceil_div(count, self.group_size)
        return payload[:split].view("<u2"), payload[split:]

    def _scales(self, headers: Headers) -> Floats:
        scales: Floats = ((headers & self._scale_mask).astype(np.uint32) << 16).view(np.float32)
        return scales


class Int4Codec(PackedCodec):
    """Quantizes to integers in [-7, 7], stored plus 8, with the scale max|x| / 7. The unused code 0 decodes to 0."""

    def __init__(self) -> None:
        max_header = int((np.finfo(np.float32).max / np.float32(7)).view(np.uint32)) >> 16
        levels = [(0, *range(-7, 8))]
        super().__init__(levels, group_size=fmt.INT4_GROUP_SIZE, max_level=7, max_header=max_header, scale_mask=0xFFFF)

    def _quantize(self, groups: Floats, peaks: Floats, padding: int) -> tuple[NDArray[np.uint32], Bytes]:
        np.maximum(peaks, fmt.MIN_PEAK, out=peaks)
        scaled = groups * (np.float32(7) / peaks)[:, np.newaxis]
        scaled += np.float32(8.5)  # Truncation then rounds to the codes 1 to 15.
        return (peaks / np.float32(7)).view(np.uint32) >> np.uint32(16), scaled.astype(np.uint8)


class Int2Codec(PackedCodec):
    """Quantizes to the levels ±1 and ±3, after a rotation if that gives a smaller error.

    For any input, the quantization error is smaller than the input, so error feedback stays bounded. Values of equal
    magnitude keep their size. A sparse group has the levels 0 and ±1.

    The encoder first rounds each group to integers of eight bits. All sums are then exact, in whichever order NumPy or
    a compiled loop adds them.
    """

    def __init__(self) -> None:
        levels = 1, -1, 3, -3
        sparse_levels = 0, 1, 0, -1
        super().__init__(
            [levels, sparse_levels],
            group_size=fmt.GROUP_SIZE,
            max_level=max(levels) * fmt.HADAMARD_NORM,
            max_header=int(np.float32(fmt.MAX_SCALE).view(np.uint32)) >> 16,
            scale_mask=fmt.SCALE_BITS,
        )

    def _quantize(self, groups: Floats, peaks: Floats, padding: int) -> tuple[NDArray[np.uint32], Bytes]:
        inverse_steps = np.float32(fmt.PEAK_INTEGER) / np.where(peaks < fmt.MIN_PEAK, np.float32(np.inf), peaks)
        integers: NDArray[Any] = groups * inverse_steps[:, np.newaxis]
        np.rint(integers, out=integers)
        squares = np.einsum("ij,ij->i", integers, integers).astype(np.float64)
        codes, products, energies = self._choose_codes(integers, padding)
        kept = products * products / energies
        flags = np.zeros(len(groups), np.uint32)

        has_zero = np.asarray(~groups.all(axis=1))
        has_zero[-1] = not groups[-1, : fmt.GROUP_SIZE - padding].all()
        sparse = np.flatnonzero(has_zero & (squares > 0))
        if sparse.size:
            flags[sparse] = fmt.SPARSE
            codes[sparse], products[sparse], energies[sparse] = self._choose_sparse_codes(
                integers[sparse], squares[sparse]
            )

        poor = np.flatnonzero(~has_zero & (kept < fmt.MIN_KEPT_FRACTION * squares))
        if padding:
            poor = poor[poor < len(groups) - 1]
        if poor.size:
            integers = integers[poor]
            integers *= _SIGNS
            new_codes, new_products, new_energies = self._choose_codes(_hadamard(integers), 0)
            new_products /= fmt.HADAMARD_NORM
            new_kept = new_products * new_products / new_energies
            is_better = new_kept > kept[poor]
            rotated = poor[is_better]
            codes[rotated] = new_codes[is_better]
            products[rotated] = new_products[is_better]
            energies[rotated] = new_energies[is_better]
            flags[rotated] = fmt.ROTATED

        # This scale minimizes the squared error. A larger one would keep the update's length, but its noise is harmful
        # when averages are rare.
        scales = np.minimum(products / energies * peaks / fmt.PEAK_INTEGER, fmt.MAX_SCALE)
        headers = (scales.astype(np.float32).view(np.uint32) + 0x10000) >> 16 & fmt.SCALE_BITS | flags
        return headers.astype(np.uint32, copy=False), codes

    def _choose_codes(self, integers: Floats, padding: int) -> tuple[Bytes, NDArray[np.float64], NDArray[np.float64]]:
        """Return the codes for rows of integers, and for each row the sums of level * integer and of level²."""
        magnitudes = np.abs(integers)
        codes = np.less(integers, 0).view(np.uint8)
        products = np.einsum("ij->i", magnitudes).astype(np.float64)
        energies = np.full(len(integers), fmt.GROUP_SIZE, np.float64)
        energies[-1] -= padding

        # For normally distributed values, 5/4 of the mean magnitude is the best threshold between the levels.
        thresholds = (5 * products // (4 * energies)).astype(np.float32)
        is_large = np.greater(magnitudes, thresholds[:, np.newaxis])
        codes += is_large.view(np.uint8) * np.uint8(2)
        large = is_large.astype(np.float32)
        products += 2 * np.einsum("ij,ij->i", magnitudes, large)
        energies += 8 * np.einsum("ij->i", large)
        return codes, products, energies

    def _choose_sparse_codes(self, integers: Floats, squares: NDArray[np.float64]) -> tuple[np.ndarray, ...]:
        """Return the results of `_choose_codes` for sparse groups with these sums of squares."""
        # Σx² / 2Σ|x| is the best threshold for normally distributed values, ignores zeros, and rises with outliers.
        thresholds = (squares // (2 * np.einsum("ij->i", np.abs(integers)))).astype(np.float32)[:, np.newaxis]
        signs = np.stack((integers > thresholds, integers < -thresholds))
        products = np.abs(np.einsum("sij,ij->si", signs, integers), dtype=np.float64)
        return signs[0] + np.uint8(3) * signs[1], products.sum(axis=0), signs.sum(axis=(0, 2))


def is_rotated(headers: Headers) -> NDArray[np.bool_]:
    """Return whether each header of int2 marks a rotated group."""
    rotated: NDArray[np.bool_] = headers & (fmt.ROTATED | fmt.SPARSE) == fmt.ROTATED
    return rotated


def _hadamard(rows: Floats) -> Floats:
    """Multiply contiguous rows of 256 small integers by Sylvester's Hadamard matrix in place. The result is exact."""
    squares = rows.reshape(-1, 16, 16)
    np.matmul(fmt.HADAMARD_16 @ squares, fmt.HADAMARD_16, out=squares)
    return rows


def _rotate_back(levels: Floats, rows: NDArray[np.intp]) -> None:
    """Undo the rotation of the given rows of `levels` in place."""
    if rows.size:
        rotated = _hadamard(levels[rows])
        rotated *= _SIGNS / np.float32(fmt.HADAMARD_NORM)
        rotated += np.float32(0)  # This turns -0 into 0, which integer arithmetic would give.
        levels[rows] = rotated
