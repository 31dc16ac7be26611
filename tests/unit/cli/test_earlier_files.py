"""Tests of the copies that `launch` and `join` keep of a restarted script's files."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from loscar._attach.script_report import PLAIN_LOOP_FILE
from loscar_cli.launch import earlier_files


@pytest.mark.parametrize(
    ("command", "is_large", "is_kept"),
    [
        ("echo new > out/log", False, True),
        ("rm -r out", False, True),
        ("rm -r out", True, True),
        ("echo new >> out/log", False, False),
        ("echo new > out/log; rm out/log", True, False),
        ("rm data", False, False),
    ],
)
def test_only_lost_files_of_the_run_keep_a_copy(
    command: str, is_large: bool, is_kept: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if is_large:
        monkeypatch.setattr(earlier_files, "MAX_COPIED_BYTES", 0)
    for modified_at, name in enumerate(["data", f"run/state-1/{PLAIN_LOOP_FILE}", "out/log"]):
        path = tmp_path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("old")
        os.utime(path, (modified_at, modified_at))
    with earlier_files.keep_earlier_files(tmp_path, tmp_path / "run"):
        subprocess.run(["sh", "-c", command], cwd=tmp_path, check=True)
    assert [(copies / "out/log").read_text() for copies in tmp_path.glob("run/earlier-*")] == ["old"] * is_kept
