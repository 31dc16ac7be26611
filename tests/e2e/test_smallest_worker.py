"""examples/smallest_worker.py, written from docs/protocol.md, in one run with the official worker."""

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
from processes import Processes, status_of, wait_until

import loscar
from loscar_core.compression.dtypes import WireDtype, decode, encode
from loscar_core.selection.selectors import SelectionKind, select
from loscar_core.server.aggregation.autotune import DTYPE_STEP_BUDGETS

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
def test_it_ends_with_the_official_workers_model_though_the_server_was_killed(processes: Processes) -> None:
    server, model = processes.server(*RUN, "--rounds", "100000"), torch.nn.Linear(64, 1)
    smallest = processes.python(str(SCRIPT), server.address, "smallest")
    with ThreadPoolExecutor(1) as pool:
        other = pool.submit(official, server.address, model)
        wait_until(lambda: status_of(server.address).round >= 20, "twenty rounds")
        server.signal(signal.SIGKILL)
        server.wait()
        # It has no state: the official worker hands its own over, and the smallest one begins again as a newcomer.
        second = processes.server(*RUN, "--linger", "0s", listen=server.address)
        wait_until(lambda: status_of(server.address).round >= 60, "the run goes on")
        assert status_of(server.address).first_round > 20
        second.end_run()
        other.result(60)
    assert smallest.wait() == 0, smallest.err
    assert second.wait() == 0
    with torch.no_grad():
        values = np.concatenate([model.weight.numpy().reshape(-1), model.bias.numpy()])
    found = re.search(r"the run is over: model ([0-9a-f]{8})", smallest.out)
    assert found is not None
    assert int(found[1], 16) == zlib.crc32(values.tobytes())


@pytest.mark.parametrize("kind", [SelectionKind.SWEEP, SelectionKind.RANDOM, SelectionKind.RANGE, SelectionKind.ALL])
def test_it_selects_what_the_core_selects(kind: SelectionKind) -> None:
    chosen = runpy.run_path(str(SCRIPT))["select"]
    for d, k in ((1, 1), (5, 2), (65, 16), (4810, 240), (70_000, 700)):
        for round_ in (1, 2, 7, 300):
            mine = chosen(kind.selector.code, 42, round_, d, k)
            assert np.array_equal(mine, select(kind, 42, round_, d, k)), (d, k, round_)


@pytest.mark.parametrize("kind", [kind for kind, _ in DTYPE_STEP_BUDGETS])
def test_its_values_are_the_cores(kind: WireDtype) -> None:
    own = runpy.run_path(str(SCRIPT))
    for size in (1, 65, 512, 1301):
        values = np.random.default_rng(size).normal(size=size).astype(np.float32)
        mine, cores = own["encode"](values, kind.value), encode(values, kind)
        assert len(mine) == len(cores)
        assert np.array_equal(own["decode"](cores, kind.value, size), decode(cores, kind, size))
        np.testing.assert_allclose(decode(mine, kind, size), decode(cores, kind, size), rtol=0.02)


def test_it_names_what_it_does_not_know() -> None:
    own = runpy.run_path(str(SCRIPT))
    with pytest.raises(SystemExit, match="does not know wire dtype float16"):
        own["encode"](np.ones(3, np.float32), "float16")
    with pytest.raises(SystemExit, match="does not know selection 4"):
        own["select"](4, 42, 1, 9, 2)
