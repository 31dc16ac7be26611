"""Worker process of a chaos run: the standard worker with an audit log attached."""

from __future__ import annotations

import argparse
import sys
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

from torch import nn
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from chaos_run.audit_log import AuditLog
from loscar._join import internal_join_options
from loscar._runner import process
from loscar._runner.config import WorkerOptions
from loscar.session import Session
from loscar_cli import log_format, options
from loscar_cli.launch.processes import exit_with_parent
from loscar_core.errors import LoscarError


def run(worker_options: WorkerOptions, directory: Path) -> int:
    """Run the worker until it finishes, and return its exit status."""
    audit_logs: list[AuditLog] = []
    sessions: list[Session] = []

    join = process._join

    def join_audited(values: WorkerOptions, model: nn.Module, saved: dict[str, Any] | None, *others: Any) -> Session:
        audit_log = AuditLog(directory, str(values.name), model)
        register_optimizer_step_pre_hook(audit_log.before_step)
        register_optimizer_step_post_hook(audit_log.after_step)
        audit_logs.append(audit_log)
        with patch.object(process, "internal_join_options", partial(internal_join_options, observer=audit_log)):
            return join(values, model, saved, *others)

    with patch.object(process, "_join", join_audited):
        status = process.run_worker(worker_options, on_join=sessions.append)
    for audit_log, session in zip(audit_logs, sessions, strict=False):  # Empty if the run had already finished.
        audit_log.close(session)
    return status


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m chaos_run.worker")
    options.add_dataclass_options(parser, WorkerOptions)
    parser.add_argument("--folder", type=Path, required=True)
    parser.add_argument("--exit-with-parent", action="store_true")
    parser.add_argument("--config", type=Path)
    log_format.configure("info", log_format.default_format())
    try:
        args = parser.parse_args([*options.to_arguments(options.read_config_file(sys.argv[1:])), *sys.argv[1:]])
        if args.exit_with_parent:
            exit_with_parent()
        return run(WorkerOptions(**options.read_dataclass_options(WorkerOptions, args)), args.folder)
    except LoscarError as error:
        log_format.report_error(error)
        return error.exit_code


if __name__ == "__main__":
    sys.exit(main())
