"""Tests of sessions against a server process: complete runs, misuse, and calls that must never block."""

from __future__ import annotations

import contextlib
import copy
import logging
import pickle
import random
import signal
import socket
import textwrap
import threading
import time
import weakref
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn

import loscar
from loscar._sync.communicator import Communicator
from loscar._torch.flat_model import FlatModel
from loscar.client.event_loop import get_shared_loop
from loscar.round_record import RoundRecord
from loscar.session import Session
from loscar_core.errors import (
    ConfigError,
    ConnectError,
    ModelChangedError,
    NonFiniteError,
    RejectedError,
    RunMismatchError,
    SessionFailedError,
)
from loscar_core.worker.effects import RoundOpened, RunEnded, WorkerEffect
from loscar_core.worker.state_machine import WorkerStateMachine
from tests.harness.processes.commands import DEADLINE_S, Processes, Server, departures, status_of, wait_until
from tests.harness.protocol.session_engine import engine_of, leader_of

pytestmark = pytest.mark.timeout(100)


class Trainer:
    """Trains a model on random linear data. `step` takes one optimizer step and calls `session.step`."""

    def __init__(self, seed: int = 0, model: nn.Module | None = None, lr: float = 0.05) -> None:
        torch.manual_seed(seed)
        self.model = model if model is not None else nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 2))
        trainable = [p for p in self.model.parameters() if p.requires_grad]
        self.optimizer = torch.optim.SGD(trainable, lr=lr)
        self.generator = torch.Generator().manual_seed(seed + 1)

    def train(self) -> Tensor:
        x = torch.randn(8, 6, generator=self.generator)
        loss: Tensor = (self.model(x) - x[:, :2]).square().mean()
        loss.backward()  # type: ignore[no-untyped-call]
        self.optimizer.step()
        self.optimizer.zero_grad()
        return loss

    def step(self, session: Session) -> None:
        session.step(loss=self.train())

    def run(self, session: Session, deadline_s: float = DEADLINE_S) -> None:
        end = time.monotonic() + deadline_s
        while not session.finished:
            self.step(session)
            assert time.monotonic() < end, "the run does not end"

    def vector(self) -> np.ndarray:
        return torch.cat([p.detach().float().reshape(-1) for p in self.model.parameters()]).numpy()


SERVER_FLAGS = ["--density", "0.5", "--local-steps", "2", "--min-workers", "1"]


def test_busy_event_loop_does_not_fail_global_model(processes: Processes, monkeypatch: pytest.MonkeyPatch) -> None:
    """With a large model on a slow machine, the event loop can be busy for a long time."""
    server, trainer = processes.server(*SERVER_FLAGS), Trainer()
    with join(server, trainer) as session:
        monkeypatch.setattr("loscar.client.connection.CLOSE_TIMEOUT_S", 0.05)
        get_shared_loop().call_soon_threadsafe(time.sleep, 0.3)
        with session.global_model():
            pass
        monkeypatch.undo()
        session.close()


class Callback:
    """An object that libraries keep with a model, and save or copy together with it."""

    def __init__(self, session: Session, model: nn.Module) -> None:
        self.session, self.model = session, model


@pytest.mark.parametrize("make_copy", [copy.deepcopy, lambda callback: pickle.loads(pickle.dumps(callback))])
def test_object_that_holds_a_session_can_be_pickled_and_copied(
    processes: Processes, make_copy: Callable[[Callback], Any]
) -> None:
    server, trainer = processes.server(*SERVER_FLAGS), Trainer()
    with join(server, trainer) as session:
        for _ in range(4):
            trainer.step(session)
        duplicate = make_copy(Callback(session, trainer.model))
        assert (duplicate.session.name, duplicate.session.steps, duplicate.session.finished) == ("w", 4, False)
        assert all(map(torch.equal, duplicate.model.parameters(), trainer.model.parameters()))
        with pytest.raises(SessionFailedError, match="join again"):
            duplicate.session.step()
        del duplicate
        server.end_run()
        trainer.run(session)
    assert make_copy(Callback(session, trainer.model)).session.finished


def test_worker_reconnects_to_the_address_that_was_set(processes: Processes) -> None:
    first, second = (
        processes.server("--run-name", "moved", "--min-workers", "1"),
        processes.server("--run-name", "moved"),
    )
    with loscar.join(first.address, nn.Linear(2, 2)) as session:
        session.set_address(second.address)
        first.signal(signal.SIGKILL)
        wait_until(lambda: status_of(second.address).members, "the worker joins the second server")
        session.close()  # Finishing would wait for the new server's recovery timeout.


def join(server: Server, trainer: Trainer, name: str = "w", **options: Any) -> Session:
    return loscar.join(server.address, trainer.model, name=name, **options)


# --- Complete runs ------------------------------------------------------------------------------------------


def test_two_workers_end_with_the_same_model(processes: Processes) -> None:
    """The workers start with different models, and the run adopts one of them. Both end with the global model."""
    # The threads may take very unequal numbers of steps, and the divergence guard would defer the larger update.
    flags = ("--density", "0.3", "--local-steps", "2", "--divergence-factor", "off")
    server = processes.server(*flags, "--min-workers", "2", "--rounds", "6")
    trainers = [Trainer(0), Trainer(1)]
    rounds: list[list[RoundRecord]] = [[], []]

    def work(i: int) -> Session:
        with join(server, trainers[i], f"w{i}", slot=i, on_round=rounds[i].append) as session:
            assert not session.finished
            trainers[i].run(session)
            return session

    with ThreadPoolExecutor(2) as pool:
        sessions = list(pool.map(work, range(2)))
    assert np.array_equal(trainers[0].vector(), trainers[1].vector())
    for i, session in enumerate(sessions):
        assert session.slot == i
        assert session.status.run_id == server.run_id
        assert session.status.contributions == {"sent": 7, "included": 7, "deferred": 0, "outstanding": 0}
        assert [r.round for r in rounds[i]] == list(range(1, 8))
        assert [r.kind for r in rounds[i]] == ["train"] * 6 + ["final"]
        assert all(r.included for r in rounds[i])
        assert all(r.local_steps >= 2 for r in rounds[i][:-1])
        assert sum(r.local_steps + r.overlap_steps for r in rounds[i]) == session.steps
        assert departures(server, f"w{i}")[-1].reason == "finished"
    status = status_of(server.address)
    assert status.phase == "finished"
    assert not status.rejection_counts


def test_steps_after_the_runs_end_are_undone(processes: Processes, caplog: pytest.LogCaptureFixture) -> None:
    """Some libraries cannot stop immediately. Steps after the `with` block are kept."""
    server = processes.server(*SERVER_FLAGS, "--rounds", "3")
    trainer = Trainer(model=nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.Linear(8, 2)))
    with join(server, trainer) as session:
        trainer.run(session)
        final = {name: value.clone() for name, value in trainer.model.state_dict().items() if value.is_floating_point()}

        def is_final() -> bool:
            now = trainer.model.state_dict()
            return all(torch.equal(now[name], value) for name, value in final.items())

        assert not caplog.records
        for _ in range(3):
            trainer.step(session)
            assert is_final()
        trainer.train()
        with session.global_model():
            assert is_final()
        trainer.model(torch.randn(4, 6))  # This changes the statistics without a step.
        assert not is_final()
        addresses = {p.data_ptr() for p in trainer.model.parameters()}
        replica_ref = weakref.ref(engine_of(session).replica.vector)
    assert is_final()
    assert replica_ref() is None, "the replica is freed"
    assert addresses.isdisjoint(p.data_ptr() for p in trainer.model.parameters()), "parameters are unflattened"
    assert [r.getMessage() for r in caplog.records if "after the run's end are undone" in r.getMessage()] != []
    assert len(caplog.records) == 1
    trainer.step(session)
    assert not is_final()


def test_second_join_closes_an_abandoned_session(processes: Processes) -> None:
    """An interrupted notebook cell without a `with` block leaves its session open."""
    server = processes.server("--min-workers", "1", "--duration", "1h", "--worker-timeout", "1000s")
    left = loscar.join(server.address, nn.Linear(2, 1))
    again = loscar.join(server.address, nn.Linear(2, 1), network=loscar.NetworkOptions(connect_timeout_s=20))
    with pytest.raises(loscar.SessionFailedError, match="closed"):
        left.step()
    again.finish()  # The run does not wait for the abandoned session.
    again.close()


def test_sessions_run_sequentially_and_concurrently(processes: Processes) -> None:
    servers = [processes.server(*SERVER_FLAGS, "--rounds", "3", wait=False) for _ in range(4)]
    for server in servers:
        server.wait_listening()
    for server in servers[:2]:
        trainer = Trainer()
        with join(server, trainer) as session:
            trainer.run(session)
        assert session.status.contributions["included"] == 4
    # Two sessions share this thread. Their rounds overlap with training, so neither waits for the other.
    trainers = [Trainer(0), Trainer(1)]
    with join(servers[2], trainers[0]) as first, join(servers[3], trainers[1]) as second:
        end = time.monotonic() + DEADLINE_S
        while not (first.finished and second.finished):
            for session, trainer in zip((first, second), trainers, strict=True):
                if not session.finished:
                    trainer.step(session)
            assert time.monotonic() < end
    assert not np.array_equal(trainers[0].vector(), trainers[1].vector())
    assert sum(t.name == "loscar" for t in threading.enumerate()) == 1, "all sessions share one background thread"


class UnusualModel(nn.Module):
    """A model with tied weights, a frozen layer, a scalar, two dtypes and running statistics."""

    def __init__(self) -> None:
        super().__init__()
        self.first = nn.Linear(6, 6, bias=False)
        self.again = nn.Linear(6, 6, bias=False)
        self.again.weight = self.first.weight
        self.norm = nn.BatchNorm1d(6)
        self.frozen = nn.Linear(6, 6)
        self.frozen.requires_grad_(False)
        self.scale = nn.Parameter(torch.tensor(1.0))
        self.last = nn.Linear(6, 2, dtype=torch.bfloat16)

    def forward(self, x: Tensor) -> Tensor:
        x = self.frozen(torch.tanh(self.again(self.norm(self.first(x)))))
        out: Tensor = self.last(x.bfloat16()).float() * self.scale
        return out


def test_unusual_model_ends_equal_on_all_workers(processes: Processes) -> None:
    server = processes.server(*SERVER_FLAGS[:4], "--min-workers", "2", "--rounds", "5", "--wire-dtype", "bfloat16")

    def trainer(seed: int) -> Trainer:
        torch.manual_seed(7)
        return Trainer(seed, UnusualModel())

    trainers = [trainer(0), trainer(1)]
    frozen = trainers[0].model.get_parameter("frozen.weight").clone()
    before = trainers[0].vector()

    def work(i: int) -> None:
        with join(server, trainers[i], f"w{i}", slot=i) as session:
            trainers[i].run(session)

    with ThreadPoolExecutor(2) as pool:
        list(pool.map(work, range(2)))
    first, second = (dict(t.model.state_dict()) for t in trainers)
    for name, value in first.items():
        if not name.endswith("num_batches_tracked"):
            assert torch.equal(value, second[name]), name
            assert value.isfinite().all(), name
    model = trainers[0].model
    assert torch.equal(model.get_parameter("frozen.weight"), frozen)
    assert model.get_submodule("again").weight is model.get_submodule("first").weight
    assert first["last.weight"].dtype is torch.bfloat16
    assert (first["norm.running_var"] > 0).all()
    assert not np.array_equal(trainers[0].vector(), before)


def test_global_model_swaps_and_restores_the_local_weights(processes: Processes) -> None:
    """Every second step ends with a merge of all weights, so the progress of the third step is only local."""
    server = processes.server("--density", "1", "--local-steps", "2", "--overlap-steps", "0", "--min-workers", "1")
    trainer = Trainer(0, UnusualModel())

    def state() -> dict[str, Tensor]:
        return {name: value.clone() for name, value in trainer.model.state_dict().items()}

    with join(server, trainer) as session:
        while session.round == 0:
            trainer.step(session)
        merged, steps = state(), session.steps
        trainer.step(session)
        local = state()
        with session.global_model():
            global_state = state()
            for call in (session.step, session.finish, session.global_model().__enter__):
                with pytest.raises(SessionFailedError, match="not allowed within global_model"):
                    call()
        counter = "norm.num_batches_tracked"  # This buffer is not averaged.
        torch.testing.assert_close({**global_state, counter: 0}, {**merged, counter: 0})
        assert not torch.equal(local["first.weight"], merged["first.weight"])
        assert all(torch.equal(value, local[name]) for name, value in state().items())
        trainer.step(session)
        assert session.steps == steps + 2
        server.end_run()


# --- Misuse -------------------------------------------------------------------------------------------------


def test_changing_the_model_after_joining_fails_the_session(processes: Processes) -> None:
    server = processes.server(*SERVER_FLAGS)
    trainer = Trainer()

    def change_and_step(session: Session) -> None:
        trainer.step(session)
        trainer.model.half()
        for _ in range(200):
            session.step()

    with pytest.raises(ModelChangedError, match=r"0\.weight was"), join(server, trainer) as session:
        change_and_step(session)
    assert departures(server, "w")[-1].reason == "failed"


def test_nan_is_never_sent(processes: Processes) -> None:
    server = processes.server(*SERVER_FLAGS)
    trainer = Trainer()

    def corrupt_and_step(session: Session) -> None:
        with torch.no_grad():
            next(trainer.model.parameters()).fill_(float("nan"))
        end = time.monotonic() + DEADLINE_S
        while time.monotonic() < end:
            session.step()

    with pytest.raises(NonFiniteError, match="nothing was sent"), join(server, trainer) as session:
        corrupt_and_step(session)
    assert departures(server, "w")[-1].reason == "failed"
    assert not status_of(server.address).rejection_counts
    assert session.status.contributions["sent"] == session.status.contributions["included"]


def test_schedule_without_any_steps_is_rejected_and_the_worker_leaves(processes: Processes) -> None:
    server = processes.server("--min-workers", "1", "--local-steps", "0")
    with pytest.raises(ConfigError, match="without ever training"):
        join(server, Trainer(), overlap_steps=0)
    assert departures(server, "w")[-1].reason == "failed"
    for invalid in ({"local_steps": -1}, {"overlap_steps": "soon"}):
        with pytest.raises(ConfigError, match="must be an integer >= 0 or 'auto'"):
            join(server, Trainer(), **invalid)


def test_step_after_close_raises(processes: Processes) -> None:
    server = processes.server(*SERVER_FLAGS, "--overlap-steps", "0")
    trainer = Trainer()
    session = join(server, trainer)
    trainer.step(session)
    session.close()
    session.close()
    assert departures(server, "w")[-1].reason == "left"
    with pytest.raises(SessionFailedError, match="closed"):
        session.step()


def test_taken_slot_is_rejected_with_the_name_of_its_owner(processes: Processes) -> None:
    server = processes.server(*SERVER_FLAGS)
    trainer = Trainer()
    with join(server, trainer, "first", slot=0), pytest.raises(RejectedError, match="slot 0 belongs to 'first'"):
        join(server, Trainer(), "second", slot=0, network=loscar.NetworkOptions(connect_timeout_s=0.6))


def test_close_separates_the_parameters_while_an_average_is_unmerged(processes: Processes) -> None:
    server = processes.server("--local-steps", "1", "--overlap-steps", "100", "--min-workers", "1")
    trainer = Trainer()
    session = join(server, trainer)
    trainer.step(session)
    wait_until(lambda: leader_of(session).servers.primary.mailbox.updates, "the average arrives")
    session.close()
    assert all(p.untyped_storage().nbytes() == p.nbytes for p in trainer.model.parameters())


def test_finished_run_rejects_new_workers(processes: Processes) -> None:
    """The server still serves the final model to a worker that asks for this run."""
    server = processes.server(*SERVER_FLAGS, "--rounds", "3")
    trainer, late = Trainer(), Trainer(1)
    with join(server, trainer) as session:
        trainer.run(session)
    with pytest.raises(RunMismatchError, match=f"run {server.run_id} has finished after 4 rounds"):
        join(server, late, "late")
    with join(server, late, run_name=session.status.run_id) as session:
        assert session.finished
    assert np.array_equal(late.vector(), trainer.vector())


def test_connect_timeout_applies_to_an_unresponsive_address() -> None:
    """The socket accepts connections but never replies."""
    with socket.create_server(("127.0.0.1", 0)) as listening:
        address = f"127.0.0.1:{listening.getsockname()[1]}"
        with pytest.raises(ConnectError, match="within 1 s"):
            loscar.join(address, nn.Linear(2, 2), network=loscar.NetworkOptions(connect_timeout_s=1.0))


# --- Blocking and non-blocking calls ------------------------------------------------------------------------


@pytest.fixture
def freeze_server() -> Iterator[Callable[[Server], None]]:
    """Yield a function that sends SIGSTOP to a server. The server resumes at the end of the test at the latest."""
    stopped: list[Server] = []

    def freeze(server: Server) -> None:
        server.signal(signal.SIGSTOP)
        stopped.append(server)

    yield freeze
    for server in stopped:
        if server.popen.poll() is None:
            server.signal(signal.SIGCONT)


def test_an_overlapped_step_never_blocks(processes: Processes, freeze_server: Callable[[Server], None]) -> None:
    server = processes.server("--min-workers", "1")
    trainer = Trainer()
    with join(server, trainer) as session:
        wait_until(lambda: trainer.step(session) or session.status.contributions["included"] >= 3, "rounds advance")
        freeze_server(server)
        for _ in range(200):  # A step that waited for the frozen server would never return.
            trainer.step(session)
        assert session.status.idle_s == 0
        assert session.status.contributions["outstanding"] <= 1
        before = session.status.contributions["included"]
        server.signal(signal.SIGCONT)
        wait_until(
            lambda: trainer.step(session) or session.status.contributions["included"] > before + 2, "rounds resume"
        )
        assert session.status.reconnects == 0
        assert session.status.idle_fraction == 0
    assert departures(server, "w")[-1].reason == "finished"


def test_blocking_step_waits_and_counts_idle_time(
    processes: Processes, freeze_server: Callable[[Server], None]
) -> None:
    server = processes.server(*SERVER_FLAGS, "--overlap-steps", "0")
    trainer = Trainer()
    with join(server, trainer) as session:
        for _ in range(6):
            trainer.step(session)
        assert session.status.idle_s > 0
        before = session.status.idle_s
        freeze_server(server)
        release = threading.Timer(0.6, server.signal, [signal.SIGCONT])
        release.start()
        for _ in range(4):
            trainer.step(session)
        release.join()
        assert session.status.idle_s - before >= 0.5
        assert 0 < session.status.idle_fraction <= 1
        # A signal handler can interrupt the wait, so that the loop can exit.
        freeze_server(server)
        threading.Timer(0.2, session.interrupt).start()
        for _ in range(4):
            trainer.step(session)
        assert session.status.connected, "the steps waited until the connection timed out"
        server.signal(signal.SIGCONT)


def test_waiting_worker_logs_the_reason_and_the_progress(
    processes: Processes, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("loscar._sync.wait_log.INITIAL_LOG_INTERVAL_S", 0.2)
    monkeypatch.setattr("loscar._sync.synchronizer.WAIT_POLL_INTERVAL_S", 0.1)
    server = processes.server(*SERVER_FLAGS[:4], "--min-workers", "2", "--rounds", "1000")
    with caplog.at_level(logging.INFO, "loscar.worker"), ThreadPoolExecutor(1) as pool:
        joining = pool.submit(join, server, Trainer(), "early")
        wait_until(lambda: " s for the run's start (workers missing: 1)" in caplog.text, "the wait is logged")
        other = join(server, Trainer(1), "other")
        with joining.result() as session:
            assert not session.finish(timeout_s=1.0)
            assert " s for the run's end (round 0 of 1000, workers still training: 1)" in caplog.text
            threading.Timer(0.3, session.interrupt).start()
            assert not session.finish()
            caplog.clear()  # After the interrupt, the worker leaves immediately.
        assert caplog.messages == ["early has left before the run's end, so its own copy of the model is not final"]
        with other:
            pass  # This is the last worker, so the run ends.
    assert [departures(server, name)[-1].reason for name in ("early", "other")] == ["left", "finished"]


def test_run_without_a_limit_ends_when_all_blocks_have_ended(processes: Processes) -> None:
    server = processes.server(*SERVER_FLAGS[:4], "--min-workers", "2")

    def train(name: str, steps: int) -> np.ndarray:
        trainer = Trainer(steps)
        with join(server, trainer, name) as session:
            for _ in range(steps):
                trainer.step(session)
        assert session.finished
        return session.copy_local_values()

    with ThreadPoolExecutor(2) as pool:
        short, long = pool.map(train, ("short", "long"), (1, 9))
    assert np.array_equal(short, long)
    assert status_of(server.address).stop_reason == "all workers have finished training"


def test_a_dead_background_task_fails_the_next_step(processes: Processes, monkeypatch: pytest.MonkeyPatch) -> None:
    server = processes.server(*SERVER_FLAGS, "--overlap-steps", "0")
    trainer = Trainer()
    session = join(server, trainer)
    trainer.step(session)

    def broken(_: object) -> None:
        raise ZeroDivisionError("the cause")

    monkeypatch.setattr(engine_of(session), "on_message", broken)
    with pytest.raises(SessionFailedError, match="ZeroDivisionError") as caught:
        trainer.run(session)
    assert isinstance(caught.value.__cause__, ZeroDivisionError)
    with pytest.raises(SessionFailedError):
        session.step()
    session.close()
    assert departures(server, "w")[-1].reason in ("left", "failed", "stream-closed")


# --- Races between the training thread and the event loop ---------------------------------------------------


def test_run_end_is_delivered_with_the_last_update(processes: Processes, monkeypatch: pytest.MonkeyPatch) -> None:
    """However the threads are scheduled, the worker takes no step after the last round."""
    deliver = Communicator.deliver_to_training_thread

    def slow(self: Communicator, effects: Sequence[WorkerEffect]) -> None:
        if any(isinstance(effect, RunEnded) for effect in effects):
            time.sleep(0.1)
        deliver(self, effects)

    monkeypatch.setattr(Communicator, "deliver_to_training_thread", slow)
    schedule = ["--local-steps", "2", "--overlap-steps", "1"]
    server = processes.server(
        "--density", "0.5", *schedule, "--min-workers", "1", "--rounds", "4", "--final-round", "none"
    )
    trainer = Trainer()
    with join(server, trainer) as session:
        trainer.run(session, 15)
    assert session.steps == 4 * 3


def test_new_worker_starts_at_its_replica(processes: Processes, monkeypatch: pytest.MonkeyPatch) -> None:
    """Rounds that are committed while a new worker loads its first model are applied exactly once."""
    load = FlatModel.load_parameters

    def slow(self: FlatModel, values: np.ndarray) -> None:
        if self.layout.parameters[0].name == "0.weight" and threading.current_thread().name == "late":
            time.sleep(0.4)
        load(self, values)

    sent: list[float] = []
    snapshot = WorkerStateMachine.make_contribution

    def recording(self: WorkerStateMachine, opened: RoundOpened, *args: Any) -> Any:
        effects = snapshot(self, opened, *args)
        if self.membership.name == "late" and effects:
            sent.append(float(np.abs(self.contribution_log.record.sent).max()))
        return effects

    monkeypatch.setattr(FlatModel, "load_parameters", slow)
    monkeypatch.setattr(WorkerStateMachine, "make_contribution", recording)
    server = processes.server("--density", "1", "--local-steps", "2", "--min-workers", "1", "--final-round", "none")
    first, late = Trainer(0), Trainer(1)
    done = threading.Event()

    def run_new_worker() -> None:
        with join(server, late, "late") as session:
            wait_until(
                lambda: session.step() or session.status.contributions["included"] >= 3, "the new worker contributes"
            )
            session.close()
        done.set()

    with join(server, first, "first") as session:
        wait_until(lambda: first.step(session) or session.status.contributions["included"] >= 2, "rounds advance")
        thread = threading.Thread(target=run_new_worker, name="late")
        thread.start()
        wait_until(lambda: first.step(session) or done.is_set(), "the new worker is done")
        thread.join()
    assert len(sent) >= 3
    assert max(sent) < 1e-6, "a worker that never trains has nothing to contribute"


# --- Forked processes ---------------------------------------------------------------------------------------


@pytest.mark.slow
def test_forked_data_loaders_work_during_a_session(processes: Processes) -> None:
    """Train 40 epochs with forked loader workers, in a subprocess so that a crash does not end pytest.

    No child may keep the connection. Otherwise the server would notice the parent's death only when the lease
    expires.
    """
    server = processes.server("--density", "0.5", "--local-steps", "2", "--min-workers", "1")
    script = textwrap.dedent(
        f"""
        import gc, os, socket
        import loscar
        import torch
        from torch import nn
        import warnings
        from torch.utils.data import DataLoader, TensorDataset

        warnings.filterwarnings("ignore", "This DataLoader will create")  # PyTorch warns on a single core.
        warnings.filterwarnings("ignore", "This process .* is multi-threaded")  # Python warns at each such fork.
        model = nn.Linear(6, 2)
        data = TensorDataset(torch.randn(24, 6), torch.randn(24, 2))
        loader = DataLoader(data, batch_size=4, num_workers=2, multiprocessing_context="fork")
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        torch.set_num_threads(1)
        port = {server.address.split(":")[1]}

        def connections():
            count = 0
            for number in os.listdir("/dev/fd"):
                try:
                    count += socket.socket(fileno=os.dup(int(number))).getpeername()[1] == port
                except (OSError, IndexError):
                    pass
            return count

        class Garbage:
            parent = os.getpid()

            def __del__(self):
                if os.getpid() != self.parent:
                    os._exit(99)

        with loscar.join("{server.address}", model, name="forking") as session:
            assert connections() == 1
            gc.disable()
            garbage = Garbage()
            garbage.itself = garbage
            del garbage
            child = os.fork()
            if child == 0:
                gc.collect()
                os._exit(connections())
            gc.enable()
            assert os.waitpid(child, 0)[1] == 0, "the child holds the connection or frees its parent's garbage"
            for epoch in range(40):
                batches = 0
                for x, y in loader:
                    (model(x) - y).square().mean().backward()
                    optimizer.step()
                    optimizer.zero_grad()
                    session.step()
                    batches += 1
                assert batches == 6
            assert session.status.reconnects == 0
            assert session.status.contributions["included"] > 10
        print("all epochs done")
        """
    )
    process = processes.python("-c", script)
    assert process.wait(80) == 0, process.err
    assert "all epochs done" in process.out
    assert process.err == ""
    assert departures(server, "forking")[-1].reason == "finished"


@pytest.mark.slow
@pytest.mark.parametrize("first", ["loscar.session", "loscar_cli.main"])
def test_grpc_fork_support_is_disabled_before_grpc_is_imported(processes: Processes, first: str) -> None:
    script = textwrap.dedent(
        f"""
        import os, sys
        del os.environ["GRPC_ENABLE_FORK_SUPPORT"]
        class Spy:
            def find_spec(self, name, path=None, target=None):
                if name == "grpc":
                    print("fork support:", os.environ.get("GRPC_ENABLE_FORK_SUPPORT"))
        sys.meta_path.insert(0, Spy())
        import {first}
        import loscar.session
        """
    )
    process = processes.python("-c", script)
    assert process.wait() == 0, process.err
    assert process.out.strip() == "fork support: 0"


def test_reconnecting_does_not_change_the_global_random_state() -> None:
    """The backoff is random, but it must not affect a seeded training loop."""
    before = random.getstate()
    with pytest.raises(ConnectError):
        loscar.join("127.0.0.1:1", nn.Linear(2, 2), network=loscar.NetworkOptions(connect_timeout_s=0.8))
    assert random.getstate() == before


def test_layer_replaced_after_the_first_steps_is_refused_before_a_later_step_is_sent(processes: Processes) -> None:
    server = processes.server("--min-workers", "1", "--local-steps", "10", "--overlap-steps", "0")
    model = torch.nn.Sequential(torch.nn.Linear(4, 4))
    with contextlib.closing(loscar.join(server.address, model)) as session:
        for _ in range(35):
            session.step()
        sent = session.status.contributions["sent"]
        model[0] = torch.nn.Linear(4, 4)
        with pytest.raises(ModelChangedError, match="was replaced after joining"):
            wait_until(session.step, "a round is due")
        assert (session.steps, session.status.contributions["sent"]) == (40, sent)


@pytest.mark.parametrize("final_round", ["dense", "none"])
def test_large_last_update_is_sent_although_no_step_follows(processes: Processes, final_round: str) -> None:
    """The divergence guard defers a large update until it has seen the losses of further steps."""
    options = "--local-steps", "8", "--final-round", final_round, "--recovery-timeout", "1s"  # Nobody returns.
    server = processes.server("--min-workers", "2", *options)
    trainers = {"careful": Trainer(lr=1e-5), "bold": Trainer()}

    def train(name: str) -> None:
        with join(server, trainers[name], name) as session:
            for _ in range(4):
                trainers[name].step(session)
            stops_early = name == "bold" and final_round == "dense"
            try:
                assert session.drain(DEADLINE_S) if stops_early else session.finish(DEADLINE_S)
            finally:
                session.close()

    with ThreadPoolExecutor() as pool:
        list(pool.map(train, trainers))
    assert np.abs(trainers["careful"].vector() - Trainer().vector()).max() > 0.01


@pytest.mark.parametrize("optimizer_class", [torch.optim.AdamW, torch.optim.SGD, torch.optim.Adagrad])
def test_contributions_say_whether_the_models_optimizer_is_like_adam(
    processes: Processes, optimizer_class: Callable[..., torch.optim.Optimizer]
) -> None:
    server = processes.server("--min-workers", "1", "--local-steps", "2", "--rounds", "3", "--linger", "0s")
    model = torch.nn.Linear(4, 1)
    optimizer = optimizer_class(model.parameters(), lr=0.01)
    unrelated = torch.optim.SGD(torch.nn.Linear(1, 1).parameters())
    with loscar.join(server.address, model) as session:
        while not session.finished:
            model(torch.ones(4)).backward()
            optimizer.step()
            unrelated.step()
            session.step()
        builder = leader_of(session).servers.primary.communicator._engine.builder
    assert builder.has_averaged_momentum == (optimizer_class is torch.optim.AdamW)
