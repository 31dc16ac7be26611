"""Tests of the initial model, new runs from a checkpoint, and options that change on resuming."""

from __future__ import annotations

import signal
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file, save_file, save_model
from torch import nn

import loscar
from loscar_cli.main import main
from loscar_core.errors import ConfigError, ModelMismatchError
from loscar_server.checkpoint import read_checkpoint
from tests.harness.processes.commands import Processes, Server, free_address, status_of, wait_until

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


def test_run_that_starts_from_an_earlier_checkpoint_refuses_the_workers_of_the_old_run(
    run: Checkpointed, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The new run has the old name and no checkpoint yet, so that it could otherwise recover from these workers."""
    run.restart("--density", "1", "--wire-dtype", "float32", "--divergence-factor", "off", "--sync-interval", "10ms")
    model = filled(1)
    old = loscar.join(run.address, model, name="old")
    step_until(old, lambda: old.round > 2)
    run.restart("--resume")
    good = run.newest
    for tensor in model.state_dict().values():
        tensor.fill_(5)
    step_until(old, lambda: old.round > read_checkpoint(good).replica.position.round + 5)

    old_directory, run.directory = run.directory, tmp_path / "again"
    server = run.restart("--resume", "--init-from", str(good))
    server.wait_for_output("worker old belongs to the run that --init-from has replaced")
    old.close()
    loscar.join(run.address, model, name="old").close()
    assert values_of(model) == {1}

    # In the old directory, --resume would silently continue the old run.
    flags = ["--checkpoint-dir", str(old_directory), "--resume", "--init-from", str(good)]
    assert main(["server", "--listen", "127.0.0.1:0", *flags]) == ConfigError.exit_code
    assert "choose another --checkpoint-dir" in capsys.readouterr().err


def test_finished_run_is_extended_by_a_new_run_from_its_checkpoint(
    run: Checkpointed, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run.restart("--rounds", "3")
    with loscar.join(run.address, filled(3)) as session:
        step_until(session, lambda: session.finished)
    last = run.newest

    server = run.restart("--resume")
    server.wait_for_output(f"To train it further, start a new run with --init-from {last}")
    server.signal(signal.SIGTERM)
    server.wait()
    flags = ["--checkpoint-dir", str(run.directory), "--resume", "--rounds", "12", "--seed", "7"]
    assert main(["server", "--listen", "127.0.0.1:0", *flags]) == ConfigError.exit_code
    assert "--rounds 12 (the run has 3), --seed 7 (the run has 0)" in capsys.readouterr().err

    run.directory, model = tmp_path / "longer", filled(0)
    run.restart("--rounds", "12", "--init-from", str(last))
    with loscar.join(run.address, model) as session:
        assert values_of(model) == {3}
        step_until(session, lambda: session.finished)
    assert status_of(run.address).round == 13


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
