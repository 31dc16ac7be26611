"""Tests of `loscar join -- COMMAND` for commands that use another Python environment or change their variables."""

from __future__ import annotations

import os
import shlex
import shutil
import signal
import subprocess
import sys
import venv
from pathlib import Path

import pytest
import torch

from loscar_core.errors import ConfigError
from tests.harness.processes.commands import Processes, status_of, wait_until

pytestmark = pytest.mark.cold_start

ROOT = Path(__file__).parents[2]

TRAIN = "import torch; torch.optim.SGD(torch.nn.Linear(2, 1).parameters()).step()"


def make_environment(directory: Path) -> tuple[str, Path]:
    """Create an empty virtual environment, and return its Python and its site-packages directory."""
    venv.create(directory, symlinks=True)
    [site_packages] = directory.glob("lib/python*/site-packages")
    return str(directory / "bin/python"), site_packages


@pytest.fixture
def installed_python(tmp_path: Path) -> str:
    """Return a Python that has this process's packages and LOSCAR's .pth file, as after an installation."""
    python, site_packages = make_environment(tmp_path / "installed")
    (site_packages / "borrowed.pth").write_text("\n".join(filter(None, sys.path)))
    shutil.copy(ROOT / "worker/loscar_attach.pth", site_packages)
    return python


@pytest.mark.parametrize("command", [[], [""], [" ", "train.py"]])
def test_empty_command_is_rejected(command: list[str], processes: Processes) -> None:
    worker = processes.loscar("join", "--", *command)
    assert worker.wait() == ConfigError.exit_code
    assert "`-- python train.py`" in worker.err


@pytest.mark.slow
@pytest.mark.parametrize("launch", ["PYTHONPATH=. {python}", "{python} -I"])
def test_script_joins_without_the_workers_python_path(launch: str, installed_python: str, processes: Processes) -> None:
    server = processes.server("--min-workers", "1")
    command = f"{launch.format(python=shlex.quote(installed_python))} -c {shlex.quote(TRAIN)}"
    worker = processes.loscar("join", server.address, "--", "sh", "-c", command)
    assert worker.wait() == 0, worker.err
    assert worker.err.count("joined run") == 1
    assert "without LOSCAR" not in worker.err


def test_script_that_imports_torch_in_a_thread_joins_and_leaves_on_sigterm(processes: Processes) -> None:
    server = processes.server("--min-workers", "1", "--duration", "1h")
    script = (
        "import concurrent.futures, signal; concurrent.futures.ThreadPoolExecutor().submit(__import__, 'torch')"
        f".result(); {TRAIN}; signal.raise_signal(signal.SIGTERM)"
    )
    worker = processes.loscar("join", server.address, "--", sys.executable, "-c", script)
    assert worker.wait() == 128 + signal.SIGTERM, worker.err
    [departure] = status_of(server.address).departures
    assert departure.reason == "restarting"


@pytest.mark.slow
@pytest.mark.parametrize(
    "position", ["0", "sys.meta_path.index(importlib.machinery.PathFinder) - 1"], ids=["before ours", "after ours"]
)
def test_script_joins_once_beside_another_import_hook(position: str, processes: Processes) -> None:
    """wrapt 2.5.2 asks all finders again, and returns a proxy that forwards assignments to the loader (importer.py)."""
    script = (
        "import importlib.machinery, sys, wrapt; wrapt.register_post_import_hook(lambda _: print('hooked'), 'torch'); "
        f"sys.meta_path.insert({position}, sys.meta_path.pop(0)); {TRAIN}"
    )
    worker = processes.loscar(
        "join", processes.server("--min-workers", "1").address, "--", sys.executable, "-c", script
    )
    assert worker.wait() == 0, worker.err
    assert worker.out == "hooked\n"
    assert worker.err.count("joined run") == 1


@pytest.mark.slow
def test_pth_file_imports_nothing_in_other_processes(installed_python: str) -> None:
    code = "import sys; print([name for name in sys.modules if 'loscar' in name or name == 'importlib.util'])"
    assert subprocess.check_output([installed_python, "-c", code], text=True) == "[]\n"


@pytest.mark.slow
def test_environment_without_loscar_stops_with_an_install_command(processes: Processes, tmp_path: Path) -> None:
    python, site_packages = make_environment(tmp_path / "other")
    (site_packages / "borrowed.pth").write_text(str(Path(torch.__file__).parents[1]))
    command = python, "-c", "import torch; print('trained')"
    worker = processes.loscar("join", processes.server().address, "--", *command, cwd=tmp_path, PYTHONPATH="")
    assert worker.wait() == ConfigError.exit_code
    assert worker.out == ""
    assert f"LOSCAR is not installed for {python}" in worker.err
    assert "pip install" in worker.err
    assert f" {ROOT}\n" in worker.err
    assert "Traceback" not in worker.err
    assert "without LOSCAR" not in worker.err, "the process had the hook until it exited"


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="the check reads /proc")
def test_process_without_the_variables_is_reported_while_it_runs(processes: Processes, tmp_path: Path) -> None:
    os.mkfifo(pipe := tmp_path / "pipe")
    script = shlex.join([sys.executable, "-c", f"import torch; open({str(pipe)!r}).read()"])
    worker = processes.loscar("join", processes.server().address, "--", "sh", "-c", f"env -i {script}; true")
    wait_until(lambda: "has loaded PyTorch without LOSCAR" in worker.err, "the worker has warned")
    pipe.write_text("")
    assert worker.wait() == ConfigError.exit_code
    assert "PYTHONPATH" in worker.err.splitlines()[-1]


ASKS_ITS_CHILD = """
import subprocess, sys, torch, loscar
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for step in range(10):
    model(torch.ones(2)).square().backward()
    optimizer.step()
    optimizer.zero_grad()
child = subprocess.check_output([sys.executable, "-c", "import loscar; print(loscar.is_main_worker())"], text=True)
print("roles:", loscar.is_main_worker(), child)
"""


@pytest.mark.slow
def test_child_inherits_a_role_that_a_bare_server_gives_only_at_the_join(processes: Processes, tmp_path: Path) -> None:
    server = processes.server("--split-work", "--min-workers", "2")
    (tmp_path / "train.py").write_text(ASKS_ITS_CHILD)
    joins = [
        processes.loscar("join", server.address, "--name", name, "--", sys.executable, "train.py", cwd=tmp_path)
        for name in ("first", "second")
    ]
    for join in joins:
        assert join.wait() == 0, join.err
    assert sorted(join.out.strip() for join in joins) == ["roles: False False", "roles: True True"]
