"""Tests on a pretend GPU, which needs a C++ compiler but no GPU. See pretend.cpp.

The device is compiled once per device type and loaded by subprocesses. There, `--device auto` chooses it, and tests
that need a GPU are not skipped.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
import torch
from filelock import FileLock

from tests.harness.processes.commands import Processes

DIRECTORY = Path(__file__).parent
TESTS = DIRECTORY.parent

pytestmark = [
    pytest.mark.slow,
    pytest.mark.cold_start,
    pytest.mark.timeout(300),
    pytest.mark.skipif(torch.backends.cuda.is_built(), reason="the pretend GPU needs PyTorch's build for CPUs"),
]

Build = Callable[[str], Path]


@pytest.fixture(scope="session")
def build(tmp_path_factory: pytest.TempPathFactory) -> Build:
    """Return a function that builds a device type and returns the directory to put on PYTHONPATH."""
    if shutil.which("g++") is None:
        pytest.skip("compiling the pretend GPU needs g++")
    shared = tmp_path_factory.getbasetemp()
    if "PYTEST_XDIST_WORKER" in os.environ:
        shared = shared.parent

    def build_once(kind: str) -> Path:
        directory = shared / f"pretend-{kind}"
        with FileLock(f"{directory}.lock"):
            if not (directory / "libpretend.so").exists():
                make = "import sys; from pretend import build; build(*sys.argv[1:])"
                subprocess.run([sys.executable, "-c", make, directory, kind], cwd=DIRECTORY, check=True)
        return directory

    return build_once


def run_with_device(device: Path, command: str, directory: Path, work_s: float) -> str:
    """Run `command` with the device, on which each operation takes `work_s` seconds, and return the reports."""
    reports = directory / "reports"
    reports.touch()
    env = {"PYTHONPATH": f"{device}{os.pathsep}{os.environ['PYTHONPATH']}", "PRETEND_REPORTS": str(reports)}
    env |= {"PRETEND_WORK_S": str(work_s), "CUDA_VISIBLE_DEVICES": "", "PYTHON": sys.executable}
    result = subprocess.run(
        shlex.split(command), cwd=TESTS, env=os.environ | env, capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return reports.read_text()


def pytest_command(tests: str, directory: Path) -> str:
    return f"{sys.executable} -m pytest -m 'not slow' -p no:cacheprovider --basetemp {directory / 'tests'} {tests}"


def test_on_device_tests_pass(build: Build, tmp_path: Path) -> None:
    run_with_device(build("CUDA"), pytest_command("gpu/on_device.py", tmp_path), tmp_path, 1e-4)


@pytest.mark.parametrize("kind", ["XPU", "PrivateUse1"])
def test_other_device_types_do_not_wait_either(kind: str, build: Build, tmp_path: Path) -> None:
    """These are Intel GPUs and devices that a package adds to PyTorch."""
    run_with_device(build(kind), pytest_command("gpu/on_device.py -k does_not_wait", tmp_path), tmp_path, 1e-4)


@pytest.mark.parametrize(
    ("kind", "tests"),
    [  # DistributedDataParallel on CUDA needs a timer that only CUDA builds of PyTorch have.
        ("XPU", "integration/test_ranks.py -k two_groups -m slow"),
        ("CUDA", "e2e/test_preempted.py"),
    ],
)
def test_complete_runs_use_the_device_with_synchronized_streams(
    kind: str, tests: str, build: Build, tmp_path: Path
) -> None:
    """The runs cover process groups, and a worker that leaves and joins again."""
    reports = run_with_device(build(kind), pytest_command(tests, tmp_path), tmp_path, 1e-5)
    assert "wait" in reports, "nothing has used the device"
    assert "unordered" not in reports


def test_workers_on_the_device_split_the_work_of_a_script(build: Build, tmp_path: Path) -> None:
    command = pytest_command("integration/test_split_work.py -m slow -k 'each_batch and random_offsets'", tmp_path)
    reports = run_with_device(build("CUDA"), f"env DEVICE=cuda {command}", tmp_path, 1e-5)
    assert "wait" in reports, "nothing has used the device"
    assert "unordered" not in reports


@pytest.mark.parametrize(("kind", "loop"), [("CUDA", "plain"), ("CUDA", "trainer"), ("MPS", "plain")])
def test_launched_script_keeps_its_memory_and_rarely_waits(
    kind: str, loop: str, build: Build, processes: Processes, tmp_path: Path
) -> None:
    options = "--listen", "127.0.0.1:0", "--dashboard", "127.0.0.1:0", "--min-workers", "2"
    command = sys.executable, shutil.copy(DIRECTORY / "launched_script.py", tmp_path), kind.lower(), loop
    path = f"{build(kind)}{os.pathsep}{os.environ['PYTHONPATH']}"
    launch = processes.loscar(
        "launch", *options, "--", *command, cwd=tmp_path, PYTHONPATH=path, CUDA_VISIBLE_DEVICES="0,1"
    )
    assert launch.wait(250) == 0, launch.err
    assert "or its model needs all of them, add --workers 1" in launch.err
    first, second = results = [json.loads(path.read_text()) for path in tmp_path.rglob("result-*.json")]
    assert first["draw"] == second["draw"]
    for result in results:
        assert result["background_uses"] == 0
        assert result["waits_per_step"] < 20  # The model has over 100 tensors.
        assert result["peak_bytes"] < 1.1 * result["first_peak_bytes"]
        assert result["remaining_bytes"] < 1000
    # The device works for 0.1 s in each pass, which a clock on the host alone would miss.
    assert float(re.findall(r"computing one took (\S+) s", launch.err)[0]) >= 0.1


def test_gpu_beside_a_cpu_shuffles_alike_and_ends_with_the_same_model(
    build: Build, processes: Processes, tmp_path: Path
) -> None:
    """In PyTorch 2.13, dropout draws from its device's generator, whereas `RandomSampler` always uses the CPU's.

    See aten/src/ATen/native/Dropout.cpp and torch/utils/data/sampler.py.
    """
    homes = tmp_path / "gpu", tmp_path / "cpu"
    for home in homes:
        home.mkdir()
        shutil.copy(DIRECTORY / "mixed_script.py", home)
    options = "--listen", "127.0.0.1:0", "--dashboard", "127.0.0.1:0", "--min-workers", "2"
    command = "--", sys.executable, "mixed_script.py"
    on_gpu = {"PYTHONPATH": f"{build('CUDA')}{os.pathsep}{os.environ['PYTHONPATH']}", "CUDA_VISIBLE_DEVICES": "0"}
    launch = processes.loscar("launch", *options, *command, cwd=homes[0], DEVICE="cuda", **on_gpu)
    url = launch.wait_for_join_url()
    joined = processes.loscar("join", url, "--name", "cpu", *command, cwd=homes[1], DEVICE="cpu")
    assert joined.wait(200) == 0, joined.err
    assert launch.wait() == 0, launch.err

    gpu, cpu = (json.loads((home / "result.json").read_text()) for home in homes)
    assert gpu.pop("peak_tables") < 1.1
    assert gpu == cpu
    assert "other batches" not in launch.err
    assert int(re.findall(r"computed (\d+) of the script's", joined.err)[0]) > 0


@pytest.mark.timeout(600)
def test_make_test_gpu(build: Build, tmp_path: Path) -> None:
    """Run everything that `make test-extra NAME=gpu` runs, with a smaller model."""
    small = f"--size small --batch 2 --steps 12 --megabytes 0.3 --output {tmp_path / 'results.json'}"
    reports = run_with_device(build("CUDA"), f"sh gpu/run.sh {small}", tmp_path, 1e-5)
    assert "unordered" not in reports
    ways = json.loads((tmp_path / "results.json").read_text())["ways"]
    assert all(result["memory_bytes"] > 0 and result["loss"] < 8 for result in ways.values())
