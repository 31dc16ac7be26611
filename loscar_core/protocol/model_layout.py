"""The layout of a model: the names, shapes and dtypes of the tensors that form its flat vectors.

A model has four groups of tensors. Parameters are the trainable tensors in registration order; their values are the
coordinates that rounds select from. Buffers, such as running means, are part of every full snapshot and are averaged
when they change. Frozen tensors are never sent. Only their fingerprints are compared, because workers with different
frozen weights would train different models. Non-persistent buffers, which a model computes for itself, are not sent
either, and are compared only if both workers have them.

This module does not use PyTorch. The worker builds a `Layout` from its module, and the server compares layouts.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import accumulate
from math import prod
from typing import NamedTuple

from loscar_core.compression.integer_encoding import FLOATS_PER_INTEGER_DTYPE
from loscar_core.errors import ConfigError, MetadataMismatchError, ModelMismatchError
from loscar_core.methods.mixvr import STATE_BUFFERS

MAX_NUM_PARAMETERS = 1 << 40
"""Largest supported number of parameters. The selection algorithms are specified up to this size."""


MAX_METADATA_ENTRIES = 4096
MAX_METADATA_LENGTH = 200
"""Maximum number of characters in a key or a value of a layout's metadata."""

FINGERPRINT_SAMPLES = 8
"""Number of evenly spaced values of a frozen tensor that its fingerprint contains."""

DTYPE_EPSILON = {"float64": 0.0, "float32": 2.0**-23, "float16": 2.0**-10, "bfloat16": 2.0**-7}
"""Machine epsilon of each floating-point dtype; 0 for float64, which is more precise than any comparison here."""

FROZEN_FLOAT_TOLERANCE = 1e-3
"""Accepted difference between two copies of a frozen float tensor, relative to its norm.

Different hardware computes slightly different tables: in a sinusoidal embedding, the rounding error of a frequency is
multiplied by the position.
"""

FROZEN_INTEGER_TOLERANCE = 2e-2
"""Accepted relative difference for frozen integer tensors. Different hardware quantizes a few weights differently."""

PARTIAL_LAYOUT_METADATA = "loscar.layout", "partial"
"""The entry of `Layout.metadata` that stands for `Layout.is_partial`."""

_ROTARY_TABLE = re.compile(r"inv_freq|(^|\.)freqs|(^|[._])(rope|rotary)")
"""Names of non-persistent buffers that determine what the weights mean. Others may be samples or statistics."""


@dataclass(frozen=True, slots=True)
class TensorSpec:
    """The description of one tensor of a model.

    Attributes:
        name: Dotted name, as in `module.named_parameters()`.
        shape: Shape of the tensor; () for a scalar.
        dtype: Name of its dtype, such as "float32" or "bfloat16".
        persistent: Whether the model's `state_dict` has the tensor under `name`.
        fingerprint: For a frozen tensor, its Euclidean norm, a fixed projection of it, and some of its values.
        aliases: The tensor's other names in `state_dict`, such as `lm_head.weight` for a tied `wte.weight`.
    """

    name: str
    shape: tuple[int, ...]
    dtype: str
    persistent: bool = field(default=True, compare=False)
    fingerprint: tuple[float, ...] = field(default=(), compare=False)
    aliases: tuple[str, ...] = field(default=(), compare=False)

    def __post_init__(self) -> None:
        if any(side < 0 for side in self.shape):
            raise ConfigError(f"the tensor {self.name!r} has the shape {self.shape}")

    @property
    def size(self) -> int:
        """Number of float32 values that the tensor takes in a flat vector. A wide integer takes several."""
        return prod(self.shape) * FLOATS_PER_INTEGER_DTYPE.get(self.dtype, 1)

    @property
    def structure(self) -> tuple[str, tuple[int, ...], str]:
        """The name, shape and dtype that all workers must share. Each may choose its floating-point precision."""
        return self.name, self.shape, "float" if self.dtype in DTYPE_EPSILON else self.dtype

    @property
    def saved_names(self) -> tuple[str, ...]:
        """The names under which a model file has the tensor."""
        return (self.name, *self.aliases) if self.persistent else self.aliases

    def slice(self, start: int, stop: int) -> TensorSpec:
        """Return the values [start, stop) as a flat tensor, with a name like `weight[0:100 of 20x10]` for a part."""
        if stop - start == self.size:
            return self
        shape = "x".join(map(str, self.shape))
        return replace(self, name=f"{self.name}[{start}:{stop} of {shape}]", shape=(stop - start,))

    def origin(self) -> TensorOrigin:
        """Return the arguments of the `slice` that produced this tensor. An uncut tensor is its own origin."""
        match = re.fullmatch(r"(.*)\[(\d+):(\d+) of ([\dx]+)\]", self.name, re.DOTALL)
        if match is None:
            return TensorOrigin(self, 0, self.size)
        shape = tuple(int(side) for side in match[4].split("x"))
        return TensorOrigin(replace(self, name=match[1], shape=shape), int(match[2]), int(match[3]))

    def describe(self) -> str:
        """Return the name, dtype and shape as printable text, such as `fc.weight float32[10x64]`."""
        return _printable(f"{self.name} {self.dtype}[{'x'.join(map(str, self.shape)) or 'scalar'}]")


class TensorOrigin(NamedTuple):
    """A complete tensor, and the range of its flattened values that a layout holds."""

    tensor: TensorSpec
    start: int
    stop: int


@dataclass(frozen=True)
class Layout:
    """The tensors of a model, in the order in which they are flattened.

    Attributes:
        parameters: Trainable tensors in registration order. They are concatenated into the parameter vector.
        buffers: Tensors whose values are averaged directly. They are concatenated into the buffer vector.
        frozen: Tensors that are only compared between workers.
        metadata: (key, value) of the settings that determine what the weights mean, such as `lora_alpha`. Only keys
            that both layouts have are compared, since libraries and their versions differ in what they expose.
        non_persistent: Buffers that are not in the model's `state_dict`, such as rotary frequencies, masks and caches.
            For the same reason, only those with the same name and shape in both layouts are compared.
        has_unsaved_state: Whether model files lack entries of the model's `state_dict`, such as large frozen weights.
    """

    parameters: tuple[TensorSpec, ...]
    buffers: tuple[TensorSpec, ...] = ()
    frozen: tuple[TensorSpec, ...] = ()
    metadata: tuple[tuple[str, str], ...] = ()
    non_persistent: tuple[TensorSpec, ...] = ()
    has_unsaved_state: bool = False

    def __post_init__(self) -> None:
        if self.num_parameters < 1:
            raise ConfigError("the model has no trainable parameters, so there is nothing to average")
        if self.num_parameters > MAX_NUM_PARAMETERS:
            raise ConfigError(
                f"the model has {self.num_parameters} coordinates; at most {MAX_NUM_PARAMETERS} are supported"
            )
        names = [name for spec in (*self.parameters, *self.buffers) for name in (spec.name, *spec.aliases)]
        if len(set(names)) != len(names):
            raise ConfigError("two tensors of the model have the same name")

    @cached_property
    def num_parameters(self) -> int:
        """Number of values in the parameter vector."""
        return sum(tensor.size for tensor in self.parameters)

    @property
    def has_mixvr_state(self) -> bool:
        return any(spec.name.endswith(STATE_BUFFERS) for spec in self.buffers)

    @property
    def is_partial(self) -> bool:
        """Whether this layout of a checkpoint may omit frozen tensors and buffers, which a worker must then supply."""
        return PARTIAL_LAYOUT_METADATA in self.metadata

    @cached_property
    def buffer_size(self) -> int:
        """Number of values in the buffer vector."""
        return sum(tensor.size for tensor in self.buffers)

    @cached_property
    def structure_hash(self) -> bytes:
        """SHA-256 of the `structure` of the parameters, buffers and frozen tensors."""
        digest = hashlib.sha256(b"loscar layout 2\n")
        for group, specs in (("p", self.parameters), ("s", self.buffers), ("f", self.frozen)):
            for tensor in specs:
                # Quoted, so that no name can look like two tensors.
                digest.update(f"{group} {tensor.structure!r}\n".encode())
        return digest.digest()


def tensor_offsets(specs: Iterable[TensorSpec]) -> list[int]:
    """Return the offset of each tensor in the flat vector, followed by the vector's length."""
    return list(accumulate((tensor.size for tensor in specs), initial=0))


def require_same_layout(ours: Layout, theirs: Layout) -> None:
    """Check that a worker's layout, `theirs`, matches the run's layout, `ours`.

    Raises:
        ModelMismatchError: If a tensor or a metadata value differs. The message names the first difference.
    """
    if ours.structure_hash != theirs.structure_hash:
        _require_same_tensors(ours, theirs)
    for expected, actual in zip(ours.frozen, theirs.frozen, strict=True):
        if not fingerprints_match(expected, actual):
            raise ModelMismatchError(
                f"the frozen {_describe_difference(expected, actual)}. The workers have loaded different weights, "
                "initialized the tensor with different seeds, or changed it in a forward pass"
            )
    require_same_metadata(ours, theirs)


def require_same_metadata(ours: Layout, theirs: Layout) -> None:
    """Raise MetadataMismatchError, if a setting or a table of rotary embeddings that both layouts have differs."""
    expected = dict(ours.metadata)
    for key, value in theirs.metadata:
        if expected.get(key, value) != value:
            raise MetadataMismatchError(f"wrong model: {key} is {value} in this worker, but {expected[key]} in the run")
    for name, difference in differing_buffers(ours, theirs).items():
        if _ROTARY_TABLE.search(name):
            raise MetadataMismatchError(f"wrong model: {difference}")


def differing_buffers(ours: Layout, theirs: Layout) -> dict[str, str]:
    """Return a description, by name, of each non-persistent buffer that both layouts have with different values."""
    run_specs = {(spec.name, spec.shape): spec for spec in ours.non_persistent}
    return {
        spec.name: f"the non-persistent buffer {_describe_difference(run_spec, spec)}; its key is {metadata_key(spec)}"
        for spec in theirs.non_persistent
        if (run_spec := run_specs.get((spec.name, spec.shape))) and not fingerprints_match(run_spec, spec)
    }


def metadata_key(buffer: TensorSpec) -> str:
    """Return the metadata key that excludes a non-persistent buffer, and those of other layers, from the comparison."""
    return _printable(buffer.name.rpartition(".")[2])


def _require_same_tensors(ours: Layout, theirs: Layout) -> None:
    for group, label in (("parameters", "parameters"), ("buffers", "buffers"), ("frozen", "frozen parameters")):
        run_specs: tuple[TensorSpec, ...] = getattr(ours, group)
        worker_specs: tuple[TensorSpec, ...] = getattr(theirs, group)
        for owner, specs, other_specs in (
            ("this worker", worker_specs, run_specs),
            ("the run", run_specs, worker_specs),
        ):
            other_names = {tensor.name for tensor in other_specs}
            for spec in specs:
                if spec.name not in other_names:
                    raise ModelMismatchError(f"wrong model: only {owner} has {spec.describe()} among its {label}")
        for expected, actual in zip(run_specs, worker_specs, strict=False):
            if expected.structure != actual.structure:
                raise ModelMismatchError(
                    f"wrong model: the run's {label} have {expected.describe()} where this worker's have "
                    f"{actual.describe()}"
                )


def fingerprints_match(first: TensorSpec, second: TensorSpec) -> bool:
    """Return whether the fingerprints of two tensors are equal up to the rounding errors of the coarser dtype."""
    if not first.fingerprint or not second.fingerprint:
        return True  # Fingerprints are optional.
    samples = list(zip(first.fingerprint[2:], second.fingerprint[2:], strict=False))
    if (first.dtype, first.shape[1:]) == ("uint8", (1,)):
        # The 4-bit weights of bitsandbytes. A few of them depend on the dtype from which they were quantized.
        return 2 * sum(a == b for a, b in samples) >= len(samples)

    # The first two values of a fingerprint summarize the whole tensor, and the others are sampled weights.
    norm = max(first.fingerprint[0], second.fingerprint[0])
    epsilon = max((DTYPE_EPSILON[spec.dtype] for spec in (first, second) if spec.dtype in DTYPE_EPSILON), default=None)
    tolerance = norm * (FROZEN_INTEGER_TOLERANCE if epsilon is None else FROZEN_FLOAT_TOLERANCE + 4 * epsilon)
    if any(abs(a - b) > tolerance for a, b in zip(first.fingerprint[:2], second.fingerprint[:2], strict=False)):
        return False
    if epsilon is None:
        return True

    # Fine-tuning changes all weights by similar amounts, while rounding errors are proportional to the weight. The
    # samples therefore reveal a fine-tuned model even if its norm is within the tolerance of its base model's.
    rms = norm / max(1, first.size) ** 0.5
    return all(abs(a - b) <= FROZEN_FLOAT_TOLERANCE * rms + 2 * epsilon * max(abs(a), abs(b)) for a, b in samples)


def _printable(text: str) -> str:
    return "".join(char if char.isprintable() else "?" for char in text)


def _describe_difference(run_spec: TensorSpec, worker_spec: TensorSpec) -> str:
    return (
        f"{worker_spec.describe()} has other values: {_describe_fingerprint(worker_spec)} in this worker, "
        f"{_describe_fingerprint(run_spec)} in the run"
    )


def _describe_fingerprint(spec: TensorSpec) -> str:
    norm, _, *samples = (*spec.fingerprint, 0.0, 0.0)
    return f"length {norm:.6g}, first value {samples[0]:.6g}"
