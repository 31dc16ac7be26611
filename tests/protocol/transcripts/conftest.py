"""Adds the `--write` option, which regenerates the transcripts."""

from __future__ import annotations

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--write", action="store_true", help="regenerate the transcripts")
