"""Reads the initial model of a new run from a file (`--init-from`), without PyTorch."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray
from safetensors import SafetensorError

from loscar_core.compression.integer_encoding import FLOATS_PER_INTEGER_DTYPE, split_integers_into_floats
from loscar_core.errors import ConfigError, LoscarError, ModelMismatchError
from loscar_core.protocol.global_model_replica import Floats
from loscar_core.protocol.model_layout import Layout, TensorSpec, require_same_layout, tensor_offsets
from loscar_server.checkpoint import map_safetensors, read_checkpoint

_NUMPY_DTYPES = {"BF16": "<u2", "BOOL": "?", "F16": "<f2", "F32": "<f4", "F64": "<f8", "U8": "u1"} | {
    f"I{8 * size}": f"<i{size}" for size in (1, 2, 4, 8)
}
"""NumPy dtype for each safetensors dtype. NumPy has no bfloat16, so such tensors are read as raw 16-bit integers."""


class InitialModelFile:
    """An initial model in a server checkpoint, or in a safetensors file keyed by `state_dict` names.

    Raises:
        ConfigError: The file cannot be read, or contains NaN or infinity.
    """

    def __init__(self, path: Path) -> None:
        self.name = str(path)
        try:
            # Mapped now, so that it does not matter if the file is replaced before the first worker joins.
            metadata, self._entries, self._data = map_safetensors(path)
            self._checkpoint = read_checkpoint(path) if "crc" in metadata else None
        except (OSError, SafetensorError, LoscarError) as error:
            raise ConfigError(f"--init-from {path} is not a readable safetensors file: {error}").with_hint(
                "give a checkpoint, or a model that `loscar fetch` or safetensors.torch.save_model has written"
            ) from None
        self.start_id = None if self._checkpoint is None else self._checkpoint.config.start_id
        for name, entry in self._entries.items():
            is_readable = self._checkpoint is None and entry["dtype"] in _NUMPY_DTYPES
            if is_readable and not np.isfinite(self._tensor_values(name)).all():
                raise ConfigError(f"--init-from {path}: tensor {name} holds NaN or infinity")

    def check(self, layout: Layout) -> None:
        """Raise ModelMismatchError if the file lacks a trainable parameter, or a tensor does not fit the layout."""
        if self._checkpoint is not None:
            require_same_layout(self._checkpoint.layout, layout)
            return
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
        if self._checkpoint is not None:
            parameters[:] = self._checkpoint.replica.vector
            buffers[:] = self._checkpoint.replica.buffers
            return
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
