"""What containers are made of and called, as far as that needs no engine; tests/deployment/compose has the rest."""

from __future__ import annotations

import os
import re
import runpy
import shutil
import socket
import subprocess
import threading
import tomllib
from pathlib import Path
from typing import Any

import pytest
import yaml
from paths import ROOT

DEPLOY = ROOT / "deploy"


def built(path: Path) -> dict[str, str]:
    """The images that a file of Compose builds, by service."""
    services: dict[str, Any] = yaml.safe_load(path.read_text(encoding="utf-8"))["services"]
    return {name: service["image"] for name, service in services.items() if "build" in service}


def test_only_the_stock_images_are_built() -> None:
    """A build under the name of somebody's own image would replace it."""
    for path in DEPLOY.glob("compose*.yaml"):
        expected = {"server": "loscar-server", "worker": "loscar-worker"} if path.stem == "compose.images" else {}
        assert built(path) == expected, path


@pytest.mark.skipif(shutil.which("make") is None, reason="no make on this machine")
@pytest.mark.parametrize(
    ("own", "stock"),
    [
        ([], "server worker"),
        (["LOSCAR_WORKER_IMAGE=mine"], "server"),
        (["LOSCAR_WORKER_IMAGE=mine", "LOSCAR_SERVER_IMAGE=ours"], None),
    ],
)
def test_make_up_builds_what_it_starts_of_them(own: list[str], stock: str | None) -> None:
    done = subprocess.run(["make", "-n", "up", *own], cwd=ROOT, capture_output=True, text=True, check=True, timeout=60)
    *builds, start = (line for line in done.stdout.splitlines() if "compose" in line)
    assert start.split()[-2:] == ["up", "--detach"]
    assert [line.partition(" build ")[2] for line in builds] == [] if stock is None else [stock]


def test_the_example_of_settings_has_them_all() -> None:
    example = re.findall(r"^#(\w+)=(.*)$", (DEPLOY / ".env.example").read_text(encoding="utf-8"), re.MULTILINE)
    files = [path.read_text(encoding="utf-8") for path in DEPLOY.glob("compose*.yaml") if "images" not in path.name]
    read = set(re.findall(r"\$\{(\w+)(?::-|:\?[^}]*)([^}]*)\}", "".join(files)))
    assert set(example) <= read, "with their defaults"
    assert {name for name, _ in example} == {name for name, _ in read}


MACHINES = {
    "server": {"LOSCAR_ADVERTISE": "hub.example"},
    "worker": {"LOSCAR_NAME": "box"},
    "gpu": {"LOSCAR_NAME": "gpu"},
}


@pytest.fixture(scope="module")
def services() -> dict[str, dict[str, Any]]:
    """The one service of each file for one machine, as Compose reads it."""
    found = [["docker-compose"], ["docker", "compose"]]
    found = [words for words in found if shutil.which(words[0]) and not subprocess.call([*words, "version"], stdout=-3)]
    if not found:
        pytest.skip("no Compose on this machine")
    own = {name: value for name, value in os.environ.items() if not name.startswith(("LOSCAR_", "COMPOSE_"))}
    read = {}
    for name, settings in MACHINES.items():
        command = [*found[0], "-f", str(DEPLOY / f"compose.{name}.yaml"), "config"]
        missing = subprocess.run(command, env=own, capture_output=True, text=True, timeout=60, check=False)
        assert missing.returncode != 0
        assert next(iter(settings)) in missing.stderr
        done = subprocess.run(command, env=own | settings, capture_output=True, text=True, timeout=60, check=False)
        assert done.returncode == 0, done.stderr
        [read[name]] = yaml.safe_load(done.stdout)["services"].values()
    return read


@pytest.mark.slow
def test_three_machines_have_a_file_each(services: dict[str, dict[str, Any]]) -> None:
    worker, gpu = services["worker"], services["gpu"]
    assert (worker["hostname"], gpu["hostname"]) == ("box", "gpu")
    assert worker["environment"] == {**gpu["environment"], "LOSCAR_DEVICE": "auto"}
    assert gpu["environment"]["LOSCAR_DEVICE"] == "cuda", "it must not train on the processor without a word"
    [device] = gpu["deploy"]["resources"]["reservations"]["devices"]
    assert (device["driver"], device["capabilities"]) == ("nvidia", ["gpu"])
    for name, service in services.items():
        assert service["restart"] == "on-failure"
        assert service["logging"]["driver"] == "local"
        assert service["environment"]["LOSCAR_JOIN"].startswith("@/"), name


def test_a_worker_elsewhere_gets_the_options_of_one_here() -> None:
    here, there = (
        yaml.safe_load((DEPLOY / f"{file}.yaml").read_text(encoding="utf-8"))["services"]["worker"]
        for file in ("compose", "compose.worker")
    )
    assert set(there["command"].split()) <= set(here["command"].split())
    shared = here.keys() & there.keys() - {"command", "environment", "volumes"}
    assert len(shared) > 8
    assert {name: there[name] for name in shared} == {name: here[name] for name in shared}


def test_images_say_what_they_are() -> None:
    version = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]["version"]
    for path in (DEPLOY / "docker").glob("*.Dockerfile"):
        assert f"org.opencontainers.image.version={version} " in path.read_text(encoding="utf-8")


def test_a_worker_is_called_as_its_container() -> None:
    """The engine's name service answers with the question's name, a pointer to it, and the container's name."""
    container_name = runpy.run_path(str(DEPLOY / "docker" / "name.py"))["container_name"]
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as service:
        service.bind(("127.0.0.1", 0))

        def answer() -> None:
            question, asking = service.recvfrom(512)
            assert question[12:].startswith(b"\x012\x010\x0218\x03172\x07in-addr\x04arpa\0")
            name = b"\x0floscar_worker_2\x0aloscar_run\0"
            found = b"\xc0\x0c\0\x0c\0\x01\0\0\x02\x58" + len(name).to_bytes(2, "big") + name
            service.sendto(question[:2] + b"\x81\x80\0\x01\0\x01\0\0\0\0" + question[12:] + found, asking)

        thread = threading.Thread(target=answer)
        thread.start()
        assert container_name("172.18.0.2", service.getsockname()) == "loscar_worker_2"
        thread.join()
