"""A worker's container: its working directory, requirements, threads, device and emulated links."""

from __future__ import annotations

import json
import math
import os
import re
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
from loscar_container.image_project import copy_project, hash_files
from loscar_container.project import INCLUDE_VARIABLE, Project, is_empty, select_files, wait_for_file
from loscar_container.settings import CommandSettings, read_training_command
from loscar_container.supervisor import STOPPED_STATUS, Supervisor
from loscar_core.errors import ConfigError, SlowLinkError
from loscar_core.project.script_report import STATE_DIR_ENV_VAR, FailureRecord
from loscar_proto.rpc.address import parse_server, parse_servers
from loscar_proto.rpc.join_url import SCHEME, JoinUrl

SERVER_SETTINGS = ("local_steps", "sync_interval", "overlap_steps", "max_bandwidth")
"""Options of both commands. If the server and the workers get the same variables, these apply to the server."""

SCRIPT_NAME = re.compile(r"[\w./-]+\.py\b")

GPU_PROBE = "import torch; torch.ones(1, device='cuda').add(1).item()"
"""A build without kernels for the GPU can initialize CUDA, and fails only when it computes."""


class Placement(Enum):
    """Where a worker runs its script. Scripts expect a directory of their own."""

    MAIN = auto()
    """In the project, which the server and the other workers mount too."""
    COPY = auto()
    """In a copy of the project, on the same disk as the main worker."""
    SEPARATE = auto()
    """In its own machine's project, if any. It was deployed separately from the server."""


def _require_equal(key: str, digest: str) -> None:
    """Let the server refuse this worker if the run has another digest. The user's LOSCAR_METADATA takes precedence."""
    os.environ["LOSCAR_METADATA"] = f"{key}={digest},{os.environ.get('LOSCAR_METADATA', '')}".rstrip(",")


class WorkerContainer:
    """Prepares and runs `loscar join`.

    Args:
        container: The arguments that `parse_container_arguments` declares.

    Raises:
        ConfigError: If LOSCAR_COMMAND is invalid.
    """

    def __init__(self, supervisor: Supervisor, settings: CommandSettings, container: Namespace) -> None:
        self._supervisor = supervisor
        self._settings = settings
        self._container = container
        self._python = sys.executable
        self._failure: FailureRecord | None = None  # The exit status of `loscar join` may be the script's own.
        if not settings.args.command and (command := read_training_command()):
            self._settings = CommandSettings([*settings.arguments, "--", *command])
        main_worker = os.environ.get("LOSCAR_MAIN_WORKER")
        if main_worker:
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
            return self._join(None)  # It does not know the run's name, so each run gets a new model file.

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
        if self._placement is Placement.MAIN or self._failure is None or not self._failure.is_unneeded:
            return False
        return RunDirectory.is_complete(project.run_dir) or self._failure.exit_code == SlowLinkError.exit_code

    def _prepare_files(self, project: Project) -> None:
        """Enter the script's working directory, and activate the environment with its requirements.

        Raises:
            ConfigError: If there is a command without a project, or an image's project without a command or a task.
        """
        args = self._settings.args
        project.run_dir.mkdir(exist_ok=True)
        os.environ.setdefault(log_format.FILE_ENV_VAR, str(project.run_dir / "logs" / f"{args.name}.log"))
        if self._placement is Placement.COPY:
            directory = project.run_dir / "copies" / args.name
        else:
            directory = project.root
            os.environ[STATE_DIR_ENV_VAR] = str(project.run_dir)

        if self._container.image_project.is_dir():
            if not (args.command or args.task):
                raise ConfigError('the image\'s project needs a command, such as LOSCAR_COMMAND="python train.py"')
            _require_equal("project", copy_project(self._container.image_project, directory))
            os.chdir(directory)
        elif args.command and is_empty(project.root):
            raise ConfigError("LOSCAR_COMMAND needs a project, but the image has none, and none is mounted").with_hint(
                "build the worker's image with deploy/docker/project.Dockerfile, or under Compose, set LOSCAR_PROJECT"
            )
        elif (environment := self._enter_mounted_project(project, directory)) is not None:
            self._python = activate(environment)

    def _enter_mounted_project(self, project: Project, directory: Path) -> Path | None:
        """Prepare `directory` for the script, and return the environment with the requirements, if there is one."""
        command = self._settings.args.command
        if self._placement is Placement.COPY:
            wait_for_file(project.file_list)
            if command:
                project.copy_to(directory)
                os.chdir(directory)
            shared = project.environment_file.read_text()
            return Path(shared) if shared else None

        environment = project.install_requirements(self._supervisor)
        if self._placement is Placement.MAIN:
            files: set[Path] = set()
            if command:  # Otherwise the other workers need no copy.
                selection = select_files()
                selection.announce_omissions(f"list it in {INCLUDE_VARIABLE}; so far, only the main worker has it")
                files = selection.copied
            project.share(environment, files)
            return environment

        # The directory also has this machine's data and output, so only the scripts are compared between machines.
        for script in filter(Path.is_file, map(Path, SCRIPT_NAME.findall(" ".join(command)))):
            _require_equal(script.name, hash_files(script.parent, [script]))
        return environment

    def _join(self, shared_project: Project | None) -> int:
        """Run `loscar join`. `shared_project` is the project if the server mounts it too, and otherwise None."""
        self._select_hardware()
        self._connect(shared_project)
        command, *arguments = self._settings.arguments
        if self._container.compose and self._placement is Placement.COPY:  # It shares the main worker's terminal.
            arguments.insert(0, "--muted")
        with tempfile.TemporaryDirectory() as failure_dir:
            status = self._run_loscar(command, f"--failure-dir={failure_dir}", *arguments)
            self._failure = FailureRecord.read(Path(failure_dir))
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
        elif args.device == "cuda" and self._supervisor.run([self._python, "-c", GPU_PROBE]):
            raise ConfigError("PyTorch finds no GPU that it can use, but --device is cuda").with_hint(
                "give the container a GPU, and build its image with a TORCH_INDEX_URL that suits it (docs/compose.md)"
            )
        self._settings.withhold("threads", "device")

    def _connect(self, shared_project: Project | None) -> None:
        """Add the project's credentials to the addresses in LOSCAR_JOIN, and route them through emulated links."""
        args = self._settings.args
        link = self._container.link or os.environ.get("LOSCAR_LINK")
        self._settings.withhold("link")  # Otherwise `loscar join` would add a second link.
        if args.server is not None:
            if link:
                raise ConfigError("an emulated link needs the server in LOSCAR_JOIN, not on the command line")
            return

        # A worker that shares the server's files reads the certificate's fingerprint and the token from them.
        if not link and shared_project is None:
            return

        targets = []
        for server in parse_servers(None):
            url = server
            if shared_project is not None:
                wait_for_file(shared_project.listening_marker)
                url = parse_server(f"@{shared_project.join_url_file}")
            address = self._start_link(link, server.split(",")[0]) if link else server
            targets.append(f"{SCHEME}{address}/{url.fingerprint}.{url.token}" if isinstance(url, JoinUrl) else address)
        os.environ["LOSCAR_JOIN"] = ";".join(targets)

    def _start_link(self, link: str, server: str) -> str:
        """Start an emulator in front of the address `server`, and return the emulator's address."""
        announcement = self._supervisor.start_service("loscar_cli", "link", link, "--to", server, "--json")
        return str(json.loads(announcement)["listening"])
