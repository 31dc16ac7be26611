"""Reports early if the Python process of `loscar join -- COMMAND` cannot join because of its environment.

A process joins through a start-up hook, `loscar.startup.sitecustomize`. If the hook runs but cannot import
LOSCAR, it prints an install command and exits. If it does not run at all, only the parent process can notice that.
"""

from __future__ import annotations

import json
import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from importlib import metadata
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit
from urllib.request import url2pathname

import psutil

from loscar import startup
from loscar_core.errors import ConfigError
from loscar_core.system.processes import list_process_tree

log = logging.getLogger("loscar")

MIN_POLL_INTERVAL_S, MAX_POLL_INTERVAL_S = 0.2, 5.0

HOOK_PATH_SUFFIX = "/loscar/startup/sitecustomize.py"
"""The start-up hook keeps its own file open, which marks its process and the forked children."""

MISSING_HOOK_HINT = (
    "keep the variables PYTHONPATH and LOSCAR_* (no `env -i` or `python -S`), and install LOSCAR in the script's "
    "environment"
)


def startup_settings() -> dict[str, Any]:
    """Return what the start-up hook needs to explain how to install LOSCAR in another environment."""
    distribution = metadata.distribution("loscar")
    minimum = distribution.metadata["Requires-Python"].removeprefix(">=")
    return {
        "requirement": _find_requirement(distribution),
        "min_python": [int(part) for part in minimum.split(".")],
        "exit_code": ConfigError.exit_code,
    }


def _find_requirement(distribution: metadata.Distribution) -> str:
    """Return the argument of `pip install` that installs the running version of LOSCAR, which is not on PyPI."""
    clone = Path(startup.__file__).parents[3]
    if (clone / "worker/loscar").is_dir() and (clone / "pyproject.toml").is_file():
        return str(clone)
    origin = json.loads(distribution.read_text("direct_url.json") or "{}")
    url: str = origin.get("url", "")
    if vcs := origin.get("vcs_info"):
        return f"{vcs['vcs']}+{url}@{vcs['commit_id']}"
    if url.startswith("file:"):
        path = url2pathname(urlsplit(url).path)
        url = path if Path(path).exists() else ""
    return url or "PATH_TO_YOUR_CLONE_OF_LOSCAR"


@contextmanager
def warn_about_missing_hook(command_pid: int, has_joined: Callable[[], bool]) -> Iterator[threading.Event]:
    """Within this block, warn once if a process of the command loads PyTorch without the start-up hook.

    The command keeps running, because that process may only prepare data. Only Linux can detect this.

    Args:
        command_pid: The command's process, which is watched together with its descendants.
        has_joined: Returns whether any process has joined the run, which ends the watching.

    Yields:
        An event that is set with the warning.
    """
    stopped = threading.Event()
    warned = threading.Event()

    def watch() -> None:
        interval_s = MIN_POLL_INTERVAL_S
        suspects: set[int] = set()
        while not stopped.wait(interval_s) and not has_joined():
            # A process that is about to execute another program or to exit also lacks the hook, but only briefly.
            previous, suspects = suspects, set(filter(_has_torch_without_hook, list_process_tree(command_pid)))
            if (pid := min(previous & suspects, default=None)) is not None:
                log.warning(
                    "process %d of the command has loaded PyTorch without LOSCAR, so it cannot join and would train "
                    "alone; %s",
                    pid,
                    MISSING_HOOK_HINT,
                )
                warned.set()
                return
            interval_s = min(1.05 * interval_s, MAX_POLL_INTERVAL_S)

    thread = threading.Thread(target=watch, name="loscar-hook-check", daemon=True)
    thread.start()
    try:
        yield warned
    finally:
        stopped.set()
        thread.join()


def _has_torch_without_hook(pid: int) -> bool:
    try:
        process = psutil.Process(pid)
        has_hook = any(file.path.endswith(HOOK_PATH_SUFFIX) for file in process.open_files())
        mappings = [] if has_hook else process.memory_maps()  # type: ignore[attr-defined,unused-ignore]
        return any("libtorch_python" in mapping.path for mapping in mappings)
    except (psutil.Error, OSError, AttributeError):  # macOS does not list a process's libraries.
        return False
