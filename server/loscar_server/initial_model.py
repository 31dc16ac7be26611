"""Reads the initial model of a new run from a file (`--init-from`), without PyTorch."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray
from safetensors import SafetensorError

from loscar_core.compression.integer_encoding import FLOATS_PER_INTEGER_DTYPE, split_integers_into_floats
from loscar_core.errors import ConfigError, MalformedMessageError, ModelMismatchError, UnreadableFileError
from loscar_core.protocol.global_model_replica import Floats
from loscar_core.protocol.model_layout import Layout, TensorSpec, tensor_offsets
from loscar_core.server.checkpoint_model import CheckpointModel
from loscar_core.server.config import InitialModelSource
from loscar_server.checkpoint import map_safetensors, read_checkpoint

_NUMPY_DTYPES = {
    "BOOL": "?",
    "U8": "u1",
    "I8": "<i1",
    "I16": "<i2",
    "I32": "<i4",
    "I64": "<i8",
    "BF16": "<u2",
    "F16": "<f2",
    "F32": "<f4",
    "F64": "<f8",
}
"""NumPy dtype for each safetensors dtype. NumPy has no bfloat16, so such tensors are read as raw 16-bit integers."""


def open_initial_model(path: Path) -> InitialModelSource:
    """Open the initial model in a server checkpoint, or in a safetensors file keyed by `state_dict` names.

    The file is mapped now, so that it does not matter if it is replaced before the first worker joins.

    Raises:
        ConfigError: The file cannot be read, or contains NaN or infinity.
    """
    try:
        metadata, entries, data = map_safetensors(path)
        if "crc" in metadata:
            return CheckpointModel(str(path), read_checkpoint(path), replaces_run=True)
    except MalformedMessageError as error:
        raise UnreadableFileError(f"--init-from {path} cannot be used: {error}") from None
    except (OSError, SafetensorError, ConfigError) as error:
        raise ConfigError(f"--init-from {path} is not a readable safetensors file: {error}").with_hint(
            "give a checkpoint, or a model that `loscar fetch` or safetensors.torch.save_model has written"
        ) from None
    return _StateDictModel(str(path), entries, data)


class _StateDictModel:
    """The tensors of a safetensors file, given by the header's `entries` and the mapped `data`."""

    def __init__(self, name: str, entries: dict[str, Any], data: NDArray[np.uint8]) -> None:
        self.name = name
        self.start_id: int | None = None
        self._entries = entries
        self._data = data
        for tensor_name, entry in entries.items():
            if entry["dtype"] in _NUMPY_DTYPES and not np.isfinite(self._tensor_values(tensor_name)).all():
                raise ConfigError(f"--init-from {name}: tensor {tensor_name} holds NaN or infinity")

    def check(self, layout: Layout) -> None:
        """Raise ModelMismatchError if the file lacks a trainable parameter, or a tensor does not fit the layout."""
        for spec in layout.parameters:
            tensor = spec.origin().tensor
            if not self._stored_names(tensor):
                examples = ", ".join(list(self._entries)[:3])
                raise ModelMismatchError(
                    f"wrong model: --init-from {self.name} has no {tensor.name}; it has {examples}, …"
                )
        for spec in (*layout.parameters, *layout.buffers):
            tensor = spec.origin().tensor
            names = self._stored_names(tensor)
            for name in names:
                entry = self._entries[name]
                if tuple(entry["shape"]) != tensor.shape or entry["dtype"] not in _NUMPY_DTYPES:
                    raise ModelMismatchError(
                        f"wrong model: this worker has {tensor.describe()}, but in --init-from {self.name} it is "
                        f"{entry['dtype']}{entry['shape']}"
                    )
                if name != names[0] and not np.array_equal(self._tensor_values(name), self._tensor_values(names[0])):
                    raise ModelMismatchError(
                        f"wrong model: this worker ties {names[0]} to {name}, but they differ in {self.name}"
                    )

    def load(self, layout: Layout, parameters: Floats, buffers: Floats) -> None:
        """Copy the file's tensors into the flat float32 vectors `parameters` and `buffers`.

        The layout must have passed `check`. Buffers that the file lacks keep their values.
        """
        for specs, vector in ((layout.parameters, parameters), (layout.buffers, buffers)):
            for spec, start in zip(specs, tensor_offsets(specs), strict=False):
                if self._stored_names(spec.origin().tensor):
                    vector[start : start + spec.size] = self._flat_values(spec)

    def _stored_names(self, tensor: TensorSpec) -> list[str]:
        """Return the names under which the file has `tensor`. Libraries keep any or all names of a tied tensor."""
        return [name for name in (tensor.name, *tensor.aliases) if name in self._entries]

    def _flat_values(self, spec: TensorSpec) -> NDArray[Any]:
        tensor, start, stop = spec.origin()
        values = self._tensor_values(self._stored_names(tensor)[0])
        if tensor.dtype in FLOATS_PER_INTEGER_DTYPE:
            return np.stack(
                split_integers_into_floats(values.astype(np.int64), FLOATS_PER_INTEGER_DTYPE[tensor.dtype]), axis=1
            ).ravel()
        return values[start:stop]

    def _tensor_values(self, name: str) -> NDArray[Any]:
        entry = self._entries[name]
        start, stop = entry["data_offsets"]
        values: NDArray[Any] = np.frombuffer(self._data[start:stop], _NUMPY_DTYPES[entry["dtype"]])
        return np.left_shift(values, 16, dtype=np.uint32).view(np.float32) if entry["dtype"] == "BF16" else values
