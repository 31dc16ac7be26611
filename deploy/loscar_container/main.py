"""Runs a container's command, and reports its errors."""

from __future__ import annotations

import logging
import time
from argparse import Namespace
from collections.abc import Sequence
from contextlib import suppress

from loscar_cli import log_format
from loscar_cli.environment import name_variables
from loscar_container.image_project import install_requirements
from loscar_container.naming import find_worker_name
from loscar_container.project import CURRENT_RUN_FILE, Project
from loscar_container.server import prepare_run, run_server, write_join_url
from loscar_container.settings import CommandSettings, check_container_arguments, parse_container_arguments
from loscar_container.supervisor import STOPPED_STATUS, Supervisor
from loscar_container.worker import WorkerContainer
from loscar_core.errors import ConfigError, LoscarError, ResourceError
from loscar_core.system.private_files import make_private_dir

log = logging.getLogger("loscar")


class EntryPoint:
    """One start of a container.

    Args:
        role: "server" or "join", or a step that precedes them. "prepare" selects the run of a Compose deployment,
            "join-url" writes the secret of a swarm, and "install" adds a project's requirements to an image.
    """

    def __init__(self, role: str, options: Namespace, supervisor: Supervisor) -> None:
        self._role = role
        self._options = options
        self._supervisor = supervisor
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
        except Exception:  # The traceback must have the log's format too.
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
            settings.set_defaults(name=find_worker_name())
            log_format.set_context(worker=settings.args.name)

        check_container_arguments(self._role, self._options)
        project = None
        if root is not None:
            if self._options.compose:
                settings.set_defaults(run_name=(root / CURRENT_RUN_FILE).read_text())
            project = Project(root, settings.args.run_name)
            project.enter()
            make_private_dir(project.state_dir)

        if is_worker:
            return WorkerContainer(self._supervisor, settings, self._options).run(project)
        if self._role == "server":
            return run_server(self._supervisor, settings, project, self._options)
        if self._role == "install":
            install_requirements(self._options.image_project, self._supervisor)
        elif project is None:
            raise ConfigError(f"{self._role} needs --project")
        elif self._role == "join-url":
            write_join_url(settings, project)
        else:
            prepare_run(settings, project, self._options)
        return 0


def main(arguments: Sequence[str]) -> int:
    """Run a role of `EntryPoint` with the arguments that follow it, and return the container's exit status."""
    own_arguments, loscar_arguments = parse_container_arguments(arguments[1:])
    with Supervisor() as supervisor:
        status = EntryPoint(arguments[0], own_arguments, supervisor).run(loscar_arguments)
    if status == 0 and own_arguments.idle_after_success:
        with suppress(SystemExit):  # A signal ends the idling.
            while not supervisor.is_stopping:
                time.sleep(3600)
    return status
