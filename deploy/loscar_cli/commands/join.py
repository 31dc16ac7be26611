"""`loscar join`: adds this machine to a run, with the user's own training command or a built-in task."""

from __future__ import annotations

import logging
import sys
from argparse import ArgumentParser, Namespace
from pathlib import Path

from loscar._runner.config import WorkerOptions
from loscar_cli import log_format, options
from loscar_cli.commands import download_task_data, silence_grpc_log
from loscar_cli.extras import require_torch
from loscar_cli.interrupts import exit_on_interrupt
from loscar_cli.stdio import best_effort_stream
from loscar_core.errors import ConfigError

log = logging.getLogger("loscar")


def add_arguments(parser: ArgumentParser) -> None:
    options.add_server_address(parser)
    options.add_training_command(parser)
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
    if args.command and not args.command[0].strip():
        raise ConfigError("the command after `--` is empty").with_hint(
            "name a program, as in `-- python train.py`, and check that the shell variables in the command are set"
        )
    if args.command:
        from loscar_cli.launch.script import run_command

        return run_command(args)
    if args.exit_on_finish:
        raise ConfigError("--exit-on-finish applies only to a command, not to a task")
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
        from loscar_cli.monitor.prometheus import open_metrics_endpoint
        from loscar_cli.run_dir.writer import RunDirectory
        from loscar_core.protocol.config import run_id_from_name
        from loscar_proto.formats.model_file import read_end_marker

    if args.download:
        download_task_data(args)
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
    if worker.name is not None:
        log_format.set_context(worker=worker.name)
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
