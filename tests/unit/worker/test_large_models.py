"""Tests that very large models never need memory for a second copy, and that data spilled to disk is not lost."""

from __future__ import annotations

import sys
import tracemalloc
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import fields, replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from loscar._torch.flat_model import FlatModel
from loscar.simulation import SimulatedSync
from loscar_core.array_pool import ArrayPool
from loscar_core.compression.dtypes import WireDtype, encode
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.model_size_policy import MemoryPolicy
from loscar_core.protocol.transfer_sizes import MemoryLimits, TransferSizes
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server.state_machine import ServerStateMachine
from loscar_core.system.memory import allocate_in_temp_file_or_warn
from loscar_core.worker.replica import UnreadParameters, WorkerReplica
from loscar_core.worker.state_machine import WorkerStateMachine
from loscar_proto.formats.model_file import model_file_bytes, save_model
from loscar_server.checkpoint import CheckpointStore, read_checkpoint
from tests.harness.protocol.scripted_server import RUN_ID, ScriptedServer
from tests.harness.protocol.session_engine import merge_pending

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="spilling to disk needs Linux")

SIZE = 1 << 20
SIZES = TransferSizes(
    snapshot_chunk_size=1 << 12,
    max_snapshot_growth=1,
    memory=MemoryLimits(large_model_size=1 << 10, very_large_model_size=1),
)
RANGES: dict[str, Any] = {"selection": SelectionKind.RANGE, "density": 1 / 32, "wire_dtype": WireDtype.INT4}


@contextmanager
def assert_peak_memory(max_bytes: float) -> Iterator[None]:
    """Assert that Python and NumPy allocate at most `max_bytes` at a time within the block."""
    tracemalloc.start()
    try:
        yield
        assert tracemalloc.get_traced_memory()[1] <= max_bytes
    finally:
        tracemalloc.stop()


class Pair:
    """A run in which peer 1 changes the global model, and a real worker that takes no steps."""

    def __init__(self, dtype: torch.dtype, sizes: TransferSizes = SIZES) -> None:
        self.model = nn.ParameterList([torch.ones(SIZE, dtype=dtype)])
        view = FlatModel(self.model, sizes=sizes)
        self.driver = ScriptedServer(num_parameters=SIZE, config=RANGES | {"local_steps": None}, sizes=sizes)
        self.driver.layout, self.driver.vector = view.layout, np.linspace(1, 2, SIZE, dtype=np.float32)
        self.driver.start(1)
        state = view.layout, view.read_parameters(), view.read_buffers()
        engine = WorkerStateMachine(
            "w", b"w" * 16, *state, sizes=sizes, array_pool=ArrayPool(allocate_in_temp_file_or_warn)
        )
        self.worker = SimulatedSync(view, engine, lambda _: None, clock=lambda: 0.0)
        self.peer = 1
        self.connect()
        assert self.worker.try_join()

    def connect(self, max_reads: int = SIZE) -> None:
        self.peer += 1
        self.driver.send(self.peer, self.worker.engine.make_hello())
        self.read(max_reads)

    def read(self, max_reads: int = SIZE) -> None:
        while max_reads and (messages := self.driver.sent.pop(self.peer, [])):
            for message in messages:
                self.worker.receive(message)
            self.driver.drained(self.peer)
            max_reads -= 1

    def rounds(self, count: int) -> None:
        for _ in range(count):
            self.driver.contribute(1, 0.3 + self.driver.round / 100)
            self.driver.drained(1)
            self.driver.sent[1].clear()
            self.read()

    @property
    def global_model(self) -> torch.Tensor:
        assert self.driver.machine.replica is not None
        return torch.from_numpy(self.driver.machine.replica.vector)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("dtype", "missed", "replays"),
    [
        (torch.float32, 2, False),
        (torch.float32, 2, True),
        (torch.float32, 40, True),
        (torch.bfloat16, 2, True),
        (torch.bfloat16, 40, False),
        (torch.float16, 2, False),
    ],
    ids=str,
)
def test_worker_catches_up_without_a_second_copy_of_the_model(dtype: torch.dtype, missed: int, replays: bool) -> None:
    pair = Pair(dtype, replace(SIZES, memory=replace(SIZES.memory, aggregate_log_fraction=1 / 8 if replays else 0)))
    pair.rounds(1)
    merge_pending(pair.worker.primary)
    difference = pair.model[0].detach().float() - pair.global_model.to(dtype).float()
    pair.driver.drop(pair.peer)
    pair.rounds(missed)
    pair.worker.engine.replica.checksum()
    with assert_peak_memory(0.25 * 4 * SIZE):
        pair.connect(max_reads=100)
        pair.driver.drop(pair.peer)
        pair.driver.sent.clear()
        pair.connect()  # Receive the rest.
    merge_pending(pair.worker.primary)
    exact = difference == 0
    assert exact.float().mean() > 0.9
    np.testing.assert_array_equal(pair.worker.engine.replica.vector, pair.global_model)
    torch.testing.assert_close(pair.model[0].detach()[exact], pair.global_model.to(dtype)[exact], rtol=1e-4, atol=0)


@pytest.mark.extended
@pytest.mark.parametrize("can_spill", [True, False])
def test_aggregates_are_spilled_to_disk_during_a_long_step(
    can_spill: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path if can_spill else tmp_path / "gone"))
    pair = Pair(torch.float32)
    with assert_peak_memory((0.5 if can_spill else 1.7) * 4 * SIZE):  # Includes the server and float32 sums.
        pair.rounds(70)
    assert (str(tmp_path) in Path("/proc/self/maps").read_text(encoding="utf-8")) is can_spill
    merge_pending(pair.worker.primary)
    torch.testing.assert_close(pair.model[0].detach(), pair.global_model, rtol=0.01, atol=0)
    pair.rounds(1)
    assert str(tmp_path) not in Path("/proc/self/maps").read_text(encoding="utf-8")


def test_contributions_stay_encoded_while_waiting_for_a_late_worker() -> None:
    driver = ScriptedServer(num_parameters=SIZE, config=RANGES, sizes=SIZES).start(*range(16))
    assert driver.machine.current_round is not None
    buckets, rng = driver.machine.current_round.buckets, np.random.default_rng(0)
    with assert_peak_memory(0.25 * 4 * SIZE):
        for peer in reversed(range(16)):
            for bucket in buckets:
                values = encode(rng.standard_normal(bucket.size, np.float32), WireDtype.INT4)
                driver.send(peer, driver.contribution(bucket=bucket.index, values=values))
    assert driver.round == 1


def test_memory_policy_has_at_most_eight_fields() -> None:
    """Each field doubles the code paths that depend on a model's size."""
    assert len(fields(MemoryPolicy)) <= 8


@pytest.mark.extended
def test_checkpoint_is_memory_mapped_until_the_run_resumes(tmp_path: Path) -> None:
    driver = ScriptedServer(num_parameters=16 * SIZE, config=RANGES, limits={"min_workers": 1}).start(1)
    driver.contribute(1, 8.0)
    *_, state = driver.machine.iter_saved_state()
    assert state is not None
    checkpoints = CheckpointStore(tmp_path)
    path = checkpoints.write(state)
    checkpoints.close()
    with assert_peak_memory(0.1 * driver.vector.nbytes):
        driver.machine = ServerStateMachine(
            RunConfig(), driver.machine.limits, RUN_ID, driver.now, read_checkpoint(path)
        )
    driver.hello(2, "w1")
    driver.wait_for_start_delay()
    while driver.member(2).replication.transfer is not None:
        driver.drained(2)
    driver.ready(2)
    driver.contribute(2, 8.0)
    assert driver.round == 2
    assert str(path) not in Path("/proc/self/maps").read_text(encoding="utf-8"), "its disk space would stay in use"
    np.testing.assert_array_equal(read_checkpoint(path).replica.vector, state.replica.vector)


def test_a_model_is_saved_without_a_copy(tmp_path: Path) -> None:
    model = nn.Sequential(nn.Linear(4099, 4096), nn.BatchNorm1d(3)).bfloat16()
    view, path = FlatModel(model), tmp_path / "model.safetensors"
    vector = view.read_parameters() * np.float32(1.0001)  # The server has full precision.
    with assert_peak_memory(0.25 * vector.nbytes):
        save_model(path, view.layout, vector, view.read_buffers())
    saved = load_file(path)
    torch.testing.assert_close(saved, dict(model.float().state_dict()), rtol=0, atol=0)
    assert model_file_bytes(view.layout) == sum(tensor.nbytes for tensor in saved.values())


def test_replica_of_a_new_worker_allocates_no_vector() -> None:
    parameters = UnreadParameters(checksum=0, read=lambda: np.ones(1 << 20, np.float32))
    tracemalloc.start()
    try:
        replica = WorkerReplica.from_unread(parameters, 1 << 20, np.empty(0, np.float32))
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert replica.vector.size == 1 << 20
    assert peak_bytes < 1 << 20
