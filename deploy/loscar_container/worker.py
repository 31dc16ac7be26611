"""A worker's container: its working directory, requirements, threads, device and emulated links."""

from __future__ import annotations

import asyncio
import json
import math
import os
import shutil
import sys
import tempfile
from argparse import Namespace
from enum import Enum, auto
from pathlib import Path

from loscar_cli import log_format, options
from loscar_cli.launch.gpus import VISIBLE_DEVICES
from loscar_cli.launch.virtual_environment import RUN_MODULE, activate
from loscar_cli.run_dir.writer import RunDirectory
from loscar_container.project import Project, unpack, wait_for_file
from loscar_container.settings import CommandSettings, read_training_command
from loscar_container.supervisor import STOPPED_STATUS, Supervisor
from loscar_core.errors import ConfigError, SlowLinkError
from loscar_core.system.script_report import STATE_DIR_ENV_VAR, FailureRecord
from loscar_proto.rpc.address import parse_servers
from loscar_proto.rpc.join_url import SCHEME, JoinUrl

SERVER_SETTINGS = ("local_steps", "sync_interval", "overlap_steps", "max_bandwidth")
"""Options of both commands. If the server and the workers get the same variables, these apply to the server."""


class Placement(Enum):
    """Where a worker runs its script. Scripts expect a directory of their own."""

    MAIN = auto()
    """In the project, which the server and the other workers mount too."""
    COPY = auto()
    """In a copy of the main worker's project, on the same disk."""
    DOWNLOAD = auto()
    """In a copy of the main worker's project, on another node."""
    SEPARATE = auto()
    """In its own machine's project, if any. It was deployed separately from the server."""


def find_download_directory(volume: Path) -> Path:
    """Return the project's place on a node's volume. Run names are unique only for one project and its certificate."""
    return volume / _read_join_url(None).fingerprint[:16]


def _read_join_url(server: str | None) -> JoinUrl:
    url = parse_servers(server)[0]
    if not isinstance(url, JoinUrl):
        raise ConfigError(f"a worker needs a join URL to download the project, got {url}")
    return url


class WorkerContainer:
    """Prepares and runs `loscar join`.

    Args:
        container: The arguments that `parse_container_arguments` declares.

    Attributes:
        failure: Why `loscar join` has failed, or None. Its exit status may be the script's own.

    Raises:
        ConfigError: If LOSCAR_COMMAND is invalid.
    """

    def __init__(self, supervisor: Supervisor, settings: CommandSettings, container: Namespace) -> None:
        self._supervisor = supervisor
        self._settings = settings
        self._container = container
        self._python = sys.executable
        self.failure: FailureRecord | None = None
        if not settings.args.command and (command := read_training_command()):
            self._settings = CommandSettings([*settings.arguments, "--", *command])
        main_worker = os.environ.get("LOSCAR_MAIN_WORKER")
        if container.project_port is not None:
            self._placement = Placement.DOWNLOAD
        elif main_worker:
            self._placement = Placement.MAIN if main_worker == settings.args.name else Placement.COPY
        else:
            self._placement = Placement.SEPARATE

    def run(self, project: Project | None) -> int:
        """Train until the run ends or the container is stopped, and return the container's exit status."""
        if self._placement is not Placement.SEPARATE:
            self._settings.withhold(*SERVER_SETTINGS)
        if project is None:
            return self._join(None)

        self._settings.set_defaults(connect_timeout="10m")
        if self._has_nothing_left(project):  # An engine may restart a container after the run.
            log_format.announce(f"Run {project.run_dir.name} has finished. Set LOSCAR_RUN_NAME to start another one.")
            return 0

        self._prepare_files(project)
        if not self._settings.args.command:
            self._settings.set_defaults(task="digits")
        if self._placement is Placement.SEPARATE:
            return self._join(project)  # It does not know the run's name, so each run gets a new model file.

        # This worker shares the server's files, so it saves its model in the run's directory.
        args = self._settings.args
        model = "model" if args.command else f"models/{args.name}"
        self._settings.set_defaults(save_model=project.run_dir / f"{model}.safetensors")
        status = self._join(project)
        if status and not self._was_unneeded(project):
            return status

        # The training has ended. Show a built-in task's accuracy, and clean up.
        if self._placement is Placement.MAIN and not args.command and log_format.json_context() is None:
            self._run_loscar("evaluate", "--task", args.task, str(self._settings.args.save_model))
        if self._placement is Placement.COPY:
            shutil.rmtree(project.run_dir / "copies" / args.name, ignore_errors=True)
        elif status == 0:
            project.done_marker.touch()
        return 0

    def _has_nothing_left(self, project: Project) -> bool:
        if self._placement is Placement.COPY:
            return RunDirectory.is_complete(project.run_dir)
        return self._placement is not Placement.SEPARATE and project.done_marker.exists()

    def _was_unneeded(self, project: Project) -> bool:
        """Return whether a further worker was too slow or too late to take part, which is no failure."""
        if self._placement is Placement.MAIN or self.failure is None or not self.failure.is_unneeded:
            return False
        # Under Kubernetes, the status of a finished run may also come from the previous run's server.
        is_run_over = self._placement is Placement.DOWNLOAD or RunDirectory.is_complete(project.run_dir)
        return is_run_over or self.failure.exit_code == SlowLinkError.exit_code

    def _prepare_files(self, project: Project) -> None:
        """Enter the script's working directory, and activate the environment with its requirements."""
        if self._container.await_upload:
            wait_for_file(project.state_dir / "uploaded")
        if self._placement is Placement.DOWNLOAD:
            self._download(project)
        project.run_dir.mkdir(exist_ok=True)
        if self._placement is Placement.COPY:
            environment = self._enter_copy(project)
        else:
            environment = project.install_requirements(self._supervisor)
            os.environ[STATE_DIR_ENV_VAR] = str(project.run_dir)
        if self._placement is Placement.MAIN:
            project.share(environment)
        if environment is not None:
            self._python = activate(environment)

    def _enter_copy(self, project: Project) -> Path | None:
        """Wait for the main worker, copy the project if a script needs that, and return the workers' environment."""
        wait_for_file(project.file_list)
        if self._settings.args.command:
            directory = project.run_dir / "copies" / self._settings.args.name
            with tempfile.TemporaryFile(dir=project.state_dir, buffering=0) as archive:
                project.pack(archive)
                unpack(archive, directory)
            os.chdir(directory)
        environment = project.environment_file.read_text()
        return Path(environment) if environment else None

    def _download(self, project: Project) -> None:
        from loscar_container.project_transfer import download_project

        if not project.run_dir.exists():  # The files of earlier runs would fill the node, or mislead the script.
            for path in {*project.root.iterdir(), *project.state_dir.iterdir()}:
                if path.is_symlink() or not path.is_dir():
                    path.unlink()
                elif path not in (project.state_dir, project.home, project.crashes_dir):
                    shutil.rmtree(path)
        timeout_s = options.parse_seconds("--connect-timeout", self._settings.args.connect_timeout)
        with tempfile.TemporaryFile(dir=project.state_dir) as archive:
            asyncio.run(download_project(_read_join_url(None), self._container.project_port, archive, timeout_s))
            unpack(archive, project.root)

    def _join(self, project: Project | None) -> int:
        self._select_hardware()
        self._connect(project)
        command, *arguments = self._settings.arguments
        with tempfile.TemporaryDirectory() as failure_dir:
            status = self._run_loscar(command, f"--failure-dir={failure_dir}", *arguments)
            self.failure = FailureRecord.read(Path(failure_dir))
        # An orchestrator would take 0 as completion, and would not restart the worker after a reboot.
        return STOPPED_STATUS if status == 0 and self._supervisor.is_stopping else status

    def _run_loscar(self, *arguments: str) -> int:
        return self._supervisor.run([self._python, "-c", RUN_MODULE, "loscar_cli", *arguments])

    def _select_hardware(self) -> None:
        """Apply the CPU limit, LOSCAR_THREADS and LOSCAR_DEVICE in a way that any script follows."""
        args = self._settings.args
        # PyTorch would start a thread for every core of the host, whatever the container's CPU limit is.
        cpus = options.parse_float("LOSCAR_CPUS", os.environ.get("LOSCAR_CPUS") or "0")
        threads = options.parse_int("--threads", args.threads, 1) if args.threads else math.ceil(cpus)
        if threads:
            os.environ["OMP_NUM_THREADS"] = str(threads)
        if not args.command:
            return
        if args.device not in ("auto", "cpu", "cuda"):
            raise ConfigError(f"with a command, --device must be auto, cpu or cuda, got {args.device!r}")
        if args.device == "cpu":
            os.environ[VISIBLE_DEVICES] = ""
        elif args.device == "cuda" and self._supervisor.run([self._python, "-c", "import torch; torch.cuda.init()"]):
            raise ConfigError("PyTorch finds no GPU, but --device is cuda")
        self._settings.withhold("threads", "device")

    def _connect(self, project: Project | None) -> None:
        """Add the project's credentials to the addresses in LOSCAR_JOIN, and route them through emulated links."""
        args = self._settings.args
        link = self._container.link or os.environ.get("LOSCAR_LINK")
        self._settings.withhold("link")  # Otherwise `loscar join` would add a second link.
        if args.server is not None:
            if link:
                raise ConfigError("an emulated link needs the server in LOSCAR_JOIN, not on the command line")
            return

        # A worker that shares the server's files reads the certificate's fingerprint and the token from them.
        shares_credentials = self._placement in (Placement.MAIN, Placement.COPY) and not options.read_token(args)
        if not (link or shares_credentials):
            return

        targets = []
        for server in parse_servers(None):
            url = server
            if project is not None and shares_credentials:
                wait_for_file(project.listening_marker)
                url = _read_join_url(f"@{project.join_url_file}")
            address = self._start_link(link, server.split(",")[0]) if link else server
            targets.append(f"{SCHEME}{address}/{url.fingerprint}.{url.token}" if isinstance(url, JoinUrl) else address)
        os.environ["LOSCAR_JOIN"] = ";".join(targets)

    def _start_link(self, link: str, server: str) -> str:
        """Start an emulator in front of the address `server`, and return the emulator's address."""
        announcement = self._supervisor.start_service("loscar_cli", "link", link, "--to", server, "--json")
        return str(json.loads(announcement)["listening"])
