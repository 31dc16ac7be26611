"""Tests that workers with the same output paths do not overwrite each other."""

from __future__ import annotations

import errno
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from loscar_core.system import claims
from loscar_core.system.atomic_files import open_atomic
from tests.harness.paths import SCRIPTS
from tests.harness.processes.commands import Processes, descendants


def test_simultaneous_writers_of_a_shared_file_both_succeed(tmp_path: Path) -> None:
    path = tmp_path / "model"
    with open_atomic(path, is_shared=True) as slow:
        slow.write(b"slow")
        with open_atomic(path, is_shared=True) as fast:
            fast.write(b"the fast one")
        assert path.read_bytes() == b"the fast one"
    assert path.read_bytes() == b"slow"


@pytest.mark.slow
def test_claim_ends_with_its_process_and_is_not_inherited(
    processes: Processes, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    """The processes of a data loader are forked, and outlive a worker that is killed."""
    directory = tmp_path / "shared"
    script = f"""
import os, pathlib, signal
from loscar_core.system.claims import try_claim
assert try_claim(pathlib.Path({str(directory)!r}), "state")
if os.fork() == 0:
    print("forked", flush=True)
signal.pause()
"""
    owner = processes.python("-c", script)
    owner.wait_for_output("forked")
    (child,) = descendants(owner.pid)
    request.addfinalizer(child.kill)
    assert not claims.try_claim(directory, "state")
    assert claims.try_claim(directory, "another state")
    owner.popen.kill()
    owner.wait()
    assert claims.try_claim(directory, "state")


def test_name_counts_as_free_on_a_file_system_without_locks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: int) -> None:
        raise OSError(errno.ENOLCK, "No locks available")

    monkeypatch.setattr("fcntl.flock", fail)
    assert claims.try_claim(tmp_path, "state")


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize(("library", "package"), [("huggingface", "transformers"), ("lightning", "lightning")])
def test_second_trainer_that_would_save_in_the_same_directory_is_refused(
    processes: Processes, tmp_path: Path, library: str, package: str
) -> None:
    if find_spec(package) is None:
        pytest.skip(f"{package} is not installed")
    server = processes.server("--min-workers", "1")
    script = sys.executable, str(SCRIPTS / "shared_output_script.py"), library, str(tmp_path / "output")
    processes.loscar("join", server.address, "--", *script).wait_for_output("has saved", 120)
    second = processes.loscar("join", server.address, "--", *script)
    assert second.wait(120) == 3
    assert "another worker saves its checkpoints in" in second.err
