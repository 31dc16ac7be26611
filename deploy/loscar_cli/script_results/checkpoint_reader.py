"""Lists the floating-point tensors in a file that `torch.save` or safetensors has written, without loading them.

Nothing in the file is executed or imported. `torch.load(weights_only=True)` is no alternative, because it rejects
checkpoints that contain a script's arguments or an entire module. Files are read instead of memory-mapped, because
another worker on this host may be overwriting them.
"""

from __future__ import annotations

import json
import logging
import math
import pickle
import struct
import zipfile
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import lru_cache
from pathlib import Path
from typing import IO, Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from loscar_core.compression.bfloat16 import bfloat16_to_float32

log = logging.getLogger("loscar")

MAX_HEADER_BYTES = 100_000_000
"""The safetensors format's limit on the size of the header."""

ZIP_HEADER = struct.Struct("<26xHH")
"""The fixed part of a zip entry's header, which ends with the lengths of the name and the extra field that follow."""


class FloatFormat(NamedTuple):
    """A floating-point dtype, as NumPy reads it, with the largest relative and absolute error of rounding to it."""

    numpy_dtype: str
    relative_error: float = 0.0
    absolute_error: float = 0.0


BFLOAT16 = FloatFormat("<u2", 2**-8)  # NumPy has no bfloat16.
FORMATS = {
    **dict.fromkeys(("BF16", "BFloat16Storage"), BFLOAT16),
    **dict.fromkeys(("F16", "HalfStorage"), FloatFormat("<f2", 2**-11, 2**-25)),
    **dict.fromkeys(("F32", "FloatStorage"), FloatFormat("<f4")),
    **dict.fromkeys(("F64", "DoubleStorage"), FloatFormat("<f8")),
}
"""The supported dtypes, by their names in safetensors files and in PyTorch's files."""


@dataclass(frozen=True, eq=False)
class SavedTensor:
    """A tensor in a file.

    Attributes:
        path: The file.
        offset: Position of the first value in the file, in bytes.
        format: The dtype in which the values were saved.
        shape: The tensor's shape.
        strides: The tensor's strides in elements, or None if it is contiguous.
    """

    path: Path
    offset: int
    format: FloatFormat
    shape: tuple[int, ...]
    strides: tuple[int, ...] | None = None

    @property
    def size(self) -> int:
        return math.prod(self.shape)

    def read(self, start: int, count: int) -> NDArray[np.float32]:
        """Return up to `count` values of the flattened tensor as float32. Raises OSError if the file lacks them."""
        count = min(count, self.size - start)
        values = _read_values(self, start, count) if self.strides is None else _read_strided(self)[start:][:count]
        if self.format is BFLOAT16:
            return bfloat16_to_float32(values)
        return values.astype(np.float32, copy=False)


def _read_values(tensor: SavedTensor, start: int, count: int) -> NDArray[Any]:
    dtype = np.dtype(tensor.format.numpy_dtype)
    values = np.fromfile(tensor.path, dtype, count, offset=tensor.offset + start * dtype.itemsize)
    if values.size < count:
        raise OSError(f"{tensor.path} is incomplete")
    return values


@lru_cache(maxsize=1)  # A tensor is read in consecutive chunks.
def _read_strided(tensor: SavedTensor) -> NDArray[Any]:
    """Return all values of a tensor that is not contiguous, such as a transposed one, as a flat array."""
    assert tensor.strides is not None
    span = 1 + sum((length - 1) * stride for length, stride in zip(tensor.shape, tensor.strides, strict=True))
    values = _read_values(tensor, 0, span)
    strides = [stride * values.itemsize for stride in tensor.strides]
    return np.ravel(np.ndarray(tensor.shape, values.dtype, values, 0, strides))


def read_tensors(path: Path) -> dict[str, SavedTensor]:
    """Return the floating-point tensors in a file, or an empty dict if it is missing, damaged or of another format.

    A tensor's name consists of the keys, indices and attribute names that lead to it, joined by dots.
    """
    try:
        if not path.is_file():  # Reading from a pipe or a terminal would block.
            return {}
        with path.open("rb") as file:
            start = file.read(9)
            if start.startswith(b"PK\x03\x04"):
                return _read_torch_archive(path, file)
            header_bytes = int.from_bytes(start[:8], "little")
            if header_bytes <= MAX_HEADER_BYTES and start[8:] == b"{":
                file.seek(8)
                return _read_safetensors(path, json.loads(file.read(header_bytes)), 8 + header_bytes)
    except Exception as error:  # A malformed pickle can raise almost any error.
        log.debug("no tensors were read from %s: %r", path, error)
    return {}


def _read_safetensors(path: Path, header: dict[str, Any], data_offset: int) -> dict[str, SavedTensor]:
    return {
        name: SavedTensor(path, data_offset + entry["data_offsets"][0], FORMATS[entry["dtype"]], tuple(entry["shape"]))
        for name, entry in header.items()
        if name != "__metadata__" and entry["dtype"] in FORMATS
    }


def _read_torch_archive(path: Path, file: IO[bytes]) -> dict[str, SavedTensor]:
    with zipfile.ZipFile(file) as archive:
        entries = {entry.filename.partition("/")[2]: entry for entry in archive.infolist()}
        offsets = {}
        for name, entry in entries.items():
            if name.startswith("data/") and entry.compress_type == zipfile.ZIP_STORED:
                file.seek(entry.header_offset)
                variable_bytes = sum(ZIP_HEADER.unpack(file.read(ZIP_HEADER.size)))
                offsets[name.removeprefix("data/")] = file.tell() + variable_bytes
        with archive.open(entries["data.pkl"]) as pickled:
            return dict(_iter_tensors(_InertUnpickler(pickled, path, offsets).load()))


class _Placeholder:
    """Stands in for an instance of any class, or the result of any function, and only keeps the data that it is given.

    Attributes:
        entries: The items that the pickle assigns to the object.
        unnamed: The object's arguments, its state, and the items that the pickle appends to it.
    """

    entries: dict[Any, Any]
    unnamed: list[Any]

    def __new__(cls, *args: Any, **_: Any) -> _Placeholder:
        self = super().__new__(cls)
        self.entries = {}
        self.unnamed = [args]
        return self

    def __call__(self, *args: Any) -> _Placeholder:
        return _Placeholder(*args)

    def __setstate__(self, state: Any) -> None:
        self.unnamed.append(state)

    def __setitem__(self, key: Any, value: Any) -> None:
        self.entries[key] = value

    def extend(self, items: list[Any]) -> None:
        self.unnamed.append(items)


class _InertUnpickler(pickle.Unpickler):
    """Unpickles the structure of a PyTorch archive, with a `_Placeholder` for each object that is not a tensor.

    Args:
        file: The archive's pickle.
        path: The archive.
        offsets: The position of each storage in the archive, in bytes, by the storage's key.
    """

    def __init__(self, file: IO[bytes], path: Path, offsets: dict[str, int]) -> None:
        super().__init__(file)
        self._path = path
        self._offsets = offsets

    def find_class(self, module: str, name: str) -> Any:
        if module == "torch" and name in FORMATS:
            return FORMATS[name]
        if module == "torch._utils" and name == "_rebuild_tensor_v2":
            return lambda *args: _view_of_storage(*args[:4])  # A pickle can set the attributes of what it gets here.
        if module == "torch._tensor" and name == "_rebuild_from_type_v2":  # A tensor with attributes, or a subclass.
            return lambda rebuild, _type, args, _state: rebuild(*args)
        if module == "torch._utils" and name.startswith("_rebuild_parameter"):
            return lambda tensor, *_: tensor
        return type(name, (_Placeholder,), {})

    def persistent_load(self, storage_id: Any) -> SavedTensor | None:
        _, format_, key, _, size = storage_id
        if not isinstance(format_, FloatFormat) or key not in self._offsets:
            return None
        return SavedTensor(self._path, self._offsets[key], format_, (size,))


def _view_of_storage(
    storage: SavedTensor | None, offset: int, shape: tuple[int, ...], strides: tuple[int, ...]
) -> SavedTensor | _Placeholder:
    """Return the tensor with this offset and these strides in `storage`, both in elements."""
    if storage is None:
        return _Placeholder()
    is_contiguous = all(stride == math.prod(shape[axis + 1 :]) for axis, stride in enumerate(strides))
    offset_bytes = storage.offset + offset * np.dtype(storage.format.numpy_dtype).itemsize
    return replace(storage, offset=offset_bytes, shape=shape, strides=None if is_contiguous else strides)


def _iter_tensors(root: object) -> Iterator[tuple[str, SavedTensor]]:
    """Yield the tensors in an unpickled structure, which may have cycles, with their names."""
    pending: list[tuple[tuple[str, ...], object]] = [((), root)]
    visited: set[int] = set()
    while pending:
        keys, value = pending.pop()
        if isinstance(value, SavedTensor):
            # Omit the attributes in which a pickled module keeps its parameters, to get the names of its `state_dict`.
            yield ".".join(key for key in keys if key not in ("_modules", "_parameters")), value
        elif isinstance(value, _Placeholder | dict | list | tuple) and id(value) not in visited:
            visited.add(id(value))
            if isinstance(value, _Placeholder):
                pending += [(keys, part) for part in (value.entries, *value.unnamed)]
            else:
                items = value.items() if isinstance(value, dict) else enumerate(value)
                pending += [((*keys, str(key)), item) for key, item in items]
