"""Tests of two sites with different digits that join, drop out, restart and finish at different times."""

from __future__ import annotations

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
import torch

import loscar
from loscar_lab.tasks import load_task
from tests.harness.processes.commands import Processes, status_of

pytestmark = [pytest.mark.slow, pytest.mark.timeout(150)]

STEP_S = 0.008
FORGETTING = "the model may forget data"


class Site:
    """A worker that trains some of the digits, in the test's thread."""

    def __init__(self, address: str, name: str, digits: range) -> None:
        self._task = load_task("digits")
        self._rows = torch.isin(self._task.train.targets, torch.tensor(digits)).nonzero().flatten()
        self._generator = torch.Generator().manual_seed(0)
        self._model = self._task.make_model(seed=0)
        self._optimizer = torch.optim.Adam(self._model.parameters(), 3e-3)
        self.session = loscar.join(address, self._model, name=name)

    def step(self) -> None:
        rows = self._rows[torch.randint(len(self._rows), (32,), generator=self._generator)]
        loss = self._task.loss(self._model, self._task.train.take(rows))
        loss.backward()
        self._optimizer.step()
        self._optimizer.zero_grad()
        self.session.step(loss)

    def measure_accuracy(self) -> float:
        with self.session.global_model():
            return self._task.evaluate(self._model).accuracy


class Run(ExitStack):
    def __init__(self, address: str) -> None:
        super().__init__()
        self._address = address

    def join(self, name: str) -> Site:
        site = Site(self._address, name, range(7) if name == "old" else range(7, 10))
        self.callback(site.session.close)
        return site

    def read_warnings(self) -> str:
        return "\n".join(status_of(self._address).warnings)

    def assert_all_digits_are_learned(self, *sites: Site) -> None:
        train(500, *sites)
        assert sites[0].measure_accuracy() > 0.8  # The old site alone reaches 0.7.
        assert "diverging" not in self.read_warnings()
        assert FORGETTING not in self.read_warnings()


@pytest.fixture(params=[[], ["--drift-correction"]], ids=["plain", "corrected"])
def run(request: pytest.FixtureRequest, processes: Processes) -> Iterator[Run]:
    with Run(processes.server("--min-workers", "1", *request.param).address) as run:
        yield run


def train(num_steps: int, *sites: Site) -> None:
    for _ in range(num_steps):
        time.sleep(STEP_S)  # This stands for a larger model.
        for site in sites:
            site.step()


def test_site_that_joins_a_trained_run_adds_its_classes(run: Run) -> None:
    old = run.join("old")
    train(500, old)
    run.assert_all_digits_are_learned(old, run.join("new"))


@pytest.mark.parametrize("restarts", [False, True], ids=["drops out", "restarts"])
def test_site_that_returns_restores_its_classes(restarts: bool, run: Run) -> None:
    old, new = run.join("old"), run.join("new")
    train(200, old, new)
    if restarts:
        new.session.close()
    train(400, old)
    run.assert_all_digits_are_learned(old, run.join("new") if restarts else new)


def test_site_that_finishes_early_causes_a_warning_with_the_remedy(run: Run) -> None:
    old, new = run.join("old"), run.join("new")
    run.assert_all_digits_are_learned(old, new)
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(new.session.finish)
        train(400, old)
        old.session.finish()
        waiting.result()
    assert "worker new stopped training" in run.read_warnings()
    assert "--max-steps or --duration" in run.read_warnings()
