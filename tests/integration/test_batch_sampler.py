"""Tests of `Session.batch_sampler` and `Session.assigned_items` with `DataLoader` and typical training loops."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator
from typing import Any

import pytest
from processes import Processes, Server
from torch import nn
from torch.utils.data import DataLoader

import loscar
from loscar_core.errors import ConfigError, SessionFailedError

pytestmark = pytest.mark.timeout(100)


@pytest.fixture
def server(processes: Processes) -> Server:
    return processes.server("--min-workers", "1", "--density", "0.5")


@pytest.fixture
def session(server: Server) -> Iterator[loscar.Session]:
    with loscar.join(server.address, nn.Linear(2, 1), name="one") as joined:
        yield joined
        joined.close()


def make_loader(length: int, batches: Any, workers: int = 0, **options: Any) -> DataLoader[Any]:
    """Create a loader that spawns its workers. Forking is unsafe because this process imported gRPC before loscar."""
    options["multiprocessing_context"] = "spawn" if workers else None
    data: Any = range(length)
    return DataLoader(data, batch_sampler=batches, num_workers=workers, **options)


def train_one_pass(session: loscar.Session, loader: Any, max_batches: int | None = None) -> list[int]:
    """Loop over `loader` for at most `max_batches` batches and return the indices of the trained samples."""
    trained: list[int] = []
    for count, batch in enumerate(loader, 1):
        trained += batch.tolist()
        session.step()
        if count == max_batches:
            break
    return trained


@pytest.mark.parametrize("workers", [0, pytest.param(1, marks=pytest.mark.slow)])
def test_a_loop_over_the_loader_is_an_epoch(session: loscar.Session, workers: int) -> None:
    batches = session.batch_sampler(50, batch_size=8, seed=3)
    loader = make_loader(50, batches, workers, persistent_workers=workers > 0)
    assert len(loader) == 7
    first, second = train_one_pass(session, loader), train_one_pass(session, loader)
    assert sorted(first) == sorted(second) == list(range(50))
    assert first != second
    assert batches.epoch == 1


@pytest.mark.slow
def test_prefetched_but_untrained_samples_are_yielded_again(session: loscar.Session) -> None:
    loader = make_loader(50, session.batch_sampler(50, 4), 1)
    trained = train_one_pass(session, loader, max_batches=5)
    assert len(trained) == 20
    trained += train_one_pass(session, loader)
    assert sorted(trained) == list(range(50))


def test_item_counts_as_trained_once_the_next_is_requested(session: loscar.Session) -> None:
    for item in session.assigned_items(5):
        unfinished = item
        break
    items = [*session.assigned_items(5)]
    assert sorted(items) == list(range(5))
    assert items[0] == unfinished


def test_several_datasets_are_distinguished_by_name(session: loscar.Session) -> None:
    one, other = session.batch_sampler(40, 4), session.batch_sampler(30, 3, name="other")
    trained: Counter[str] = Counter()
    for a, b in zip(one, other, strict=True):
        trained.update(f"one {i}" for i in a)
        trained.update(f"other {i}" for i in b)
        session.step()
    assert len(trained) == trained.total() == 70
    with pytest.raises(ConfigError, match="another dataset named 'data'"):
        session.batch_sampler(30, 4)
    first, second = iter(one), iter(session.batch_sampler(40, 4))
    next(first)
    next(second)
    with pytest.raises(ConfigError, match="two loaders read the dataset 'data' at the same time"):
        next(first)


@pytest.mark.parametrize(
    ("invalid", "text"),
    [
        ({"length": 0}, "length must be an integer from 1 to"),
        ({"batch_size": 0}, "batch_size must be an integer from 1 to"),
        ({"batch_size": 2.5}, ", got 2.5"),
        ({"seed": -1}, "seed must be an integer from 0 to"),
        ({"name": ""}, "a dataset's name must be"),
    ],
)
def test_invalid_arguments_are_rejected(session: loscar.Session, invalid: dict[str, Any], text: str) -> None:
    with pytest.raises(ConfigError, match=re.escape(text)):
        session.batch_sampler(**{"length": 9, "batch_size": 2} | invalid)


def test_dataset_length_that_differs_from_the_run_is_rejected(server: Server, session: loscar.Session) -> None:
    next(iter(session.batch_sampler(40, 4)))
    with loscar.join(server.address, nn.Linear(2, 1), name="two") as two:
        with pytest.raises(ConfigError, match="'data' has length 41 on this worker, but 40 in the run"):
            train_one_pass(two, make_loader(41, two.batch_sampler(41, 4)))
        two.close()


def test_loop_ends_when_the_run_finishes(session: loscar.Session) -> None:
    batches = session.batch_sampler(10**12, 4)
    for _ in batches:
        session.step()
        if session.steps == 20:
            session.stop_run()
    assert session.finished
    session.close()
    with pytest.raises(SessionFailedError):
        session.batch_sampler(9, 2)
