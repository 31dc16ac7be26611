"""What becomes of freed memory."""

from __future__ import annotations

import platform
import subprocess
import sys

import pytest

pytestmark = pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="other C libraries have other rules")

FAULTS = """
import resource
import numpy as np
from loscar_proto.system.memory import tune_malloc_for_training

def faults():
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt

def step():
    before = faults()
    gradients = [np.ones(1 << 19, np.float32) for _ in range(20)]
    return faults() - before

step(), step()
given_back = step()
tune_malloc_for_training()
step()
print(given_back, step())
"""


def test_a_step_gets_the_memory_that_the_last_one_freed() -> None:
    """Not new pages from the operating system."""
    done = subprocess.run([sys.executable, "-c", FAULTS], capture_output=True, text=True, check=True)
    given_back, kept = map(int, done.stdout.split())
    assert kept < 100 < given_back


PARTS = """
import resource
import numpy as np
from loscar_proto.system.memory import tune_malloc_for_server

tune_malloc_for_server()
for _ in range(3):
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    parts = [np.ones(1 << 18, np.float32) for _ in range(3)]
    del parts
print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
"""


def test_a_server_decodes_parts_in_the_memory_of_earlier_ones() -> None:
    assert int(subprocess.run([sys.executable, "-c", PARTS], capture_output=True, text=True, check=True).stdout) < 100
