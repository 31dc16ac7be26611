"""Tests that need the pretend GPU. `test_pretend.py` runs them in a process that has loaded it.

Each operation takes longer on the device than on the host, so the host runs many steps ahead.
"""

from __future__ import annotations

import importlib
import signal
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import numpy as np
import pretend
import pytest
import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import CPUOffloadPolicy, fully_shard
from torch.distributed.tensor import DTensor
from torch.utils.data import DataLoader

import loscar
from loscar._hooks.autograd import CUDA_GRAPH_TREES
from loscar._sync import thread_mailbox
from loscar._sync.model_sync import ModelSync
from loscar._sync.splitting.step_scaling import FADE_IN_UPDATES, OptimizerScaler, scale_update
from loscar._sync.training_stats import LossMeter
from loscar._torch.flat_model import FlatModel
from loscar._torch.host_copy import HostCopy, PendingCopy
from loscar_core.compression.dtypes import WireDtype, payload_size
from loscar_core.protocol.round_plan import RoundKind, RoundPlan
from loscar_core.protocol.transfer_sizes import MemoryLimits, TransferSizes
from loscar_core.selection.selectors import SelectionKind
from loscar_core.split_work.micro_batches import MicroBatchCursor
from tests.harness.paths import SCRIPTS
from tests.harness.processes.commands import Process, Processes, status_of, wait_until
from tests.harness.protocol.lone_worker import LoneWorker
from tests.harness.protocol.session_engine import merge_pending
from tests.harness.protocol.split_loop import assign_odd_steps

SELECTION_KINDS = SelectionKind.SWEEP, SelectionKind.RANDOM
ACCELERATOR = torch.accelerator.current_accelerator()
FIRST, SECOND = (torch.device(str(ACCELERATOR), index) for index in range(2))


@pytest.fixture(autouse=True)
def reports() -> list[pretend.Report]:
    """Return the list that collects the device's reports during the test."""
    pretend.REPORTS.clear()
    return pretend.REPORTS


# --- The device ---------------------------------------------------------------------------------------------


def test_the_host_is_ahead_until_it_reads_a_value(reports: list[pretend.Report]) -> None:
    tensor = torch.zeros(3, device=FIRST)
    for _ in range(100):
        tensor += 1
    assert reports == []
    assert tensor.sum().item() == 300
    assert [(report.kind, report.what) for report in reports] == [("wait", "aten::_local_scalar_dense")]


def test_copy_arrives_when_the_host_has_waited_for_its_event() -> None:
    host, event = torch.zeros(3).pin_memory(), torch.Event(FIRST)
    host.copy_(torch.ones(3, device=FIRST), non_blocking=True)
    event.record(torch.accelerator.current_stream(FIRST))
    assert host.isnan().all()
    event.synchronize()
    assert host.tolist() == [1, 1, 1]


def test_operands_on_different_devices_are_rejected() -> None:
    for other in (torch.ones(3), torch.ones(3, device=SECOND)):
        with pytest.raises(RuntimeError, match=f"aten::dot has tensors on .* and {ACCELERATOR}"):
            torch.ones(3, device=FIRST).dot(other)


@pytest.mark.parametrize("ordered", [False, True])
def test_unsynchronized_streams_are_reported(ordered: bool, reports: list[pretend.Report]) -> None:
    stream, default = torch.Stream(FIRST), torch.accelerator.current_stream(FIRST)
    tensor = torch.ones(3, device=FIRST)
    if ordered:
        stream.wait_stream(default)
    with stream:
        result = tensor + 1
    if ordered:
        default.wait_stream(stream)
        result.record_stream(default)
    result += 1
    del result
    assert [report.what for report in reports] == (
        [] if ordered else ["aten::add", "aten::add", "memory is freed while another stream uses it"]
    )


def peak_memory(function: Callable[[], object]) -> int:
    """Return the peak number of bytes that `function` allocates on the devices."""
    torch.get_device_module(ACCELERATOR).max_memory_allocated()
    before = torch.get_device_module(ACCELERATOR).max_memory_allocated()
    kept = function()
    peak = torch.get_device_module(ACCELERATOR).max_memory_allocated()
    del kept
    return int(peak - before)


def test_flattening_needs_no_second_copy_of_the_model() -> None:
    model = nn.Sequential(*(nn.Linear(500, 500) for _ in range(20))).to(SECOND)
    values = nn.utils.parameters_to_vector(model.parameters()).cpu()
    size = values.nbytes
    assert peak_memory(lambda: (model[0].weight * 1, model[0].weight * 1)) == 2 * model[0].weight.nbytes
    views: list[FlatModel] = []
    assert peak_memory(lambda: views.append(FlatModel(model))) < 0.05 * size
    assert torch.equal(nn.utils.parameters_to_vector(model.parameters()).cpu(), values)
    assert peak_memory(views[0].read_parameters) < 0.1 * size  # The model is read in blocks.


def test_pending_aggregates_take_no_device_memory() -> None:
    """The indices of their coordinates take no device memory either."""
    view = FlatModel(nn.Linear(1000, 1000, device=SECOND))
    dimension = view.layout.num_parameters

    def wait() -> object:
        plans = [
            RoundPlan(n, RoundKind.TRAIN, kind, dimension // 4, WireDtype.FLOAT32)
            for n in (1, 2)
            for kind in SELECTION_KINDS
        ]
        return [view.select(plan.indexer(0, dimension)) for plan in plans]

    assert peak_memory(wait) == 0


@pytest.mark.parametrize("dtype", [dtype for dtype in WireDtype if dtype.itemsize <= 1])
def test_merge_uploads_only_packed_bits_and_gives_the_bits_of_the_cpu(
    dtype: WireDtype, reports: list[pretend.Report]
) -> None:
    """The aggregate and the worker's own contribution go to the device, and the parameters come back in float32."""
    device = torch.get_device_module(ACCELERATOR)
    sizes = TransferSizes(memory=MemoryLimits(large_model_size=1000))
    shapes = (1 << 20, 1001, 299_999)
    on_cpu, on_device = (
        LoneWorker(nn.ParameterList(torch.ones(size, device=where) for size in shapes), dtype, sizes)
        for where in ("cpu", SECOND)
    )
    for worker in (on_cpu, on_device):
        worker.train()
        for _ in range(4):
            worker.run_round()
    assert on_device.flat_model.read_values().tobytes() == on_cpu.flat_model.read_values().tobytes()

    on_device.train()
    device.downloaded_bytes()
    on_device.contribute()
    count = sum(shapes) // 4
    assert device.downloaded_bytes() == pytest.approx(4 * count, rel=0.001)
    on_device.deliver()
    device.uploaded_bytes()
    reports.clear()
    assert peak_memory(lambda: merge_pending(on_device.primary)) < 4 * count
    assert device.uploaded_bytes() == pytest.approx(2 * payload_size(dtype, count), rel=0.01)
    assert device.downloaded_bytes() == 0
    assert reports == []


# --- Runs ---------------------------------------------------------------------------------------------------


def train(address: str, device: torch.device) -> np.ndarray:
    """Train until the run finishes and return the final parameters."""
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
                with session.global_model():
                    pass
    return session.copy_local_values()


def assert_no_waits(reports: Iterable[pretend.Report]) -> None:
    """Assert that no step and no message waited for a device, and that all streams were synchronized."""
    for kind, what, thread, where in reports:
        assert kind == "wait", f"unsynchronized streams: {what} in {where}"
        where = where.rpartition("prepare_for_signal")[2]  # A signal ends the step in which its handler runs.
        assert "session.step" not in where, f"a step has waited {what} in {where}"
        assert "trainer.step" not in where, f"a step has waited {what} in {where}"
        assert thread != "loscar", f"the event loop has waited {what} in {where}"


def run(processes: Processes, *devices: torch.device) -> None:
    """Run one worker per device with default settings, and check that all end with the same model."""
    server = processes.server("--min-workers", str(len(devices)), "--duration", "3s")
    with ThreadPoolExecutor(len(devices)) as pool:
        models = list(pool.map(train, [server.address] * len(devices), devices))
    assert all(np.isfinite(model).all() and np.array_equal(model, models[0]) for model in models)
    assert_no_waits(pretend.REPORTS)


def test_a_run_does_not_wait_for_its_devices(processes: Processes) -> None:
    run(processes, FIRST, SECOND)


@pytest.mark.parametrize("has_loader", [True, False])
def test_fast_path_adds_no_wait_and_a_skipped_step_uploads_nothing(
    has_loader: bool, processes: Processes, monkeypatch: pytest.MonkeyPatch, reports: list[pretend.Report]
) -> None:
    """The worker computes every second step, and its batches are either loaded or already on the device."""
    assign_odd_steps(monkeypatch, 96)
    monkeypatch.setattr(ModelSync, "has_work", False)  # A merge uploads its aggregate, in whichever step it arrives.
    gpu = torch.get_device_module(FIRST)
    model = nn.Sequential(nn.Linear(20, 64), nn.BatchNorm1d(64), nn.Dropout(), nn.Linear(64, 1)).to(FIRST)
    optimizer = torch.optim.AdamW(model.parameters(), foreach=False)
    samples = torch.randn(8 * 96, 20)
    batches = DataLoader(samples, 8) if has_loader else samples.to(FIRST).split(8)

    fast_steps = []
    with loscar.attach(processes.server("--min-workers", "1", "--split-work").address) as run:
        for step, batch in enumerate(batches):
            inputs = batch.to(FIRST, non_blocking=True)
            (model(inputs) - inputs[:, :1]).square().mean().backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()
            num_uploaded = gpu.uploaded_bytes()  # Since the previous call.
            if run.loop.call_record.is_fast:
                fast_steps.append(step)
                # The script's own copies may wait, and so does the saving of the optimizer after some seconds.
                assert [report for report in reports if report.where and "save_optimizers" not in report.where] == []
                assert step % 2 or num_uploaded == 0
            reports.clear()
        run.session.close()
    assert len(fast_steps) > 64


def test_workers_choose_the_device_and_rejoin_on_it(processes: Processes, tmp_path: Path) -> None:
    """The workers use default settings. One of them leaves and joins again."""
    server, reports_file = processes.server("--min-workers", "2"), tmp_path / "reports"

    def start(name: str) -> Process:
        flags = {"task": "tiny_task:Normalised", "name": name, "save-model": tmp_path / f"{name}.save-model"}
        arguments = [f"--{option}={value}" for option, value in flags.items()]
        return processes.loscar("join", server.address, *arguments, cwd=SCRIPTS, PRETEND_REPORTS=str(reports_file))

    def wait_for_rounds() -> None:
        last = status_of(server.address).round + 3
        wait_until(lambda: status_of(server.address).round > last, "three more rounds")

    first, second = start("first"), start("second")
    wait_for_rounds()
    first.signal(signal.SIGTERM)
    assert first.wait() == 128 + signal.SIGTERM, first.err
    first = start("first")
    first.wait_for_output("first joined run")
    wait_for_rounds()
    server.end_run()
    assert [first.wait(), second.wait()] == [0, 0], first.err + second.err
    models = [(tmp_path / f"{name}.save-model").read_bytes() for name in ("first", "second")]
    assert models[0] == models[1]
    reports = [pretend.Report(*line.split("\t")) for line in reports_file.read_text().splitlines()]
    assert reports
    # Each of the three processes reads the inputs of its first three steps, so that identical batches are noticed.
    others = [report for report in reports if "identical_batches" not in report.where]
    assert len(reports) - len(others) <= 3 * 3 * 4, "a step may have four inputs"
    assert_no_waits(others)


def read_loss(meter: LossMeter, loss: Tensor) -> None:
    meter._pending.append(loss.item())


def copy_without_an_event(copy: HostCopy, values: Tensor, positions: Any) -> None:
    host = torch.empty(values.shape).pin_memory()
    host.copy_(values, non_blocking=True)
    copy.pending_copies.append(PendingCopy(host, torch.Event(values.device), positions))


def upload_without_synchronization(values: Tensor, device: torch.device) -> Tensor:
    with torch.Stream(device):
        return values.pin_memory().to(device, non_blocking=True)


@pytest.mark.parametrize(
    ("owner", "name", "faulty", "message"),
    [
        (LossMeter, "add", read_loss, r"a step has waited aten::_local_scalar_dense in .*session\.report_loss"),
        (HostCopy, "add", copy_without_an_event, "are not finite"),
        (thread_mailbox, "copy_to_device", upload_without_synchronization, "unsynchronized streams: "),
    ],
    ids=["loss", "copy", "values"],
)
def test_injected_bug_is_detected(
    owner: Any, name: str, faulty: Any, message: str, processes: Processes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(owner, name, faulty)
    with pytest.raises((AssertionError, loscar.NonFiniteError), match=message):
        run(processes, SECOND)


@pytest.mark.parametrize("wait_interval", [1, FADE_IN_UPDATES + 1])
def test_scaling_fades_in_over_as_many_updates_as_on_a_cpu(wait_interval: int) -> None:
    weight = nn.Parameter(torch.ones(8, device=FIRST))
    weight.grad = torch.ones(8, device=FIRST)
    optimizer = torch.optim.AdamW([weight], 1.0)
    scaler = OptimizerScaler(optimizer, missed_steps=0)
    for update in range(FADE_IN_UPDATES + 2):
        if update % wait_interval == 0:
            torch.cuda.synchronize()  # The script reads its loss.
        torch.cuda.queue_work(0.05)  # The backward pass is still running.
        with ExitStack() as undo:
            scale_update(optimizer, scaler.plan(optimizer, rate_factor=4.0, own_stride=2.0), undo)
            rate = optimizer.param_groups[0]["lr"]
    assert rate == 4.0


def test_range_of_channels_last_weights_is_read_and_written_without_uploading_indices() -> None:
    layers = nn.Sequential(nn.Conv2d(5, 7, 3), nn.Conv2d(250, 256, 3))  # The second weight needs two chunks.
    expected = nn.utils.parameters_to_vector(layers.parameters()).detach().numpy()
    model = FlatModel(layers.to(memory_format=torch.channels_last).to(FIRST))
    selected = slice(50, expected.size - 1000)
    torch.cuda.uploaded_bytes()  # This resets the counter.

    model.update_values(model.select(selected), lambda values, *_: -values)

    expected[selected] *= -1
    assert np.array_equal(model.read_parameters(), expected)
    assert torch.cuda.uploaded_bytes() == 0


@pytest.mark.parametrize("num_warm_up_steps", [0, 3])
@pytest.mark.parametrize("splits_work", [True, False])
def test_capture_of_a_cuda_graph_is_refused(
    num_warm_up_steps: int, splits_work: bool, processes: Processes, monkeypatch: pytest.MonkeyPatch
) -> None:
    model = nn.Linear(2, 2).to(FIRST)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)

    def train(address: str) -> None:
        with loscar.attach(address):
            for step in range(num_warm_up_steps + 1):
                monkeypatch.setattr(torch.cuda, "is_current_stream_capturing", (step == num_warm_up_steps).__bool__)
                model(torch.ones(2, device=FIRST)).sum().backward()
                optimizer.step()

    with pytest.raises(loscar.ConfigError, match="captures its training in a CUDA graph"):
        train(processes.server("--min-workers", "1", *["--split-work"] * splits_work).address)


@pytest.mark.filterwarnings("ignore:`torch.jit.script_method` is")
def test_inductor_expects_no_backward_pass_after_a_skipped_one(
    processes: Processes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The manager of CUDA graphs is Inductor's own, but without its memory pool, which needs a real GPU."""
    trees = importlib.import_module(CUDA_GRAPH_TREES)
    manager = object.__new__(trees.CUDAGraphTreeManager)
    manager.running_forwards_with_pending_backwards = False
    monkeypatch.setattr(trees.get_container(0), "tree_manager", manager)
    assign_odd_steps(monkeypatch, 8)
    weight = nn.Parameter(torch.ones(2, device=FIRST))
    weight.register_hook(lambda _: manager.set_to_running_backward())
    model = nn.ParameterList([weight])
    optimizer = torch.optim.SGD(model.parameters(), 0.1)

    with loscar.attach(processes.server("--min-workers", "1", "--split-work").address) as run:
        for _ in range(8):
            assert not manager.running_forwards_with_pending_backwards
            manager.running_forwards_with_pending_backwards = True
            weight.square().sum().backward()
            optimizer.step()
        assert run.loop.position.num_skipped
        run.session.close()


@pytest.mark.filterwarnings("ignore")
def test_trainer_with_float16_survives_a_skipped_first_step(
    processes: Processes, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    transformers = pytest.importorskip("transformers")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)
    monkeypatch.setattr(MicroBatchCursor, "is_own", lambda _, step, *__: step % 2 == 1)

    class Model(nn.Linear):
        def forward(self, x: Tensor) -> Any:
            return {"loss": super().forward(x).square().mean()}

    arguments = transformers.TrainingArguments(max_steps=6, fp16=True, save_strategy="no", report_to="none")
    trainer = transformers.Trainer(Model(2, 2), arguments, train_dataset=[{"x": torch.ones(2)}] * 8)
    assert trainer.accelerator.scaler.is_enabled()
    with loscar.attach(processes.server("--min-workers", "1", "--split-work").address):
        assert trainer.train().global_step == 6


def test_frozen_shard_that_is_offloaded_is_gathered_on_the_device(monkeypatch: pytest.MonkeyPatch) -> None:
    """NCCL accepts no tensors on the CPU."""
    gathered_on = []
    gather = DTensor.full_tensor
    monkeypatch.setattr(DTensor, "full_tensor", lambda shard: gathered_on.append(shard.device) or gather(shard))
    with ExitStack() as undo:
        torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
        undo.callback(torch.distributed.destroy_process_group)
        model = nn.Sequential(nn.Linear(4, 4).requires_grad_(False), nn.Linear(4, 4))
        fully_shard(model, mesh=init_device_mesh(FIRST.type, (1,)), offload_policy=CPUOffloadPolicy(pin_memory=False))
        assert model[0].weight.is_cpu
        FlatModel(model)
    assert {device.type for device in gathered_on} == {FIRST.type}
