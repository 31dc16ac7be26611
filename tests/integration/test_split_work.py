"""Tests of runs that split the work of an unchanged script, and of skipping the work that follows the end of a run."""

from __future__ import annotations

import re
import signal
import sys
from collections import Counter
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.optim import LBFGS, SGD, Adam
from torch.optim.lr_scheduler import CosineAnnealingLR
from torch.utils.data import DataLoader, Dataset

import loscar
from loscar_core.errors import ConfigError
from tests.harness.processes.commands import Process, Processes, Server, descendants, status_of, wait_until
from tests.harness.scripts import split_work_script
from tests.harness.scripts.split_work_script import ACCUMULATION, STEPS

pytestmark = [pytest.mark.timeout(150), pytest.mark.usefixtures("no_earlier_optimizers")]

SCRIPT = split_work_script.__file__
WORKER_DEADLINE_S = 100


class Fleet:
    """Starts workers that run one kind of `split_work_script.py`, and reads their records."""

    def __init__(self, processes: Processes, server: Server, kind: str, directory: Path) -> None:
        self.server = server
        self.workers: dict[str, Process] = {}
        self._processes = processes
        self._kind = kind
        self._directory = directory

    def start(self, name: str, pass_s: float = 0.02, *, with_callback: bool = False, **environment: str) -> Process:
        script = SCRIPT, self._kind, str(self._directory / f"{name}.pt"), str(pass_s)
        if with_callback:
            worker = self._processes.python(*script, cwd=self._directory, CALLBACK=self.server.address, **environment)
        else:
            command = "join", self.server.address, "--name", name, "--metadata", "3=", "--", sys.executable, *script
            worker = self._processes.loscar(*command, cwd=self._directory, **environment)
        self.workers[name] = worker
        return worker

    def results(self, *names: str) -> list[dict[str, Any]]:
        """Wait for the workers, check that they saved equal models, and return their records."""
        for name in names:
            assert self.workers[name].wait(WORKER_DEADLINE_S) == 0, self.workers[name].err
        records = [torch.load(self._directory / f"{name}.pt") for name in names]
        for record in records[1:]:
            torch.testing.assert_close(record["model"], records[0]["model"], rtol=0, atol=0)
        return records


def count_batches(records: list[dict[str, Any]]) -> Counter[float]:
    return Counter(batch for record in records for batch in record["trained"])


@pytest.mark.parametrize(
    ("kind", "per_step", "shared_steps"),
    [
        ("epochs", ACCUMULATION, 1),
        pytest.param("random_offsets", ACCUMULATION, 2, marks=pytest.mark.slow),  # It joins in its second step.
        pytest.param("stream", ACCUMULATION, 1, marks=pytest.mark.slow),
        pytest.param("asking", ACCUMULATION, 1),
        pytest.param("asking_in_part", ACCUMULATION, 1, marks=pytest.mark.slow),
        pytest.param("closure", 1, 1, marks=pytest.mark.slow),
        pytest.param("compiled", ACCUMULATION, 1, marks=pytest.mark.slow),
        pytest.param("ddp", ACCUMULATION, 1, marks=pytest.mark.slow),
    ],
)
def test_each_batch_is_trained_once_and_all_scripts_save_the_final_model(
    kind: str, per_step: int, shared_steps: int, processes: Processes, tmp_path: Path
) -> None:
    fleet = Fleet(processes, processes.server("--min-workers", "2", "--split-work"), kind, tmp_path)
    for name in "ab":
        fleet.start(name, MEET_AT=str(shared_steps * per_step + 1))
    first, second = records = fleet.results("a", "b")

    counts = count_batches(records)
    assert len(counts) == STEPS * per_step
    assert sum(count > 1 for count in counts.values()) == shared_steps * per_step
    assert all(len(record["trained"]) > shared_steps * per_step for record in records)
    assert first["rates"] == second["rates"]
    assert first["test_loss"] == second["test_loss"] < 1.0  # The targets have a variance of 4.
    # A new label beside a replayed output would give a loss near 8.
    for record in records:
        assert torch.tensor(record["losses"][-12 * per_step :]).mean() < 1.5
    # A scaler omits the first of two shared steps.
    account = f"{(STEPS + 1 - shared_steps) * per_step} trained, {per_step} repeated, 0 never trained"
    for process in (fleet.server, *fleet.workers.values()):
        assert f"micro-batches: {account}" in process.err
        assert "next time" not in process.err


@pytest.mark.slow
@pytest.mark.parametrize(
    "with_callback",
    [pytest.param(False, marks=[pytest.mark.ci, pytest.mark.cold_start]), True],
    ids=["command", "callback"],
)
@pytest.mark.parametrize(("kind", "library"), [("trainer", "transformers"), ("lightning", "lightning")])
def test_trainers_skip_whole_training_steps_and_log_their_own_losses(
    kind: str, library: str, with_callback: bool, processes: Processes, tmp_path: Path
) -> None:
    pytest.importorskip(library)
    fleet = Fleet(processes, processes.server("--min-workers", "2", "--split-work"), kind, tmp_path)
    for name in "ab":
        fleet.start(name, 0.05, with_callback=with_callback, MEET_AT=str(ACCUMULATION + 1))
    first, second = records = fleet.results("a", "b")

    counts = count_batches(records)
    assert (len(counts), counts.total()) == (STEPS * ACCUMULATION, STEPS * ACCUMULATION)
    for record in records:
        assert len(record["losses"]) <= len(record["trained"]) + 1  # Lightning computes the first pass of an epoch.
        assert 0.02 < torch.tensor(record["logged"][-12:]).mean() < 1.5
    assert all(len(record["trained"]) > ACCUMULATION for record in records)
    assert first["rates"] == second["rates"]
    assert first["test_loss"] < 1.0
    assert sum(len(record["loaded"]) for record in records) < 1.5 * STEPS * ACCUMULATION * split_work_script.BATCH_SIZE


@pytest.mark.slow
def test_late_and_resumed_workers_start_at_the_position_of_the_run_and_survive_a_killed_one(
    processes: Processes, tmp_path: Path
) -> None:
    server = processes.server("--min-workers", "2", "--steps", str(STEPS), "--recovery-timeout", "2s")
    fleet = Fleet(processes, server, "random_offsets", tmp_path)
    steady, victim = fleet.start("steady", 0.1, MEET_AT="60", PEERS="3"), fleet.start("victim", 0.5)
    steady.wait_for_output("saved a checkpoint", WORKER_DEADLINE_S)
    for process in descendants(victim.pid):
        process.send_signal(signal.SIGKILL)
    fleet.start("late", MEET_AT=str(2 * ACCUMULATION + 1), PEERS="3")
    fleet.start("resumed", MEET_AT=str(ACCUMULATION + 1), PEERS="3", RESUME=str(tmp_path / "steady.resume"))
    first, late, resumed = fleet.results("steady", "late", "resumed")

    assert late["rates"] == first["rates"]
    assert resumed["rates"] == first["rates"][STEPS // 4 :]
    assert len(set(first["trained"]) & set(late["trained"])) == 2 * ACCUMULATION  # The passes before joining.
    assert 2 * ACCUMULATION < len(late["trained"]) < 0.75 * STEPS * ACCUMULATION
    assert len(resumed["trained"]) > ACCUMULATION
    assert "next time" not in fleet.workers["resumed"].err


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "library"), [("epochs", "torch"), ("trainer", "transformers")])
def test_second_worker_joins_a_lone_one_in_a_later_epoch_and_shares_the_rest(
    kind: str, library: str, processes: Processes, tmp_path: Path
) -> None:
    pytest.importorskip(library)
    fleet = Fleet(processes, processes.server("--min-workers", "1", "--split-work"), kind, tmp_path)
    fleet.start("first", 0.05, MEET_AT="50")
    wait_until(lambda: list(tmp_path.glob("*.started")), "the first worker has trained alone", WORKER_DEADLINE_S)
    fleet.start("late", 0.05, MEET_AT=str(ACCUMULATION + 1))
    first, late = records = fleet.results("first", "late")

    counts = count_batches(records)
    assert (len(counts), counts.total()) == (STEPS * ACCUMULATION, (STEPS + (kind != "trainer")) * ACCUMULATION)
    assert len(late["trained"]) > 3 * ACCUMULATION
    assert first["test_loss"] == late["test_loss"] < 1.0
    for process in (fleet.server, *fleet.workers.values()):
        assert f"{STEPS * ACCUMULATION} trained, 0 repeated, 0 never trained" in process.err
        assert not re.search("replaced|steps/s and|dropping|straggler", process.err)


@pytest.mark.slow
def test_restarted_server_continues_at_the_saved_position(processes: Processes, tmp_path: Path) -> None:
    flags = "--min-workers", "1", "--steps", str(STEPS), "--checkpoint-dir", str(tmp_path / "run"), "--resume"
    flags += "--checkpoint-every", "200ms", "--recovery-timeout", "1s"
    server = processes.server(*flags)
    worker = Fleet(processes, server, "epochs", tmp_path).start("first", 0.2)
    wait_until(lambda: (status_of(server.address).progress or 0) > 0.5, "half is trained", WORKER_DEADLINE_S)
    for process in descendants(worker.pid):
        process.send_signal(signal.SIGKILL)
    server.signal(signal.SIGTERM)
    server.wait()

    fleet = Fleet(processes, processes.server(*flags), "epochs", tmp_path)
    fleet.start("second")
    [record] = fleet.results("second")
    assert ACCUMULATION < len(record["trained"]) < 0.75 * STEPS * ACCUMULATION
    assert record["test_loss"] < 1.0


@pytest.mark.slow
def test_workers_survive_a_server_crash_and_save_after_a_stop(processes: Processes, tmp_path: Path) -> None:
    flags = "--min-workers", "2", "--steps", str(STEPS), "--recovery-timeout", "5s", "--run-name", "crash"
    server = processes.server(*flags)
    fleet = Fleet(processes, server, "epochs", tmp_path)
    for name in "ab":
        fleet.start(name, 0.3)
    wait_until(lambda: (status_of(server.address).progress or 0) > 0.1, "training has begun", WORKER_DEADLINE_S)
    server.signal(signal.SIGKILL)
    server.wait()
    server = processes.server(*flags, listen=server.address)
    wait_until(lambda: (status_of(server.address).progress or 0) > 0.3, "training continues", WORKER_DEADLINE_S)
    assert processes.loscar("stop", server.address).wait() == 0
    records = fleet.results("a", "b")

    counts = count_batches(records)
    assert len(counts) < STEPS * ACCUMULATION
    # The first worker to return may be given micro-batches that the other one holds from the previous server.
    assert ACCUMULATION <= sum(count > 1 for count in counts.values()) <= 2 * ACCUMULATION
    assert all(len(record["rates"]) == STEPS for record in records)
    assert all(len(record["trained"]) > 3 * ACCUMULATION for record in records)  # Neither took all work at the start.


@pytest.mark.slow
def test_sharded_run_refuses_only_the_worker_with_another_loop(processes: Processes, tmp_path: Path) -> None:
    flags = "--min-workers", "1", "--run-name", "sharded", "--steps", str(STEPS)
    first = processes.server(*flags, "--shard", "0/2")
    second = processes.server(*flags, "--shard", "1/2")
    address = first.address
    first.address += f";{second.address}"
    fleet = Fleet(processes, first, "epochs", tmp_path)
    fleet.start("a", MEET_AT=str(8 * ACCUMULATION))
    wait_until(lambda: (status_of(address).progress or 0) > 5 / STEPS, "the server knows the loop", WORKER_DEADLINE_S)
    other = fleet.start("other", ACCUMULATION="6")
    assert other.wait(WORKER_DEADLINE_S) == ConfigError.exit_code, other.err
    assert "the loop is range(0, 8) instead of range(0, 4)" in other.err
    (tmp_path / "other.started").touch()
    [record] = fleet.results("a")
    assert len(record["trained"]) > 0.7 * STEPS * ACCUMULATION


@pytest.mark.slow
@pytest.mark.parametrize("limit", ["--steps", "--max-steps"])
def test_two_ranks_cannot_split_work_but_save_after_an_early_end(
    limit: str, processes: Processes, tmp_path: Path
) -> None:
    server = processes.server("--min-workers", "1", limit, "4")
    torchrun = sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"
    worker = processes.loscar("join", server.address, "--", *torchrun, SCRIPT, "ddp", f"{tmp_path}/a.pt")
    if limit == "--steps":
        assert worker.wait(WORKER_DEADLINE_S) == ConfigError.exit_code
        assert "a loop that calls should_compute" in worker.err
    else:
        assert worker.wait(WORKER_DEADLINE_S) == 0, worker.err
        record = torch.load(tmp_path / "a.pt")
        assert len(record["rates"]) == STEPS > len(record["trained"]) / ACCUMULATION


@pytest.mark.slow
def test_second_training_runs_alone_with_one_message(processes: Processes, tmp_path: Path) -> None:
    pytest.importorskip("transformers")
    fleet = Fleet(processes, processes.server("--min-workers", "1", "--split-work"), "trainer", tmp_path)
    worker = fleet.start("a", 0.0, TRAIN_TWICE="1")
    assert worker.wait(WORKER_DEADLINE_S) == 0, worker.err
    assert worker.err.count("trains again after the end of the run") == 1


@pytest.mark.slow
def test_search_for_a_learning_rate_is_not_part_of_the_run(processes: Processes, tmp_path: Path) -> None:
    pytest.importorskip("lightning")
    fleet = Fleet(processes, processes.server("--min-workers", "1", "--split-work"), "lightning", tmp_path)
    worker = fleet.start("a", 0.0, FIND_RATE="1")
    [record] = fleet.results("a")
    assert record["test_loss"] < 1.0
    assert f"micro-batches: {STEPS * ACCUMULATION} trained, 0 repeated, 0 never trained" in worker.err


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "library"), [("trainer", "transformers"), ("lightning", "lightning")])
def test_machines_with_unequal_micro_batches_train_every_sample_once(
    kind: str, library: str, processes: Processes, tmp_path: Path
) -> None:
    pytest.importorskip(library)
    fleet = Fleet(processes, processes.server("--min-workers", "2", "--split-work"), kind, tmp_path)
    fleet.start("large", 0.04, ACCUMULATION="4", BATCH_SIZE="8", MEET_AT="5")
    fleet.start("small", 0.02, ACCUMULATION="8", BATCH_SIZE="4", MEET_AT="9")
    records = fleet.results("large", "small")
    samples = [sample for record in records for sample in record["samples"]]
    assert (len(set(samples)), len(samples)) == (STEPS * 32, STEPS * 32)
    # The shares depend on the host's load, because "small" has twice as many micro-batches to skip.
    assert all(len(record["samples"]) > 2 * 32 for record in records)
    assert records[0]["test_loss"] < 1.0


# --- Scripts that are refused -------------------------------------------------------------------------------


def loss_of(model: Any) -> Tensor:
    loss: Tensor = model(torch.randn(3, 2)).square().mean()
    return loss


def alternating(model: nn.Sequential) -> None:
    optimizers = [SGD(layer.parameters(), 0.1) for layer in model]
    for optimizer in 5 * optimizers:
        loss_of(model).backward()
        optimizer.step()


def line_search(model: nn.Sequential) -> None:
    optimizer = LBFGS(model.parameters(), line_search_fn="strong_wolfe")

    def closure() -> Any:
        (loss := loss_of(model)).backward()
        return loss

    optimizer.step(closure)


def with_steps(compute_gradients: Callable[[nn.Sequential, dict[str, Any]], None]) -> Callable[[nn.Sequential], None]:
    def train(model: nn.Sequential) -> None:
        optimizer, state = SGD(model.parameters(), 0.1), {}
        for _ in range(10):
            compute_gradients(model, state)
            optimizer.step()

    return train


@with_steps
def sharpness_aware(model: nn.Sequential, _: Any) -> None:
    for sign in (1, -1):
        loss_of(model).backward()
        with torch.no_grad():
            for parameter in model.parameters():
                parameter += sign * 0.01


@with_steps
def adversarial(model: nn.Sequential, _: Any) -> None:
    for sign in (1, -1):
        loss_of(model).backward()
        model[1].weight.data.add_(sign * 0.01)


def loading_after_asking(model: nn.Sequential) -> None:
    optimizer, batches = SGD(model.parameters(), 0.1), iter(DataLoader(CountingDataset()))
    for _ in range(10):
        if loscar.should_compute():
            model(next(batches)).sum().backward()
        optimizer.step()


def short_first_step(model: nn.Sequential) -> None:
    optimizer = SGD(model.parameters(), 0.1)
    for index in range(20):
        if loscar.should_compute():
            loss_of(model).backward()
        if index % 4 == 0:
            optimizer.step()


@with_steps
def without_backward(model: nn.Sequential, _: Any) -> None:
    model[0].weight.grad = torch.ones(2, 2)


def step_in_backward(model: nn.Sequential) -> None:
    optimizers = {parameter: Adam([parameter]) for parameter in model.parameters()}  # Has state when it joins.
    for parameter in optimizers:
        parameter.register_post_accumulate_grad_hook(lambda parameter: optimizers[parameter].step())
    for _ in range(3):
        loss_of(model).backward()


REFUSALS = {
    alternating: "take turns",
    line_search: "LBFGS evaluates its closure more than once",
    sharpness_aware: "changes the weights between two backward passes",
    adversarial: "changes the weights between two backward passes of one step",
    loading_after_asking: "loads a batch only if",
    short_first_step: "later steps have more micro-batches",
    without_backward: "without a call of backward",
    step_in_backward: "inside the backward pass",
}


def make_model() -> nn.Sequential:
    return nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2))


@pytest.mark.slow
@pytest.mark.parametrize(("train", "reason"), REFUSALS.items(), ids=REFUSALS.values())
def test_unsupported_loop_is_refused_with_the_reason(
    train: Callable[[nn.Sequential], None], reason: str, processes: Processes
) -> None:
    server = processes.server("--min-workers", "1", "--split-work")
    backward = torch.autograd.backward
    with pytest.raises(ConfigError, match=f"cannot split the work of this script: .*{reason}"):  # noqa: SIM117
        with loscar.attach(server.address):
            train(make_model())
    assert torch.autograd.backward is backward


@with_steps
def plain(model: nn.Sequential, _: Any) -> None:
    loss_of(model).backward()


def test_script_that_catches_its_refusal_is_refused_again_and_does_not_join_twice(processes: Processes) -> None:
    with closing(loscar.attach(processes.server("--min-workers", "1", "--split-work").address).__enter__()) as run:
        sessions = []
        for train in (step_in_backward, plain):
            with pytest.raises(ConfigError, match="inside the backward pass"):
                train(make_model())
            sessions.append(run.session)
        assert sessions[0] is sessions[1] is not None


def test_worker_that_would_train_all_micro_batches_is_refused(processes: Processes) -> None:
    session = loscar.join(processes.server("--min-workers", "1", "--split-work").address, make_model())
    with pytest.raises(ConfigError, match="this worker would train all of it"):
        session.step()
    session.close()


@pytest.mark.slow
@pytest.mark.parametrize("optimizer_class", [SGD, partial(LBFGS, line_search_fn="strong_wolfe")], ids=["SGD", "LBFGS"])
def test_asking_loop_may_do_what_replay_refuses(optimizer_class: Any, processes: Processes) -> None:
    torch.manual_seed(0)
    model = make_model()
    batch = torch.randn(3, 2)  # LBFGS can diverge if each evaluation of its closure draws another batch.
    optimizers = [optimizer_class(layer.parameters(), 0.01) for layer in model]
    initial = [layer.weight.clone() for layer in model]

    def closure() -> Any:
        loss = torch.autograd.grad(model(batch).square().mean(), model[0].weight, create_graph=True)[0].norm()
        loss.backward()
        return loss

    with loscar.attach(processes.server("--min-workers", "1", "--split-work").address) as run:
        for _ in range(5):
            if not loscar.should_compute():
                continue
            for optimizer in optimizers:
                optimizer.zero_grad()
                optimizer.step(closure)
        model(torch.ones(2))
        assert run.finished
    assert not any(torch.allclose(layer.weight, weight) for layer, weight in zip(model, initial, strict=True))


@pytest.mark.slow
@pytest.mark.parametrize(
    "length", [["--split-work"], ["--steps", "4"], ["--steps", "10"], ["--steps", "12"]], ids=" ".join
)
def test_all_steps_are_trained_whatever_the_step_count(length: list[str], processes: Processes) -> None:
    is_too_large = "12" in length
    with loscar.attach(processes.server("--min-workers", "1", *length).address) as run:
        plain(model := make_model())
        model.eval()
        assert run.finished is not is_too_large
    assert run.session is not None
    assert run.session.steps == 10
    assert run.finished


@pytest.mark.slow
def test_run_ends_with_a_loop_whose_last_micro_batches_make_up_no_step(processes: Processes) -> None:
    model = make_model()
    optimizer = SGD(model.parameters(), 0.1)
    with loscar.attach(processes.server("--min-workers", "1", "--split-work").address) as run:
        for index in range(14):
            loss_of(model).backward()
            if index % 4 == 3:
                optimizer.step()
        model.state_dict()
        assert run.finished


@pytest.mark.slow
@pytest.mark.parametrize("source", ["--steps", "scheduler"])
def test_loop_that_saves_before_its_last_step_ends_the_run_only_with_steps(
    source: str, processes: Processes, caplog: pytest.LogCaptureFixture
) -> None:
    """nanoGPT (3adf61e) counts from 0 to `max_iters` inclusive, and saves at the top of its `while True` loop."""
    model, step = make_model(), 0
    optimizer = SGD(model.parameters(), 0.1)
    scheduler = CosineAnnealingLR(optimizer, 9)
    length = ["--steps", "9"] if source == "--steps" else ["--split-work"]
    with loscar.attach(processes.server("--min-workers", "1", *length).address) as run:
        while step <= 9:
            if step % 3 == 0:
                model.state_dict()
                assert run.finished is (step == 9 and source == "--steps")
            loss_of(model).backward()
            optimizer.step()
            scheduler.step()
            step += 1
    assert "trains again" not in caplog.text


class ForwardingWrapper(nn.Module):
    """Sets its attributes on the wrapped module too, as Lightning Fabric's wrapper does."""

    def __init__(self, module: nn.Module) -> None:
        super().__init__()
        self.add_module("inner", module)

    def __setattr__(self, name: str, value: Any) -> None:
        super().__setattr__(name, value)
        for module in self.children():
            setattr(module, name, value)

    def forward(self, inputs: Tensor) -> Any:
        return self.get_submodule("inner")(inputs)


@pytest.mark.slow
def test_wrapper_that_forwards_attributes_is_trained_and_restored(processes: Processes) -> None:
    model: Any = ForwardingWrapper(make_model())
    with loscar.attach(processes.server("--min-workers", "1", "--steps", "10").address) as run:
        plain(model)
    assert run.finished
    assert all(module._compiled_call_impl is None for module in model.modules())


# --- After the end of a run ---------------------------------------------------------------------------------


class CountingDataset(Dataset[Tensor]):
    loads = 0

    def __len__(self) -> int:
        return 50

    def __getitem__(self, index: int) -> Tensor:
        self.loads += 1
        return torch.full((2,), index / 50)


def test_loop_reaches_its_last_step_without_computing_or_loading_after_the_run(processes: Processes) -> None:
    server = processes.server("--min-workers", "1", "--max-steps", "5", "--local-steps", "1", "--overlap-steps", "0")
    model = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2))
    calls: list[int] = []
    model[0].register_forward_hook(lambda *_: calls.append(1))
    optimizer, dataset = Adam(model.parameters()), CountingDataset()
    loader = DataLoader(dataset, batch_size=2)
    steps = 0
    with loscar.attach(server.address) as run:
        for epoch in range(10):
            if epoch == 1:
                assert run.session is not None
                run.session.finish()
            if epoch == 2:
                final = {name: value.clone() for name, value in model.state_dict().items()}
                calls.clear()
                dataset.loads = 0
            for batch in loader:
                model(batch).square().mean().backward()
                optimizer.step()
                optimizer.zero_grad()
                steps += 1
        assert (steps, len(calls), dataset.loads) == (250, 0, 8 * 2)
        torch.testing.assert_close(model.state_dict(), final, rtol=0, atol=0)

        # An evaluation that needs gradients, on the training data, is computed from the real batches.
        gradients = []
        for batch in loader:
            model(batch.requires_grad_()).pow(3).sum().backward()
            gradients.append(batch.grad)
        assert (len(calls), dataset.loads) == (25, 8 * 2 + 50)
        assert all(gradient is not None for gradient in gradients)
