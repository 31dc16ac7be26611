"""Tests of `loscar_core.system` and of other code that depends on the system. They pass on every supported one."""

from __future__ import annotations

import io
import json
import os
import sys
import time
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from loscar_cli.stdio import best_effort_stream
from loscar_cli.strict_json import print_json
from loscar_core.system import files, sockets
from loscar_core.system.atomic_files import write_atomic
from loscar_core.system.memory import allocate_file_backed
from loscar_core.system.processes import to_exit_status


def test_atomic_write_keeps_line_ends_and_control_characters(tmp_path: Path) -> None:
    content = b"a\nb\r\n\x1a"
    write_atomic(tmp_path / "file", content)
    assert (tmp_path / "file").read_bytes() == content


@pytest.mark.skipif(sys.platform != "win32", reason="only Windows cannot replace an open file")
def test_atomic_write_waits_until_a_reader_has_closed_the_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "file"
    path.write_bytes(b"old")
    with path.open("rb") as reader:
        monkeypatch.setattr(files, "time", SimpleNamespace(monotonic=time.monotonic, sleep=lambda _: reader.close()))
        write_atomic(path, b"new")
    assert path.read_bytes() == b"new"


@pytest.mark.skipif(sys.platform != "win32", reason="only Windows cannot replace an open file")
def test_atomic_write_gives_up_on_a_file_that_stays_open(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(files, "REPLACE_TIMEOUT_S", 0.0)
    path = tmp_path / "file"
    path.write_bytes(b"old")
    with path.open("rb"), pytest.raises(PermissionError):
        write_atomic(path, b"new")
    assert [file.read_bytes() for file in tmp_path.iterdir()] == [b"old"]


def test_file_backed_array_needs_no_fallocate_and_leaves_no_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(os, "posix_fallocate", raising=False)
    array = allocate_file_backed(1000, tmp_path)
    assert array is not None
    array[:] = np.arange(1000)
    assert array[-1] == 999
    del array
    assert not any(tmp_path.iterdir())


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_user_text_may_have_a_byte_order_mark(encoding: str, tmp_path: Path) -> None:
    (tmp_path / "token").write_text("sécret", encoding=encoding)
    assert files.read_user_text(tmp_path / "token") == "sécret"


@pytest.mark.parametrize(
    ("returncode", "status"), [(0, 0), (3, 3), (-15, 143), (0xC000013A, 130), (0xC0000005, -1073741819)]
)
def test_exit_status_keeps_the_cause(returncode: int, status: int) -> None:
    assert to_exit_status(returncode) == status


def test_json_output_is_valid_in_a_legacy_encoding(monkeypatch: pytest.MonkeyPatch) -> None:
    output = io.BytesIO()
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(output, "cp1252"))
    print_json({"name": "José 模型 🙂"})
    assert json.loads(output.getvalue()) == {"name": "José 模型 🙂"}


def test_console_stream_is_not_bypassed() -> None:
    """Python writes to a Windows console through a raw stream that is not a `FileIO` and converts to UTF-16."""
    console = io.TextIOWrapper(io.BufferedWriter(io.BytesIO()), "utf-8")
    assert best_effort_stream(console) is console


def test_connection_limit_rises_if_the_system_rejects_the_first_request(monkeypatch: pytest.MonkeyPatch) -> None:
    """macOS starts with 256 files, and reports an infinite hard limit that it does not grant."""
    resource = pytest.importorskip("resource")

    def setrlimit(_: int, limits: tuple[int, int]) -> None:
        if limits[0] > 24576:
            raise ValueError("current limit exceeds maximum limit")

    monkeypatch.setattr(resource, "getrlimit", lambda _: (256, resource.RLIM_INFINITY))
    monkeypatch.setattr(resource, "setrlimit", setrlimit)
    assert sockets.raise_connection_limit() > 10000
