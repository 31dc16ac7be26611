"""Shared test setup: the environment, the `processes` fixture, and diagnostics for crashed test processes."""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import faulthandler
import gc
import multiprocessing
import os
import random
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from importlib.metadata import distributions
from pathlib import Path
from typing import TYPE_CHECKING, Any

import psutil
import pytest
from hypothesis import settings

# Test processes run in parallel. With a thread pool in each of them, PyTorch and NumPy would spin on the same cores.
os.environ["OMP_NUM_THREADS"] = "1"
# Importing `loscar` would set this too late, because the harness imports gRPC first.
os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "0"

from tests.harness.paths import START
from tests.harness.processes.commands import Processes

if TYPE_CHECKING:
    from tests.harness.processes.audited_workers import AuditedWorkers

pytest.register_assert_rewrite("tests.harness.processes.audited_workers")

if sys.version_info < (3, 11):
    from async_timeout import timeout  # aiohttp needs this package there.
    from backports.asyncio.runner import Runner

    asyncio.Runner = Runner
    asyncio.timeout = timeout

# FSDP2 became public in PyTorch 2.6.
if any(torch.version.startswith(("2.4.", "2.5.")) for torch in distributions(name="torch")):
    collect_ignore = ["integration/test_sharded_sites.py", "integration/test_split_ranks.py"]

# With PyTorch and all tests loaded, a full garbage collection takes half a second. Make those rare, and skip the last.
gc.set_threshold(20_000)
atexit.register(lambda: "triton" in sys.modules or gc.freeze())  # Triton would report its objects as leaks.
# Each process of a `DataLoader` would otherwise import PyTorch anew.
multiprocessing.set_forkserver_preload(["torch._dynamo", "loscar._attach.attach", "pytest"])
# A commit must get the same verdict every time. `make test-all` draws new examples in each run.
settings.register_profile("reproducible", derandomize=True)
settings.register_profile("random", derandomize=False)
settings.load_profile("reproducible")
# Tests that call make must not inherit the variables of `make test ARGS=…`.
for _name in ("MAKEFLAGS", "ARGS"):
    os.environ.pop(_name, None)
# A developer's settings for `make up` would become options of the tests' servers and workers.
for _file in Path(__file__).parents[1].glob("deploy/compose/options/*.env"):
    for _name in _file.read_text().split():
        if _name.startswith("LOSCAR_"):
            os.environ.pop(_name, None)
# Use text logs even on a pipe: tests match them, and people read them after a failure.
os.environ["LOSCAR_LOG_FORMAT"] = "text"
# For the same reasons, keep the details on standard error. Without this variable, a test gets what a user sees.
os.environ["LOSCAR_LOG_FILE"] = "-"
# Give child processes the sitecustomize.py in START. Keep the existing path, which may provide the emulated GPU.
os.environ["PYTHONPATH"] = os.pathsep.join([str(START), *filter(None, [os.environ.get("PYTHONPATH")])])
# The test processes of pytest-xdist inherit that path. Its stand-in for torch's compiler would make tests of
# torch.compile depend on whether an earlier test has stepped an optimizer.
with contextlib.suppress(KeyError, AttributeError, ValueError):
    sys.meta_path.remove(sys.modules["sitecustomize"].FINDER)
# Shells and nohup start background jobs with some signals ignored, which the tests' commands would inherit.
signal.signal(signal.SIGINT, signal.default_int_handler)
if sys.platform != "win32":
    for _ignored in (signal.SIGHUP, signal.SIGQUIT):
        signal.signal(_ignored, signal.SIG_DFL)


SLOW_TIMEOUT_S = 600
"""Default timeout of a slow test. Many of them compute for about two minutes when four processes share two cores."""

EXTENDED_DIRECTORIES = ("integration", "e2e")
"""Directories whose tests need real servers or processes. `make test` runs only those that are marked `smoke`."""

ROTATION_FRACTIONS = {"slow": 0.004, "extended": 0.25}
"""Fraction of the tests with each mark that `--rotation` selects, beside those marked `ci`. The first mark counts."""


def pytest_addoption(parser: pytest.Parser) -> None:
    text = (
        "of the extended and slow tests, run only those marked `ci`, and a share of the others that this text selects"
    )
    parser.addoption("--rotation", metavar="COMMIT", help=text)


@pytest.hookimpl(tryfirst=True)  # The option -m must see the added marks.
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    for item in items:
        if item.get_closest_marker("slow") and not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(SLOW_TIMEOUT_S))
        if item.path.parent.name in EXTENDED_DIRECTORIES and not item.get_closest_marker("smoke"):
            item.add_marker(pytest.mark.extended)

    commit = config.getoption("--rotation")

    def is_selected(item: pytest.Item) -> bool:
        fraction = next((part for mark, part in ROTATION_FRACTIONS.items() if item.get_closest_marker(mark)), 1)
        return bool(item.get_closest_marker("ci")) or random.Random(commit + item.nodeid).random() < fraction

    if commit is not None:
        config.hook.pytest_deselected(items=[item for item in items if not is_selected(item)])
        items[:] = filter(is_selected, items)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Let the training scripts of a test start as forks that have imported PyTorch already."""
    if any(item.get_closest_marker(name) for name in ("long", "cold_start")):
        os.environ.pop("FAST_START", None)
    else:
        os.environ["FAST_START"] = "1"


@pytest.fixture
def processes(tmp_path: Path) -> Iterator[Processes]:
    """Start processes, and kill them and their descendants when the test ends."""
    started = Processes(tmp_path / "logs")
    try:
        yield started
    finally:
        started.kill_all()


@pytest.fixture
def crew(tmp_path: Path) -> Iterator[AuditedWorkers]:
    """Audited workers in this process, whose sessions are closed when the test ends."""
    from tests.harness.processes.audited_workers import (
        AuditedWorkers,  # Tests that need no PyTorch should not wait for its import.
    )

    with contextlib.closing(AuditedWorkers(tmp_path)) as workers:
        yield workers


@pytest.fixture
def no_earlier_optimizers(monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> Iterator[None]:
    """Keep `loscar.attach`, which joins the models of all live optimizers, from finding those of earlier tests.

    All existing objects are frozen and stay so, which also spares `attach` several searches of a very large heap.
    Likewise, the script's variables include neither those of pytest's processes nor those of all other test modules.
    """
    from loscar._attach.restarts import variables

    own_modules = request.module.__name__, "tests.harness.scripts."
    monkeypatch.setattr(variables, "is_script_scope", lambda scope: str(scope.get("__name__")).startswith(own_modules))
    unfreeze = gc.unfreeze
    gc.freeze()
    monkeypatch.setattr(gc, "unfreeze", lambda: None)
    monkeypatch.setattr(gc, "get_freeze_count", lambda: 0)
    yield
    unfreeze()


def crash_log_path(workerinput: dict[str, Any]) -> Path:
    """Return the file for a pytest-xdist process's crash output, since its standard output is discarded."""
    return Path(tempfile.gettempdir()) / f"loscar-tests-{workerinput['testrunuid']}-{workerinput['workerid']}.txt"


@pytest.hookimpl(trylast=True)
def pytest_configure(config: pytest.Config) -> None:
    """Write the stacks to a file when a test process crashes or pytest-timeout ends it."""
    if hasattr(config, "workerinput"):
        file = crash_log_path(config.workerinput).open("w", buffering=1)
        faulthandler.enable(file)
        config.get_terminal_writer()._file = file


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node: Any, error: object) -> None:
    """Report the exit status and stacks of a crashed test process, and kill the processes that it started.

    A negative status is a signal number. The descendants are identified by the pytest-xdist variables that they
    inherited.
    """
    file = crash_log_path(node.workerinput)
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
