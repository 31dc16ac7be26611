"""Tests of how `make up-swarm` and `make up-kubernetes` check their settings, before they need a container engine."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from paths import ROOT

from loscar_deploy.docker import build_images, check_cpu_limits
from loscar_deploy.programs import DeploymentError

NO_DOCKER = "docker is not installed"
"""The error that follows valid settings, because the program runs with an empty PATH."""


def error_of(directory: Path, target: str, settings: str = "", *, env_file: str = "") -> str:
    """Run the program in a clone that has no packages, not even LOSCAR's others, and return its error."""
    ignored = shutil.ignore_patterns("loscar_cli", "loscar_lab", "monitoring", "join-url")
    deploy = shutil.copytree(ROOT / "deploy", directory / "deploy", ignore=ignored)
    (directory / ".env").write_text(env_file)
    command = ["env", "-i", "PATH=/none", *settings.split(), sys.executable, "-Sm", "loscar_deploy", *target.split()]
    result = subprocess.run(command, cwd=deploy, capture_output=True, text=True, timeout=60)
    assert result.returncode == 3, result.stderr
    return result.stderr


@pytest.mark.extended
@pytest.mark.parametrize(
    ("target", "settings", "message"),
    [
        ("up-swarm", "LOSCAR_SELECTION=topk LOSCAR_EXTRA_BUFFERS=a LOSCAR_JOIN=host:1", NO_DOCKER),
        (
            "up-swarm",
            "LOSCAR_COMAND=true",
            "LOSCAR_COMAND has no effect in deploy/stack.yaml. Did you mean LOSCAR_COMMAND?",
        ),
        ("up-swarm", "LOSCAR_GRAFANA_PORT=3001", "LOSCAR_GRAFANA_PORT has no effect"),
        ("up-swarm", "LOSCAR_MAIN_WORKER=worker-2", "LOSCAR_MAIN_WORKER has no effect"),
        ("up-swarm", "LOSCAR_COMMAND=true", "LOSCAR_COMMAND needs LOSCAR_PROJECT"),
        ("up-swarm", "LOSCAR_COMMAND=true LOSCAR_TASK=digits", "not both"),
        ("up-swarm", "LOSCAR_DATA=./missing", "LOSCAR_DATA must be a directory"),
        ("up-swarm", "LOSCAR_PROJECT=.", "LOSCAR_PROJECT needs a command"),
        ("up-swarm", "LOSCAR_REGISTRY=example.net LOSCAR_SELECTION=topk", NO_DOCKER),
        ("up-swarm", "LOSCAR_CPUS_SLOW=1", "LOSCAR_CPUS_SLOW has no effect in deploy/stack.yaml"),
        ("up-swarm", "LOSCAR_PROJECT=missing LOSCAR_COMMAND=true", "must be a writable directory"),
        ("up-kubernetes cpu loscar", "LOSCAR_SELECTION=topk", "kubectl is not installed"),
        ("up-kubernetes cpu loscar", "LOSCAR_MEMORY=1g", "LOSCAR_MEMORY has no effect"),
        ("up-kubernetes tpu loscar", "", "OVERLAY must be one of cpu,"),
    ],
)
def test_setting_is_accepted_or_explained(target: str, settings: str, message: str, tmp_path: Path) -> None:
    assert message in error_of(tmp_path, target, settings)


@pytest.mark.parametrize(
    ("env_file", "settings", "message"),
    [
        ("# A comment\r\nexport LOSCAR_COMAND='true'\r\n", "", "LOSCAR_COMAND has no effect"),
        ('LOSCAR_DATA="./missing"', "", "/missing'"),
        ("LOSCAR_DATA=./missing", "LOSCAR_DATA=./deploy", NO_DOCKER),
        ("LOSCAR_SEED=1 # mine", "", "must have no variable and no comment"),
        (
            (ROOT / ".env.example").read_text().replace("\n#LOSCAR", "\nLOSCAR"),
            "LOSCAR_PROJECT=. LOSCAR_DATA=.",
            NO_DOCKER,
        ),
    ],
    ids=["misspelled", "quoted", "overridden", "commented", "example"],
)
def test_env_file_is_checked_like_the_environment(env_file: str, settings: str, message: str, tmp_path: Path) -> None:
    assert message in error_of(tmp_path, "up-swarm", settings, env_file=env_file)


def test_cpu_limits_of_the_guide_fit_two_cores(monkeypatch: pytest.MonkeyPatch) -> None:
    limits = re.findall(r"(LOSCAR_CPUS\w*)=(\S+)", (ROOT / "docs/guides/docker-compose.md").read_text(encoding="utf-8"))
    assert limits
    for name, value in limits:
        monkeypatch.setenv(name, value)
        check_cpu_limits(2)
    monkeypatch.setenv("LOSCAR_CPUS_SLOW", "4")
    with pytest.raises(DeploymentError, match="LOSCAR_CPUS_SLOW must be a number of cores up to this host's 2, got 4"):
        check_cpu_limits(2)


def test_custom_image_is_not_built(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "docker").write_text(f'#!/bin/sh\necho "$1 $3" >>{tmp_path}/calls\n')
    (tmp_path / "docker").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("LOSCAR_SERVER_IMAGE", "")
    monkeypatch.setenv("LOSCAR_WORKER_IMAGE", "mine")
    build_images()
    assert (tmp_path / "calls").read_text() == "build --tag=loscar-server\n"
