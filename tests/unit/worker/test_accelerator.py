"""A host that is steps ahead of its accelerator: neither the training thread nor the event loop waits for values.

No accelerator is needed. The model is on the meta device, and a dispatch mode sees what would wait.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode

from loscar._sync import mailbox, model_sync
from loscar._sync.status import WorkerStatus
from loscar._sync.training_stats import TrainingStats
from loscar._torch import buffers, flat_model, indexing
from loscar._torch.flat_model import FlatModel
from loscar._torch.host_copy import HostCopy
from loscar_core.array_pool import ArrayPool
from loscar_core.compression.dtypes import WireDtype
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.round_plan import RoundKind, RoundPlan
from loscar_core.selection.selectors import SelectionKind
from loscar_core.worker.effects import AggregateUpdate, CatchUpUpdate
from loscar_core.worker.machine import WorkerEngine
from loscar_lab.simulator.worker import SimulatedSync

aten = torch.ops.aten
READS = {aten._local_scalar_dense.default, aten.nonzero.default, aten.equal.default}


class Accelerator(TorchDispatchMode):
    """Takes the meta device for one that has no float64, as Macs.

    Attributes:
        waits: what has waited for it. Values that are read there are zeros.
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
            there = torch.device(kwargs.get("device") or first.device)
            if there.type != first.device.type and not kwargs.get("non_blocking"):
                self.waits.append(f"a copy from {first.device.type} to {there.type}")
            if first.is_meta and there.type == "cpu":
                return torch.zeros(first.shape, dtype=kwargs.get("dtype") or first.dtype)
        if first is not None and func is aten.copy_.default and first.device != args[1].device:
            if not (args[2] if len(args) > 2 else kwargs.get("non_blocking")):
                self.waits.append(f"a copy from {args[1].device.type} to {first.device.type}")
            return first
        made = func(*args, **kwargs)
        if isinstance(made, Tensor) and made.is_meta and made.dtype is torch.float64:
            raise TypeError("the device has no float64")
        return made


@pytest.fixture
def accelerator(monkeypatch: pytest.MonkeyPatch) -> Iterator[Accelerator]:
    """Copies are queued, as on a GPU."""
    monkeypatch.setattr(HostCopy, "add", lambda *_: None)
    for module in (mailbox, flat_model, indexing, model_sync, buffers):
        monkeypatch.setattr(module, "copy_to_device", lambda values, device: values.to(device, non_blocking=True))
    with Accelerator() as found:
        yield found


def worker_of(view: FlatModel) -> SimulatedSync:
    values, statistics = np.zeros(view.layout.num_parameters, np.float32), np.zeros(view.layout.buffer_size, np.float32)
    engine = WorkerEngine("w", b"w" * 16, view.layout, values, statistics)
    engine._run.config = RunConfig()
    return SimulatedSync(view, engine, lambda _: None, clock=lambda: 0.0)


def network() -> nn.Module:
    """With several statistics."""
    return nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8), nn.Linear(8, 8), nn.BatchNorm1d(8)).to("meta")


def test_a_merge_and_a_copy_do_not_wait(accelerator: Accelerator) -> None:
    view = FlatModel(network())
    worker, size = worker_of(view), view.layout.num_parameters
    plan = RoundPlan(1, RoundKind.TRAIN, SelectionKind.ALL, size, WireDtype.FLOAT32)
    zeros, statistics = np.zeros(size, np.float32), np.ones(view.layout.buffer_size, np.float32)
    accelerator.waits.clear()
    worker.communicator.deliver(
        [AggregateUpdate(plan, None, zeros, zeros + 1, None, statistics, contributed=False, fully_included=False)]
    )
    worker.primary.merge_pending()
    assert worker.round == 1
    view.gather(view.select(None))
    view.copy_buffers()
    view.load_parameters(zeros)
    view.round_to_float32()
    assert accelerator.waits == []


@pytest.mark.usefixtures("accelerator")
def test_a_worker_comes_back_where_there_is_no_float64() -> None:
    """After a long absence it compares its progress with the others'."""
    view = FlatModel(network())
    worker, zeros = worker_of(view), np.zeros(view.layout.num_parameters, np.float32)
    worker.communicator.deliver([CatchUpUpdate(None, zeros, zeros + 1, None, long_absence=True)])
    worker.primary.merge_pending()
    assert not worker.mailbox.updates


def test_progress_is_copied_from_a_device_without_streams() -> None:
    """A Mac's. The anchor of a very large model is subtracted at once, and that is in the host's memory."""
    copy = HostCopy(3, ArrayPool(), lambda here: np.ones(3, np.float32)[here])
    with Accelerator():
        copy.add(torch.zeros(3, device="meta"), slice(0, 3))
    assert copy.values().tolist() == [-1, -1, -1]


def test_a_wait_would_be_seen() -> None:
    tensor = torch.ones(3, device="meta")
    with Accelerator() as found:
        tensor.cpu()
        tensor.sum().item()
        tensor.copy_(torch.ones(3))
        assert len(found.waits) == 3
        tensor.copy_(torch.ones(3), non_blocking=True)
        tensor + 1
        assert len(found.waits) == 3
        with pytest.raises(TypeError):
            tensor.double()


# --- losses -------------------------------------------------------------------------------------------------


class Meanwhile(TorchDispatchMode):
    """Calls a function whenever the host reads a value or copies some."""

    def __init__(self, what: Callable[[], None]) -> None:
        super().__init__()
        self._what = what

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func in (aten._local_scalar_dense.default, aten.copy_.default, aten._to_copy.default):
            self._what()
        return func(*args, **(kwargs or {}))


def log_of_one() -> tuple[TrainingStats, WorkerStatus]:
    return TrainingStats(lambda: 0.0), worker_of(FlatModel(nn.Linear(2, 2))).status


def test_a_report_ends_while_training_goes_on() -> None:
    """Reading a loss takes until its step is done, and by then the training thread has noted another one."""
    log, status = log_of_one()
    steps = 0

    def step() -> None:
        nonlocal steps
        steps += 1
        assert steps < 100, "the report does not end"
        log.losses.add(torch.tensor(9.0))

    for loss in (1.0, 2.0, 6.0):
        log.losses.add(torch.tensor(loss))
    with Meanwhile(step):
        assert log.make_report(status).loss == 3
    assert steps > 0


def test_a_report_does_not_wait_for_losses(monkeypatch: pytest.MonkeyPatch) -> None:
    log, status = log_of_one()
    log.losses.add(torch.tensor(2.0))
    with monkeypatch.context() as behind:
        behind.setattr(HostCopy, "is_ready", False)
        assert log.make_report(status).loss is None
        log.losses.add(torch.tensor(4.0))
        assert log.make_report(status).loss is None
    assert [log.make_report(status).loss for _ in range(2)] == [2, 4]


@pytest.mark.parametrize("shape", [(), (1,), (2,)], ids=str)
def test_a_loss_is_taken_before_its_memory_is_used_again(shape: tuple[int, ...]) -> None:
    """As CUDA graphs do, with the next step's. `nn.DataParallel` gives one for each GPU."""
    log, status = log_of_one()
    loss = torch.full(shape, 2.0, requires_grad=True)
    log.losses.add(loss)
    loss.data.fill_(7.0)
    assert log.make_report(status).loss == 2
