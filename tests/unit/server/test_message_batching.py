"""The server sends small messages together with the message before them."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import numpy as np
import pytest

from loscar_core.protocol.messages import AggregateChunk, LogMessage
from loscar_core.server.effects import SendToPeers
from loscar_core.server.membership.member import CallerIdentity
from loscar_proto.convert.messages import batch_server_messages, decode_server_messages
from loscar_proto.rpc.outbox import Outbox
from loscar_server import worker_streams
from tests.harness.networks.raw_client import ManualWorker, RawStream, make_engine
from tests.harness.processes.commands import Processes, Server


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


@pytest.mark.parametrize(("delay_s", "successors"), [(1e3, [LogMessage("next")]), (1e-3, [])])
def test_small_aggregate_waits_for_the_next_message_or_its_timer(
    delay_s: float, successors: list[LogMessage], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(worker_streams, "BATCH_DELAY_PER_STREAM_S", delay_s)
    messages = [AggregateChunk(1, 0, bytes(50_000)), *successors]

    async def main() -> None:
        table, outbox, written = worker_streams.StreamTable(), Outbox(), asyncio.Queue[bytes]()
        outbox.batch_messages = batch_server_messages
        stream = table.add(CallerIdentity(), outbox)
        writer = asyncio.create_task(outbox.write_all(written.put, table.count_sent, lambda: None))
        for message in messages:
            await asyncio.sleep(0)  # The writer runs until it waits.
            table.send(SendToPeers((stream.peer,), message))
        assert decode_server_messages(await written.get()) == messages
        writer.cancel()

    asyncio.run(main())
