"""Summarizes a script's batches in numbers that the server compares between workers.

If a run splits the script's work, all workers must read the same batches (`DataComparison`).
"""

from __future__ import annotations

import logging
import math
import time
from array import array
from collections import deque
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from dataclasses import replace
from hashlib import blake2b
from itertools import filterfalse, islice
from typing import Any, NamedTuple
from zlib import crc32

import numpy as np
import torch
from torch import Tensor
from torch.optim import Optimizer

from loscar._hooks.optimizer import parameters_of
from loscar._hooks.tensors import disable_dynamo, iter_tensors
from loscar._torch.indexing import find_stride
from loscar._torch.sharding import local_values
from loscar_core.split_work.micro_batches import (
    AUDIT_INTERVAL_STEPS,
    MAX_PROBED_BATCHES,
    MAX_REPORTED_STEPS,
    MAX_SAMPLED_STEPS,
    MIN_PROBED_BATCHES,
    NUM_FIRST_STEPS,
    DatasetProbe,
    StepFingerprint,
)
from loscar_core.split_work.sketches import (
    MAX_SKETCHED_TENSORS,
    MAX_SKETCHED_VALUES,
    find_different_tensors,
    sketch_values,
)

log = logging.getLogger("loscar.worker")

NUM_RELOADS = 16
"""A tensor of a batch has no random augmentation if it has the same values this many times."""

NUM_REMEMBERED_BATCHES = 32
"""Number of a loop's first and of its latest sketched batches that are loaded again before a refusal."""

PROBED_BATCH_SIZE, SAMPLES_PER_PROBED_BATCH = 4, 64
"""A probe has one batch of the first size for each so many samples of the dataset."""

MAX_PROBE_S = 5.0
"""Seconds after which the probe of a dataset loads no further batch."""

MAX_HASHED_TENSORS, MAX_SAMPLED_TENSORS = 8, 256

SCRAMBLING_FACTOR, SCRAMBLING_MODULUS = 40503, 65521
"""Their ratio is near the golden one, so that close integers get distant remainders."""


class DatasetReader(NamedTuple):
    """The dataset of a map-style `DataLoader`: its size, and a function that loads a batch from indices and a seed."""

    size: int
    load: Callable[[object, int], object]


class SampleSelection(NamedTuple):
    """The samples of a `DataLoader`'s batch: their indices, the size of their dataset, and how to load them again.

    `next_pass_indices` belong to the next pass. That is an earlier batch if the script reads ahead, as `Trainer` does.
    `begins_epoch` says that this is the first batch of its epoch, which every machine loads.
    """

    indices: object
    dataset_size: int
    load: Callable[..., object]
    next_pass_indices: object
    begins_epoch: bool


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
        inputs: What the model receives of a `DataLoader`'s batch in the loop's first passes, and otherwise None.
        is_audited: Whether its step is an audit, which may wait for a GPU.
        is_last: Whether the script's loops show that no other one follows. Only ranks need to know that.
    """

    step: int
    index: int  # type: ignore[assignment]
    per_step: int
    data: object = None
    num_samples: int = 0
    samples: SampleSelection | None = None
    learning_rate: float = 0.0
    inputs: object = None
    is_audited: bool = True
    is_last: bool = False


class DataComparison:
    """Summarizes the data of each step of a loop that has started at `first_step`, for the server to compare.

    The batches of a worker's ranks count as micro-batches of one step. The first rank reads the step's first sample,
    however many ranks there are, so its `first_sample` and the probes can be compared with those of any other worker.

    Attributes:
        probes: The samples of the loop's datasets.
        has_probed: Whether `probe_datasets` has been called.
    """

    def __init__(self, first_step: int, num_ranks: int = 1) -> None:
        self._num_ranks = num_ranks
        # The unreported steps. The training thread only appends to them, and the I/O thread only pops.
        self._first_steps: deque[StepFingerprint] = deque(maxlen=NUM_FIRST_STEPS)
        self._later_steps: deque[StepFingerprint] = deque(maxlen=MAX_REPORTED_STEPS - NUM_FIRST_STEPS)
        self._first_step = first_step
        self._current: StepFingerprint | None = None
        self._random_tensors: set[int] = set()  # The positions in a batch at which augmentation has been seen.
        # The indices and the sketches of the first and of the latest sketched batches.
        self._first_batches: list[tuple[object, bytes]] = []
        self._later_batches: deque[tuple[object, bytes]] = deque(maxlen=NUM_REMEMBERED_BATCHES)
        self._has_unchecked_epoch = False
        self._has_warned = False
        self._probed_sketches: set[bytes] = set()  # Of the first batch of each probe.
        self.probes: tuple[DatasetProbe, ...] = ()
        self.has_probed = False

    @property
    def is_augmented(self) -> bool:
        """Whether the probes have found random values, or could not rule them out."""
        return bool(self._random_tensors) or not all(probe.batches for probe in self.probes) or not self.probes

    def probe_datasets(self, datasets: Iterable[DatasetReader]) -> None:
        """Load the same few samples as every other machine, so that the server can compare them before any update."""
        self.probes = tuple(DatasetProbe(self._first_step, dataset.size, self._probe(dataset)) for dataset in datasets)
        self._probed_sketches = {probe.batches[0] for probe in self.probes if probe.batches}
        self.has_probed = True

    def _probe(self, dataset: DatasetReader) -> tuple[bytes, ...]:
        """Return the value of `DatasetProbe.batches`."""
        sketches: list[bytes] = []
        deadline_s = math.inf
        count = min(MAX_PROBED_BATCHES, max(MIN_PROBED_BATCHES, dataset.size // SAMPLES_PER_PROBED_BATCH))
        with suppress(Exception):  # A dataset may accept only its sampler's indices.
            while len(sketches) < count and time.perf_counter() < deadline_s:
                indices, seed = _spread_indices(len(sketches), dataset.size), 1 + len(sketches)
                sketch = sketch_batch(dataset.load(indices, seed))
                # The first batch may have waited for a loader's processes to finish their prefetching.
                deadline_s = min(deadline_s, time.perf_counter() + MAX_PROBE_S)

                # Augmentation with the global generators is equal on all machines, but any other kind is not.
                reseeded = sketch_batch(dataset.load(indices, seed + MAX_PROBED_BATCHES))
                self._random_tensors |= _find_changed_tensors(sketch, reseeded)
                if not sketch or (sketch != reseeded and sketch != sketch_batch(dataset.load(indices, seed))):
                    return ()
                sketches.append(sketch)
        return tuple(sketches) if len(sketches) >= MIN_PROBED_BATCHES else ()

    def needs_values(self, step: int, run_step: int) -> bool:
        """Return whether every machine loads the first batch of `step`, while the run is at `run_step`."""
        is_due = step % AUDIT_INTERVAL_STEPS == 0 and step > run_step - MAX_REPORTED_STEPS
        return is_due or step < self._first_step + NUM_FIRST_STEPS

    def record(self, batch: MicroBatch) -> None:
        step, samples = self._current, batch.samples
        num_samples = batch.num_samples * self._num_ranks
        if step is not None:
            if step.step == batch.step:
                self._current = replace(
                    step,
                    num_micro_batches=step.num_micro_batches + self._num_ranks,
                    num_samples=step.num_samples + num_samples,
                )
                return
            (self._first_steps if step.step < self._first_step + NUM_FIRST_STEPS else self._later_steps).append(step)

        # Sketching every batch would slow down a small model. With this interval, the first steps of a resumed script
        # include a step that the earlier script has sketched.
        is_sketched = batch.step % NUM_FIRST_STEPS == 0 or self.needs_values(batch.step, run_step=0)
        order = dataset_size = first_sample = 0
        if samples is not None:
            order = digest_indices(samples.indices)
            dataset_size = samples.dataset_size
            first_sample = digest_indices(samples.next_pass_indices, count=1)
            is_sketched |= samples.begins_epoch  # Each epoch may read another file.
            self._has_unchecked_epoch |= samples.begins_epoch
        is_readable = is_sketched and (batch.is_audited or all(tensor.is_cpu for tensor in iter_tensors(batch.data)))
        sketch = sketch_batch(batch.data) if is_readable else b""
        if sketch and samples is not None:
            is_early = len(self._first_batches) < NUM_REMEMBERED_BATCHES
            (self._first_batches if is_early else self._later_batches).append((samples.indices, sketch))
        self._current = StepFingerprint(
            step=batch.step,
            sketch=sketch,
            num_micro_batches=self._num_ranks,
            num_samples=num_samples,
            order=order,
            dataset_size=dataset_size,
            learning_rate=batch.learning_rate,
            first_sample=first_sample,
            input_sketch=b"" if batch.inputs is None else sketch_batch(batch.inputs),
        )

    def pop_ended_steps(self, *, is_sample: bool) -> tuple[StepFingerprint, ...]:
        """Remove the unreported steps, and return all of them or at most `MAX_SAMPLED_STEPS`."""
        steps = [queue.popleft() for queue in (self._first_steps, self._later_steps) for _ in range(len(queue))]
        if not is_sample or len(steps) <= MAX_SAMPLED_STEPS:
            return tuple(steps)
        # The checks need some consecutive steps, and some whose values every machine has loaded.
        half = MAX_SAMPLED_STEPS // 2
        loaded = [step for step in steps[:-half] if step.sketch]
        loaded.sort(key=lambda step: not self.needs_values(step.step, run_step=0))
        return (*sorted(loaded[:half], key=lambda step: step.step), *steps[-half:])

    def rules_out_augmentation(self, batch: MicroBatch, tensors: Collection[int]) -> bool:
        """Return whether a tensor at one of these positions has had fixed values, so that its difference is real.

        Its values are not fixed if they are random, or if the script changes its dataset, as self-training does.
        """
        if not tensors or batch.data is None or (samples := batch.samples) is None:
            return False
        suspects = set(tensors) - self._random_tensors
        if not suspects:
            self._check_augmented_dataset(samples)
            return False

        current = NUM_RELOADS * [(samples.indices, sketch_batch(batch.data))]
        with suppress(Exception):  # A dataset may fail to return a sample a second time.
            for indices, expected in (*current, *self._first_batches, *self._later_batches):
                if suspects <= self._random_tensors:
                    break
                self._random_tensors |= _find_changed_tensors(expected, sketch_batch(samples.load(indices)))
            if suspects - self._random_tensors:
                return True
        self._random_tensors |= suspects
        self._warn_once()
        return False

    def _check_augmented_dataset(self, samples: SampleSelection) -> None:
        """Warn if an epoch reads another dataset than the probed ones, in which augmentation would hide other data."""
        if self._has_warned or not self._has_unchecked_epoch:
            return
        self._has_unchecked_epoch = False
        probed = self._probed_sketches
        with suppress(Exception):
            if not probed or sketch_batch(samples.load(_spread_indices(0, samples.dataset_size), 1)) in probed:
                return
        self._warn_once()

    def _warn_once(self) -> None:
        # The server trusts a probe to have found all augmentation, and warns only about loops without one.
        if not self._has_warned and self._probed_sketches:
            self._has_warned = True
            log.warning(
                "this machine's inputs cannot be compared with the run's: they have other values, but the script "
                "augments them, or changes its dataset or its batches during the training. Check that it has the same "
                "data"
            )


@disable_dynamo
def sketch_batch(data: object) -> bytes:
    """Return the sketch of the tensors in any container, which is empty if there are none or they cannot be read."""
    with suppress(Exception):  # A tensor subclass may not support these operations.
        samples = list(map(_sample_as_floats, islice(iter_tensors(data), MAX_SAMPLED_TENSORS)))
        if len(samples) > MAX_SKETCHED_TENSORS:  # The last position stands for all further tensors.
            samples[MAX_SKETCHED_TENSORS - 1 :] = [_sample(torch.cat(samples[MAX_SKETCHED_TENSORS - 1 :]))]
        return b"".join(sketch_values(sample.numpy()) for sample in samples)
    return b""


def _sample_as_floats(tensor: Tensor) -> Tensor:
    """Return some values of a tensor as float32 numbers that are close only if the difference may be rounding."""
    sample = _sample(tensor)
    if sample.dtype is torch.uint8:  # Image decoders may differ by one level, which must not count more in dark pixels.
        return sample / 255
    if not (sample.is_floating_point() or sample.is_complex()):  # The token 5001 is as wrong for 5000 as any other.
        return (sample.long() * SCRAMBLING_FACTOR % SCRAMBLING_MODULUS / SCRAMBLING_MODULUS - 0.5).float()
    return (sample.real if sample.is_complex() else sample).float()


def has_same_samples(batch: object, reloaded: object, other_batch: object) -> bool:
    """Return whether a batch has the same samples when it is loaded again, although possibly with other augmentation.

    Integers such as labels and tokens identify the samples, unless another batch has the same integers.
    """
    integers = _sketch_integers(batch)
    if _find_changed_tensors(integers, _sketch_integers(other_batch)):
        return not _find_changed_tensors(integers, _sketch_integers(reloaded))
    return not _find_changed_tensors(sketch_batch(batch), sketch_batch(reloaded))


def _sketch_integers(batch: object) -> bytes:
    return sketch_batch(list(filterfalse(Tensor.is_floating_point, iter_tensors(batch))))


def _find_changed_tensors(first: bytes, second: bytes) -> set[int]:
    """Compare two sketches of this machine, which rounds in the same way each time."""
    return find_different_tensors(first, second, tolerance=0.0)


def _spread_indices(number: int, dataset_size: int) -> list[int]:
    """Return the indices of a probe's batch. Multiples of the golden ratio cover a range evenly without a period."""
    multiples = range(number * PROBED_BATCH_SIZE, (number + 1) * PROBED_BATCH_SIZE)
    return [(multiple * 0x9E3779B9 % 2**32) * dataset_size >> 32 for multiple in multiples]


def digest_indices(indices: Any, count: int | None = None) -> int:
    """Return a 32-bit hash of a batch's indices or of the first `count` of them, or 0 if they are no numbers."""
    try:
        # Every step comes here, and NumPy would take ten times as long for the usual list.
        is_flat_list = type(indices) is list and type(indices[0]) is int
        values: Any = array("q", indices) if is_flat_list else np.asarray(indices, "<i8").ravel()
    except (TypeError, ValueError, OverflowError, IndexError):
        return 0
    return crc32(values[:count]) or 1


def digest_weights(optimizer: Optimizer, choose_stride: Callable[[int, int], int] = find_stride) -> str:
    """Return a hash of evenly spaced values of the last trained tensors. `find_stride` describes the function."""
    trained = [p for p in parameters_of(optimizer) if p.requires_grad and not p.is_sparse]
    samples = [_sample(local_values(p), choose_stride).tolist() for p in trained[-MAX_HASHED_TENSORS:]]
    return blake2b(repr(samples).encode(), digest_size=8).hexdigest()


def has_tensors(data: object) -> bool:
    return next(iter_tensors(data), None) is not None


def _sample(tensor: Tensor, choose_stride: Callable[[int, int], int] = find_stride) -> Tensor:
    """Return at most `MAX_SKETCHED_VALUES` evenly spaced values of a tensor, as a flat tensor on the CPU."""
    return tensor.detach().reshape(-1)[:: choose_stride(tensor.numel(), MAX_SKETCHED_VALUES)].cpu()
