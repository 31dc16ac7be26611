"""The subcommands of `loscar`, one per module, and their shared helpers.

A command's module defines `add_arguments(parser)` and `run(args)`, which returns the exit code. To add a command, write
its module and add it to `COMMAND_GROUPS`. Only the requested command's module is imported, and heavy imports belong
inside `run`, so that `loscar --help` is fast and does not need PyTorch.
"""

from __future__ import annotations

import os
from typing import NamedTuple


class Command(NamedTuple):
    """The help of one command.

    Attributes:
        summary: Line in the list of commands.
        main_options: Options that `--help` shows. The others appear only in `--help-all`.
        examples: Complete command lines.
        arguments: Text that follows the command's name in the usage line.
        reads_environment: Whether variables can set the options, as `loscar_cli.environment` describes.
    """

    summary: str
    main_options: tuple[str, ...]
    examples: tuple[str, ...]
    arguments: str = "[OPTIONS]"
    reads_environment: bool = False


COMMAND_GROUPS = {
    "training": {
        "launch": Command(
            "start training here, or also on SSH hosts with --hosts",
            main_options=(
                "--hosts",
                "--main-worker",
                "--detach",
                "--include",
                "--env",
                "--nat",
                "--workers",
                "--no-split-work",
                "--selection",
                "--method",
                "--run-name",
            ),
            examples=(
                "loscar launch -- python train.py --epochs 3",
                "loscar launch --hosts gpu1,me@box -- python train.py",
                "loscar launch --hosts gpu1,gpu2 --main-worker gpu1 --detach -- python train.py",
            ),
            arguments="[OPTIONS] -- COMMAND",
        ),
        "join": Command(
            "add this machine to a run",
            main_options=("--name", "--max-bandwidth", "--link", "--task"),
            examples=(
                "loscar join loscar://... -- python train.py",
                "loscar join loscar://... --task digits",
            ),
            arguments="[JOIN_URL] [OPTIONS] (-- COMMAND | --task NAME)",
            reads_environment=True,
        ),
        "status": Command(
            "show progress, workers and throughput",
            main_options=("--watch", "--verbose", "--json"),
            examples=("loscar status loscar://... --watch",),
            arguments="[JOIN_URL] [OPTIONS]",
        ),
        "logs": Command(
            "print the output of a host of this directory's run",
            main_options=("--follow",),
            examples=("loscar logs gpu1 --follow",),
            arguments="[HOST] [OPTIONS]",
        ),
        "fetch": Command(
            "download the current global model",
            main_options=("--output", "--json"),
            examples=("loscar fetch loscar://... --output model.safetensors",),
            arguments="[JOIN_URL] [OPTIONS]",
        ),
        "stop": Command(
            "finish the run on all workers",
            main_options=(),
            examples=("loscar stop loscar://...",),
            arguments="[JOIN_URL] [OPTIONS]",
        ),
    },
    "setup": {
        "server": Command(
            "run only the parameter server, for deployments",
            main_options=(
                "--listen",
                "--advertise",
                "--min-workers",
                "--split-work",
                "--selection",
                "--method",
                "--steps",
                "--duration",
                "--checkpoint-dir",
                "--resume",
                "--run-name",
                "--max-bandwidth",
                "--dashboard",
            ),
            examples=("loscar server --listen 0.0.0.0:50051 --min-workers 2 --split-work",),
            reads_environment=True,
        ),
        "doctor": Command(
            "check the installation and the connection",
            main_options=("--listen", "--task", "--json"),
            examples=("loscar doctor loscar://...",),
            arguments="[JOIN_URL] [OPTIONS]",
        ),
        "invite": Command(
            "create or revoke join URLs",
            main_options=("--name", "--expires", "--allow-stop", "--revoke"),
            examples=("loscar invite --name anna --expires 7d",),
            arguments="[DIR] [OPTIONS]",
        ),
    },
    "experiments": {
        "run": Command(
            "run a server and workers locally (default: a 30-second demo)",
            main_options=(
                "--task",
                "--workers",
                "--duration",
                "--link",
                "--slowdown",
                "--device",
                "--dashboard",
                "--output",
            ),
            examples=("loscar run --workers 2 --duration 1m --link rtt=50ms,rate=20mbit",),
        ),
        "compare": Command(
            "compare training methods with each other and with one machine",
            main_options=(
                "--method",
                "--task",
                "--workers",
                "--slowdown",
                "--link",
                "--duration",
                "--target-loss",
                "--lr",
                "--seeds",
                "--output",
            ),
            examples=("loscar compare --method paper,dppf --slowdown 1,1,2,4",),
        ),
        "report": Command(
            "save the dashboard of a recorded run as an HTML file",
            main_options=("--output",),
            examples=("loscar report runs/first --output first.html",),
            arguments="RUN [OPTIONS]",
        ),
        "simulate": Command(
            "simulate a run with many workers in one process",
            main_options=("--task", "--workers", "--duration", "--link", "--slowdown", "--step-time", "--output"),
            examples=("loscar simulate --workers 16 --duration 1m --step-time 200ms",),
        ),
        "loadtest": Command(
            "measure how many workers a server can handle",
            main_options=(
                "--workers",
                "--params",
                "--step-time",
                "--link",
                "--limit",
                "--duration",
                "--selection",
                "--method",
                "--shards",
                "--output",
            ),
            examples=("loscar loadtest --link 200ms --limit 500ms",),
            arguments="[JOIN_URL] [OPTIONS]",
        ),
        "evaluate": Command(
            "evaluate a saved model on a task's test data",
            main_options=("--task", "--data-dir", "--json"),
            examples=("loscar evaluate model.safetensors --task digits",),
            arguments="MODEL [OPTIONS]",
        ),
        "link": Command(
            "emulate a slow link in front of a server",
            main_options=("--to", "--listen"),
            examples=("loscar link rtt=100ms,rate=20mbit --to 127.0.0.1:50051",),
            arguments="[SPEC] --to HOST:PORT [OPTIONS]",
        ),
    },
}
"""The commands by group and name. A command's name is also the name of its module."""

LAB_COMMANDS = frozenset({"run", "simulate", "compare", "loadtest", "evaluate", "doctor"})
"""The commands whose modules are in `loscar_lab.commands`."""

UNIX_COMMANDS = frozenset({"launch", "logs", "server", "run", "loadtest", "link"})
"""The commands that do not run on native Windows."""


def silence_grpc_log(verbosity: str = "NONE") -> None:
    """Limit gRPC's log, which repeats an error for every connection attempt. Call this before importing grpc."""
    os.environ.setdefault("GRPC_VERBOSITY", verbosity)
