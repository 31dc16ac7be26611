"""Fixtures of the lab's tests."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
import torch


@pytest.fixture(autouse=True, scope="module")
def _restore_num_threads() -> Iterator[None]:
    """Undo the limit of one thread that the lab's commands set."""
    before = torch.get_num_threads()
    yield
    torch.set_num_threads(before)
