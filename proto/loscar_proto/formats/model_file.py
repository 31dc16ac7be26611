"""Writes a trained model as a safetensors file, keyed by the names of the module's `state_dict`.

The file contains the synchronized tensors of the `state_dict`. Floating-point tensors are stored as float32.
A tied tensor is stored under each of its names, as `load_state_dict` requires. Large frozen tensors are not included,
so load the file into a module that already has them.
"""

from __future__ import annotations

import json
import math
import shutil
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from loscar_core.compression.codecs import round_to_half_precision
from loscar_core.compression.integer_encoding import FLOATS_PER_INTEGER_DTYPE, join_floats_into_integers
from loscar_core.protocol.global_model_replica import Floats, as_bytes
from loscar_core.protocol.model_layout import Layout, TensorSpec, tensor_offsets
from loscar_core.system.atomic_files import open_atomic
from loscar_core.system.new_files import move_aside

_CHUNK_VALUES = 1 << 20
"""Number of values that are converted and written at a time, to bound memory use."""


def encode_safetensors_header(
    tensors: Iterable[tuple[str, str, tuple[int, ...]]], metadata: Mapping[str, str]
) -> bytes:
    """Return the header of a safetensors file, after which the caller writes the raw tensor data.

    The library's own writer is avoided, because it copies all tensors and blocks every other thread while it does.

    Args:
        tensors: Name, NumPy dtype and shape of each tensor, in the order in which they will be written.
        metadata: Key-value pairs to store in the header.
    """
    header: dict[str, object] = {}
    start = 0
    for name, dtype, shape in tensors:
        numpy_dtype = np.dtype(dtype)
        code = "BOOL" if dtype == "bool" else f"{numpy_dtype.kind.upper()}{8 * numpy_dtype.itemsize}"
        stop = start + numpy_dtype.itemsize * math.prod(shape)
        header[name] = {"dtype": code, "shape": shape, "data_offsets": [start, stop]}
        start = stop
    # The library puts the metadata first. This order lets `save_model` tell its own files from a pretrained model.
    header["__metadata__"] = metadata
    text = json.dumps(header, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    return len(text).to_bytes(8, "little") + text


def save_model(path: Path, layout: Layout, vector: Floats, buffers: Floats, *, is_shared: bool = False) -> None:
    """Write a model atomically. Equal models produce identical files.

    It replaces only an empty file, or one that this function has written with the same tensor names and shapes.
    Any other file or symbolic link at `path` is renamed.

    Args:
        path: File to write.
        layout: Names, shapes and dtypes of the tensors.
        vector: Flat float32 parameters in the layout's order.
        buffers: Flat float32 buffers in the layout's order.
        is_shared: Whether other processes, such as the other workers, may write `path` at the same time.
    """
    # Write the widest dtypes first, so that every tensor is aligned.
    tensors = sorted(
        (
            (replace(spec, name=name), values)
            for spec, values in _split_into_tensors(layout, vector, buffers)
            for name in spec.saved_names
        ),
        key=lambda item: (-np.dtype(_file_dtype(item[0])).itemsize, item[0].name),
    )
    metadata = {"format": "pt"}  # Hugging Face's `from_pretrained` rejects other formats.
    header = encode_safetensors_header(((spec.name, _file_dtype(spec), spec.shape) for spec, _ in tensors), metadata)
    with open_atomic(path, is_shared=is_shared) as file:
        file.write(header)
        for spec, values in tensors:
            chunks = (
                [values]
                if spec.dtype in FLOATS_PER_INTEGER_DTYPE
                else np.split(values, range(_CHUNK_VALUES, values.size, _CHUNK_VALUES))
            )
            file.writelines(as_bytes(_to_file_values(spec, chunk)) for chunk in chunks)
        file.flush()  # On a full disk, the user's file keeps its name.
        if _is_in_the_way(path, header):
            move_aside(path)


def copy_model(source: Path, path: Path) -> None:
    """Copy a file that `save_model` has written, with that function's care for any file at `path`."""
    with source.open("rb") as original, open_atomic(path, is_shared=True) as file:
        length = original.read(8)
        header = length + original.read(min(int.from_bytes(length, "little"), source.stat().st_size))
        file.write(header)
        shutil.copyfileobj(original, file)
        file.flush()
        if _is_in_the_way(path, header):
            move_aside(path)


def _is_in_the_way(path: Path, header: bytes) -> bool:
    """Return whether a model with this header would destroy anything at `path` but an earlier version of itself."""
    if not path.is_file():  # A device is written to, and a directory causes an error.
        return path.is_symlink() and not path.exists()
    with suppress(OSError), path.open("rb") as file:
        return path.is_symlink() or file.read(len(header)) not in (b"", header)
    return True


def model_file_bytes(layout: Layout) -> int:
    """Return the size in bytes of the tensor data that `save_model` writes for this layout."""
    specs = (*layout.parameters, *layout.buffers)
    return sum(len(spec.saved_names) * np.dtype(_file_dtype(spec)).itemsize * math.prod(spec.shape) for spec in specs)


def _split_into_tensors(layout: Layout, vector: Floats, buffers: Floats) -> Iterator[tuple[TensorSpec, Floats]]:
    for specs, values in ((layout.parameters, vector), (layout.buffers, buffers)):
        for spec, start in zip(specs, tensor_offsets(specs), strict=False):
            yield spec, values[start : start + spec.size]


def _file_dtype(spec: TensorSpec) -> str:
    return spec.dtype if spec.dtype in (*FLOATS_PER_INTEGER_DTYPE, "bool") else "float32"


def _to_file_values(spec: TensorSpec, values: Floats) -> NDArray[Any]:
    """Convert a tensor's flat float32 values to the dtype and precision in which they are saved."""
    if spec.dtype in FLOATS_PER_INTEGER_DTYPE:
        return join_floats_into_integers(values, FLOATS_PER_INTEGER_DTYPE[spec.dtype]).astype(spec.dtype)
    if spec.dtype in ("bfloat16", "float16"):
        # The server keeps float32 values; round them to the precision of the workers' model.
        return round_to_half_precision(values, spec.dtype)
    return values.astype(_file_dtype(spec), copy=False)
