"""Runs a container's command, reports its errors, and keeps the container from restarting in vain."""

from __future__ import annotations

import json
import logging
import os
import sys
import time
from argparse import Namespace
from collections.abc import Sequence
from contextlib import suppress

from loscar_cli import log_format
from loscar_cli.environment import name_variables
from loscar_container.naming import find_worker_name
from loscar_container.probes import probe_file
from loscar_container.project import CURRENT_RUN_FILE, Project
from loscar_container.server import prepare_run, run_server
from loscar_container.settings import CommandSettings, parse_container_arguments
from loscar_container.supervisor import MAX_CRASHES, STOPPED_STATUS, Supervisor, is_transient, record_crash
from loscar_container.worker import WorkerContainer, find_download_directory
from loscar_core.errors import ConfigError, LoscarError, ResourceError
from loscar_core.system.script_report import FailureRecord

log = logging.getLogger("loscar")


class EntryPoint:
    """One start of a container whose `role` is "server", "join" or "prepare".

    Attributes:
        must_idle: Whether the restart policy would start the container again in vain if it exited.
    """

    def __init__(self, role: str, options: Namespace, supervisor: Supervisor) -> None:
        self.must_idle = False
        self._role = role
        self._options = options
        self._supervisor = supervisor
        self._name = os.environ.get("LOSCAR_NAME") or (find_worker_name() if role == "join" else "server")
        self._project: Project | None = None
        self._failure: FailureRecord | None = None
        self._from_environment: frozenset[str] = frozenset()

    def run(self, arguments: Sequence[str]) -> int:
        """Run the command with these further arguments, report its errors, and return its exit status."""
        try:
            return self._run(arguments)
        except SystemExit as exit_request:
            return int(exit_request.code or 0)
        except (LoscarError, OSError) as error:
            if self._supervisor.is_stopping:  # The signal has interrupted the preparation.
                return STOPPED_STATUS
            reported = error if isinstance(error, LoscarError) else ResourceError(str(error))
            reported.args = (name_variables(str(reported), self._from_environment),)
            log_format.report_error(reported)
            return reported.exit_code
        except Exception:  # Without this, the container would restart forever.
            log.exception("the container could not start its command")
            return LoscarError.exit_code

    def _run(self, arguments: Sequence[str]) -> int:
        is_worker = self._role == "join"
        settings = CommandSettings(["join" if is_worker else "server", *arguments])
        self._from_environment = settings.args.from_environment

        # Configure logging first, so that all later errors have the chosen format.
        root = self._options.project
        if root is not None:
            settings.set_defaults(log_format="text")
        style = settings.args.log_format or log_format.default_format(runs_command=is_worker)
        log_format.configure(settings.args.log_level, style)
        log_format.set_context(role="worker" if is_worker else "server")
        if is_worker:
            settings.set_defaults(name=self._name)
            log_format.set_context(worker=settings.args.name)

        if root is not None:
            if is_worker and self._options.project_port is not None:
                root = find_download_directory(root)
            if self._options.compose and self._role != "prepare":
                settings.set_defaults(run_name=(root / CURRENT_RUN_FILE).read_text())
            self._project = Project(root, settings.args.run_name)
            self._project.enter()

        if is_worker:
            worker = WorkerContainer(self._supervisor, settings, self._options)
            status = worker.run(self._project)
            self._failure = worker.failure
            return status
        if self._role == "server":
            return run_server(self._supervisor, settings, self._project, self._options)
        if self._project is None:
            raise ConfigError("prepare needs --project")
        prepare_run(settings, self._project, self._options)
        return 0

    def record_exit(self, status: int) -> None:
        """Count a crash, and set `must_idle`. If the container is to idle after a failure, say so in its log."""
        if status == 0 or not self._options.idle_after_failure:
            self.must_idle = status == 0 and self._options.idle_after_success
            return
        exit_code = status if self._failure is None else self._failure.exit_code
        may_recover = is_transient(exit_code, is_server=self._role == "server")
        if may_recover and self._project and record_crash(self._project.crashes_dir / self._name) < MAX_CRASHES:
            return

        self.must_idle = True
        log.error(
            "%s has failed with exit code %d. A restart would not help, so correct the cause above.", self._name, status
        )
        # The nodes need not share a disk, so `loscar_deploy` reads this event from the container's log.
        print(json.dumps({"event": "container_failed", "exit_code": status}), file=sys.stderr, flush=True)


def main(arguments: Sequence[str]) -> int:
    """Run `server`, `join` or `prepare` with the arguments that follow it, and return the container's exit status."""
    own_arguments, loscar_arguments = parse_container_arguments(arguments[1:])
    with Supervisor() as supervisor:
        entry = EntryPoint(arguments[0], own_arguments, supervisor)
        status = entry.run(loscar_arguments)
    with suppress(OSError):
        probe_file().unlink()
    if not supervisor.is_stopping:
        with suppress(SystemExit):  # A signal ends the idling.
            entry.record_exit(status)
            while entry.must_idle:
                time.sleep(3600)
    return status
