"""Summarizes a script's first batches in one number, by which the server finds workers that train on the same data.

The fingerprint is taken where every data pipeline ends: at the inputs of the outermost modules. Those inputs can also
be constants, such as masks, so they count only if the second step has inputs that the first step did not have.
Otherwise, and if the modules are called from compiled code, the first gradient serves as the fingerprint. It is equal
only on workers that have the same initial weights too, which a fixed seed usually gives them.

In a run that splits the script's work, the batches must be equal instead. `BatchHasher` summarizes one of every step.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from copy import copy
from dataclasses import replace
from hashlib import blake2b
from itertools import islice
from typing import NamedTuple
from zlib import crc32

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from loscar._sync.server_group import ServerGroup
from loscar._torch.module_calls import iter_tensors, set_observing
from loscar._torch.optimizer_hooks import parameters_of
from loscar._torch.private_api import disable_dynamo
from loscar_core.data.micro_batches import MAX_REPORTED_STEPS, StepFingerprint

NUM_RELOADS = 16
"""A batch has no random augmentation if it has the same values this many times."""

NUM_FIRST_COMPARED_STEPS, COMPARISON_INTERVAL_STEPS = 6, 48
"""All machines load a batch in their first steps and at this interval, so that the server can compare their data."""

MAX_SAMPLED_VALUES = 1024
"""Number of evenly spaced values by which a tensor is represented."""

MAX_GRADIENT_TENSORS = 16
MAX_HASHED_TENSORS = 8
MAX_HASHED_INTEGERS = 128

MAX_HASHED_FLOATS = 16
"""Few values are unlikely to include one that two machines round differently."""

MIN_DISTINCT_GRADIENT_VALUES = 8
"""A gradient with fewer distinct values, such as that of a few scalars under an L1 loss, can be equal by chance."""


class BatchFingerprinter:
    """Observes the first two steps of the calling thread, and reports their fingerprint to the server."""

    def __init__(self) -> None:
        self._servers: ServerGroup | None = None
        self._inputs: list[bytes] = []  # A digest of each observed call.
        self._num_first_step_inputs: int | None = None  # Set by the first optimizer step.
        self._gradient: bytes | None = None

    def observe(self, *, observing: bool) -> None:
        set_observing(self.record_call, observing=observing)

    def on_join(self, servers: ServerGroup) -> None:
        """Continue with the second step."""
        self._servers = servers
        self.observe(observing=True)

    def before_step(self, optimizer: Optimizer) -> None:
        servers = self._servers
        if self._num_first_step_inputs is None:
            self._num_first_step_inputs = len(self._inputs)
            self._gradient = _digest_gradient(optimizer)
            self.observe(observing=servers is not None)  # A trainer joins before its first step.
        elif servers is not None and servers.stats.steps > 0:
            first = self._inputs[: self._num_first_step_inputs]
            second = self._inputs[self._num_first_step_inputs :]
            if first and not second and servers.stats.steps == 1:
                return  # This is another optimizer of the first step.
            inputs_vary = first and not set(second) <= set(first)
            self._servers = None
            self.observe(observing=False)
            if summary := b"".join(self._inputs) if inputs_vary else self._gradient:
                servers.stats.batch_fingerprint = int.from_bytes(blake2b(summary, digest_size=8).digest(), "little")
                servers.primary_connection.request_heartbeat()

    @disable_dynamo
    def record_call(self, _: nn.Module, inputs: object) -> None:
        """Record the data among a module's inputs. Activations are left out, because they depend on the weights."""
        with suppress(Exception):  # Tensors under `vmap` or on the meta device, for example, have no readable values.
            tensors = [tensor for tensor in iter_tensors(inputs) if tensor.grad_fn is None]
            if any(type(tensor).__name__ == "FakeTensor" for tensor in tensors):
                return  # The compiler of PyTorch 2.4 calls modules like this, and fails if their values are read.
            if any(tensor.is_cuda for tensor in tensors) and torch.cuda.is_current_stream_capturing():
                return
            # Rounding hides most differences between the arithmetic of two machines.
            samples = [_sample(tensor) for tensor in tensors if not isinstance(tensor, nn.Parameter)]
            if samples:
                self._inputs.append(_digest(s.bfloat16() if s.is_floating_point() else s for s in samples))


class BatchHasher:
    """Summarizes consecutive batches in numbers that are equal on all machines that read the same data."""

    def __init__(self) -> None:
        self._previous_integers = b""

    @disable_dynamo
    def digest(self, data: object) -> int:
        """Return a 32-bit hash of a batch, or 0 if it has no tensors.

        Integers such as labels and tokens are preferred, because augmentation and hardware rarely change them.
        """
        with suppress(Exception):  # A tensor subclass may not support these operations.
            tensors = list(islice(iter_tensors(data), MAX_HASHED_TENSORS))
            integers = [_sample(tensor, MAX_HASHED_INTEGERS) for tensor in tensors if not tensor.is_floating_point()]
            summary = _digest(integers)
            is_constant = summary == self._previous_integers
            self._previous_integers = summary
            if is_constant or not integers:
                summary = _digest(_sample(tensor, MAX_HASHED_FLOATS).bfloat16() for tensor in tensors)
            return int.from_bytes(summary[:4], "little") if tensors else 0
        return 0


class SampleSelection(NamedTuple):
    """The samples of a `DataLoader`'s batch: their indices, the size of their dataset, and how to load them again."""

    indices: object
    dataset_size: int
    load: Callable[[object], object]


class MicroBatch(NamedTuple):
    """A micro-batch that a loop is about to compute or skip.

    Attributes:
        step: Number of optimizer steps of the script before the one that this micro-batch belongs to.
        index: Number of earlier micro-batches in its step.
        per_step: Number of micro-batches that the step is expected to have.
        data: Its tensors in any container, or None if they are unknown.
        num_samples: Its size, or 0 if that is unknown.
        samples: Where a `DataLoader` has taken it from, or None.
        learning_rate: The script's learning rate, or 0 if it is not compared.
    """

    step: int
    index: int  # type: ignore[assignment]
    per_step: int
    data: object = None
    num_samples: int = 0
    samples: SampleSelection | None = None
    learning_rate: float = 0.0


class DataComparison:
    """Summarizes the data of each step of a loop that has started at `first_step`, for the server to compare.

    Attributes:
        ended_steps: The unreported steps. The training thread only appends to it, and the I/O thread only pops.
    """

    def __init__(self, first_step: int) -> None:
        self.ended_steps: deque[StepFingerprint] = deque(maxlen=MAX_REPORTED_STEPS)
        self._first_step = first_step
        self._hasher = BatchHasher()
        self._current: StepFingerprint | None = None
        self._may_be_augmented = False

    def needs_values(self, step: int, run_step: int) -> bool:
        """Return whether every machine loads the first batch of `step`, while the run is at `run_step`."""
        is_due = step % COMPARISON_INTERVAL_STEPS == 0 and step > run_step - MAX_REPORTED_STEPS
        return is_due or step <= self._first_step + NUM_FIRST_COMPARED_STEPS

    def record(self, batch: MicroBatch) -> None:
        step = self._current
        if step is None or step.step != batch.step:
            if step is not None:
                self.ended_steps.append(step)
            digest = 0 if batch.data is None else self._hasher.digest(batch.data)
            step = StepFingerprint(batch.step, digest, 0, 0, learning_rate=batch.learning_rate)
            if (samples := batch.samples) is not None:
                step = replace(step, order=digest_indices(samples.indices), dataset_size=samples.dataset_size)
        self._current = replace(
            step, num_micro_batches=step.num_micro_batches + 1, num_samples=step.num_samples + batch.num_samples
        )

    def pop_ended_steps(self) -> tuple[StepFingerprint, ...]:
        return tuple(self.ended_steps.popleft() for _ in range(len(self.ended_steps)))

    def rules_out_augmentation(self, batch: MicroBatch) -> bool:
        """Load a batch several times, and return whether its values stay equal. After a difference, load no more."""
        if self._may_be_augmented or batch.data is None or (samples := batch.samples) is None:
            return False
        self._may_be_augmented = True
        expected = copy(self._hasher).digest(batch.data)
        with suppress(Exception):  # A dataset may fail to return a sample a second time.
            reloaded = (copy(self._hasher).digest(samples.load(samples.indices)) for _ in range(NUM_RELOADS))
            self._may_be_augmented = any(digest != expected for digest in reloaded)
        return not self._may_be_augmented


def digest_indices(indices: object) -> int:
    """Return a 32-bit hash of a batch's indices, or 0 if a sampler yields something else than numbers."""
    with suppress(TypeError, ValueError, OverflowError):
        return crc32(np.asarray(indices, "<i8").tobytes()) or 1
    return 0


def digest_weights(optimizer: Optimizer) -> str:
    trained = [p for p in parameters_of(optimizer) if p.requires_grad and not p.is_sparse]
    return _digest(map(_sample, trained[-MAX_HASHED_TENSORS:])).hex()


def has_tensors(data: object) -> bool:
    return next(iter_tensors(data), None) is not None


def _sample(tensor: Tensor, count: int = MAX_SAMPLED_VALUES) -> Tensor:
    """Return at most `count` values of a tensor as a flat tensor on the CPU."""
    stride = (1 + tensor.numel() // count) | 1  # An odd stride does not stay in one column.
    return tensor.detach().reshape(-1)[::stride].cpu()


def _digest(samples: Iterable[Tensor]) -> bytes:
    return blake2b(repr([sample.tolist() for sample in samples]).encode(), digest_size=8).digest()


def _digest_gradient(optimizer: Optimizer) -> bytes | None:
    """Return a digest of the optimizer's gradients, or None if they say too little about the batch."""
    gradients = [p.grad for p in parameters_of(optimizer)]
    with suppress(Exception):  # A tensor subclass may not support these operations.
        samples = [_sample(gradient).float() for gradient in list(iter_tensors(gradients))[-MAX_GRADIENT_TENSORS:]]
        values = torch.cat(samples)
        if values.isfinite().all() and len(set(values.tolist())) >= MIN_DISTINCT_GRADIENT_VALUES:
            return _digest(samples)
    return None
