"""Real workers with default settings: the loss of an unchanged loop, edits of its weights, and recovery from NaN."""

from __future__ import annotations

import copy
import logging
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

import loscar
from loscar.session import Session
from loscar_core.errors import ModelChangedError, NonFiniteError
from loscar_core.protocol.messages import LOSS_WINDOW_STEPS
from tests.harness.processes.commands import Processes
from tests.harness.protocol.session_engine import leader_of

TARGET = torch.randn(32, 32, generator=torch.Generator().manual_seed(1)) / 6


class Loop:
    """A linear regression with label noise, whose loss falls from about 1.3 to about 0.1. It reports no loss."""

    def __init__(self, seed: int = 0) -> None:
        self.model = nn.Linear(32, 32)
        self.optimizer = torch.optim.Adam(self.model.parameters(), 0.01)
        self._generator = torch.Generator().manual_seed(seed)

    def loss(self, batch_size: int = 32) -> Tensor:
        inputs, noise = torch.randn(2, batch_size, 32, generator=self._generator)
        return nn.functional.mse_loss(self.model(inputs), inputs @ TARGET + 0.3 * noise)

    def step(self, session: Session) -> None:
        self.optimizer.zero_grad()
        self.loss().backward()
        self.optimizer.step()
        session.step()


def run_pair(processes: Processes, steps: int, after_step: Callable[[Loop, int], None]) -> tuple[Loop, str]:
    """Train two workers with a round every fourth step. Return the first, which calls `after_step`, and the log."""
    # Some tests let the first worker fail, for whose restart the other one would wait a minute.
    waits = "--linger", "0s", "--recovery-timeout", "1s"
    server = processes.server("--min-workers", "2", "--local-steps", "4", "--overlap-steps", "0", *waits)

    def work(index: int) -> Loop:
        loop = Loop(index)
        with loscar.join(server.address, loop.model, name=f"w{index}") as session:
            for step in range(steps):
                loop.step(session)
                if index == 0:
                    after_step(loop, step)
        return loop

    with ThreadPoolExecutor(2) as pool:
        first, _ = pool.map(work, range(2))
    server.wait()
    return first, server.out + server.err


def plain(loss: Callable[[], Tensor], optimizer: torch.optim.Optimizer) -> None:
    loss().backward()
    optimizer.step()


def accumulated(loss: Callable[[], Tensor], optimizer: torch.optim.Optimizer) -> None:
    for _ in range(4):
        (loss() / 4).backward()
    optimizer.step()


def scaled_after_an_overflow(loss: Callable[[], Tensor], optimizer: torch.optim.Optimizer) -> None:
    """`GradScaler` of PyTorch 2.13 multiplies the loss by 65536, and omits a step whose gradient is not finite."""
    scaler = torch.amp.GradScaler("cpu")
    for factor in (torch.inf, 1.0):
        optimizer.zero_grad()
        scaler.scale(loss() * factor).backward()
        scaler.step(optimizer)
        scaler.update()


def with_other_passes(loss: Callable[[], Tensor], optimizer: torch.optim.Optimizer) -> None:
    torch.autograd.grad(7 * loss(), optimizer.param_groups[0]["params"], allow_unused=True)
    checkpoint(lambda one: one * loss(), torch.ones((), requires_grad=True), use_reentrant=True).backward()
    optimizer.step()


@pytest.mark.usefixtures("no_earlier_optimizers")
def test_an_attached_loop_reports_the_loss_of_its_backward_passes(processes: Processes) -> None:
    server = processes.server("--min-workers", "1", "--linger", "0s")
    model = nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.0)
    with loscar.attach(server.address) as attached:
        for value, step in enumerate((plain, accumulated, scaled_after_an_overflow, with_other_passes), 10):
            for _ in range(LOSS_WINDOW_STEPS):
                step(lambda: model(torch.ones(4)).sum() * 1e-9 + value, optimizer)  # noqa: B023
            assert attached.session is not None
            assert leader_of(attached.session).servers.stats.losses.recent_mean() == pytest.approx(value), step


def test_a_loop_with_a_scaler_that_rarely_reports_its_loss_is_judged_by_its_backward_passes(
    processes: Processes,
) -> None:
    model = nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.0)
    server = processes.server("--min-workers", "1", "--max-steps", "100", "--linger", "0s")
    with loscar.join(server.address, model) as session:
        session.report_loss(7.0)
        for _ in range(2 * LOSS_WINDOW_STEPS):
            scaled_after_an_overflow(lambda: model(torch.ones(4)).sum() * 1e-9 + 2.5, optimizer)
            session.step()
        assert leader_of(session).servers.stats.losses.recent_mean() == pytest.approx(2.5)
        session.close()


def test_a_worker_with_a_hundredfold_learning_rate_is_told_and_does_no_harm(
    processes: Processes, caplog: pytest.LogCaptureFixture
) -> None:
    def raise_rate(loop: Loop, step: int) -> None:
        loop.optimizer.param_groups[0]["lr"] = 1.0 if step > 150 else 0.01

    with caplog.at_level(logging.WARNING, "loscar.worker"):
        loop, _ = run_pair(processes, 250, raise_rate)
    assert loop.loss(4096) < 0.12
    assert "worker w0 may be diverging" in caplog.text


def test_an_edit_that_raises_the_loss_on_purpose_is_kept(processes: Processes) -> None:
    def shrink(loop: Loop, step: int) -> None:
        if step == 200:
            with torch.no_grad():
                loop.model.weight *= 0.1

    loop, log = run_pair(processes, 206, shrink)
    assert "diverging" not in log
    assert loop.model.weight.norm() < 0.8 * TARGET.norm()


def test_a_calibration_that_every_worker_would_repeat_is_rejected(processes: Processes) -> None:
    """Brevitas 0.13.4 multiplies an activation's scale once, in the forward pass after its collection of statistics.

    See `ParameterFromRuntimeStatsScaling` in brevitas/core/scaling/standalone.py.
    """

    def calibrate(loop: Loop, step: int) -> None:
        if step == 300:
            loop.model.weight.detach().mul_(10)

    with pytest.raises(ModelChangedError, match=r"multiplied weight by 1?\d.* at step 301") as raised:
        run_pair(processes, 310, calibrate)
    assert "start the run from its weights" in raised.value.hint


def test_a_loop_that_restores_its_backup_after_a_nan_step_continues(processes: Processes) -> None:
    backups = []

    def break_and_restore(loop: Loop, step: int) -> None:
        if step == 100:
            backups.append(copy.deepcopy((loop.model.state_dict(), loop.optimizer.state_dict())))
            loop.optimizer.param_groups[0]["lr"] = torch.nan
        elif step == 110:
            assert loop.model.weight.isnan().all()
            loop.model.load_state_dict(backups[0][0])
            loop.optimizer.load_state_dict(backups[0][1])

    loop, _ = run_pair(processes, 200, break_and_restore)
    assert loop.loss(4096) < 0.12


def test_a_loop_that_does_not_recover_from_nan_fails(processes: Processes) -> None:
    steps = []

    def break_for_good(loop: Loop, step: int) -> None:
        loop.optimizer.param_groups[0]["lr"] = torch.nan
        steps.append(step)

    with pytest.raises(NonFiniteError, match="nothing was sent"):
        run_pair(processes, 300, break_for_good)
    assert 100 <= steps[-1] < 120
