"""Tests that a script which skips micro-batches logs what it logs alone, or nothing.

The learning rate is 0, so each batch has the same loss and gradient as in the script alone.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn.utils import clip_grad_norm_
from torch.utils.data import DataLoader

import loscar
from loscar._attach.splitting.splitter import Splitter
from loscar._sync.leader import Leader
from loscar_core.errors import ConfigError
from loscar_core.split_work.micro_batches import MicroBatchCursor
from tests.harness.processes.commands import Processes

pytestmark = [
    pytest.mark.slow,
    pytest.mark.ci,
    pytest.mark.timeout(150),
    pytest.mark.usefixtures("no_earlier_optimizers"),
    pytest.mark.filterwarnings("ignore"),
]

STEPS = 24
WHOLE_STEPS, SHARED_STEPS = range(0, STEPS, 3), range(1, STEPS, 3)
SAMPLES: Any = [torch.arange(2 + number * 5 % 7) for number in range(2 * STEPS)]

Curves = dict[str, dict[int, float]]
"""The logged values by their name and their step, which counts from 0."""


@pytest.fixture
def address(processes: Processes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.chdir(tmp_path)
    return processes.server("--min-workers", "1", "--split-work").address


@pytest.fixture
def run(address: str, monkeypatch: pytest.MonkeyPatch) -> Any:
    """The context of a run in which this worker computes both, the second, and none of a step's two passes in turn."""
    monkeypatch.setattr(MicroBatchCursor, "is_own", lambda _, step, index, __: index >= step % 3)
    monkeypatch.setattr(MicroBatchCursor, "share_of_step", lambda _, step: 1 - step % 3 / 2)
    monkeypatch.setattr(Splitter, "owns_next_step", property(lambda _: False, lambda *_: None), raising=False)
    return loscar.attach(address)


def select(curve: dict[int, float], steps: Any, **tolerance: float) -> Any:
    return pytest.approx({step: curve[step] for step in steps}, **tolerance)


class TokenModel(nn.Module):
    """A model whose loss grows with the length of a sample. It records each pass's mean loss and divisor."""

    def __init__(self) -> None:
        super().__init__()
        self.losses = nn.Parameter(torch.linspace(1, 2, 8))
        self.on_pass: Callable[[float, int], None] = lambda *_: None

    def num_parameters(self, **_: Any) -> int:
        return 8

    def forward(self, input_ids: Tensor, labels: Tensor, **kwargs: Any) -> dict[str, Tensor]:
        losses = self.losses[input_ids]
        if self.training:
            self.on_pass(losses.mean().item(), int(kwargs["num_items_in_batch"]))
        return {"loss": losses.sum() / kwargs["num_items_in_batch"]}


def train_transformers(run: Any, interrupt_at: int | None = None, **options: Any) -> tuple[Curves, Any]:
    """Return what a callback has received, with the model's own records, and the result of `train`."""
    transformers = pytest.importorskip("transformers")
    curves: Curves = defaultdict(dict)

    class Trainer(transformers.Trainer):  # type: ignore[name-defined]
        """Counts in `compute_loss` and adds the count to every log entry, as the trainers of TRL 1.20 do."""

        seen = 0

        def compute_loss(self, model: Any, inputs: Any, **kwargs: Any) -> Any:
            self.seen += inputs["labels"].numel()
            return super().compute_loss(model, inputs, **kwargs)

        def log(self, logs: dict[str, float], *args: Any) -> None:
            logs.update(num_tokens=float(self.seen), seen=self.seen)
            super().log(logs, *args)

    class Tracker(transformers.TrainerCallback):  # type: ignore[name-defined]
        def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            if state.global_step == interrupt_at:
                raise KeyboardInterrupt

        def on_log(self, args: Any, state: Any, control: Any, logs: Any, **_: Any) -> None:
            assert state.log_history[-1] == {**logs, "step": state.global_step}
            for name, value in logs.items():
                curves[name][state.global_step - 1] = value

    def on_pass(loss: float, divisor: int) -> None:
        curves["last pass"][trainer.state.global_step] = loss
        curves["divisor"][trainer.state.global_step] = divisor

    options = {"logging_steps": 1, "per_device_train_batch_size": 1, "gradient_accumulation_steps": 2, **options}
    options["report_to"] = "none"  # By default, Transformers 4 reports to every installed tracker.
    arguments = transformers.TrainingArguments("out", max_steps=STEPS, learning_rate=0.0, use_cpu=True, **options)
    rows = [{"input_ids": tokens, "labels": tokens} for tokens in SAMPLES]
    trainer = Trainer(TokenModel(), arguments, train_dataset=rows, callbacks=[Tracker()])
    trainer.model.on_pass = on_pass
    with run:
        output = trainer.train()
    trainer.evaluate(rows[:1])
    return dict(curves), output


@pytest.mark.parametrize("counts_tokens", ["no", "all"])
def test_transformers_logs_only_what_it_has_measured(counts_tokens: str, run: Any) -> None:
    curves, output = train_transformers(run, include_num_input_tokens_seen=counts_tokens)
    alone, expected = train_transformers(nullcontext(), include_num_input_tokens_seen=counts_tokens)
    assert curves["divisor"] == select(alone["divisor"], [*WHOLE_STEPS, *SHARED_STEPS])
    losses = {step: alone["loss" if step in WHOLE_STEPS else "last pass"][step] for step in curves["divisor"]}
    assert curves["loss"] == pytest.approx(losses)
    assert curves["grad_norm"] == select(alone["grad_norm"], WHOLE_STEPS)
    assert list(curves["local_grad_norm"]) == list(SHARED_STEPS)
    assert curves["num_tokens"] == curves["seen"] == select(alone["seen"], [0])
    assert curves["total_flos"] == alone["total_flos"]
    assert output.training_loss == curves["train_loss"][STEPS - 1] == pytest.approx(expected.training_loss, rel=0.03)
    assert "train_samples_per_second" in curves
    if counts_tokens == "all":
        assert curves["num_input_tokens_seen"] == select(alone["num_input_tokens_seen"], [*losses, STEPS - 1])


def test_step_that_was_expected_to_be_skipped_gets_its_label_count(run: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Splitter, "needs_batch", lambda *_: False)
    divisors = train_transformers(run)[0]["divisor"]
    assert divisors == select(train_transformers(nullcontext())[0]["divisor"], [*WHOLE_STEPS, *SHARED_STEPS])


def forget_training_alone() -> None:
    """Leave the files of a main worker that has failed before its first snapshot, while others were training too."""
    for path in (*Path().glob(".loscar/state-*/script-*"), *Path().glob(".loscar/state-*/alone-since")):
        path.unlink()


def test_transformers_with_a_snapshot_omits_only_the_throughput(address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Leader, "is_snapshot_due", True)
    with suppress(KeyboardInterrupt):
        train_transformers(loscar.attach(address), interrupt_at=6, logging_steps=4)
    curves, output = train_transformers(loscar.attach(address), logging_steps=4)
    assert output.training_loss == train_transformers(nullcontext(), logging_steps=4)[1].training_loss
    assert curves.keys().isdisjoint({"train_samples_per_second", "train_steps_per_second"})
    assert math.isnan(output.metrics["train_samples_per_second"])


def test_restarted_transformers_omits_the_mean_loss_and_the_throughput(address: str) -> None:
    with suppress(KeyboardInterrupt):
        train_transformers(loscar.attach(address), interrupt_at=4, logging_steps=4)
    forget_training_alone()
    curves, output = train_transformers(loscar.attach(address), logging_steps=4)
    alone, _ = train_transformers(nullcontext(), logging_steps=4)
    assert curves["loss"] == select(alone["loss"], range(7, STEPS, 4), abs=5e-5)  # Transformers 4 rounds its losses.
    assert curves["total_flos"] == alone["total_flos"]
    assert curves.keys().isdisjoint({"train_loss", "train_samples_per_second", "train_steps_per_second"})
    assert math.isnan(output.training_loss)
    assert math.isnan(output.metrics["train_samples_per_second"])


def train_lightning(run: Any, *, is_manual: bool = False, **options: Any) -> Curves:
    lightning, torchmetrics = pytest.importorskip("lightning"), pytest.importorskip("torchmetrics")
    curves: Curves = defaultdict(dict)

    class Logger(lightning.pytorch.loggers.CSVLogger):  # type: ignore[name-defined]
        def log_metrics(self, metrics: dict[str, float], step: int) -> None:
            for name, value in metrics.items():
                curves[name][step] = value

    class Module(lightning.LightningModule):  # type: ignore[name-defined]
        def __init__(self) -> None:
            super().__init__()
            self.table = nn.Embedding.from_pretrained(torch.linspace(1, 2, 8)[:, None], freeze=False)
            self.total = torchmetrics.SumMetric()
            self.automatic_optimization = not is_manual

        def training_step(self, tokens: Tensor) -> Any:
            loss = self.table(tokens).mean()
            self.total.update(tokens.numel())
            self.log("loss", loss, on_epoch=True)
            self.log("perplexity", loss.exp())
            self.log("tokens", float(tokens.numel()), on_step=False, on_epoch=True, reduce_fx="sum")
            self.log("total", self.total, on_step=False, on_epoch=True)
            if is_manual:
                self.zero_grad()
                self.manual_backward(loss)
                self.optimizers().step()
            return loss

        def on_before_optimizer_step(self, _: Any) -> None:
            self.log("norm", nn.utils.clip_grad_norm_(self.parameters(), math.inf))

        def on_train_batch_end(self, outputs: Any, *_: Any) -> None:
            self.log("output", outputs["loss"])

        def configure_optimizers(self) -> Any:
            return torch.optim.SGD(self.parameters(), 0.0)

    options = {"log_every_n_steps": 1, "accumulate_grad_batches": 1 if is_manual else 2, "max_epochs": 1, **options}
    with run:
        lightning.Trainer(logger=Logger("."), enable_checkpointing=False, **options).fit(Module(), DataLoader(SAMPLES))
    return dict(curves)


@pytest.mark.parametrize("is_manual", [False, True])
def test_lightning_logs_only_what_it_has_measured(is_manual: bool, run: Any) -> None:
    curves, alone = (train_lightning(context, is_manual=is_manual) for context in (run, nullcontext()))
    whole_steps = range(0, 2 * STEPS, 3) if is_manual else WHOLE_STEPS
    for name in ("loss_step", "perplexity", "output"):
        assert curves[name].keys() >= {*whole_steps, *(() if is_manual else SHARED_STEPS)}
        assert curves[name] == select(alone[name], curves[name])
    assert curves["norm"] == select(alone["norm"], whole_steps)
    assert curves["loss_epoch"] == pytest.approx(alone["loss_epoch"], rel=0.03)
    assert alone.keys() - curves.keys() == {"tokens", "total"}


@pytest.mark.parametrize("uses_lightning", [False, True])
def test_norm_is_absent_if_a_gradient_was_scaled_for_skips_that_did_not_happen(
    uses_lightning: bool, run: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(MicroBatchCursor, "share_of_step", lambda _, step: 0.5 if step else 1.0)
    norms = train_lightning(run)["norm"] if uses_lightning else train_transformers(run)[0]["grad_norm"]
    assert list(norms) == [0]


def test_lightning_logs_the_next_computed_step_in_place_of_a_skipped_one(run: Any) -> None:
    losses = train_lightning(run, log_every_n_steps=6)["loss_step"]
    assert losses == select(train_lightning(nullcontext())["loss_step"], [6, 12, 18])


def test_restarted_lightning_omits_the_mean_of_the_interrupted_epoch(address: str) -> None:
    def fail(trainer: Any, *_: Any) -> None:
        if trainer.global_step == STEPS // 2:
            raise ValueError("the script has a bug")

    fault = pytest.importorskip("lightning").pytorch.callbacks.LambdaCallback(on_train_batch_start=fail)
    with pytest.raises(ValueError, match="has a bug"):
        train_lightning(loscar.attach(address), callbacks=[fault], max_epochs=2)
    forget_training_alone()
    curves, alone = (train_lightning(context, max_epochs=2) for context in (loscar.attach(address), nullcontext()))
    for name in ("loss_epoch", "tokens", "total"):
        assert curves[name] == select(alone[name], [2 * STEPS - 1])


def test_early_stopping_on_a_total_is_refused_in_the_first_step(run: Any) -> None:
    stopper = pytest.importorskip("lightning").pytorch.callbacks.EarlyStopping("tokens")
    with pytest.raises(ConfigError, match="monitors `tokens`"):
        train_lightning(run, callbacks=[stopper], max_epochs=2)
    assert run.session.steps == 0


def test_plain_loop_sees_its_last_loss_and_norms_in_skipped_steps(run: Any) -> None:
    model = nn.Linear(2, 1)
    optimizer, seen = torch.optim.SGD(model.parameters(), 0.0), []
    with run:
        for inputs in torch.randn(9, 4, 2):
            optimizer.zero_grad()
            loss = model(inputs).mean()
            loss.backward()
            norms = clip_grad_norm_(model.weight, 9.0), nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            seen.append((loss.item(), *map(float, norms)))
            optimizer.step()
    assert seen[7] == seen[6]
    assert 0 < seen[7][1] < seen[7][2]
