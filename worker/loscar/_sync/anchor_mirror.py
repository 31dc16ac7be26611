"""Keeps a copy of the anchor on the model's device, so that contributions are computed and encoded there.

The copy consists of blocks, which are parts of the rounds' ranges. The training thread does all work on the device: it
loads a missing block from the anchor, and adds encoded aggregates to it. The I/O thread hands it these aggregates, and
drops the blocks that any other change of the anchor affects.

A block has the anchor's bits, except while an update of its coordinates is waiting to be merged into the model. A
snapshot that is taken during that time is never sent.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from loscar._torch.device_decoding import add_encoded
from loscar._torch.device_encoding import encode_on_device
from loscar._torch.flat_model import FlatModel
from loscar._torch.host_copy import HostCopy, round_to_dtype
from loscar._torch.indexing import GPU_DEVICE_TYPES, PreparedSelection, copy_to_device
from loscar_core.array_pool import ArrayPool
from loscar_core.compression.dtypes import WireDtype, payload_size
from loscar_core.compression.packed import PackedCodec
from loscar_core.protocol.round_plan import RoundPlan
from loscar_core.units import ceil_div
from loscar_core.worker.effects import AggregateUpdate, CatchUpUpdate, InitializeModel, ResetUpdate, WorkerEffect
from loscar_core.worker.encoded_vector import EncodedProgress, EncodedVector
from loscar_core.worker.state_machine import WorkerStateMachine

log = logging.getLogger("loscar.worker")

MIRROR_BLOCK_SIZE = 1 << 21
"""Number of values that are encoded at a time. It weighs temporary memory against the number of kernel launches."""


@dataclass(eq=False, slots=True)
class MirrorBlock:
    """A part of the anchor in device memory.

    Attributes:
        round_range: Coordinates of the rounds that the block belongs to.
        offset: Position of the block in that range.
        values: The anchor's values, float32.
        aggregate: The aggregate of a round that has yet to be added to `values`.
        is_loaded: Whether the I/O thread knows that `values` was read before any further change of the anchor.
    """

    round_range: slice
    offset: int
    values: Tensor
    aggregate: EncodedVector | None = None
    is_loaded: bool = False


class EncodedCopy(HostCopy):
    """The payload of `count` values in host memory, followed by a byte per block that is 1 if its values are finite."""

    def __init__(self, dtype: WireDtype, count: int) -> None:
        super().__init__(0, ArrayPool())
        self.blocks: list[MirrorBlock] = []
        self._payload_size = payload_size(dtype, count)
        self._values = torch.from_numpy(np.empty(self._payload_size + ceil_div(count, MIRROR_BLOCK_SIZE), np.uint8))
        codec = dtype.codec
        codes_start = 2 * ceil_div(count, codec.group_size) if isinstance(codec, PackedCodec) else 0
        self._write_offsets = [0, codes_start, self._payload_size]  # Of the next headers, codes and flag.

    def append(self, block: MirrorBlock, progress: Tensor, dtype: WireDtype) -> None:
        """Encode the float32 `progress` at the coordinates of the next block, and queue its copy to the host."""
        self.blocks.append(block)
        is_finite = progress.isfinite().all().view(1).to(torch.uint8)
        for index, part in enumerate((*encode_on_device(progress, dtype), is_finite)):
            start = self._write_offsets[index]
            self._write_offsets[index] += len(part)
            if len(part):
                self.add(part, slice(start, start + len(part)))

    def raw_values(self) -> EncodedProgress:
        """Return the payload. Only the I/O thread may call this."""
        for block in self.blocks:
            block.is_loaded = True
        self._finish_copies()
        data = self._values.numpy()
        return EncodedProgress(data[: self._payload_size].data, is_finite=bool(data[self._payload_size :].all()))


class AnchorMirror:
    """Encodes the difference between a model and the anchor of `engine` on the device of the model."""

    def __init__(self, engine: WorkerStateMachine, flat_model: FlatModel) -> None:
        self._engine = engine
        self._flat_model = flat_model
        self._blocks: dict[int, MirrorBlock] = {}  # By first coordinate. They never overlap.
        self._lock = threading.Lock()  # Guards `_blocks` and their aggregates.
        self._has_warned = False

    def accept_round(self, plan: RoundPlan, selection: PreparedSelection) -> bool:
        """Return whether the round can be encoded on the device, and log a warning for the first that cannot."""
        indexers = selection.storage_indexers
        devices = {self._flat_model.storages[number].device for number, _, _ in indexers}
        if plan.is_top_k or not all(isinstance(indexer, slice) for _, indexer, _ in indexers):
            reason = "select no contiguous range; start the server with --selection range"
        elif plan.wire_dtype.itemsize > 1:
            reason = f"use {plan.wire_dtype.value}; start the server with --wire-dtype int8, int4, int2 or int1"
        elif len(devices) != 1 or devices.pop().type not in ("cpu", *GPU_DEVICE_TYPES):
            reason = "select parameters on several devices, or on an unsupported device"
        else:
            return True
        if plan.kind.is_regular and not self._has_warned:
            self._has_warned = True
            log.warning("encode_on_device has no effect on rounds that %s", reason)
        return False

    def encode_incrementally(
        self, plan: RoundPlan, out: EncodedCopy, should_pause: Callable[[], bool]
    ) -> Iterator[None]:
        """Encode the model's progress at the round's coordinates into `out`. Yield between blocks if `should_pause`."""
        model = self._flat_model
        assert self._engine.config is not None
        round_range = plan.indexer(self._engine.config.seed, model.layout.num_parameters)
        assert isinstance(round_range, slice)
        with self._lock:
            outdated = [block for block in self._blocks.values() if block.aggregate is not None]
        while outdated:
            self._add_aggregate(outdated.pop())
            if should_pause():
                yield
        for start in range(round_range.start, round_range.stop, MIRROR_BLOCK_SIZE):
            if out.blocks and should_pause():
                yield
            selection = model.select(slice(start, min(start + MIRROR_BLOCK_SIZE, round_range.stop)))
            device = model.storages[selection.storage_indexers[0][0]].device
            block = self._find_or_load(round_range, start, selection.size, device)
            progress = torch.empty_like(block.values)
            end = 0
            for values, number, _ in model.read_chunks(selection):
                positions = slice(end, end := end + len(values))
                dtype = model.storages[selection.storage_indexers[number][0]].dtype
                torch.sub(values, round_to_dtype(block.values[positions], dtype), out=progress[positions])
            out.append(block, progress, plan.wire_dtype)

    def on_effect(self, effect: WorkerEffect) -> None:
        """Follow a change of the anchor. The I/O thread calls this before it queues the update for the model."""
        if isinstance(effect, InitializeModel | ResetUpdate):
            self.clear()
        elif isinstance(effect, AggregateUpdate | CatchUpUpdate):
            changed = slice(0, self._engine.layout.num_parameters) if effect.indices is None else effect.indices
            if not isinstance(changed, slice):
                changed = slice(changed[0], changed[-1] + 1) if changed.size else slice(0, 0)
            payloads = effect.payloads if isinstance(effect, AggregateUpdate) else None
            with self._lock:
                for start, block in self._blocks_within(changed):
                    # A block waits for one aggregate at most, which bounds the host memory during a long step.
                    is_current = block.is_loaded and block.aggregate is None
                    if payloads is not None and is_current and block.round_range == changed:
                        block.aggregate = payloads
                    else:
                        del self._blocks[start]

    def clear(self) -> None:
        """Drop all blocks, which frees their device memory."""
        with self._lock:
            self._blocks.clear()

    def _blocks_within(self, coordinates: slice) -> list[tuple[int, MirrorBlock]]:
        """Return the blocks that overlap `coordinates`, with their first coordinates. The caller holds the lock."""
        return [
            (start, block)
            for start, block in self._blocks.items()
            if start < coordinates.stop and coordinates.start < start + block.values.numel()
        ]

    def _add_aggregate(self, block: MirrorBlock) -> None:
        """Add the aggregate that is waiting for `block`, if any, to its values."""
        with self._lock:
            aggregate, block.aggregate = block.aggregate, None
        if aggregate is not None:
            add_encoded(block.values, aggregate, block.offset, 1.0)

    def _find_or_load(self, round_range: slice, start: int, size: int, device: torch.device) -> MirrorBlock:
        """Return the block of `size` values at the coordinate `start`. A new block replaces those that it overlaps."""
        coordinates = slice(start, start + size)
        with self._lock, torch.inference_mode(False):  # An inference tensor could not be updated later.
            block = self._blocks.get(start)
            if block is not None and block.round_range == round_range:
                return block
            for other_start, _ in self._blocks_within(coordinates):
                del self._blocks[other_start]
            values = torch.empty(size, dtype=torch.float32, device=device)
            # The block is registered first, so that the I/O thread drops it if the anchor changes while it is read.
            block = self._blocks[start] = MirrorBlock(round_range, start - round_range.start, values)
        values.copy_(copy_to_device(torch.from_numpy(self._engine.anchor.vector[coordinates]), device))
        return block
