"""The saved model: a safetensors file with the trained tensors under their module's names, all float32.

It has the parameters and the buffers that `state_dict` has, but for very large ones. Build the module again for the
rest: a file fits any module with the same names and shapes.
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray
from safetensors import SafetensorError, safe_open

from loscar_core.compression.dtypes import WireDtype, decode, encode
from loscar_core.compression.integers import DIGITS_PER_DTYPE, join_digits
from loscar_core.protocol.layout import Layout, TensorSpec, tensor_offsets
from loscar_core.protocol.replica import Floats, as_bytes
from loscar_proto.system.atomic_files import open_atomic

_FINAL_OF = "final_of"
_HALVES = {kind.value: kind for kind in (WireDtype.BFLOAT16, WireDtype.FLOAT16)}
_PIECE = 1 << 20
"""Values that are rounded and written at a time."""


def encode_safetensors_header(
    tensors: Iterable[tuple[str, str, tuple[int, ...]]], metadata: Mapping[str, str], min_bytes: int = 0
) -> bytes:
    """The part of a safetensors file before its values. The library's own writer would copy them all, and block every
    thread of the process meanwhile.

    Args:
        tensors: name, NumPy's dtype and shape of each, in the order of their values.
        min_bytes: its smallest length in bytes.
    """
    header: dict[str, object] = {"__metadata__": metadata}
    start = 0
    for name, dtype, shape in tensors:
        kind = np.dtype(dtype)
        code = "BOOL" if dtype == "bool" else f"{kind.kind.upper()}{8 * kind.itemsize}"
        stop = start + kind.itemsize * math.prod(shape)
        header[name] = {"dtype": code, "shape": shape, "data_offsets": [start, stop]}
        start = stop
    text = json.dumps(header, separators=(",", ":")).encode()
    text += b" " * max(min_bytes - 8 - len(text), -len(text) % 8)
    return len(text).to_bytes(8, "little") + text


def save_model(path: Path, layout: Layout, vector: Floats, buffers: Floats, end_marker: str = "") -> None:
    """Write the model completely or not at all. Equal models give equal files.

    Args:
        vector: the parameters in logical order.
        end_marker: the `RunConfig.end_marker` of the run that has ended with this model, in hexadecimal digits.
    """
    # The widest types first, so that all values are aligned.
    saved = sorted(_saved(layout, vector, buffers), key=lambda s: (-np.dtype(_dtype(s[0])).itemsize, s[0].name))
    metadata = {"format": "pt"} | (
        {_FINAL_OF: end_marker} if end_marker else {}
    )  # `from_pretrained` refuses other formats
    with open_atomic(path) as file:
        file.write(encode_safetensors_header(((s.name, _dtype(s), s.shape) for s, _ in saved), metadata))
        for s, values in saved:
            pieces = [values] if s.dtype in DIGITS_PER_DTYPE else np.split(values, range(_PIECE, values.size, _PIECE))
            file.writelines(as_bytes(_stored(s, piece)) for piece in pieces)


def model_file_bytes(layout: Layout) -> int:
    """The size of the saved model's tensors."""
    segments = (*layout.parameters, *layout.buffers)
    return sum(np.dtype(_dtype(s)).itemsize * math.prod(s.shape) for s in segments if s.persistent)


def read_end_marker(path: Path) -> str:
    """The run that has ended with the model in this file, as for `save_model`; empty if there is none."""
    try:
        with safe_open(path, framework="numpy") as file:
            return str((file.metadata() or {}).get(_FINAL_OF, ""))
    except (OSError, SafetensorError):
        return ""


def iter_named_tensors(layout: Layout, vector: Floats, buffers: Floats) -> Iterator[tuple[str, NDArray[Any]]]:
    """The saved model's tensors with their names, as for `save_model`; some are views of the arguments."""
    return ((s.name, _stored(s, values).reshape(s.shape)) for s, values in _saved(layout, vector, buffers))


def _saved(layout: Layout, vector: Floats, statistics: Floats) -> Iterator[tuple[TensorSpec, Floats]]:
    for segments, values in ((layout.parameters, vector), (layout.buffers, statistics)):
        for s, start in zip(segments, tensor_offsets(segments), strict=False):
            if s.persistent:
                yield s, values[start : start + s.size]


def _dtype(segment: TensorSpec) -> str:
    return segment.dtype if segment.dtype in (*DIGITS_PER_DTYPE, "bool") else "float32"


def _stored(segment: TensorSpec, values: Floats) -> NDArray[Any]:
    """A tensor's values as the file has them."""
    if segment.dtype in DIGITS_PER_DTYPE:
        return join_digits(values, DIGITS_PER_DTYPE[segment.dtype]).astype(segment.dtype)
    if (kind := _HALVES.get(segment.dtype)) is not None:  # the server's values are more precise than the workers' model
        return decode(encode(values, kind), kind, values.size)
    return values.astype(_dtype(segment), copy=False)
