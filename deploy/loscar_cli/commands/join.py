"""`loscar join`: adds this machine to a run, with the user's own training command or a built-in task."""

from __future__ import annotations

import logging
import sys
from argparse import ArgumentParser, Namespace
from pathlib import Path

from loscar._runner.config import WorkerOptions, parse_metadata
from loscar_cli import log_format, options
from loscar_cli.commands import silence_grpc_log
from loscar_cli.extras import require_torch
from loscar_cli.interrupts import exit_on_interrupt
from loscar_cli.stdio import best_effort_stream
from loscar_core.errors import ConfigError
from loscar_core.options import DEFAULT_SERVER

log = logging.getLogger("loscar")

SESSION_OPTIONS = ("slot", "local_steps", "sync_interval", "overlap_steps", "metadata")
NETWORK_OPTIONS = ("connect_timeout", "server_timeout", "max_bandwidth")
"""Worker options that also apply to a command, as arguments of `loscar.join` and of `NetworkOptions`."""


def add_arguments(parser: ArgumentParser) -> None:
    options.add_server_address(parser)
    options.add_training_command(parser)
    options.add_extra_buffers_option(parser)
    options.add_dataclass_options(parser, WorkerOptions, exclude=(*options.TASK_OPTIONS, "batch_size", "server"))
    parser.add_argument("--run-name", metavar="NAME", help="join only the run with this name")
    text = "terminate COMMAND when the run finishes; for loops that never end by themselves"
    parser.add_argument("--exit-on-finish", action="store_true", help=text)
    text = "write the final metrics and a log of the rounds into this run directory"
    parser.add_argument("--output", metavar="DIR", type=Path, help=text)
    options.add_monitoring_options(parser)
    options.add_task_options(parser)
    parser.set_defaults(task=None)  # A worker must never train the demo by accident.
    options.add_client_security(parser)


def run(args: Namespace) -> int:
    options.reject_empty("JOIN_URL", args.server)
    if args.command:
        return _run_command(args)
    for name in ("exit_on_finish", "workers", "extra_buffers"):
        if getattr(args, name):
            raise ConfigError(f"{options.to_flag(name)} applies only to a command, not to a task")
    if args.task is None:
        raise ConfigError("a worker needs a command or --task").with_hint(
            "add `-- python train.py` to run your training script, or `--task digits` to train the demo"
        )
    log_format.set_context(role="worker")
    sys.stdout = best_effort_stream(sys.stdout)
    with exit_on_interrupt():
        require_torch()
        silence_grpc_log()
        from loscar._join import default_name
        from loscar._runner.process import run_worker
        from loscar.session import Session
        from loscar.tasks import download_task
        from loscar_cli.monitor.prometheus import open_metrics_endpoint
        from loscar_cli.run_dir.writer import RunDirectory
        from loscar_core.protocol.config import run_id_from_name
        from loscar_proto.formats.model_file import read_end_marker

    if args.download:
        download_task(args.task, args.data_dir)
    values = options.read_dataclass_options(WorkerOptions, args)
    values["name"] = values["name"] or default_name()
    # A worker that restarts after the run has finished must not write to the completed run directory.
    run_finished = values["save_model"] is not None and read_end_marker(values["save_model"])
    if args.output is not None and not (run_finished and RunDirectory.is_complete(args.output)):
        run_dir = RunDirectory(args.output, resume=True)
        if not run_dir.config.exists():  # A server on the same machine may have written it.
            run_dir.write_options(args)
        values["result"] = run_dir.worker_result(values["name"])
        values["rounds_log"] = run_dir.worker_rounds(values["name"])
    if args.exit_with_parent:  # The parent stops the server at the same time, so nothing could be sent.
        values["drain_timeout_s"] = 0.0
    run_id = run_id_from_name(args.run_name) if options.reject_empty("--run-name", args.run_name) else b""
    worker = WorkerOptions(
        **values, tls_ca=args.tls_ca, insecure=args.insecure, token=options.read_token(args), run_id=run_id
    )
    log_format.set_context(worker=values["name"])
    if run_id:
        log_format.set_context(run=args.run_name, run_id=run_id.hex())

    def on_join(session: Session) -> None:
        log_format.set_context(worker=session.name, run=session.status.run_name, run_id=session.status.run_id)

    with open_metrics_endpoint(options.reject_empty("--metrics", args.metrics)) as endpoint:
        metrics = None
        if endpoint is not None:
            from loscar.metrics import WorkerMetrics

            metrics = WorkerMetrics()
            endpoint.registry.register(metrics)
            log.info("metrics at http://%s/metrics", endpoint.address)
        return run_worker(worker, metrics, on_join)


def _run_command(args: Namespace) -> int:
    """Wait for the server, run the user's training command as its worker, and return the command's exit code."""
    options.check_training_command(args.command)
    task_only = {name for name in ("output", "download") if getattr(args, name) not in (None, False)}
    given = options.explicit_options(WorkerOptions, args).keys() | task_only
    if unsupported := given - {*SESSION_OPTIONS, *NETWORK_OPTIONS, "server", "name", "save_model"}:
        raise ConfigError(f"{options.to_flag(min(unsupported))} applies only to a task, not to a command")
    with exit_on_interrupt():
        require_torch()
        silence_grpc_log()
        from loscar_cli.launch.run_monitor import monitor_run
        from loscar_cli.launch.script import ScriptOptions, ScriptWorkers
        from loscar_cli.monitor.prometheus import open_metrics_endpoint
        from loscar_proto.rpc.address import LAUNCH_DIR, find_default_server, parse_address, parse_servers
        from loscar_proto.system import event_loops

    join = options.read_dataclass_options(WorkerOptions, args, *SESSION_OPTIONS)
    join |= {
        "extra_buffers": args.extra_buffers or [],
        "metadata": parse_metadata(join["metadata"]),
        "run_name": options.reject_empty("--run-name", args.run_name),
    }
    network = options.read_dataclass_options(WorkerOptions, args, *NETWORK_OPTIONS)
    network |= {"tls_ca": None if args.tls_ca is None else str(args.tls_ca), "insecure": args.insecure}
    security = options.read_client_security(args)
    servers = args.server or find_default_server() or DEFAULT_SERVER
    if servers.startswith("@"):  # The script may change its directory.
        servers = f"@{Path(servers[1:]).absolute()}"
    with open_metrics_endpoint(options.reject_empty("--metrics", args.metrics)) as probe:
        metrics = None if probe is None else parse_address(probe.address, "--metrics")
    script = ScriptOptions(
        command=args.command,
        name=options.reject_empty("--name", args.name),
        num_workers=options.read_workers(args) or (None if args.slot is None else 1),
        model_path=args.save_model,
        log_dir=LAUNCH_DIR,
        log_level=args.log_level,
        environment={"LOSCAR_JOIN": servers, "LOSCAR_TOKEN": options.read_token(args) or ""},
        join=join,
        network=network,
        metrics=metrics,
        exit_on_finish=args.exit_on_finish,
    )
    workers = ScriptWorkers(script)
    first_shard = parse_servers(args.server)[0]

    async def train() -> int:
        async with monitor_run(first_shard, security, network["connect_timeout_s"]) as monitor:
            config = monitor.status.config
            with workers.started(int(config["seed"]) if config["split_work"] else None, monitor):
                return await workers.train(monitor)

    return event_loops.run(train())
