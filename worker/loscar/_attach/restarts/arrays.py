"""Notices changes of a script's tensors and NumPy arrays, and converts them to and from the tensors of a snapshot."""

from __future__ import annotations

import io
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from loscar._attach.deferred.stand_in import TrackedTensor
from loscar._hooks.tensors import DisableTorchFunctionSubclass
from loscar._torch.sharding import is_sharded, local_values
from loscar_core.compression.checksum import crc32

Array = Tensor | np.ndarray[Any, Any] | np.generic | bytes

MAX_CHECKED_VALUES, MAX_CHECKED_WEIGHTS = 1 << 24, 1 << 12
"""A checksum covers at most so many evenly spaced values. A parameter needs few, because updates change all of them."""

SUMMED_VALUES = 1 << 16
_INTEGERS = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


def is_array(value: Any) -> bool:
    """Return whether `value` consists of numbers in memory. A mapped file, or a quantized tensor, does not."""
    cls = type(value)
    if not issubclass(cls, Tensor):
        return cls is bytes or ((cls is np.ndarray or issubclass(cls, np.generic)) and not value.dtype.hasobject)
    if is_sharded(value):
        return is_array(local_values(value))
    if cls.__torch_dispatch__ is not Tensor.__torch_dispatch__ or nn.parameter.is_lazy(value):
        return False
    with DisableTorchFunctionSubclass():
        return value.layout is torch.strided and not (value.is_nested or value.is_meta or value.is_quantized)


def to_plain(tensor: Tensor) -> Tensor:
    """Return a tensor's memory in this process, without its class and its graph."""
    tensor = local_values(tensor)
    with DisableTorchFunctionSubclass():
        return tensor.as_subclass(Tensor).detach()


def count_bytes(array: Array) -> int:
    return to_plain(array).nbytes if isinstance(array, Tensor) else np.asarray(array).nbytes


def take_fingerprint(array: Array) -> list[object]:
    """Return a value that changes with the array. It is comparable only within one process."""
    if not isinstance(array, Tensor):
        values = np.asarray(array)
        sample = values.flat[:: 1 + values.size // MAX_CHECKED_VALUES]
        return [list(values.shape), crc32(sample.tobytes())]

    # Writes through `.data` or NumPy leave the version alone, and a sample may miss a single changed row.
    tensor = to_plain(array)
    limit = MAX_CHECKED_WEIGHTS if isinstance(array, nn.Parameter) else MAX_CHECKED_VALUES
    reals = torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor
    flat = reals.permute(sorted(range(reals.dim()), key=reals.stride, reverse=True)).reshape(-1)
    integers = flat[:: 1 + flat.numel() // limit].view(_INTEGERS[flat.element_size()])
    if integers.is_cpu:
        checksum = crc32(np.ascontiguousarray(integers.numpy()).data)
    else:  # A sum of all values at once would copy them on the device.
        checksum = int(sum(part.sum(dtype=torch.int64) for part in torch.split(integers, SUMMED_VALUES)))
    return [list(array.shape), checksum, 0 if tensor.is_inference() else tensor._version]


def encode_array(array: Array) -> Tensor:
    """Return a tensor that holds the array, and does not make `torch.save` write the dataset of which it is a view."""
    if isinstance(array, Tensor):
        tensor = to_plain(array)
        return tensor.clone() if tensor.untyped_storage().nbytes() > tensor.nbytes else tensor
    buffer = io.BytesIO()
    np.save(buffer, np.frombuffer(array, np.uint8) if type(array) is bytes else array, allow_pickle=False)
    return torch.frombuffer(buffer.getbuffer(), dtype=torch.uint8)


def decode_numpy(tensor: Tensor) -> np.ndarray[Any, Any]:
    """Return the array that `encode_array` has made `tensor` of, if that was no tensor."""
    array: np.ndarray[Any, Any] = np.load(io.BytesIO(tensor.numpy().tobytes()), allow_pickle=False)
    return array


def try_overwrite(target: Any, values: Any) -> bool:
    """Copy `values` into the array `target`, to which other objects may refer, and return whether that was possible.

    A result of an operation is left alone, because it may be a view of the script's data or a part of a graph.
    """
    if isinstance(target, TrackedTensor) or not is_array(target):
        return False
    if isinstance(values, Tensor):
        if not isinstance(target, Tensor):
            return False
        tensor = to_plain(target)
        is_writable = target.is_leaf and not (tensor.is_inference() or 0 in tensor.stride())
        is_result = target._base is not None and not isinstance(target, nn.Parameter)
        if (tensor.shape, tensor.dtype) != (values.shape, values.dtype) or not is_writable:
            return False
        if is_result:
            return torch.equal(tensor.cpu(), values)
        tensor.copy_(values)
        return True

    if type(target) is not np.ndarray or (target.shape, target.dtype) != (values.shape, values.dtype):
        return False
    if target.base is not None or not target.flags.writeable:
        return bool(np.array_equal(target, values))
    target[...] = values
    return True
