"""Tests of top-k rounds on the server: aggregation and invalid payloads."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from loscar_core.compression.dtypes import WireDtype
from loscar_core.compression.sparse import SparseValues, encode_sparse
from loscar_core.errors import (
    ConfigError,
    DivergedError,
    LoscarError,
    MalformedMessageError,
)
from loscar_core.methods import METHODS, apply_method_config, parse_method
from loscar_core.methods.loscar_sgd import MergeKind
from loscar_core.protocol.config import Aggregation, RunConfig
from loscar_core.protocol.global_model_replica import state_checksum
from loscar_core.protocol.messages import (
    AggregateChunk,
    Contribution,
)
from loscar_core.protocol.round_plan import plan_round
from loscar_core.protocol.transfer_sizes import TransferSizes
from loscar_core.selection.selectors import SelectionKind
from loscar_core.worker.current_round import WorkerRound
from tests.harness.protocol.scripted_server import ScriptedServer

D, K = 40, 10
TOPK: dict[str, Any] = {"selection": SelectionKind.TOPK, "density": K / D}
SIZES = TransferSizes(max_bucket_size=16)
DELTA = np.array([(-1) ** i * (1 + (i * 17) % D) for i in range(D)], np.float32)


def start_server(*peers: int, sizes: TransferSizes = SIZES, **config: Any) -> ScriptedServer:
    return ScriptedServer(num_parameters=D, config=TOPK | config, limits={"round_timeout_s": 50.0}, sizes=sizes).start(
        *peers
    )


def contribution_messages(server: ScriptedServer, delta: np.ndarray) -> list[Contribution]:
    """Return the messages that a worker with progress `delta` sends for the open round."""
    current = server.machine.current_round
    assert current is not None
    worker = WorkerRound(current.plan, server.machine.config.seed, D, 0, server.machine.limits.sizes)
    no_buffers = np.empty(0, np.float32)
    return list(worker.contribute(delta, no_buffers, number=1).messages)


def test_incomplete_contribution_is_resent_after_a_reconnection() -> None:
    server = start_server(1, 2)
    good = contribution_messages(server, DELTA)
    for message in good[:-1]:
        server.send(1, message)
    hello = server.member(1).hello
    server.drop(1)
    server.hello(4, hello.name, term=1, position=server.position, digest=state_checksum(server.vector, server.buffers))
    for message in good:
        server.send(4, message)
        server.send(2, message)
    assert server.error(4) is None
    assert server.round == 1
    assert server.inclusion_of(hello.name) == (1, b"\0")


@pytest.mark.parametrize("name", METHODS)
def test_method_that_requires_a_shared_selection_rejects_top_k(name: str) -> None:
    method = parse_method(name)
    values: dict[str, Any] = {"selection": SelectionKind.TOPK, "local_steps": None, "rounds": 5}
    if name in ("loscar", "paper", "local-sgd"):
        assert apply_method_config(method, values, ["selection"])["selection"] is SelectionKind.TOPK
        return
    with pytest.raises(ConfigError, match=f"(topk.* {name})"):
        apply_method_config(method, values, ["selection"])


def test_full_density_needs_no_indices() -> None:
    for kind in SelectionKind:
        config = RunConfig(selection=kind, density=1.0)
        assert plan_round(config, D, SIZES, 1, D, WireDtype.FLOAT32, stopping=False).selection is SelectionKind.ALL


def test_aggregate_is_the_mean_of_each_workers_largest_changes() -> None:
    server = start_server(1, 2, 3, aggregation=Aggregation.MEAN)
    deltas = np.random.default_rng(3).standard_normal((3, D), np.float32)
    for peer, delta in enumerate(deltas, start=1):
        for message in reversed(contribution_messages(server, delta)):
            server.send(peer, message)
    largest = deltas * (np.abs(deltas) >= np.sort(np.abs(deltas))[:, [-K]])
    assert server.machine.replica is not None
    assert np.array_equal(server.machine.replica.vector, server.vector + largest.sum(axis=0) / np.float32(3))


def test_float32_aggregate_delivers_a_relatively_tiny_value_in_a_later_round() -> None:
    server = start_server(1, 2, aggregation=Aggregation.MEAN, wire_dtype=WireDtype.FLOAT32)
    unit = np.eye(D, dtype=np.float32)
    for deltas in ((1e4 * unit[0], unit[1]), (unit[1], unit[1])):
        for peer, delta in enumerate(deltas, start=1):
            for message in contribution_messages(server, delta):
                server.send(peer, message)
    assert server.machine.replica is not None
    assert server.machine.replica.vector[1] - server.vector[1] == pytest.approx(1.5)


def test_worker_with_fewer_than_k_changes_sends_only_these() -> None:
    server = start_server(1)
    for message in contribution_messages(server, DELTA * (np.arange(D) >= 37)):
        server.send(1, message)
    assert [int.from_bytes(chunk.values[:4], "little") for chunk in server.received(1, AggregateChunk)] == [0, 0, 3]
    assert server.member(1).stats.num_latency_samples == 1


def payload_of(indices: range, value: float = 1.0) -> bytes:
    return encode_sparse(SparseValues(np.array(indices), np.full(len(indices), value, np.float32)), WireDtype.FLOAT32)


@pytest.mark.parametrize(
    ("payload", "error", "text"),
    [
        (payload_of(range(15, 17)), MalformedMessageError, "below the bucket's size of 16, got 16"),
        (payload_of(range(17)), MalformedMessageError, "from 1 to 16, got 17"),
        (payload_of(range(K - 1)), MalformedMessageError, "at most 10 indices per worker"),
        (payload_of(range(2))[:-1], MalformedMessageError, "exactly 2 indices"),
        (payload_of(range(2)) + b"0", MalformedMessageError, "exactly 2 indices"),
        (b"\1" + payload_of(range(2))[1:], MalformedMessageError, "values take"),
        (payload_of(range(2), 2e30), DivergedError, "beyond"),
    ],
    ids=["outside", "too many for the bucket", "too many for the round", "cut", "padded", "wrong count", "huge"],
)
def test_invalid_payload_is_rejected_and_changes_nothing(payload: bytes, error: type[LoscarError], text: str) -> None:
    digests = []
    for misbehaves in False, True:
        server = start_server(1, 2)
        good = contribution_messages(server, DELTA)
        server.send(2, good[0])
        if misbehaves:
            server.send(2, replace(good[1], values=payload))
            assert type(server.error(2)) is error
            assert text in str(server.error(2))
        else:
            server.drop(2)
        for message in good:
            server.send(1, message)
        assert server.round == 1
        assert server.machine.replica is not None
        digests.append(server.machine.replica.digest)
    assert digests[0] == digests[1]


def test_overwriting_merge_rejects_top_k() -> None:
    with pytest.raises(ConfigError, match="would discard the changes"):
        RunConfig(merge=MergeKind.OVERWRITE, **TOPK)
