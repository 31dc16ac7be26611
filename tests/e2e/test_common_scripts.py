"""Tests of scripts that unfreeze layers, generate their samples or use fastai, under `loscar launch` and `join`."""

from __future__ import annotations

import asyncio
import json
import re
import sys
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from loscar_cli.run_dir.reader import read_statuses
from loscar_core.errors import ConfigError, ModelChangedError
from tests.harness.doc_pages import ROOT
from tests.harness.networks.cutting_relay import cutting_relay
from tests.harness.processes.commands import Process, Processes
from tests.harness.scripts import staged_script
from tests.harness.scripts.staged_script import NUM_SAMPLES

WAIT_S = 150.0
RUN_MODEL = "a/.loscar/run-1/model.safetensors"

pytestmark = [pytest.mark.slow, pytest.mark.timeout(2 * WAIT_S)]


def command(loop: str, **arguments: object) -> list[str]:
    return ["--", sys.executable, staged_script.__file__, loop, json.dumps(arguments)]


def launch(processes: Processes, directory: Path, *arguments: str) -> Process:
    (directory / "a").mkdir(exist_ok=True)
    options = "--listen", "127.0.0.1:0", "--dashboard", "127.0.0.1:0", "--name", "a"
    return processes.loscar("launch", *options, *arguments, cwd=directory / "a")


def train_on_two_machines(
    processes: Processes, directory: Path, script: list[str], status: int = 0
) -> tuple[Process, Process]:
    main = launch(processes, directory, "--min-workers", "2", *script)
    (directory / "b").mkdir()
    url = main.wait_for_join_url()
    other = processes.loscar("join", url, "--name", "b", *script, cwd=directory / "b")
    assert main.wait(WAIT_S) == status, main.err + other.err
    assert other.wait(WAIT_S) in {0, status}, other.err  # A lagging trainer stops before it reaches the fault.
    assert status or "The model lacks" not in main.err
    return main, other


def assert_samples_are_shared(directory: Path, *, num_epochs: int, num_repeated: int = 0, slack: int = 0) -> None:
    """Check the samples that the machines have computed. In a plain loop, each computes the batch before its join."""
    main, other = (Counter(map(int, (directory / name / "samples.txt").read_text().split())) for name in "ab")
    assert other.total() > num_repeated
    assert main + other >= Counter(num_epochs * list(range(NUM_SAMPLES)))
    assert 0 <= (main + other).total() - num_epochs * NUM_SAMPLES - num_repeated <= slack


def test_machine_behind_a_proxy_that_ends_every_call_trains_its_share(processes: Processes, tmp_path: Path) -> None:
    script = command("plain", how="from the start", num_epochs=10)
    main = launch(processes, tmp_path, "--min-workers", "2", *script)
    [(port, secret)] = re.findall(r"loscar://[\d.]+:(\d+)(\S+)", main.wait_for_join_url())
    (tmp_path / "b").mkdir()

    async def join() -> Process:
        async with cutting_relay(int(port), max_age_s=3.0) as address:
            other = processes.loscar("join", f"loscar://{address}{secret}", *script, cwd=tmp_path / "b")
            assert await asyncio.to_thread(other.wait, WAIT_S) == 0, other.err
        return other

    assert asyncio.run(join()).err.count("connected again") >= 2
    assert main.wait(WAIT_S) == 0, main.err
    assert_samples_are_shared(tmp_path, num_epochs=10, num_repeated=staged_script.BATCH_SIZE)
    assert len((tmp_path / "b/samples.txt").read_text().split()) > 3 * NUM_SAMPLES
    torch.testing.assert_close(*(torch.load(tmp_path / name / "model.pt") for name in "ab"), rtol=0, atol=0)


def test_run_follows_layers_that_the_optimizer_has_from_the_start(processes: Processes, tmp_path: Path) -> None:
    train_on_two_machines(processes, tmp_path, command("plain", how="from the start"))
    assert_samples_are_shared(tmp_path, num_epochs=2, num_repeated=staged_script.BATCH_SIZE)
    final = load_file(tmp_path / RUN_MODEL)
    assert final["backbone.bias"].any()
    for name in "ab":
        torch.testing.assert_close(dict(torch.load(tmp_path / name / "model.pt")), final, rtol=0, atol=0)


@pytest.mark.parametrize(
    ("loop", "arguments"),
    [
        ("plain", {"how": "new group"}),
        ("plain", {"how": "new group", "asks": True}),
        ("plain", {"how": "new optimizer"}),
        ("plain", {"how": "second optimizer"}),
        ("trainer", {}),
    ],
    ids=str,
)
def test_script_that_unfreezes_layers_is_refused_and_its_training_is_saved(
    loop: str, arguments: dict[str, Any], processes: Processes, tmp_path: Path
) -> None:
    """Transformers 5.23.0 gives its optimizer only the trainable parameters (`Trainer.create_optimizer`)."""
    pytest.importorskip({"plain": "torch", "trainer": "transformers"}[loop])
    main, _ = train_on_two_machines(processes, tmp_path, command(loop, **arguments), ModelChangedError.exit_code)
    assert main.err.count("loscar: the script now trains parameters") == 1  # The summary repeats the cause.
    assert (
        read_statuses((tmp_path / RUN_MODEL).parent)[-1].micro_batches["trained"]
        == NUM_SAMPLES // staged_script.BATCH_SIZE
    )
    assert "head.weight" in load_file(tmp_path / RUN_MODEL)
    assert not list(tmp_path.glob("*/model.pt"))


def test_lightning_unfreezes_a_backbone_that_the_optimizer_has(processes: Processes, tmp_path: Path) -> None:
    """The refusal of `BackboneFinetuning` recommends this."""
    pytest.importorskip("lightning")
    train_on_two_machines(processes, tmp_path, command("lightning"))
    assert_samples_are_shared(tmp_path, num_epochs=2)
    assert load_file(tmp_path / RUN_MODEL)["backbone.bias"].any()


@pytest.mark.parametrize("is_probe_early", [False, True])
def test_machines_share_a_training_with_a_periodic_probe(
    is_probe_early: bool, processes: Processes, tmp_path: Path
) -> None:
    train_on_two_machines(processes, tmp_path, command("probed", is_probe_early=is_probe_early))
    assert_samples_are_shared(tmp_path, num_epochs=3, num_repeated=staged_script.BATCH_SIZE)
    torch.testing.assert_close(*(torch.load(tmp_path / name / "model.pt") for name in "ab"), rtol=0, atol=0)


def test_second_trainer_with_unfrozen_layers_has_its_own_run(processes: Processes, tmp_path: Path) -> None:
    pytest.importorskip("transformers")
    script = command("trainer", trains_twice=True)
    train_on_two_machines(processes, tmp_path, script)
    assert "head.weight" in load_file(tmp_path / RUN_MODEL)
    saved, final = torch.load(tmp_path / "a/model.pt"), load_file(tmp_path / "a/.loscar/run-1/2/model.safetensors")
    assert "backbone.weight" in final
    torch.testing.assert_close({name: saved[name] for name in final}, final, rtol=0, atol=0)


@pytest.mark.long
@pytest.mark.parametrize(
    "settings",
    [
        {"algorithm": "GRPO", "gradient_accumulation_steps": 2},
        {"algorithm": "GRPO", "gradient_accumulation_steps": 6, "steps_per_generation": 2},
        {"algorithm": "GRPO", "gradient_accumulation_steps": 2, "num_iterations": 2},
        {"algorithm": "RLOO", "steps_per_generation": 4},
    ],
    ids=str,
)
def test_each_prompt_is_generated_on_one_machine(
    settings: dict[str, Any], processes: Processes, tmp_path: Path
) -> None:
    """TRL 1.21.0 generates for `steps_per_generation` micro-batches at once, which defaults to the accumulation.

    It buffers the result for `num_iterations` passes, and selects from it by counting its calls of `training_step`
    (`_prepare_inputs` in trl/trainer/grpo_trainer.py and rloo_trainer.py).
    """
    pytest.importorskip("trl")
    train_on_two_machines(processes, tmp_path, command("trl", **settings))
    # On a busy host, a machine may take over a delayed one's work within a generation, which it then repeats.
    assert_samples_are_shared(tmp_path, num_epochs=1, slack=NUM_SAMPLES // 10)
    saved, final = torch.load(tmp_path / "a/model.pt"), load_file(tmp_path / "b/loscar-model.safetensors")
    torch.testing.assert_close({name: saved[name] for name in final}, final, rtol=0, atol=0)


@pytest.mark.long
def test_generation_that_does_not_line_up_with_steps_is_refused(processes: Processes, tmp_path: Path) -> None:
    pytest.importorskip("trl")
    script = command("trl", algorithm="GRPO", gradient_accumulation_steps=2, steps_per_generation=3)
    main = launch(processes, tmp_path, *script)
    assert main.wait(WAIT_S) == ConfigError.exit_code
    assert "set steps_per_generation to a multiple of 2" in main.err


@pytest.mark.long
def test_fastai_shares_both_stages_of_fine_tune(processes: Processes, tmp_path: Path) -> None:
    """fastai 2.8.12 has optimizers of its own, and `fine_tune` unfreezes between two fits (callback/schedule.py).

    With mixed precision, it passes a callback to `GradScaler.step` in place of an optimizer (callback/fp16.py).
    """
    pytest.importorskip("fastai")
    script = ["--", sys.executable, str(ROOT / "examples/libraries/fastai_learner.py"), ".", "20"]
    machines = train_on_two_machines(processes, tmp_path, script)
    for name, machine in zip("ab", machines, strict=True):
        [(computed, total)] = re.findall(r"computed (\d+) of the script's (\d+)", machine.err)
        assert 0 < int(computed) < int(total) == 21 * 16
        assert "Training loss:" in machine.err  # Without it, the divergence guard may discard the second stage.
        saved = torch.load(tmp_path / name / "models/model.pth", weights_only=False)["model"]
        torch.testing.assert_close(dict(saved), load_file(tmp_path / RUN_MODEL), rtol=0, atol=0)
