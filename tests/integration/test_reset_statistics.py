"""Tests that BatchNorm's statistics fit the weights after a script has reset and recomputed them."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
import torch
from torch import nn

import loscar
from tests.harness.processes.commands import Processes

pytestmark = [pytest.mark.timeout(300), pytest.mark.usefixtures("no_earlier_optimizers")]

WORKER_DEADLINE_S = 280

SCRIPT = """
import sys, time, torch, loscar
from torch import nn
kind, pass_s = sys.argv[1], float(sys.argv[2])
torch.manual_seed(0)
features = 10 + 5 * torch.randn(4096, 4)
loader = torch.utils.data.DataLoader(features, 256)
# The first layer's input does not depend on the weights, so its true statistics are known.
model = nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.01)

def compute_loss(batch):
    time.sleep(pass_s)
    return (model(batch) - 3 * batch[:, :1]).square().mean()

if kind == "swa":
    import pytorch_lightning as lightning
    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model
        def training_step(self, batch):
            return compute_loss(batch)
        def on_train_epoch_end(self):  # With this hook, each machine calls training_step at least once per epoch.
            pass
        def configure_optimizers(self):
            return optimizer
    swa = lightning.callbacks.StochasticWeightAveraging(0.01, swa_epoch_start=2)
    lightning.Trainer(max_epochs=3, callbacks=[swa], logger=False, enable_checkpointing=False).fit(Module(), loader)
    torch.testing.assert_close(model[1].weight, swa._average_model.model[1].weight)
else:
    for step, batch in enumerate([*loader, features[:2048]]):
        if kind == "last step" and step == len(loader):
            model[0].reset_running_stats()
            model[0].momentum = None
        if loscar.should_compute(batch):
            compute_loss(batch).backward()
        optimizer.step()
        optimizer.zero_grad()
    if kind == "update_bn":
        torch.optim.swa_utils.update_bn(loader, model)
torch.save(model.state_dict(), "model.pt")
"""


@pytest.mark.parametrize(
    ("kind", "slow_worker"),
    [
        ("last step", "other"),
        *(
            pytest.param(*values, marks=pytest.mark.slow)
            for values in (("last step", "main"), ("update_bn", "main"), ("swa", "main"), ("swa", "other"))
        ),
    ],
)
def test_saved_statistics_are_those_of_the_passes_since_the_reset(
    kind: str, slow_worker: str, processes: Processes, tmp_path: Path
) -> None:
    """`StochasticWeightAveraging` of Lightning 2.6 resets them for a last epoch that is a single optimizer step."""
    pytest.importorskip("pytorch_lightning" if kind == "swa" else "torch")
    server = processes.server("--min-workers", "2", "--split-work", "--main-worker", "main")
    (tmp_path / "train.py").write_text(SCRIPT)
    workers = []
    for name in ("main", "other"):
        (tmp_path / name).mkdir()
        command = "--", sys.executable, str(tmp_path / "train.py"), kind, "0.09" if name == slow_worker else "0.04"
        options = "--name", name, "--metadata", "2="
        workers.append(processes.loscar("join", server.address, *options, *command, cwd=tmp_path / name))
    assert [worker.wait(WORKER_DEADLINE_S) for worker in workers] == [0, 0], workers[0].err

    saved = torch.load(tmp_path / "main" / "model.pt")
    torch.testing.assert_close(saved["0.running_mean"], torch.full((4,), 10.0), rtol=0.05, atol=0)
    torch.testing.assert_close(saved["0.running_var"], torch.full((4,), 25.0), rtol=0.15, atol=0)


def test_reset_after_the_loop_is_not_undone_by_the_final_model(processes: Processes) -> None:
    norm = nn.BatchNorm1d(4, momentum=None)
    model = nn.Sequential(norm, nn.Linear(4, 1))
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    other_domain = 10 + torch.randn(64, 4)
    with loscar.attach(processes.server("--min-workers", "1", "--split-work").address):
        for batch in torch.randn(8, 16, 4):
            model(batch).square().mean().backward()
            optimizer.step()
        norm.reset_running_stats()
        with torch.no_grad():
            model(other_domain)
    torch.testing.assert_close(norm.running_mean, other_domain.mean(0))
