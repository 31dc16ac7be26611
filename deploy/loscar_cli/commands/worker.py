"""`loscar worker`: runs one worker, which trains a task or wraps the user's own training command."""

from __future__ import annotations

import json
import logging
import os
import sys
import tempfile
from argparse import ArgumentParser, ArgumentTypeError, Namespace
from pathlib import Path
from typing import Any

from loscar._runner.config import WorkerOptions, parse_metadata
from loscar_cli import log_format, options
from loscar_cli.commands import download_task_data, silence_grpc_log
from loscar_cli.extras import require_torch
from loscar_cli.interrupts import exit_on_interrupt
from loscar_cli.stdio import best_effort_stream
from loscar_core.errors import ConfigError
from loscar_core.options import DEFAULT_SERVER

log = logging.getLogger("loscar")


COMMAND_OPTIONS = ("server", "name", "slot", "local_steps", "sync_interval", "overlap_steps", "metadata")
NETWORK_OPTIONS = ("connect_timeout", "server_timeout", "max_bandwidth")
"""Worker options that also apply to `loscar worker -- COMMAND`, as arguments of `join` and of `NetworkOptions`."""


def add_arguments(parser: ArgumentParser) -> None:
    text = "training command; the model that its PyTorch optimizer trains joins the run"
    parser.add_argument("command", nargs="*", default=[], type=_reject_join_url, metavar="-- COMMAND", help=text)
    options.add_dataclass_options(parser, WorkerOptions, exclude=(*options.TASK_OPTIONS, "batch_size"))
    parser.add_argument("--run-name", metavar="NAME", help="join only the run with this name")
    text = "split the data of COMMAND's shuffling DataLoader among the workers; all need the same dataset"
    parser.add_argument("--split-data", action="store_true", help=text)
    text = "terminate COMMAND when the run finishes; for loops that never end by themselves"
    parser.add_argument("--exit-on-finish", action="store_true", help=text)
    text = "write the final metrics and a log of the rounds into this run directory"
    parser.add_argument("--output", metavar="DIR", type=Path, help=text)
    options.add_monitoring_options(parser)
    options.add_task_options(parser)
    parser.set_defaults(task=None)  # A worker must never train the demo by accident.
    options.add_client_security(parser)


def _reject_join_url(text: str) -> str:
    if text.startswith("loscar://"):
        raise ArgumentTypeError("pass a join URL with --join")
    return text


def run(args: Namespace) -> int:
    if args.command and not args.command[0].strip():
        raise ConfigError("the command after `--` is empty").with_hint(
            "name a program, as in `-- python train.py`, and check that the shell variables in the command are set"
        )
    if args.command:
        return run_command(args)
    for name in ("split_data", "exit_on_finish"):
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


def run_command(args: Namespace) -> int:
    """Run the user's training command, set up to join the run at its first optimizer step. Return its exit code.

    Raises:
        ConfigError: If an option does not apply to commands, the command cannot be started, or it exits successfully
            without having joined.
    """
    require_torch()
    from loscar._attach import startup
    from loscar._attach.attach import no_optimizer_step_error
    from loscar._attach.script_process import ATTACH_ENV_VAR
    from loscar._attach.script_report import FinalModelRecord
    from loscar_cli.script_environment import MISSING_HOOK_HINT, startup_settings, warn_about_missing_hook
    from loscar_cli.script_result import log_final_model, resolve_model_path
    from loscar_proto.system.claims import try_claim
    from loscar_proto.system.processes import forward_signal, start_command, to_exit_status
    from loscar_proto.system.signals import ShutdownSignalHandler

    task_only = {name for name in ("output", "metrics", "download") if getattr(args, name) not in (None, False)}
    if unsupported := (options.explicit_options(WorkerOptions, args).keys() | task_only) - {
        *COMMAND_OPTIONS,
        *NETWORK_OPTIONS,
        "save_model",
    }:
        raise ConfigError(f"{options.to_flag(min(unsupported))} applies only to a task, not to a command")
    join_options: dict[str, Any] = options.read_dataclass_options(WorkerOptions, args, *COMMAND_OPTIONS)
    servers = join_options.pop("servers")
    join_options["metadata"] = parse_metadata(join_options["metadata"])
    join_options["run_name"] = options.reject_empty("--run-name", args.run_name)
    network = options.read_dataclass_options(WorkerOptions, args, *NETWORK_OPTIONS)
    network |= {"tls_ca": None if args.tls_ca is None else str(args.tls_ca), "insecure": args.insecure}
    if not try_claim(Path.cwd(), repr(args.command)):
        log.info(
            "another worker runs this command in the same directory. The checkpoints of Transformers and Lightning are "
            "kept apart; if the script saves other files, give each worker its own path for them"
        )
    with tempfile.TemporaryDirectory(prefix="loscar-", ignore_cleanup_errors=True) as temp_dir:
        joined_marker = Path(temp_dir) / "joined"
        attach_config = {
            "options": join_options,
            "network": network,
            "split_data": args.split_data,
            "exit_on_finish": args.exit_on_finish,
            "joined": str(joined_marker),
            "final_model": {"path": resolve_model_path(args.save_model), "directory": str(Path.cwd())},
            "log_level": args.log_level,
            "startup": startup_settings(),
        }
        python_path = [*startup.__path__, *filter(None, [os.environ.get("PYTHONPATH")])]
        environment = {
            **os.environ,
            ATTACH_ENV_VAR: json.dumps(attach_config),
            "PYTHONPATH": os.pathsep.join(python_path),
        }
        environment |= {
            "GRPC_ENABLE_FORK_SUPPORT": "0",
            "LOSCAR_JOIN": servers or os.environ.get("LOSCAR_JOIN", DEFAULT_SERVER),
        }
        if (token := options.read_token(args)) is not None:
            environment["LOSCAR_TOKEN"] = token
        try:
            process = start_command(args.command, environment)
        except OSError as error:
            raise ConfigError(f"{args.command[0]}: {error.strerror}") from None

        with (
            ShutdownSignalHandler(lambda number, _: forward_signal(process, number)),
            warn_about_missing_hook(process.pid, joined_marker.exists) as lacks_hook,
        ):
            status = process.wait()
        if status == 0 and not joined_marker.exists():
            if lacks_hook.is_set():
                raise ConfigError("the command ran without LOSCAR and did not join").with_hint(MISSING_HOOK_HINT)
            raise no_optimizer_step_error()
        if status in (0, 1) and joined_marker.exists():
            # If a LoscarError ended the script, the file contains the error's exit code.
            status = int(joined_marker.read_text(encoding="utf-8") or status)
        log_final_model(FinalModelRecord.read(joined_marker.parent), succeeded=status == 0)
    return to_exit_status(status)
