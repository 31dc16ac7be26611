"""Tests of a model that is sharded over several server processes, with sessions in this process."""

from __future__ import annotations

import signal
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.numpy import load_file
from torch import nn

import loscar
from loscar.round_record import RoundRecord
from loscar.session import Session
from loscar_core.errors import ConfigError, ConnectError, RunMismatchError
from loscar_core.protocol.shard import concat_shard_layouts
from tests.harness.processes.commands import DEADLINE_S, Processes, Server, status_of, wait_until
from tests.harness.protocol.session_engine import leader_of

pytestmark = pytest.mark.timeout(100)

COMMON_FLAGS = ("--run-name", "spread", "--start-delay", "300ms", "--recovery-timeout", "1s")


class Trainer:
    """Trains a model with buffers on random linear data."""

    def __init__(self, seed: int) -> None:
        torch.manual_seed(seed)
        self.model = nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.Tanh(), nn.Linear(8, 2))
        self.generator = torch.Generator().manual_seed(seed + 1)

    def step(self, session: Session) -> None:
        x = torch.randn(8, 6, generator=self.generator)
        loss = (self.model(x) - x[:, :2]).square().mean()
        loss.backward()  # type: ignore[no-untyped-call]
        with torch.no_grad():
            for p in self.model.parameters():
                p -= 0.05 * p.grad
                p.grad = None
        session.step(loss=loss)

    def vector(self) -> np.ndarray:
        norm = self.model[1]
        tensors = [p.detach() for p in self.model.parameters()] + [norm.running_mean, norm.running_var]
        return torch.cat([t.reshape(-1) for t in tensors]).numpy()


def shard_flags(index: int, count: int, *flags: str, workers: int) -> list[str]:
    return [*COMMON_FLAGS, "--shard", f"{index}/{count}", "--min-workers", str(workers), *flags]


def start(processes: Processes, count: int, *flags: str, workers: int, ending: tuple[str, ...] = ()) -> list[Server]:
    """Start the servers of all shards. Only shard 0 gets the `ending` flags, which say when the run ends."""
    flags_by_shard = [(*flags, *ending) if i == 0 else flags for i in range(count)]
    servers = [
        processes.server(*shard_flags(i, count, *f, workers=workers), wait=False) for i, f in enumerate(flags_by_shard)
    ]
    for server in servers:
        server.wait_listening()
    return servers


def addresses(servers: list[Server]) -> str:
    return ";".join(server.address for server in servers)


def train(
    sessions: dict[str, Session], trainers: dict[str, Trainer], until: Callable[[], bool], description: str
) -> None:
    """Step the workers in turn, in this thread, until `until()` is true."""
    end = time.monotonic() + DEADLINE_S
    while not until():
        for name, session in sessions.items():
            if not session.finished:
                trainers[name].step(session)
        assert time.monotonic() < end, f"not in time: {description}"


def finish(session: Session, trainer: Trainer) -> None:
    """Train until the run finishes."""
    train({session.name: session}, {session.name: trainer}, lambda: session.finished, "the run finishes")


def join_all(servers: list[Server], trainers: dict[str, Trainer], **options: Any) -> dict[str, Session]:
    """Join all workers concurrently, because round 1 waits for all of them."""

    def join(name: str) -> Session:
        return loscar.join(addresses(servers), trainers[name].model, name=name, slot=int(name[1:]), **options)

    with ThreadPoolExecutor(len(trainers)) as pool:
        return dict(zip(trainers, pool.map(join, trainers), strict=True))


def round_of(server: Server) -> int:
    return int(status_of(server.address).round)


def run_blocking_dense(processes: Processes, count: int) -> tuple[np.ndarray, list[Session]]:
    """Run two workers with blocking, dense rounds on `count` shards. Return the final model and the sessions."""
    flags = (
        "--density",
        "1",
        "--selection",
        "all",
        "--aggregation",
        "mean",
        "--local-steps",
        "2",
        "--overlap-steps",
        "0",
    )
    if count == 1:
        servers = [processes.server("--run-name", "whole", "--min-workers", "2", *flags, "--rounds", "5")]
    else:
        servers = start(processes, count, *flags, workers=2, ending=("--rounds", "5"))
    trainers = {f"w{i}": Trainer(i) for i in range(2)}

    def work(name: str) -> Session:
        slot = int(name[1:])
        with loscar.join(addresses(servers), trainers[name].model, name=name, slot=slot) as session:
            finish(session, trainers[name])
            return session

    with ThreadPoolExecutor(2) as pool:
        sessions = list(pool.map(work, trainers))
    first, second = (t.vector() for t in trainers.values())
    assert np.array_equal(first, second), "the workers end with different models"
    for server in servers:
        assert wait_until(lambda s=server: status_of(s.address).phase == "finished", "the server has finished")
    return first, sessions


def test_sharded_run_equals_an_unsharded_run(processes: Processes) -> None:
    """With blocking, dense rounds and the same data, three servers give bitwise the same model as one."""
    unsharded, _ = run_blocking_dense(processes, 1)
    sharded, sessions = run_blocking_dense(processes, 3)
    assert np.array_equal(unsharded, sharded)
    assert [session.slot for session in sessions] == [0, 1]
    for session in sessions:
        assert len(leader_of(session).servers.model_syncs) == 3
        counts = session.status.contributions
        assert counts["sent"] == counts["included"] >= 3 * 6
        values = session.layout.num_parameters + session.layout.buffer_size
        assert session.status.bytes_up >= 5 * 4 * values  # No worker has unsent progress in the final round.


def test_overlapped_workers_end_with_the_global_model_of_all_shards(processes: Processes) -> None:
    servers = start(processes, 2, "--density", "0.3", workers=2, ending=("--max-steps", "400"))
    trainers = {"w0": Trainer(0), "w1": Trainer(1)}
    records: list[RoundRecord] = []
    sessions = join_all(servers, trainers, local_steps=3, on_round=records.append)

    def work(name: str) -> None:
        with sessions[name] as session:
            steps = 400 if name == "w0" else 100  # w1 stops before the run ends.
            train({name: session}, trainers, lambda: session.finished or session.steps >= steps, f"{name} trains")

    with ThreadPoolExecutor(2) as pool:
        list(pool.map(work, trainers))
    assert np.array_equal(trainers["w0"].vector(), trainers["w1"].vector())
    assert {record.shard for record in records} == {0, 1}
    for shard in (0, 1):
        shard_records = [record for record in records if record.shard == shard]
        assert sum(record.kind == "final" for record in shard_records) == 2, [
            (r.kind, r.round) for r in shard_records[-6:]
        ]
        assert sum(record.kind == "train" for record in shard_records) >= 4
    for session in sessions.values():
        assert session.status.contributions["outstanding"] == 0
    assert sessions["w0"].status.idle_fraction < 0.5, "w0 waits only for the final round"
    status = [status_of(server.address) for server in servers]
    assert status[0].stop_reason == "the run has reached 400 steps"
    assert status[1].stop_reason == "the run is over at shard 0"
    assert sum(s.num_parameters for s in status) == sessions["w0"].layout.num_parameters


@pytest.mark.slow
@pytest.mark.parametrize("lost", [0, 1])
def test_a_shard_that_dies_and_comes_back_leaves_the_others_running(processes: Processes, lost: int) -> None:
    """The killed server has no checkpoint. The other shard continues, and the killed shard resumes after a restart."""
    flags = ("--density", "0.5", "--local-steps", "2")
    servers = start(processes, 2, *flags, workers=2)
    trainers = {"w0": Trainer(0), "w1": Trainer(1)}
    sessions = join_all(servers, trainers)
    train(sessions, trainers, lambda: all(round_of(s) >= 3 for s in servers), "both shards advance")
    other = servers[1 - lost]
    servers[lost].signal(signal.SIGKILL)
    servers[lost].wait()
    before = round_of(other)
    train(sessions, trainers, lambda: round_of(other) >= before + 4, "the other shard advances")
    if lost == 0:  # No worker can join while shard 0 is down.
        with pytest.raises(ConnectError):
            loscar.join(
                addresses(servers), Trainer(2).model, name="w2", network=loscar.NetworkOptions(connect_timeout_s=0.5)
            )
    servers[lost] = processes.server(*shard_flags(lost, 2, *flags, workers=2), listen=servers[lost].address)
    train(sessions, trainers, lambda: status_of(servers[lost].address).phase == "running", "the shard has recovered")
    recovered_round = round_of(servers[lost])
    assert recovered_round >= 3
    train(sessions, trainers, lambda: round_of(servers[lost]) >= recovered_round + 3, "the recovered shard advances")
    sessions["w0"].stop_run("enough")

    with ThreadPoolExecutor(2) as pool:
        list(pool.map(finish, sessions.values(), trainers.values()))
    assert np.array_equal(trainers["w0"].vector(), trainers["w1"].vector())
    for session in sessions.values():
        session.close()
        counts = session.status.contributions
        assert counts["sent"] == counts["included"] + counts["deferred"]
        assert session.status.reconnects >= 1
    assert [status_of(s.address).term for s in servers] == [2 if i == lost else 1 for i in range(2)]


def test_new_worker_gets_the_state_of_every_shard(processes: Processes) -> None:
    servers = start(processes, 2, "--density", "1", "--local-steps", "2", workers=1)
    trainers = {"w0": Trainer(0)}
    sessions = join_all(servers, trainers)
    train(sessions, trainers, lambda: all(round_of(s) >= 3 for s in servers), "rounds advance")
    trainers["w1"] = Trainer(1)
    with ThreadPoolExecutor(1) as pool:
        joining = pool.submit(loscar.join, addresses(servers), trainers["w1"].model, name="w1")
        train(sessions, trainers, joining.done, "the new worker has joined")
        sessions["w1"] = joining.result()
    assert sessions["w1"].slot == 1
    assert [
        model_sync.communicator._engine.membership.slot for model_sync in leader_of(sessions["w1"]).servers.model_syncs
    ] == [1, 1]
    merged = {name: session.status.contributions["included"] for name, session in sessions.items()}
    train(
        sessions,
        trainers,
        lambda: all(s.status.contributions["included"] >= merged[n] + 4 for n, s in sessions.items()),
        "both workers contribute",
    )
    for session in sessions.values():
        session.close()


def test_restarted_worker_joins_all_shards_under_its_old_name(processes: Processes) -> None:
    servers = start(processes, 2, "--density", "0.5", "--local-steps", "2", workers=1)
    trainers = {"w0": Trainer(0)}
    sessions = join_all(servers, trainers)
    train(sessions, trainers, lambda: all(round_of(s) >= 3 for s in servers), "rounds advance")
    sessions["w0"].close()
    trainers["w0"] = Trainer(5)
    with loscar.join(addresses(servers), trainers["w0"].model, name="w0") as session:
        assert (session.name, session.steps, session.slot) == ("w0", 0, 0)
        sessions["w0"] = session
        goals = [round_of(s) + 3 for s in servers]
        train(
            sessions,
            trainers,
            lambda: all(round_of(s) >= g for s, g in zip(servers, goals, strict=True)),
            "rounds resume",
        )


# --- Invalid input ------------------------------------------------------------------------------------------


def test_stop_command_ends_the_run_on_all_shards(processes: Processes) -> None:
    servers = start(processes, 2, workers=1)
    trainer = Trainer(0)
    with join_all(servers, {"w0": trainer})["w0"] as session:
        stop = processes.loscar("stop", addresses(servers))
        assert stop.wait() == 0, stop.err
        finish(session, trainer)
    assert status_of(servers[0].address).stop_reason == "loscar stop"
    wait_until(lambda: status_of(servers[1].address).phase == "finished", "the second shard finishes")


def test_servers_in_the_wrong_order_or_number_are_rejected(processes: Processes) -> None:
    servers = start(processes, 2, workers=1)
    model = Trainer(0).model
    for wrong, message in (
        ([servers[1], servers[0]], "this server is shard 1/2 of the run; the worker expects shard 0/2"),
        ([servers[0]], "this server is shard 0/2 of the run; the worker expects shard 0/1"),
        ([*servers, servers[0]], "this server is shard 0/2 of the run; the worker expects shard 0/3"),
    ):
        with pytest.raises(RunMismatchError, match=message):
            loscar.join(addresses(wrong), model, name="w")
    other_run = processes.server("--run-name", "another", "--shard", "1/2", "--min-workers", "1")
    with pytest.raises(RunMismatchError, match="this server holds run"):
        loscar.join(addresses([servers[0], other_run]), model, name="w")


def test_shards_with_different_settings_are_rejected(processes: Processes) -> None:
    first = processes.server(*shard_flags(0, 2, "--density", "0.5", workers=1))
    second = processes.server(*shard_flags(1, 2, "--density", "0.25", workers=1))
    with pytest.raises(ConfigError, match=r"shards 0/2 and 1/2 have different settings: density is 0\.5 and 0\.25"):
        loscar.join(addresses([first, second]), Trainer(0).model, name="w")


def test_model_with_fewer_values_than_shards_is_rejected() -> None:
    with pytest.raises(ConfigError, match="cannot be spread over 9 shards"):
        loscar.join(";".join(f"a:{i + 1}" for i in range(9)), nn.Linear(2, 2))


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (("--shard", "2/2", "--run-name", "r", "--min-workers", "1"), "there is no shard 2 of 2"),
        (("--shard", "half", "--run-name", "r", "--min-workers", "1"), "not of the form K/N"),
        (("--shard", "0/2", "--min-workers", "1"), "--shard needs --run-name and --min-workers"),
        (("--shard", "0/2", "--run-name", "r"), "--shard needs --run-name and --min-workers"),
        (
            ("--shard", "1/2", "--run-name", "r", "--min-workers", "1", "--rounds", "3"),
            "only shard 0 ends a run",
        ),
    ],
)
def test_invalid_shard_options_are_rejected(processes: Processes, flags: tuple[str, ...], message: str) -> None:
    server = processes.server(*flags, wait=False)
    assert server.wait() == ConfigError.exit_code
    assert message in server.err
    assert "Traceback" not in server.err


def test_checkpoint_of_another_shard_is_rejected(processes: Processes, tmp_path: Path) -> None:
    checkpoint_flags = ("--checkpoint-dir", str(tmp_path / "kept"))
    first = processes.server(*shard_flags(0, 2, *checkpoint_flags, "--rounds", "2", "--linger", "0s", workers=1))
    second = processes.server(*shard_flags(1, 2, workers=1))
    trainers = {"w0": Trainer(0)}
    sessions = join_all([first, second], trainers)
    train(sessions, trainers, lambda: sessions["w0"].finished, "the run finishes")
    sessions["w0"].close()
    assert first.wait() == 0
    wrong = processes.server(*shard_flags(1, 2, *checkpoint_flags, "--resume", workers=1), wait=False)
    assert wrong.wait() == RunMismatchError.exit_code
    assert "the checkpoint belongs to shard 0/2, not 1/2" in wrong.err


def test_the_model_of_all_shards_is_fetched(processes: Processes, tmp_path: Path) -> None:
    servers = start(processes, 2, "--density", "1", workers=1, ending=("--rounds", "3"))
    trainers = {"w0": Trainer(0)}
    sessions = join_all(servers, trainers)
    train(sessions, trainers, lambda: sessions["w0"].finished, "the run finishes")
    sessions["w0"].close()
    out = tmp_path / "model.safetensors"
    unreachable = "127.0.0.1:1"
    text = addresses(servers)
    process = processes.loscar("fetch", text, "--output", str(out))
    assert process.wait() == 0, process.err
    fetched = load_file(out)
    model = trainers["w0"].model.state_dict()
    assert fetched.keys() == model.keys()
    for name, values in fetched.items():
        assert np.array_equal(values, model[name].numpy()), name
    for wrong, code in ((f"{servers[1].address};{servers[0].address}", 7), (servers[0].address, 7), (unreachable, 4)):
        process = processes.loscar("fetch", wrong, "--output", str(tmp_path / "no"))
        assert process.wait() == code, process.err
    assert not (tmp_path / "no").exists()


def test_shard_layouts_concatenate_to_the_full_layout(processes: Processes) -> None:
    servers = start(processes, 3, workers=1)
    trainers = {"w0": Trainer(0)}
    sessions = join_all(servers, trainers)
    session = sessions["w0"]
    assert (
        concat_shard_layouts(
            [model_sync.communicator._engine.layout for model_sync in leader_of(session).servers.model_syncs]
        )
        == session.layout
    )
    session.close()


HALF_DENSITY_FLAGS = ("--density", "0.5", "--local-steps", "2")


def without_shard_1(processes: Processes) -> tuple[list[Server], dict[str, Trainer], dict[str, Session]]:
    """Start a run with one worker and two shards, train a few rounds, and kill the server of shard 1."""
    servers = start(processes, 2, *HALF_DENSITY_FLAGS, workers=1)
    trainers = {"w0": Trainer(0)}
    sessions = join_all(servers, trainers)
    train(sessions, trainers, lambda: all(round_of(s) >= 3 for s in servers), "rounds advance")
    servers[1].signal(signal.SIGKILL)
    servers[1].wait()
    return servers, trainers, sessions


def test_shards_that_are_down_at_the_end_finish_after_a_restart(processes: Processes) -> None:
    """This includes shard 0, which is down when the worker asks it to stop the run."""
    servers, trainers, sessions = without_shard_1(processes)
    session = sessions["w0"]
    servers[0].signal(signal.SIGKILL)
    servers[0].wait()
    session.stop_run("enough")
    servers[0] = processes.server(*shard_flags(0, 2, *HALF_DENSITY_FLAGS, workers=1), listen=servers[0].address)
    with ThreadPoolExecutor(1) as pool:
        finishing = pool.submit(finish, session, trainers["w0"])
        wait_until(lambda: status_of(servers[0].address).phase == "finished", "shard 0 has finished")
        assert not finishing.done()
        servers[1] = processes.server(*shard_flags(1, 2, *HALF_DENSITY_FLAGS, workers=1), listen=servers[1].address)
        finishing.result(DEADLINE_S)
    assert status_of(servers[1].address).phase == "finished"
    session.close()


def test_new_worker_does_not_block_one_shard_while_another_is_down(processes: Processes) -> None:
    servers, trainers, sessions = without_shard_1(processes)
    with ThreadPoolExecutor(1) as pool:
        joining = pool.submit(loscar.join, addresses(servers), Trainer(1).model, name="w1")
        has_joined = lambda: any(m.name == "w1" for m in status_of(servers[0].address).members)  # noqa: E731
        train(sessions, trainers, has_joined, "the new worker has joined shard 0")
        goal = round_of(servers[0]) + 10
        train(sessions, trainers, lambda: round_of(servers[0]) >= goal, "rounds advance without the new worker")
        [new_worker] = [m for m in status_of(servers[0].address).members if m.name == "w1"]
        assert new_worker.missed == 0, "a round waited for the new worker"
        servers[1] = processes.server(*shard_flags(1, 2, *HALF_DENSITY_FLAGS, workers=1), listen=servers[1].address)
        train(sessions, trainers, joining.done, "the new worker has joined both shards")
        assert joining.result().slot == 1
        joining.result().close()
    sessions["w0"].close()


def test_drain_sends_the_progress_of_all_shards(processes: Processes) -> None:
    """The worker is interrupted and then drains, as it does when it is asked to leave."""
    servers = start(processes, 2, "--density", "0.3", "--local-steps", "2", workers=2)
    trainers = {"w0": Trainer(0), "w1": Trainer(1)}
    sessions = join_all(servers, trainers)
    train(sessions, trainers, lambda: all(round_of(s) >= 3 for s in servers), "rounds advance")
    sessions["w1"].interrupt()
    with ThreadPoolExecutor(1) as pool:
        draining = pool.submit(sessions["w1"].drain, DEADLINE_S)
        train({"w0": sessions["w0"]}, trainers, draining.done, "w1 has drained")
        assert draining.result()
    for model_sync in leader_of(sessions["w1"]).servers.model_syncs:
        assert model_sync.drained
    for session in sessions.values():
        session.close()
