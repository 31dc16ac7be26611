"""Tests of the initial model, rolling back and extending a run, and options that change on resuming."""

from __future__ import annotations

import signal
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
import torch
from processes import Processes, Server, free_address, status_of, wait_until
from safetensors.torch import load_file, save_file, save_model
from torch import nn

import loscar
from loscar_cli.main import main
from loscar_core.errors import ConfigError, ModelMismatchError
from loscar_server.checkpoint import choose_checkpoint_to_prune, read_checkpoint

pytestmark = pytest.mark.timeout(120)


def filled(value: float, dtype: torch.dtype = torch.float32) -> nn.Module:
    model = nn.Sequential(nn.Linear(3, 2), nn.BatchNorm1d(2)).to(dtype)
    for tensor in model.state_dict().values():
        tensor.fill_(value)
    return model


def values_of(model: nn.Module) -> set[float]:
    return {value for tensor in model.state_dict().values() for value in tensor.flatten().tolist()}


def step_until(session: loscar.Session, condition: Callable[[], Any]) -> None:
    wait_until(lambda: session.step() or condition(), "the worker's state")


def test_worker_in_the_first_slot_supplies_the_initial_model_although_it_joins_last(
    processes: Processes, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "loscar")
    server = processes.server("--min-workers", "2")
    fresh, trained = filled(0), filled(3)
    with ThreadPoolExecutor(1) as pool:
        first = pool.submit(loscar.join, server.address, fresh, name="fresh", slot=1)
        server.wait_for_output("fresh joined")
        sessions = [loscar.join(server.address, trained, name="trained", slot=0), first.result()]
    assert values_of(fresh) == values_of(trained) == {3}
    server.wait_for_output("the initial model comes from worker trained; it replaces the different weights of fresh")
    assert "fresh starts from the run's initial model in place of its own weights" in caplog.text
    assert "trained starts from" not in caplog.text
    for session in sessions:
        session.close()


@pytest.mark.parametrize("shards", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_file_supplies_the_initial_model(shards: int, processes: Processes, tmp_path: Path) -> None:
    file = tmp_path / "trained.safetensors"
    save_file(filled(3, torch.bfloat16).state_dict(), file)
    flags = ["--min-workers", "1", "--run-name", "new", "--init-from", str(file)]
    servers = [processes.server(*flags, "--shard", f"{index}/{shards}") for index in range(shards)]
    address = ";".join(server.address for server in servers)
    with pytest.raises(ModelMismatchError, match=r"0\.weight float32\[2x4\], but in --init-from .* BF16\[2, 3\]"):
        loscar.join(address, nn.Sequential(nn.Linear(4, 2)))
    with pytest.raises(ModelMismatchError, match="has no weight"):
        loscar.join(address, nn.Linear(3, 2))
    model = filled(0)
    loscar.join(address, model).close()
    assert values_of(model) == {3}
    servers[0].wait_for_output(f"the initial model comes from {file}")


def tied_model(value: float) -> nn.Module:
    """Return a model with tied tensors whose first names are not the first in alphabetical order."""
    norm = nn.BatchNorm1d(2)
    model = nn.ModuleDict({"wte": nn.Embedding(40, 2), "norm": norm, "lm_head": nn.Linear(2, 40), "last_norm": norm})
    model.lm_head.weight = model.wte.weight  # type: ignore[union-attr]
    for tensor in model.state_dict().values():
        tensor.fill_(value)
    return model


@pytest.mark.parametrize("shards", [1, 2])
def test_tied_tensors_are_loaded_under_any_name_and_fetched_under_all(
    shards: int, processes: Processes, tmp_path: Path
) -> None:
    save_model(tied_model(3), str(tmp_path / "initial"))
    flags = ["--min-workers", "1", "--run-name", "new", "--init-from", str(tmp_path / "initial")]
    address = ";".join(processes.server(*flags, "--shard", f"{index}/{shards}").address for index in range(shards))
    model, fetched = tied_model(0), tied_model(0)
    with loscar.join(address, model) as session:
        assert values_of(model) == {3}
        assert processes.loscar("fetch", address, "--output", str(tmp_path / "fetched")).wait() == 0
        session.close()
    fetched.load_state_dict(load_file(tmp_path / "fetched"))
    assert values_of(fetched) == {3}


def test_file_with_different_values_for_tied_tensors_is_rejected(processes: Processes, tmp_path: Path) -> None:
    tensors = {name: tensor.clone() for name, tensor in tied_model(3).state_dict().items()}
    save_file(tensors | {"lm_head.weight": torch.zeros(40, 2)}, tmp_path / "untied")
    server = processes.server("--min-workers", "1", "--init-from", str(tmp_path / "untied"))
    with pytest.raises(ModelMismatchError, match=r"ties wte\.weight to lm_head\.weight, but they differ"):
        loscar.join(server.address, tied_model(0))


def test_invalid_sources_are_errors_that_change_nothing(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    text, broken = tmp_path / "model.pt", tmp_path / "nan.safetensors"
    text.write_text("not a model")
    save_file({"weight": torch.tensor([float("nan")])}, broken)
    for flags, message in (
        (["--init-from", str(text)], "is not a readable safetensors file"),
        (["--init-from", str(tmp_path / "missing")], "is not a readable safetensors file"),
        (["--init-from", str(broken)], "tensor weight holds NaN"),
        (["--checkpoint-dir", str(tmp_path), "--resume", "12"], "there is no such checkpoint"),
        (["--checkpoint-dir", str(tmp_path), "--resume", str(broken)], "not a LOSCAR checkpoint"),
    ):
        assert main(["server", "--listen", "127.0.0.1:0", *flags]) == ConfigError.exit_code
        assert message in capsys.readouterr().err


class Checkpointed:
    """Starts one server after the other at the same address and with the same checkpoints."""

    def __init__(self, processes: Processes, directory: Path) -> None:
        self.directory = directory
        self.address = free_address()
        self.server: Server | None = None
        self._processes = processes

    def restart(self, *flags: str, stop_signal: signal.Signals = signal.SIGTERM) -> Server:
        if self.server is not None:
            self.server.signal(stop_signal)
            self.server.wait()
        common = [
            "--run-name",
            "mine",
            "--min-workers",
            "1",
            "--checkpoint-dir",
            str(self.directory),
            "--start-delay",
            "0s",
        ]
        self.server = self._processes.server(*common, *flags, listen=self.address)
        return self.server

    @property
    def newest(self) -> Path:
        return max(self.directory.glob("state-*.safetensors"))


@pytest.fixture
def run(processes: Processes, tmp_path: Path) -> Checkpointed:
    return Checkpointed(processes, tmp_path / "checkpoints")


@pytest.mark.parametrize(
    "how", ["round", *(pytest.param(how, marks=pytest.mark.slow) for how in ("file", "deleted checkpoints"))]
)
def test_rollback_wins_over_live_and_returning_workers(
    how: str, run: Checkpointed, caplog: pytest.LogCaptureFixture
) -> None:
    dense = ["--density", "1", "--wire-dtype", "float32", "--divergence-factor", "off", "--sync-interval", "10ms"]
    run.restart(*dense)
    model, other = filled(1), filled(1)
    live = loscar.join(run.address, model, name="live")
    step_until(live, lambda: live.round > 2)
    run.restart("--resume")
    good = run.newest
    good_round = read_checkpoint(good).replica.position.round
    for tensor in model.state_dict().values():
        tensor.fill_(5)
    step_until(live, lambda: live.round > good_round + 5)
    paused = loscar.join(run.address, other, name="paused")
    paused.set_address("127.0.0.1:1")  # It keeps its state, and does not find the next server.
    assert values_of(other) == {5}

    if how == "deleted checkpoints":
        assert run.server is not None
        run.server.signal(signal.SIGTERM)
        run.server.wait()
        run.newest.unlink()
        run.server = None
    choice = {"round": [str(good_round)], "file": [good.name], "deleted checkpoints": []}[how]
    run.restart("--resume", *choice).wait_for_output(f"rolling the run back to round {good_round}")
    assert len(list(run.directory.glob("abandoned/state-*"))) == (how != "deleted checkpoints")
    step_until(live, lambda: values_of(model) == {1})
    assert f"the run was restarted from round {good_round}: worker live discards its own state" in caplog.text
    live.close()

    # The rollback also holds if the server crashes, and a worker with the abandoned state is the first to return.
    run.restart("--resume", stop_signal=signal.SIGKILL)
    paused.set_address(run.address)
    with paused:
        assert paused.finish()
    assert values_of(other) == {1}


def test_finished_run_is_extended_only_by_a_higher_limit(
    run: Checkpointed, processes: Processes, tmp_path: Path
) -> None:
    model = tmp_path / "model.safetensors"
    worker = ["join", "--task", "digits", run.address, "--run-name", "mine", "--save-model", str(model)]
    run.restart("--rounds", "3")
    assert processes.loscar(*worker).wait() == 0
    first = load_file(model)

    run.restart("--resume", "--rounds", "2", "--seed", "7").wait_for_output("To continue it, raise --rounds")
    assert run.server is not None
    run.server.wait_for_output("--seed 7 (the run has 0)")
    wait_until(lambda: status_of(run.address).phase == "finished", "the restarted server to announce the end")

    server = run.restart("--resume", "--rounds", "12")
    assert processes.loscar(*worker).wait() == 0
    server.wait_for_output("--rounds changes from 3 to 12")
    assert status_of(run.address).round == 13
    assert not torch.equal(first["0.weight"], load_file(model)["0.weight"])


def test_run_that_is_stopped_without_workers_stays_finished(run: Checkpointed) -> None:
    run.restart("--checkpoint-every", "50ms", "--recovery-timeout", "0s")
    session = loscar.join(run.address, filled(1))
    step_until(session, lambda: session.round > 1)
    session.close()

    def is_saved() -> bool:
        status = status_of(run.address)
        return not status.members and any(run.directory.glob(f"state-*-{status.round:012d}.safetensors"))

    wait_until(is_saved, "a checkpoint of the last round")
    assert main(["stop", run.address]) == 0
    wait_until(lambda: status_of(run.address).phase == "finished", "the run's end")
    server = run.restart("--resume", stop_signal=signal.SIGKILL)
    server.wait_for_output("so this server only serves its model")
    # A server announces the end only after it has saved it.
    wait_until(lambda: status_of(run.address).phase == "finished", "the restarted server's status")


@pytest.mark.parametrize("num_written", [30, 1000, 40_000])
def test_retention_keeps_a_checkpoint_not_much_older_than_any_moment(num_written: int) -> None:
    rounds: list[int] = []
    for newest in range(num_written):
        rounds.insert(0, newest)
        if len(rounds) > 10:
            del rounds[choose_checkpoint_to_prune(rounds)]
    ages = [rounds[0] - round_ for round_ in rounds]
    assert ages[:3] == [0, 1, 2]
    assert ages[-1] == num_written - 1
    assert max(older / newer for newer, older in pairwise(ages[2:])) < 16


@pytest.mark.slow
@pytest.mark.parametrize("shards", [1, 2])
def test_extension_and_restarted_worker_continue_the_step_count(
    shards: int, processes: Processes, tmp_path: Path
) -> None:
    def start_servers(max_steps: int, *other_shards: str) -> list[Server]:
        return [
            processes.server(
                *("--min-workers", "1", "--run-name", "counted", "--shard", f"{index}/{shards}", "--resume"),
                *("--checkpoint-dir", str(tmp_path / str(index)), "--linger", "0s", "--local-steps", "1000"),
                *(other_shards if index else ("--max-steps", str(max_steps))),
            )
            for index in range(shards)
        ]

    def train(session: loscar.Session, model: nn.Module, steps: int) -> None:
        for _ in range(steps):
            for parameter in model.parameters():
                parameter.data += 0.01
            session.step()

    servers, model = start_servers(40), filled(0)
    with loscar.join(";".join(server.address for server in servers), model) as session:
        train(session, model, 40)
    for server in servers:
        assert server.wait() == 0

    address = ";".join(server.address for server in start_servers(100, "--resume", "1000"))
    session = loscar.join(address, model)
    assert session.progress == 0.4
    train(session, model, 10)
    assert session.progress == 0.5  # No round has included these ten steps yet.
    assert session.drain(timeout_s=60)
    session.close()
    session = loscar.join(address, model)
    assert session.progress == 0.5
    session.close()
