"""Worker process of a chaos run that splits work: an attached training loop with an audit log.

It appends the number of each micro-batch that it computes to the file `NAME.computed`.
"""

from __future__ import annotations

import time
from itertools import count
from pathlib import Path
from typing import Any

import torch
from torch import nn

import loscar
from loscar._join import internal_join_options
from loscar_cli import log_format
from loscar_cli.launch.processes import init_child_process
from loscar_lab.tasks import load_task
from loscar_lab.tasks.partition import BatchIterator, partition
from tests.harness.processes.chaos_run.audit_log import AuditLog

ACCUMULATION = 2


class AuditedSgd(torch.optim.Optimizer):
    """SGD that records its updates from within the step, because the session merges in the hooks around it."""

    def __init__(self, model: nn.Module, lr: float, audit_log: AuditLog) -> None:
        super().__init__(model.parameters(), {"lr": lr})
        self._audit_log = audit_log

    @torch.no_grad()
    def step(self) -> None:
        self._audit_log.before_step()
        (group,) = self.param_groups
        for parameter in group["params"]:
            if parameter.grad is not None:
                parameter.sub_(parameter.grad, alpha=group["lr"])
        self._audit_log.after_step()


def train(server: str, name: str, seed: int, step_time: float, folder: str, **_: Any) -> None:
    task = load_task("digits")
    model = task.make_model(seed)
    batches = BatchIterator(task.train, partition(task.labels(), "iid", 1, 0, seed), task.batch_size, seed=seed)
    audit_log = AuditLog(Path(folder), name, model)
    optimizer = AuditedSgd(model, task.lr, audit_log)
    with (
        Path(folder, f"{name}.computed").open("a", buffering=1) as computed,
        internal_join_options(observer=audit_log),
        # This option precedes the worker's own settings on its command line.
        loscar.attach(server, name=name, exit_on_finish=True, metadata={"exit-with-parent": None}) as run,
    ):
        for number in count():
            batch = next(batches)
            if loscar.should_compute():
                (task.loss(model, batch) / ACCUMULATION).backward()
                print(number, file=computed)
                time.sleep(step_time)
            if number % ACCUMULATION == ACCUMULATION - 1:
                optimizer.step()
                optimizer.zero_grad()
    assert run.session is not None
    audit_log.close(run.session)


if __name__ == "__main__":
    log_format.configure("info", "text")
    train(**init_child_process())
