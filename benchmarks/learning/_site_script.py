"""One of two sites for `two_sites.py`: _site_script.py PARTITION STEPS SECONDS, in the directory 0 or 1."""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path

import torch

import loscar
from benchmarks.learning._scripts import report_progress
from loscar_lab.tasks import load_task

BATCH_SIZE = 32


def main(partition: str, steps: int, duration_s: float) -> None:
    site, task = int(Path.cwd().name), load_task("digits")
    owners = task.train.targets // 5 if partition == "by-label" else torch.arange(len(task.train)) % 2
    rows = (owners == site).nonzero().flatten()
    model = task.make_model(seed=0)
    optimizer = torch.optim.Adam(model.parameters(), 3e-3)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps)
    torch.manual_seed(site)
    report_progress(0)
    with loscar.join(None, model, optimizer=optimizer):
        for _ in range(steps):
            time.sleep(duration_s / steps)
            task.loss(model, task.train.take(rows[torch.randint(len(rows), (BATCH_SIZE,))])).backward()
            optimizer.step()
            schedule.step()
            optimizer.zero_grad()
    Path("result.json").write_text(json.dumps({"loss": task.evaluate(model).loss}))


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), float(sys.argv[3]))
