"""Dry-run tests of the PyTorch build that the Makefile installs on each platform."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest
from doc_pages import ROOT

CPU_BUILDS = "--extra-index-url https://download.pytorch.org/whl/cpu"


@pytest.mark.skipif(shutil.which("make") is None, reason="no make on this machine")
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


def test_installation_page_names_the_cpu_index() -> None:
    assert CPU_BUILDS in (ROOT / "docs" / "installation.md").read_text(encoding="utf-8")
