"""Fixtures for the container tests, which run only when selected explicitly: `make test-extra NAME=compose`."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.deployment.compose.engine import Engine, EngineUnavailableError, remove_orphans
from tests.deployment.compose.stack import Stack

HERE = Path(__file__).parent
TIME_BUDGET_VARIABLE = "LOSCAR_TEST_MINUTES"
"""Environment variable with the time budget. Tests that would start after it is used up are skipped."""
DEFAULT_MINUTES = "60"
STARTED = [time.monotonic()]
"""Start of the time budget. It is reset once the engine is running and the images are built."""
PRIORITY_MODULES = ("test_stack", "test_several_hosts")
"""Modules that run first, so that the time budget does not skip them."""


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Leave these tests out of the full suite, because they take minutes and need a container engine."""
    selected = (Path(argument.partition("::")[0]).resolve() for argument in config.args)
    return None if any(path.is_relative_to(HERE) for path in selected) else True


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    items.sort(key=lambda item: not item.path.is_relative_to(HERE) or item.path.stem not in PRIORITY_MODULES)


def pytest_runtest_setup(item: pytest.Item) -> None:
    minutes = float(os.environ.get(TIME_BUDGET_VARIABLE) or DEFAULT_MINUTES)
    if item.path.is_relative_to(HERE) and time.monotonic() > STARTED[0] + 60 * minutes:
        pytest.skip(
            f"on this machine those before have taken more than {minutes:g} minutes, see {TIME_BUDGET_VARIABLE}"
        )


@pytest.fixture(scope="session")
def engine() -> Engine:
    """Return a container engine with both images built, or skip the test if there is none."""
    try:
        available = Engine.find()
        remove_orphans()
        available.build()
        STARTED[0] = time.monotonic()
    except EngineUnavailableError as error:
        pytest.skip(str(error))
    return available


@pytest.fixture(scope="module")
def stacks(engine: Engine) -> Iterator[Callable[..., Stack]]:
    """Yield a factory of stacks, and remove all of them at the end of the module."""
    created: list[Stack] = []

    def make(*overlays: str, **settings: str) -> Stack:
        created.append(Stack(engine, overlays, settings))
        return created[-1]

    try:
        yield make
    finally:
        for stack in reversed(created):
            stack.close()
