"""Very large models: nothing takes a second one's memory, and what waits in a file is not lost."""

from __future__ import annotations

import sys
import tracemalloc
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from scripted_server import RUN, Desk
from torch import nn

from loscar._torch.flat_model import FlatModel
from loscar_core.array_pool import ArrayPool
from loscar_core.compression.dtypes import WireDtype, encode
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.sizes import MemoryLimits, Sizes
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server.machine import ServerMachine
from loscar_core.worker.machine import WorkerEngine
from loscar_lab.simulator.worker import SimulatedSync
from loscar_proto.formats.model_file import model_file_bytes, save_model
from loscar_proto.system.memory import allocate_in_temp_file_or_warn
from loscar_server.checkpoint import CheckpointStore, read_checkpoint

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="elsewhere nothing waits in files")

SIZE = 1 << 20
SIZES = Sizes(
    max_partial_catch_up=0,
    snapshot_chunk_size=1 << 12,
    max_snapshot_growth=1,
    memory=MemoryLimits(large_model_size=1 << 10, very_large_model_size=1),
)
RANGES: dict[str, Any] = {"selection": SelectionKind.RANGE, "density": 1 / 32, "wire_dtype": WireDtype.INT4}


@contextmanager
def at_most(most_bytes: float) -> Iterator[None]:
    """The block takes so much memory of Python and NumPy."""
    tracemalloc.start()
    try:
        yield
        assert tracemalloc.get_traced_memory()[1] <= most_bytes
    finally:
        tracemalloc.stop()


class Pair:
    """A run in which peer 1 moves the consensus, and a real worker that takes no steps."""

    def __init__(self, dtype: torch.dtype) -> None:
        self.model = nn.ParameterList([torch.ones(SIZE, dtype=dtype)])
        view = FlatModel(self.model, sizes=SIZES)
        self.desk = Desk(dimension=SIZE, config=RANGES | {"local_steps": None}, sizes=SIZES)
        self.desk.layout, self.desk.vector = view.layout, np.linspace(1, 2, SIZE, dtype=np.float32)
        self.desk.start(1)
        state = view.layout, view.read_parameters(), view.read_buffers()
        engine = WorkerEngine("w", b"w" * 16, *state, sizes=SIZES, array_pool=ArrayPool(allocate_in_temp_file_or_warn))
        self.worker = SimulatedSync(view, engine, lambda _: None, clock=lambda: 0.0)
        self.peer = 1
        self.connect()
        assert self.worker.try_join()

    def connect(self, slices: int = SIZE) -> None:
        self.peer += 1
        self.desk.send(self.peer, self.worker.engine.make_hello())
        self.read(slices)

    def read(self, slices: int = SIZE) -> None:
        while slices and (messages := self.desk.sent.pop(self.peer, [])):
            for message in messages:
                self.worker.receive(message)
            self.desk.drained(self.peer)
            slices -= 1

    def rounds(self, count: int) -> None:
        for _ in range(count):
            self.desk.contribute(1, 0.3 + self.desk.round / 100)
            self.desk.drained(1)
            self.desk.sent[1].clear()
            self.read()

    @property
    def consensus(self) -> torch.Tensor:
        assert self.desk.machine.replica is not None
        return torch.from_numpy(self.desk.machine.replica.vector)


@pytest.mark.parametrize("missed", [2, 40])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16], ids=str)
def test_a_worker_comes_back_without_a_second_model(dtype: torch.dtype, missed: int) -> None:
    pair = Pair(dtype)
    pair.rounds(1)
    pair.worker.primary.merge_pending()
    own = pair.model[0].detach().float() - pair.consensus.to(dtype).float()
    pair.desk.drop(pair.peer)
    pair.rounds(missed)
    pair.worker.engine.anchor.checksums()
    with at_most(0.25 * 4 * SIZE):
        pair.connect(slices=100)
        pair.desk.drop(pair.peer)
        pair.desk.sent.clear()
        pair.connect()  # for the rest
    pair.worker.primary.merge_pending()
    exact = own == 0
    assert exact.float().mean() > 0.9
    np.testing.assert_array_equal(pair.worker.engine.anchor.vector, pair.consensus)
    torch.testing.assert_close(pair.model[0].detach()[exact], pair.consensus.to(dtype)[exact], rtol=1e-4, atol=0)


@pytest.mark.parametrize("room", [True, False])
def test_averages_wait_for_a_long_step_in_files(room: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path if room else tmp_path / "gone"))
    pair = Pair(torch.float32)
    with at_most((0.5 if room else 1.7) * 4 * SIZE):  # with the server's; sums of averages are float32
        pair.rounds(70)
    assert (str(tmp_path) in Path("/proc/self/maps").read_text(encoding="utf-8")) is room
    pair.worker.primary.merge_pending()
    torch.testing.assert_close(pair.model[0].detach(), pair.consensus, rtol=0.01, atol=0)
    pair.rounds(1)
    assert str(tmp_path) not in Path("/proc/self/maps").read_text(encoding="utf-8")


def test_contributions_wait_for_a_late_one_as_they_were_sent() -> None:
    def consensus(sizes: Sizes, models: float) -> bytes:
        desk = Desk(dimension=SIZE, config=RANGES, sizes=sizes).start(*range(16))
        assert desk.machine.open_round is not None
        parts, rng = desk.machine.open_round.buckets, np.random.default_rng(0)
        with at_most(models * 4 * SIZE):
            for peer in reversed(range(16)):
                for part in parts:
                    size = part.size // (1 + peer % 2)  # of a message
                    for offset in range(0, part.size, size):
                        values = encode(rng.standard_normal(size, np.float32), WireDtype.INT4)
                        desk.send(peer, desk.contribution(part=part.index, offset=offset, values=values))
        assert desk.machine.replica is not None
        assert desk.round == 1
        return desk.machine.replica.vector.tobytes()

    assert consensus(SIZES, 0.25) == consensus(
        replace(SIZES, memory=replace(SIZES.memory, very_large_model_size=SIZE + 1)), 1.0
    )


def test_a_checkpoint_takes_no_memory_until_the_run_goes_on_from_it(tmp_path: Path) -> None:
    desk = Desk(dimension=16 * SIZE, config=RANGES, limits={"min_workers": 1}).start(1)
    desk.contribute(1, 8.0)
    *_, state = desk.machine.iter_saved_state()
    assert state is not None
    checkpoints = CheckpointStore(tmp_path)
    path = checkpoints.write(state)
    checkpoints.close()
    with at_most(0.1 * desk.vector.nbytes):
        desk.machine = ServerMachine(RunConfig(), desk.machine.limits, RUN, desk.now, read_checkpoint(path))
    desk.hello(2)
    while desk.member(2).replication.transfer is not None:
        desk.drained(2)
    desk.ready(2)
    desk.contribute(2, 8.0)
    assert desk.round == 2
    assert str(path) not in Path("/proc/self/maps").read_text(encoding="utf-8"), "its room on the disk would stay taken"
    np.testing.assert_array_equal(read_checkpoint(path).replica.vector, state.replica.vector)


def test_a_model_is_saved_without_a_copy(tmp_path: Path) -> None:
    model = nn.Sequential(nn.Linear(4099, 4096), nn.BatchNorm1d(3)).bfloat16()
    view, path = FlatModel(model), tmp_path / "model.safetensors"
    vector = view.read_parameters() * np.float32(1.0001)  # as precise as a server has it
    with at_most(0.25 * vector.nbytes):
        save_model(path, view.layout, vector, view.read_buffers())
    saved = load_file(path)
    torch.testing.assert_close(saved, dict(model.float().state_dict()), rtol=0, atol=0)
    assert model_file_bytes(view.layout) == sum(tensor.nbytes for tensor in saved.values())
