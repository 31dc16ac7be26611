"""Tests of the images' contents and of how their containers exit."""

from __future__ import annotations

import json
import re
import signal
import tarfile
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from tests.deployment.compose.engine import ROOT, SERVER_IMAGE, WORKER_IMAGE, Engine, call, new_name, wait_until
from tests.deployment.compose.stack import inspect, run

pytestmark = pytest.mark.timeout(1800, method="signal")

MAX_ADDED_BYTES = 450_000_000
"""Limit of what the server image adds to its base. It allows for Numba, but not for PyTorch."""
VERSIONS = """
import json
from importlib.metadata import distributions
print(json.dumps({found.name: found.version for found in distributions()}))
"""


@pytest.fixture(scope="module", autouse=True)
def built(engine: Engine) -> None:
    """Build the images before the first test."""


def normalized(name: str) -> str:
    return re.sub(r"[-_.]+", "-", name).lower()


@pytest.mark.parametrize("image", [SERVER_IMAGE, WORKER_IMAGE])
def test_installed_packages_match_the_constraints(image: str) -> None:
    lines = (ROOT / "constraints.txt").read_text(encoding="utf-8").splitlines()
    python = ("--entrypoint", "/opt/loscar/bin/python")
    python_version = run(image, "-c", "import sys; print('%d.%d' % sys.version_info[:2])", options=python)[1].strip()
    pinned = {
        normalized(requirement.name): requirement.specifier
        for requirement in (Requirement(line) for line in lines if not line.startswith("#"))
        if requirement.marker is None or requirement.marker.evaluate({"python_version": python_version})
    }
    status, text = run(image, "-c", VERSIONS, options=python)
    assert status == 0, text
    installed = {normalized(name): version.partition("+")[0] for name, version in json.loads(text).items()}
    del installed["loscar"]
    for name in ("pip", "setuptools"):  # `pip freeze` omits them.
        installed.pop(name, None)
    assert installed
    assert {name: version for name, version in installed.items() if version not in pinned.get(name, ())} == {}
    assert ("torch" in installed) == (image == WORKER_IMAGE)


def test_server_image_is_small() -> None:
    """Only the layers that the project's Dockerfile adds to the base image count."""
    layers = call(
        "docker", "history", "--no-trunc", "--human=false", "--format", "{{.Size}}\t{{.CreatedBy}}", SERVER_IMAGE
    )
    sizes = []
    for line in layers.stdout.splitlines():
        size, _, made_by = line.partition("\t")
        sizes.append(int(size))
        if "useradd" in made_by:
            break
    else:
        pytest.fail("the first layer over the base was not found")
    assert 10_000_000 < sum(sizes) <= MAX_ADDED_BYTES


def test_worker_with_a_build_for_gpus_can_compile_although_its_tmp_forbids_execution() -> None:
    code = """
import importlib.util, pathlib, sys
from loscar_container.project import Project
Project(pathlib.Path("/project"), None).enter()
import torch
if importlib.util.find_spec("triton") is None:
    sys.exit("no Triton")
print("sum:", torch.compile(lambda x: (x + 1).sum())(torch.ones(3)).item())
"""
    options = "--volume", "/project", "--entrypoint", "/opt/loscar/bin/python"
    _, text = run(WORKER_IMAGE, "-c", code, options=options, timeout_s=500)
    if "no Triton" in text:
        pytest.skip("the image has PyTorch's build for CPUs")
    assert "sum: 6.0" in text, text


def test_images_have_a_non_root_user_and_the_server_has_a_health_check() -> None:
    for image in (SERVER_IMAGE, WORKER_IMAGE):
        assert inspect(image)["Config"]["User"] == "10001:10001"
    assert inspect(SERVER_IMAGE)["Config"]["Healthcheck"]["Test"][0] == "CMD"


# --- A project's image ---


def build_project(context: Path, image: str, *options: str) -> tuple[int, str]:
    command = "docker", "build", "--force-rm", "--file", "deploy/docker/project.Dockerfile", "--tag", image
    result = call(*command, f"--build-arg=WORKER_IMAGE={WORKER_IMAGE}", *options, str(context), check=False)
    return result.returncode, result.stdout + result.stderr


def list_project_in_layers(image: str, archive: Path) -> set[str]:
    """Return the files that any layer on top of the worker's image has, relative to the project's directory."""
    call("docker", "save", "--output", str(archive), image)
    names = set()
    with tarfile.open(archive) as saved:
        (manifest,) = json.load(saved.extractfile("manifest.json"))
        for layer in manifest["Layers"][len(inspect(WORKER_IMAGE)["RootFS"]["Layers"]) :]:
            with tarfile.open(fileobj=saved.extractfile(layer)) as files:
                names |= {file.name.removeprefix("opt/loscar-project/") for file in files if not file.isdir()}
    archive.unlink()
    return names


def test_no_layer_of_a_projects_image_has_a_secret_or_an_ignored_file_unless_it_is_included(tmp_path: Path) -> None:
    project, image = tmp_path / "project", new_name()
    for name in ("train.py", ".env", "conf/prod.env", ".aws/config", "data/train.csv", "data/id_rsa", "out/model.pt"):
        (project / name).parent.mkdir(parents=True, exist_ok=True)
        (project / name).write_text("x")
    (project / ".gitignore").write_text("data\nout\n")
    call("git", "init", str(project))
    call("git", "-C", str(project), "add", ".")
    try:
        status, output = build_project(project, image, "--build-arg=LOSCAR_INCLUDE=data,conf/prod.env")
        assert status == 0, output
        assert "may hold secrets: .aws/, .env, data/id_rsa. To copy one, add --build-arg LOSCAR_INCLUDE=" in output
        expected = {".gitignore", "train.py", "conf/prod.env", "data/train.csv"}
        assert list_project_in_layers(image, tmp_path / "image.tar") == expected
    finally:
        call("docker", "rmi", image, check=False)


@pytest.mark.parametrize(
    ("file", "text", "message"),
    [(".git/index", "damaged", "Git cannot apply"), (".dockerignore", "**/.git*", "hides .gitignore")],
)
def test_projects_image_is_not_built_without_the_ignore_rules(
    file: str, text: str, message: str, tmp_path: Path
) -> None:
    call("git", "init", str(tmp_path))
    (tmp_path / file).write_text(text)
    status, output = build_project(tmp_path, new_name())
    assert status != 0
    assert message in output


# --- Invalid input ---


@pytest.mark.parametrize(
    ("image", "options", "command", "status", "cause"),
    [
        pytest.param(
            SERVER_IMAGE, ("--tmpfs", "/mnt:ro"), "server --checkpoint-dir /mnt/checkpoints",
            3, "checkpoints in /mnt/checkpoints cannot be written: Read-only file system",
            id="read-only checkpoint volume",
        ),
        pytest.param(
            WORKER_IMAGE, ("-e", "LOSCAR_SAVE_MODEL=/srv/model"), "join --task digits",
            3, "/srv", id="read-only model directory",
        ),
    ],
)  # fmt: skip
def test_invalid_input_exits_the_container_with_its_cause(
    image: str, options: tuple[str, ...], command: str, status: int, cause: str
) -> None:
    exit_status, text = run(image, *command.split(), options=options)
    assert exit_status == status, text
    assert len([line for line in text.splitlines() if cause in line]) == 1, text
    assert "Traceback" not in text


# --- Signals ---


@pytest.mark.parametrize("image", [SERVER_IMAGE, WORKER_IMAGE])
def test_container_can_be_stopped_during_startup(image: str) -> None:
    """PID 1 only receives the signals that it handles, so the handler must be installed before the slow imports."""
    container = call("docker", "run", "-d", "--name", new_name(), image).stdout.strip()
    try:
        wait_until(lambda: catches_sigterm(int(inspect(container)["State"]["Pid"])), "SIGTERM is handled")
        call("docker", "stop", "-t", "30", container)
        assert inspect(container)["State"]["ExitCode"] in (0, 130, 143)
    finally:
        call("docker", "rm", "-f", "-v", container)


def catches_sigterm(pid: int) -> bool:
    caught = re.search(r"^SigCgt:\s*(\w+)$", Path(f"/proc/{pid}/status").read_text(encoding="utf-8"), re.MULTILINE)
    assert caught is not None
    return bool(int(caught[1], 16) & 1 << signal.SIGTERM - 1)
