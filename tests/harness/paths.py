"""Directories that tests refer to."""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
SCRIPTS = ROOT / "tests" / "harness" / "scripts"
START = ROOT / "tests" / "harness" / "processes" / "start"
"""The directory whose `sitecustomize.py` every process of a test imports."""
