"""Tests that need the pretend GPU; `test_pretend.py` runs them in a process that has it.

Each piece of work takes the device longer than its host, so that training is many steps ahead of it.
"""

from __future__ import annotations

import signal
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pretend
import pytest
import torch
from processes import Process, Processes, status_of, wait_until
from torch import Tensor, nn

import loscar
from loscar._sync import mailbox
from loscar._sync.training_stats import LossMeter
from loscar._torch.flat_model import FlatModel
from loscar._torch.host_copy import HostCopy
from loscar_core.compression.dtypes import WireDtype
from loscar_core.protocol.round_plan import RoundKind, RoundPlan
from loscar_core.selection.selectors import SelectionKind

KINDS = SelectionKind.SWEEP, SelectionKind.RANDOM
HARNESS = Path(__file__).parents[1] / "harness"
KIND = torch.accelerator.current_accelerator()
FIRST, SECOND = (torch.device(str(KIND), index) for index in range(2))


@pytest.fixture(autouse=True)
def reports() -> list[pretend.Report]:
    """What is reported during the test."""
    pretend.REPORTS.clear()
    return pretend.REPORTS


# --- the device ---------------------------------------------------------------------------------------------


def test_the_host_is_ahead_until_it_reads_a_value(reports: list[pretend.Report]) -> None:
    tensor = torch.zeros(3, device=FIRST)
    for _ in range(100):
        tensor += 1
    assert reports == []
    assert tensor.sum().item() == 300
    assert [(report.kind, report.what) for report in reports] == [("wait", "aten::_local_scalar_dense")]


def test_a_copy_arrives_when_the_host_has_seen_its_event() -> None:
    host, event = torch.zeros(3).pin_memory(), torch.Event(FIRST)
    host.copy_(torch.ones(3, device=FIRST), non_blocking=True)
    event.record(torch.accelerator.current_stream(FIRST))
    assert host.isnan().all()
    event.synchronize()
    assert host.tolist() == [1, 1, 1]


def test_devices_do_not_mix() -> None:
    for other in (torch.ones(3), torch.ones(3, device=SECOND)):
        with pytest.raises(RuntimeError, match=f"aten::dot has tensors on .* and {KIND}"):
            torch.ones(3, device=FIRST).dot(other)


@pytest.mark.parametrize("ordered", [False, True])
def test_streams_need_an_order(ordered: bool, reports: list[pretend.Report]) -> None:
    stream, default = torch.Stream(FIRST), torch.accelerator.current_stream(FIRST)
    tensor = torch.ones(3, device=FIRST)
    if ordered:
        stream.wait_stream(default)
    with stream:
        made = tensor + 1
    if ordered:
        default.wait_stream(stream)
        made.record_stream(default)
    made += 1
    del made
    assert [report.what for report in reports] == (
        [] if ordered else ["aten::add", "aten::add", "memory is given back while another stream uses it"]
    )


def taken(what: Callable[[], object]) -> int:
    """The most bytes that something takes on the devices."""
    torch.get_device_module(KIND).max_memory_allocated()
    before = torch.get_device_module(KIND).max_memory_allocated()
    kept = what()
    most = torch.get_device_module(KIND).max_memory_allocated()
    del kept
    return int(most - before)


def test_joining_takes_no_second_model() -> None:
    model = nn.Sequential(*(nn.Linear(500, 500) for _ in range(20))).to(SECOND)
    values = nn.utils.parameters_to_vector(model.parameters()).cpu()
    size = values.nbytes
    assert taken(lambda: (model[0].weight * 1, model[0].weight * 1)) == 2 * model[0].weight.nbytes
    views: list[FlatModel] = []
    assert taken(lambda: views.append(FlatModel(model))) < 0.05 * size
    assert torch.equal(nn.utils.parameters_to_vector(model.parameters()).cpu(), values)
    assert taken(views[0].read_parameters) < 0.1 * size  # it is read in parts


def test_averages_that_wait_take_no_memory() -> None:
    """Nor do their coordinates."""
    view = FlatModel(nn.Linear(1000, 1000, device=SECOND))
    dimension = view.layout.num_parameters

    def wait() -> object:
        plans = [
            RoundPlan(n, RoundKind.TRAIN, kind, dimension // 4, WireDtype.FLOAT32) for n in (1, 2) for kind in KINDS
        ]
        return [view.select_round(plan, plan.indexer(0, dimension), 0) for plan in plans]

    assert taken(wait) == 0


# --- runs ---------------------------------------------------------------------------------------------------


def train(address: str, device: torch.device) -> np.ndarray:
    """Until the run is over; returns the model."""
    model = nn.Sequential(nn.Linear(20, 64), nn.BatchNorm1d(64), nn.ReLU(), nn.Linear(64, 1)).to(device)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    x = torch.randn(32, 20, device=device)
    with loscar.join(address, model, name=str(device)) as session:
        while not session.finished:
            loss = (model(x) - x[:, :1].sin()).square().mean()
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            session.step(loss=loss)
            if session.steps == 10:
                assert session.state_dict()
                with session.global_model():
                    pass
    return session.copy_local_values()


def require_no_waits(reports: Iterable[pretend.Report]) -> None:
    """Neither a step nor a message has waited for a device, and what its streams do is ordered."""
    for kind, what, thread, where in reports:
        assert kind == "wait", f"without an order: {what} in {where}"
        assert "session.step" not in where, f"a step has waited {what} in {where}"
        assert "trainer.step" not in where, f"a step has waited {what} in {where}"
        assert thread != "loscar", f"the event loop has waited {what} in {where}"


def run(processes: Processes, *devices: torch.device) -> None:
    """One with default settings and a worker on each device; it ends in one model."""
    server = processes.server("--min-workers", str(len(devices)), "--duration", "3s")
    with ThreadPoolExecutor(len(devices)) as pool:
        models = list(pool.map(train, [server.address] * len(devices), devices))
    assert all(np.isfinite(model).all() and np.array_equal(model, models[0]) for model in models)
    require_no_waits(pretend.REPORTS)


def test_a_run_does_not_wait_for_its_devices(processes: Processes) -> None:
    run(processes, FIRST, SECOND)


def test_workers_take_the_device_and_come_back_to_it(processes: Processes, tmp_path: Path) -> None:
    """With default settings. One leaves, and goes on from its file."""
    server, told = processes.server("--min-workers", "2"), tmp_path / "reports"

    def start(name: str) -> Process:
        files = {option: str(tmp_path / f"{name}.{option}") for option in ("checkpoint", "save-model")}
        flags = {"server": server.address, "task": "tiny_task:Normalised", "name": name, **files}
        own = [f"--{option}={value}" for option, value in flags.items()]
        return processes.loscar("worker", *own, cwd=HARNESS, PRETEND_REPORTS=str(told))

    def wait_for_rounds() -> None:
        last = status_of(server.address).round + 3
        wait_until(lambda: status_of(server.address).round > last, "three more rounds")

    first, second = start("first"), start("second")
    wait_for_rounds()
    first.signal(signal.SIGTERM)
    assert first.wait() == 0, first.err
    first = start("first")
    first.says("first resumes from")
    wait_for_rounds()
    server.end_run()
    assert [first.wait(), second.wait()] == [0, 0], first.err + second.err
    models = [(tmp_path / f"{name}.save-model").read_bytes() for name in ("first", "second")]
    assert models[0] == models[1]
    reports = [pretend.Report(*line.split("\t")) for line in told.read_text().splitlines()]
    assert reports
    require_no_waits(reports)


def read_loss(log: LossMeter, loss: Tensor) -> None:
    log._pending.append(loss.item())


def copy_without_an_event(copy: HostCopy, values: Tensor, among: Any) -> None:
    host = torch.empty(values.shape).pin_memory()
    host.copy_(values, non_blocking=True)
    copy.pending_copies.append((host, torch.Event(values.device), among))


def upload_without_an_order(values: Tensor, device: torch.device) -> Tensor:
    with torch.Stream(device):
        return values.pin_memory().to(device, non_blocking=True)


@pytest.mark.parametrize(
    ("part", "name", "mistake", "seen"),
    [
        (LossMeter, "add", read_loss, r"a step has waited aten::_local_scalar_dense in .*read_loss"),
        (HostCopy, "add", copy_without_an_event, "are not finite"),
        (mailbox, "copy_to_device", upload_without_an_order, "without an order: "),
    ],
    ids=["loss", "copy", "values"],
)
def test_a_mistake_is_seen(
    part: Any, name: str, mistake: Any, seen: str, processes: Processes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(part, name, mistake)
    with pytest.raises((AssertionError, loscar.NonFiniteError), match=seen):
        run(processes, SECOND)
