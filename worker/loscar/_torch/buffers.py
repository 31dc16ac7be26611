"""Classifies the tensors that no optimizer trains, and reads and writes the ones that are synchronized.

CPUs, GPUs and PyTorch versions round differently, so even a constant table that each worker computes can differ between
workers. Buffers are therefore sent with the model, and averaged if training changes them. The protocol calls all such
synchronized tensors *buffers*, including small frozen parameters. Tensors that are too large to send are only compared;
see `loscar._torch.frozen_fingerprints`. So are non-persistent buffers, which differ between versions of a library.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import groupby, pairwise
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from loscar._hooks.tensors import NormBase
from loscar._torch.module_wrappers import unwrapped_name
from loscar._torch.sharding import HeldRange, find_held_range, is_sharded, local_values
from loscar._torch.unshared_state import UnsharedState
from loscar.devices import copy_to_device
from loscar_core.compression.integer_encoding import (
    FLOATS_PER_INTEGER_DTYPE,
    join_floats_into_integers,
    split_integers_into_floats,
)
from loscar_core.errors import ConfigError
from loscar_core.methods.mixvr import STATE_BUFFERS
from loscar_core.protocol.global_model_replica import Floats
from loscar_core.protocol.model_layout import TensorSpec, tensor_offsets
from loscar_core.protocol.transfer_sizes import TransferSizes


@dataclass(frozen=True, slots=True)
class TensorRef:
    """A reference to a tensor by module and attribute name, which stays valid if the module assigns a new tensor.

    Attributes:
        held: This rank's part of a frozen parameter that FSDP2 has sharded; otherwise None.
    """

    owner: nn.Module
    key: str
    spec: TensorSpec
    held: HeldRange | None = None

    @property
    def tensor(self) -> Tensor | None:
        """This rank's current tensor, or None if it is missing or its shape has changed, as when a cache grows."""
        value = getattr(self.owner, self.key, None)
        value = _as_real(value.detach()) if isinstance(value, Tensor) else None
        return local_values(value) if value is not None and value.shape == self.spec.shape else None

    def gather(self) -> Tensor | None:
        """Return `tensor` with the values of all ranks, which must call this method at the same time."""
        if self.held is None:
            return self.tensor
        sharded = getattr(self.owner, self.key).detach()
        # FSDP2 may have offloaded the shard to the CPU, where NCCL cannot gather it.
        complete: Tensor = sharded.to(sharded.device_mesh.device_type).full_tensor()
        return complete

    def restore(self, backup: Tensor) -> None:
        """Overwrite this rank's values with an earlier copy, even if the module has assigned a new tensor since."""
        if (tensor := self.tensor) is not None:
            if self.held is None:
                self.assign(tensor, backup)
            else:
                tensor.copy_(backup)

    def assign(self, tensor: Tensor, values: Tensor) -> None:
        """Overwrite `tensor`, which this reference points to, with `values` of the same shape."""
        if self.held is not None:
            shard = local_values(getattr(self.owner, self.key)).data
            shard.view(-1).copy_(values.flatten()[self.held.start : self.held.stop])
        elif any(stride == 0 and size > 1 for stride, size in zip(tensor.stride(), tensor.shape, strict=True)):
            setattr(self.owner, self.key, values.to(tensor))  # An expanded tensor's elements share memory.
        else:
            # Autograd must not see the write: a GAN keeps the generator's graph across the critic's step.
            tensor.data.copy_(values)


class BufferSync:
    """Reads and writes a model's synchronized buffers as one float32 vector.

    An integer that float32 cannot represent exactly is split into several elements of the vector, called digits.
    Sharded tensors are frozen, so they are gathered only once, when all ranks create this object.

    Args:
        trainable: The model's trainable parameters, by which moving averages of the weights are recognized.

    Attributes:
        size: Number of elements in the vector.
        keeps_moving_averages: Whether merges leave running statistics and moving averages of the weights alone. If all
            workers read the same data, a merge would only replace them with older values.
    """

    def __init__(
        self, unshared: UnsharedState, refs: Sequence[TensorRef] = (), trainable: Iterable[TensorSpec] = ()
    ) -> None:
        self._unshared = unshared
        starts = tensor_offsets(ref.spec for ref in refs)
        self.size = starts[-1]
        self._entries = [(ref, slice(*bounds)) for ref, bounds in zip(refs, pairwise(starts), strict=True)]
        self._global_values = np.zeros(self.size, np.float32)  # The global model's buffers at the last load.
        for ref, span in self._entries:
            if ref.held is not None and (values := ref.gather()) is not None:
                self._global_values[span] = values.flatten().float().cpu().numpy()
        self._has_reported = False
        self.keeps_moving_averages = False
        originals = {(spec.name.rpartition(".")[2], spec.shape) for spec in trainable}
        copies = (ref for ref in refs for key, shape in originals if ref.key.endswith(key) and ref.spec.shape == shape)
        self._moving_averages = {*map(id, copies), *(id(ref) for ref in refs if isinstance(ref.owner, NormBase))}

    def copy_to(self, add: Callable[[Tensor, slice], None]) -> None:
        """Pass all buffers to `add(values, positions)` as flat float32 tensors on their own devices.

        `positions` is the slice that `values` occupies in the concatenation of all buffers.
        """
        start = 0
        for group, digits in self._group_tensors(self._entries):
            flat = _concatenate(group, digits)
            if digits > 1:
                flat = torch.stack(split_integers_into_floats(flat, digits), -1).reshape(-1).float()
            add(flat, slice(start, start + flat.numel()))
            start += flat.numel()

    def load(self, values: Floats, *, only_changed: bool = False) -> None:
        """Overwrite the model's buffers from one flat vector.

        Args:
            values: The new values; float32 of shape (size,).
            only_changed: Skip the buffers whose global value is the same as at the last call, so that they keep their
                local changes.
        """
        previous = self._global_values
        self._global_values = values

        def is_unchanged(span: slice) -> bool:
            return np.array_equal(values[span].view(np.int32), previous[span].view(np.int32))

        entries = self._entries
        if only_changed:
            kept = self._moving_averages if self.keeps_moving_averages else ()
            entries = [(ref, span) for ref, span in entries if id(ref) not in kept and not is_unchanged(span)]
        spans = {id(ref): span for ref, span in entries}
        for group, digits in self._group_tensors(entries):
            group_values = np.concatenate([values[spans[id(ref)]] for ref, _ in group])
            host = torch.from_numpy(group_values if digits == 1 else join_floats_into_integers(group_values, digits))
            _write(group, copy_to_device(host, group[0][1].device))

    def _group_tensors(
        self, entries: Sequence[tuple[TensorRef, slice]]
    ) -> Iterator[tuple[list[tuple[TensorRef, Tensor]], int]]:
        """Group consecutive buffers by device and number of floats per element. Yield each group with that number.

        A buffer that is sharded or missing, or has changed its shape, is replaced by its value in the global model.
        """
        resolved = []
        for ref, span in entries:
            tensor, digits = ref.tensor, FLOATS_PER_INTEGER_DTYPE.get(ref.spec.dtype, 1)
            if tensor is None or ref.held is not None:
                self._report_if_reshaped(ref)
                tensor, digits = torch.from_numpy(self._global_values[span].copy()), 1
            resolved.append((ref, tensor, digits))
        for (_, digits), group in groupby(resolved, lambda item: (item[1].device, item[2])):
            yield [(ref, tensor) for ref, tensor, _ in group], digits

    def _report_if_reshaped(self, ref: TensorRef) -> None:
        """Report the first persistent buffer with a new shape. Non-persistent buffers, such as caches, often do."""
        is_reshaped = ref.tensor is None and isinstance(getattr(ref.owner, ref.key, None), Tensor)
        if is_reshaped and ref.spec.persistent and not self._has_reported:
            self._has_reported = True
            self._unshared.report(
                f"buffer {ref.spec.name} has changed its shape since this worker joined",
                "If buffers get their shapes in the first step, run the model once before the training",
            )

    def list_tensors(self) -> list[Tensor]:
        """Return the module's current tensors for the synchronized buffers."""
        return [tensor for ref, _ in self._entries if (tensor := ref.tensor) is not None]

    def back_up(self, undo: ExitStack) -> None:
        """Copy the buffers to the host, and restore them when `undo` is closed."""
        undo.callback(setattr, self, "_global_values", self._global_values)
        for ref, _ in self._entries:
            if (tensor := ref.tensor) is not None:
                undo.callback(ref.restore, tensor.to("cpu", copy=True))


def keep_statistics(modules: Iterable[nn.Module], undo: ExitStack) -> None:
    """Restore the statistics of normalization layers when `undo` is closed, because the batch is another worker's."""
    for layer in modules:
        if vars(layer).get("track_running_stats"):
            for buffer in layer.buffers():
                undo.callback(buffer.data.copy_, buffer.clone())


def _concatenate(group: Sequence[tuple[TensorRef, Tensor]], digits: int) -> Tensor:
    return torch.cat([tensor.reshape(-1).to(torch.int64 if digits > 1 else torch.float32) for _, tensor in group])


def _write(group: Sequence[tuple[TensorRef, Tensor]], values: Tensor) -> None:
    start = 0
    with torch.no_grad():
        for ref, tensor in group:
            ref.assign(tensor, values[start : start + tensor.numel()].view(tensor.shape))
            start += tensor.numel()


def classify_tensors(
    module: nn.Module, extra_buffers: set[str], sizes: TransferSizes, *, sync_frozen: bool = True
) -> tuple[list[TensorRef], list[TensorRef], list[TensorRef]]:
    """Decide which untrained tensors are synchronized and which are only compared between workers.

    Running statistics of normalization layers and `extra_buffers` are always synchronized, and come first. Other
    tensors are synchronized while a size budget lasts. They follow in ascending size, so that a change to a small
    tensor does not cause large ones to be sent. MixVR's state comes last. The order is the same on all workers.

    Args:
        extra_buffers: Names of further tensors that training changes.
        sizes: The limits on the size of synchronized tensors.
        sync_frozen: If False, tensors that are not always synchronized are neither synchronized nor compared.

    Returns:
        The synchronized tensors, the tensors to compare by fingerprint, and the non-persistent buffers. Small frozen
            parameters are in both of the first two lists.

    Raises:
        ConfigError: If a name in `extra_buffers` is not the name of an untrained tensor.
    """
    num_trainable = sum(p.numel() for p in module.parameters() if p.requires_grad)
    always_synced: list[TensorRef] = []
    optimizer_state: list[TensorRef] = []
    non_persistent: list[TensorRef] = []
    state: list[tuple[TensorRef, Tensor]] = []
    frozen: list[tuple[TensorRef, Tensor]] = []
    for owner, key, name, tensor, is_state in _iter_untrained(module):
        persistent = is_state and key not in owner._non_persistent_buffers_set and not tensor.is_complex()
        real = _as_real(tensor)
        held = find_held_range(tensor) if is_sharded(tensor) else None
        ref = TensorRef(owner, key, make_tensor_spec(name, real, saved=persistent), held)
        if name in extra_buffers or (isinstance(owner, NormBase) and key in ("running_mean", "running_var")):
            require_plain_tensor(name, tensor)
            extra_buffers = extra_buffers - {name}
            always_synced.append(ref)
        elif key in STATE_BUFFERS:
            optimizer_state.append(ref)
        elif key in owner._non_persistent_buffers_set:
            non_persistent.append(ref)
        else:
            (state if is_state else frozen).append((ref, real))

    # Each name that was found has been removed from `extra_buffers`.
    if extra_buffers:
        raise ConfigError(f"the model has no buffer {min(extra_buffers)!r} to average")
    if not sync_frozen:
        return always_synced + optimizer_state, [], []
    synced, compared = _fill_budgets(state, frozen, num_trainable, sizes)
    return always_synced + synced + optimizer_state, compared, non_persistent


def _fill_budgets(
    state: list[tuple[TensorRef, Tensor]],
    frozen: list[tuple[TensorRef, Tensor]],
    num_trainable: int,
    sizes: TransferSizes,
) -> tuple[list[TensorRef], list[TensorRef]]:
    """Return the smallest tensors that fit into the budgets for synchronization, and the tensors to compare."""
    compared = list(frozen)
    synced = []
    for group, budget in ((state, max(sizes.memory.synced_buffer_budget, num_trainable)), (frozen, num_trainable)):
        for ref, tensor in sorted(group, key=lambda item: item[0].spec.size):
            budget -= ref.spec.size
            is_dense = type(local_values(tensor)) in (Tensor, nn.Parameter) and tensor.layout is torch.strided
            is_float_or_small = tensor.is_floating_point() or tensor.numel() <= sizes.memory.max_integer_buffer_size
            if budget >= 0 and is_dense and is_float_or_small:
                synced.append(ref)
            elif group is state:
                compared.append((ref, tensor))
    synced.sort(key=lambda ref: ref.spec.size)
    return synced, [ref for ref, _ in compared]


def require_plain_tensor(name: str, tensor: Tensor) -> None:
    """Raise ConfigError if a tensor's values are not an array in its own memory, as in a quantized or sparse tensor."""
    if type(tensor).__torch_dispatch__ is not Tensor.__torch_dispatch__:
        kind = f"the tensor subclass {type(tensor).__name__}"
    elif tensor.layout is not torch.strided:
        kind = f"the layout {tensor.layout}"
    else:
        return
    raise ConfigError(f"{name} has {kind}, which cannot be averaged").with_hint(
        "train and average ordinary dense tensors, and convert them after the run; frozen tensors may be of any kind"
    )


class _UntrainedTensor(NamedTuple):
    owner: nn.Module
    key: str
    name: str
    tensor: Tensor
    is_state: bool  # True for buffers, counters and Keras variables, and False for frozen weights.


def _iter_untrained(module: nn.Module) -> Iterator[_UntrainedTensor]:
    """Yield each tensor that no optimizer trains, and a tied tensor only once."""
    seen = {id(p) for p in module.parameters() if p.requires_grad}

    # Keras stores running means as parameters without gradients, in layers that are not submodules.
    layers: Iterable[Any] = getattr(module, "_flatten_layers", tuple)()
    variables = {id(v.value) for layer in layers for v in getattr(layer, "_non_trainable_variables", ())}
    for prefix, owner in module.named_modules():
        for key, tensor in (*owner._parameters.items(), *owner._buffers.items()):
            if tensor is None or id(tensor) in seen:
                continue
            seen.add(id(tensor))
            # Quantized weights are integers too, but their dtypes are small enough for one digit.
            is_counter = tensor.dim() < 2 and FLOATS_PER_INTEGER_DTYPE.get(_dtype_name(tensor), 0) > 1
            is_state = key in owner._buffers or id(tensor) in variables or is_counter
            yield _UntrainedTensor(owner, key, unwrapped_name(module, f"{prefix}.{key}".lstrip(".")), tensor, is_state)


def _as_real(tensor: Tensor) -> Tensor:
    return torch.view_as_real(tensor) if tensor.is_complex() else tensor


def _dtype_name(tensor: Tensor) -> str:
    return str(tensor.dtype).removeprefix("torch.")


def make_tensor_spec(name: str, tensor: Tensor, *, saved: bool = True, fingerprint: Sequence[float] = ()) -> TensorSpec:
    """Return a tensor's name, shape and dtype as a spec. `saved` says whether the tensor belongs in a model file."""
    return TensorSpec(name, tuple(tensor.shape), _dtype_name(tensor), saved, tuple(fingerprint))
