"""This machine's share of a data set, in torch's loader and in loops as people write them."""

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
    with loscar.join(server.address, nn.Linear(2, 1), name="one") as found:
        yield found
        found.close()


def loader_of(length: int, batches: Any, workers: int = 0, **options: Any) -> DataLoader[Any]:
    """Its workers are not forked, since this process has imported gRPC before loscar."""
    options["multiprocessing_context"] = "spawn" if workers else None
    data: Any = range(length)
    return DataLoader(data, batch_sampler=batches, num_workers=workers, **options)


def one_pass(session: loscar.Session, loader: Any, most: int | None = None) -> list[int]:
    """What is trained in a loop over the loader, which may be left after so many batches."""
    trained: list[int] = []
    for count, batch in enumerate(loader, 1):
        trained += batch.tolist()
        session.step()
        if count == most:
            break
    return trained


@pytest.mark.parametrize("workers", [0, pytest.param(1, marks=pytest.mark.slow)])
def test_a_loop_over_the_loader_is_an_epoch(session: loscar.Session, workers: int) -> None:
    batches = session.batch_sampler(50, batch_size=8, seed=3)
    loader = loader_of(50, batches, workers, persistent_workers=workers > 0)
    assert len(loader) == 7
    first, second = one_pass(session, loader), one_pass(session, loader)
    assert sorted(first) == sorted(second) == list(range(50))
    assert first != second
    assert batches.epoch == 1


@pytest.mark.slow
def test_what_was_read_ahead_and_not_trained_comes_again(session: loscar.Session) -> None:
    loader = loader_of(50, session.batch_sampler(50, 4), 1)
    trained = one_pass(session, loader, most=5)
    assert len(trained) == 20
    trained += one_pass(session, loader)
    assert sorted(trained) == list(range(50))


def test_units_are_trained_once_the_next_one_is_asked_for(session: loscar.Session) -> None:
    for unit in session.assigned_items(5):
        left = unit
        break
    units = [*session.assigned_items(5)]
    assert sorted(units) == list(range(5))
    assert units[0] == left


def test_several_data_sets_by_name(session: loscar.Session) -> None:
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
    ("wrong", "text"),
    [
        ({"length": 0}, "length must be an integer from 1 to"),
        ({"batch_size": 0}, "batch_size must be an integer from 1 to"),
        ({"batch_size": 2.5}, ", got 2.5"),
        ({"seed": -1}, "seed must be an integer from 0 to"),
        ({"name": ""}, "a dataset's name must be"),
    ],
)
def test_numbers_that_make_no_sense(session: loscar.Session, wrong: dict[str, Any], text: str) -> None:
    with pytest.raises(ConfigError, match=re.escape(text)):
        session.batch_sampler(**{"length": 9, "batch_size": 2} | wrong)


def test_another_workers_data_set_is_another_one(server: Server, session: loscar.Session) -> None:
    next(iter(session.batch_sampler(40, 4)))
    with loscar.join(server.address, nn.Linear(2, 1), name="two") as two:
        with pytest.raises(ConfigError, match="'data' has length 41 on this worker, but 40 in the run"):
            one_pass(two, loader_of(41, two.batch_sampler(41, 4)))
        two.close()


def test_the_runs_end_ends_the_loop(session: loscar.Session) -> None:
    batches = session.batch_sampler(10**12, 4)
    for _ in batches:
        session.step()
        if session.steps == 20:
            session.stop_run()
    assert session.finished
    session.close()
    with pytest.raises(SessionFailedError):
        session.batch_sampler(9, 2)
