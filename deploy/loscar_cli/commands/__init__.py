"""The commands of `loscar`, one module each, and their common helpers.

A command's module has `declare(parser)`, which adds its options, and `run(args)`, which does the work and returns the
exit code. To add a command, write its module and add a line to `COMMANDS`. Only the module of the command that is asked
for is imported, and `run` imports what it needs, so that `loscar --help` answers at once and needs no torch.
"""

from __future__ import annotations

import os
from argparse import Namespace

COMMANDS = {
    "run": "a whole run on this machine; without options the main job",
    "simulate": "the same protocol under a virtual clock, in one process",
    "plan": "which settings hide a link, and what they cost",
    "compare": "LOSCAR's variants and other methods side by side, with their spread",
    "report": "a page with pictures of one or several runs",
    "server": "one parameter server",
    "worker": "one worker",
    "status": "what a running server is doing",
    "stop": "end a run for all its workers",
    "fetch": "the model of a running server, or of one whose run is over, as a file",
    "link": "the link emulator on its own",
    "loadtest": "measure a server under many synthetic workers",
    "evaluate": "a saved model on the task's test data",
    "invite": "a ticket for another machine, or the end of one",
    "doctor": "looks for what usually goes wrong, and names it",
}
"""The modules' names, with one line of help each."""

LAB_COMMANDS = frozenset({"simulate", "plan", "compare", "report", "link", "loadtest", "evaluate"})
"""The commands whose modules are in `loscar_lab.commands`."""


def silence_grpc_log() -> None:
    """Silence gRPC's own log, which repeats each client error for every attempt. Call it before grpc is imported."""
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")


def download_task_data(args: Namespace) -> None:
    """Fetch the task's data where they are missing."""
    from loscar.tasks import download_task

    download_task(args.task, args.data_dir)
