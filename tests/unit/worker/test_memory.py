"""Tests that the tuned allocator reuses freed memory."""

from __future__ import annotations

import platform
import subprocess
import sys

import pytest

pytestmark = pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="the tuning applies only to glibc")

TRAINING_SCRIPT = """
import resource
import numpy as np
from loscar_core.system.memory import tune_malloc_for_training

def faults():
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt

def step():
    before = faults()
    gradients = [np.ones(1 << 19, np.float32) for _ in range(20)]
    return faults() - before

step(), step()
default_faults = step()
tune_malloc_for_training()
step()
print(default_faults, step())
"""


def test_step_reuses_the_memory_that_the_previous_step_freed() -> None:
    """New pages from the operating system would show as page faults."""
    result = subprocess.run([sys.executable, "-c", TRAINING_SCRIPT], capture_output=True, text=True, check=True)
    default_faults, tuned_faults = map(int, result.stdout.split())
    assert tuned_faults < 100 < default_faults


SERVER_SCRIPT = """
import resource
import numpy as np
from loscar_core.system.memory import tune_malloc_for_server

tune_malloc_for_server()
for _ in range(3):
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    chunks = [np.ones(1 << 18, np.float32) for _ in range(3)]
    del chunks
print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
"""


def test_server_reuses_the_memory_of_earlier_chunks() -> None:
    assert (
        int(subprocess.run([sys.executable, "-c", SERVER_SCRIPT], capture_output=True, text=True, check=True).stdout)
        < 100
    )
