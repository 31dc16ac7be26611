"""Computes fingerprints of frozen tensors, so that the server can check that all workers have the same ones.

Frozen weights can be too large to send. A fingerprint consists of a tensor's L2 norm, its projection on a fixed
pseudo-random direction, and a few sampled values. Nearly equal tensors have nearly equal fingerprints, so the
comparison tolerates rounding differences between machines, which a checksum would not. Each worker also compares its
frozen tensors with their fingerprints during the run.
"""

from __future__ import annotations

import time
import weakref
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import cache
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from loscar._torch.buffers import TensorRef, make_tensor_spec
from loscar._torch.host_copy import HostCopy, copy_to_host
from loscar._torch.unshared_state import UnsharedState
from loscar_core.protocol.model_layout import FINGERPRINT_SAMPLES, Layout, TensorSpec, fingerprints_match, metadata_key

FINGERPRINT_ROW_SIZE = 1 << 12
"""Length of the sign vector with which each row of values is multiplied."""

FINGERPRINT_CHUNK_SIZE = FINGERPRINT_ROW_SIZE << 8
"""Number of values that are processed at a time, so that a large tensor is never copied in full."""

MAX_FINGERPRINT_VALUE = 1e15
"""Magnitude that replaces NaN, infinity and larger values in a fingerprint."""

MAX_CHECK_TIME_FRACTION = 0.005
"""Fraction of the training time that the regular comparisons of frozen tensors may take."""

MIN_CHANGES_OF_STATE = 4
"""A non-persistent buffer that differs in so many comparisons in a row holds a state. A cache changes only rarely."""


class FrozenTensorCheck:
    """Reports if training changes a tensor that is not averaged, as ReLoRA does when it merges an adapter.

    Only the values at a step and at the start of `Session.finish` count, so a script may merge an adapter temporarily
    to evaluate its model, or after the run to export it.

    Args:
        frozen: The frozen tensors and non-persistent buffers that the run does not synchronize.
        layout: The layout with their fingerprints at the time of joining.
    """

    def __init__(self, frozen: Sequence[TensorRef], layout: Layout, unshared: UnsharedState) -> None:
        self._frozen = frozen
        self._unshared = unshared
        self._expected = {spec.name: spec for spec in (*layout.frozen, *layout.non_persistent)}
        shards = (ref for ref in frozen if ref.held is not None)  # A rank can check only its own part.
        self._expected |= {spec.name: spec for ref in shards for spec in _describe(ref.spec.name, ref.tensor)}
        self._num_changes = {spec.name: 0 for spec in layout.non_persistent}  # In a row.
        tensors = (getattr(ref.owner, ref.key) for ref in frozen)
        self._versioned = [weakref.ref(tensor) for tensor in tensors if not tensor.is_inference()]
        self._version = self._current_version()
        self._num_writes = 0
        self._due_s = 0.0
        self._pending: list[tuple[TensorRef, TensorSpec, HostCopy]] = []  # A GPU may still be computing these.

    def _current_version(self) -> int:
        return sum(tensor._version for reference in self._versioned if (tensor := reference()) is not None)

    def on_step(self, *, is_last: bool) -> None:
        """Start a comparison if one is due, and evaluate a completed one. This never waits for a GPU."""
        if not self._frozen or not self._expected:
            return
        # Version counters reveal most writes at once, but not those through `data`. Writes that leave the values
        # unchanged may occur in every step, so ever fewer of them cause a comparison.
        version = self._current_version()
        was_written = version != self._version
        self._version = version
        self._num_writes += was_written
        if is_last or time.perf_counter() >= self._due_s or (was_written and self._num_writes.bit_count() == 1):
            self._start_comparison()
        if all(copy.is_ready for *_, copy in self._pending):
            self.finish_comparison()

    def _start_comparison(self) -> None:
        started_s = time.perf_counter()
        for ref in self._frozen:
            for name, tensor in _iter_dense(ref.spec.name, ref.tensor):
                if name in self._expected and tensor.numel() and not tensor.is_meta:  # The script may have freed it.
                    self._pending.append((ref, make_tensor_spec(name, tensor), copy_to_host(_fingerprint(tensor))))
        self._due_s = started_s + (time.perf_counter() - started_s) / MAX_CHECK_TIME_FRACTION

    def finish_comparison(self) -> None:
        """Wait for the fingerprints that are being computed, and report the tensors that have changed."""
        pending, self._pending = self._pending, []
        changed: dict[str, TensorRef] = {}
        for ref, spec, copy in pending:
            actual = replace(spec, fingerprint=tuple(copy.values().tolist()))
            if (expected := self._expected.get(spec.name)) is None:
                continue
            if spec.name in self._num_changes:
                has_changed = not np.array_equal(expected.fingerprint, actual.fingerprint, equal_nan=True)
                self._num_changes[spec.name] = self._num_changes[spec.name] + 1 if has_changed else 0
                self._expected[spec.name] = actual
                if self._num_changes[spec.name] < MIN_CHANGES_OF_STATE:
                    continue
            elif fingerprints_match(expected, actual):
                continue
            changed[ref.spec.name] = ref
            del self._expected[spec.name]
        if changed:
            self._report(changed)

    def _report(self, changed: dict[str, TensorRef]) -> None:
        name, ref = next(iter(changed.items()))
        remedy = (
            f"To average it, pass --extra-buffers {','.join(changed)} on all machines, or `extra_buffers` to `join`"
        )
        is_saved = not changed.keys() <= self._num_changes.keys()
        if not is_saved:
            remedy += f". If it is only a cache, pass `metadata={{{metadata_key(ref.spec)!r}: None}}`"
        self._unshared.report(
            f"the {'frozen tensor' if is_saved else 'non-persistent buffer'} {name} has changed during training",
            remedy,
            is_buffer=all(other.key in other.owner._buffers for other in changed.values()),
            is_saved=is_saved,
        )

    def disable(self) -> None:
        """Start no further comparisons."""
        self._frozen = ()


def fingerprint_tensors(frozen: Sequence[TensorRef]) -> tuple[TensorSpec, ...]:
    """Describe each tensor, or each part of a quantized or sparse one, with a few numbers that summarize its values.

    If any tensors are sharded, all ranks must call this function. They gather one of these tensors at a time.
    """
    return tuple(spec for ref in frozen for spec in _describe(ref.spec.name, ref.gather()))


def _describe(name: str, tensor: Tensor | None) -> Iterator[TensorSpec]:
    """Yield the spec and fingerprint of each dense component of a tensor. This waits for a GPU."""
    for component_name, component in _iter_dense(name, tensor):
        values = _fingerprint(component).tolist()
        if not np.isfinite(values[:2]).all():
            values = _fingerprint(component, clean=True).tolist()
        yield make_tensor_spec(component_name, component, fingerprint=values)


def _iter_dense(name: str, tensor: Tensor | None) -> Iterator[tuple[str, Tensor]]:
    """Yield a named dense tensor, or the components of a tensor subclass or a sparse tensor."""
    if tensor is None:
        yield name, torch.empty(0, dtype=torch.float32, device="cpu")
    elif hasattr(tensor, "__tensor_flatten__"):
        inner, _ = tensor.__tensor_flatten__()
        for attribute in inner:
            yield from _iter_dense(f"{name}.{attribute}", getattr(tensor, attribute))
    elif tensor.layout is not torch.strided:
        sparse = tensor.detach().to_sparse(layout=torch.sparse_coo).coalesce()
        yield from ((f"{name}.indices", sparse.indices()), (f"{name}.values", sparse.values()))
    else:
        yield name, tensor.detach()


def _fingerprint(tensor: Tensor, *, clean: bool = False) -> Tensor:
    """Return a tensor's L2 norm, a pseudo-random projection and a few values, as a float32 vector on its device.

    With `clean`, NaN, infinite and very large values are replaced first.
    """
    flat = tensor.reshape(-1)
    signs = _signs(tensor.device)
    # Reuse one array, because touching new memory pages would cost more than the sums.
    scratch = torch.empty(min(FINGERPRINT_CHUNK_SIZE, flat.numel()), device=tensor.device, dtype=torch.float32)
    squares, projection = torch.zeros(2, device=tensor.device, dtype=torch.float32)
    limit = MAX_FINGERPRINT_VALUE
    for chunk_index, start in enumerate(range(0, flat.numel(), FINGERPRINT_CHUNK_SIZE)):
        values = flat[start : start + FINGERPRINT_CHUNK_SIZE]
        if clean or values.dtype is not torch.float32:
            values = scratch[: values.numel()].copy_(values)
        if clean:
            values = values.nan_to_num_(limit, limit, -limit).clamp_(-limit, limit)
        num_rows = values.numel() // FINGERPRINT_ROW_SIZE
        rows = values[: num_rows * FINGERPRINT_ROW_SIZE].view(num_rows, FINGERPRINT_ROW_SIZE)
        tail = values[num_rows * FINGERPRINT_ROW_SIZE :]
        squares = squares + torch.linalg.vector_norm(values).square()
        chunk_projection = (tail * signs[: tail.numel()]).sum()
        if num_rows:  # Before PyTorch 2.10, Apple's GPUs reject a matrix without rows.
            chunk_projection = chunk_projection + (rows.mv(signs) * signs[:num_rows]).sum()
        projection = projection + chunk_projection * signs[chunk_index % FINGERPRINT_ROW_SIZE]
    return torch.cat((torch.stack((squares.sqrt(), projection)), _samples(tensor)))


def _samples(tensor: Tensor) -> Tensor:
    """Return up to `FINGERPRINT_SAMPLES` evenly spaced values of a tensor, as finite float32."""
    last, count = tensor.numel() - 1, min(FINGERPRINT_SAMPLES, tensor.numel())
    indices = torch.arange(count, device=tensor.device) * last // max(1, count - 1)
    limit = MAX_FINGERPRINT_VALUE
    return tensor.reshape(-1)[indices].float().nan_to_num(limit).clamp(-limit, limit)


@cache
def _signs(device: torch.device) -> Tensor:
    """Return the fixed pseudo-random vector of +1 and -1 on which a tensor is projected to summarize its values."""
    mixed: NDArray[Any] = np.arange(FINGERPRINT_ROW_SIZE, dtype=np.uint64) * 0x9E3779B1 % 2**32
    mixed = (mixed ^ mixed >> 15) * 0x85EBCA77 % 2**32
    return torch.from_numpy(np.where(mixed >> 31, -1, 1).astype(np.float32)).to(device)
