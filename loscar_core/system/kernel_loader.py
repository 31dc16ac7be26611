"""Loads the compiled codecs without blocking training or the server. The NumPy codecs give the same bits meanwhile.

Numba's compiler holds the GIL for many seconds, so even a background thread would stall the others. A child process
therefore fills Numba's cache, and the thread only reads it.
"""

from __future__ import annotations

import atexit
import logging
import os
import subprocess
import sys
import tempfile
import threading
from contextlib import ExitStack, suppress
from functools import cache
from pathlib import Path
from typing import Any

from loscar_core.compression.codecs import load_kernels

KERNELS_MODULE = "loscar_core.compression.kernels"
MAX_COMPILE_WAIT_S = 120.0


class _NotCachedError(Exception):
    """Numba would have to compile a kernel."""


@cache
def start_loading_kernels() -> threading.Thread:
    """Start to load the compiled codecs, and return the thread that does so. Later calls return the same thread."""
    # A loader's process that is forked during the import would inherit Numba's locks, and an exit would interrupt LLVM.
    importing = threading.RLock()
    atexit.register(importing.acquire)
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(
            before=importing.acquire, after_in_parent=importing.release, after_in_child=importing.release
        )
    thread = threading.Thread(target=_load, args=[importing], name="load kernels", daemon=True)
    thread.start()
    return thread


def fill_cache() -> None:
    """Compile the codecs. A machine's server and workers take turns, so that only the first spends CPU time on it."""
    from filelock import FileLock

    with ExitStack() as stack:
        with suppress(OSError):  # The file may belong to another user, or the file system may have no locks.
            stack.enter_context(
                FileLock(Path(tempfile.gettempdir(), "loscar-kernels.lock"), timeout=MAX_COMPILE_WAIT_S)
            )
        load_kernels()


def _load(importing: threading.RLock) -> None:
    try:
        try:
            with importing:
                _load_from_cache()
        except _NotCachedError:
            program = f"import sys; sys.path[:] = sys.argv[1:]; import {__name__} as loader; loader.fill_cache()"
            subprocess.run([sys.executable, "-c", program, *sys.path], input=b"", capture_output=True, check=False)
            with importing:
                _load_from_cache()
    except Exception as error:  # Numba also fails on a damaged cache, for example.
        logging.getLogger("loscar").warning(
            "the compiled codecs are unavailable, so averaging needs more CPU time: %r", error
        )


def _load_from_cache() -> None:
    from numba.core import event

    class CompilationGuard(event.Listener):  # type: ignore[misc]
        def on_start(self, started: Any) -> None:
            if started.data["dispatcher"].py_func.__module__ == KERNELS_MODULE:  # The script may use Numba too.
                raise _NotCachedError("Numba has not cached them; set NUMBA_CACHE_DIR to a writable directory")

        def on_end(self, _: Any) -> None:
            pass

    with event.install_listener("numba:compile", CompilationGuard()):
        load_kernels()
