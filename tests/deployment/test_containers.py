"""Tests of the Compose files and the Dockerfile that need no engine. The others are in tests/deployment/compose."""

from __future__ import annotations

import os
import re
import shutil
import socket
import subprocess
import threading
from typing import Any

import dns.message
import dns.rrset
import pytest
import yaml

from loscar_container.naming import container_name, shorten_container_name
from loscar_core.backports import tomllib
from tests.harness.paths import ROOT

DEPLOY = ROOT / "deploy"
DOCKERFILE = (DEPLOY / "docker/Dockerfile").read_text(encoding="utf-8")


MACHINES = {
    "server": {"LOSCAR_ADVERTISE": "hub.example"},
    "worker": {"LOSCAR_NAME": "box"},
    "gpu": {"LOSCAR_NAME": "gpu"},
}


@pytest.fixture(scope="module")
def services() -> dict[str, dict[str, Any]]:
    """Return the main service of each single-machine Compose file, as Compose resolves it."""
    candidates = [["docker-compose"], ["docker", "compose"]]
    candidates = [
        words for words in candidates if shutil.which(words[0]) and not subprocess.call([*words, "version"], stdout=-3)
    ]
    if not candidates:
        pytest.skip("no Compose on this machine")
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("LOSCAR_", "COMPOSE_"))}
    resolved = {}
    for name, settings in MACHINES.items():
        command = [*candidates[0], "-f", str(DEPLOY / f"compose/compose.{name}.yaml"), "config"]
        missing = subprocess.run(command, env=inherited, capture_output=True, text=True, timeout=60, check=False)
        assert missing.returncode != 0
        assert any(variable in missing.stderr for variable in settings)
        result = subprocess.run(
            command, env=inherited | settings, capture_output=True, text=True, timeout=60, check=False
        )
        assert result.returncode == 0, result.stderr
        resolved[name] = yaml.safe_load(result.stdout)["services"]["server" if name == "server" else "worker"]
    return resolved


@pytest.mark.slow
def test_single_machine_files_configure_their_services(services: dict[str, dict[str, Any]]) -> None:
    worker, gpu = services["worker"], services["gpu"]
    assert (worker["hostname"], gpu["hostname"]) == ("box", "gpu")
    assert {"LOSCAR_DEVICE": None, **worker["environment"]} == {**gpu["environment"], "LOSCAR_DEVICE": None}
    assert gpu["environment"]["LOSCAR_DEVICE"] == "cuda", "the GPU worker must not silently fall back to the CPU"
    [device] = gpu["deploy"]["resources"]["reservations"]["devices"]
    assert (device["driver"], device["capabilities"]) == ("nvidia", ["gpu"])
    for service in services.values():
        assert service["restart"] == "on-failure:3"
        assert service["logging"]["driver"] == "local"


def test_image_labels_have_the_project_version() -> None:
    version = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]["version"]
    assert f"org.opencontainers.image.version={version} " in DOCKERFILE


def test_every_stage_that_downloads_declares_the_package_index() -> None:
    """With the classic builder, a stage does not inherit the arguments of the stage that it extends."""
    stages = DOCKERFILE.split("\nFROM ")[1:]
    downloading = [stage for stage in stages if "-m pip" in stage and "--no-index" not in stage]
    assert downloading
    for stage in downloading:
        declared = re.findall(r"^ARG PIP_(\w+)$", stage.partition("-m pip")[0], re.MULTILINE)
        assert set(declared) == {"INDEX_URL", "EXTRA_INDEX_URL", "FIND_LINKS", "TRUSTED_HOST"}, stage


def test_container_name_is_resolved_by_reverse_dns() -> None:
    """The DNS server replies like the engine's: with the names of the container and of its network."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as service:
        service.bind(("127.0.0.1", 0))

        def reply() -> None:
            query, client = service.recvfrom(512)
            response = dns.message.make_response(dns.message.from_wire(query))
            record = dns.rrset.from_text("2.0.18.172.in-addr.arpa.", 600, "IN", "PTR", "loscar_worker_2.loscar_run.")
            response.answer.append(record)
            service.sendto(response.to_wire(), client)

        thread = threading.Thread(target=reply)
        thread.start()
        assert container_name("172.18.0.2", service.getsockname()) == "loscar_worker_2"
        thread.join()


@pytest.mark.parametrize(
    ("container", "worker"),
    [
        ("loscar_worker_1", "worker-1"),
        ("loscar-worker-slow-12", "worker-slow-12"),
        ("my-workers-worker-1", "worker-1"),
        ("eager_turing", "eager_turing"),
    ],
)
def test_worker_name_is_the_same_for_every_compose_version_and_project(container: str, worker: str) -> None:
    assert shorten_container_name(container) == worker


def test_stack_confines_its_containers_as_compose_does() -> None:
    base, stack = (
        yaml.safe_load((DEPLOY / f"{file}.yaml").read_text())["services"] for file in ("compose/compose.base", "stack")
    )
    for name, service in stack.items():
        other = base["server" if name == "server" else "worker"]
        for key in ("read_only", "cap_drop", "stop_grace_period", "logging"):
            assert service[key] == other[key]
        assert service["env_file"] == f"compose/{other['env_file']}"
        assert not service.keys() & {"restart", "tmpfs", "shm_size", "cpus", "mem_limit"}, "a swarm ignores these"
        assert service["healthcheck"] == {"disable": True}, "a swarm kills unhealthy containers"
