"""Tests of rounds whose values reach the replica and the model straight from their payloads."""

from __future__ import annotations

from dataclasses import replace
from itertools import combinations

import numpy as np
import pytest
import torch
from torch import nn

from loscar._torch.device_decoding import decode_on_device
from loscar_core.compression import packed_format
from loscar_core.compression.dtypes import WireDtype, decode, encode
from loscar_core.compression.encoded_vector import EncodedVector
from loscar_core.errors import NonFiniteError
from loscar_core.protocol.messages import AggregateChunk, Commit, ResyncRequest
from loscar_core.protocol.transfer_sizes import MemoryLimits
from loscar_core.worker.effects import SendMessage
from tests.harness.protocol.lone_worker import SIZES, LoneWorker
from tests.harness.protocol.session_engine import merge_pending

QUANTIZED = [dtype for dtype in WireDtype if dtype.itemsize <= 1]
DECODING_SIZES = replace(SIZES, memory=MemoryLimits())
"""Sizes under which a worker decodes each round into arrays."""


def make_model(dtype: torch.dtype = torch.float32) -> nn.Module:
    """Return a model whose flat tensor has padding in the middle of buckets."""
    return nn.ParameterList(torch.linspace(-1, 1, size, dtype=dtype) for size in (5001, 3, 7000, 2222))


@pytest.mark.parametrize("dtype", QUANTIZED)
@pytest.mark.parametrize("count", [1, 255, 256, 1024, 1333])
@pytest.mark.parametrize("scale", [0.0, 1e-36, 1.0, 1e28])
def test_torch_decodes_the_same_bits_as_the_codec(dtype: WireDtype, count: int, scale: float) -> None:
    values = np.random.default_rng(count).standard_normal(count)
    values[256:] **= 5  # Heavy tails, which int2 rotate.
    payload = encode(np.float32(scale) * values.astype(np.float32), dtype)
    with torch.autocast("cpu"):
        decoded = decode_on_device(payload, dtype, count, torch.device("cpu"))
    assert decoded.numpy().tobytes() == decode(payload, dtype, count).tobytes()


@pytest.mark.parametrize("dtype", [WireDtype.INT2])
def test_torch_decodes_any_codes_of_rotated_groups_like_the_codec(dtype: WireDtype) -> None:
    """The flag of the short last group has no effect."""
    count, rng = 256 * 20 + 9, np.random.default_rng(0)
    headers = rng.integers(0, 0x7000, 21).astype("<u2") | np.uint16(packed_format.ROTATED)
    payload = headers.tobytes() + rng.bytes(dtype.codec.size(count) - headers.nbytes)
    decoded = decode_on_device(payload, dtype, count, torch.device("cpu"))
    assert decoded.numpy().tobytes() == decode(payload, dtype, count).tobytes()


@pytest.mark.parametrize("dtype", list(WireDtype))
def test_any_range_of_an_encoded_vector_can_be_added(dtype: WireDtype) -> None:
    values = np.random.default_rng(0).standard_normal(5000, np.float32) ** 3
    vector, expected = EncodedVector(dtype, values.size), np.zeros_like(values)
    for start, stop in ((3072, 4901), (0, 2048), (2048, 2560)):
        vector.insert(start, stop - start, encode(values[start:stop], dtype))
        expected[start:stop] = decode(encode(values[start:stop], dtype), dtype, stop - start)
    assert vector.decode().tobytes() == expected.tobytes()
    for start, stop in combinations((0, 1, 300, 512, 1537, 2048, 2600, 3073, 4608, 4700, 4901, 5000), 2):
        out = np.ones(stop - start, np.float32)
        vector.add_to(out, -1.0, start)
        assert out.tobytes() == (1 - expected[start:stop]).tobytes()
        assert all(start - 512 < chunk.start and chunk.stop < stop + 512 for chunk in vector.chunks_within(start, stop))


@pytest.mark.parametrize(
    ("dtype", "model_dtype", "method"),
    [
        *((dtype, torch.float32, "loscar") for dtype in QUANTIZED),
        (WireDtype.INT8, torch.float64, "loscar"),
        (WireDtype.INT8, torch.bfloat16, "loscar"),
        (WireDtype.INT8, torch.float32, "dppf:alpha=0.5,lambda=0"),
    ],
)
def test_merge_from_payloads_matches_the_merge_from_arrays(
    dtype: WireDtype, model_dtype: torch.dtype, method: str
) -> None:
    results = []
    for sizes in (SIZES, DECODING_SIZES):
        worker = LoneWorker(make_model(model_dtype), dtype, sizes, method=method)
        worker.train()
        for _ in range(4):
            worker.run_round()
        assert worker.engine.replica.vector.tobytes() == worker.server.handler.aggregator.replica.vector.tobytes()
        results.append(worker.flat_model.read_values())
    np.testing.assert_allclose(*results, atol=1e-6, rtol=0)


def test_pending_merge_holds_only_payloads() -> None:
    worker = LoneWorker(make_model(), WireDtype.INT2)
    worker.train()
    worker.contribute()
    worker.deliver()
    (pending,) = worker.mailbox.updates
    assert not pending.values
    assert [sign for sign, _ in pending.encoded_terms] == [-1, 1]


@pytest.mark.parametrize("very_large_size", [1, 1 << 26])
def test_backlog_of_encoded_merges_is_combined_without_loss(very_large_size: int) -> None:
    """The worker takes no step while the server's residual moves the global model for three sweeps."""
    sizes = replace(SIZES, memory=replace(SIZES.memory, very_large_model_size=very_large_size))
    worker = LoneWorker(make_model(), WireDtype.INT2, sizes, local_steps=None)
    assert worker.server.handler.aggregator.store.residual is not None
    worker.server.handler.aggregator.store.residual[:] = np.random.default_rng(0).standard_normal(
        worker.engine.replica.vector.size
    )
    before = worker.engine.replica.vector.copy()
    while worker.engine.replica.position.round < 13:
        worker.deliver()
    assert sum(update.selection.size for update in worker.mailbox.updates) == before.size
    merge_pending(worker.primary)
    assert np.abs(worker.engine.replica.vector - before).mean() > 0.5
    np.testing.assert_allclose(worker.flat_model.read_values(), worker.engine.replica.vector, atol=1e-5)


def test_wrong_digest_leaves_the_replica_unchanged() -> None:
    worker = LoneWorker(make_model(), WireDtype.INT2)
    worker.train()
    worker.contribute()
    before = worker.engine.replica.vector.tobytes()
    *chunks, commit = worker.server_replies()
    assert isinstance(commit, Commit)
    for chunk in chunks:
        worker.receive(chunk)
    assert worker.receive(replace(commit, digest=commit.digest ^ 1)) == [SendMessage(ResyncRequest(commit.round))]
    assert worker.engine.replica.vector.tobytes() == before


def test_invalid_scale_is_rejected_on_arrival() -> None:
    worker = LoneWorker(make_model(), WireDtype.INT2)
    worker.train()
    worker.contribute()
    chunk = worker.server_replies()[0]
    assert isinstance(chunk, AggregateChunk)
    with pytest.raises(NonFiniteError):
        worker.receive(replace(chunk, values=b"\xc0\x7f" + bytes(chunk.values[2:])))
