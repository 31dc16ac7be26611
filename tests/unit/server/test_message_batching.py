"""The server sends small messages together with the message before them."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import numpy as np
import pytest
from processes import Processes, Server
from raw_client import ManualWorker, RawStream, make_engine


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Server]:
    processes = Processes(tmp_path)
    try:
        flags = ("--density", "0.5", "--selection", "random", "--wire-dtype", "float32")
        yield processes.server("--min-workers", "2", "--rounds", "50", *flags)
    finally:
        processes.kill_all()


def test_commit_is_batched_with_aggregate(server: Server) -> None:
    def run_rounds(worker: ManualWorker) -> list[int]:
        digests = []
        for value in range(1, 7):
            outcome = worker.round(float(value))
            assert outcome.members == 2
            np.testing.assert_allclose(outcome.change, value, rtol=1e-5)
            digests.append(worker.engine.replica.digest)
        return digests

    with (
        grpc.insecure_channel(server.address) as channel,
        RawStream(channel) as first,
        RawStream(channel) as second,
        ThreadPoolExecutor(2) as threads,
    ):
        workers = [ManualWorker(first, make_engine("first", 64)), ManualWorker(second, make_engine("second", 64))]
        one, other = threads.map(run_rounds, workers)
        assert one == other
        assert len(set(one)) == 6
        assert max(first.batch_sizes) > 1
        assert max(second.batch_sizes) > 1
