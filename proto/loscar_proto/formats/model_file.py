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

from loscar_core.compression.dtypes import ValueType, decode, encode
from loscar_core.compression.integers import DIGITS, numbers_of
from loscar_core.protocol.layout import Layout, Segment, offsets
from loscar_core.protocol.replica import Floats, as_bytes
from loscar_proto.system.atomic_files import replacing

_FINAL_OF = "final_of"
_HALVES = {kind.value: kind for kind in (ValueType.BFLOAT16, ValueType.FLOAT16)}
_PIECE = 1 << 20
"""Values that are rounded and written at a time."""


def header_of(
    tensors: Iterable[tuple[str, str, tuple[int, ...]]], metadata: Mapping[str, str], least: int = 0
) -> bytes:
    """The part of a safetensors file before its values. The library's own writer would copy them all, and block every
    thread of the process meanwhile.

    Args:
        tensors: name, NumPy's dtype and shape of each, in the order of their values.
        least: its smallest length in bytes.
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
    text += b" " * max(least - 8 - len(text), -len(text) % 8)
    return len(text).to_bytes(8, "little") + text


def save_model(path: Path, layout: Layout, vector: Floats, statistics: Floats, final_of: str = "") -> None:
    """Write the model completely or not at all. Equal models give equal files.

    Args:
        vector: the parameters in logical order.
        final_of: the `RunConfig.end_marker` of the run that has ended with this model, in hexadecimal digits.
    """
    # The widest types first, so that all values are aligned.
    saved = sorted(_saved(layout, vector, statistics), key=lambda s: (-np.dtype(_dtype(s[0])).itemsize, s[0].name))
    metadata = {"format": "pt"} | ({_FINAL_OF: final_of} if final_of else {})  # `from_pretrained` refuses other formats
    with replacing(path) as file:
        file.write(header_of(((s.name, _dtype(s), s.shape) for s, _ in saved), metadata))
        for s, values in saved:
            pieces = [values] if s.dtype in DIGITS else np.split(values, range(_PIECE, values.size, _PIECE))
            file.writelines(as_bytes(_stored(s, piece)) for piece in pieces)


def saved_bytes(layout: Layout) -> int:
    """The size of the saved model's tensors."""
    segments = (*layout.parameters, *layout.statistics)
    return sum(np.dtype(_dtype(s)).itemsize * math.prod(s.shape) for s in segments if s.saved)


def run_ended_with(path: Path) -> str:
    """The run that has ended with the model in this file, as for `save_model`; empty if there is none."""
    try:
        with safe_open(path, framework="numpy") as file:
            return str((file.metadata() or {}).get(_FINAL_OF, ""))
    except (OSError, SafetensorError):
        return ""


def tensors_of(layout: Layout, vector: Floats, statistics: Floats) -> Iterator[tuple[str, NDArray[Any]]]:
    """The saved model's tensors with their names, as for `save_model`; some are views of the arguments."""
    return ((s.name, _stored(s, values).reshape(s.shape)) for s, values in _saved(layout, vector, statistics))


def _saved(layout: Layout, vector: Floats, statistics: Floats) -> Iterator[tuple[Segment, Floats]]:
    for segments, values in ((layout.parameters, vector), (layout.statistics, statistics)):
        for s, start in zip(segments, offsets(segments), strict=False):
            if s.saved:
                yield s, values[start : start + s.size]


def _dtype(segment: Segment) -> str:
    return segment.dtype if segment.dtype in (*DIGITS, "bool") else "float32"


def _stored(segment: Segment, values: Floats) -> NDArray[Any]:
    """A tensor's values as the file has them."""
    if segment.dtype in DIGITS:
        return numbers_of(values, DIGITS[segment.dtype]).astype(segment.dtype)
    if (kind := _HALVES.get(segment.dtype)) is not None:  # the server's values are more precise than the workers' model
        return decode(encode(values, kind), kind, values.size)
    return values.astype(_dtype(segment), copy=False)
