"""Tests that a copy of a running script's files has no half-written one."""

from __future__ import annotations

import os
from pathlib import Path

from loscar_cli.hosts.remote.whole_files import BLOCK_BYTES, copy_whole_files
from loscar_core.system.processes import list_written_files


def copy(root: Path, list_written=lambda: list_written_files([os.getpid()]), patience_s: float = 0) -> dict[str, bytes]:
    target = root.with_name("copy")
    left_out = copy_whole_files(root, os.listdir(root), target, list_written, patience_s)
    copies = {path.name: path.read_bytes() for path in target.glob("*")}
    assert sorted([*copies, *left_out]) == sorted(os.listdir(root))
    return copies


def test_open_file_is_left_out_unless_it_is_a_log(tmp_path: Path) -> None:
    (root := tmp_path / "project").mkdir()
    (root / "done.pt").write_bytes(b"weights")
    with (
        (root / "best.pt").open("wb", buffering=0) as model,
        (root / "result.json").open("wb", buffering=0) as result,
        (root / "log.csv").open("wb", buffering=0) as log,
        (root / "bar.txt").open("wb", buffering=0) as bar,
    ):
        model.write(b"half"), result.write(b"{\n"), bar.write(b"no line")
        log.write(b"1,0.5\n2," + b"0" * 3 * BLOCK_BYTES)
        assert copy(root) == {"done.pt": b"weights", "log.csv": b"1,0.5\n", "bar.txt": b""}


def test_file_that_changes_after_the_search_for_open_files_is_copied_again(tmp_path: Path) -> None:
    (root := tmp_path / "project").mkdir()
    (root / "best.pt").write_bytes(b"first")
    contents = [b"new weights", b"ne"]

    def write_meanwhile() -> set[Path]:
        if contents:
            (root / "best.pt").write_bytes(contents.pop())
        return set()

    assert copy(root, write_meanwhile, patience_s=60) == {"best.pt": b"new weights"}
