"""Runs unmodified third-party training programs in runs that split their work.

`make test-extra NAME=long` provides an environment with the versions in programs-requirements.txt.
"""

from __future__ import annotations

import re
import shlex
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path
from statistics import mean

import pytest

from tests.harness.processes.commands import Process, Processes
from tests.harness.scripts.programs import (
    ACCUMULATION,
    PROGRAMS,
    STEPS,
    has_saved_the_final_model,
    offline_environment,
    write_inputs,
)

WAIT_S = 400.0
MODEL_SIZES = {"hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": 2}

needs_programs = pytest.mark.skipif(find_spec("litgpt") is None, reason="the programs are not installed")


@pytest.fixture(scope="module")
def inputs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("inputs")
    write_inputs(directory, MODEL_SIZES)
    return directory


def start(processes: Processes, arguments: list[str], directory: Path, address: str | None = None) -> Process:
    """Start a program in a new directory: as a worker of the server at `address`, or else alone."""
    directory.mkdir()
    environment = offline_environment(directory)
    if address is None:
        return processes.shell(shlex.join(arguments), cwd=directory, **environment)
    worker = "join", address, "--connect-timeout", f"{WAIT_S}s"
    return processes.loscar(*worker, "--", *arguments, cwd=directory, **environment)


@pytest.mark.long
@pytest.mark.timeout(2 * WAIT_S)
@needs_programs
@pytest.mark.parametrize("name", PROGRAMS)
def test_workers_split_the_work_and_save_the_final_model(
    name: str, inputs: Path, processes: Processes, tmp_path: Path
) -> None:
    program = PROGRAMS[name]
    arguments = program.arguments(inputs, MODEL_SIZES)
    alone = start(processes, arguments, tmp_path / "alone")
    server = processes.server("--min-workers", "2", "--split-work")
    workers = {label: start(processes, arguments, tmp_path / label, server.address) for label in ("first", "second")}
    assert alone.wait(WAIT_S) == 0, alone.out + alone.err
    expected = [float(loss) for loss in re.findall(program.loss_pattern, alone.out)]
    assert len(expected) == STEPS

    computed = []
    repeated = 0 if program.has_trainer else ACCUMULATION  # A plain loop computes its first step before it joins.
    for label, worker in workers.items():
        assert worker.wait(WAIT_S) == 0, worker.out + worker.err
        if "this worker only trains" not in worker.err:
            assert has_saved_the_final_model(program, tmp_path / label)
        assert f"{STEPS * ACCUMULATION} trained, {repeated} repeated, 0 never trained" in worker.err
        # The loss of litgpt splits the logits into as many chunks as the batch's length needs.
        assert ("repeats the others' forward passes" in worker.err) is (name == "litgpt")
        assert "gets no work" not in worker.err
        [count] = re.findall(rf"computed (\d+) of the script's {STEPS * ACCUMULATION} micro-batches", worker.err)
        computed.append(int(count))
        losses = [float(loss) for loss in re.findall(program.loss_pattern, worker.out)]
        if "this worker only trains" in worker.err:
            continue
        assert STEPS / 2 < len(losses) <= STEPS  # A trainer logs only the steps in which it has computed something.
        # A trainer's losses cover only its own micro-batches, so they are noisier than those of one machine.
        assert mean(losses[-20:]) == pytest.approx(mean(expected[-20:]), abs=0.2 * max(expected))
    assert min(computed) > STEPS * ACCUMULATION / 5
    assert sum(computed) == STEPS * ACCUMULATION - repeated


@pytest.mark.long
@pytest.mark.timeout(2 * WAIT_S)
@needs_programs
def test_program_that_saves_only_at_its_last_step_saves_a_run_that_ends_early(
    inputs: Path, processes: Processes, tmp_path: Path
) -> None:
    steps = 300
    arguments = [
        *PROGRAMS["ms-swift"].arguments(inputs, MODEL_SIZES),
        "--max_steps",
        str(steps),
        "--logging_steps",
        "100",
    ]
    program = replace(PROGRAMS["ms-swift"], saved="checkpoint-*/model.safetensors")
    server = processes.server("--min-workers", "2", "--duration", "2s")
    workers = {label: start(processes, arguments, tmp_path / label, server.address) for label in ("first", "second")}
    for label, worker in workers.items():
        assert worker.wait(WAIT_S) == 0, worker.out + worker.err
        assert has_saved_the_final_model(program, tmp_path / label)
