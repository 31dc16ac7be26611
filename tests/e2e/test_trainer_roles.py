"""Tests that only the main worker's trainer evaluates, saves and reports, and that the others exit after training."""

from __future__ import annotations

import json
import sys
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest

import loscar
from loscar_core.errors import ConfigError
from tests.harness.paths import SCRIPTS
from tests.harness.processes.commands import Process, Processes, status_of
from tests.harness.scripts.trainer_script import Net, Samples

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(400),
    pytest.mark.skipif(
        not all(map(find_spec, ("transformers", "lightning", "wandb", "tensorboard"))),
        reason="the trainers or the trackers are not installed",
    ),
]

SCRIPT = str(SCRIPTS / "ordinary_trainers.py")
WAIT_S = 120
EVALUATIONS = {"trainer": 6, "lightning": 5}
"""The number of evaluations of each script alone, including the one before its first step."""


@pytest.fixture(autouse=True)
def offline(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WANDB_MODE", "offline")
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")


def read_record(process: Process, path: Path) -> Any:
    assert process.wait(WAIT_S) == 0, process.err
    return json.loads(path.read_text())


def check_roles(kind: str, main: Any, other: Any) -> None:
    omits_last = kind == "trainer" and version("transformers").startswith("4.")  # Version 5 evaluates its last step.
    assert (main["evaluations_in_training"], other["evaluations"]) == (EVALUATIONS[kind] - omits_last, 0)
    assert main["orders"] == other["orders"]
    assert other.keys() == {"evaluations", "orders"}, "the code after the training has run"
    assert main["saved"] == main["best"]


@pytest.mark.ci
@pytest.mark.parametrize("kind", EVALUATIONS)
def test_joined_machine_only_trains_and_exits_with_the_final_model(
    kind: str, processes: Processes, tmp_path: Path
) -> None:
    first, second = tmp_path / "first", tmp_path / "second"
    first.mkdir()
    second.mkdir()
    command = "--metadata", "2=", "--", sys.executable, SCRIPT, kind
    options = "--listen", "127.0.0.1:0", "--dashboard", "127.0.0.1:0", "--min-workers", "2"
    launch = processes.loscar("launch", *options, *command, "main", cwd=first)
    join = processes.loscar("join", launch.wait_for_join_url(WAIT_S), *command, "other", cwd=second)
    other, main = read_record(join, second / "other.json"), read_record(launch, first / "main.json")

    check_roles(kind, main, other)
    assert (second / "loscar-model.safetensors").read_bytes() == (
        first / ".loscar/run-1/model.safetensors"
    ).read_bytes()
    assert list(first.rglob("*tfevents*"))
    assert len(list(first.glob("wandb/offline-run-*"))) == 1
    names = {path.name for path in second.glob("[!.]*")}
    assert names <= {"other.json", "loscar-model.safetensors", "out"}
    assert not list(second.glob("out/*"))


@pytest.mark.parametrize("kind", EVALUATIONS)
def test_main_worker_keeps_its_paths_although_another_callback_starts_first(
    kind: str, processes: Processes, tmp_path: Path
) -> None:
    server = processes.server("--split-work", "--main-worker", "main", "--min-workers", "2")
    second = processes.python(SCRIPT, kind, "other", server.address, cwd=tmp_path)
    second.wait_for_output("waiting until the main worker", WAIT_S)
    first = processes.python(SCRIPT, kind, "main", server.address, cwd=tmp_path)
    main, other = read_record(first, tmp_path / "main.json"), read_record(second, tmp_path / "other.json")

    check_roles(kind, main, other)
    assert not [*tmp_path.rglob("version_1"), *tmp_path.rglob(".loscar-*")]
    assert len(list(tmp_path.glob("wandb/offline-run-*"))) == 1
    assert {int(path.name.split(".")[-2]) for path in tmp_path.rglob("*tfevents*")} == {first.pid}


@pytest.mark.filterwarnings("ignore")
@pytest.mark.usefixtures("no_earlier_optimizers")
def test_trainer_opens_its_trackers_after_joining_if_the_server_has_no_main_worker_yet(
    processes: Processes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from transformers import Trainer, TrainingArguments
    from transformers.integrations import TensorBoardCallback

    monkeypatch.chdir(tmp_path)
    sessions = []
    with loscar.attach(processes.server("--split-work", "--min-workers", "1").address) as run:
        monkeypatch.setattr(TensorBoardCallback, "_init_summary_writer", lambda *_: sessions.append(run.session))
        arguments = TrainingArguments("out", max_steps=2, report_to="tensorboard", use_cpu=True)
        Trainer(Net(), arguments, train_dataset=Samples()).train()
    assert sessions[0] is not None


@pytest.mark.filterwarnings("ignore")
@pytest.mark.usefixtures("no_earlier_optimizers")
def test_schedule_that_follows_the_evaluations_is_refused(processes: Processes, tmp_path: Path) -> None:
    pytest.importorskip("transformers", minversion="5.23")
    from transformers import Trainer, TrainingArguments

    arguments = TrainingArguments(str(tmp_path), lr_scheduler_type="greedy", eval_strategy="epoch", use_cpu=True)
    address = processes.server("--split-work", "--min-workers", "1").address
    with pytest.raises(ConfigError, match="GreedyLR follows the evaluations"), loscar.attach(address):
        Trainer(Net(), arguments, train_dataset=Samples(), eval_dataset=Samples()).train()


@pytest.mark.filterwarnings("ignore")
@pytest.mark.usefixtures("no_earlier_optimizers")
def test_steps_of_a_checkpoint_that_begins_a_run_count_as_done(processes: Processes, tmp_path: Path) -> None:
    """Otherwise the workers without that checkpoint would train these steps again."""
    from transformers import Trainer, TrainingArguments

    arguments = TrainingArguments(str(tmp_path), max_steps=6, save_steps=4, report_to="none", use_cpu=True)
    Trainer(Net(), arguments, train_dataset=Samples()).train()
    address = processes.server("--split-work", "--min-workers", "1").address
    with loscar.attach(address):
        Trainer(Net(), arguments, train_dataset=Samples()).train(str(tmp_path / "checkpoint-4"))
    assert status_of(address).micro_batches == {"trained": 2, "repeated": 0, "never_trained": 0}
