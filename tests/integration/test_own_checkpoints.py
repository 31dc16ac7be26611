"""Tests of runs that begin from a checkpoint which the script has saved in another run, or without LOSCAR."""

from __future__ import annotations

import shutil
import signal
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Any

import pytest
import torch

import loscar
from loscar_core.errors import ConfigError
from tests.harness.processes.commands import Processes, status_of
from tests.harness.scripts.checkpointing_script import EPOCH_STEPS, Training

pytestmark = [pytest.mark.timeout(150), pytest.mark.usefixtures("no_earlier_optimizers")]

TRAINERS = [
    pytest.param(kind, marks=[pytest.mark.slow, pytest.mark.filterwarnings("ignore")])
    for kind in ("trainer", "lightning")
]
CHECKPOINTS = {"plain": "last.pt", "trainer": f"out/checkpoint-{2 * EPOCH_STEPS}", "lightning": "last.ckpt"}
"""What each kind of script has saved after two epochs."""


@pytest.fixture
def address(processes: Processes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.chdir(tmp_path)
    return processes.server("--min-workers", "1", "--split-work").address


def run(
    address: str | None, kind: str, *arguments: object, stop_at: int | None = None, rate: float = 0.01, **options: bool
) -> dict[str, Any]:
    """Start the script, in a run or alone, and return its weights once it has ended or was interrupted."""

    def before_step(step: int) -> None:
        if step == stop_at:
            raise KeyboardInterrupt

    pytest.importorskip({"trainer": "transformers", "lightning": "pytorch_lightning"}.get(kind, "torch"))
    handler = signal.getsignal(signal.SIGINT)  # Lightning ignores the signal after an interrupt.
    with suppress(KeyboardInterrupt, SystemExit), loscar.attach(address, name="w") if address else nullcontext():
        training = Training(before_step, rate=rate)
        getattr(training, kind)(*arguments, **options)
    signal.signal(signal.SIGINT, handler)
    return training.model.state_dict()


@pytest.mark.parametrize("kind", ["plain", *TRAINERS])
def test_run_from_a_checkpoint_continues_after_pauses_before_and_after_the_script_overwrites_it(
    kind: str, address: str
) -> None:
    expected = run(None, kind, 5)
    run(None, kind, 2)
    for stop_at in (2 * EPOCH_STEPS + 4, 3 * EPOCH_STEPS + 4, None):
        weights = run(address, kind, 5, CHECKPOINTS[kind], stop_at=stop_at)
    assert status_of(address).micro_batches == {"trained": 3 * EPOCH_STEPS, "repeated": 0, "never_trained": 0}
    torch.testing.assert_close(weights, expected)


def test_checkpoint_of_an_earlier_run_does_not_pass_its_label_to_later_ones(address: str, processes: Processes) -> None:
    expected = run(None, "plain", 5)
    run(processes.server("--min-workers", "1", "--split-work").address, "plain", 5, stop_at=2 * EPOCH_STEPS)
    for stop_at in (3 * EPOCH_STEPS + 4, None):
        weights = run(address, "plain", 5, "last.pt", stop_at=stop_at, copies=True)
    torch.testing.assert_close(weights, expected)


@pytest.mark.parametrize("kind", ["plain", *TRAINERS])
def test_other_checkpoint_of_the_same_step_is_refused(kind: str, address: str) -> None:
    run(None, kind, 2, rate=0.02)
    shutil.move(CHECKPOINTS[kind], "other")
    run(None, kind, 2)
    run(address, kind, 5, CHECKPOINTS[kind], stop_at=2 * EPOCH_STEPS + 4)
    with pytest.raises(ConfigError, match="has loaded another state of the optimizer"):
        run(address, kind, 5, "other")


@pytest.mark.parametrize(
    ("first", "second", "error"),
    [("last.pt", None, "has loaded no optimizer's state"), (None, "last.pt", "the run has begun without one")],
)
def test_loop_is_refused_unless_both_it_and_the_run_have_a_checkpoint(
    first: str | None, second: str | None, error: str, address: str
) -> None:
    run(None, "plain", 2)
    run(address, "plain", 5, first, stop_at=4 if first is None else 2 * EPOCH_STEPS + 4)
    with pytest.raises(ConfigError, match=error):
        run(address, "plain", 5, second)
