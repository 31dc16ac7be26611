"""Tests of the copies that `launch` and `join` keep of a restarted script's files."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from loscar_core.errors import ResourceError
from loscar_core.system import earlier_files
from loscar_core.system.script_report import FIRST_START_FILE


@pytest.fixture(autouse=True)
def unfinished_run(tmp_path: Path) -> None:
    for modified_at, name in enumerate(["data", f"run/state-1/{FIRST_START_FILE}", "out/log"]):
        path = tmp_path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("old")
        os.utime(path, (modified_at, modified_at))


@pytest.mark.parametrize(
    ("command", "is_kept"),
    [("echo new > out/log", True), ("rm -r out", True), ("echo new >> out/log", False), ("rm data", False)],
)
def test_only_lost_files_of_the_run_keep_a_copy(command: str, is_kept: bool, tmp_path: Path) -> None:
    with earlier_files.keep_earlier_files(tmp_path, tmp_path / "run"):
        subprocess.run(["sh", "-c", command], cwd=tmp_path, check=True)
    assert [(copies / "out/log").read_text() for copies in tmp_path.glob("run/earlier-*")] == ["old"] * is_kept


@pytest.mark.parametrize("name", ["linked/best.npy", ".checkpoints/best.npy", ".best.npy", ".gitz/a", "weights/a"])
def test_hidden_files_and_linked_directories_are_covered(name: str, tmp_path: Path) -> None:
    project = tmp_path / "project"
    (project / ".checkpoints").mkdir(parents=True)
    (project / ".gitz").mkdir()
    (project / ".cache").mkdir()
    (project / "weights").symlink_to(".cache")
    (project / "linked").symlink_to(tmp_path / "out")
    (project / "cycle").symlink_to(tmp_path)
    (project / name).write_text("old")
    with earlier_files.keep_earlier_files(project, tmp_path / "run"):
        (project / name).write_text("new")
    assert [copy.read_text() for copy in tmp_path.glob(f"run/earlier-*/{name}")] == ["old"]


def test_script_does_not_start_if_its_files_cannot_be_copied(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shutil, "copy2", lambda source, _: shutil.copyfile(source, "/dev/full"))
    with (
        pytest.raises(ResourceError, match=r"out/log.*No space"),
        earlier_files.keep_earlier_files(tmp_path, tmp_path / "run"),
    ):
        pass
    assert not list(tmp_path.glob("run/earlier-*"))


def test_hidden_file_keeps_a_copy(tmp_path: Path) -> None:
    hidden = (tmp_path / "out/log").rename(tmp_path / "out/.log")
    with earlier_files.keep_earlier_files(tmp_path, tmp_path / "run"):
        hidden.unlink()
    assert [copy.read_text() for copy in tmp_path.glob("run/earlier-*/out/.log")] == ["old"]
