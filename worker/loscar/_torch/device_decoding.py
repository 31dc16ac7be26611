"""Decodes quantized values on a GPU, so that only their packed bits cross the bus.

The results have the same bits as those of `loscar_core.compression`: every level is exact, and a value is one float32
product of a level and a scale. No function waits for the device.
"""

from __future__ import annotations

from functools import cache

import numpy as np
import torch
from torch import Tensor

from loscar.devices import GPU_DEVICE_TYPES, copy_to_device
from loscar_core.compression import packed_format
from loscar_core.compression.dtypes import QUANTIZATION_BLOCK_SIZE, Payload, WireDtype, payload_size
from loscar_core.compression.encoded_vector import EncodedVector, SparseVector
from loscar_core.compression.packed import Int2Codec, PackedCodec, is_rotated
from loscar_core.units import ceil_div


def add_encoded(out: Tensor, vector: EncodedVector, start: int, sign: float) -> None:
    """Add `sign` (1 or -1) times the values of `vector` from position `start` on to `out`, a flat float32 tensor."""
    stop = start + out.numel()
    if out.is_cpu:
        vector.add_to(out.numpy(), sign, start)
    elif out.device.type in GPU_DEVICE_TYPES and isinstance(vector, SparseVector):
        for entries in vector.entries_within(start, stop):
            indices, values = (copy_to_device(torch.tensor(array), out.device) for array in entries)
            out.index_add_(0, indices, values, alpha=sign)
    elif out.device.type in GPU_DEVICE_TYPES:
        for chunk in vector.chunks_within(start, stop):
            first, last = max(start, chunk.start), min(stop, chunk.stop)
            values = decode_on_device(chunk.payload, vector.dtype, chunk.stop - chunk.start, out.device)
            out[first - start : last - start].add_(values[first - chunk.start : last - chunk.start], alpha=sign)
    else:  # Other devices may lack the integer operations, or compile a new graph for each size of a payload.
        decoded = np.zeros(out.numel(), np.float32)
        vector.add_to(decoded, sign, start)
        out.add_(copy_to_device(torch.from_numpy(decoded), out.device))


def decode_on_device(payload: Payload, dtype: WireDtype, count: int, device: torch.device) -> Tensor:
    """Copy a valid payload of int8, int4 or int2 to `device`, and return its `count` values there in float32."""
    codec = dtype.codec
    group_size = codec.group_size if isinstance(codec, PackedCodec) else QUANTIZATION_BLOCK_SIZE
    num_groups = ceil_div(count, group_size)
    padded = np.zeros(payload_size(dtype, num_groups * group_size), np.uint8)
    padded[: len(payload)] = np.frombuffer(payload, np.uint8)
    data = copy_to_device(torch.from_numpy(padded), device)
    if not isinstance(codec, PackedCodec):
        scales = data.view(torch.float32).view(num_groups, -1)[:, :1]
        integers = data.view(torch.int8).view(num_groups, -1)[:, -group_size:]
        return integers.float().mul_(scales).view(-1)[:count]

    host_headers = padded[: 2 * num_groups].view("<u2")
    headers = data[: 2 * num_groups].view(torch.int16).view(num_groups, 1)
    table_rows = data[2 * num_groups :].int().view(num_groups, -1)
    if codec.table_offsets(host_headers).any():  # Computing the offsets again is cheaper than uploading them.
        table_rows += 256 * (headers & packed_format.SPARSE)
    levels = _levels_by_byte(codec, device).index_select(0, table_rows.view(-1)).view(num_groups, group_size)
    num_whole = count // group_size  # A short last group is never rotated.
    if isinstance(codec, Int2Codec):
        if is_rotated(host_headers[:num_whole]).any():
            whole, flags = levels[:num_whole], headers[:num_whole]
            # The factors are exact even in TF32, and `out` keeps autocast from rounding the product to bfloat16.
            rotated = torch.mm(whole, _rotation_matrix(device), out=torch.empty_like(whole))
            torch.where((flags < 0) & (flags & packed_format.SPARSE == 0), rotated, whole, out=whole)
        headers = headers & packed_format.SCALE_BITS
    scales = headers.view(torch.bfloat16).float()
    return levels.mul_(scales).view(-1)[:count]


@cache
def _levels_by_byte(codec: PackedCodec, device: torch.device) -> Tensor:
    return copy_to_device(torch.from_numpy(codec.levels_by_byte.astype(np.float32)), device)


@cache
def _rotation_matrix(device: torch.device) -> Tensor:
    """Return the matrix that turns a row of levels of a rotated group back, float32 of shape (256, 256)."""
    hadamard = np.kron(packed_format.HADAMARD_16, packed_format.HADAMARD_16)
    matrix = hadamard * packed_format.SIGNS / packed_format.HADAMARD_NORM
    return copy_to_device(torch.from_numpy(matrix.astype(np.float32)), device)
