"""Tests that the steps of `transformers.Trainer` stay those of the script alone, whichever machines take part."""

from __future__ import annotations

import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.harness.processes.commands import Process, Processes, status_of, wait_until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(300),
    pytest.mark.skipif(find_spec("transformers") is None, reason="Transformers is not installed"),
]

LOOPBACK = "--listen", "127.0.0.1:0", "--dashboard", "127.0.0.1:0"
COMMAND = "--", sys.executable, "train.py"
WAIT_S = 200

SCRIPT = """
import time, torch
from transformers import Trainer, TrainingArguments

class Model(torch.nn.Linear):
    def forward(self, x):
        time.sleep(0.02)
        return {"loss": super().forward(x).square().mean()}

arguments = TrainingArguments(per_device_train_batch_size=2, num_train_epochs=1, save_strategy="no", report_to="none")
%s
trainer = Trainer(Model(2, 2), arguments, train_dataset=[{"x": x} for x in torch.randn(64, 2)])
print("steps:", trainer.train().global_step)
"""


def start(processes: Processes, directory: Path, edit: str, *arguments: str, gpus: str = "") -> Process:
    directory.mkdir()
    (directory / "train.py").write_text(SCRIPT % edit)
    return processes.loscar(*arguments, *COMMAND, cwd=directory, CUDA_VISIBLE_DEVICES=gpus)


@pytest.mark.parametrize(
    ("edit", "num_steps"),
    [("", 16), ("arguments.gradient_accumulation_steps = 4 // max(1, torch.cuda.device_count())", 8)],
    ids=["ordinary", "counts its GPUs"],
)
def test_step_has_the_samples_of_the_launching_machines_gpus(
    edit: str, num_steps: int, processes: Processes, tmp_path: Path
) -> None:
    """The GPUs are only listed, and the workers compute on the CPU."""
    launch = start(processes, tmp_path / "desktop", edit, "launch", *LOOPBACK, "--min-workers", "3", gpus="0,1")
    join = start(processes, tmp_path / "laptop", edit, "join", launch.wait_for_join_url(WAIT_S))
    assert join.wait(WAIT_S) == 0, join.err
    assert launch.wait(WAIT_S) == 0, launch.err
    assert f"steps: {num_steps}\n" in launch.out


REFERENCE = """
vars(arguments).update(max_steps=10**5, sync_ref_model=True, ref_model_sync_steps=2, ref_model_mixup_alpha=0.6)
torch.manual_seed(%d)
Trainer.ref_model = Model(2, 2).to(torch.%s)
def compare(module, _):
    print("distance:", (module.weight - Trainer.ref_model.weight).norm().item(), flush=True)
torch.nn.modules.module.register_module_forward_pre_hook(compare)
"""


def test_late_site_is_refused_with_another_reference_model_and_otherwise_catches_up(
    processes: Processes, tmp_path: Path
) -> None:
    server = processes.server("--min-workers", "1")
    start(processes, tmp_path / "first", REFERENCE % (0, "float32"), "join", server.address)
    wait_until(lambda: status_of(server.address).step > 40, "some steps", WAIT_S)
    wrong = start(processes, tmp_path / "wrong", REFERENCE % (1, "float32"), "join", server.address)
    assert wrong.wait(WAIT_S) != 0
    assert "wrong model: ref_model" in wrong.err
    late = start(processes, tmp_path / "late", REFERENCE % (0, "bfloat16"), "join", server.address)
    wait_until(lambda: late.out.count("\n"), "the first pass", WAIT_S)
    assert float(late.out.partition("distance:")[2].split()[0]) < 0.01


def test_machine_that_has_missed_an_update_of_the_reference_model_is_refused(
    processes: Processes, tmp_path: Path
) -> None:
    edit = "vars(arguments).update(sync_ref_model=True, ref_model_sync_steps=2, max_steps=10**5)"
    server = processes.server("--min-workers", "1", "--split-work")
    start(processes, tmp_path / "first", edit, "join", server.address)
    wait_until(lambda: status_of(server.address).round > 4, "some rounds", WAIT_S)
    late = start(processes, tmp_path / "late", edit, "join", server.address)
    assert late.wait(WAIT_S) != 0
    assert "has changed the reference model" in late.err
