"""Summarizes a script's batches in numbers that the server compares between workers.

If a run splits the script's work, all workers must read the same batches (`DataComparison`). In any other run, they
should read different ones (`BatchFingerprinter`).
"""

from __future__ import annotations

from collections import defaultdict, deque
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
from loscar._torch.patches import Patches
from loscar._torch.private_api import disable_dynamo
from loscar_core.split_work.micro_batches import MAX_REPORTED_STEPS, MAX_SAMPLED_STEPS, NUM_FIRST_STEPS, StepFingerprint

NUM_RELOADS = 16
"""A batch has no random augmentation if it has the same values this many times."""

COMPARISON_INTERVAL_STEPS = 48
"""All machines load a batch in their first steps and at this interval, so that the server can compare their data."""

MAX_SAMPLED_VALUES = 1024
"""Number of evenly spaced values by which a tensor is represented."""

MAX_HASHED_TENSORS = 8
MAX_HASHED_INTEGERS = 128

MAX_HASHED_FLOATS = 16
"""Few values are unlikely to include one that two machines round differently."""


class BatchFingerprinter:
    """Reports a hash of the modules' inputs in the calling thread's steps 1 and 2, unless compiled code calls them."""

    def __init__(self, servers: ServerGroup, patches: Patches) -> None:
        self._servers = servers
        self._inputs: dict[int, list[bytes]] = defaultdict(list)  # A digest of each observed call, by its step.
        self._observation = patches.enter_context(Patches())
        self._observation.before_step(self._before_step)
        self._observation.callback(set_observing, self._record_call, observing=False)
        set_observing(self._record_call, observing=True)

    def _before_step(self, _: Optimizer) -> None:
        if self._servers.stats.steps < 2:  # A plain loop has computed its step 0 before joining.
            return
        self._observation.close()
        first, second = self._inputs[1], self._inputs[2]
        if first and set(second) - set(first):  # Otherwise the inputs are constants, such as masks.
            summary = blake2b(b"".join(first + second), digest_size=8).digest()
            self._servers.stats.batch_fingerprint = int.from_bytes(summary, "little")
            self._servers.primary_connection.request_heartbeat()

    @disable_dynamo
    def _record_call(self, _: nn.Module, inputs: object) -> None:
        """Record the data among a module's inputs. Activations are left out, because they depend on the weights."""
        with suppress(Exception):  # Tensors under `vmap` or on the meta device, for example, have no readable values.
            tensors = [tensor for tensor in iter_tensors(inputs) if tensor.grad_fn is None]
            if any(type(tensor).__name__ == "FakeTensor" for tensor in tensors):
                return  # The compiler of PyTorch 2.4 calls modules like this, and fails if their values are read.
            if any(tensor.is_cuda for tensor in tensors) and torch.cuda.is_current_stream_capturing():
                return
            # Rounding hides most differences between the arithmetic of two machines.
            samples = [_sample(tensor) for tensor in tensors if not isinstance(tensor, nn.Parameter)]
            rounded = (s.bfloat16() if s.is_floating_point() else s for s in samples)
            self._inputs[self._servers.stats.steps].append(_digest(rounded))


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
    """The samples of a `DataLoader`'s batch: their indices, the size of their dataset, and how to load them again.

    `next_pass_indices` belong to the next pass. That is an earlier batch if the script reads ahead, as `Trainer` does.
    """

    indices: object
    dataset_size: int
    load: Callable[[object], object]
    next_pass_indices: object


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
    """Summarizes the data of each step of a loop that has started at `first_step`, for the server to compare."""

    def __init__(self, first_step: int) -> None:
        # The unreported steps. The training thread only appends to them, and the I/O thread only pops.
        self._first_steps: deque[StepFingerprint] = deque(maxlen=NUM_FIRST_STEPS)
        self._later_steps: deque[StepFingerprint] = deque(maxlen=MAX_REPORTED_STEPS - NUM_FIRST_STEPS)
        self._first_step = first_step
        self._hasher = BatchHasher()
        self._current: StepFingerprint | None = None
        self._may_be_augmented = False

    def needs_values(self, step: int, run_step: int) -> bool:
        """Return whether every machine loads the first batch of `step`, while the run is at `run_step`."""
        is_due = step % COMPARISON_INTERVAL_STEPS == 0 and step > run_step - MAX_REPORTED_STEPS
        return is_due or step < self._first_step + NUM_FIRST_STEPS

    def record(self, batch: MicroBatch) -> None:
        step, samples = self._current, batch.samples
        if step is not None and step.step == batch.step:
            self._current = replace(
                step, num_micro_batches=step.num_micro_batches + 1, num_samples=step.num_samples + batch.num_samples
            )
            return
        if step is not None:
            (self._first_steps if step.step < self._first_step + NUM_FIRST_STEPS else self._later_steps).append(step)

        order = dataset_size = first_sample = 0
        if samples is not None:
            order = digest_indices(samples.indices)
            dataset_size = samples.dataset_size
            first_sample = digest_indices(samples.next_pass_indices, count=1)
        self._current = StepFingerprint(
            step=batch.step,
            digest=0 if batch.data is None else self._hasher.digest(batch.data),
            num_micro_batches=1,
            num_samples=batch.num_samples,
            order=order,
            dataset_size=dataset_size,
            learning_rate=batch.learning_rate,
            first_sample=first_sample,
        )

    def pop_ended_steps(self, *, is_sample: bool) -> tuple[StepFingerprint, ...]:
        """Remove the unreported steps, and return all of them or at most `MAX_SAMPLED_STEPS`."""
        steps = [queue.popleft() for queue in (self._first_steps, self._later_steps) for _ in range(len(queue))]
        if not is_sample or len(steps) <= MAX_SAMPLED_STEPS:
            return tuple(steps)
        # The checks need some consecutive steps, and some whose values every machine has loaded.
        half = MAX_SAMPLED_STEPS // 2
        loaded = [step for step in steps[:-half] if self.needs_values(step.step, run_step=0)]
        return (*loaded[:half], *steps[-half:])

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


def digest_indices(indices: object, count: int | None = None) -> int:
    """Return a 32-bit hash of a batch's indices or of the first `count` of them, or 0 if they are no numbers."""
    with suppress(TypeError, ValueError, OverflowError):
        return crc32(np.asarray(indices, "<i8").ravel()[:count].tobytes()) or 1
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
