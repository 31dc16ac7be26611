"""Tests on a pretend GPU, which needs a C++ compiler, but no GPU: see pretend.cpp.

It is compiled once for each kind of device, and loaded by other processes than this one: there `--device auto` takes
it, and tests that need a GPU run.
"""

from __future__ import annotations

import json
import os
import shlex
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from filelock import FileLock

FOLDER = Path(__file__).parent
TESTS = FOLDER.parent

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

Build = Callable[[str], Path]


@pytest.fixture(scope="session")
def build(tmp_path_factory: pytest.TempPathFactory) -> Build:
    """Makes a folder that gives a kind of device to processes with it on their PYTHONPATH."""
    if shutil.which("g++") is None:
        pytest.skip("the pretend GPU has to be compiled, and there is no g++")
    shared = tmp_path_factory.getbasetemp()
    if "PYTEST_XDIST_WORKER" in os.environ:
        shared = shared.parent

    def built(kind: str) -> Path:
        folder = shared / f"pretend-{kind}"
        with FileLock(f"{folder}.lock"):
            if not (folder / "libpretend.so").exists():
                make = "import sys; from pretend import build; build(*sys.argv[1:])"
                subprocess.run([sys.executable, "-c", make, folder, kind], cwd=FOLDER, check=True)
        return folder

    return built


def reported(device: Path, command: str, folder: Path, work_s: float) -> str:
    """Run a command in a process with the device, which takes so long for each piece of work; returns its reports."""
    reports = folder / "reports"
    reports.touch()
    own = {"PYTHONPATH": f"{device}{os.pathsep}{os.environ['PYTHONPATH']}", "PRETEND_REPORTS": str(reports)}
    own |= {"PRETEND_WORK_S": str(work_s), "CUDA_VISIBLE_DEVICES": "", "PYTHON": sys.executable}
    done = subprocess.run(
        shlex.split(command), cwd=TESTS, env=os.environ | own, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return reports.read_text()


def pytest_of(tests: str, folder: Path) -> str:
    return f"{sys.executable} -m pytest -m 'not slow' -p no:cacheprovider --basetemp {folder / 'tests'} {tests}"


def test_its_own_tests(build: Build, tmp_path: Path) -> None:
    reported(build("CUDA"), pytest_of("gpu/on_device.py", tmp_path), tmp_path, 1e-4)


@pytest.mark.parametrize("kind", ["XPU", "PrivateUse1"])
def test_other_kinds_take_the_same_way(kind: str, build: Build, tmp_path: Path) -> None:
    """Intel's GPUs, and those that a package adds to PyTorch."""
    reported(build(kind), pytest_of("gpu/on_device.py -k does_not_wait", tmp_path), tmp_path, 1e-4)


@pytest.mark.parametrize(
    ("kind", "tests"),
    [  # DistributedDataParallel on CUDA needs a clock that only PyTorch's builds for CUDA have
        ("XPU", "worker/test_group.py -k two_groups -m slow"),
        ("CUDA", "e2e/test_preempted.py -k preempted_worker_resumes"),
    ],
)
def test_what_takes_a_gpu_if_there_is_one(kind: str, tests: str, build: Build, tmp_path: Path) -> None:
    """Whole runs of groups of processes, and of a worker that leaves and comes back."""
    reports = reported(build(kind), pytest_of(tests, tmp_path), tmp_path, 1e-5)
    assert "wait" in reports, "nothing has used the device"
    assert "unordered" not in reports


@pytest.mark.timeout(600)
def test_make_test_gpu(build: Build, tmp_path: Path) -> None:
    """All that it runs, with a smaller model."""
    small = f"--size small --batch 2 --steps 12 --megabytes 0.3 --output {tmp_path / 'found.json'}"
    reports = reported(build("CUDA"), f"sh gpu/run.sh {small}", tmp_path, 1e-5)
    assert "unordered" not in reports
    ways = json.loads((tmp_path / "found.json").read_text())["ways"]
    assert all(found["memory_bytes"] > 0 and found["loss"] < 8 for found in ways.values())
