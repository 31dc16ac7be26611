"""Summarizes a worker's first batches, so that the server can warn about workers that only repeat each other's work."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import suppress
from hashlib import blake2b

import torch
from torch import Tensor, nn

from loscar._hooks.modules import set_observing
from loscar._hooks.tensors import disable_dynamo, iter_tensors
from loscar._torch.indexing import find_stride
from loscar._torch.sharding import local_values

MAX_HASHED_ROWS, MAX_HASHED_COLUMNS = 4096, 32

NUM_OBSERVED_STEPS = 3
"""The fingerprint covers the steps 1 and 2, because a plain loop has computed its step 0 before joining."""


class BatchFingerprinter:
    """Hashes the inputs of the modules that the creating thread calls, unless compiled code calls them.

    The hash covers the set of the inputs' rows, so it does not depend on how ranks and micro-batches divide a step.

    Args:
        count_steps: Returns the number of steps that the worker has taken.
    """

    def __init__(self, count_steps: Callable[[], int]) -> None:
        self._count_steps = count_steps
        self._rows: dict[int, set[bytes]] = defaultdict(set)  # A digest of each row, by its step.

    def start_observing(self) -> None:
        set_observing(self._record_call, observing=True)

    def stop_observing(self) -> None:
        set_observing(self._record_call, observing=False)

    def finish(self, gather: Callable[[set[bytes]], list[set[bytes]]]) -> int:
        """Return the 64-bit hash of the rows that `gather` collects from all ranks, or 0 if they are constants."""
        self.stop_observing()
        first, second = (set().union(*gather(self._rows[step])) for step in (1, 2))
        self._rows.clear()
        if not (first and second - first):
            return 0
        return int.from_bytes(blake2b(b"".join([*sorted(first), *sorted(second)]), digest_size=8).digest(), "little")

    @disable_dynamo
    def _record_call(self, _: nn.Module, inputs: object) -> None:
        """Record the data among a module's inputs. Activations are left out, because they depend on the weights."""
        with suppress(Exception):  # Tensors under `vmap` or on the meta device, for example, have no readable values.
            tensors = [tensor for tensor in iter_tensors(inputs) if tensor.grad_fn is None]
            if any(type(tensor).__name__ == "FakeTensor" for tensor in tensors):
                return  # The compiler of PyTorch 2.4 calls modules like this, and fails if their values are read.
            if any(tensor.is_cuda for tensor in tensors) and torch.cuda.is_current_stream_capturing():
                return
            for tensor in tensors:
                if not isinstance(tensor, nn.Parameter) and tensor.numel():
                    self._rows[self._count_steps()].update(_digest_rows(local_values(tensor)))


def _digest_rows(tensor: Tensor) -> Iterator[bytes]:
    """Yield a digest of some values at each index of a tensor's first dimension."""
    rows = tensor.detach().reshape(*tensor.shape[:1] or (1,), -1)[:MAX_HASHED_ROWS]
    samples = rows[:, :: find_stride(rows.shape[1], MAX_HASHED_COLUMNS)].cpu()
    # Rounding hides most differences between the arithmetic of two machines.
    rounded = samples.bfloat16() if samples.is_floating_point() else samples
    return (blake2b(repr(row).encode(), digest_size=8).digest() for row in rounded.tolist())
