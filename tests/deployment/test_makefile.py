"""Dry-run tests of the Makefile: the PyTorch build that it installs, and the targets that take a name."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.harness.doc_pages import PAGES, ROOT

CPU_BUILDS = "--extra-index-url https://download.pytorch.org/whl/cpu"

pytestmark = pytest.mark.skipif(shutil.which("make") is None, reason="no make on this machine")


def dry_run(*arguments: str) -> subprocess.CompletedProcess[str]:
    """Run `make --dry-run`, without the variables of a make process that may have started the tests."""
    environment = {name: value for name, value in os.environ.items() if name not in ("MAKEFLAGS", "NAME", "ARGS")}
    command = ["make", "--dry-run", *arguments]
    return subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=60)


def listed_names(target: str) -> list[str]:
    """Return the names that the error message of a target offers."""
    return dry_run(target).stderr.partition("The names are: ")[2].partition(".")[0].split()


@pytest.mark.parametrize(
    ("system", "overrides", "expected"),
    [
        ("Linux aarch64", [], CPU_BUILDS),
        ("Linux x86_64", [], ""),
        ("Darwin arm64", [], ""),
        ("Linux aarch64", ["TORCH_INDEX_URL="], ""),
        ("Linux x86_64", ["TORCH_INDEX_URL=https://example.org/whl"], "--extra-index-url https://example.org/whl"),
    ],
)
def test_pytorch_index_depends_on_the_platform(
    system: str, overrides: list[str], expected: str, tmp_path: Path
) -> None:
    name, machine = system.split()
    uname = tmp_path / "uname"
    uname.write_text(f'#!/bin/sh\ncase "$1" in -s) echo {name};; -m) echo {machine};; *) exit 1;; esac\n')
    uname.chmod(0o755)
    environment = {**os.environ, "PATH": f"{tmp_path}{os.pathsep}{os.environ['PATH']}"}
    environment.pop("TORCH_INDEX_URL", None)
    for target, extra in (("run", "lab"), ("test", "test")):
        command = ["make", "--dry-run", target, f"VENV={tmp_path}/venv", *overrides]
        result = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=60)
        assert result.returncode == 0, result.stderr
        install = r"pip install --quiet --no-compile --constraint constraints.txt (.*)--editable"
        (index_option,) = re.findall(rf"{install} '\.\[{extra}\]'", result.stdout)
        assert index_option.strip() == expected


def test_quickstart_names_the_cpu_index() -> None:
    assert CPU_BUILDS in (ROOT / "docs" / "quickstart.md").read_text(encoding="utf-8")


@pytest.mark.parametrize("name", [[], ["NAME=unknown"], ["NAME=%"], ["NAME=_gpt"]])
@pytest.mark.parametrize(("target", "example"), [("test-extra", "slow"), ("bench", "speedup")])
def test_invalid_name_lists_the_names_and_installs_nothing(
    target: str, example: str, name: list[str], tmp_path: Path
) -> None:
    result = dry_run(target, *name, f"VENV={tmp_path}/venv")
    assert result.returncode != 0
    assert re.search(rf"`make {target}` needs NAME=.*The names are: .*\b{example}\b", result.stderr)
    assert "pip install" not in result.stdout


@pytest.mark.parametrize("target", ["test-extra", "bench"])
def test_every_name_installs_and_runs_files_that_exist(target: str, tmp_path: Path) -> None:
    names = listed_names(target)
    assert names
    for name in names:
        result = dry_run(target, f"NAME={name}", f"VENV={tmp_path}/venv")
        assert result.returncode == 0, result.stderr
        assert "pip install" in result.stdout, name
        assert re.search(rf"-m pytest|mypy|scripts/generated|run\.sh|/{name}\.py|/fuzz ", result.stdout), name
        for path in re.findall(r"(?<!--output) ((?:tests|benchmarks)/\S+)", result.stdout):
            assert (ROOT / path).exists(), name


def test_documentation_and_ci_use_only_valid_names() -> None:
    names = {target: listed_names(target) for target in ("test-extra", "bench")}
    for path in (*PAGES, ROOT / ".ci" / "run", *ROOT.glob(".github/workflows/*.yml")):
        for target, name in re.findall(r"(test-extra|bench) NAME=(\w+)", path.read_text(encoding="utf-8")):
            assert name in names[target], f"{path}: make {target} NAME={name}"
