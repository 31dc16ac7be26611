"""Tests that deploy/stack.yaml is valid, matches compose.yaml, and has no settings that a swarm ignores."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml
from paths import ROOT

from loscar_cli import options
from loscar_cli.main import build_parser

STACK = ROOT / "deploy" / "stack.yaml"
COMPOSE = ROOT / "deploy" / "compose.yaml"
DOCKER = ROOT / "deploy" / "docker"
# Keys that `docker stack deploy` ignores, rejects, or expects under another name.
IGNORED = {"build", "depends_on", "restart", "security_opt", "tmpfs", "cpus", "container_name", "links", "network_mode"}


def load_with_defaults(path: Path) -> dict[str, Any]:
    """Load a Compose file with each variable replaced by its default."""
    text = path.read_text(encoding="utf-8")
    document: dict[str, Any] = yaml.safe_load(re.sub(r"\$\{\w+(?::?-([^}]*))?\}", lambda match: match[1] or "", text))
    return document


@pytest.fixture(scope="module")
def stack() -> dict[str, Any]:
    return load_with_defaults(STACK)


@pytest.fixture(scope="module")
def compose() -> dict[str, Any]:
    return load_with_defaults(COMPOSE)


def variables(path: Path) -> dict[str, set[str]]:
    """Return the defaults of each variable in a Compose file."""
    defaults: dict[str, set[str]] = {}
    for name, default in re.findall(r"\$\{(\w+)([^}]*)\}", path.read_text(encoding="utf-8")):
        defaults.setdefault(name, set()).add(default)
    return defaults


def test_compose_accepts_the_stack_file(stack: dict[str, Any]) -> None:
    """Compose validates a version 3 file against the same schema as `docker stack deploy`."""
    if shutil.which("docker-compose"):
        command = ["docker-compose"]
    elif shutil.which("docker"):
        command = ["docker", "compose"]
        if subprocess.run([*command, "version"], capture_output=True, timeout=60, check=False).returncode:
            pytest.skip("no Compose on this machine")
    else:
        pytest.skip("no Compose on this machine")
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("LOSCAR_", "COMPOSE_"))}
    result = subprocess.run(
        [*command, "-f", str(STACK), "config"],
        capture_output=True,
        text=True,
        timeout=120,
        env=environment,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    resolved = yaml.safe_load(result.stdout)
    assert resolved["services"].keys() == stack["services"].keys()
    assert resolved["services"]["worker"]["deploy"]["replicas"] == 1


def test_stack_file_matches_the_compose_file(stack: dict[str, Any], compose: dict[str, Any]) -> None:
    assert stack["services"].keys() == compose["services"].keys()
    for name, service in stack["services"].items():
        other = compose["services"][name]
        assert service["image"] == other["image"]
        for key in ("read_only", "cap_drop", "stop_grace_period", "networks"):
            assert service[key] == other[key]
        named = [volume for volume in service["volumes"] if isinstance(volume, str)]
        assert [volume["target"] for volume in service["volumes"] if volume not in named] == other["tmpfs"]
        if name != "server":
            assert float(service["deploy"]["resources"]["limits"]["cpus"]) == float(other["cpus"])


def test_stack_file_has_no_settings_that_a_swarm_ignores(stack: dict[str, Any]) -> None:
    for name, service in stack["services"].items():
        assert not IGNORED & service.keys(), name
        policy = service["deploy"]["restart_policy"]
        assert policy["condition"] == "on-failure"
        assert int(policy["max_attempts"]) > 0
        assert service["healthcheck"] == {"disable": True}, "a swarm kills unhealthy containers"
    assert stack["networks"]["run"] == {"driver": "overlay", "driver_opts": {"encrypted": ""}}


def test_worker_names_are_unique_and_stable(stack: dict[str, Any]) -> None:
    names = [service["hostname"] for name, service in stack["services"].items() if name != "server"]
    assert len(names) == len(set(names)) == 3
    assert all(name.endswith("-{{.Task.Slot}}") for name in names)


def test_the_token_is_a_secret_of_the_swarm(stack: dict[str, Any]) -> None:
    assert stack["secrets"] == {"token": {"external": True, "name": "loscar-token"}}
    for service in stack["services"].values():
        assert [secret["source"] for secret in service["secrets"]] == ["token"]
        assert service["secrets"][0]["mode"] == 0o400
        assert "--token-file /run/secrets/token" in service["environment"]["LOSCAR_SECURITY"]
    assert "LOSCAR_TOKEN" not in variables(STACK)


def test_command_lines_are_accepted(stack: dict[str, Any], tmp_path: Path) -> None:
    """The command lines include the options that the images' entry point adds."""
    shutil.copy(DOCKER / "entry.sh", tmp_path / "loscar-entry")
    (tmp_path / "loscar").write_text(
        '#!/bin/sh\nfor word in "$@" $LOSCAR_JOIN; do printf "%s\\0" "$word"; done\n', encoding="utf-8"
    )
    for program in tmp_path.iterdir():
        program.chmod(0o755)
    for name, service in stack["services"].items():
        dockerfile = (DOCKER / f"{service['image'].removeprefix('loscar-')}.Dockerfile").read_text(encoding="utf-8")
        [entry] = re.findall(r"^ENTRYPOINT (\[.*\])$", dockerfile, re.MULTILINE)
        assert json.loads(entry) == ["loscar-entry"]
        result = subprocess.run(
            ["loscar-entry", *shlex.split(service["command"])],
            env={**service["environment"], "PATH": f"{tmp_path}:{os.environ['PATH']}"},
            capture_output=True,
            text=True,
            timeout=30,
            check=True,
        )
        words = result.stdout.split("\0")[:-1]
        args = build_parser().parse_args(words)
        assert words[0] == ("server" if name == "server" else "join")
        assert args.token_file == Path("/run/secrets/token")
        if words[0] == "server":
            options.read_run_config(args)
            options.read_server_limits(args)
            assert args.resume, "without --resume, updating the server would lose the run"
        else:
            assert args.server == "server:50051"
