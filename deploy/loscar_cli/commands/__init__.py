"""The subcommands of `loscar`, one per module, and their shared helpers.

A command's module defines `add_arguments(parser)` and `run(args)`, which returns the exit code. To add a command, write
its module and add it to `COMMANDS`. Only the requested command's module is imported, and heavy imports belong inside
`run`, so that `loscar --help` is fast and does not need PyTorch.
"""

from __future__ import annotations

import os
from argparse import Namespace

COMMANDS = {
    "run": "train with a server and several workers on this machine",
    "simulate": "simulate a run in one process, with a simulated clock",
    "plan": "estimate which settings hide a link's latency, and their cost",
    "compare": "compare LOSCAR's variants and baselines over several seeds",
    "report": "write an HTML report with plots of one or more runs",
    "server": "run a parameter server",
    "worker": "run a worker",
    "status": "show the status of a running server",
    "stop": "stop a run for all its workers",
    "fetch": "download the global model from a server into a file",
    "link": "run the link emulator as a standalone proxy",
    "loadtest": "measure a server under the load of many synthetic workers",
    "evaluate": "evaluate a saved model on the task's test data",
    "invite": "create or revoke a join URL for another machine",
    "doctor": "check for common setup problems",
}
"""Maps each command, which is also the name of its module, to its help line."""

LAB_COMMANDS = frozenset({"simulate", "plan", "compare", "report", "link", "loadtest", "evaluate"})
"""The commands whose modules are in `loscar_lab.commands`."""


def silence_grpc_log() -> None:
    """Silence gRPC's log, which repeats a client error for every attempt. Call this before importing grpc."""
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")


def download_task_data(args: Namespace) -> None:
    """Download the data of the task selected by `--task` into `--data-dir`, unless it is already there."""
    from loscar.tasks import download_task

    download_task(args.task, args.data_dir)
