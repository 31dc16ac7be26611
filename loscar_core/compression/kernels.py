"""Compiled loops for the integer codecs, with the same results as the NumPy code in `codecs.py` and `packed.py`.

Importing this module compiles them or loads them from Numba's cache, so only `codecs.load_kernels` imports it. The
loops release the GIL and check no bounds. They have constant lengths and cast every intermediate integer, because LLVM
vectorizes them only then.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numba
import numpy as np
from numba import types

from loscar_core.compression.packed_format import (
    GROUP_SIZE,
    HADAMARD_NORM,
    INT4_GROUP_SIZE,
    MAX_SCALE,
    MIN_KEPT_FRACTION,
    MIN_PEAK,
    PEAK_INTEGER,
    ROTATED,
    SCALE_BITS,
    SIGNS,
    SPARSE,
)

_INFINITY_BITS = 0x7F800000
_INT8_BLOCK_SIZE, _INT8_SCALE_BYTES = 512, 4
_HALF = GROUP_SIZE // 2


def _input(dtype: Any, ndim: int) -> Any:
    """Return the Numba type of a contiguous array that may be read-only and unaligned."""
    return types.Array(dtype, ndim, "C", readonly=True, aligned=False)


def _output(dtype: Any, ndim: int) -> Any:
    """Return the Numba type of a contiguous, writable array that may be unaligned."""
    return types.Array(dtype, ndim, "C", aligned=False)


def _kernel(*argument_types: Any) -> Callable[[Callable[..., Any]], Any]:
    """Return a decorator that compiles a function at once, and caches it if some directory is writable."""

    def compile_(function: Callable[..., Any]) -> Any:
        try:
            return numba.njit([argument_types], nogil=True, error_model="numpy", cache=True)(function)
        except (RuntimeError, OSError):
            return numba.njit([argument_types], nogil=True, error_model="numpy")(function)

    return compile_


_inline: Callable[[Callable[..., Any]], Any] = numba.njit(
    error_model="numpy", forceinline=True, no_cpython_wrapper=True, no_cfunc_wrapper=True
)


@_inline
def _butterflies(source: Any, target: Any) -> None:
    for i in range(_HALF):
        first, second = source[i], source[i + _HALF]
        target[2 * i] = first + second
        target[2 * i + 1] = first - second


@_inline
def _hadamard(integers: Any, scratch: Any) -> None:
    """Multiply 256 int16 values by Sylvester's Hadamard matrix in place, in eight stages of equal shape."""
    for _ in range(4):
        _butterflies(integers, scratch)
        _butterflies(scratch, integers)


@_inline
def _choose_codes(integers: Any, codes: Any) -> tuple[float, float]:
    """Store the codes for 256 int16 values, and return the sums of level * integer and of level²."""
    total = np.int32(0)
    for i in range(GROUP_SIZE):
        total = np.int32(total + np.int16(abs(integers[i])))
        codes[i] = integers[i] < 0
    threshold = np.int16(min(5 * total // (4 * GROUP_SIZE), 0x7FFF))  # type: ignore[arg-type]
    large_total = np.int32(0)
    large_count = np.int16(0)
    for i in range(GROUP_SIZE):
        magnitude = np.int16(abs(integers[i]))
        is_large = magnitude > threshold
        large_total = np.int32(large_total + (magnitude if is_large else np.int16(0)))
        large_count = np.int16(large_count + is_large)
        codes[i] |= 2 * is_large
    return float(total + 2 * large_total), float(GROUP_SIZE + 8 * large_count)


@_inline
def _choose_sparse_codes(integers: Any, squares: Any, codes: Any) -> tuple[float, float]:
    """Store the codes for a sparse group, and return the sums of `_choose_codes`."""
    total = np.int32(0)
    for i in range(GROUP_SIZE):
        total = np.int32(total + np.int16(abs(integers[i])))
    threshold = np.int16(squares // (2 * total))
    positive_sum = negative_sum = positives = negatives = np.int16(0)
    for i in range(GROUP_SIZE):
        is_positive = integers[i] > threshold
        is_negative = integers[i] < np.int16(-threshold)
        positive_sum = np.int16(positive_sum + (integers[i] if is_positive else np.int16(0)))
        negative_sum = np.int16(negative_sum - (integers[i] if is_negative else np.int16(0)))
        positives = np.int16(positives + is_positive)
        negatives = np.int16(negatives + is_negative)
        codes[i] = is_positive + 3 * is_negative
    return float(positive_sum + negative_sum), float(positives + negatives)


@_inline
def _peak_bits(patterns: Any, group: int, size: int) -> Any:
    """Return the bit pattern of the largest magnitude in a row of float32 bit patterns."""
    peak = np.int32(0)
    for i in range(size):
        peak = max(peak, np.int32(patterns[group, i] & 0x7FFFFFFF))
    return peak


@_kernel(_input(types.float32, 2), _input(types.int32, 2), _output(types.uint16, 1), _output(types.uint8, 2))
def _encode_int2(values: Any, patterns: Any, headers: Any, packed: Any) -> bool:
    integers = np.empty(GROUP_SIZE, np.int16)
    scratch = np.empty(GROUP_SIZE, np.int16)
    codes = np.empty(GROUP_SIZE, np.uint8)
    rotated_codes = np.empty(GROUP_SIZE, np.uint8)
    words = codes.view(np.uint32)
    for group in range(len(values)):
        peak_bits = _peak_bits(patterns, group, GROUP_SIZE)
        if peak_bits >= _INFINITY_BITS:
            return False
        peak = np.int32(peak_bits).view(np.float32)
        inverse_step = np.float32(0) if peak < MIN_PEAK else np.float32(PEAK_INTEGER) / peak
        squares = zeros = np.int32(0)
        for i in range(GROUP_SIZE):
            integer = np.int32(np.rint(values[group, i] * inverse_step))
            integers[i] = integer
            squares = np.int32(squares + integer * integer)
            zeros = np.int32(zeros + (values[group, i] == 0))
        product, energy = _choose_codes(integers, codes)
        kept = product * product / energy
        flag = 0

        if zeros and squares:
            product, energy = _choose_sparse_codes(integers, squares, codes)
            flag = SPARSE
        elif kept < MIN_KEPT_FRACTION * squares:
            for i in range(GROUP_SIZE):
                integers[i] *= SIGNS[i]
            _hadamard(integers, scratch)
            new_product, new_energy = _choose_codes(integers, rotated_codes)
            new_product /= HADAMARD_NORM
            new_kept = new_product * new_product / new_energy
            if new_kept > kept:
                product, energy, flag = new_product, new_energy, ROTATED
                for i in range(GROUP_SIZE):
                    codes[i] = rotated_codes[i]

        scale = np.float32(min(product / energy * peak / PEAK_INTEGER, MAX_SCALE))
        headers[group] = (np.float32(scale).view(np.int32) + 0x10000) >> 16 & SCALE_BITS | flag
        # Each multiplication moves the four codes of a word to its highest byte.
        for i in range(GROUP_SIZE // 4):
            packed[group, i] = np.uint32(words[i] * 0x01041040) >> 24
    return True


@_kernel(_input(types.float32, 2), _input(types.int32, 2), _output(types.uint16, 1), _output(types.uint8, 2))
def _encode_int4(values: Any, patterns: Any, headers: Any, packed: Any) -> bool:
    codes = np.empty(INT4_GROUP_SIZE, np.uint8)
    pairs = codes.view(np.uint16)
    for group in range(len(values)):
        peak_bits = _peak_bits(patterns, group, INT4_GROUP_SIZE)
        if peak_bits >= _INFINITY_BITS:
            return False
        peak = max(np.int32(peak_bits).view(np.float32), MIN_PEAK)
        headers[group] = np.float32(peak / np.float32(7)).view(np.int32) >> 16
        inverse_step = np.float32(7) / peak
        for i in range(INT4_GROUP_SIZE):
            codes[i] = np.int32(values[group, i] * inverse_step + np.float32(8.5))
        for i in range(INT4_GROUP_SIZE // 2):
            packed[group, i] = pairs[i] | pairs[i] >> 4
    return True


@_inline
def _store(levels: Any, size: int, scale: Any, out: Any, group: int, adds: bool, factor: Any) -> None:
    """Store `size` levels times `scale` in a row of `out`, or add `factor` times these products to it."""
    if adds:
        for i in range(size):
            out[group, i] += np.float32(levels[i]) * scale * factor
    else:
        for i in range(size):
            out[group, i] = np.float32(levels[i]) * scale


_DECODER_ARGUMENTS = (
    _input(types.uint16, 1),
    _input(types.uint8, 2),
    _output(types.float32, 2),
    types.boolean,
    types.float32,
)


@_kernel(*_DECODER_ARGUMENTS, _input(types.uint16, 1), _input(types.uint64, 2))
def _decode_int2(headers: Any, packed: Any, out: Any, adds: bool, factor: Any, offsets: Any, table: Any) -> None:
    """Decode groups of 256 values. `table` is `PackedCodec.levels_by_byte`, with four int16 levels in each word."""
    levels = np.empty(GROUP_SIZE, np.int16)
    scratch = np.empty(GROUP_SIZE, np.int16)
    rotated = np.empty(GROUP_SIZE, np.float32)
    words = levels.view(np.uint64)
    for group in range(len(out)):
        levels_by_byte = table[offsets[group] :]
        for i in range(GROUP_SIZE // 4):
            words[i] = levels_by_byte[packed[group, i], 0]
        scale = np.int32((headers[group] & SCALE_BITS) << 16).view(np.float32)
        if headers[group] & (ROTATED | SPARSE) == ROTATED:
            _hadamard(levels, scratch)
            for i in range(GROUP_SIZE):
                rotated[i] = np.float32(np.int16(levels[i] * SIGNS[i])) * np.float32(1 / HADAMARD_NORM)
            _store(rotated, GROUP_SIZE, scale, out, group, adds, factor)
        else:
            _store(levels, GROUP_SIZE, scale, out, group, adds, factor)


@_kernel(*_DECODER_ARGUMENTS)
def _decode_int4(headers: Any, packed: Any, out: Any, adds: bool, factor: Any) -> None:
    levels = np.empty(INT4_GROUP_SIZE, np.int8)
    pairs = levels.view(np.uint16)
    for group in range(len(out)):
        for i in range(INT4_GROUP_SIZE // 2):
            pairs[i] = (packed[group, i] | packed[group, i] << 4) & 0x0F0F
        for i in range(INT4_GROUP_SIZE):
            levels[i] = levels[i] - 8 if levels[i] else 0
        _store(levels, INT4_GROUP_SIZE, np.int32(headers[group] << 16).view(np.float32), out, group, adds, factor)


@_kernel(_input(types.uint8, 2), _input(types.uint16, 1), _input(types.uint8, 1), _output(types.float64, 1))
def sum_lookups(rows: Any, offsets: Any, table: Any, out: Any) -> None:
    """Store the sum of `table[offsets[row] + byte]` over each row of bytes in `out`."""
    for row in range(len(rows)):
        total = 0
        for i in range(rows.shape[1]):
            total += table[np.uint16(offsets[row] + rows[row, i])]
        out[row] = total


@_kernel(_input(types.float32, 1), _input(types.int32, 1), types.float32, _output(types.int8, 1))
def encode_int8(values: Any, patterns: Any, max_scale: Any, payload: Any) -> bool:
    """Encode `values`, whose bit patterns are `patterns`, into `payload`. Return whether all are finite."""
    limit = np.float32(127)
    for index, start in enumerate(range(0, len(values), _INT8_BLOCK_SIZE)):
        block = values[start : start + _INT8_BLOCK_SIZE]
        block_patterns = patterns[start:]
        peak_bits = np.int32(0)
        for i in range(len(block)):
            peak_bits = max(peak_bits, np.int32(block_patterns[i] & 0x7FFFFFFF))
        if peak_bits >= _INFINITY_BITS:
            return False
        scale = min(np.int32(peak_bits).view(np.float32) / limit, max_scale)
        divisor = scale if scale > 0 else np.float32(np.inf)
        encoded = payload[start + _INT8_SCALE_BYTES * index :]
        for i in range(_INT8_SCALE_BYTES):
            encoded[i] = np.float32(scale).view(np.int32) >> 8 * i
        for i in range(len(block)):
            encoded[_INT8_SCALE_BYTES + i] = np.int32(min(max(np.rint(block[i] / divisor), -limit), limit))
    return True


@_kernel(_input(types.int8, 1), _output(types.float32, 1), types.boolean, types.float32)
def decode_int8(payload: Any, out: Any, adds: bool, factor: Any) -> None:
    """Store the values of `payload` in `out`, or add `factor` times the values to it."""
    for index, start in enumerate(range(0, len(out), _INT8_BLOCK_SIZE)):
        block = out[start : start + _INT8_BLOCK_SIZE]
        encoded = payload[start + _INT8_SCALE_BYTES * index :]
        scale_bits = 0
        for i in range(_INT8_SCALE_BYTES):
            scale_bits |= (encoded[i] & 0xFF) << 8 * i
        scale = np.int32(scale_bits).view(np.float32)
        for i in range(len(block)):
            value = np.float32(encoded[_INT8_SCALE_BYTES + i]) * scale
            block[i] = block[i] + value * factor if adds else value


def encode(values: Any, bits: int, headers: Any, packed: Any) -> bool:
    """Encode each row of `values` into an entry of `headers` and a row of `packed`. Return whether all are finite."""
    kernel = _encode_int4 if bits == 4 else _encode_int2
    return bool(kernel(values, values.view(np.int32), headers, packed))


def decode(headers: Any, offsets: Any, packed: Any, levels_by_byte: Any, out: Any, factor: np.float32 | None) -> None:
    """Decode each row of `packed` into a row of `out`, or add `factor` times the values to it unless that is None."""
    arguments = (headers, packed, out, factor is not None, np.float32(factor or 0))
    if out.shape[1] == INT4_GROUP_SIZE:
        _decode_int4(*arguments)
    else:
        _decode_int2(*arguments, offsets, levels_by_byte.view(np.uint64))
