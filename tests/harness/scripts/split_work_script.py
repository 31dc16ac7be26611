"""Training scripts of several kinds, for runs that split their work. Most know nothing about LOSCAR.

Usage: split_work_script.py KIND OUTPUT [SECONDS_PER_PASS]

Each takes `STEPS` optimizer steps. It saves its model and a record of what it computed and logged in OUTPUT.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

STEPS = 48
ACCUMULATION = int(os.environ.get("ACCUMULATION", "3"))
BATCH_SIZE = int(os.environ.get("BATCH_SIZE", "8"))

record: dict[str, list[Any]] = {"trained": [], "losses": [], "rates": [], "samples": [], "loaded": []}


def record_batch(batch: list[float]) -> None:
    """Record a trained batch. After batch number `MEET_AT`, wait until `PEERS` workers have reached theirs."""
    record["trained"].append(batch[0])
    record["samples"] += batch
    if str(len(record["trained"])) == os.environ.get("MEET_AT"):  # The run is too short for a slowly starting peer.
        Path(f"{os.getpid()}.started").touch()
        while len(list(Path().glob("*.started"))) < int(os.environ.get("PEERS", "2")):
            time.sleep(0.01)


class Network(nn.Module):
    """A regression model that records the first input value of each batch that gives it a gradient."""

    def __init__(self) -> None:
        super().__init__()
        self.body = nn.Sequential(nn.Linear(4, 16), nn.Tanh(), nn.Dropout(0.1))
        self.head = nn.Linear(16, 1)
        self.body.register_forward_hook(self._observe)

    @staticmethod
    @torch._compile._disable_dynamo
    def _observe(_: nn.Module, inputs: tuple[Tensor], output: Tensor) -> None:
        if output.requires_grad:
            time.sleep(SECONDS_PER_PASS)  # The speed of this machine.
            batch = inputs[0][:, 0].tolist()
            output.register_hook(lambda gradient: record_batch(batch) if gradient.any() else None)

    def forward(self, inputs: Tensor, labels: Tensor | None = None) -> Any:
        outputs = self.head(self.body(inputs))[:, 0]
        return outputs if labels is None else {"loss": functional.mse_loss(outputs, labels), "logits": outputs}


class RecordedSamples(list[Any]):
    def __getitem__(self, index: Any) -> Any:
        record["loaded"].append(index)
        return super().__getitem__(index)


def make_data(length: int) -> tuple[Tensor, Tensor]:
    inputs = torch.randn(length, 4)
    return inputs, inputs.sum(1)


def random_offsets(model: Network, output: Path) -> None:
    """A learning rate that is set by hand, random offsets, a gradient scaler and clipping, and its own resuming."""
    inputs, targets = make_data(1_000_000)
    optimizer = torch.optim.AdamW(model.parameters())
    scaler = torch.amp.GradScaler("cpu")
    first_step = 0
    if "RESUME" in os.environ:
        first_step, state = torch.load(os.environ["RESUME"])
        optimizer.load_state_dict(state)
    device = model.head.weight.device
    for step in range(first_step, STEPS):
        optimizer.param_groups[0]["lr"] = 0.05 * (1 - step / STEPS)
        record["rates"].append(optimizer.param_groups[0]["lr"])
        if step == STEPS // 4:
            torch.save((step, optimizer.state_dict()), output.with_suffix(".resume"))
            print("saved a checkpoint", flush=True)
        generator = torch.Generator().manual_seed(step)  # A resumed script must read the same batches.
        for _ in range(ACCUMULATION):
            offsets = torch.randint(len(inputs), (BATCH_SIZE,), generator=generator)
            loss = model(inputs[offsets].to(device), targets[offsets].to(device))["loss"] / ACCUMULATION
            record["losses"].append(loss.item())
            # Overflows make the scaler omit a step: before joining, and later only on the machine that computes it.
            scaler.scale(loss * (float("inf") if step in (0, 20) else 1.0)).backward()
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()


def stream(model: Network, _: Path) -> None:
    """A sequential stream, two optimizers, and direct calls of the submodules."""

    def batches() -> Iterator[tuple[Tensor, Tensor]]:
        while True:
            yield make_data(BATCH_SIZE)

    optimizers = [torch.optim.Adam(model.body.parameters(), 0.02), torch.optim.SGD(model.head.parameters(), 0.1)]
    source = batches()
    for _step in range(STEPS):
        for _pass in range(ACCUMULATION):
            inputs, targets = next(source)
            loss = (model.head(model.body(inputs))[:, 0] - targets).square().mean()
            record["losses"].append(loss.item())
            (loss / ACCUMULATION).backward()
        for optimizer in optimizers:
            optimizer.step()
        model.zero_grad()


def epochs(model: Any, _: Path) -> None:
    """Epochs over a shuffling loader with a short last batch, a scheduler, and a loss that the script computes."""
    loader = DataLoader(TensorDataset(*make_data(35 * BATCH_SIZE + 3)), BATCH_SIZE, shuffle=True)
    optimizer = torch.optim.AdamW(model.parameters(), 0.05)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, STEPS)
    for epoch in range(STEPS * ACCUMULATION // len(loader)):
        for index, (inputs, targets) in enumerate(loader):
            outputs = model(inputs + epoch * 1e-3)
            loss = functional.mse_loss(outputs, targets)
            assert len(targets) == BATCH_SIZE or outputs.detach().numpy().shape == targets.shape
            record["losses"].append(loss.item())
            loss /= ACCUMULATION
            loss.backward()
            if index % ACCUMULATION == ACCUMULATION - 1:
                record["rates"].append(optimizer.param_groups[0]["lr"])
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()


def asking(model: Network, _: Path, *, skips_steps: bool = True) -> None:
    """A loop that skips the other workers' batches by itself. Its body draws from the generator of the shuffle."""
    import loscar

    loader = DataLoader(TensorDataset(*make_data(36 * BATCH_SIZE)), BATCH_SIZE, shuffle=True)
    optimizer = torch.optim.AdamW(model.parameters(), 0.05)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, STEPS)
    scaler = torch.amp.GradScaler("cpu", init_scale=1.0)
    for epoch in range(STEPS * ACCUMULATION // len(loader)):
        for index, (inputs, targets) in enumerate(loader):
            is_own = loscar.should_compute()
            if is_own:
                noise = 0 * torch.randn(1)
                loss = functional.mse_loss(model(inputs + epoch * 1e-3 + noise), targets)
                record["losses"].append(loss.item())
                scaler.scale(loss / ACCUMULATION).backward()
            if index % ACCUMULATION == ACCUMULATION - 1:
                assert scheduler.last_epoch == (epoch * len(loader) + index) // ACCUMULATION
                if is_own or not skips_steps:
                    scaler.step(optimizer)
                    scaler.update()
                scheduler.step()
                optimizer.zero_grad()


def asking_in_part(model: Network, output: Path) -> None:
    asking(model, output, skips_steps=False)


def compiled(model: Network, output: Path) -> None:
    epochs(torch.compile(model, backend="aot_eager"), output)


def ddp(model: Network, output: Path) -> None:
    rank, world_size = int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))
    torch.distributed.init_process_group("gloo", f"file://{output}.store", rank=rank, world_size=world_size)
    epochs(nn.parallel.DistributedDataParallel(model), output)
    torch.distributed.destroy_process_group()


def closure(model: Network, _: Path) -> None:
    """One micro-batch per step, which the optimizer evaluates in a closure."""
    optimizer = torch.optim.Adam(model.parameters(), 0.03)

    def evaluate() -> Any:
        optimizer.zero_grad()
        loss = model(*make_data(4 * BATCH_SIZE))["loss"]
        loss.backward()
        return loss

    for _step in range(STEPS):
        record["losses"].append(float(optimizer.step(evaluate).detach()))


def trainer(model: Network, output: Path) -> None:
    import transformers
    from transformers import TrainingArguments

    class Trainer(transformers.Trainer):
        def compute_loss(self, *args: Any, **kwargs: Any) -> Any:
            loss = super().compute_loss(*args, **kwargs)
            record["losses"].append(loss.item())
            return loss

    class Rates(transformers.TrainerCallback):
        def on_step_end(self, *_: Any, **kwargs: Any) -> None:
            record["rates"].append(kwargs["optimizer"].param_groups[0]["lr"])

    callbacks: list[Any] = [Rates()]
    if "CALLBACK" in os.environ:
        from loscar.integrations.huggingface import LoscarCallback

        callbacks.append(LoscarCallback(os.environ["CALLBACK"]))
    samples = [{"inputs": x, "labels": y} for x, y in zip(*make_data(STEPS * ACCUMULATION * BATCH_SIZE), strict=True)]
    arguments = TrainingArguments(
        str(output.with_suffix("")),
        max_steps=STEPS,
        per_device_train_batch_size=BATCH_SIZE,
        gradient_accumulation_steps=ACCUMULATION,
        learning_rate=0.05,
        logging_steps=1,
        report_to="none",
        use_cpu=True,
    )
    fit = Trainer(model, arguments, train_dataset=RecordedSamples(samples), callbacks=callbacks)
    try:
        fit.train()
    finally:
        record["logged"] = [entry["loss"] for entry in fit.state.log_history if "loss" in entry]
    assert (output.with_suffix("") / f"checkpoint-{STEPS}").exists()
    if "TRAIN_TWICE" in os.environ:
        fit.train()


def lightning(model: Network, _: Path) -> None:
    import lightning as pl

    class Module(pl.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.model = model
            self.lr = 0.03

        def training_step(self, batch: list[Tensor], _: int) -> Tensor:
            loss = functional.mse_loss(self.model(batch[0]), batch[1])
            record["losses"].append(loss.item())
            self.log("loss", loss)
            return loss

        def on_train_batch_end(self, *_: Any) -> None:
            record.setdefault("logged", []).append(self.trainer.callback_metrics["loss"].item())

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return torch.optim.Adam(self.parameters(), self.lr)

    callbacks = []
    if "CALLBACK" in os.environ:
        from loscar.integrations.lightning import LoscarCallback

        callbacks.append(LoscarCallback(os.environ["CALLBACK"]))
    samples: Any = RecordedSamples(zip(*make_data(STEPS * ACCUMULATION * BATCH_SIZE), strict=True))
    loader = DataLoader(samples, BATCH_SIZE, shuffle=True)
    options: dict[str, Any] = {"accumulate_grad_batches": ACCUMULATION, "gradient_clip_val": 1.0, "logger": False}
    fit, module = pl.Trainer(max_epochs=1, callbacks=callbacks, enable_checkpointing=False, **options), Module()
    if "FIND_RATE" in os.environ:
        pl.pytorch.tuner.Tuner(fit).lr_find(module, loader, num_training=5, update_attr=False)
    fit.fit(module, loader)


def main(kind: str, output: Path) -> None:
    torch.manual_seed(0)
    model = Network().to(os.environ.get("DEVICE", "cpu"))
    try:
        globals()[kind](model, output)
    except SystemExit as error:  # A trainer that is not the main worker exits when its training ends.
        if error.code != 0 or kind not in ("trainer", "lightning"):
            raise
    inputs, targets = make_data(256)
    model.cpu().eval()
    test_loss = model(inputs, targets)["loss"].item()  # With gradients, which must not lead to a replayed output.
    if os.environ.get("RANK", "0") == "0":
        torch.save({**record, "model": model.state_dict(), "test_loss": test_loss}, output)


SECONDS_PER_PASS = 0.0
if __name__ == "__main__":
    SECONDS_PER_PASS = float(sys.argv[3]) if len(sys.argv) > 3 else 0.02
    main(sys.argv[1], Path(sys.argv[2]))
