"""`loscar join`: adds this machine to a run, by running a training command as its worker."""

from __future__ import annotations

import asyncio
import math
import os
import signal
from argparse import SUPPRESS, ArgumentParser, Namespace
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from loscar_cli import log_format, options
from loscar_cli.commands import silence_grpc_log
from loscar_cli.extras import require_torch
from loscar_cli.interrupts import exit_on_interrupt
from loscar_cli.worker_options import TASK_SCRIPT, TaskOptions, WorkerOptions, parse_metadata
from loscar_core.errors import ConfigError, LoscarError
from loscar_core.options import DEFAULT_SERVER
from loscar_core.server.status import RunStatus

SESSION_OPTIONS = ("slot", "local_steps", "sync_interval", "overlap_steps", "metadata")
NETWORK_OPTIONS = ("connect_timeout", "server_timeout", "max_bandwidth")
"""The options that become arguments of `loscar.join` and of `NetworkOptions`."""

SHARED_VARIABLES = frozenset({"data_dir", "seed", "output"})
"""Options of tasks whose variables the library or the server reads too, so they may be set beside a command."""

EXIT_GRACE_S = 30.0


def add_arguments(parser: ArgumentParser) -> None:
    options.add_server_address(parser)
    options.add_training_command(parser)
    options.add_extra_buffers_option(parser)
    options.add_dataclass_options(parser, WorkerOptions, exclude=("server",))
    parser.add_argument("--run-name", metavar="NAME", help="join only the run with this name")
    text = "terminate COMMAND when the run finishes; for loops that never end by themselves"
    parser.add_argument("--exit-on-finish", action="store_true", help=text)
    # A script may exit with any status, so a supervising process learns of LOSCAR's errors through this directory.
    parser.add_argument("--failure-dir", type=Path, help=SUPPRESS)
    parser.add_argument("--unattended", action="store_true", help=SUPPRESS)  # Nobody would stop a script that hangs.
    parser.add_argument("--copy-dir", type=Path, help=SUPPRESS)  # This host backs up the run's main host.
    options.add_log_format_option(parser)
    options.add_muted_option(parser)
    group = parser.add_argument_group(f"arguments of `python -m {TASK_SCRIPT}`, which --task runs as COMMAND")
    options.add_dataclass_options(group, TaskOptions)
    parser.set_defaults(task=None, download=None)  # A worker must never train the demo by accident.
    options.add_client_security(parser)


def _read_command(args: Namespace) -> list[str]:
    """Return the words after `--`, or the command that `--task` abbreviates. Raises ConfigError unless one is given."""
    from loscar_cli.launch.script import task_command

    if not args.command:
        if args.task is None:
            raise ConfigError("a worker needs a command or --task").with_hint(
                "add `-- python train.py` to run your training script, or `--task digits` to train the demo"
            )
        return task_command(TaskOptions(**options.read_dataclass_options(TaskOptions, args)))
    given = options.explicit_options(TaskOptions, args).keys()
    if unused := (given & args.from_environment) - SHARED_VARIABLES:
        raise ConfigError(f"{options.to_flag(min(unused))} is for tasks, not for a training command").with_hint(
            "remove the variable, and put all of the script's arguments into the command"
        )
    if misplaced := given - args.from_environment:
        raise ConfigError(f"{options.to_flag(min(misplaced))} is a script's argument, but precedes `--`").with_hint(
            "put it at the end of the command if your script accepts it, and otherwise remove it"
        )
    options.check_training_command(args.command)
    return list(args.command)


def _read_network_options(args: Namespace) -> dict[str, Any]:
    """Return the arguments of `NetworkOptions` that the user has given. The script may choose the others."""
    network: dict[str, Any] = {}
    for name in options.explicit_options(WorkerOptions, args).keys() & NETWORK_OPTIONS:
        network |= options.read_dataclass_options(WorkerOptions, args, name)
    if args.tls_ca is not None:
        network["tls_ca"] = str(args.tls_ca)
    if args.insecure:
        network["insecure"] = True
    return network


def _check_against_run(args: Namespace, worker: WorkerOptions, config: Mapping[str, Any]) -> None:
    """Raise ConfigError if the run's settings `config` would leave one of this machine's options without effect."""
    if args.command and config["split_work"] and options.parse_int("--seed", args.seed) != config["seed"]:
        options.reject_given(args, ["seed"], f"must be the seed of the run, {config['seed']}, or be left out")
    local_steps, overlap_steps = (getattr(args, name) or config[name] for name in ("local_steps", "overlap_steps"))
    if (local_steps != "auto" or overlap_steps == "auto") and worker.sync_interval_s != config["sync_interval"]:
        reason = "is the server's, unless --overlap-steps is a number and --local-steps is auto"
        options.reject_given(args, ["sync_interval"], reason)


def _find_max_silence_s(status: RunStatus, server_timeout_s: float) -> float:
    """Return how long an unattended script may outlive its server. Without split work, its own results matter."""
    if status.phase != "finished":
        return server_timeout_s + EXIT_GRACE_S
    return EXIT_GRACE_S if status.config["split_work"] else math.inf


def run(args: Namespace) -> int:
    """Wait for the server, run the training command as its worker, and return the command's exit code."""
    options.reject_empty("JOIN_URL", args.server)
    log_format.set_context(role="worker", worker=args.name)
    with exit_on_interrupt():
        require_torch()
        silence_grpc_log()
        from loscar_cli.launch.run_monitor import monitor_run
        from loscar_cli.launch.script import ScriptOptions, ScriptWorkers
        from loscar_cli.launch.traffic_log import TrafficLog
        from loscar_core.project.script_report import FailureRecord
        from loscar_core.protocol.config import run_id_from_name
        from loscar_core.system import event_loops
        from loscar_core.system.private_files import make_private_dir
        from loscar_proto.rpc.address import LAUNCH_DIR, find_default_server, parse_servers

    command = _read_command(args)
    worker = WorkerOptions(**options.read_dataclass_options(WorkerOptions, args))
    if (options.read_workers(args) or 1) > 1:
        options.reject_given(args, ["slot"], "is one worker's index, so it cannot be combined with several --workers")
    if options.reject_empty("--run-name", args.run_name):
        log_format.set_context(run=args.run_name, run_id=run_id_from_name(args.run_name).hex())
    join = options.read_dataclass_options(WorkerOptions, args, *SESSION_OPTIONS)
    join |= {
        "extra_buffers": args.extra_buffers or [],
        "metadata": parse_metadata(join["metadata"]),
        "run_name": args.run_name,
    }
    security = options.read_client_security(args)
    servers = args.server or find_default_server() or DEFAULT_SERVER
    if servers.startswith("@"):  # The script may change its directory.
        servers = f"@{Path(servers[1:]).absolute()}"
    is_single_worker = worker.slot is not None or args.device != "auto"
    script = ScriptOptions(
        command=command,
        name=worker.name,
        num_workers=options.read_workers(args) or (1 if is_single_worker else None),
        model_path=args.save_model,
        log_dir=LAUNCH_DIR,
        log_level=args.log_level,
        environment={"LOSCAR_JOIN": servers, "LOSCAR_TOKEN": options.read_token(args) or ""},
        join=join,
        link=worker.link,
        network=_read_network_options(args),
        exit_on_finish=args.exit_on_finish,
        failure_dir=args.failure_dir,
    )
    workers = ScriptWorkers(script)
    shards = parse_servers(args.server)

    async def train() -> int:
        async with monitor_run(shards[0], security, worker.connect_timeout_s) as monitor:
            log_format.set_context(run=monitor.status.run_name, run_id=monitor.status.run_id)
            monitor.is_muted = args.muted
            monitor.traffic_log = TrafficLog(len(shards))
            config = monitor.status.config
            _check_against_run(args, worker, config)
            with suppress(OSError):  # A script can also train in a read-only directory.
                make_private_dir(LAUNCH_DIR)
            seed = int(config["seed"]) if config["split_work"] else None
            with workers.started(seed, monitor), ExitStack() as stack:
                if args.copy_dir is not None:
                    from loscar_cli.hosts.remote.workspace import COPY_KEY_VARIABLE
                    from loscar_cli.hosts.run_copy import CopyKeeper

                    keeper = CopyKeeper(shards[0], os.environ[COPY_KEY_VARIABLE], args.copy_dir)
                    stack.callback(asyncio.create_task(keeper.run(lambda: monitor.silence_s)).cancel)
                training = asyncio.create_task(workers.train(monitor))
                while args.unattended and not (await asyncio.wait([training], timeout=1.0))[0]:
                    if monitor.silence_s > _find_max_silence_s(monitor.status, worker.server_timeout_s):
                        workers.stop(signal.SIGTERM)
                return await training

    try:
        return event_loops.run(train())
    except LoscarError as error:
        workers.record_failure(FailureRecord(error.exit_code, str(error)))
        raise
