"""Tests how a new process loads the compiled codecs."""

from __future__ import annotations

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

IMPORTS = """
import os, sys
from loscar_core.compression.codecs import Codec
from loscar_core.system.kernel_loader import fill_cache, start_loading_kernels
"""


def run(script: str, **environment: str) -> str:
    command = [sys.executable, "-c", IMPORTS + script]
    process = subprocess.run(command, env=os.environ | environment, capture_output=True, text=True, timeout=200)
    assert process.returncode == 0, process.stderr
    return process.stderr


@pytest.mark.slow
def test_first_use_compiles_in_another_process(tmp_path: Path) -> None:
    script = """
start_loading_kernels().join()
assert Codec.kernels.encode_int8.stats.cache_hits and not Codec.kernels.encode_int8.stats.cache_misses
"""
    assert run(script, NUMBA_CACHE_DIR=str(tmp_path)) == ""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="each process compiles on Windows")
def test_only_one_of_two_simultaneous_processes_compiles(tmp_path: Path) -> None:
    script = """
fill_cache()
kernels = [value for value in vars(Codec.kernels).values() if hasattr(value, "stats")]
sys.stderr.write("compiled" if any(kernel.stats.cache_misses for kernel in kernels) else "loaded")
"""
    with ThreadPoolExecutor() as pool:
        outcomes = pool.map(lambda _: run(script, NUMBA_CACHE_DIR=str(tmp_path)), range(2))
    assert sorted(outcomes) == ["compiled", "loaded"]


def test_broken_numba_gives_a_warning() -> None:
    log = run("sys.modules['numba'] = None; start_loading_kernels().join(); assert Codec.kernels is None")
    assert log.startswith("the compiled codecs are unavailable")


@pytest.mark.slow
def test_process_that_is_forked_during_the_loading_can_use_numba() -> None:
    script = """
import multiprocessing
def use_numba():
    import numba
    assert numba.njit(lambda: 1)() == 1
start_loading_kernels()
while "numba" not in sys.modules:
    pass
child = multiprocessing.get_context("fork").Process(target=use_numba, daemon=True)
child.start()
child.join(60)
assert child.exitcode == 0
"""
    run(script)
