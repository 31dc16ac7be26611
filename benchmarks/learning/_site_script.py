"""A site for `real_sites.py`: _site_script.py DATA_DIR PARTITION SITES SECONDS, in a directory named after its index.

The site would need SECONDS for all steps of the fastest one, and trains until the run ends.
"""

from __future__ import annotations

import json
import math
import sys
import time
from pathlib import Path

import loscar
from benchmarks.learning._scripts import report_progress
from benchmarks.learning.drift import STEPS, Problem
from loscar_lab.tasks.partition import BatchIterator, split_indices


def main(data: Path, partition: str, num_sites: int, duration_s: float) -> None:
    site, task = int(Path.cwd().name), Problem(data, "MNIST", "Adam")
    samples = split_indices(task.labels(), partition, num_sites, 0)[site]
    batches = BatchIterator(task.train, samples, task.batch_size, seed=0, slot=site)
    model = task.make_model(seed=0)
    optimizer = task.make_optimizer(model)
    report_progress(0)
    with loscar.join(None, model, optimizer=optimizer) as session:
        while not session.finished:
            time.sleep(duration_s / STEPS)
            optimizer.param_groups[0]["lr"] = task.lr * (1 + math.cos(math.pi * (session.progress or 0.0))) / 2
            task.loss(model, next(batches)).backward()
            optimizer.step()
            optimizer.zero_grad()
    Path("result.json").write_text(json.dumps({"loss": task.evaluate(model).loss}))


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2], int(sys.argv[3]), float(sys.argv[4]))
