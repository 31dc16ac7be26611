"""Tests of scripts that are stopped and started again, or that differ from the run which they join."""

from __future__ import annotations

import gc
import os
import signal
import sys
from collections.abc import Callable
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn
from torch.optim import SGD, Adam
from torch.utils.data import DataLoader, default_collate

import loscar
from loscar._sync.splitting.split_optimizers import SavePlan
from loscar_core.errors import ConfigError, UnreadableFileError
from tests.harness.processes.commands import Processes, status_of
from tests.harness.scripts.continued_script import EPOCH_STEPS, STEPS, Script

pytestmark = [pytest.mark.timeout(150), pytest.mark.usefixtures("no_earlier_optimizers")]

IN_CI = [pytest.mark.slow, pytest.mark.ci, pytest.mark.filterwarnings("ignore")]
TRAINERS = [pytest.param(kind, marks=IN_CI) for kind in ("trainer", "lightning")]


@pytest.fixture
def address(processes: Processes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.chdir(tmp_path)
    return processes.server("--min-workers", "1", "--split-work").address


def read_versions(name: str) -> list[bytes]:
    """Return the contents of a script's file and of its copies."""
    return [path.read_bytes() for path in Path().rglob(name)]


def run(address: str | None, kind: str = "plain", **settings: Any) -> Script:
    """Start the script, in a run or alone, and return when it has ended or was interrupted."""
    pytest.importorskip({"trainer": "transformers", "lightning": "pytorch_lightning"}.get(kind, "torch"))
    handler = signal.getsignal(signal.SIGINT)  # Lightning ignores the signal after an interrupt.
    with suppress(KeyboardInterrupt, SystemExit), loscar.attach(address, name="w") if address else nullcontext():
        script = Script(**settings)
        getattr(script, kind)()
    signal.signal(signal.SIGINT, handler)
    return script


def stop_among_peers(address: str, **settings: Any) -> None:
    """Leave the files of a main worker that has failed before its first snapshot, while others were training too."""
    run(address, **settings)
    for path in (*Path().glob(".loscar/state-*/script-*"), *Path().glob(".loscar/state-*/alone-since")):
        path.unlink()


@pytest.mark.parametrize("kind", ["plain", *TRAINERS])
def test_continued_script_ends_with_the_model_of_an_uninterrupted_one(kind: str, address: str) -> None:
    """Each validation of Lightning 2.6 draws a seed for its loader, which must not change the later shuffles."""
    starts = [run(address, kind, interrupt_at=step) for step in (22, 40, None)]
    assert status_of(address).micro_batches == {"trained": STEPS, "repeated": 0, "never_trained": 0}
    assert not list(Path().glob(".loscar/state-*"))
    alone = run(None, kind)
    assert starts[-1].evaluated == alone.evaluated
    torch.testing.assert_close(starts[-1].model.state_dict(), alone.model.state_dict())


@pytest.mark.parametrize("kind", TRAINERS)
def test_continued_trainer_remembers_its_best_checkpoint_and_its_patience(kind: str, address: str) -> None:
    """With `save_total_limit`, Transformers 5.23 spares only the checkpoint that its state names as the best."""
    stop_among_peers(address, kind=kind, best_epoch=4, interrupt_at=6 * EPOCH_STEPS + 2)
    continued = run(address, kind, best_epoch=4)
    assert continued.evaluated == [7 * EPOCH_STEPS]
    assert str(4 * EPOCH_STEPS) in continued.best_file
    assert Path(continued.best_file).exists()


@pytest.mark.parametrize("kind", TRAINERS)
def test_hooks_of_a_continued_trainer_find_their_metrics_and_destroy_no_file(kind: str, address: str) -> None:
    """Lightning 2.6 has no `val_loss` before a validation. Transformers 5.23 asks no callback about `eval_on_start`."""
    run(address, kind, best_epoch=4, has_epoch_hook=True, interrupt_at=6 * EPOCH_STEPS + 2)
    snapshot = Path("snapshot-10.pt").read_bytes()
    assert run(address, kind, best_epoch=4, has_epoch_hook=True).steps == 7 * EPOCH_STEPS
    assert snapshot in read_versions("snapshot-10.pt")


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    ("saving", "interval"),
    [
        ({}, 1.0),
        ({"save_on_train_epoch_end": False}, 1.0),
        ({"every_n_train_steps": 6}, 1.0),
        ({"every_n_train_steps": 8}, 1.0),
        ({}, 3),
    ],
    ids=str,
)
def test_lightning_that_resumes_a_checkpoint_shuffles_its_next_epochs_like_workers_without_one(
    saving: Any, interval: float, address: str
) -> None:
    """Lightning 2.6 keeps no random state in a checkpoint, so a resumed script repeats the shuffles from its start."""
    pl = pytest.importorskip("pytorch_lightning")
    batches: dict[int, list[float]] = {}

    class Module(pl.LightningModule):  # type: ignore[name-defined,misc]
        def training_step(self, batch: Any) -> Any:
            if self.current_epoch > 1:
                batches[self.global_step] = batch.tolist()
            if self.global_step == self.failing_step:
                raise MemoryError
            return self.linear(batch).sum()

        def validation_step(self, batch: Any) -> None:
            torch.rand(())

        def configure_optimizers(self) -> Any:
            return SGD(self.parameters())

    def fit_module(failing_step: int | None = None, checkpoint: str | None = None) -> None:
        torch.manual_seed(0)
        module = Module()
        module.linear = nn.Linear(4, 1)
        module.failing_step = failing_step
        samples: Any = torch.arange(16.0)
        saver = pl.callbacks.ModelCheckpoint("out", save_last=True, **saving)
        trainer = pl.Trainer(max_epochs=5, val_check_interval=interval, callbacks=[saver])
        trainer.fit(module, DataLoader(samples, 4, shuffle=True), DataLoader(samples, 16), ckpt_path=checkpoint)

    with pytest.raises(MemoryError), loscar.attach(address, name="w"):
        fit_module(failing_step=9)
    with loscar.attach(address, name="w"):
        fit_module(checkpoint="out/last.ckpt")
    resumed = dict(batches)
    Module.validation_step = lambda *_: None  # type: ignore[method-assign,assignment]
    fit_module()
    assert resumed == batches


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(("has_epoch_hook", "expected"), [(False, [0]), (True, [0, 5, 10])])
def test_lightning_computes_a_batch_in_each_skipped_epoch_only_for_a_hook(
    has_epoch_hook: bool, expected: list[int], address: str
) -> None:
    stop_among_peers(address, kind="lightning", interrupt_at=12)
    assert run(address, "lightning", has_epoch_hook=has_epoch_hook).computed == [*expected, *range(12, STEPS)]


def test_loop_that_stops_early_soon_after_skipping_is_warned(address: str, caplog: pytest.LogCaptureFixture) -> None:
    stop_among_peers(address, best_epoch=3, interrupt_at=17)
    run(address, best_epoch=3, asks=False)
    assert "have used up some of its patience" in caplog.text


@pytest.mark.parametrize(
    ("interrupt_at", "settings", "message"),
    [
        (42, {}, "has ended at step 20 while it skipped.*is_catching_up"),
        (20, {}, "has ended at step 20 while it skipped"),
        (42, {"patience": 99, "plateau_factor": 0.5}, "has set a learning rate of"),
        (42, {"rate": 0.01}, "cannot continue this run: the optimizer's lr is 0.01 instead of 0.02"),
    ],
)
def test_loop_that_deviates_while_it_skips_is_stopped_and_the_run_can_continue(
    interrupt_at: int, settings: dict[str, Any], message: str, address: str
) -> None:
    stop_among_peers(address, interrupt_at=interrupt_at)
    files = {path: path.read_bytes() for path in Path().glob("*.pt")}
    with pytest.raises(ConfigError, match=message):
        run(address, asks=False, **settings)
    assert all(content in read_versions(path.name) for path, content in files.items())
    assert run(address).model.marks.all()


def test_lone_loop_that_is_refused_after_it_has_returned_to_its_start_destroys_nothing(address: str) -> None:
    run(address, interrupt_at=42)
    files = {path: path.read_bytes() for path in Path().glob("*.pt")}
    with pytest.raises(ConfigError, match=r"the optimizer's lr is 0\.01 instead of 0\.02"):
        run(address, rate=0.01)
    assert all(content in read_versions(path.name) for path, content in files.items())
    torch.testing.assert_close(run(address).model.state_dict(), run(None).model.state_dict())


def test_best_checkpoint_that_a_continued_loop_replaces_is_kept(address: str, caplog: pytest.LogCaptureFixture) -> None:
    stop_among_peers(address, best_epoch=2, patience=99, interrupt_at=32)
    best = Path("best.pt").read_bytes()
    run(address, best_epoch=2, patience=99)
    [message] = (message for message in caplog.messages if "copies are in" in message)
    assert Path(message.split()[-1], "best.pt").read_bytes() == best


def test_files_beside_checkpoints_outside_of_the_project_need_no_backup(
    address: str, tmp_path_factory: pytest.TempPathFactory
) -> None:
    output = tmp_path_factory.mktemp("elsewhere")
    for start, last_step in (("first", 5), ("second", 8)):
        with suppress(KeyboardInterrupt), loscar.attach(address, name="w"):
            model = nn.Linear(4, 1)
            optimizer = SGD(model.parameters())
            for step in range(10):
                model(torch.ones(1, 4)).sum().backward()
                optimizer.step()
                torch.save(model.state_dict(), output / "model.pt")
                (output / "notes.txt").write_text(start)
                if step == last_step:
                    raise KeyboardInterrupt
        del model, optimizer
    assert (output / "notes.txt").read_text() == "second"
    assert not list(Path().glob(".loscar/earlier*"))


def flip_a_stored_bit(path: Path) -> None:
    """`torch.load` of PyTorch 2.13 does not notice this."""
    content = bytearray(path.read_bytes())
    content[content.index(torch.load(path)[1]["state"][0]["exp_avg"].numpy().tobytes())] ^= 1
    path.write_bytes(content)


DAMAGES: dict[str, Callable[[Path], object]] = {
    "truncated": lambda path: os.truncate(path, 100),
    "flipped bit": flip_a_stored_bit,
    "other structure": lambda path: torch.save({"state": 1}, path),
}

MISFITS: dict[str, Callable[[Path], object]] = {
    "never saved": Path.unlink,
    "other shapes": lambda path: torch.save(([[[2, 2], [1]], [[STEPS]]], torch.load(path)[1]), path),
    "other groups": lambda path: torch.save((torch.load(path)[0], Adam([torch.ones(1)]).state_dict()), path),
    "future step": lambda path: path.rename(path.with_name("optimizer-Adam1-23-w.pt")),
}


@pytest.mark.parametrize("damage", DAMAGES)
def test_damaged_optimizer_state_is_refused_and_kept(damage: str, address: str) -> None:
    stop_among_peers(address, interrupt_at=22)
    paths = list(Path().glob(".loscar/state-*/optimizer-Adam1-*"))
    for path in paths:
        DAMAGES[damage](path)
    with pytest.raises(UnreadableFileError, match=r"optimizer-Adam1-\d+-w.pt is damaged"):
        run(address)
    assert sorted(Path().glob(".loscar/state-*/optimizer-Adam1-*")) == sorted(paths)


def test_earlier_optimizer_state_replaces_a_damaged_one(address: str, caplog: pytest.LogCaptureFixture) -> None:
    stop_among_peers(address, interrupt_at=22)
    (path,) = Path().glob(".loscar/state-*/optimizer-Adam1-22-w.pt")
    path.with_name("optimizer-Adam1-21-w.pt").write_bytes(path.read_bytes())
    DAMAGES["truncated"](path)
    continued = run(address)
    assert "optimizer-Adam1-22-w.pt is damaged" in caplog.text
    assert continued.optimizer.state[continued.model.marks]["step"] == STEPS


@pytest.mark.parametrize("misfit", MISFITS)
def test_unusable_optimizer_state_gives_a_warning_and_a_fresh_optimizer(
    misfit: str, address: str, caplog: pytest.LogCaptureFixture
) -> None:
    stop_among_peers(address, interrupt_at=22)
    for path in list(Path().glob(".loscar/state-*/optimizer-Adam1-*")):
        MISFITS[misfit](path)
    continued = run(address)
    assert caplog.text.count("so the optimizer starts afresh") == 1
    assert continued.optimizer.state[continued.model.marks]["step"] == STEPS - 22


def test_optimizer_state_for_the_servers_checkpoint_outlives_later_ones(address: str) -> None:
    with pytest.raises(KeyboardInterrupt), loscar.attach(address, name="w") as block:  # noqa: PT012
        script = Script(interrupt_at=22)
        with suppress(KeyboardInterrupt):
            script.plain()
        for step in (30, 40, 50, 60, 70):
            block.loop.local_state.save_optimizers(SavePlan(step, checkpoint_step=45))
        steps = sorted(path.name.split("-")[2] for path in Path().glob(".loscar/state-*/optimizer-*"))
        assert steps == ["40", "60", "70"]
        raise KeyboardInterrupt


def test_run_with_the_same_name_uses_neither_the_state_nor_the_position_of_another(
    processes: Processes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    options = "--min-workers", "1", "--split-work", "--run-name", "run-2"
    old, new = (processes.server(*options).address for _ in range(2))
    with pytest.raises(KeyboardInterrupt), loscar.attach(old, name="w"):
        train_with_average(interrupt_at=12)
    with loscar.attach(new, name="w"):
        result = train_with_average()
    assert status_of(new).micro_batches == {"trained": 12, "repeated": 0, "never_trained": 0}
    Path("own.pt").unlink()
    torch.testing.assert_close(result, train_with_average())


def train_with_average(interrupt_at: int | None = None) -> tuple[torch.Tensor, list[float]]:
    """Train with an own checkpoint after each epoch of four steps, and return a moving average and a history."""
    torch.manual_seed(0)
    model, batches = nn.Linear(4, 1), torch.randn(4, 2, 4)
    optimizer, average, history = Adam(model.parameters(), 0.01), torch.zeros(1, 4), []
    if Path("own.pt").exists():
        weights, state, average, history = torch.load("own.pt")
        model.load_state_dict(weights)
        optimizer.load_state_dict(state)
    for epoch in range(len(history), 6):
        for step, inputs in enumerate(batches, 4 * epoch):
            if step == interrupt_at:
                raise KeyboardInterrupt
            optimizer.zero_grad()
            model(inputs).square().mean().backward()
            optimizer.step()
            average.lerp_(model.weight.detach(), 0.1)
        history.append(model.bias.item())
        torch.save((model.state_dict(), optimizer.state_dict(), average, history), "own.pt")
    return average, history


def test_loop_that_skips_forward_gets_one_message(address: str, caplog: pytest.LogCaptureFixture) -> None:
    stop_among_peers(address, interrupt_at=22)
    assert "start anew" not in caplog.text
    run(address, asks=False, patience=99)
    [message] = (message for message in caplog.messages if "start anew" in message)
    assert "ignore what it logs" in message


@pytest.mark.parametrize("interrupt_at", [12, 14])
def test_own_checkpoint_restores_the_variables_of_a_loop(interrupt_at: int, address: str) -> None:
    expected_average, expected_history = train_with_average()
    Path("own.pt").unlink()
    with pytest.raises(KeyboardInterrupt), loscar.attach(address, name="w"):
        train_with_average(interrupt_at)
    with loscar.attach(address, name="w"):
        average, history = train_with_average()
    assert history == pytest.approx(expected_history, abs=1e-6)
    torch.testing.assert_close(average, expected_average, rtol=0, atol=1e-6)


def fit(model: nn.Module, batches: Any, epochs: range = range(2)) -> None:
    optimizer = Adam(model.parameters(), 0.01)
    for epoch in epochs:
        for inputs in batches:
            optimizer.zero_grad()
            model(inputs).square().mean().backward()
            optimizer.step()
        torch.save(model.state_dict(), "last.pt")
        if Path(f"interrupt-{epoch}").exists():
            Path(f"interrupt-{epoch}").unlink()
            raise KeyboardInterrupt


def interrupt(address: str, batches: Any, epochs: range = range(2)) -> None:
    Path("interrupt-0").touch()
    with pytest.raises(KeyboardInterrupt), loscar.attach(address, name="w"):
        fit(nn.Linear(4, 1), batches, epochs)


@pytest.mark.parametrize("loads_weights", [True, False])
def test_script_that_resumes_at_a_later_epoch_trains_all_of_it_or_is_refused(loads_weights: bool, address: str) -> None:
    batches = torch.randn(8, 2, 4)
    interrupt(address, batches, range(5))
    refusal = pytest.raises(ConfigError, match=r"the loop is range\(1, 5\) instead of range\(0, 5\)")
    with nullcontext() if loads_weights else refusal, loscar.attach(address, name="w"):
        model = nn.Linear(4, 1)
        if loads_weights:
            model.load_state_dict(torch.load("last.pt"))
        fit(model, batches, range(1, 5))
        assert status_of(address).micro_batches == {"trained": 40, "repeated": 0, "never_trained": 0}


def augment(samples: Any) -> Any:
    """Albumentations 2 has a generator of its own, which no global seed reaches (core/composition.py)."""
    return default_collate(samples) + np.random.default_rng().normal()


@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")
@pytest.mark.parametrize(
    ("change", "error"),
    [
        ({"collate_fn": augment}, None),
        pytest.param({"collate_fn": augment, "num_workers": 1}, None, marks=pytest.mark.slow),
        ({"shuffle": True}, None),
        ({"dataset": torch.rand(64, 4)}, "other samples than the run's at the same indices"),
        ({"dataset": torch.rand(68, 4)}, "dataset has 68 samples instead of 64"),
        ({"batch_size": 2}, "has 2 samples in a step instead of 4"),
    ],
)
def test_only_different_data_is_refused(change: dict[str, Any], error: str | None, address: str) -> None:
    options: dict[str, Any] = {"dataset": torch.randn(64, 4), "batch_size": 4}
    interrupt(address, DataLoader(**options))
    with pytest.raises(ConfigError, match=error) if error else nullcontext(), loscar.attach(address, name="w"):
        fit(nn.Linear(4, 1), DataLoader(**options | change))
    assert error or status_of(address).phase == "finished"


@pytest.mark.parametrize("is_same_model", [False, True])
def test_second_training_runs_alone_with_one_message(
    is_same_model: bool, address: str, caplog: pytest.LogCaptureFixture
) -> None:
    tracer, batches, model = sys.gettrace(), torch.randn(8, 2, 4), None
    with loscar.attach(address):
        for _ in range(3):
            model = model if is_same_model and model else nn.Linear(4, 1)
            before = model.weight.clone()
            fit(model, batches)
            assert not torch.equal(model.weight, before)
            assert sys.gettrace() is tracer
    assert caplog.text.count("trains again after the end of the run") == 1


def test_loop_without_an_optimizer_is_refused_within_its_first_steps(address: str) -> None:
    gc.collect()
    model, steps = nn.Linear(4, 1), iter(range(100))
    with pytest.raises(ConfigError, match="no PyTorch optimizer"), loscar.attach(address):  # noqa: PT012
        for _ in steps:
            model(torch.ones(4)).sum().backward()
            for parameter in model.parameters():
                parameter.data -= 0.1 * parameter.grad
    assert next(steps) <= 8


def test_opacus_is_refused_by_name(address: str) -> None:
    """The accountant of Opacus 1.6.0 counts the steps of its own process (opacus/accountants/accountant.py)."""
    model = nn.Linear(4, 1)
    optimizer = type("DPOptimizer", (SGD,), {"__module__": "opacus.optimizers.optimizer"})(model.parameters())
    with pytest.raises(ConfigError, match="Opacus is not supported"), loscar.attach(address):
        optimizer.step()
