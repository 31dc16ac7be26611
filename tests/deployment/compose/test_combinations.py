"""Tests that the Compose overlays can be combined as docs/guides/docker-compose.md says.

These tests only resolve the configuration. test_overlays.py starts containers for some of the combinations.
"""

from __future__ import annotations

import os
import re
import shlex
import subprocess
from collections.abc import Callable
from itertools import combinations
from pathlib import Path
from typing import Any

import pytest
import yaml
from engine import ROOT, Engine
from stack import Stack

pytestmark = pytest.mark.timeout(1800, method="signal")

OVERLAYS = ("links", "monitoring", "shards")
FAKE_LOSCAR = '#!/bin/sh\necho loscar "$@" "$LOSCAR_JOIN" | tee /dev/stderr\n'


def subsets() -> list[tuple[str, ...]]:
    return [chosen for size in range(len(OVERLAYS) + 1) for chosen in combinations(OVERLAYS, size)]


@pytest.fixture
def entry(tmp_path: Path) -> Callable[..., subprocess.CompletedProcess[str]]:
    """Return a function that runs the images' entry point with a fake `loscar` that prints its arguments."""
    program = tmp_path / "loscar"
    program.write_text(FAKE_LOSCAR, encoding="ascii")
    program.chmod(0o755)
    (tmp_path / ".loscar").mkdir()
    (tmp_path / ".loscar/join-urls.pem").touch()
    (tmp_path / ".loscar/join-url").write_text("loscar://server:50051/SECRET", encoding="ascii")

    def run(command: str, environment: dict[str, str]) -> subprocess.CompletedProcess[str]:
        inherited = {key: value for key, value in os.environ.items() if not key.startswith("LOSCAR_")}
        environment = {name: value.replace("/project", str(tmp_path)) for name, value in environment.items() if value}
        return subprocess.run(
            ["bash", str(ROOT / "deploy/docker/entry.sh"), *shlex.split(command)],
            env={**inherited, **environment, "TMPDIR": str(tmp_path), "PATH": f"{tmp_path}:{os.environ['PATH']}"},
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )

    return run


def resolve_services(engine: Engine, overlays: list[str]) -> dict[str, dict[str, Any]]:
    """Return the services as Compose resolves them, without starting any."""
    result = Stack(engine, overlays).compose("config", check=False)
    assert result.returncode == 0, result.stderr
    services: dict[str, dict[str, Any]] = yaml.safe_load(result.stdout)["services"]
    for service in services.values():
        command = service.get("command") or ""
        service["command"] = command if isinstance(command, str) else shlex.join(command)
    return services


@pytest.mark.parametrize("chosen", subsets(), ids=lambda chosen: "+".join(chosen) or "none")
def test_overlay_combination_is_consistent(
    chosen: tuple[str, ...],
    engine: Engine,
    entry: Callable[..., subprocess.CompletedProcess[str]],
) -> None:
    services = resolve_services(engine, list(chosen))
    workers = {name: service for name, service in services.items() if name.startswith("worker")}
    assert len(workers) == 3
    servers = {name: service for name, service in services.items() if service["command"] == "server"}
    assert set(servers) == ({"server", "shard"} if "shards" in chosen else {"server"})
    for server in servers.values():
        result = entry(server["command"], server["environment"])
        assert result.returncode == 0, result.stderr
        words = result.stderr.split()
        assert "--insecure" not in words
        if "monitoring" in chosen:
            assert words[words.index("--metrics") + 1] == "0.0.0.0:9500"
        assert ("--shard" in words) == ("shards" in chosen)
        assert "50051" not in str(server["ports"])
    for worker in workers.values():
        result = entry(worker["command"], worker["environment"])
        assert result.returncode == 0, result.stderr
        words = result.stdout.splitlines()[-1].split()
        assert ("--metrics" in words) == ("monitoring" in chosen)
        addresses = re.findall("loscar://(.*?)/SECRET", words[-1])
        if "links" in chosen:
            assert addresses == [f"127.0.0.1:{50061 + i}" for i in range(len(servers))]
            targets = re.findall(r"^loscar link .* --to (\S+)", result.stderr, re.MULTILINE)
        else:
            targets = addresses
        assert targets == [f"{name}:50051" for name in sorted(servers, key=lambda name: name != "server")]
    if "monitoring" in chosen:
        scraped = yaml.safe_load((ROOT / "deploy/monitoring/prometheus.yml").read_text(encoding="utf-8"))
        names = {name for job in scraped["scrape_configs"] for name in job["dns_sd_configs"][0]["names"]}
        assert {*servers, *workers} <= names
