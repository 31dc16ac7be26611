"""Tests of the containers' first process, which runs here without a container."""

from __future__ import annotations

import json
import re
import signal
import sys
from pathlib import Path

import pytest

from loscar_container.image_project import copy_project
from loscar_container.project import Project
from loscar_container.settings import read_training_command
from loscar_core.errors import ConfigError, MetadataMismatchError
from tests.harness.processes.commands import Process, Processes, free_address

ENDLESS_SCRIPT = """
import time, torch
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr={lr})
while True:
    model(torch.ones(2)).square().backward()
    optimizer.step()
    optimizer.zero_grad()
    time.sleep(0.1)
"""

MODULE = "-m", "loscar_container"

WITHOUT_ENGINE = """
import glob, sys
from loscar_container import compose, main

compose.count_containers = lambda alias: int(not glob.glob(".loscar/*/done"))
sys.exit(main.main(sys.argv[1:]))
"""
"""The entry point, with a stand-in for the engine's DNS server that counts one worker until it has finished."""


class Containers:
    """Starts the entry point in one project, with the settings of compose.yaml and a /tmp for each name.

    Attributes:
        image_project: The image's project, if a test creates this directory.
    """

    def __init__(self, directory: Path, processes: Processes) -> None:
        self.project = directory / "project"
        self.project.mkdir()
        self.image_project = directory / "image"
        self._processes = processes
        address = free_address()
        self._settings = {"LISTEN": address, "JOIN": address, "ADVERTISE": "127.0.0.1", "DASHBOARD": "127.0.0.1:0"}

    def start(self, name: str, role: str, *arguments: str, **settings: str) -> Process:
        scratch = self.project.with_name(name)
        scratch.mkdir(exist_ok=True)
        settings = {**self._settings, "NAME": name, "MAIN_WORKER": "worker-1", **settings}
        variables = {f"LOSCAR_{name}": value for name, value in settings.items()}
        directories = f"--project={self.project}", f"--image-project={self.image_project}"
        program = ("-c", WITHOUT_ENGINE) if "--with-workers" in arguments and role == "server" else MODULE
        command = *program, role, *directories, *arguments
        return self._processes.python(*command, TMPDIR=str(scratch), **variables)


@pytest.fixture
def containers(tmp_path: Path, processes: Processes) -> Containers:
    return Containers(tmp_path, processes)


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("", []),
        ("python train.py --note 'two words' --lr=1", ["python", "train.py", "--note", "two words", "--lr=1"]),
        *[(line, ["bash", "-o", "pipefail", "-c", line]) for line in ("a | b", "A=1 b", "a $HOME", "a ~/b", "a # b")],
    ],
)
def test_command_gets_a_shell_only_if_it_needs_one(
    line: str, words: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("LOSCAR_COMMAND", line)
    assert read_training_command() == words


@pytest.mark.parametrize("line", ["train --token 'secret", "train secret |", "train secret \\"])
def test_invalid_command_is_rejected_without_being_repeated(line: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LOSCAR_COMMAND", line)
    with pytest.raises(ConfigError, match=r"^LOSCAR_COMMAND is not a valid command line(\n|$)"):
        read_training_command()


@pytest.mark.parametrize(
    ("role", "settings", "status", "message"),
    [
        ("server", {"DENSITY": "7"}, 3, "--density must be in (0, 1], got 7 (set by LOSCAR_DENSITY)"),
        ("server", {"LOG_LEVEL": "loud"}, 2, "(set by LOSCAR_LOG_LEVEL)"),
        ("join", {"TASK": "digits", "THREADS": "0"}, 3, "must be at least 1, got '0' (set by LOSCAR_THREADS)"),
        ("join", {"COMMAND": "python train.py"}, 3, "build the worker's image with deploy/docker/project.Dockerfile"),
    ],
)
def test_wrong_setting_exits_the_container_with_its_cause(
    role: str, settings: dict[str, str], status: int, message: str, containers: Containers
) -> None:
    container = containers.start("worker-1", role, **settings)
    assert container.wait() == status
    assert message in container.err


def test_image_with_a_project_does_not_train_the_demo(containers: Containers) -> None:
    containers.image_project.mkdir()
    worker = containers.start("worker-1", "join")
    assert worker.wait() == 3
    assert "the image's project needs a command" in worker.err


def test_worker_of_a_finished_run_does_not_train_again(containers: Containers) -> None:
    done = Project(containers.project, None).done_marker
    done.parent.mkdir(parents=True)
    done.touch()
    worker = containers.start("worker-1", "join", COMMAND="false")
    assert worker.wait() == 0
    assert "Run loscar has finished" in worker.err


def test_prepare_resumes_a_run_that_never_started_unless_its_model_changes(containers: Containers) -> None:
    for settings, announcement in (
        ({"RUN_NAME": "first", "DENSITY": "0.5"}, "Starting first."),
        ({"RUN_NAME": "first"}, "Resuming first."),
        ({"INIT_FROM": "other.safetensors"}, "Starting run-1."),
    ):
        prepare = containers.start("server", "prepare", "--with-workers", **settings)
        assert prepare.wait() == 0, prepare.err
        assert prepare.err.splitlines()[-1] == announcement


@pytest.mark.slow
def test_server_beside_its_workers_repeats_nothing_that_the_main_worker_prints(
    containers: Containers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("LOSCAR_LOG_FILE")
    settings = {"ROUNDS": "3", "MIN_WORKERS": "1"}
    server = containers.start("server", "server", "--with-workers", **settings)
    worker = containers.start("worker-1", "join", **settings)
    assert worker.wait(300) == 0, worker.err
    assert server.wait() == 0, server.err

    first_words = [line.split()[0] for line in server.err.splitlines()]
    assert sorted(first_words) == ["Dashboard:", "Report:", "Workers"], server.err
    assert worker.err.count("Finished in") == worker.err.count("final model is in") == 1
    logs = Project(containers.project, None).run_dir / "logs"
    assert "started training with 1 worker" in (logs / "server.log").read_text()
    assert "Method: loscar" in (logs / "worker-1.log").read_text()


@pytest.mark.slow
def test_warning_of_the_run_appears_once_under_compose(containers: Containers, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("LOSCAR_LOG_FILE")
    loop = (
        "import os\n"
        "model.register_buffer('mask', torch.tensor(float(os.environ['LOSCAR_NAME'][-1])), persistent=False)\n"
        "for _ in range(40):"
    )
    (containers.project / "train.py").write_text(ENDLESS_SCRIPT.format(lr=0.1).replace("while True:", loop))
    settings = {"PROJECT": str(containers.project), "COMMAND": f"{sys.executable} train.py", "MIN_WORKERS": "2"}
    prepare = containers.start("server", "prepare", "--with-workers", **settings)
    assert prepare.wait() == 0, prepare.err
    server = containers.start("server", "server", "--compose", "--with-workers", **settings)
    main, other = (containers.start(name, "join", "--compose", **settings) for name in ("worker-1", "worker-2"))

    for container in (main, other, server):
        assert container.wait(300) == 0, container.err
    warning = "Each worker keeps its own values"
    assert [container.err.count(warning) for container in (main, other, server)] == [1, 0, 0]
    assert warning in (containers.project / ".loscar/run-1/logs/server.log").read_text()


@pytest.mark.slow
def test_other_worker_runs_in_a_copy_without_secrets_and_ignored_files(containers: Containers) -> None:
    for name in ("data", "ignored", "id_rsa"):
        (containers.project / name).touch()
    (containers.project / ".gitignore").write_text("data\nignored\n")
    command = "echo $PWD $(ls) $OMP_NUM_THREADS; touch output; echo started; exec sleep infinity"
    settings = {"COMMAND": command, "CPUS": "2.5", "SYNC_INTERVAL": "auto", "LINK": "1ms", "INCLUDE": "data"}
    containers.start("server", "server", **settings)
    for name, directory, files in (
        ("worker-1", "", "data id_rsa ignored"),
        ("worker-2", ".loscar/loscar/copies/worker-2", "data"),
    ):
        worker = containers.start(name, "join", **settings)
        worker.wait_for_output("started")
        assert worker.out.splitlines()[0] == f"{containers.project / directory} {files} 3"
    worker.signal(signal.SIGTERM)
    assert worker.wait() == 128 + signal.SIGTERM


@pytest.mark.slow
def test_machine_with_another_script_is_refused(tmp_path: Path, processes: Processes) -> None:
    server = processes.server("--rounds", "1000000", "--advertise", "127.0.0.1", "--credentials-dir", str(tmp_path))
    url = json.loads(server.out)["join"]

    def start(name: str, lr: float) -> Process:
        (tmp_path / name).mkdir()
        machine = Containers(tmp_path / name, processes)
        (machine.project / "train.py").write_text(ENDLESS_SCRIPT.format(lr=lr))
        (machine.project / "data").write_text(name)
        return machine.start(name, "join", JOIN=url, MAIN_WORKER="", COMMAND=f"{sys.executable} train.py")

    for worker in [start(name, lr=0.1) for name in ("first", "second")]:
        worker.wait_for_output("joined run")
    refused = start("different", lr=0.2)
    assert refused.wait() == MetadataMismatchError.exit_code
    assert re.search(r"train.py is \w+ in this worker, but \w+ in the run", refused.err)


def test_copy_of_an_images_project_is_replaced_only_by_another_project(tmp_path: Path) -> None:
    source, copy = tmp_path / "image", tmp_path / "copy"
    source.mkdir()
    (source / "state").write_text("initial")
    (source / "data").symlink_to("/var/lib/loscar/data")
    digest = copy_project(source, copy)
    (copy / "state").write_text("written by the script")
    assert copy_project(source, copy) == digest
    assert (copy / "state").read_text() == "written by the script"

    (source / "state").write_text("changed")
    assert copy_project(source, copy) != digest
    assert (copy / "state").read_text() == "changed"
    assert (copy / ".loscar/displaced-1/state").read_text() == "written by the script"
    assert (copy / "data").is_symlink()


def test_images_project_does_not_replace_the_users_files(tmp_path: Path) -> None:
    for name in ("image", "mine"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "train.py").write_text(name)
    with pytest.raises(ConfigError, match="LOSCAR_PROJECT has files of its own"):
        copy_project(tmp_path / "image", tmp_path / "mine")
    assert (tmp_path / "mine/train.py").read_text() == "mine"
