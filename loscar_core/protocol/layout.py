"""A model as the protocol sees it: named segments of one logical vector.

Two groups of tensors are exchanged. *Parameters* are the trainable tensors in registration order: the coordinates that
rounds select from. *Statistics* are the buffers, such as running means and tables of positions: they go with every
whole state, and what training changes of them is averaged as it is. *Frozen* weights never travel. Only sketches of
them do, since workers with other frozen weights would train another model.

This module does not use torch: the worker makes a `Layout` from a module, the server compares layouts.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from math import prod

from loscar_core.compression.integers import DIGITS_PER_DTYPE
from loscar_core.errors import ConfigError, MalformedMessageError, MetadataMismatchError, ModelMismatchError

MAX_NUM_PARAMETERS = 1 << 40
"""Largest supported number of coordinates; the selections are specified up to here."""


MAX_SHARDS = 1024

MAX_METADATA_ENTRIES = 4096
MAX_METADATA_LENGTH = 200
"""Characters in a key or a value of a layout's metadata."""

FINGERPRINT_SAMPLES = 8
"""Values of a frozen tensor in its sketch, evenly spaced from the first to the last."""

DTYPE_EPSILON = {"float64": 0.0, "float32": 2.0**-23, "float16": 2.0**-10, "bfloat16": 2.0**-7}
"""The largest share of a value that its last bit makes up."""

FROZEN_FLOAT_TOLERANCE = 1e-3
"""Difference of frozen tensors, relative to their size, that processors may make: in a table of sines the last bit of a
frequency is multiplied by the position."""

FROZEN_INTEGER_TOLERANCE = 2e-2
"""The same for whole numbers, of which processors may round a few another way: quantised weights."""


@dataclass(frozen=True, slots=True)
class TensorSpec:
    """One tensor of the logical vector.

    Attributes:
        name: dotted name, as in `module.named_parameters()`.
        shape: the tensor's shape; () for a scalar.
        dtype: the storage type's name, for example "float32" or "bfloat16".
        persistent: whether a saved model has it.
        fingerprint: of a frozen tensor: its length (the root of the sum of squares), its projection, and samples.
    """

    name: str
    shape: tuple[int, ...]
    dtype: str
    persistent: bool = field(default=True, compare=False)
    fingerprint: tuple[float, ...] = field(default=(), compare=False)

    def __post_init__(self) -> None:
        if any(side < 0 for side in self.shape):
            raise ConfigError(f"the tensor {self.name!r} has the shape {self.shape}")

    @property
    def size(self) -> int:
        """Number of values in a vector."""
        return prod(self.shape) * DIGITS_PER_DTYPE.get(self.dtype, 1)

    def describe(self) -> str:
        text = f"{self.name} {self.dtype}[{'x'.join(map(str, self.shape)) or 'scalar'}]"
        return "".join(c if c.isprintable() else "?" for c in text)


@dataclass(frozen=True)
class Layout:
    """The segments of a model.

    Attributes:
        parameters: trainable tensors in registration order, at consecutive offsets from 0.
        buffers: tensors that are averaged as they are, at consecutive offsets of a vector of their own.
        frozen: tensors that are compared.
        metadata: (key, value) of the settings that determine what the weights mean, such as `lora_alpha`. Only keys
            that both layouts have are compared, since libraries and their versions differ in what they expose.
    """

    parameters: tuple[TensorSpec, ...]
    buffers: tuple[TensorSpec, ...] = ()
    frozen: tuple[TensorSpec, ...] = ()
    metadata: tuple[tuple[str, str], ...] = ()

    def __post_init__(self) -> None:
        if self.num_parameters < 1:
            raise ConfigError("the model has no trainable parameters, so there is nothing to average")
        if self.num_parameters > MAX_NUM_PARAMETERS:
            raise ConfigError(
                f"the model has {self.num_parameters} coordinates; at most {MAX_NUM_PARAMETERS} are supported"
            )
        names = [s.name for s in (*self.parameters, *self.buffers)]
        if len(set(names)) != len(names):
            raise ConfigError("two tensors of the model have the same name")

    @cached_property
    def num_parameters(self) -> int:
        """Number of coordinates d that rounds select from."""
        return sum(s.size for s in self.parameters)

    @cached_property
    def buffer_size(self) -> int:
        """Number of values in the statistics vector."""
        return sum(s.size for s in self.buffers)

    @cached_property
    def structure_hash(self) -> bytes:
        """32 bytes; equal for equal names, shapes and dtypes only."""
        digest = hashlib.sha256(b"loscar layout 2\n")
        for group, segments in (("p", self.parameters), ("s", self.buffers), ("f", self.frozen)):
            for s in segments:
                # Quoted, so that no name can look like two tensors.
                digest.update(f"{group} {s.name!r} {s.dtype!r} {s.shape}\n".encode())
        return digest.digest()


@dataclass(frozen=True, slots=True)
class Shard:
    """One of several servers that share a model's coordinates; each has its own rounds.

    Attributes:
        index: from 0; shard 0 has the statistics, assigns slots and ends the run.
        count: the number of shards.

    Raises:
        ConfigError: the index or the count is out of range.
    """

    index: int = 0
    count: int = 1

    def __post_init__(self) -> None:
        if not 1 <= self.count <= MAX_SHARDS:
            raise ConfigError(f"{self.count} shards: 1 to {MAX_SHARDS} are supported")
        if not 0 <= self.index < self.count:
            raise ConfigError(f"there is no shard {self.index} of {self.count}: they are numbered from 0 on")

    def __str__(self) -> str:
        return f"{self.index}/{self.count}"

    def coordinate_range(self, num_parameters: int) -> tuple[int, int]:
        """This shard's coordinates: first, and the one after the last."""
        return num_parameters * self.index // self.count, num_parameters * (self.index + 1) // self.count

    def derive_seed(self, seed: int) -> int:
        """The seed of this shard's selections: the run's for shard 0, else from a SHA-256 of index and seed."""
        if self.index == 0:
            return seed
        digest = hashlib.sha256(f"loscar shard {self.index} {seed}".encode()).digest()
        return int.from_bytes(digest[:8], "little") >> 1

    def slice_layout(self, full_layout: Layout) -> Layout:
        """The layout of this shard's part of a model. A tensor that is cut becomes a flat piece, named after its place.

        Raises:
            ConfigError: the model has fewer coordinates than there are shards.
        """
        if self.count == 1:
            return full_layout
        first, end = self.coordinate_range(full_layout.num_parameters)
        starts = tensor_offsets(full_layout.parameters)
        pieces = []
        for segment, start in zip(full_layout.parameters, starts, strict=False):
            low, high = max(first - start, 0), min(end - start, segment.size)
            empty_here = segment.size == 0 and first <= start and (start < end or self.index == self.count - 1)
            if low >= high and not empty_here:
                continue
            pieces.append(segment if high - low == segment.size else _piece(segment, low, high))
        if first == end:
            raise ConfigError(
                f"a model of {full_layout.num_parameters} coordinates cannot be spread over {self.count} shards"
            )
        return Layout(
            tuple(pieces), full_layout.buffers if self.index == 0 else (), full_layout.frozen, full_layout.metadata
        )


def parse_shard(text: str) -> Shard:
    """`K/N`. Raises ConfigError for anything else."""
    found = re.fullmatch(r"(\d{1,9})/(\d{1,9})", text, re.ASCII)
    if found is None:
        raise ConfigError(f"shard {text!r} is not of the form K/N, such as 0/2")
    return Shard(int(found[1]), int(found[2]))


def _piece(segment: TensorSpec, low: int, high: int) -> TensorSpec:
    shape = "x".join(map(str, segment.shape))
    return TensorSpec(f"{segment.name}[{low}:{high} of {shape}]", (high - low,), segment.dtype)


def unsharded_tensor(spec: TensorSpec) -> tuple[TensorSpec, int, int]:
    """Return the tensor that a shard's segment was cut from, or the segment itself, and its range of values there."""
    match = re.fullmatch(r"(.*)\[(\d+):(\d+) of ([\dx]+)\]", spec.name, re.DOTALL)
    if match is None:
        return spec, 0, spec.size
    shape = tuple(int(side) for side in match[4].split("x"))
    return TensorSpec(match[1], shape, spec.dtype), int(match[2]), int(match[3])


def concat_shard_layouts(layouts: Sequence[Layout]) -> Layout:
    """The layout of the whole model, from those of all shards in order.

    Raises:
        MalformedMessageError: they do not belong to one model.
    """
    if len(layouts) == 1:
        return layouts[0]
    segments: list[TensorSpec] = []
    filled = 0  # of the tensor whose pieces are being put together
    for segment in (s for part in layouts for s in part.parameters):
        whole, low, high = unsharded_tensor(segment)
        if whole is segment:
            if filled:
                raise MalformedMessageError(
                    f"the shards do not fit together: {segments[-1].name} ends after {filled} values"
                )
            segments.append(segment)
            continue
        if low == 0 and not filled:
            segments.append(whole)
        if low != filled or high - low != segment.size or not segments or segments[-1] != whole or high > whole.size:
            raise MalformedMessageError(
                f"the shards do not fit together: {segment.name} comes after {filled} of its values"
            )
        filled = high if high < whole.size else 0
    if filled:
        raise MalformedMessageError(f"the shards do not fit together: {segments[-1].name} ends after {filled} values")
    if len({part.frozen for part in layouts}) != 1:
        raise MalformedMessageError("the shards do not fit together: their frozen parameters differ")
    return Layout(tuple(segments), layouts[0].buffers, layouts[0].frozen, layouts[0].metadata)


def tensor_offsets(specs: Iterable[TensorSpec]) -> list[int]:
    """The start of each segment, and the length of the vector."""
    starts = [0]
    for s in specs:
        starts.append(starts[-1] + s.size)
    return starts


def require_same_layout(ours: Layout, theirs: Layout) -> None:
    """Check that a worker's model is the run's.

    Raises:
        ModelMismatchError: naming the first tensor or setting that differs.
    """
    if ours.structure_hash != theirs.structure_hash:
        _require_same_segments(ours, theirs)
    for expected, found in zip(ours.frozen, theirs.frozen, strict=True):
        if not fingerprints_match(expected, found):
            raise ModelMismatchError(
                f"wrong model: the frozen {found.describe()} has other values: {_shown(found)} in this worker, "
                f"{_shown(expected)} in the run"
            )
    require_same_metadata(ours, theirs)


def require_same_metadata(ours: Layout, theirs: Layout) -> None:
    """Raise MetadataMismatchError, with the key and both values, if a setting differs between two layouts."""
    if ours.metadata == theirs.metadata:
        return
    expected = dict(ours.metadata)
    for key, value in theirs.metadata:
        if expected.get(key, value) != value:
            raise MetadataMismatchError(f"wrong model: {key} is {value} in this worker, but {expected[key]} in the run")


def _require_same_segments(ours: Layout, theirs: Layout) -> None:
    for group, what in (("parameters", "parameters"), ("buffers", "buffers"), ("frozen", "frozen parameters")):
        mine: tuple[TensorSpec, ...] = getattr(ours, group)
        yours: tuple[TensorSpec, ...] = getattr(theirs, group)
        names = {s.name for s in mine}, {s.name for s in yours}
        for segment, whose in ((s, "this worker has") for s in yours if s.name not in names[0]):
            raise ModelMismatchError(f"wrong model: only {whose} {segment.describe()} among its {what}")
        for segment, whose in ((s, "the run has") for s in mine if s.name not in names[1]):
            raise ModelMismatchError(f"wrong model: only {whose} {segment.describe()} among its {what}")
        for expected, found in zip(mine, yours, strict=False):
            if expected != found:
                raise ModelMismatchError(
                    f"wrong model: the run's {what} have {expected.describe()} where this worker's have "
                    f"{found.describe()}"
                )


def fingerprints_match(first: TensorSpec, second: TensorSpec) -> bool:
    """Whether two frozen tensors are the same but for their last bits, as far as their sketches tell."""
    if not first.fingerprint or not second.fingerprint:
        return True  # a worker need not make them
    length, bit = max(first.fingerprint[0], second.fingerprint[0]), DTYPE_EPSILON.get(first.dtype)
    within = length * (FROZEN_INTEGER_TOLERANCE if bit is None else FROZEN_FLOAT_TOLERANCE + 4 * bit)
    if any(abs(a - b) > within for a, b in zip(first.fingerprint[:2], second.fingerprint[:2], strict=True)):
        return False
    if bit is None:
        return True
    # Training moves all weights by about as much; rounding moves small ones less. So samples tell a fine-tuned model
    # from its base where all that differs lies within the last bits of larger weights.
    usual = length / max(1, first.size) ** 0.5
    samples = zip(first.fingerprint[2:], second.fingerprint[2:], strict=True)
    return all(abs(a - b) <= FROZEN_FLOAT_TOLERANCE * usual + 2 * bit * max(abs(a), abs(b)) for a, b in samples)


def _shown(segment: TensorSpec) -> str:
    length, _, *samples = (*segment.fingerprint, 0.0, 0.0)
    return f"length {length:.6g}, first value {samples[0]:.6g}"
