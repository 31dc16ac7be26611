"""Quantizes values on a GPU, so that only their packed bits cross the bus.

The results have the same bits as those of `loscar_core.compression`, whose codecs explain the arithmetic. Every divisor
is a tensor, because CUDA divides by a Python number through its rounded reciprocal. No function waits for the device.
"""

from __future__ import annotations

import torch
from torch import Tensor
from torch.nn import functional

from loscar._torch.device_decoding import rotation_matrix
from loscar_core.compression import packed_format as fmt
from loscar_core.compression.codecs import Int8Codec
from loscar_core.compression.dtypes import QUANTIZATION_BLOCK_SIZE, WireDtype
from loscar_core.compression.packed import PackedCodec, RotatingCodec
from loscar_core.units import ceil_div


def encode_on_device(values: Tensor, dtype: WireDtype) -> tuple[Tensor, Tensor]:
    """Encode a flat float32 tensor in int8, int4, int2 or int1. The result is undefined if a value is not finite.

    Returns:
        The two parts of the payload as flat uint8 tensors: the groups' headers, and the codes. For int8, which stores
            each scale next to its codes, the first part is empty.
    """
    codec = dtype.codec
    count = values.numel()
    group_size = codec.group_size if isinstance(codec, PackedCodec) else QUANTIZATION_BLOCK_SIZE
    padding = -count % group_size
    groups = (functional.pad(values, (0, padding)) if padding else values).view(-1, group_size)
    peaks = groups.abs().amax(1, keepdim=True)
    if not isinstance(codec, PackedCodec):
        scales = (peaks / torch.full_like(peaks, 127)).clamp_(max=float(Int8Codec.SCALE_MAX))
        integers = (groups / scales.masked_fill(scales == 0, torch.inf)).round_().clamp_(-127, 127).to(torch.int8)
        payload = torch.cat((scales.view(torch.uint8), integers.view(torch.uint8)), 1).view(-1)
        return payload[:0], payload[: codec.size(count)]

    if isinstance(codec, RotatingCodec):
        scales, codes = _quantize_rotating(groups, peaks, codec.bits, padding)
    else:
        limits = torch.full_like(peaks.clamp_(min=float(fmt.MIN_PEAK)), 7)
        scales = peaks / limits
        codes = (groups * (limits / peaks)).add_(8.5).to(torch.uint8)
    shifts = torch.arange(0, 8, codec.bits, dtype=torch.uint8, device=values.device)
    packed = (codes.view(-1, len(shifts)) << shifts).sum(1, dtype=torch.uint8)
    return scales.view(torch.uint8)[:, 2:].contiguous().view(-1), packed[: ceil_div(count, len(shifts))]


def _quantize_rotating(groups: Tensor, peaks: Tensor, bits: int, padding: int) -> tuple[Tensor, Tensor]:
    """Return a 32-bit word whose upper half is the header for each row of `groups`, and the code of each value."""
    peak_integers = torch.full_like(peaks, fmt.PEAK_INTEGER)
    integers = (groups * (peak_integers / peaks.masked_fill(peaks < float(fmt.MIN_PEAK), torch.inf))).round_()
    squares = integers.square().sum(1, keepdim=True).double()
    codes, products, energies = _choose_codes(integers, bits, padding)
    kept = products * products / energies

    # All groups are rotated, because selecting the poor ones would wait for the device. The product is exact in TF32.
    rotated = torch.mm(integers, rotation_matrix(groups.device).T, out=torch.empty_like(integers))
    new_codes, new_products, new_energies = _choose_codes(rotated.mul_(fmt.HADAMARD_NORM), bits, 0)
    new_products *= 1 / fmt.HADAMARD_NORM
    is_rotated = (kept < fmt.MIN_KEPT_FRACTION[bits] * squares) & (new_products * new_products / new_energies > kept)
    if padding:
        is_rotated[-1].zero_()

    ratios = torch.where(is_rotated, new_products / new_energies, products / energies)
    scales = (ratios * peaks / peak_integers).clamp_(max=fmt.MAX_SCALE).float()
    headers = torch.where(is_rotated, -scales, scales).view(torch.int32) + 0x8000
    return headers, torch.where(is_rotated, new_codes, codes)


def _choose_codes(integers: Tensor, bits: int, padding: int) -> tuple[Tensor, Tensor, Tensor]:
    """Return the codes for rows of integers, and each row's sums of level * integer and of level² in float64."""
    magnitudes = integers.abs()
    codes = (integers < 0).to(torch.uint8)
    products = magnitudes.sum(1, keepdim=True).double()
    energies = torch.full_like(products, fmt.GROUP_SIZE)
    energies[-1].sub_(padding)
    if bits == 2:
        is_large = magnitudes > (5 * products / (4 * energies)).floor_().float()
        codes.add_(is_large, alpha=2)
        products += 2 * magnitudes.mul_(is_large).sum(1, keepdim=True)
        energies += 8 * is_large.sum(1, keepdim=True, dtype=torch.float32)
    return codes, products, energies
