"""Tests of the Compose files and Dockerfiles that need no engine. The others are in tests/deployment/compose."""

from __future__ import annotations

import os
import re
import runpy
import shutil
import socket
import subprocess
import threading
from pathlib import Path
from typing import Any

import pytest
import yaml
from paths import ROOT

from loscar_core.backports import tomllib

DEPLOY = ROOT / "deploy"


def built_images(path: Path) -> dict[str, str]:
    """Return the images that a Compose file builds, by service."""
    services: dict[str, Any] = yaml.safe_load(path.read_text(encoding="utf-8"))["services"]
    return {name: service["image"] for name, service in services.items() if "build" in service}


def test_only_the_default_images_are_built() -> None:
    """A build under the name of a user's custom image would overwrite that image."""
    for path in DEPLOY.glob("compose*.yaml"):
        expected = {"server": "loscar-server", "worker": "loscar-worker"} if path.stem == "compose.images" else {}
        assert built_images(path) == expected, path


def run_up(directory: Path, settings: str) -> subprocess.CompletedProcess[str]:
    """Run a copy of up.sh with a `docker` that logs its arguments, and fails when containers would be changed."""
    (directory / "deploy").mkdir(exist_ok=True)
    for file in (*DEPLOY.glob("*.sh"), *DEPLOY.glob("compose*.yaml")):
        shutil.copy(file, directory / "deploy")
    (directory / "docker").write_text('#!/bin/sh\necho "$@" >>calls\n[ "$2" != down ] && [ "$2" != rm ]\n')
    (directory / "docker").chmod(0o755)
    command = ["env", "-i", f"PATH={directory}:{os.environ['PATH']}", *settings.split(), "deploy/up.sh"]
    return subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=60)


@pytest.mark.parametrize(
    ("settings", "builds"),
    [
        ("", ["server worker"]),
        ("LOSCAR_WORKER_IMAGE=mine", ["server"]),
        ("LOSCAR_WORKER_IMAGE=mine LOSCAR_SERVER_IMAGE=ours", []),
        ("COMPOSE_FILE=deploy/compose.gpu.yaml", ["worker"]),
    ],
)
def test_make_up_builds_only_the_default_images_in_use(settings: str, builds: list[str], tmp_path: Path) -> None:
    run_up(tmp_path, settings)
    assert re.findall(" build (.*)", (tmp_path / "calls").read_text()) == builds


@pytest.mark.parametrize("in_file", [False, True])
@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ("LOSCAR_COMAND=true", "LOSCAR_COMAND has no effect"),
        ("LOSCAR_GRAFANA_PORT=3001", "LOSCAR_GRAFANA_PORT has no effect"),
        ("COMPOSE_FILE=deploy/compose.worker.yaml LOSCAR_ROUNDS=5", "LOSCAR_ROUNDS has no effect"),
        ("COMPOSE_FILE=deploy/compose.server.yaml LOSCAR_LINK=wan", "LOSCAR_LINK has no effect"),
        ("COMPOSE_FILE=deploy/compose.server.yaml", "set LOSCAR_COMMAND or LOSCAR_TASK"),
        ("LOSCAR_COMMAND=true", "LOSCAR_COMMAND needs LOSCAR_PROJECT"),
        ("LOSCAR_DATA=./missing", "LOSCAR_DATA must be a directory"),
        ("LOSCAR_PROJECT=.", "LOSCAR_PROJECT needs a command"),
        ("LOSCAR_PROJECT=missing LOSCAR_COMMAND=true", "must be a writable directory"),
    ],
)
def test_make_up_rejects_a_setting_without_effect(settings: str, message: str, in_file: bool, tmp_path: Path) -> None:
    if in_file:
        (tmp_path / "deploy").mkdir()
        (tmp_path / "deploy/.env").write_text(settings.replace(" ", "\n"))
    result = run_up(tmp_path, "" if in_file else settings)
    assert result.returncode == 3
    assert message in result.stderr
    assert not (tmp_path / "calls").exists()


def test_server_file_mentions_exactly_the_settings_that_it_inherits() -> None:
    server = yaml.safe_load((DEPLOY / "compose.yaml").read_text(encoding="utf-8"))["services"]["server"]
    mentioned = re.findall(r"\$\{(\w+)\}", (DEPLOY / "compose.server.yaml").read_text(encoding="utf-8"))
    assert {*mentioned, "LOSCAR_PROJECT"} == set(re.findall(r"\$\{(\w+)", str(server)))


def test_env_example_lists_every_variable_with_its_default() -> None:
    example = re.findall(r"^#(\w+)=(.*)$", (DEPLOY / ".env.example").read_text(encoding="utf-8"), re.MULTILINE)
    files = [path.read_text(encoding="utf-8") for path in DEPLOY.glob("compose*.yaml") if "images" not in path.name]
    read = set(re.findall(r"\$\{(\w+)(?::-|:\?[^}]*)([^}]*)\}", "".join(files)))
    assert set(example) <= read, "the example has an unknown variable or a wrong default"
    assert {name for name, _ in example} == {name for name, _ in read}


MACHINES = {
    "server": {"LOSCAR_ADVERTISE": "hub.example"},
    "worker": {"LOSCAR_NAME": "box"},
    "gpu": {"LOSCAR_NAME": "gpu"},
}


@pytest.fixture(scope="module")
def services() -> dict[str, dict[str, Any]]:
    """Return the only service of each single-machine Compose file, as Compose resolves it."""
    candidates = [["docker-compose"], ["docker", "compose"]]
    candidates = [
        words for words in candidates if shutil.which(words[0]) and not subprocess.call([*words, "version"], stdout=-3)
    ]
    if not candidates:
        pytest.skip("no Compose on this machine")
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("LOSCAR_", "COMPOSE_"))}
    resolved = {}
    for name, settings in MACHINES.items():
        command = [*candidates[0], "-f", str(DEPLOY / f"compose.{name}.yaml"), "config"]
        missing = subprocess.run(command, env=inherited, capture_output=True, text=True, timeout=60, check=False)
        assert missing.returncode != 0
        assert next(iter(settings)) in missing.stderr
        result = subprocess.run(
            command, env=inherited | settings, capture_output=True, text=True, timeout=60, check=False
        )
        assert result.returncode == 0, result.stderr
        [resolved[name]] = yaml.safe_load(result.stdout)["services"].values()
    return resolved


@pytest.mark.slow
def test_single_machine_files_configure_their_services(services: dict[str, dict[str, Any]]) -> None:
    worker, gpu = services["worker"], services["gpu"]
    assert (worker["hostname"], gpu["hostname"]) == ("box", "gpu")
    assert worker["environment"] == {**gpu["environment"], "LOSCAR_DEVICE": "auto"}
    assert gpu["environment"]["LOSCAR_DEVICE"] == "cuda", "the GPU worker must not silently fall back to the CPU"
    [device] = gpu["deploy"]["resources"]["reservations"]["devices"]
    assert (device["driver"], device["capabilities"]) == ("nvidia", ["gpu"])
    for service in services.values():
        assert service["restart"] == "on-failure"
        assert service["logging"]["driver"] == "local"


def test_remote_worker_has_the_options_of_a_local_worker() -> None:
    local, remote = (
        yaml.safe_load((DEPLOY / f"{file}.yaml").read_text(encoding="utf-8"))["services"]["worker"]
        for file in ("compose", "compose.worker")
    )
    assert local["environment"].keys() ^ remote["environment"].keys() == {"LOSCAR_SERVERS", "LOSCAR_MAIN_WORKER"}
    shared = local.keys() & remote.keys() - {"cpus", "environment", "volumes"}
    assert len(shared) > 8
    assert {name: remote[name] for name in shared} == {name: local[name] for name in shared}


def test_image_labels_have_the_project_version() -> None:
    version = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]["version"]
    for path in (DEPLOY / "docker").glob("*.Dockerfile"):
        assert f"org.opencontainers.image.version={version} " in path.read_text(encoding="utf-8")


@pytest.mark.parametrize("image", ["server", "worker"])
def test_every_stage_that_downloads_declares_the_package_index(image: str) -> None:
    """With the classic builder, a stage does not inherit the arguments of the stage that it extends."""
    stages = (DEPLOY / "docker" / f"{image}.Dockerfile").read_text(encoding="utf-8").split("\nFROM ")[1:]
    downloading = [stage for stage in stages if "-m pip" in stage and "--no-index" not in stage]
    assert downloading
    for stage in downloading:
        declared = re.findall(r"^ARG PIP_(\w+)$", stage.partition("-m pip")[0], re.MULTILINE)
        assert set(declared) == {"INDEX_URL", "EXTRA_INDEX_URL", "FIND_LINKS", "TRUSTED_HOST"}, stage


@pytest.mark.parametrize("file", ["compose", "compose.worker", "stack"])
def test_workers_with_a_partition_get_the_number_of_partitions(file: str) -> None:
    services = yaml.safe_load((DEPLOY / f"{file}.yaml").read_text(encoding="utf-8"))["services"]
    workers = [service for service in services.values() if service["command"].startswith("join")]
    assert {worker["environment"]["LOSCAR_NUM_PARTITIONS"] for worker in workers} == {"${LOSCAR_NUM_PARTITIONS:-}"}


def test_container_name_is_resolved_by_reverse_dns() -> None:
    """The fake DNS server replies like the engine's: the question, a pointer to it, and the container's name."""
    container_name = runpy.run_path(str(DEPLOY / "docker" / "name.py"))["container_name"]
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as service:
        service.bind(("127.0.0.1", 0))

        def reply() -> None:
            question, client = service.recvfrom(512)
            assert question[12:].startswith(b"\x012\x010\x0218\x03172\x07in-addr\x04arpa\0")
            name = b"\x0floscar_worker_2\x0aloscar_run\0"
            record = b"\xc0\x0c\0\x0c\0\x01\0\0\x02\x58" + len(name).to_bytes(2, "big") + name
            service.sendto(question[:2] + b"\x81\x80\0\x01\0\x01\0\0\0\0" + question[12:] + record, client)

        thread = threading.Thread(target=reply)
        thread.start()
        assert container_name("172.18.0.2", service.getsockname()) == "loscar_worker_2"
        thread.join()
