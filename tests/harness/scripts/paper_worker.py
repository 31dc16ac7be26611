"""A worker process for the comparison with the paper. Usage: `paper_worker.py JOBS.json`.

JOBS is a list of objects with the keys address, name, slot, workers, local, overlap, is_mixvr, seed and out. The worker
joins each run in turn and saves its final parameters and step count to `out`. The runs share a process only to import
torch once: each has its own session, server and model.
"""

from __future__ import annotations

import json
import sys
from functools import partial

import numpy as np
import torch

import loscar
from loscar.optim.mixvr import MixVR
from loscar_lab.tasks import load_task
from loscar_lab.tasks.partition import BatchIterator, partition
from tests.harness.scripts.tiny_task import PlainSgd


def main(path: str) -> None:
    torch.set_num_threads(1)
    task = load_task("digits")
    with open(path, encoding="utf-8") as file:
        jobs = json.load(file)
    for job in jobs:
        model = task.make_model(job["seed"])
        optimizer = PlainSgd(list(model.parameters()), task.lr)
        indices = partition(task.labels(), "iid", job["workers"], job["slot"], job["seed"])
        batches = BatchIterator(task.train, indices, task.batch_size, seed=job["seed"], slot=job["slot"])
        schedule = {} if job["is_mixvr"] else {"local_steps": job["local"], "overlap_steps": job["overlap"]}
        losses = (partial(task.loss, model, batch) for batch in batches)
        mixvr = MixVR(model, lr=task.lr, minibatch=partial(next, losses)) if job["is_mixvr"] else None
        with loscar.join(job["address"], model, name=job["name"], slot=job["slot"], **schedule) as session:
            while not session.finished and (mixvr is None or mixvr.synchronize(session)):
                if mixvr is not None:
                    loss = mixvr.step(next(losses))
                else:
                    loss = next(losses)()
                    loss.backward()
                    optimizer.step()
                    optimizer.zero_grad()
                session.step(loss=loss)
        vector = torch.nn.utils.parameters_to_vector(model.parameters()).detach()
        np.save(job["out"], np.concatenate([vector.numpy(), [session.steps]]))


if __name__ == "__main__":
    main(sys.argv[1])
