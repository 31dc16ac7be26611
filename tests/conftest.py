"""What all tests share: `tests/harness` on the path, processes that no test can leave behind, and how one died."""

from __future__ import annotations

import contextlib
import faulthandler
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest

# Test processes run in parallel. With a thread pool in each of them, PyTorch and NumPy would spin on the same cores.
os.environ.setdefault("OMP_NUM_THREADS", "1")

sys.path.insert(0, str(Path(__file__).parent / "harness"))
sys.path.insert(0, str(Path(__file__).parent / "protocol"))
sys.path.insert(0, str(Path(__file__).parent / "protocol" / "fuzz"))

from processes import Processes

# Tests that call make must not inherit the variables of `make test ARGS=…`.
for _name in ("MAKEFLAGS", "ARGS"):
    os.environ.pop(_name, None)
# What commands say on a pipe is read by these tests, and by people when one of them fails.
os.environ["LOSCAR_LOG_FORMAT"] = "text"
# See tests/harness/start/sitecustomize.py; for processes, not for this one. What is there may bring the pretend GPU.
os.environ["PYTHONPATH"] = os.pathsep.join(
    [str(Path(__file__).parent / "harness" / "start"), *filter(None, [os.environ.get("PYTHONPATH")])]
)
# The test processes of pytest-xdist inherit that path. Its stand-in for torch's compiler would make tests of
# torch.compile depend on whether an earlier test has stepped an optimizer.
with contextlib.suppress(KeyError, AttributeError, ValueError):
    sys.meta_path.remove(sys.modules["sitecustomize"].FINDER)
# A shell starts background jobs with some signals ignored, as nohup does, and so would be every command of a test.
signal.signal(signal.SIGINT, signal.default_int_handler)
for _ignored in (signal.SIGHUP, signal.SIGQUIT):
    signal.signal(_ignored, signal.SIG_DFL)


@pytest.fixture
def processes(tmp_path: Path) -> Iterator[Processes]:
    """Starts processes; whatever of them is alive at the test's end is killed, children included."""
    started = Processes(tmp_path / "logs")
    try:
        yield started
    finally:
        started.kill_all()


def last_words(workerinput: dict[str, Any]) -> Path:
    """Where a test process of pytest-xdist writes what is lost otherwise, since its standard output goes nowhere."""
    return Path(tempfile.gettempdir()) / f"loscar-tests-{workerinput['testrunuid']}-{workerinput['workerid']}.txt"


@pytest.hookimpl(trylast=True)
def pytest_configure(config: pytest.Config) -> None:
    """The stacks of a test process that crashes, or that pytest-timeout ends, go to a file."""
    if hasattr(config, "workerinput"):
        file = last_words(config.workerinput).open("w", buffering=1)
        faulthandler.enable(file)
        config.get_terminal_writer()._file = file


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node: Any, error: object) -> None:
    """Shows how a test process died: its exit status (a signal's number is negative) and its stacks. What it has
    started is ended: it bears the test process's name in its environment."""
    file = last_words(node.workerinput)
    if error:
        try:
            status = node.gateway._io.popen.wait(10)
        except subprocess.TimeoutExpired:
            status = "none, it still runs"
        text = file.read_text(errors="replace") if file.exists() else ""
        print(f"\n{node.gateway.id} died, exit status {status}\n{text}")
        name = {("PYTEST_XDIST_TESTRUNUID", node.workerinput["testrunuid"]), ("PYTEST_XDIST_WORKER", node.gateway.id)}
        for process in psutil.process_iter():
            with contextlib.suppress(psutil.Error):
                if name <= process.environ().items():
                    process.kill()
    file.unlink(missing_ok=True)
