"""Tells a script whether its process is the run's main worker, before, during and after its training."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import psutil

from loscar_core.project.script_report import read_reports

_is_main = True


def record_role(*, is_main: bool) -> None:
    """Remember what the supervisor or the server has said about this process."""
    global _is_main
    _is_main = is_main


def inherit_role(directory: Path) -> bool:
    """Adopt the role of an ancestor that has joined, and return whether there is one. A fork server passes none on."""
    roles = {report.pid: report.is_main for report in read_reports(directory) if report.joined_ns}
    with suppress(psutil.Error):  # The system may hide the processes of other users.
        for ancestor in psutil.Process().parents():
            if ancestor.pid in roles:
                record_role(is_main=roles[ancestor.pid])
                return True
    return False


def is_main_worker() -> bool:
    """Return whether the evaluations, logs and files of this process are the run's.

    A run that splits a script's work has one main worker: the launching machine, a deployment's first worker, or on a
    bare server the worker that `--main-worker` names or else the first to join. The other workers only have to train.
    The trainers of Transformers and Lightning need no such call. In any other run, and without a run, the result is
    True.

    Under `loscar launch` and `loscar join`, the result is known from the script's first line, unless a bare server has
    no main worker yet. Otherwise it is True until the script has joined.

    Code that only the main worker runs must leave PyTorch's random numbers alone, or the machines shuffle differently.
    Even a `DataLoader` without shuffling draws one, so evaluate within `torch.random.fork_rng`.

    Example:
        >>> for epoch in range(2):
        ...     loss = train_step()
        ...     if loscar.is_main_worker():
        ...         with torch.random.fork_rng(), torch.no_grad():
        ...             losses = [loss_fn(model(inputs), targets) for inputs, targets in loader]
    """
    import torch  # noqa: F401  # A launched script receives its role when it imports PyTorch.

    return _is_main
