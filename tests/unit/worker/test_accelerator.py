"""Tests that neither the training thread nor the event loop waits for an accelerator that lags behind the host.

No accelerator is needed. The model is on the meta device, and a dispatch mode records operations that would block.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode

from loscar._sync import model_sync, thread_mailbox
from loscar._sync.status import EngineStatus
from loscar._sync.training_stats import TrainingStats
from loscar._torch import buffers, flat_model, indexing
from loscar._torch.flat_model import FlatModel
from loscar._torch.host_copy import HostCopy
from loscar.simulation import SimulatedSync
from loscar_core.compression.dtypes import WireDtype
from loscar_core.compression.encoded_vector import EncodedVector
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.round_plan import RoundKind, RoundPlan
from loscar_core.selection.selectors import SelectionKind
from loscar_core.worker.effects import AggregateUpdate, CatchUpUpdate
from loscar_core.worker.state_machine import WorkerStateMachine
from tests.harness.protocol.session_engine import merge_pending

aten = torch.ops.aten
READS = {aten._local_scalar_dense.default, aten.nonzero.default, aten.equal.default}


class Accelerator(TorchDispatchMode):
    """Treats the meta device as an accelerator without float64, like Apple's MPS. Values read from it are zeros.

    Attributes:
        waits: Descriptions of the operations that would have waited for the device.
    """

    def __init__(self) -> None:
        super().__init__()
        self.waits: list[str] = []

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        first = args[0] if args and isinstance(args[0], Tensor) else None
        if first is not None and func in READS and first.is_meta:
            self.waits.append(str(func))
            return 0.0
        if first is not None and func is aten._to_copy.default:
            target = torch.device(kwargs.get("device") or first.device)
            if target.type != first.device.type and not kwargs.get("non_blocking"):
                self.waits.append(f"a copy from {first.device.type} to {target.type}")
            if first.is_meta and target.type == "cpu":
                return torch.zeros(first.shape, dtype=kwargs.get("dtype") or first.dtype)
        if first is not None and func is aten.copy_.default and first.device != args[1].device:
            if not (args[2] if len(args) > 2 else kwargs.get("non_blocking")):
                self.waits.append(f"a copy from {args[1].device.type} to {first.device.type}")
            return first
        result = func(*args, **kwargs)
        if isinstance(result, Tensor) and result.is_meta and result.dtype is torch.float64:
            raise TypeError("the device has no float64")
        return result


@pytest.fixture
def accelerator(monkeypatch: pytest.MonkeyPatch) -> Iterator[Accelerator]:
    """Yield the simulated accelerator, with asynchronous copies as on a GPU."""
    monkeypatch.setattr(HostCopy, "add", lambda *_: None)
    for module in (thread_mailbox, flat_model, indexing, model_sync, buffers):
        monkeypatch.setattr(module, "copy_to_device", lambda values, device: values.to(device, non_blocking=True))
    with Accelerator() as mode:
        yield mode


def make_worker(view: FlatModel) -> SimulatedSync:
    values, buffer_values = (
        np.zeros(view.layout.num_parameters, np.float32),
        np.zeros(view.layout.buffer_size, np.float32),
    )
    engine = WorkerStateMachine("w", b"w" * 16, view.layout, values, buffer_values)
    engine.run.config = RunConfig()
    return SimulatedSync(view, engine, lambda _: None, clock=lambda: 0.0)


def make_model() -> nn.Module:
    """Create a model with several buffers on the meta device."""
    return nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8), nn.Linear(8, 8), nn.BatchNorm1d(8)).to("meta")


def test_a_merge_and_a_copy_do_not_wait(accelerator: Accelerator) -> None:
    view = FlatModel(make_model())
    worker, size = make_worker(view), view.layout.num_parameters
    plan = RoundPlan(1, RoundKind.TRAIN, SelectionKind.ALL, size, WireDtype.FLOAT32)
    zeros, buffer_values = np.zeros(size, np.float32), np.ones(view.layout.buffer_size, np.float32)
    ones = EncodedVector.from_float32(zeros + 1)
    update = AggregateUpdate(plan, slice(0, size), zeros, zeros + 1, ones, None, buffer_values, False, False)
    accelerator.waits.clear()
    worker.communicator.deliver_to_training_thread([update])
    merge_pending(worker.primary)
    assert worker.primary.round == 1
    view.gather(view.select(None))
    view.copy_buffers()
    view.load_parameters(zeros)
    view.round_to_float32()
    assert accelerator.waits == []


@pytest.mark.usefixtures("accelerator")
def test_catch_up_works_on_a_device_without_float64() -> None:
    """After a long absence, the worker compares its progress with that of the others."""
    view = FlatModel(make_model())
    worker, zeros = make_worker(view), np.zeros(view.layout.num_parameters, np.float32)
    worker.communicator.deliver_to_training_thread(
        [CatchUpUpdate(slice(0, zeros.size), zeros, zeros + 1, None, long_absence=True)]
    )
    merge_pending(worker.primary)
    assert not worker.mailbox.updates


def test_simulated_accelerator_detects_waits() -> None:
    tensor = torch.ones(3, device="meta")
    with Accelerator() as mode:
        tensor.cpu()
        tensor.sum().item()
        tensor.copy_(torch.ones(3))
        assert len(mode.waits) == 3
        tensor.copy_(torch.ones(3), non_blocking=True)
        tensor + 1
        assert len(mode.waits) == 3
        with pytest.raises(TypeError):
            tensor.double()


# --- Losses -------------------------------------------------------------------------------------------------


def make_stats() -> tuple[TrainingStats, EngineStatus]:
    return TrainingStats(lambda: 0.0), make_worker(FlatModel(nn.Linear(2, 2))).communicator.status


def test_report_does_not_use_the_device() -> None:
    stats, status = make_stats()
    with Accelerator() as device:
        stats.losses.add(torch.ones((), device="meta"))
        device.waits.clear()
        assert stats.make_report(status).loss is not None
        assert device.waits == []


def test_a_report_does_not_wait_for_losses(monkeypatch: pytest.MonkeyPatch) -> None:
    stats, status = make_stats()
    with monkeypatch.context() as patch:
        patch.setattr(HostCopy, "is_ready", False)
        stats.losses.add(torch.tensor([2.0]))
        assert stats.make_report(status).loss is None
        stats.losses.add(torch.tensor([4.0]))
        assert stats.make_report(status).loss is None
    assert stats.make_report(status).loss == 3


@pytest.mark.parametrize("shape", [(), (1,), (2,)], ids=str)
def test_loss_is_copied_before_its_memory_is_reused(shape: tuple[int, ...]) -> None:
    """CUDA graphs overwrite the loss in the next step. `nn.DataParallel` returns one loss per GPU."""
    stats, status = make_stats()
    loss = torch.full(shape, 2.0, requires_grad=True)
    stats.losses.add(loss)
    loss.data.fill_(7.0)
    assert stats.make_report(status).loss == 2
