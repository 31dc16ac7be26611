"""Tests of a custom method in a run of real processes, each of which must be able to import its module."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.harness.paths import SCRIPTS
from tests.harness.processes.commands import Processes


def test_a_worker_loads_the_method_that_the_server_names(
    processes: Processes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(SCRIPTS)
    server = processes.server("--method", "tiny_method:Still", "--min-workers", "1", "--rounds", "3", "--linger", "0s")
    join = ["join", server.address, "--task", "digits"]
    without = processes.loscar(*join, cwd=tmp_path)
    assert without.wait() == 3
    assert "method tiny_method:Still cannot be loaded: ModuleNotFoundError" in without.err
    assert "the module must be installed, or be in the working directory" in without.err
    worker = processes.loscar(*join, cwd=SCRIPTS)
    assert worker.wait() == 0, worker.err
    assert server.wait() == 0
