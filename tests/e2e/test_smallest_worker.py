"""Tests examples/smallest_worker.py, which was written from proto/SPEC.md, against the official worker."""

from __future__ import annotations

import re
import runpy
import signal
import zlib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest
import torch

import loscar
from loscar_core.compression.dtypes import WireDtype, decode, encode
from loscar_core.compression.encoded_vector import SparseVector
from loscar_core.compression.sparse import encode_payload
from loscar_core.selection.selectors import SelectionKind
from tests.harness.processes.commands import Processes, status_of, wait_until
from tests.harness.protocol.selections import select

SCRIPT = Path(__file__).resolve().parents[2] / "examples" / "smallest_worker.py"
RUN = ["--run-name", "mixed", "--min-workers", "2", "--recovery-timeout", "2s"]


def official(address: str, model: torch.nn.Linear) -> None:
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    with loscar.join(address, model, name="official") as session:
        while not session.finished:
            inputs = torch.randn(8, 64)
            model(inputs).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            session.step()


@pytest.mark.slow
@pytest.mark.timeout(120)
@pytest.mark.parametrize("options", [(), ("--selection", "topk", "--wire-dtype", "int2")], ids=["dense", "top-k"])
def test_final_model_matches_the_official_worker_after_a_server_crash(
    processes: Processes, options: tuple[str, ...]
) -> None:
    server, model = processes.server(*RUN, *options, "--rounds", "100000"), torch.nn.Linear(64, 1)
    smallest = processes.python(str(SCRIPT), server.address, "smallest")
    with ThreadPoolExecutor(1) as pool:
        other = pool.submit(official, server.address, model)
        wait_until(lambda: status_of(server.address).round >= 20, "twenty rounds")
        server.signal(signal.SIGKILL)
        server.wait()
        # The new server recovers the run from the official worker, and the example worker rejoins as a new member.
        second = processes.server(*RUN, "--linger", "0s", listen=server.address)
        wait_until(lambda: status_of(server.address).round >= 60, "the run resumes")
        assert status_of(server.address).first_round > 20
        second.end_run()
        other.result(60)
    assert smallest.wait() == 0, smallest.err
    assert second.wait() == 0
    with torch.no_grad():
        values = np.concatenate([model.weight.numpy().reshape(-1), model.bias.numpy()])
    match = re.search(r"the run is over: model ([0-9a-f]{8})", smallest.out)
    assert match is not None
    assert int(match[1], 16) == zlib.crc32(values.tobytes())


@pytest.mark.parametrize("kind", [SelectionKind.SWEEP, SelectionKind.RANDOM, SelectionKind.RANGE, SelectionKind.ALL])
def test_selection_matches_the_core(kind: SelectionKind) -> None:
    example_select = runpy.run_path(str(SCRIPT))["select"]
    for d, k in ((1, 1), (5, 2), (65, 16), (4810, 240), (70_000, 700)):
        for round_ in (1, 2, 7, 300):
            actual = example_select(kind.code, 42, round_, d, k)
            assert np.array_equal(actual, select(kind, 42, round_, d, k)), (d, k, round_)


@pytest.mark.parametrize("kind", WireDtype)
def test_encoding_matches_the_core(kind: WireDtype) -> None:
    example = runpy.run_path(str(SCRIPT))
    for size in (1, 65, 512, 1301):
        values = np.random.default_rng(size).normal(size=size).astype(np.float32)
        actual, expected = example["encode"](values, kind.value), encode(values, kind)
        assert len(actual) == len(expected)
        assert np.array_equal(example["decode"](expected, kind.value, size), decode(expected, kind, size))
        if kind is WireDtype.INT2:  # The encoders choose different rotations and scales.
            errors = [np.square(decode(payload, kind, size) - values).sum() for payload in (actual, expected)]
            assert errors[0] <= 1.2 * errors[1] + 1e-4
            assert example["decode"](actual, kind.value, size).tobytes() == decode(actual, kind, size).tobytes()
        else:
            np.testing.assert_allclose(decode(actual, kind, size), decode(expected, kind, size), rtol=0.02)


def test_unsupported_dtype_and_selection_are_reported() -> None:
    example = runpy.run_path(str(SCRIPT))
    with pytest.raises(SystemExit, match="does not know wire dtype float16"):
        example["encode"](np.ones(3, np.float32), "float16")
    with pytest.raises(SystemExit, match="does not know selection 4"):
        example["select"](4, 42, 1, 9, 2)


@pytest.mark.parametrize("dtype", WireDtype)
def test_top_k_payloads_of_either_encoder_decode_equally_on_both_sides(dtype: WireDtype) -> None:
    example, rng = runpy.run_path(str(SCRIPT)), np.random.default_rng(0)
    values = rng.standard_normal(200_000, np.float32) * (rng.random(200_000) < 0.005)
    values[1000:90_000] = 0
    for payload in example["encode_top_k"](values, dtype.value), encode_payload(values, dtype, values.size):
        vector = SparseVector(dtype, values.size)
        vector.receive(0, values.size, payload)
        assert np.array_equal(example["decode_top_k"](payload, dtype.value, values.size), vector.decode())
        assert np.linalg.norm(vector.decode() - values) < 0.7 * np.linalg.norm(values)
