"""Tests of server checkpoints: atomic writes, choosing the newest intact file, and resuming from it."""

from __future__ import annotations

import asyncio
import errno
import json
import logging
import math
import os
import resource
import shutil
import signal
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import save

from loscar_core.compression.dtypes import WireDtype
from loscar_core.errors import ConfigError, LoscarError, ResourceError, RunMismatchError
from loscar_core.protocol.checkpoint import SavedState
from loscar_core.protocol.config import RunConfig, run_id_from_name
from loscar_core.protocol.messages import AggregateChunk
from loscar_core.protocol.position import Position
from loscar_core.protocol.round_plan import RoundKind
from loscar_core.protocol.transfer_sizes import TransferSizes
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server.config import ServerLimits
from loscar_core.server.state import ServerPhase
from loscar_core.server.state_machine import ServerStateMachine
from loscar_proto.formats.checkpoint import encode_server_state
from loscar_proto.rpc.admin_client import AdminClient
from loscar_proto.rpc.auth import ClientSecurity
from loscar_server.checkpoint import CheckpointStore, read_checkpoint
from loscar_server.config import ServerOptions
from loscar_server.process import ServerProcess
from loscar_server.service import ParameterService
from tests.harness.processes.commands import DEADLINE_S, Processes, free_port, status_of, wait_until
from tests.harness.processes.stepped_worker import SteppedWorker
from tests.harness.protocol.scripted_server import ScriptedServer
from tests.harness.protocol.slow_link import SLOW_S, SlowLink
from tests.harness.protocol.small_sizes import SMALL

SPARSE: dict[str, Any] = {
    "selection": SelectionKind.SWEEP,
    "density": 0.25,
    "wire_dtype": WireDtype.BFLOAT16,
    "seed": 7,
}
VALUES = (0.1, 1 / 3, -2.7, 1e-3, 5.55, 0.7, -0.123, 9.1)


def contribute(server: ScriptedServer, rounds: int) -> ScriptedServer:
    for _ in range(rounds):
        for peer in (1, 2):
            server.contribute(peer, VALUES[server.round % len(VALUES)] * peer)
        for peer in (1, 2):
            server.drained(peer)
    return server


def trained_server(rounds: int = 5, sizes: TransferSizes = TransferSizes()) -> ScriptedServer:
    """Return a server in the middle of a run whose aggregates are quantized."""
    return contribute(ScriptedServer(num_parameters=40, buffer_size=3, config=SPARSE, sizes=sizes).start(1, 2), rounds)


def state_of(machine: ServerStateMachine) -> SavedState:
    *_, saved = machine.iter_saved_state()
    assert saved is not None
    return saved


def states_equal(a: SavedState, b: SavedState) -> bool:
    one, other = encode_server_state(a), encode_server_state(b)
    return one.keys() == other.keys() and all(one[name].tobytes() == other[name].tobytes() for name in one)


@contextmanager
def open_store(directory: Path, keep: int = 3) -> Iterator[CheckpointStore]:
    checkpoints = CheckpointStore(directory, keep)
    try:
        yield checkpoints
    finally:
        checkpoints.close()


@pytest.fixture(scope="module")
def two_states() -> list[SavedState]:
    """An older and a newer state of one run."""
    server = trained_server(4)
    older = state_of(server.machine)
    return [older, state_of(contribute(server, 1).machine)]


# --- files --------------------------------------------------------------------------------------------------


def test_state_round_trips_bit_for_bit(tmp_path: Path, two_states: list[SavedState]) -> None:
    for saved in two_states:
        assert saved.residual is not None
        assert saved.residual.any()
    with open_store(tmp_path / "a" / "new" / "one") as checkpoints:
        for saved in two_states:
            path = checkpoints.write(saved)
            assert states_equal(read_checkpoint(path), saved)
        newest = checkpoints.load_newest()
        assert newest is not None
        assert states_equal(newest, two_states[1])
        assert newest.replica.vector.flags.writeable


def test_state_without_buffers_and_residual_round_trips(tmp_path: Path) -> None:
    server = ScriptedServer(num_parameters=9).start(1, 2)
    contribute(server, 1)
    saved = state_of(server.machine)
    assert saved.residual is None
    with open_store(tmp_path) as checkpoints:
        assert states_equal(read_checkpoint(checkpoints.write(saved)), saved)


def test_only_newest_checkpoints_are_kept(tmp_path: Path) -> None:
    server = trained_server(1)
    with open_store(tmp_path, keep=2) as checkpoints:
        for _ in range(4):
            checkpoints.write(state_of(contribute(server, 1).machine))
        assert [p.name for p in checkpoints.list_paths()] == [
            "state-000001-000000000005.safetensors",
            "state-000001-000000000004.safetensors",
        ]
        later = replace(state_of(server.machine), term=2)
        later.replica.position = Position(1, 1)  # A new process resumed from an earlier round.
        assert checkpoints.write(later) == checkpoints.list_paths()[0]
        assert len(checkpoints.list_paths()) == 2


def test_damaged_newer_files_do_not_evict_new_checkpoint(tmp_path: Path, two_states: list[SavedState]) -> None:
    """Damaged files of a later term stay on disk and do not count toward the limit."""
    with open_store(tmp_path, keep=2) as checkpoints:
        for round_ in (7, 8):
            (tmp_path / f"state-000009-{round_:012d}.safetensors").write_bytes(b"torn")
        written = [checkpoints.write(s) for s in two_states]
        assert set(written) < set(checkpoints.list_paths())
        newest = checkpoints.load_newest()
        assert newest is not None
        assert newest.replica.position == two_states[1].replica.position


def test_large_terms_are_ordered_numerically(tmp_path: Path, two_states: list[SavedState]) -> None:
    """A single Hello message can raise the term of a run by a large amount."""
    with open_store(tmp_path, keep=2) as checkpoints:
        for term in (1, 999_999, 1_000_000, 10**10):
            written = checkpoints.write(replace(two_states[0], term=term))
            assert checkpoints.list_paths()[0] == written
        assert len(checkpoints.list_paths()) == 2
        newest = checkpoints.load_newest()
        assert newest is not None
        assert newest.term == 10**10


def test_full_disk_evicts_oldest_checkpoint(
    tmp_path: Path, two_states: list[SavedState], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The disk holds only as many files as are kept. The last intact checkpoint is never deleted."""
    capacity = 3

    def fsync(file: int) -> None:
        if len(list(tmp_path.glob("state-*"))) > capacity:
            raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "fsync", fsync)
    with open_store(tmp_path, keep=3) as checkpoints:
        for term in range(1, 7):
            written = checkpoints.write(replace(two_states[0], term=term))
            assert [p == written for p in checkpoints.list_paths()] == [True, False, False][:term]
        (tmp_path / "state-000009-000000000001.safetensors").write_bytes(b"torn")
        capacity = 1
        with pytest.raises(OSError, match="No space left"):
            checkpoints.write(replace(two_states[0], term=7))
        assert checkpoints.list_paths() == [written]
        assert states_equal(read_checkpoint(written), replace(two_states[0], term=6))


def test_incremental_copy_is_consistent_with_one_commit() -> None:
    """Each step copies one block, and the result includes the rounds that were committed in between."""
    server = trained_server(5, TransferSizes(checkpoint_block_size=4))
    copying = server.machine.iter_saved_state()
    for _ in range(10):
        assert next(copying) is None
        contribute(server, 1)
    saved = next(copying)
    assert saved is not None
    assert saved.replica.position == server.position == Position(1, 15)
    assert states_equal(saved, state_of(server.machine))
    before = saved.replica.vector.tobytes()
    contribute(server, 1)
    assert next(copying, None) is None
    assert saved.replica.vector.tobytes() == before


@pytest.mark.skipif(sys.platform != "linux", reason="elsewhere the copy is in memory")
def test_copy_of_large_model_uses_no_anonymous_memory(tmp_path: Path) -> None:
    """The copy is backed by a file, whose pages the kernel can write to disk at any time."""

    def anonymous_bytes() -> int:
        status = Path("/proc/self/status").read_text(encoding="utf-8")
        return 1024 * int(status.split("RssAnon:")[1].split()[0])

    with open_store(tmp_path) as checkpoints:
        before, files = anonymous_bytes(), list(tmp_path.iterdir())
        copy = checkpoints.allocate_file_backed_array(1 << 25)
        assert copy is not None
        copy[:] = 1
        assert anonymous_bytes() - before < copy.nbytes / 10
        assert copy.sum() == copy.size
        assert list(tmp_path.iterdir()) == files


def test_straggler_residual_is_copied_like_parameters() -> None:
    """The residual is as large as the model, so it uses `allocate_copy`. After the run it is not copied at all."""
    scenario, allocated = SlowLink(), []
    scenario.run_until_straggler()
    scenario.run_for(5 * SLOW_S)

    def allocate(size: int) -> np.ndarray:
        allocated.append(np.empty(size, np.float32))
        return allocated[-1]

    def copied_into() -> list[int]:
        saved = asyncio.run(
            ParameterService(scenario.machine, None, lambda _: None, allocate_copy=allocate).copy_state()
        )
        assert saved is not None
        assert saved.residual is not None
        assert states_equal(saved, state_of(scenario.machine))
        return [id(saved.replica.vector), id(saved.residual)]

    assert copied_into() == list(map(id, allocated))
    scenario.stop()
    scenario.run_until_finished()
    assert copied_into() == [id(scenario.replica.vector), id(scenario.machine.residual)]


def test_allocate_copy_falls_back_to_memory_without_directory(tmp_path: Path) -> None:
    """Fetching the model must still work, because it may be the only way to save the run."""
    with open_store(tmp_path / "gone") as checkpoints:
        shutil.rmtree(checkpoints.directory)
        assert checkpoints.allocate_file_backed_array(1 << 25) is None  # The caller then copies it in memory.


def test_truncation_at_any_offset_is_detected(tmp_path: Path, two_states: list[SavedState]) -> None:
    with open_store(tmp_path) as checkpoints:
        path = checkpoints.write(two_states[0])
        data = path.read_bytes()
        for size in range(len(data)):
            path.write_bytes(data[:size])
            with pytest.raises(ConfigError):
                read_checkpoint(path)


def test_bit_flip_at_any_offset_is_detected(tmp_path: Path, two_states: list[SavedState]) -> None:
    with open_store(tmp_path) as checkpoints:
        path = checkpoints.write(two_states[0])
        data = path.read_bytes()
        unnoticed = 0
        for offset in range(len(data)):
            path.write_bytes(data[:offset] + bytes([data[offset] ^ 1 << offset % 8]) + data[offset + 1 :])
            try:
                loaded = read_checkpoint(path)
            except LoscarError:
                continue
            unnoticed += 1
            assert states_equal(loaded, two_states[0]), f"byte {offset}"
        assert unnoticed < 10, "only bytes outside the state, such as padding, may change unnoticed"


def invalid_files(two_states: list[SavedState]) -> dict[str, bytes]:
    return {
        "empty": b"",
        "zeros": bytes(5000),
        "text": b"hello " * 500,
        "other safetensors file": save({"vector": np.zeros(3, np.float32)}),
        "other safetensors file with metadata": save(
            {"vector": np.zeros(3, np.float32)}, {"crc": "[]", "loscar": "{}"}
        ),
        "a huge header": (1 << 60).to_bytes(8, "little") + b"{}",
    }


@pytest.mark.parametrize("damage", [*invalid_files([]), "directory", "torn"])
def test_damaged_checkpoint_falls_back_to_previous(
    damage: str, tmp_path: Path, two_states: list[SavedState], caplog: pytest.LogCaptureFixture
) -> None:
    with open_store(tmp_path) as checkpoints:
        checkpoints.write(two_states[0])
        path = checkpoints.write(two_states[1])
        if damage == "directory":
            path.unlink()
            path.mkdir()
        else:
            path.write_bytes(path.read_bytes()[:-1] if damage == "torn" else invalid_files(two_states)[damage])
        newest = checkpoints.load_newest()
        assert newest is not None
        assert states_equal(newest, two_states[0])
        assert [r.levelno for r in caplog.records] == [logging.WARNING]
        assert str(path) in caplog.text
        assert "trying the one before it" in caplog.text
        assert path.exists(), "the damaged file must be kept for inspection"


def test_other_files_are_left_alone(tmp_path: Path, two_states: list[SavedState]) -> None:
    for name in ("notes.txt", "state-1-2.safetensors", "model.safetensors", "other.part"):
        (tmp_path / name).write_text("mine")
    with open_store(tmp_path, keep=1) as checkpoints:
        assert checkpoints.load_newest() is None
        for saved in two_states:
            checkpoints.write(saved)
        assert len(checkpoints.list_paths()) == 1
    assert sorted(p.name for p in tmp_path.iterdir() if p.name[0] != "s" or "1-2" in p.name) == [
        "lock",
        "model.safetensors",
        "notes.txt",
        "other.part",
        "state-1-2.safetensors",
    ]


def test_two_servers_cannot_share_directory(tmp_path: Path) -> None:
    with open_store(tmp_path), pytest.raises(ConfigError, match="another server uses this directory"):
        CheckpointStore(tmp_path)
    with open_store(tmp_path):
        pass  # The first store has released the lock.


def test_unusable_directory_or_limit_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(ConfigError, match=r"checkpoints in .*file"):
        CheckpointStore(tmp_path / "file")
    with pytest.raises(ConfigError, match=r"checkpoints in .*: Not a directory"):
        CheckpointStore(tmp_path / "file" / "below")


WRITER = """
import sys
from pathlib import Path
import numpy as np
from dataclasses import replace
from loscar_core.protocol.position import Position
from loscar_server.checkpoint import CheckpointStore
checkpoints = CheckpointStore(Path(sys.argv[1]), max_checkpoints=3)
saved = checkpoints.load_newest()
values = np.resize(saved.replica.vector, 40)
while True:
    at = saved.replica.position
    saved.replica.position = Position(at.term, at.round + 1)
    saved.replica.vector[:] = at.round + 1
    checkpoints.write(saved)
    print(at.round + 1, flush=True)
"""


def test_kill_during_write_leaves_intact_checkpoint(
    processes: Processes, tmp_path: Path, two_states: list[SavedState]
) -> None:
    directory = tmp_path / "checkpoints"
    with open_store(directory) as checkpoints:
        checkpoints.write(two_states[0])
    for num_writes in (3, 4, 5, 6):
        writer = processes.python("-c", WRITER, str(directory))
        wait_until(lambda w=writer, n=num_writes: len(w.out.split()) >= n, "checkpoints are written")
        writer.signal(signal.SIGKILL)
        writer.wait()
        last_printed = int(writer.out.split()[-1])
        with open_store(directory) as checkpoints:
            loaded = checkpoints.load_newest()
            assert loaded is not None
            assert loaded.replica.position.round in (last_printed, last_printed + 1)
            assert (loaded.replica.vector == loaded.replica.position.round).all()
            assert len(checkpoints.list_paths()) <= checkpoints.max_checkpoints + 1, (
                "a kill before the cleanup may leave only one extra checkpoint"
            )
        assert not list(directory.glob("*.part"))


# --- resuming the server machine ----------------------------------------------------------------------------


def resumed_server(saved: SavedState) -> ScriptedServer:
    server = ScriptedServer(num_parameters=40, buffer_size=3, config=SPARSE)
    server.machine = ServerStateMachine(RunConfig(), server.machine.limits, b"x" * 16, server.now, saved)
    return server


def resume_with_new_workers(saved: SavedState, **config: Any) -> ScriptedServer:
    """Return a server that was restarted with the options `config`, and whose first round is open."""
    server = resumed_server(saved)
    server.machine.config = replace(server.machine.config, **config)
    assert server.machine.phase is ServerPhase.RECOVERING
    for peer in (1, 2):
        server.hello(peer)
    server.tick(server.now + 5)
    server.ready(1, 2)
    assert server.machine.phase is ServerPhase.RUNNING
    return server


def join_with_state(server: ScriptedServer, peer: int, saved: SavedState, **changes: Any) -> None:
    """Let a worker join whose replica is at the state `saved`."""
    replica = saved.replica
    server.hello(
        peer,
        term=saved.term,
        position=replica.position,
        digest=replica.digest,
        recent_rounds=replica.history.last(16),
        **changes,
    )


def test_resumed_server_produces_same_aggregates_as_original(two_states: list[SavedState], tmp_path: Path) -> None:
    """The bfloat16 aggregates match bit for bit, because the error-feedback residual is restored too."""
    original = trained_server(5)
    with open_store(tmp_path) as checkpoints:
        server = resume_with_new_workers(read_checkpoint(checkpoints.write(state_of(original.machine))))
    assert server.machine.run_id == original.machine.run_id
    assert server.position == original.position
    assert server.machine.term == original.machine.term + 1
    before = [len(d.received(1, AggregateChunk)) for d in (original, server)]
    for target in (original, server):
        contribute(target, 8)
    aggregates = [d.received(1, AggregateChunk)[n:] for d, n in zip((original, server), before, strict=True)]
    assert len(aggregates[0]) == 16  # Each round has one parameter bucket and one buffer bucket.
    assert aggregates[0] == aggregates[1]
    assert server.machine.replica is not None
    assert original.machine.replica is not None
    assert server.machine.replica.vector.tobytes() == original.machine.replica.vector.tobytes()
    assert server.position == Position(original.machine.term + 1, original.round)
    without = replace(state_of(trained_server(5).machine), residual=None)
    other = resume_with_new_workers(without)
    contribute(other, 8)
    assert other.received(1, AggregateChunk)[-16:] != aggregates[0], "the residual must affect the aggregates"


def test_resume_restores_run_time_and_config_but_allows_new_end() -> None:
    original = trained_server(3)
    original.tick(original.now + 50)
    saved = state_of(original.machine)
    server = resume_with_new_workers(saved, rounds=5)
    assert server.machine.config.wire_dtype is WireDtype.BFLOAT16
    assert server.machine.config.seed == 7
    assert server.machine.config.rounds == 5
    assert server.machine.handler.elapsed_s(server.now) == pytest.approx(saved.elapsed_s)
    contribute(server, 2)
    assert server.machine.current_round is not None
    assert server.machine.current_round.plan.kind is RoundKind.FINAL


def test_newer_worker_state_takes_precedence_over_checkpoint() -> None:
    original = trained_server(3)
    older = state_of(original.machine)
    newer = state_of(contribute(original, 2).machine)
    server = resumed_server(older)
    for peer in (1, 2):
        join_with_state(server, peer, newer)
    server.wait_for_start_delay()
    asked = [p for p in (1, 2) if any(type(m).__name__ == "SnapshotRequest" for m in server.sent[p])]
    assert len(asked) == 1
    assert server.machine.replica is None, "the checkpoint must not be used"


def test_checkpoint_takes_precedence_over_older_worker_state() -> None:
    original = trained_server(3)
    older = state_of(original.machine)
    newer = state_of(contribute(original, 2).machine)
    server = resumed_server(newer)
    join_with_state(server, 1, older)
    server.wait_for_start_delay()
    assert server.position == newer.replica.position
    assert server.machine.term == newer.term + 1


def test_new_term_exceeds_term_of_unreadable_checkpoint(tmp_path: Path, two_states: list[SavedState]) -> None:
    older, newer = two_states[0], replace(two_states[1], term=6)
    with open_store(tmp_path) as checkpoints:
        checkpoints.write(older)
        path = checkpoints.write(newer)
        path.write_bytes(b"")
        loaded = checkpoints.load_newest()
    assert loaded is not None
    assert loaded.replica.position == older.replica.position
    server = resume_with_new_workers(loaded)
    assert server.machine.term == 7, "term 6 has committed rounds and must not be reused"


# --- resuming the server process ----------------------------------------------------------------------------


def test_run_id_from_name_parses_hex_or_derives_16_bytes() -> None:
    assert run_id_from_name("00112233445566778899aabbccddeeFF") == bytes.fromhex("00112233445566778899aabbccddeeff")
    spaced = "0011223344556677 8899aabbccddeeff"[:32]
    for text in ("mine", spaced, "x" * 32, ""):
        assert len(run_id_from_name(text)) == 16


def running_process(directory: Path, every_s: float) -> ServerProcess:
    """Return an in-process server in the middle of a run with scripted peers."""
    limits = ServerLimits(worker_timeout_s=1e6)
    options = ServerOptions(listen="127.0.0.1:0", checkpoint_dir=directory, checkpoint_every_s=every_s, limits=limits)
    process = ServerProcess(options)
    server = scripted_driver(process)
    server.start(1, 2)
    contribute(server, 2)
    return process


def scripted_driver(process: ServerProcess) -> ScriptedServer:
    server = ScriptedServer(num_parameters=40, buffer_size=3, config=SPARSE)
    server.machine = process.service.machine
    server.now = time.monotonic()
    return server


class Disk:
    """Observes the checkpoint writes of this process, which block while `responsive` is cleared."""

    def __init__(self) -> None:
        self.states: list[SavedState] = []
        self.writing = threading.Event()
        self.responsive = threading.Event()
        self.responsive.set()

    @property
    def positions(self) -> list[Position]:
        return [state.replica.position for state in self.states]


@pytest.fixture
def disk(monkeypatch: pytest.MonkeyPatch) -> Disk:
    observed, write = Disk(), CheckpointStore.write

    def observed_write(self: CheckpointStore, state: SavedState) -> Path:
        observed.states.append(state)
        observed.writing.set()
        assert observed.responsive.wait(DEADLINE_S)
        return write(self, state)

    monkeypatch.setattr(CheckpointStore, "write", observed_write)
    return observed


@pytest.mark.parametrize(("later_rounds", "saved_rounds"), [(0, [2]), (3, [2, 5])])
def test_slow_write_does_not_block_server_and_writes_never_overlap(
    tmp_path: Path, disk: Disk, later_rounds: int, saved_rounds: list[int]
) -> None:
    """The server responds during a slow write. On shutdown, it waits for that write and then saves any newer state."""

    async def scenario() -> None:
        process = running_process(tmp_path, 0.05)
        address = await process.start()
        assert await asyncio.to_thread(disk.writing.wait, DEADLINE_S)
        contribute(scripted_driver(process), later_rounds)
        client = AdminClient(address, ClientSecurity())
        assert (await client.status()).round == 2 + later_rounds
        await client.close()
        closing = asyncio.create_task(process.close())
        done, _ = await asyncio.wait({closing}, timeout=0.3)
        assert not done, "the process would end in the middle of a write"
        assert len(disk.states) == 1, "a second write began during the first one"
        disk.responsive.set()
        await asyncio.wait_for(closing, DEADLINE_S)

    disk.responsive.clear()
    asyncio.run(scenario())
    assert disk.positions == [Position(1, round_) for round_ in saved_rounds]
    assert read_checkpoint(checkpoints_in(tmp_path)[-1]).replica.position == disk.positions[-1]
    assert not list(tmp_path.glob("*.part"))


def test_unchanged_state_is_not_written_again(tmp_path: Path, disk: Disk) -> None:
    async def scenario() -> None:
        process = running_process(tmp_path, 0.001)
        await process.start()
        for number in range(1, 6):
            await asyncio.to_thread(wait_until, lambda n=number: len(disk.states) >= n, "the checkpoint is written")
            contribute(scripted_driver(process), 1)
        await process.close()

    asyncio.run(scenario())
    assert disk.positions == [Position(1, round_) for round_ in range(2, 8)]


def test_periodic_checkpoint_is_skipped_during_final_rounds(tmp_path: Path, disk: Disk) -> None:
    """The final checkpoint follows soon. A periodic checkpoint is written only if the final rounds take long."""

    async def scenario() -> None:
        process = running_process(tmp_path, 3600)
        await process.start()
        saver = process._saver
        assert saver is not None
        saver._save_requested.set()
        await asyncio.to_thread(wait_until, lambda: saver.saved_position, "the checkpoint is written")
        server = scripted_driver(process)
        server.stop("it is enough")
        contribute(server, 1)
        assert process.service.machine.handler.aggregator is not None
        assert process.service.machine.handler.aggregator.is_final_round
        last = saver._write_task
        for saved_at, writes in (saver._saved_at_s, False), (-math.inf, True):
            saver._saved_at_s = saved_at
            saver._save_requested.set()
            await asyncio.to_thread(wait_until, lambda: not saver._save_requested.is_set(), "the request is handled")
            assert (saver._write_task is not last) == writes
        await process.close()

    asyncio.run(scenario())
    assert disk.positions == [Position(1, 2), Position(1, 3)]


def test_final_state_of_large_model_is_saved_after_its_last_final_round(tmp_path: Path) -> None:
    limits = ServerLimits(worker_timeout_s=1e6, sizes=SMALL)

    async def scenario() -> SavedState:
        process = ServerProcess(ServerOptions(listen="127.0.0.1:0", checkpoint_dir=tmp_path, limits=limits))
        await process.start()
        server = scripted_driver(process)
        server.start(1, 2)
        process.service._apply_effects(process.service.machine.request_stop("enough", server.now))
        while process.service.machine.phase is not ServerPhase.FINISHED:
            for peer in 1, 2:
                for message in [
                    server.contribution(bucket=p.index) for p in process.service.machine.current_round.buckets
                ]:  # type: ignore[union-attr]
                    process.service._apply_effects(process.service.machine.on_message(peer, message, server.now))
        await asyncio.wait_for(process.service.finished.wait(), DEADLINE_S)
        await process.close()
        return state_of(process.service.machine)

    state = asyncio.run(scenario())
    assert states_equal(read_checkpoint(*tmp_path.glob("state-*.safetensors")), state)


FLAGS = [
    "--density",
    "1",
    "--local-steps",
    "1",
    "--min-workers",
    "1",
    "--wire-dtype",
    "bfloat16",
    "--worker-timeout",
    "10m",
]


def checkpoints_in(directory: Path) -> list[Path]:
    return sorted(directory.glob("state-*.safetensors"))


def test_killed_server_resumes_from_newest_intact_checkpoint(processes: Processes, tmp_path: Path) -> None:
    """The server logs which checkpoint it uses. A new worker receives that model, and rounds and terms continue."""
    directory = tmp_path / "checkpoints"
    saving = ["--checkpoint-dir", str(directory), "--checkpoint-every", "100ms", "--keep-checkpoints", "2"]
    first = processes.server(*FLAGS, *saving)
    worker = SteppedWorker(first.address, "w")
    worker.train_until(lambda: len(checkpoints_in(directory)) == 2, "two checkpoints are written")
    first.signal(signal.SIGKILL)
    first.wait()
    worker.session.close()
    assert not list(directory.glob("*.part")) or len(checkpoints_in(directory)) >= 2

    before, newest = checkpoints_in(directory)[-2:]
    newest.write_bytes(newest.read_bytes()[:-3])
    expected = read_checkpoint(before)
    again = processes.server(
        *FLAGS, *saving, "--resume", "--recovery-timeout", "1s"
    )  # The end of the run waits for the first worker until the recovery timeout.
    assert f"checkpoint {newest} is damaged" in again.err
    assert f"resuming run {first.run_id} from its checkpoint at round {expected.replica.position.round}" in again.err
    assert again.run_id == first.run_id
    other = SteppedWorker(again.address, "another")
    assert other.vector().tobytes() == expected.replica.vector.tobytes()
    assert other.session.status.elapsed_s >= expected.elapsed_s
    other.train_until(lambda: status_of(again.address).round > expected.replica.position.round + 2, "rounds advance")
    status = status_of(again.address)
    assert status.term > expected.term
    again.end_run()
    other.train_until(lambda: other.session.finished, "the run ends")
    other.session.close()
    assert again.wait() == 0
    last = read_checkpoint(checkpoints_in(directory)[-1])
    assert last.replica.vector.tobytes() == other.vector().tobytes(), "the final model must be in a checkpoint"
    assert last.term == status.term
    assert len(checkpoints_in(directory)) == 2
    assert not list(directory.glob("*.part"))


@pytest.mark.parametrize(("number", "on_disk"), [(signal.SIGKILL, False), (signal.SIGTERM, True)])
def test_workers_waiting_for_start_join_replacement_server(
    processes: Processes, tmp_path: Path, number: signal.Signals, *, on_disk: bool
) -> None:
    """No run name is needed, because a worker that has not started training loses nothing by joining another run."""
    flags = [*FLAGS, "--min-workers", "2", "--rounds", "5"]
    flags += ["--checkpoint-dir", str(tmp_path / "checkpoints"), "--resume"] if on_disk else []
    first = processes.server(*flags)
    with ThreadPoolExecutor(2) as pool:
        waiting = pool.submit(SteppedWorker, first.address, "early")
        first.wait_for_output("early joined")
        first.signal(number)
        first.wait()
        second = processes.server(*flags, listen=first.address)
        assert (second.run_id == first.run_id) == on_disk
        workers = [f.result(DEADLINE_S) for f in (pool.submit(SteppedWorker, second.address, "late"), waiting)]
        for _ in pool.map(lambda w: w.train_until(lambda: w.session.finished, "the run ends"), workers):
            pass
    for worker in workers:
        worker.session.close()
    assert workers[0].vector().tobytes() == workers[1].vector().tobytes()


def test_run_resumes_without_any_checkpoint(processes: Processes, tmp_path: Path) -> None:
    """The directory records the run's identity, so the server can recover the state from the workers."""
    flags = [*FLAGS, "--checkpoint-dir", str(tmp_path / "checkpoints"), "--checkpoint-every", "1h", "--resume"]
    first = processes.server(*flags)
    worker = SteppedWorker(first.address, "w")
    worker.train_until(lambda: worker.round > 2, "rounds advance")
    first.signal(signal.SIGKILL)
    first.wait()
    second = processes.server(*flags, listen=first.address)
    worker_round = worker.round
    worker.train_until(
        lambda: status_of(second.address).round > worker_round, "the run resumes from the worker's round"
    )
    assert second.run_id == first.run_id
    worker.session.close()


def test_run_finishes_only_after_final_checkpoint_is_written(tmp_path: Path, disk: Disk) -> None:
    """Workers leave once the run has finished. Until then they hold the state, so a server crash loses nothing."""
    disk.responsive.clear()
    limits = ServerLimits(min_workers=1, heartbeat_s=0.05)
    config = RunConfig(density=1.0, local_steps=1, rounds=3)

    async def scenario() -> None:
        process = ServerProcess(ServerOptions("127.0.0.1:0", config=config, limits=limits, checkpoint_dir=tmp_path))
        address = await process.start()
        worker = await asyncio.to_thread(SteppedWorker, process.address, "w")
        training = asyncio.create_task(
            asyncio.to_thread(worker.train_until, lambda: worker.session.finished, "the run ends")
        )
        assert await asyncio.to_thread(disk.writing.wait, DEADLINE_S)
        for _ in range(3):
            before = worker.session.status.rtt_s
            await asyncio.to_thread(
                wait_until, lambda b=before: worker.session.status.rtt_s != b, "a heartbeat reply arrives"
            )
        client = AdminClient(address, ClientSecurity())
        assert not training.done()
        assert (await client.status()).phase == "running"
        live = process.service.machine.replica
        assert live is not None
        assert np.shares_memory(disk.states[-1].replica.vector, live.vector), "the final state must not be copied"
        disk.responsive.set()
        await training
        assert read_checkpoint(*tmp_path.glob("state-*")).replica.vector.tobytes() == worker.vector().tobytes()
        assert (await client.status()).phase == "finished"
        await client.close()
        await asyncio.to_thread(worker.session.close)
        await process.close()

    asyncio.run(scenario())


@pytest.mark.slow
def test_run_is_recovered_from_workers_if_no_checkpoint_is_intact(processes: Processes, tmp_path: Path) -> None:
    directory = tmp_path / "checkpoints"
    listen = f"127.0.0.1:{free_port()}"
    saving = ["--checkpoint-dir", str(directory), "--checkpoint-every", "100ms"]
    first = processes.server(*FLAGS, *saving, "--run-name", "mine", listen=listen)
    second = processes.server(*FLAGS, *saving, wait=False)
    worker = SteppedWorker(first.address, "w")
    worker.train_until(lambda: len(checkpoints_in(directory)) == 3, "checkpoints are written")
    assert second.wait() == 3
    assert "another server uses this directory" in second.err
    first.signal(signal.SIGKILL)
    first.wait()
    worker_round = worker.round
    without_resume = processes.server(*FLAGS, *saving, wait=False)
    assert without_resume.wait() == 3
    assert "continue it with --resume, or choose another directory" in without_resume.err
    # Start this server only after the previous one has exited, because each locks the directory briefly.
    other_run = processes.server(*FLAGS, *saving, "--resume", "--run-name", "yours", wait=False)
    assert other_run.wait() == 7
    assert "the checkpoint belongs to run mine, not yours" in other_run.err

    for path in checkpoints_in(directory):
        path.write_bytes(path.read_bytes()[:100])
    refused = processes.server(*FLAGS, *saving, "--resume", "--run-name", "mine", wait=False)
    assert refused.wait() == 3
    assert "no earlier one is intact" in refused.err
    assert f"or rename {directory}" in refused.err
    directory.rename(tmp_path / "damaged")
    again = processes.server(*FLAGS, *saving, "--resume", "--run-name", "mine", listen=listen)
    worker.train_until(lambda: worker.session.status.reconnects == 1, "the worker has reconnected")
    worker.train_until(lambda: status_of(again.address).round > worker_round, "the run resumes from the worker's round")
    assert "recovering round " in again.err
    assert worker.session.status.contributions["deferred"] == 0
    worker.session.close()


def test_checkpoint_failures_are_logged_and_training_continues(processes: Processes, tmp_path: Path) -> None:
    """First the disk is full (emulated with a file size limit), then the directory is deleted, then both are fixed."""
    directory = tmp_path / "checkpoints"
    server = processes.server(*FLAGS, "--checkpoint-dir", str(directory), "--checkpoint-every", "100ms")
    worker = SteppedWorker(server.address, "w", features=20_000)  # The checkpoint is much larger than the server's log.
    worker.train_until(lambda: checkpoints_in(directory), "a checkpoint is written")
    unlimited = resource.prlimit(server.pid, resource.RLIMIT_FSIZE, (100_000, resource.RLIM_INFINITY))
    worker.train_until(
        lambda: "no checkpoint could be written: File too large; training continues" in server.err, "the write fails"
    )
    good = checkpoints_in(directory)
    round_ = status_of(server.address).round
    worker.train_until(lambda: status_of(server.address).round > round_ + 3, "rounds advance")
    assert checkpoints_in(directory) == good
    read_checkpoint(good[-1])
    assert not list(directory.glob("*.part"))
    directory.rename(tmp_path / "moved")  # Deleting it would race with the next checkpoint.
    worker.train_until(
        lambda: "no checkpoint could be written: No such file or directory" in server.err, "the write fails again"
    )
    directory.mkdir()
    resource.prlimit(server.pid, resource.RLIMIT_FSIZE, unlimited)
    worker.train_until(lambda: checkpoints_in(directory), "a checkpoint is written again")
    assert json.loads(server.out)["listening"]
    worker.session.close()
    with pytest.raises(RunMismatchError):
        resume_as_another_run(directory)


@pytest.mark.parametrize("space_freed", [False, True], ids=["disk stays full", "space is freed while lingering"])
def test_failed_final_checkpoint_is_retried_until_exit(
    processes: Processes, tmp_path: Path, *, space_freed: bool
) -> None:
    directory = tmp_path / "checkpoints"
    server = processes.server(
        *FLAGS, "--rounds", "5", "--checkpoint-dir", str(directory), "--checkpoint-every", "100ms"
    )
    unlimited = resource.prlimit(server.pid, resource.RLIMIT_FSIZE, (100_000, resource.RLIM_INFINITY))
    worker = SteppedWorker(server.address, "w", features=20_000)
    worker.train_until(lambda: worker.session.finished, "the run ends")
    worker.session.close()
    server.wait_for_output("the final model could not be saved: File too large; retrying until this server exits")
    if space_freed:
        resource.prlimit(server.pid, resource.RLIMIT_FSIZE, unlimited)
        wait_until(lambda: checkpoints_in(directory), "the final model is saved")
    server.signal(signal.SIGTERM)  # Stop the server from lingering.
    assert server.wait() == (0 if space_freed else ResourceError.exit_code), server.err
    assert (f"is not in {directory}: only its workers may have it" in server.err) != space_freed


def resume_as_another_run(directory: Path) -> None:
    """Resume a copy of `directory` under another run name, and check that the failure releases the lock."""
    options = ServerOptions(checkpoint_dir=directory.with_name("copy"), resume=True, run_name="other")
    shutil.copytree(directory, directory.with_name("copy"), ignore=shutil.ignore_patterns("lock"))
    try:
        ServerProcess(options)
    finally:
        CheckpointStore(directory.with_name("copy")).close()
