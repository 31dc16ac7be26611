"""Checkpoints: whole or not at all, the newest intact one, and going on from it."""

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
import socket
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
import torch
from cluster import RUN, Cluster
from processes import DEADLINE_S, Processes, Server, status_of, wait_until
from safetensors.numpy import save
from scripted_server import Desk
from slow_link import SLOW_S, Road
from small_sizes import SMALL

import loscar
from loscar_core.compression.dtypes import WireDtype
from loscar_core.errors import ConfigError, LoscarError, ResourceError, RunMismatchError
from loscar_core.protocol.checkpoint import SavedState
from loscar_core.protocol.config import RunConfig, run_id_from_name
from loscar_core.protocol.history import Position
from loscar_core.protocol.messages import AggregateChunk
from loscar_core.protocol.round_plan import RoundKind
from loscar_core.protocol.sizes import Sizes
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server.config import ServerLimits
from loscar_core.server.machine import ServerMachine
from loscar_core.server.phases.handler import Phase
from loscar_proto.formats.checkpoint import encode_server_state
from loscar_proto.rpc.admin_client import Client
from loscar_proto.rpc.auth import ClientSecurity
from loscar_server.checkpoint import CheckpointStore, PartialCheckpoint, read_checkpoint
from loscar_server.config import ServerOptions
from loscar_server.process import ServerProcess
from loscar_server.service import ParameterService

SPARSE: dict[str, Any] = {
    "selection": SelectionKind.SWEEP,
    "density": 0.25,
    "wire_dtype": WireDtype.BFLOAT16,
    "seed": 7,
}
VALUES = (0.1, 1 / 3, -2.7, 1e-3, 5.55, 0.7, -0.123, 9.1)


def contribute(desk: Desk, rounds: int) -> Desk:
    for _ in range(rounds):
        for peer in (1, 2):
            desk.contribute(peer, VALUES[desk.round % len(VALUES)] * peer)
        for peer in (1, 2):
            desk.drained(peer)
    return desk


def trained(rounds: int = 5, sizes: Sizes = Sizes()) -> Desk:
    """A server in the middle of a run whose answers are quantised."""
    return contribute(Desk(dimension=40, statistics=3, config=SPARSE, sizes=sizes).start(1, 2), rounds)


def state_of(machine: ServerMachine) -> SavedState:
    *_, saved = machine.iter_saved_state()
    assert saved is not None
    return saved


def same(a: SavedState, b: SavedState) -> bool:
    one, other = encode_server_state(a), encode_server_state(b)
    return one.keys() == other.keys() and all(one[name].tobytes() == other[name].tobytes() for name in one)


@contextmanager
def opened(folder: Path, keep: int = 3) -> Iterator[CheckpointStore]:
    checkpoints = CheckpointStore(folder, keep)
    try:
        yield checkpoints
    finally:
        checkpoints.close()


@pytest.fixture(scope="module")
def two_states() -> list[SavedState]:
    """An older and a newer state of one run."""
    desk = trained(4)
    older = state_of(desk.machine)
    return [older, state_of(contribute(desk, 1).machine)]


# --- files --------------------------------------------------------------------------------------------------


def test_a_state_is_read_back_bit_for_bit(tmp_path: Path, two_states: list[SavedState]) -> None:
    for saved in two_states:
        assert saved.residual is not None
        assert saved.residual.any()
    with opened(tmp_path / "a" / "new" / "one") as checkpoints:
        for saved in two_states:
            path = checkpoints.write(saved)
            assert same(read_checkpoint(path), saved)
        newest = checkpoints.load_newest()
        assert newest is not None
        assert same(newest, two_states[1])
        assert newest.replica.vector.flags.writeable


def test_without_statistics_and_without_a_remainder(tmp_path: Path) -> None:
    desk = Desk(dimension=9).start(1, 2)
    contribute(desk, 1)
    saved = state_of(desk.machine)
    assert saved.residual is None
    with opened(tmp_path) as checkpoints:
        assert same(read_checkpoint(checkpoints.write(saved)), saved)


def test_the_newest_are_kept(tmp_path: Path) -> None:
    desk = trained(1)
    with opened(tmp_path, keep=2) as checkpoints:
        for _ in range(4):
            checkpoints.write(state_of(contribute(desk, 1).machine))
        assert [p.name for p in checkpoints.list_paths()] == [
            "state-000001-000000000005.safetensors",
            "state-000001-000000000004.safetensors",
        ]
        later = replace(state_of(desk.machine), term=2)
        later.replica.position = Position(1, 1)  # a new process went on from an earlier round
        assert checkpoints.write(later) == checkpoints.list_paths()[0]
        assert len(checkpoints.list_paths()) == 2


def test_what_is_newer_does_not_push_out_what_was_just_written(tmp_path: Path, two_states: list[SavedState]) -> None:
    """Damaged files of a later term stay where they are, and do not count."""
    with opened(tmp_path, keep=2) as checkpoints:
        for round_ in (7, 8):
            (tmp_path / f"state-000009-{round_:012d}.safetensors").write_bytes(b"torn")
        written = [checkpoints.write(s) for s in two_states]
        assert set(written) < set(checkpoints.list_paths())
        newest = checkpoints.load_newest()
        assert newest is not None
        assert newest.replica.position == two_states[1].replica.position


def test_any_term_has_its_place(tmp_path: Path, two_states: list[SavedState]) -> None:
    """One hello can move a run's term far ahead."""
    with opened(tmp_path, keep=2) as checkpoints:
        for term in (1, 999_999, 1_000_000, 10**10):
            written = checkpoints.write(replace(two_states[0], term=term))
            assert checkpoints.list_paths()[0] == written
        assert len(checkpoints.list_paths()) == 2
        newest = checkpoints.load_newest()
        assert newest is not None
        assert newest.term == 10**10


def test_the_oldest_makes_room_for_a_new_one(
    tmp_path: Path, two_states: list[SavedState], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The disk has room for those that are kept, and not for one more. The last intact one is never given up."""
    room = 3

    def fsync(file: int) -> None:
        if len(list(tmp_path.glob("state-*"))) > room:
            raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "fsync", fsync)
    with opened(tmp_path, keep=3) as checkpoints:
        for term in range(1, 7):
            written = checkpoints.write(replace(two_states[0], term=term))
            assert [p == written for p in checkpoints.list_paths()] == [True, False, False][:term]
        (tmp_path / "state-000009-000000000001.safetensors").write_bytes(b"torn")
        room = 1
        with pytest.raises(OSError, match="No space left"):
            checkpoints.write(replace(two_states[0], term=7))
        assert checkpoints.list_paths() == [written]
        assert same(read_checkpoint(written), replace(two_states[0], term=6))


def test_a_copy_in_pieces_is_of_one_commit() -> None:
    """However large the model, only so much is copied in one go; and what rounds change meanwhile is in it."""
    desk = trained(5, Sizes(checkpoint_block_size=4))
    copying = desk.machine.iter_saved_state()
    for _ in range(10):
        assert next(copying) is None
        contribute(desk, 1)
    saved = next(copying)
    assert saved is not None
    assert saved.replica.position == desk.position == Position(1, 15)
    assert same(saved, state_of(desk.machine))
    before = saved.replica.vector.tobytes()
    contribute(desk, 1)
    assert next(copying, None) is None
    assert saved.replica.vector.tobytes() == before


@pytest.mark.skipif(sys.platform != "linux", reason="elsewhere the copy is in memory")
def test_a_copy_of_a_large_model_takes_no_memory(tmp_path: Path) -> None:
    """What the system counts as the process's own. It can write the pages of a file to the disk whenever it likes."""

    def own() -> int:
        status = Path("/proc/self/status").read_text(encoding="utf-8")
        return 1024 * int(status.split("RssAnon:")[1].split()[0])

    with opened(tmp_path) as checkpoints:
        before, files = own(), list(tmp_path.iterdir())
        copy = checkpoints.allocate_copy(1 << 25)
        assert copy is not None
        copy[:] = 1
        assert own() - before < copy.nbytes / 10
        assert copy.sum() == copy.size
        assert list(tmp_path.iterdir()) == files


def test_the_remainder_of_a_member_aside_is_copied_like_the_parameters() -> None:
    """It is as large as the model: into the room on the disk, and not at all once the run is over."""
    road, rooms = Road(), []
    road.until_aside()
    road.go(5 * SLOW_S)

    def room(size: int) -> np.ndarray:
        rooms.append(np.empty(size, np.float32))
        return rooms[-1]

    def copied_into() -> list[int]:
        saved = asyncio.run(ParameterService(road.machine, None, lambda _: None, allocate_copy=room).copy_state())
        assert saved is not None
        assert saved.residual is not None
        assert same(saved, state_of(road.machine))
        return [id(saved.replica.vector), id(saved.residual)]

    assert copied_into() == list(map(id, rooms))
    road.stop()
    road.until_finished()
    assert copied_into() == [id(road.replica.vector), id(road.machine.residual)]


def test_a_model_can_be_copied_without_the_disk(tmp_path: Path) -> None:
    """Whoever fetches it then may save the run."""
    with opened(tmp_path / "gone") as checkpoints:
        shutil.rmtree(checkpoints.directory)
        assert checkpoints.allocate_copy(1 << 25) is None  # so it is copied in memory


def test_a_file_torn_anywhere_is_no_checkpoint(tmp_path: Path, two_states: list[SavedState]) -> None:
    with opened(tmp_path) as checkpoints:
        path = checkpoints.write(two_states[0])
        data = path.read_bytes()
        for size in range(len(data)):
            path.write_bytes(data[:size])
            with pytest.raises(ConfigError):
                read_checkpoint(path)


def test_a_flipped_bit_anywhere_is_noticed(tmp_path: Path, two_states: list[SavedState]) -> None:
    with opened(tmp_path) as checkpoints:
        path = checkpoints.write(two_states[0])
        data = path.read_bytes()
        unnoticed = 0
        for at in range(len(data)):
            path.write_bytes(data[:at] + bytes([data[at] ^ 1 << at % 8]) + data[at + 1 :])
            try:
                found = read_checkpoint(path)
            except LoscarError:
                continue
            unnoticed += 1
            assert same(found, two_states[0]), f"byte {at}"
        assert unnoticed < 10, "only what is no part of the state, such as padding, may change unnoticed"


def foreign(two_states: list[SavedState]) -> dict[str, bytes]:
    return {
        "empty": b"",
        "zeros": bytes(5000),
        "text": b"hello " * 500,
        "another safetensors": save({"vector": np.zeros(3, np.float32)}),
        "another one with metadata": save({"vector": np.zeros(3, np.float32)}, {"crc": "[]", "loscar": "{}"}),
        "a huge header": (1 << 60).to_bytes(8, "little") + b"{}",
    }


@pytest.mark.parametrize("what", [*foreign([]), "a folder", "torn"])
def test_the_one_before_a_damaged_one_is_used(
    what: str, tmp_path: Path, two_states: list[SavedState], caplog: pytest.LogCaptureFixture
) -> None:
    with opened(tmp_path) as checkpoints:
        checkpoints.write(two_states[0])
        path = checkpoints.write(two_states[1])
        if what == "a folder":
            path.unlink()
            path.mkdir()
        else:
            path.write_bytes(path.read_bytes()[:-1] if what == "torn" else foreign(two_states)[what])
        newest = checkpoints.load_newest()
        assert newest is not None
        assert same(newest, two_states[0])
        assert [r.levelno for r in caplog.records] == [logging.WARNING]
        assert str(path) in caplog.text
        assert "trying the one before it" in caplog.text
        assert path.exists(), "nothing is thrown away that somebody may want to look at"


def test_what_is_settled_is_written_before_the_end(tmp_path: Path, two_states: list[SavedState]) -> None:
    """And does not get into other states."""
    older, newer = two_states
    vector = newer.replica.vector
    with opened(tmp_path) as checkpoints:
        for where in slice(14, 21), slice(0, 7), slice(35, 40):
            checkpoints.write_final_range(vector, where)
        assert same(read_checkpoint(checkpoints.write(older)), older)
        path = checkpoints.write(newer)
        assert same(read_checkpoint(path), newer)
        assert same(read_checkpoint(checkpoints.write(newer)), newer)
        checkpoints.write_final_range(vector, slice(0, 7))
    assert not list(tmp_path.glob("*.part"))


def test_without_room_for_it_the_last_state_is_written_as_any_other(
    tmp_path: Path, two_states: list[SavedState], monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object) -> None:
        raise OSError(errno.ENOSPC, "full")

    state = two_states[1]
    with opened(tmp_path) as checkpoints:
        for name in "write_range", "write_remaining":
            with monkeypatch.context() as patch:
                checkpoints.write_final_range(state.replica.vector, slice(0, 7))
                patch.setattr(PartialCheckpoint, name, full)
                checkpoints.write_final_range(state.replica.vector, slice(7, 14))
                assert same(read_checkpoint(checkpoints.write(state)), state)
    assert not list(tmp_path.glob("*.part"))


def test_other_files_are_left_alone(tmp_path: Path, two_states: list[SavedState]) -> None:
    for name in ("notes.txt", "state-1-2.safetensors", "model.safetensors", "other.part"):
        (tmp_path / name).write_text("mine")
    with opened(tmp_path, keep=1) as checkpoints:
        assert checkpoints.load_newest() is None
        for saved in two_states:
            checkpoints.write(saved)
        assert len(checkpoints.list_paths()) == 1
    assert sorted(p.name for p in tmp_path.iterdir() if p.name[0] != "s" or "1-2" in p.name) == [
        "latest.json",
        "lock",
        "model.safetensors",
        "notes.txt",
        "other.part",
        "state-1-2.safetensors",
    ]


def test_two_servers_cannot_share_a_folder(tmp_path: Path) -> None:
    with opened(tmp_path), pytest.raises(ConfigError, match="another server uses this directory"):
        CheckpointStore(tmp_path)
    with opened(tmp_path):
        pass  # the first one has given it back


def test_folders_that_cannot_be_used(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(ConfigError, match=r"checkpoints in .*file"):
        CheckpointStore(tmp_path / "file")
    with pytest.raises(ConfigError, match=r"checkpoints in .*: Not a directory"):
        CheckpointStore(tmp_path / "file" / "below")
    with pytest.raises(ConfigError, match="at least 1"):
        CheckpointStore(tmp_path / "folder", max_checkpoints=0)


WRITER = """
import sys
from pathlib import Path
import numpy as np
from dataclasses import replace
from loscar_core.protocol.history import Position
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


def test_a_server_that_is_killed_while_it_writes_leaves_a_whole_one(
    processes: Processes, tmp_path: Path, two_states: list[SavedState]
) -> None:
    folder = tmp_path / "checkpoints"
    with opened(folder) as checkpoints:
        checkpoints.write(two_states[0])
    for more in (3, 4, 5, 6):
        writer = processes.python("-c", WRITER, str(folder))
        wait_until(lambda w=writer, n=more: len(w.out.split()) >= n, "some are written")
        writer.signal(signal.SIGKILL)
        writer.wait()
        told = int(writer.out.split()[-1])
        with opened(folder) as checkpoints:
            found = checkpoints.load_newest()
            assert found is not None
            assert found.replica.position.round in (told, told + 1)
            assert (found.replica.vector == found.replica.position.round).all()
            assert len(checkpoints.list_paths()) <= checkpoints.max_checkpoints + 1, (
                "one more than are kept, when it was killed before it had tidied up"
            )
        assert not list(folder.glob("*.part"))


# --- going on from one: the machine -------------------------------------------------------------------------


def resumed(saved: SavedState, **limits: Any) -> Desk:
    desk = Desk(dimension=40, statistics=3, config=SPARSE, limits=limits)
    desk.machine = ServerMachine(RunConfig(), desk.machine.limits, b"x" * 16, desk.now, saved)
    return desk


def with_state(desk: Desk, peer: int, saved: SavedState, **changes: Any) -> None:
    """A worker joins that holds a state of the run."""
    told = saved.replica
    desk.hello(
        peer,
        term=saved.term,
        position=told.position,
        digest=told.digest,
        term_history=told.term_history,
        recent_rounds=told.history.last(16),
        members=told.members,
        **changes,
    )


def test_a_resumed_server_answers_as_the_one_that_never_died(two_states: list[SavedState], tmp_path: Path) -> None:
    """Bit for bit, with answers of two bytes a value: the remainder of the quantisation is there too."""
    lives = trained(5)
    with opened(tmp_path) as checkpoints:
        desk = resumed(read_checkpoint(checkpoints.write(state_of(lives.machine))))
    assert desk.machine.run_id == lives.machine.run_id
    assert desk.machine.phase is Phase.RECOVERING
    for peer in (1, 2):
        desk.hello(peer)
    desk.tick(desk.now + 5)
    assert desk.position == lives.position
    desk.ready(1, 2)
    desk.tick(desk.now + 5)
    assert desk.machine.phase is Phase.RUNNING
    assert desk.machine.term == lives.machine.term + 1
    before = [len(d.got(1, AggregateChunk)) for d in (lives, desk)]
    for each in (lives, desk):
        contribute(each, 8)
    answers = [d.got(1, AggregateChunk)[n:] for d, n in zip((lives, desk), before, strict=True)]
    assert len(answers[0]) == 16  # a part of parameters and one of statistics each
    assert answers[0] == answers[1]
    assert desk.machine.replica is not None
    assert lives.machine.replica is not None
    assert desk.machine.replica.vector.tobytes() == lives.machine.replica.vector.tobytes()
    assert desk.position == Position(lives.machine.term + 1, lives.round)
    without = replace(state_of(trained(5).machine), residual=None)
    other = resumed(without)
    for peer in (1, 2):
        other.hello(peer)
    other.tick(other.now + 5)
    other.ready(1, 2)
    other.tick(other.now + 5)
    contribute(other, 8)
    assert other.got(1, AggregateChunk)[-16:] != answers[0], "the remainder matters here"


def test_run_time_and_configuration_go_on_and_the_end_may_be_moved() -> None:
    lives = trained(3)
    lives.tick(lives.now + 50)
    saved = state_of(lives.machine)
    desk = resumed(saved)
    desk.machine.config = replace(desk.machine.config, rounds=5)
    for peer in (1, 2):
        desk.hello(peer)
    desk.tick(desk.now + 5)
    assert desk.machine.config.wire_dtype is WireDtype.BFLOAT16
    assert desk.machine.config.seed == 7
    assert desk.machine.config.rounds == 5
    desk.ready(1, 2)
    desk.tick(desk.now + 5)
    assert desk.machine.elapsed_s(desk.now) == pytest.approx(saved.elapsed_s)
    contribute(desk, 2)
    assert desk.machine.open_round is not None
    assert desk.machine.open_round.plan.kind is RoundKind.FINAL


def test_what_workers_hold_counts_when_it_is_newer() -> None:
    lives = trained(3)
    older = state_of(lives.machine)
    newer = state_of(contribute(lives, 2).machine)
    desk = resumed(older)
    for peer in (1, 2):
        with_state(desk, peer, newer)
    asked = [p for p in (1, 2) if any(type(m).__name__ == "SnapshotRequest" for m in desk.sent[p])]
    assert len(asked) == 1
    assert desk.machine.replica is None, "the checkpoint is not taken"


@pytest.mark.parametrize("majority", [True, False])
def test_the_checkpoint_counts_when_workers_are_behind_it(majority: bool) -> None:
    lives = trained(3)
    older = state_of(lives.machine)
    newer = state_of(contribute(lives, 2).machine)
    desk = resumed(newer)
    with_state(desk, 1, older)
    if majority:
        with_state(desk, 2, older)
    else:
        desk.tick(desk.now + desk.machine.limits.recovery_timeout_s)
    assert desk.position == newer.replica.position
    assert desk.machine.term == newer.term + 1


def test_one_of_several_that_is_further_than_the_checkpoint_is_waited_for() -> None:
    """The others may hold what it holds; alone, it does not decide before the wait is over."""
    lives = trained(3)
    older = state_of(lives.machine)
    newer = state_of(contribute(lives, 1).machine)
    desk = resumed(older)
    with_state(desk, 1, newer)
    desk.tick(desk.now + 30)
    assert desk.machine.replica is None
    assert desk.machine.phase is Phase.RECOVERING


def test_the_term_is_above_that_of_a_checkpoint_that_cannot_be_read(
    tmp_path: Path, two_states: list[SavedState]
) -> None:
    older, newer = two_states[0], replace(two_states[1], term=6)
    with opened(tmp_path) as checkpoints:
        checkpoints.write(older)
        path = checkpoints.write(newer)
        path.write_bytes(b"")
        found = checkpoints.load_newest()
    assert found is not None
    assert found.replica.position == older.replica.position
    desk = resumed(found)
    for peer in (1, 2):
        desk.hello(peer)
    desk.tick(desk.now + 5)
    assert desk.machine.term == 7, "term 6 has closed rounds that nobody may mistake for ours"


@pytest.mark.parametrize("ahead", [True, False], ids=["the workers are ahead", "the checkpoint is ahead"])
def test_the_ledger_balances_after_a_resumption(ahead: bool) -> None:
    """A whole run in memory: every worker's progress is in the consensus once, whichever state goes on."""
    config = RunConfig(
        density=0.3, selection=SelectionKind.RANDOM, rounds=12, local_steps=2, wire_dtype=WireDtype.FLOAT32
    )
    limits = ServerLimits(
        min_workers=3, worker_timeout_s=1e6, round_timeout_s=1e6, recovery_timeout_s=1e9, start_delay_s=0.5
    )
    cluster = Cluster(3, config, limits=limits, seed=5)
    cluster.connect_all()

    def at(round_: int) -> bool:
        state = cluster.machine.replica
        return state is not None and state.position.round >= round_

    cluster.run(until=lambda: at(4))
    if ahead:
        saved = state_of(cluster.machine)
        cluster.run(until=lambda: all(w.engine.anchor.position.round >= 7 for w in cluster.workers))
    else:
        cluster.run(until=lambda: at(7))
        saved = state_of(cluster.machine)
        assert any(w.engine.anchor.position.round < saved.replica.position.round for w in cluster.workers)
    kept = saved.replica.position.round
    cluster.kill_server()
    machine = cluster.server = ServerMachine(config, limits, RUN, cluster.now, saved)
    cluster.connect_all()
    cluster.run()
    cluster.check_end()
    assert cluster.book is not None
    assert cluster.book.adoptions == 1
    chain = cluster.book.hold(machine).node.chain()
    took_over = max(n.position.round for n in chain if n.position.term == saved.term)
    assert took_over >= 7 if ahead else took_over == kept


# --- going on from one: the process -------------------------------------------------------------------------


def test_names_and_numbers_of_runs() -> None:
    assert run_id_from_name("00112233445566778899aabbccddeeFF") == bytes.fromhex("00112233445566778899aabbccddeeff")
    spaced = "0011223344556677 8899aabbccddeeff"[:32]
    for text in ("mine", spaced, "x" * 32, ""):
        assert len(run_id_from_name(text)) == 16


def running(folder: Path, every_s: float) -> ServerProcess:
    """A server process in this one, in the middle of a run of hand-made peers."""
    limits = ServerLimits(worker_timeout_s=1e6)
    options = ServerOptions(listen="127.0.0.1:0", checkpoint_dir=folder, checkpoint_every_s=every_s, limits=limits)
    process = ServerProcess(options)
    desk = at_desk(process)
    desk.start(1, 2)
    contribute(desk, 2)
    return process


def at_desk(process: ServerProcess) -> Desk:
    desk = Desk(dimension=40, statistics=3, config=SPARSE)
    desk.machine = process.service.machine
    desk.now = time.monotonic()
    return desk


def test_writing_holds_nobody_up_and_two_are_never_written_at_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The disk takes its time: the server answers meanwhile, and its end waits for the disk, then saves the rest."""
    let_go, writing = threading.Event(), threading.Event()
    at_once: list[int] = []
    busy = threading.Lock()
    real = CheckpointStore.write

    def slow(self: CheckpointStore, state: SavedState) -> Path:
        at_once.append(not busy.acquire(blocking=False))
        writing.set()
        assert let_go.wait(DEADLINE_S)
        path = real(self, state)
        busy.release()
        return path

    monkeypatch.setattr(CheckpointStore, "write", slow)

    async def scenario() -> Position:
        process = running(tmp_path, 0.05)
        address = await process.start()
        assert await asyncio.to_thread(writing.wait, DEADLINE_S)
        client = Client(address, ClientSecurity())
        assert (await client.status()).round == 2
        contribute(at_desk(process), 3)
        assert (await client.status()).round == 5
        await client.close()
        closing = asyncio.create_task(process.close())
        done, _ = await asyncio.wait({closing}, timeout=0.3)
        assert not done, "the process would end in the middle of a write"
        let_go.set()
        await asyncio.wait_for(closing, DEADLINE_S)
        assert process.service.machine.replica is not None
        return process.service.machine.replica.position

    position = asyncio.run(scenario())
    assert not any(at_once)
    with opened(tmp_path) as checkpoints:
        newest = checkpoints.load_newest()
    assert newest is not None
    assert newest.replica.position == position == Position(1, 5)
    assert not list(tmp_path.glob("*.part"))


@pytest.fixture
def written(monkeypatch: pytest.MonkeyPatch) -> list[Position]:
    """The checkpoints that are written in this process, by their position."""
    written: list[Position] = []
    real = CheckpointStore.write

    def counted(self: CheckpointStore, state: SavedState) -> Path:
        written.append(state.replica.position)
        return real(self, state)

    monkeypatch.setattr(CheckpointStore, "write", counted)

    return written


def test_nothing_new_is_not_written_again(tmp_path: Path, written: list[Position]) -> None:
    async def scenario() -> None:
        process = running(tmp_path, 0.001)
        await process.start()
        for number in range(1, 6):
            await asyncio.to_thread(wait_until, lambda n=number: len(written) >= n, "it is written")
            contribute(at_desk(process), 1)
        await process.close()

    asyncio.run(scenario())
    assert written == [Position(1, round_) for round_ in range(2, 8)]


def test_the_end_is_not_held_up_by_another_checkpoint(tmp_path: Path, written: list[Position]) -> None:
    """Its own one follows soon. Only if the final rounds take long, there is one before."""

    async def scenario() -> None:
        process = running(tmp_path, 3600)
        await process.start()
        saver = process._saver
        assert saver is not None
        saver._save_requested.set()
        await asyncio.to_thread(wait_until, lambda: saver.saved_position, "it is written")
        desk = at_desk(process)
        desk.stop("it is enough")
        contribute(desk, 1)
        assert process.service.machine.aggregator is not None
        assert process.service.machine.aggregator.is_final_round
        last = saver._write_task
        for saved_at, writes in (saver._saved_at_s, False), (-math.inf, True):
            saver._saved_at_s = saved_at
            saver._save_requested.set()
            await asyncio.to_thread(wait_until, lambda: not saver._save_requested.is_set(), "it is looked at")
            assert (saver._write_task is not last) == writes
        await process.close()

    asyncio.run(scenario())
    assert written == [Position(1, 2), Position(1, 3)]


def test_the_end_of_a_large_model_is_saved_range_by_range(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    settled: list[slice] = []
    real = CheckpointStore.write_final_range

    def noted(self: CheckpointStore, vector: np.ndarray, where: slice) -> None:
        settled.append(where)
        real(self, vector, where)

    monkeypatch.setattr(CheckpointStore, "write_final_range", noted)
    limits = ServerLimits(worker_timeout_s=1e6, sizes=SMALL)

    async def scenario() -> SavedState:
        process = ServerProcess(ServerOptions(listen="127.0.0.1:0", checkpoint_dir=tmp_path, limits=limits))
        await process.start()
        desk = at_desk(process)
        desk.start(1, 2)
        process.service._apply_effects(process.service.machine.request_stop("enough", desk.now))
        while process.service.machine.phase is not Phase.FINISHED:
            for peer in 1, 2:
                for message in [desk.contribution(part=p.index) for p in process.service.machine.open_round.buckets]:  # type: ignore[union-attr]
                    process.service._apply_effects(process.service.machine.on_message(peer, message, desk.now))
        await asyncio.wait_for(process.service.finished.wait(), DEADLINE_S)
        await process.close()
        return state_of(process.service.machine)

    state = asyncio.run(scenario())
    assert sum(where.stop - where.start for where in settled) > 30, "only the last range is left"
    assert same(read_checkpoint(*tmp_path.glob("state-*.safetensors")), state)


class Trainee:
    """A worker in this process that takes a step when it is told to."""

    def __init__(self, server: Server | ServerProcess, name: str, features: int = 6, **options: Any) -> None:
        torch.manual_seed(3)
        self.model = torch.nn.Linear(features, 2)
        self.session = loscar.join(server.address, self.model, name=name, **options)

    def step(self) -> None:
        with torch.no_grad():
            for p in self.model.parameters():
                p += 0.01
        self.session.step()
        time.sleep(0.002)

    def vector(self) -> np.ndarray:
        return torch.cat([p.detach().reshape(-1) for p in self.model.parameters()]).numpy()

    def train_until(self, condition: Any, what: str) -> None:
        def once() -> Any:
            self.step()
            return condition()

        wait_until(once, what)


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


def checkpoints_in(folder: Path) -> list[Path]:
    return sorted(folder.glob("state-*.safetensors"))


def test_a_killed_server_resumes_from_the_newest_intact_checkpoint(processes: Processes, tmp_path: Path) -> None:
    """And says which; a fresh worker gets its model, rounds and terms go on."""
    folder = tmp_path / "checkpoints"
    saving = ["--checkpoint-dir", str(folder), "--checkpoint-every", "100ms", "--keep-checkpoints", "2"]
    first = processes.server(*FLAGS, *saving)
    worker = Trainee(first, "w")
    worker.train_until(lambda: len(checkpoints_in(folder)) == 2, "two checkpoints are written")
    first.signal(signal.SIGKILL)
    first.wait()
    worker.session.close()
    assert not list(folder.glob("*.part")) or len(checkpoints_in(folder)) >= 2

    before, newest = checkpoints_in(folder)[-2:]
    newest.write_bytes(newest.read_bytes()[:-3])
    expected = read_checkpoint(before)
    again = processes.server(
        *FLAGS, *saving, "--resume", "--recovery-timeout", "1s"
    )  # the end waits for the first worker
    assert f"checkpoint {newest} is damaged" in again.err
    assert f"resuming run {first.run_id} from its checkpoint at {expected.replica.position}" in again.err
    assert again.run_id == first.run_id
    other = Trainee(again, "another")
    assert other.vector().tobytes() == expected.replica.vector.tobytes()
    assert other.session.elapsed_s >= expected.elapsed_s
    other.train_until(lambda: status_of(again.address).round > expected.replica.position.round + 2, "rounds go on")
    status = status_of(again.address)
    assert status.term > expected.term
    again.end_run()
    other.train_until(lambda: other.session.finished, "the run ends")
    other.session.close()
    assert again.wait() == 0
    last = read_checkpoint(checkpoints_in(folder)[-1])
    assert last.replica.vector.tobytes() == other.vector().tobytes(), "the end of the run is in a checkpoint too"
    assert last.term == status.term
    assert len(checkpoints_in(folder)) == 2
    assert not list(folder.glob("*.part"))


@pytest.mark.parametrize(("number", "on_disk"), [(signal.SIGKILL, False), (signal.SIGTERM, True)])
def test_workers_that_wait_for_the_start_join_the_next_server(
    processes: Processes, tmp_path: Path, number: signal.Signals, *, on_disk: bool
) -> None:
    """Without a run's name: what waits has nothing to lose in another run."""
    flags = [*FLAGS, "--min-workers", "2", "--rounds", "5"]
    flags += ["--checkpoint-dir", str(tmp_path / "checkpoints"), "--resume"] if on_disk else []
    first = processes.server(*flags)
    with ThreadPoolExecutor(2) as pool:
        waiting = pool.submit(Trainee, first, "early")
        first.says("early joined")
        first.signal(number)
        first.wait()
        second = processes.server(*flags, listen=first.address)
        assert (second.run_id == first.run_id) == on_disk
        workers = [f.result(DEADLINE_S) for f in (pool.submit(Trainee, second, "late"), waiting)]
        for _ in pool.map(lambda w: w.train_until(lambda: w.session.finished, "the run ends"), workers):
            pass
    for worker in workers:
        worker.session.close()
    assert workers[0].vector().tobytes() == workers[1].vector().tobytes()


def test_a_run_goes_on_that_had_no_checkpoint_yet(processes: Processes, tmp_path: Path) -> None:
    """The folder says whose it is, so that the workers can return the state."""
    flags = [*FLAGS, "--checkpoint-dir", str(tmp_path / "checkpoints"), "--checkpoint-every", "1h", "--resume"]
    first = processes.server(*flags)
    worker = Trainee(first, "w")
    worker.train_until(lambda: worker.session._engine.anchor.position.round > 2, "rounds go on")
    first.signal(signal.SIGKILL)
    first.wait()
    second = processes.server(*flags, listen=first.address)
    held = worker.session._engine.anchor.position.round
    worker.train_until(lambda: status_of(second.address).round > held, "the run goes on where the worker was")
    assert second.run_id == first.run_id
    worker.session.close()


def test_the_run_is_over_when_its_last_state_is_on_the_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Workers leave as soon as they hear of the end. Until then a killed server costs nothing: they hold the state."""
    let_go, writing = threading.Event(), threading.Event()
    real = CheckpointStore.write

    written: list[SavedState] = []

    def slow(self: CheckpointStore, state: SavedState) -> Path:
        written.append(state)
        writing.set()
        assert let_go.wait(DEADLINE_S)
        return real(self, state)

    monkeypatch.setattr(CheckpointStore, "write", slow)
    limits = ServerLimits(min_workers=1, heartbeat_s=0.05)
    config = RunConfig(density=1.0, local_steps=1, rounds=3)

    async def scenario() -> None:
        process = ServerProcess(ServerOptions("127.0.0.1:0", config=config, limits=limits, checkpoint_dir=tmp_path))
        address = await process.start()
        worker = await asyncio.to_thread(Trainee, process, "w")
        over = asyncio.create_task(asyncio.to_thread(worker.train_until, lambda: worker.session.finished, "the end"))
        assert await asyncio.to_thread(writing.wait, DEADLINE_S)
        for _ in range(3):
            before = worker.session.rtt_s
            await asyncio.to_thread(wait_until, lambda b=before: worker.session.rtt_s != b, "it is answered")
        client = Client(address, ClientSecurity())
        assert not over.done()
        assert (await client.status()).phase == "running"
        live = process.service.machine.replica
        assert live is not None
        assert np.shares_memory(written[-1].replica.vector, live.vector), "copied, although nothing changes it any more"
        let_go.set()
        await over
        assert read_checkpoint(*tmp_path.glob("state-*")).replica.vector.tobytes() == worker.vector().tobytes()
        assert (await client.status()).phase == "finished"
        await client.close()
        await asyncio.to_thread(worker.session.close)
        await process.close()

    asyncio.run(scenario())


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


@pytest.mark.slow
def test_without_an_intact_checkpoint_the_workers_have_the_last_word(processes: Processes, tmp_path: Path) -> None:
    folder = tmp_path / "checkpoints"
    listen = f"127.0.0.1:{free_port()}"
    saving = ["--checkpoint-dir", str(folder), "--checkpoint-every", "100ms"]
    first = processes.server(*FLAGS, *saving, "--run-name", "mine", listen=listen)
    second = processes.server(*FLAGS, *saving, wait=False)
    worker = Trainee(first, "w")
    worker.train_until(lambda: len(checkpoints_in(folder)) == 3, "checkpoints are written")
    assert second.wait() == 3
    assert "another server uses this directory" in second.err
    first.signal(signal.SIGKILL)
    first.wait()
    held = worker.session._engine.anchor.position.round
    anew = processes.server(*FLAGS, *saving, wait=False)
    assert anew.wait() == 3
    assert "continue it with --resume, or choose another directory" in anew.err
    # Not before the other one has ended: it uses the folder for a moment.
    other_run = processes.server(*FLAGS, *saving, "--resume", "--run-name", "yours", wait=False)
    assert other_run.wait() == 7
    assert "the checkpoint belongs to run mine, not yours" in other_run.err

    for path in checkpoints_in(folder):
        path.write_bytes(path.read_bytes()[:100])
    nameless = processes.server(*FLAGS, *saving, "--resume", wait=False)
    assert nameless.wait() == 3
    assert "none of the 3 checkpoints" in nameless.err
    assert "give --run-name to recover the run from its workers" in nameless.err
    again = processes.server(*FLAGS, *saving, "--resume", "--run-name", "mine", listen=listen)
    worker.train_until(lambda: worker.session.reconnects == 1, "the worker is back")
    worker.train_until(lambda: status_of(again.address).round > held, "the run goes on where the worker was")
    assert "recovering 1:" in again.err or "recovering 2:" in again.err
    assert worker.session.contributions["deferred"] == 0
    worker.session.close()


def test_a_run_without_room_for_checkpoints_goes_on_and_says_so(processes: Processes, tmp_path: Path) -> None:
    """The disk is full (files may not grow any more), then the folder is gone, then everything is well again."""
    folder = tmp_path / "checkpoints"
    server = processes.server(*FLAGS, "--checkpoint-dir", str(folder), "--checkpoint-every", "100ms")
    worker = Trainee(server, "w", features=20_000)  # far more than the server's log has to hold
    worker.train_until(lambda: checkpoints_in(folder), "one is written")
    unlimited = resource.prlimit(server.pid, resource.RLIMIT_FSIZE, (100_000, resource.RLIM_INFINITY))
    worker.train_until(
        lambda: "no checkpoint could be written: File too large; training continues" in server.err, "full"
    )
    good = checkpoints_in(folder)
    round_ = status_of(server.address).round
    worker.train_until(lambda: status_of(server.address).round > round_ + 3, "rounds go on")
    assert checkpoints_in(folder) == good
    read_checkpoint(good[-1])
    assert not list(folder.glob("*.part"))
    shutil.rmtree(folder)
    worker.train_until(lambda: "no checkpoint could be written: No such file or directory" in server.err, "gone")
    folder.mkdir()
    resource.prlimit(server.pid, resource.RLIMIT_FSIZE, unlimited)
    worker.train_until(lambda: checkpoints_in(folder), "one is written again")
    assert json.loads(server.out)["listening"]
    worker.session.close()
    with pytest.raises(RunMismatchError):
        process_of_another_run(folder)


@pytest.mark.parametrize("room", [False, True], ids=["never any room", "room while it lingers"])
def test_a_final_model_is_saved_or_missed(processes: Processes, tmp_path: Path, *, room: bool) -> None:
    folder = tmp_path / "checkpoints"
    server = processes.server(*FLAGS, "--rounds", "5", "--checkpoint-dir", str(folder), "--checkpoint-every", "100ms")
    unlimited = resource.prlimit(server.pid, resource.RLIMIT_FSIZE, (100_000, resource.RLIM_INFINITY))
    worker = Trainee(server, "w", features=20_000)
    worker.train_until(lambda: worker.session.finished, "the run ends")
    worker.session.close()
    server.says("the final model could not be saved: File too large; retrying until this server exits")
    if room:
        resource.prlimit(server.pid, resource.RLIMIT_FSIZE, unlimited)
        wait_until(lambda: checkpoints_in(folder), "it is saved")
    server.signal(signal.SIGTERM)  # ends the lingering
    assert server.wait() == (0 if room else ResourceError.exit_code), server.err
    assert (f"is not in {folder}: only its workers may have it" in server.err) != room


def process_of_another_run(folder: Path) -> None:
    """Embedded, the refusal leaves the folder to others."""
    options = ServerOptions(checkpoint_dir=folder.with_name("copy"), resume=True, run_name="other")
    shutil.copytree(folder, folder.with_name("copy"), ignore=shutil.ignore_patterns("lock"))
    try:
        ServerProcess(options)
    finally:
        CheckpointStore(folder.with_name("copy")).close()


def test_what_is_being_written_at_the_end_is_not_written_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    written: list[Position] = []
    writing, let_go = threading.Event(), threading.Event()
    real = CheckpointStore.write

    def slow(self: CheckpointStore, state: SavedState) -> Path:
        written.append(state.replica.position)
        writing.set()
        assert let_go.wait(DEADLINE_S)
        return real(self, state)

    monkeypatch.setattr(CheckpointStore, "write", slow)

    async def scenario() -> None:
        process = running(tmp_path, 0.001)
        await process.start()
        assert await asyncio.to_thread(writing.wait, DEADLINE_S)
        closing = asyncio.create_task(process.close())
        await asyncio.wait({closing}, timeout=0.1)  # it is in the middle of closing now, or still before that
        let_go.set()
        await asyncio.wait_for(closing, DEADLINE_S)

    asyncio.run(scenario())
    assert written == [Position(1, 2)]
