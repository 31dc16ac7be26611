"""Tests that a launched script's transforms and loader processes run no code of LOSCAR."""

from __future__ import annotations

import json
import multiprocessing
import sys
from pathlib import Path

import pytest

from tests.harness.processes.commands import Processes

pytestmark = [pytest.mark.slow, pytest.mark.timeout(200)]

SCRIPT = """
import json, sys, traceback, torch

class Transform(torch.nn.Module):
    def forward(self):
        names = [frame.name for frame in traceback.extract_stack()]
        return "_observe_call" in names, "loscar.session" in sys.modules

class Samples(torch.utils.data.Dataset):
    def __len__(self):
        return 3
    def __getitem__(self, index):
        return torch.rand(2), *Transform()()

if __name__ == "__main__":
    options = {"num_workers": 1, "multiprocessing_context": sys.argv[1]} if sys.argv[1] else {}
    model, seen = torch.nn.Linear(2, 1), []
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for epoch in range(2):
        for inputs, is_observed, is_attached in torch.utils.data.DataLoader(Samples(), **options):
            seen.append({"is_observed": bool(is_observed), "is_attached": bool(is_attached)})
            model(inputs).sum().backward()
            optimizer.step()
    print(json.dumps(seen))
"""


@pytest.mark.parametrize(
    ("start_method", "splits_work"),
    [("", True), ("fork", True), ("fork", False), ("spawn", True), ("forkserver", True)],
)
def test_transforms_are_not_observed(
    start_method: str, splits_work: bool, processes: Processes, tmp_path: Path
) -> None:
    if start_method not in ("", *multiprocessing.get_all_start_methods()):
        pytest.skip(f"this system has no {start_method}")
    (tmp_path / "train.py").write_text(SCRIPT)
    server = processes.server("--min-workers", "1", *(["--split-work"] if splits_work else []))
    worker = processes.loscar("join", server.address, "--", sys.executable, "train.py", start_method, cwd=tmp_path)
    assert worker.wait(150) == 0, worker.err
    seen = json.loads(worker.out)
    # The calls before the first step show which module is the model.
    # A newer Python's fork server imports the script first, so that its children are forks of an attached process.
    is_observed = [batch["is_observed"] for batch in seen]
    assert is_observed[1:] == [False] * 5
    assert start_method == "forkserver" or is_observed[0] == (start_method != "fork")
    if start_method == "spawn":
        assert not seen[-1]["is_attached"]
