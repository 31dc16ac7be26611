"""Unpacks the directories that earlier formats have stored. tests/stored_runs/README.md describes them."""

from __future__ import annotations

import runpy
import subprocess
from pathlib import Path

from loscar_proto.formats.version import FORMAT_VERSION
from tests.harness.paths import ROOT

FIXTURES = ROOT / "tests/stored_runs"
LAUNCH_FORMATS = range(2, FORMAT_VERSION + 1)
"""The formats whose releases have `loscar launch`."""


def unpack(version: int, member: str, directory: Path) -> Path:
    """Extract the contents of the directory `member` of a format's archive into `directory`, and return that."""
    directory.mkdir(exist_ok=True)
    options = "--no-same-owner", f"--strip-components={member.count('/') + 1}"
    subprocess.run(["tar", "-xf", FIXTURES / f"format-{version}.tar.gz", "-C", directory, *options, member], check=True)
    return directory


def build_model() -> object:
    """Return an untrained model of the stored runs."""
    return runpy.run_path(str(FIXTURES / "train.py"))["model"]


def read_tree(directory: Path) -> dict[Path, tuple[bytes, int] | None]:
    """Return all paths below a directory, with the content and the modification time of each file."""
    return {
        path: (path.read_bytes(), path.stat().st_mtime_ns) if path.is_file() else None for path in directory.rglob("*")
    }
