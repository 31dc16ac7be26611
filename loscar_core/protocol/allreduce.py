"""The two messages of an all-reduce. They travel on the Train stream, between the messages of the rounds."""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np

from loscar_core.errors import MalformedMessageError, NonFiniteError

MAX_LABEL_LENGTH = 200
MAX_TIMEOUT_S = 86_400.0
ITEM_BYTES = {"float32": 4, "float64": 8}


@dataclass(frozen=True, slots=True)
class AllReduceChunk:
    """A chunk of a worker's tensor. All chunks of a call differ only in `offset` and `values`.

    Attributes:
        call_id: Counts the calls of a worker process. A call keeps its id when it is sent again.
        label: Tensors with the same label are averaged together.
        size: Number of values in the tensor.
        dtype: "float32" or "float64".
        timeout_s: Time to wait for the other workers.
        at_least: Number of tensors to wait for, even if the run has fewer workers.
        offset: Position of the chunk in the tensor, in bytes. Offset 0 starts a call.
        values: Little-endian values.
    """

    call_id: int
    label: str
    size: int
    dtype: str
    timeout_s: float
    at_least: int = 1
    offset: int = 0
    values: bytes = b""

    @property
    def total_bytes(self) -> int:
        """Size of the complete tensor in bytes."""
        return self.size * ITEM_BYTES[self.dtype]

    def header(self) -> AllReduceChunk:
        """Return this chunk without its offset and values, which leaves the fields that all chunks of a call share."""
        return replace(self, offset=0, values=b"")

    def validate(self) -> None:
        """Raise MalformedMessageError if a field is out of range, or NonFiniteError if a value is NaN or infinite."""
        if not 1 <= len(self.label) <= MAX_LABEL_LENGTH or not self.label.isprintable():
            raise MalformedMessageError(f"an all-reduce label must have 1 to {MAX_LABEL_LENGTH} printable characters")
        name = f"all-reduce {self.label!r}"
        if self.size < 1 or self.dtype not in ITEM_BYTES:
            raise MalformedMessageError(
                f"{name}: expected float32 or float64 values, got {self.size} of {self.dtype!r:.50}"
            )
        if not 0 < self.timeout_s <= MAX_TIMEOUT_S:
            raise MalformedMessageError(
                f"{name}: timeouts up to {MAX_TIMEOUT_S:g} s are allowed, got {self.timeout_s:g}"
            )
        if len(self.values) % ITEM_BYTES[self.dtype] or self.offset + len(self.values) > self.total_bytes:
            raise MalformedMessageError(
                f"{name}: {len(self.values)} bytes at offset {self.offset} do not fit the tensor"
            )
        if not np.isfinite(np.frombuffer(self.values, self.dtype)).all():
            raise NonFiniteError(f"{name}: the tensor contains NaN or infinity")


@dataclass(frozen=True, slots=True)
class AllReduceResult:
    """A chunk of the mean, or the error that ends a call.

    Attributes:
        call_id: The id of the worker's call.
        offset: Position of the chunk in the mean, in bytes.
        values: Little-endian bytes of the mean.
        num_workers: Number of tensors in the mean.
        included: Whether this worker's tensor is one of them.
        error: "ErrorClass: text" if the call failed, and otherwise empty.
    """

    call_id: int
    offset: int = 0
    values: bytes = b""
    num_workers: int = 0
    included: bool = False
    error: str = ""
