"""Tests that the conversions of staged progress round like PyTorch, with and without the compiled kernels."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from loscar_core.compression import packed
from loscar_core.compression.bfloat16 import bfloat16_to_float32, subtract_to_bfloat16


@pytest.mark.parametrize("compiled", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_differences_are_rounded_like_in_pytorch(compiled: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """The values include ties, subnormal numbers, infinities, and NaN with all bits set."""
    monkeypatch.setattr(packed, "_kernels", None)
    if compiled:
        packed.load_kernels()
    assert (packed.loaded_kernels() is not None) == compiled
    upper_bits = np.arange(1 << 16, dtype=np.uint32) << 16
    values = np.concatenate([upper_bits | lower for lower in (0, 0x7FFF, 0x8000, 0xFFFF)]).view(np.float32)
    for replica in (np.zeros_like(values), values[::-1].copy()):
        bits = np.empty(values.size, np.uint16)
        subtract_to_bfloat16(values, replica, bits)
        expected = (torch.from_numpy(values) - torch.from_numpy(replica)).bfloat16().float().numpy()
        np.testing.assert_array_equal(bfloat16_to_float32(bits), expected)
    with pytest.raises(ValueError, match="one size"):
        subtract_to_bfloat16(values[1:], replica, bits)
