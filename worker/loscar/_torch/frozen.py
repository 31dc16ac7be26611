"""Fingerprints of frozen tensors."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import cache
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from loscar._torch.buffers import TensorRef, make_tensor_spec
from loscar_core.protocol.layout import FINGERPRINT_SAMPLES, TensorSpec

FINGERPRINT_ROW_SIZE, FINGERPRINT_ROWS_PER_CHUNK = 1 << 12, 1 << 8
"""Values that a sketch multiplies by the same directions, and how many such rows it takes at a time: so it needs no
copy of a large model."""

MAX_FINGERPRINT_VALUE = 1e15
"""Stands for NaN, infinity and larger values in sketches."""


def fingerprint_tensors(frozen: Sequence[TensorRef], previous: Sequence[TensorSpec] = ()) -> tuple[TensorSpec, ...]:
    """The tensors' descriptions with their sketches. Tensors that consist of others, as quantised ones, give those.

    Args:
        previous: earlier results; they stand for tensors whose samples are still the same.
    """
    plain = list(_plain([(kept.spec.name, kept.tensor) for kept in frozen]))
    with torch.no_grad():
        if previous:
            now = [_samples(tensor) for _, tensor in plain]
            return tuple(
                before
                if before.fingerprint[2:] == tuple(samples.tolist())
                else _described(name, tensor, _sketch(tensor))
                for before, (name, tensor), samples in zip(previous, plain, now, strict=True)
            )
        found = [_sketch(tensor) for _, tensor in plain]  # first all, since each result waits for a GPU
        return tuple(_described(name, tensor, each) for (name, tensor), each in zip(plain, found, strict=True))


def _described(name: str, tensor: Tensor, sketch: Tensor) -> TensorSpec:
    values = sketch.tolist()
    if not np.isfinite(values[:2]).all():
        values = _sketch(tensor, clean=True).tolist()
    return make_tensor_spec(name, tensor, fingerprint=values)


def _plain(tensors: Sequence[tuple[str, Tensor | None]]) -> Iterator[tuple[str, Tensor]]:
    for name, tensor in tensors:
        if tensor is None:
            yield name, torch.empty(0, dtype=torch.float32, device="cpu")
        elif hasattr(tensor, "__tensor_flatten__"):
            inner, _ = tensor.__tensor_flatten__()
            yield from _plain([(f"{name}.{each}", getattr(tensor, each)) for each in inner])
        elif tensor.layout is not torch.strided:
            sparse = tensor.detach().to_sparse(layout=torch.sparse_coo).coalesce()
            yield from ((f"{name}.indices", sparse.indices()), (f"{name}.values", sparse.values()))
        else:
            yield name, tensor.detach()


def _sketch(tensor: Tensor, *, clean: bool = False) -> Tensor:
    """Length, projection and samples, float32 on the tensor's device.

    Args:
        clean: replace what is no number.
    """
    flat, signs = tensor.reshape(-1), _signs(tensor.device)
    here: dict[str, Any] = {"device": tensor.device, "dtype": torch.float32}
    memory = torch.empty(
        min(FINGERPRINT_ROW_SIZE * FINGERPRINT_ROWS_PER_CHUNK, flat.numel()), **here
    )  # new pages would cost more than the sums
    squares, projection = torch.zeros(2, **here)
    for number, start in enumerate(range(0, flat.numel(), FINGERPRINT_ROW_SIZE * FINGERPRINT_ROWS_PER_CHUNK)):
        values = flat[start : start + FINGERPRINT_ROW_SIZE * FINGERPRINT_ROWS_PER_CHUNK]
        if clean or values.dtype is not torch.float32:
            values = memory[: values.numel()].copy_(values)
        if clean:
            values = values.nan_to_num_(MAX_FINGERPRINT_VALUE, MAX_FINGERPRINT_VALUE, -MAX_FINGERPRINT_VALUE).clamp_(
                -MAX_FINGERPRINT_VALUE, MAX_FINGERPRINT_VALUE
            )
        whole = values.numel() // FINGERPRINT_ROW_SIZE
        rows, rest = (
            values[: whole * FINGERPRINT_ROW_SIZE].view(whole, FINGERPRINT_ROW_SIZE),
            values[whole * FINGERPRINT_ROW_SIZE :],
        )
        squares = squares + torch.linalg.vector_norm(values).square()
        part = (rows.mv(signs) * signs[:whole]).sum() + (rest * signs[: rest.numel()]).sum()
        projection = projection + part * signs[number % FINGERPRINT_ROW_SIZE]
    return torch.cat((torch.stack((squares.sqrt(), projection)), _samples(tensor)))


def _samples(tensor: Tensor) -> Tensor:
    """Evenly spaced values of a tensor, float32; all if there are few."""
    last, count = tensor.numel() - 1, min(FINGERPRINT_SAMPLES, tensor.numel())
    at = torch.arange(count, device=tensor.device) * last // max(1, count - 1)
    return (
        tensor.reshape(-1)[at]
        .float()
        .nan_to_num(MAX_FINGERPRINT_VALUE, MAX_FINGERPRINT_VALUE, -MAX_FINGERPRINT_VALUE)
        .clamp(-MAX_FINGERPRINT_VALUE, MAX_FINGERPRINT_VALUE)
    )


@cache
def _signs(device: torch.device) -> Tensor:
    """The fixed direction: a pseudo-random sign for each place."""
    mixed: NDArray[Any] = np.arange(FINGERPRINT_ROW_SIZE, dtype=np.uint64) * 0x9E3779B1 % 2**32
    mixed = (mixed ^ mixed >> 15) * 0x85EBCA77 % 2**32
    return torch.from_numpy(np.where(mixed >> 31, -1, 1).astype(np.float32)).to(device)
