"""Runs `loscar loadtest` for the benchmarks of the server."""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from typing import Any

from benchmarks import _bench
from loscar_core.errors import InvalidLoadTestError, LimitMissedError


def run_load_test(flags: str, python: str = sys.executable) -> dict[str, Any]:
    """Run `loscar loadtest` and return its result, whatever its verdict."""
    with tempfile.TemporaryDirectory() as directory:
        command = _bench.loscar(["loadtest", *flags.split(), "--json", "--output", directory], python)
        process = subprocess.run(command, capture_output=True, text=True, check=False)
    if process.returncode not in (0, LimitMissedError.exit_code, InvalidLoadTestError.exit_code):
        sys.exit(f"loscar loadtest {flags} ended with status {process.returncode}:\n{process.stderr.strip()}")
    result: dict[str, Any] = json.loads(process.stdout)
    return result
