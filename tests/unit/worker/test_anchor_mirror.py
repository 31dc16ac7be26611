"""Tests that a worker with `encode_on_device` sends the same messages as a worker without it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
import torch
from lone_worker import SIZES, LoneWorker
from torch import nn

from loscar._sync import anchor_mirror
from loscar_core.compression.dtypes import WireDtype
from loscar_core.errors import NonFiniteError
from loscar_core.protocol.messages import Commit, Contribution
from loscar_core.protocol.round_plan import RoundKind, RoundPlan
from loscar_core.protocol.transfer_sizes import MemoryLimits, TransferSizes
from loscar_core.selection.selectors import SelectionKind

SMALL_MODEL_SIZES = replace(SIZES, memory=MemoryLimits())
MIXED_DTYPES = (torch.bfloat16, torch.float32, torch.float16, torch.float64)


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give each round several blocks, whose ends lie within buckets."""
    monkeypatch.setattr(anchor_mirror, "MIRROR_BLOCK_SIZE", 1536)


def make_model(dtypes: tuple[torch.dtype, ...] = (torch.float32,) * 4) -> nn.ParameterList:
    shapes = zip((5001, 3, 7000, 2222), dtypes, strict=True)
    return nn.ParameterList(torch.linspace(-1, 1, size, dtype=dtype) for size, dtype in shapes)


def mirror_blocks(worker: LoneWorker) -> dict[int, anchor_mirror.MirrorBlock]:
    assert worker.communicator.mirror is not None
    return dict(worker.communicator.mirror._blocks)


def train_and_send(worker: LoneWorker) -> tuple[Contribution, ...]:
    """Train, and return the messages for the open round. With prefetching, a timer makes the contribution due."""
    worker.train()
    worker.contribute()
    worker.run_timers()
    worker.contribute()
    return worker.engine.contribution_log.records[worker.engine.anchor.position.round + 1].messages


def train_rounds(worker: LoneWorker, num_rounds: int = 5) -> list[Contribution]:
    """Train and run rounds, and return the messages of the worker's contributions."""
    sent: list[Contribution] = []
    for _ in range(num_rounds):
        sent += train_and_send(worker)
        worker.deliver()
        worker.primary.merge_pending()
    assert len({message.round for message in sent if message.values}) >= num_rounds - 1
    return sent


def assert_option_changes_nothing(
    scenario: Callable[[LoneWorker], object],
    dtype: WireDtype = WireDtype.INT2,
    sizes: TransferSizes = SIZES,
    model_dtypes: tuple[torch.dtype, ...] = (torch.float32,) * 4,
    **config: Any,
) -> LoneWorker:
    """Run `scenario` without and with the option, compare its results and the models, and return the second worker."""
    results = []
    for encode_on_device in (False, True):
        worker = LoneWorker(make_model(model_dtypes), dtype, sizes, encode_on_device=encode_on_device, **config)
        results.append((scenario(worker), worker.engine.anchor.digest, worker.copy_local_values().tobytes()))
    assert results[0] == results[1]
    return worker


@pytest.mark.parametrize("dtype", [dtype for dtype in WireDtype if dtype.itemsize <= 1])
@pytest.mark.parametrize("sizes", [SIZES, SMALL_MODEL_SIZES], ids=["large", "small"])
def test_messages_are_the_same(dtype: WireDtype, sizes: TransferSizes) -> None:
    assert mirror_blocks(assert_option_changes_nothing(train_rounds, dtype, sizes))


@pytest.mark.parametrize("config", [{}, {"local_steps": None}, {"density": 1.0}, {"method": "dppf"}], ids=str)
def test_messages_of_a_mixed_precision_model_are_the_same(config: dict[str, Any]) -> None:
    config = config | ({"density": 1.0} if "method" in config else {})
    assert mirror_blocks(assert_option_changes_nothing(train_rounds, model_dtypes=MIXED_DTYPES, **config))


@pytest.mark.parametrize("sizes", [SIZES, SMALL_MODEL_SIZES], ids=["large", "small"])
def test_mirror_holds_the_model_once_and_is_not_loaded_again(sizes: TransferSizes) -> None:
    worker = LoneWorker(make_model(MIXED_DTYPES), WireDtype.INT2, sizes, encode_on_device=True)
    with torch.inference_mode():
        train_rounds(worker, 4)
    blocks = mirror_blocks(worker)
    train_rounds(worker, 4)
    worker.contribute()
    assert mirror_blocks(worker) == blocks
    mirrored = torch.cat([blocks[start].values for start in sorted(blocks)])
    assert mirrored.numpy().tobytes() == worker.engine.anchor.vector.tobytes()


def miss_aggregate(worker: LoneWorker) -> None:
    worker.server_replies()
    worker.reconnect()


def diverge(worker: LoneWorker) -> None:
    """Change the server's model everywhere, and make the worker download it."""
    worker.server.aggregator.replica.vector[:] += 0.5
    for message in worker.server_replies():
        worker.receive(replace(message, digest=message.digest ^ 1) if isinstance(message, Commit) else message)
    worker.deliver()
    worker.deliver()
    worker.primary.merge_pending()


@pytest.mark.parametrize("fault", [miss_aggregate, diverge])
@pytest.mark.parametrize("local_steps", [1, None])
def test_messages_are_the_same_after_a_catch_up(fault: Callable[[LoneWorker], None], local_steps: int | None) -> None:
    def scenario(worker: LoneWorker) -> object:
        train_rounds(worker)
        train_and_send(worker)
        round_before = worker.engine.anchor.position.round
        fault(worker)
        assert worker.engine.anchor.position.round > round_before
        return train_rounds(worker)

    assert_option_changes_nothing(scenario, local_steps=local_steps)


def test_long_step_drops_the_blocks_instead_of_queuing_aggregates() -> None:
    def scenario(worker: LoneWorker) -> object:
        train_rounds(worker)
        while worker.engine.anchor.position.round < 18:
            worker.deliver()
        assert worker.communicator.mirror is None or not mirror_blocks(worker)
        return train_rounds(worker)

    assert_option_changes_nothing(scenario, local_steps=None)


def test_other_ranges_replace_the_blocks_that_they_overlap() -> None:
    worker = LoneWorker(make_model(), WireDtype.INT8, encode_on_device=True)
    train_rounds(worker, 4)
    size = worker.engine.anchor.vector.size
    plan = RoundPlan(1, RoundKind.TRAIN, SelectionKind.RANGE, size, WireDtype.INT8)
    assert worker.communicator.mirror is not None
    list(worker.communicator.mirror.encode_incrementally(plan, anchor_mirror.EncodedCopy(WireDtype.INT8, size), bool))
    mirrored = torch.cat([block.values for _, block in sorted(mirror_blocks(worker).items())])
    assert mirrored.numpy().tobytes() == worker.engine.anchor.vector.tobytes()


@pytest.mark.parametrize("dtype", [WireDtype.INT8, WireDtype.INT4, WireDtype.INT1])
def test_buckets_without_progress_are_sent_as_empty_messages(dtype: WireDtype) -> None:
    def scenario(worker: LoneWorker) -> object:
        worker.flat_model.storages[0][2000] += 1
        worker.contribute()
        messages = worker.engine.contribution_log.records[1].messages
        assert {message.bucket for message in messages if message.values} == {1}
        return messages

    assert_option_changes_nothing(scenario, dtype)


@pytest.mark.parametrize("dtype", [WireDtype.INT8, WireDtype.INT4, WireDtype.INT2])
@pytest.mark.parametrize("value", [np.nan, -np.inf])
def test_non_finite_progress_is_not_sent(dtype: WireDtype, value: float) -> None:
    worker = LoneWorker(make_model(), dtype, encode_on_device=True)
    worker.flat_model.storages[0][2000] = value
    with pytest.raises(NonFiniteError, match=r"round 1: the model's progress.*nothing was sent"):
        worker.contribute()


@pytest.mark.parametrize(
    ("dtype", "selection", "advice"),
    [
        (WireDtype.BFLOAT16, SelectionKind.RANGE, "--wire-dtype"),
        (WireDtype.INT8, SelectionKind.SWEEP, "--selection range"),
    ],
)
def test_other_rounds_are_encoded_on_the_host_with_one_warning(
    dtype: WireDtype, selection: SelectionKind, advice: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    warnings: list[str] = []
    monkeypatch.setattr(anchor_mirror.log, "warning", lambda text, *values: warnings.append(text % values))
    assert not mirror_blocks(assert_option_changes_nothing(train_rounds, dtype, selection=selection))
    (warning,) = warnings
    assert advice in warning
