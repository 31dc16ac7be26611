"""Copies tensors to the devices that LOSCAR supports without making the host wait, and finds their free memory."""

from __future__ import annotations

import psutil
import torch
from torch import Tensor

from loscar._hooks.tensors import PLUGIN_DEVICE_TYPE

GPU_DEVICE_TYPES = ("cuda", "xpu", PLUGIN_DEVICE_TYPE)
"""Device types that run asynchronously on streams.

The last entry is the backend that another package may have registered, such as `npu`. `mps` is excluded because its
non-blocking copies can deliver wrong values (https://github.com/pytorch/pytorch/issues/189690).
"""


def copy_to_device(values: Tensor, device: torch.device) -> Tensor:
    """Return `values` on `device`. A copy to a GPU is queued without blocking the calling thread."""
    if values.device == device:
        return values  # Much faster than `to`, which may release the GIL to another thread.
    return values.pin_memory().to(device, non_blocking=True) if device.type in GPU_DEVICE_TYPES else values.to(device)


def estimate_free_bytes(device: torch.device) -> int:
    """Return the memory that new tensors can take on `device`, without what PyTorch has cached for the training."""
    read_memory = getattr(getattr(torch, device.type, None), "mem_get_info", None)
    # A device that cannot tell, such as Apple's, usually shares the host's memory.
    return int(psutil.virtual_memory().available if read_memory is None else read_memory(device)[0])
