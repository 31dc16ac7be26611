"""Runs the user's training command as a worker."""

from __future__ import annotations

import json
import logging
import os
import tempfile
from argparse import Namespace
from pathlib import Path
from typing import Any

from loscar._runner.config import WorkerOptions, parse_metadata
from loscar_cli import options
from loscar_cli.extras import require_torch
from loscar_core.errors import ConfigError
from loscar_core.options import DEFAULT_SERVER

log = logging.getLogger("loscar")

COMMAND_OPTIONS = ("server", "name", "slot", "local_steps", "sync_interval", "overlap_steps", "metadata")
NETWORK_OPTIONS = ("connect_timeout", "server_timeout", "max_bandwidth")
"""Worker options that also apply to `loscar join -- COMMAND`, as arguments of `join` and of `NetworkOptions`."""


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
    from loscar_proto.rpc.address import find_default_server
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
            "LOSCAR_JOIN": servers or find_default_server() or DEFAULT_SERVER,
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
