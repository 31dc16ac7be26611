"""Tests of two machines that divide their steps into micro-batches of different sizes."""

from __future__ import annotations

import sys
from collections import Counter
from pathlib import Path

import pytest
import torch

from loscar_core.errors import ConfigError
from tests.harness.processes.commands import Processes

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

SCRIPT = """
import atexit, sys, time, torch
from pathlib import Path
kind, size, accumulation = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
torch.manual_seed(0)
samples = [{"inputs": torch.tensor([float(index)])} for index in range(size)]
loader = torch.utils.data.DataLoader(samples, 8 // accumulation, shuffle=True, drop_last=True)
STEPS, trained = 120, []
atexit.register(torch.save, trained, f"{accumulation}.pt")  # Only the main worker returns from a trainer.

class Model(torch.nn.Linear):
    def forward(self, inputs):
        if len(trained) >= 24:  # The run is too short for a slowly starting peer.
            Path(f"{accumulation}.started").touch()
            while len(list(Path().glob("*.started"))) < 2:
                time.sleep(0.01)
        time.sleep(0.04 / accumulation)
        loss, indices = super().forward(inputs).sin().mean(), inputs.flatten().tolist()
        loss.register_hook(lambda gradient: trained.extend(indices if gradient else []))
        return {"loss": loss}

model = Model(1, 1)
if kind == "transformers":
    from transformers import Trainer, TrainingArguments
    arguments = TrainingArguments(
        "output", max_steps=STEPS, per_device_train_batch_size=8 // accumulation, dataloader_drop_last=True,
        gradient_accumulation_steps=accumulation, report_to="none", save_strategy="no", use_cpu=True,
    )
    Trainer(model, arguments, train_dataset=samples).train()
elif kind == "lightning":
    import lightning
    class Module(lightning.LightningModule):
        def training_step(self, batch):
            return self.model(**batch)
        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 1e-6)
    module = Module()
    module.model = model
    options = {"logger": False, "enable_checkpointing": False}
    lightning.Trainer(max_steps=STEPS, accumulate_grad_batches=accumulation, **options).fit(module, loader)
else:
    optimizer = torch.optim.SGD(model.parameters(), 1e-6)
    for epoch in range(6):
        for number, batch in enumerate(loader, 1):
            model(**batch)["loss"].backward()
            if number % accumulation == 0 or number == len(loader):
                optimizer.step()
                optimizer.zero_grad()
"""


@pytest.mark.parametrize("size", [160, 164], ids=["equal epochs", "one more step in each epoch"])
@pytest.mark.parametrize("library", ["torch", "transformers", "lightning"])
def test_each_sample_is_trained_once_per_epoch_or_the_machine_is_refused(
    library: str, size: int, processes: Processes, tmp_path: Path
) -> None:
    pytest.importorskip(library)
    (tmp_path / "train.py").write_text(SCRIPT)
    server = processes.server("--min-workers", "2", "--split-work", "--main-worker", "large")
    script = sys.executable, "train.py", library, str(size)
    large, small = (
        processes.loscar(
            "join", server.address, "--name", name, "--metadata", "3=", "--", *script, accumulation, cwd=tmp_path
        )
        for name, accumulation in (("large", "1"), ("small", "2"))
    )
    assert large.wait(250) == 0, large.err
    if size % 8:
        assert small.wait() == ConfigError.exit_code, small.err
        assert "2 micro-batches per step instead of 1" in small.err
        assert "0 repeated" not in server.err
        return
    assert small.wait() == 0, small.err
    assert "cannot be compared" not in server.err
    uses = Counter(index for name in ("1.pt", "2.pt") for index in torch.load(tmp_path / name))
    # Both plain loops compute their first step before they join.
    assert Counter(uses.values()) == ({6: size - 8, 7: 8} if library == "torch" else {6: size})
