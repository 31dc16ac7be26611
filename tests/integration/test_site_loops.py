"""Tests of unchanged loops in a run without split work: their length, their end and their learning rate."""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.optim import SGD
from torch.utils.data import DataLoader

import loscar
from tests.harness.processes.commands import Processes
from tests.harness.protocol.session_engine import leader_of

pytestmark = pytest.mark.usefixtures("no_earlier_optimizers")

SITE = """
import sys, time, torch
from torch import nn

torch.manual_seed(0)
features = torch.randn(6000, 16)
labels = (features @ torch.randn(16, 4)).argmax(dim=1)
own = (labels[:5000] // 2 == int(sys.argv[1])).nonzero().flatten()
model = nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Linear(64, 4))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
step = 0
LOOP
    batch = own[torch.randint(len(own), (32,))]
    nn.functional.cross_entropy(model(features[batch]), labels[batch]).backward()
    optimizer.step()
    optimizer.zero_grad()
    step += 1
    time.sleep(float(sys.argv[2]))  # Stands for the computation.
model.eval()
print("accuracy", (model(features[5000:]).argmax(dim=1) == labels[5000:]).float().mean().item())
torch.save(model.state_dict(), f"site-{sys.argv[1]}.pt")
"""


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("loop", ["for _ in range(500):", "while step < 1200:"], ids=["for", "while"])
def test_faster_site_is_remembered_and_uses_the_final_model(processes: Processes, tmp_path: Path, loop: str) -> None:
    (tmp_path / "site_script.py").write_text(SITE.replace("LOOP", loop))
    server = processes.server("--min-workers", "2")
    sites = [
        processes.loscar("join", server.address, "--", sys.executable, "site_script.py", *arguments, cwd=tmp_path)
        for arguments in (("0", "0.01"), ("1", "0.03"))
    ]
    for site in sites:
        assert site.wait(200) == 0, site.err
        assert float(site.out.partition("accuracy")[2].split()[0]) > 0.85
    final = load_file(tmp_path / "loscar-model.safetensors")
    for index in range(2):
        torch.testing.assert_close(torch.load(tmp_path / f"site-{index}.pt"), final, rtol=0, atol=0)


DERIVING_SITE = """
import copy
average = copy.deepcopy(model)
best_loss = float("inf")
for step in range(300):
    batch = own[torch.randint(len(own), (32,))]
    nn.functional.cross_entropy(model(features[batch]), labels[batch]).backward()
    optimizer.step()
    model.zero_grad()
    with torch.no_grad():
        for averaged, parameter in zip(average.parameters(), model.parameters()):
            averaged.lerp_(parameter, 0.02)
    if step % 40 == 39:
        model.eval()
        loss = nn.functional.cross_entropy(model(features[own]), labels[own])
        if loss < best_loss:
            best_loss, best = loss, copy.deepcopy(model)
        model.train()
    time.sleep(0.01)
for derived in (average, best):
    print("accuracy", (derived(features[5000:]).argmax(dim=1) == labels[5000:]).float().mean().item())
"""


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_average_and_best_model_of_a_site_know_the_other_site_s_classes(processes: Processes, tmp_path: Path) -> None:
    (tmp_path / "site_script.py").write_text(SITE.partition("LOOP")[0] + DERIVING_SITE)
    command = "--link", "rtt=300ms", "--", sys.executable, "site_script.py"
    options = "--no-split-work", "--min-workers", "2", "--listen", "127.0.0.1:0", "--dashboard", "127.0.0.1:0"
    launch = processes.loscar("launch", *options, *command, "0", cwd=tmp_path)
    join = processes.loscar("join", launch.wait_for_join_url(200), "--name", "other", *command, "1", cwd=tmp_path)
    for site in (launch, join):
        assert site.wait(200) == 0, site.err
        average, best = (float(text.split()[0]) for text in site.out.split("accuracy")[1:])
        assert min(average, best) > 0.7, site.out


def take_step(model: nn.Module, optimizer: SGD) -> None:
    model(torch.randn(2, 3)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()


def test_length_of_a_loop_over_a_loader_is_reported(processes: Processes) -> None:
    with loscar.attach(processes.server("--min-workers", "1").address) as run:
        model = nn.Linear(3, 1)
        optimizer = SGD(model.parameters(), 0.1)
        loader: DataLoader[Any] = DataLoader(range(7))  # type: ignore[arg-type]
        for _epoch in range(3):
            for _ in loader:
                take_step(model, optimizer)
        assert not run.finished
        assert run.worker is not None
        assert run.worker.total_steps == 21
        model.eval()
        assert run.finished


def test_file_saved_before_an_unforeseen_end_gets_the_final_model(processes: Processes, tmp_path: Path) -> None:
    with loscar.attach(processes.server("--min-workers", "1", "--wire-dtype", "int4").address):
        model = nn.Linear(3, 1)
        optimizer = SGD(model.parameters(), 0.1)
        decisions = iter([False] * 5 + [True])
        while True:
            take_step(model, optimizer)
            torch.save(model.state_dict(), tmp_path / "last.pt")
            local_weight = model.weight.tolist()
            if next(decisions):
                break
    assert torch.load(tmp_path / "last.pt")["weight"].tolist() == model.weight.tolist() != local_weight


def test_file_saved_at_the_end_of_an_explicit_loop_gets_the_final_model(processes: Processes, tmp_path: Path) -> None:
    model = nn.Linear(3, 1)
    optimizer = SGD(model.parameters(), 0.1)
    address = processes.server("--min-workers", "1", "--wire-dtype", "int4").address
    weights = []
    with loscar.join(address, model, optimizer=optimizer):
        for step in range(2):
            take_step(model, optimizer)
            torch.save(model.state_dict(), tmp_path / f"{step}.pt")
            weights.append(model.weight.tolist())
    assert torch.load(tmp_path / "0.pt")["weight"].tolist() == weights[0]
    assert torch.load(tmp_path / "1.pt")["weight"].tolist() == model.weight.tolist() != weights[1]


def test_values_that_a_script_writes_during_a_loan_replace_the_local_ones(processes: Processes) -> None:
    model = nn.Sequential(nn.Linear(3, 2), nn.BatchNorm1d(2))
    optimizer = SGD(model.parameters(), 0.1)
    linear, norm = model
    with loscar.join(processes.server("--min-workers", "1").address, model, optimizer=optimizer) as session:
        linear.weight.data.fill_(5)
        loan = leader_of(session).synchronizer.loan
        loan.begin()
        assert linear.weight.max() < 1
        linear.weight.data[0] = 0
        norm.running_mean = torch.ones(2)
        loan.end()
        assert linear.weight.tolist() == [[0] * 3, [5] * 3]
        assert norm.running_mean.tolist() == [1, 1]


def fine_tune_head(model: nn.Module) -> None:
    other = SGD(model.parameters(), 0.01)
    for _ in range(3):
        model(torch.randn(2, 3)).sum().backward()
        other.step()


def test_use_of_the_model_before_a_further_stage_does_not_end_the_run(processes: Processes) -> None:
    with loscar.attach(processes.server("--min-workers", "1").address) as run:
        model = nn.Linear(3, 1)
        optimizer = SGD(model.parameters(), 0.1)
        for _ in range(5):
            take_step(model, optimizer)
        model.eval()
        assert not run.finished
        fine_tune_head(model)
        model.eval()
        assert run.finished


@pytest.mark.parametrize(
    ("schedule", "is_annealed"),
    [(lambda step: min(1, (step + 1) / 5), True), (lambda _: 1, False)],
    ids=["cut off", "constant"],
)
def test_schedule_that_a_limit_cuts_off_is_annealed(
    processes: Processes, schedule: Callable[[int], float], is_annealed: bool
) -> None:
    used_rates = []

    class RecordingSgd(SGD):
        def step(self, closure: Any = None) -> Any:
            used_rates.append(self.param_groups[0]["lr"])
            return super().step(closure)

    model = nn.Linear(3, 1)
    optimizer = RecordingSgd(model.parameters(), 0.01)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, schedule)
    with loscar.attach(processes.server("--min-workers", "1", "--max-steps", "100").address, exit_on_finish=True):
        for _ in range(10**9):
            take_step(model, optimizer)
            assert optimizer.param_groups[0]["lr"] == scheduler.get_last_lr()[0]
            scheduler.step()
    assert used_rates[75] == 0.01
    assert used_rates[99] == pytest.approx(0.001 if is_annealed else 0.01)
