"""Tests that the Compose overlays can be combined as docs/compose.md says.

These tests only resolve the configuration. test_overlays.py starts containers for some of the combinations.
"""

from __future__ import annotations

from itertools import combinations
from typing import Any

import pytest
import yaml

from tests.deployment.compose.engine import ROOT, SERVER_IMAGE, Engine
from tests.deployment.compose.stack import Stack

pytestmark = pytest.mark.timeout(1800, method="signal")

OVERLAYS = ("links", "monitoring", "shards")


def subsets() -> list[tuple[str, ...]]:
    return [chosen for size in range(len(OVERLAYS) + 1) for chosen in combinations(OVERLAYS, size)]


def resolve_services(engine: Engine, overlays: list[str]) -> dict[str, dict[str, Any]]:
    """Return the services as Compose resolves them, without starting any."""
    result = Stack(engine, overlays, {"LOSCAR_SELECTION": "topk"}).compose("config", check=False)
    assert result.returncode == 0, result.stderr
    services: dict[str, dict[str, Any]] = yaml.safe_load(result.stdout)["services"]
    return services


@pytest.mark.parametrize("chosen", subsets(), ids=lambda chosen: "+".join(chosen) or "none")
def test_overlay_combination_is_consistent(chosen: tuple[str, ...], engine: Engine) -> None:
    services = resolve_services(engine, list(chosen))
    del services["prepare"]
    workers = {name: service for name, service in services.items() if name.startswith("worker")}
    assert len(workers) == 3
    servers = {name: service for name, service in services.items() if service["image"] == SERVER_IMAGE}
    assert set(servers) == ({"server", "shard"} if "shards" in chosen else {"server"})
    for server in servers.values():
        settings = server["environment"]
        if "monitoring" in chosen:
            assert settings["LOSCAR_METRICS"] == "0.0.0.0:9500"
        assert ("LOSCAR_SHARD" in settings) == ("shards" in chosen)
        assert settings["LOSCAR_SELECTION"] == "topk"
        assert "50051" not in str(server.get("ports"))
    for worker in workers.values():
        settings = worker["environment"]
        assert bool(settings.get("LOSCAR_LINK")) == ("links" in chosen)
        assert settings["LOSCAR_JOIN"].split(";") == [f"{name}:50051" for name in sorted(servers)]
    if "monitoring" in chosen:
        scraped = yaml.safe_load((ROOT / "deploy/compose/monitoring/prometheus.yml").read_text(encoding="utf-8"))
        names = {name for job in scraped["scrape_configs"] for name in job["dns_sd_configs"][0]["names"]}
        assert set(servers) <= names
