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
    },
    "runs": {
        "runs": Command(
            "list the runs that were launched here",
            main_options=("--json", "--output"),
            examples=("loscar runs --json",),
        ),
        "status": Command(
            "show progress, workers and throughput",
            main_options=("--watch", "--verbose", "--json", "--output"),
            examples=("loscar status run-1", "loscar status loscar://... --watch"),
            arguments="[RUN|JOIN_URL] [OPTIONS]",
        ),
        "logs": Command(
            "print the output of a run or of one of its hosts",
            main_options=("--follow", "--output"),
            examples=("loscar logs run-1 gpu1 --follow",),
            arguments="[RUN] [HOST] [OPTIONS]",
        ),
        "attach": Command(
            "follow a run until it ends",
            main_options=("--output",),
            examples=("loscar attach run-1",),
            arguments="[RUN] [OPTIONS]",
        ),
        "pause": Command(
            "save a run and free its machines",
            main_options=("--output",),
            examples=("loscar pause run-1",),
            arguments="[RUN] [OPTIONS]",
        ),
        "resume": Command(
            "continue a run, even without its main host",
            main_options=("--detach", "--output"),
            examples=("loscar resume run-1",),
            arguments="[RUN] [OPTIONS]",
        ),
        "stop": Command(
            "finish the run on all workers",
            main_options=("--output",),
            examples=("loscar stop run-1", "loscar stop loscar://..."),
            arguments="[RUN|JOIN_URL] [OPTIONS]",
        ),
        "fetch": Command(
            "get a run's files, or its current model",
            main_options=("--output", "--json"),
            examples=("loscar fetch run-1", "loscar fetch loscar://... --output model.safetensors"),
            arguments="[RUN|JOIN_URL] [OPTIONS]",
        ),
        "report": Command(
            "save a run's dashboard, or compare runs, as an HTML file",
            main_options=("--output",),
            examples=("loscar report run-1 run-2", "loscar report runs/first --output first.html"),
            arguments="[RUN ...] [OPTIONS]",
        ),
        "rm": Command(
            "remove runs, here and on their hosts",
            main_options=("--yes", "--force", "--output"),
            examples=("loscar rm run-1 run-2",),
            arguments="[RUN ...] [OPTIONS]",
        ),
        "hosts": Command(
            "show the hosts' devices, jobs and disk use",
            main_options=("--hosts", "--json", "--output"),
            examples=("loscar hosts --hosts gpu1,me@box",),
        ),
        "clean": Command(
            "free environments and checkpoints, here and on the hosts",
            main_options=("--hosts", "--all", "--yes", "--force", "--output"),
            examples=("loscar clean --all",),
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

UNIX_COMMANDS = frozenset(
    {"launch", "logs", "attach", "pause", "resume", "rm", "hosts", "clean", "server", "run", "loadtest", "link"}
)
"""The commands that do not run on native Windows."""


def silence_grpc_log(verbosity: str = "NONE") -> None:
    """Limit gRPC's log, which repeats an error for every connection attempt. Call this before importing grpc."""
    os.environ.setdefault("GRPC_VERBOSITY", verbosity)
