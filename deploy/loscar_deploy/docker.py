"""Builds the images on this engine, and chooses between starting, repairing and following a run."""

from __future__ import annotations

import hashlib
import json
import os
import re
import socket
from abc import abstractmethod
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from loscar_deploy.monitor import Container, Deployment, Monitor, needs_new_start
from loscar_deploy.programs import DeploymentError, announce, call, try_call
from loscar_deploy.settings import PREFIX, export, read_count, read_settings, resolve_project

DASHBOARD_PORTS = range(8080, 8180)
PROJECT_LABEL = "loscar.project"
PREPARE_ARGUMENTS = ("prepare", "--project=/project")


def read_deployment_name() -> str:
    """Return the name of the stack."""
    return os.environ.get("COMPOSE_PROJECT_NAME") or "loscar"


def read_engine_info() -> dict[str, Any]:
    """Return the result of `docker info`. Raises DeploymentError if the engine does not reply."""
    call("docker", "ps", "--quiet", "--last", "1")  # Its error is clearer.
    return dict(json.loads(call("docker", "info", "--format", "{{json .}}")))


def build_images() -> None:
    """Build the default images of "server" and "worker", unless the user has named other images."""
    settings = read_settings()
    missing = [role for role in ("server", "worker") if f"{role.upper()}_IMAGE" not in settings]
    arguments = ["PIP_INDEX_URL", "PIP_EXTRA_INDEX_URL", "TORCH_INDEX_URL"]  # They get the environment's values.
    arguments.append(f"REVISION={(try_call('git', 'rev-parse', 'HEAD') or '').strip()}")
    if "BASE_IMAGE" in settings:
        arguments.append(f"BASE_IMAGE={settings['BASE_IMAGE']}")
    if missing:
        announce("Building the images. The first build takes a few minutes.")
    for role in missing:
        options = [f"--target={role}", *(f"--build-arg={argument}" for argument in arguments)]
        call(
            "docker",
            "build",
            "--file=deploy/docker/Dockerfile",
            f"--tag=loscar-{role}",
            *options,
            ".",
            stdout=None,
            stderr=None,
        )


def check_cpu_limits(num_cores: int) -> None:
    """Raise DeploymentError if a CPU limit does not fit a host with `num_cores` cores."""
    for name, text in read_settings().items():
        if name.startswith("CPUS") and not (re.fullmatch(r"[0-9]*\.?[0-9]+", text) and float(text) <= num_cores):
            raise DeploymentError(f"{PREFIX}{name} must be a number of cores up to this host's {num_cores}, got {text}")


def find_dashboard_port(candidates: Sequence[int]) -> int:
    """Return the first port that is free on this host. Raises DeploymentError if there is none."""
    published = call("docker", "ps", "--format", "{{.Ports}}")
    for port in candidates:
        with suppress(OSError, OverflowError), socket.create_server(("127.0.0.1", port)):
            if f":{port}->" not in published:
                return port
    raise DeploymentError(f"the dashboard cannot have port {candidates[0]}. Set LOSCAR_DASHBOARD_PORT to a free port.")


@dataclass
class Record:
    """What a later command must know of a deployment. It is kept in the project's directory .loscar.

    Attributes:
        checksums: SHA-256 of each of the user's settings, which may contain secrets, by the variable's name.
        chosen: The settings that were chosen for the user, such as the run's name and the dashboard's port.
        is_unseen: Whether the user has stopped following the run, and has not seen its end.
    """

    checksums: dict[str, str] = field(default_factory=dict)
    chosen: dict[str, str] = field(default_factory=dict)
    is_unseen: bool = False


class DockerDeployment(Deployment):
    """A deployment whose server and main worker run on this host, with the project mounted.

    Raises:
        DeploymentError: If a setting is invalid, or the engine does not reply.
    """

    down_command: str
    dashboard_origin: str

    def __init__(self) -> None:
        self.name = read_deployment_name()
        self.project = resolve_project("runs/swarm")
        export(PROJECT=self.project)
        settings = read_settings()
        if re.search(r"/|^[.~]", settings.get("DATA", "")):
            data = Path(settings["DATA"]).expanduser().resolve()
            if not data.is_dir():
                raise DeploymentError(f"LOSCAR_DATA must be a directory or the name of a volume, got '{data}'")
            export(DATA=data)
        variables = {PREFIX + name: value for name, value in read_settings().items()}
        self._checksums = {name: hashlib.sha256(os.fsencode(value)).hexdigest() for name, value in variables.items()}
        self.engine = read_engine_info()
        check_cpu_limits(self.engine["NCPU"])
        # Under a rootless engine, the containers' root is this user.
        is_rootless = "rootless" in str(self.engine.get("SecurityOptions"))
        user = "0:0" if is_rootless else f"{call('id', '-u').strip()}:{call('id', '-g').strip()}"
        export(USER=settings.get("USER", user))
        self._record_path = Path(".loscar", f"swarm-{self.name}.json")
        self.record = Record()

    @abstractmethod
    def find_deployed_project(self) -> Path | None:
        """Return the project of the existing containers, if there are any."""

    @abstractmethod
    def start(self) -> None:
        """Replace any existing containers, and start or resume a run."""

    @abstractmethod
    def repair(self, containers: Sequence[Container]) -> None:
        """Start the containers that have stopped, have failed or are missing, and leave the others alone."""

    def up(self, *, detach: bool) -> None:
        """Bring the run up, and follow it to its end unless `detach` is set. Raises DeploymentError."""
        self._start_or_repair()
        monitor = Monitor(self)
        try:
            monitor.wait_for_server()
            join_url = self.project / ".loscar/join-url"
            token = join_url.read_text().strip().rpartition("/")[2].partition(".")[2]
            announce(f"Dashboard: {self.dashboard_origin}:{self.record.chosen['DASHBOARD_PORT']}/#token={token}")
            if detach:
                return
            monitor.follow()
        except KeyboardInterrupt:
            self.record.is_unseen = True
            self.save_record()
            announce(f"\nThe run continues. Repeat the command to follow it, or pause it with: {self.down_command}")
            raise
        announce(f"Report: {self._run_dir(self.project)}/report.html")

    def _start_or_repair(self) -> None:
        # Compare the existing containers with the settings of this command.
        containers = self.inspect()
        deployed_project = self.find_deployed_project() or self.project
        self.record = self._load_record(deployed_project)
        changed = sorted({name for name, _ in self._checksums.items() ^ self.record.checksums.items()})
        is_finished = self._has_finished_in(deployed_project)
        is_replaceable = is_finished or (needs_new_start(containers) and deployed_project == self.project)
        alive = [] if is_replaceable else [container for container in containers if container.is_alive]

        if is_finished and containers and self.record.is_unseen and not changed:
            announce("The run that you were following has finished. To start another one, repeat the command.")
        elif alive and not changed:
            announce(f"The run is in progress. To start over, run '{self.down_command}' and set a new LOSCAR_RUN_NAME.")
            export(**self.record.chosen)
            self.repair(containers)
        elif self.is_active(alive):
            raise DeploymentError(
                f"a run with other settings is in progress ({', '.join(changed)}). Repeat its settings to repair "
                f"or follow it, or pause it with '{self.down_command}'."
            )
        else:
            build_images()
            self.record = Record(self._checksums)
            self.start()

        self.record.is_unseen = False
        self.save_record()

    def choose(self, **settings: object) -> None:
        """Export settings, and keep them for the commands that repair this deployment."""
        self.record.chosen.update({name: str(value) for name, value in settings.items()})
        export(**settings)

    def choose_dashboard_port(self) -> None:
        """Choose the user's port, else the project's previous port, else a free one. No server may be running."""
        previous = self._load_record(self.project).chosen.get("DASHBOARD_PORT", DASHBOARD_PORTS[0])
        preferred = read_count("DASHBOARD_PORT", int(previous))
        others = () if "DASHBOARD_PORT" in read_settings() else DASHBOARD_PORTS
        self.choose(DASHBOARD_PORT=find_dashboard_port([preferred, *others]))

    def choose_min_workers(self, num_containers: int) -> None:
        """Let the run wait for all workers, because a short script would otherwise end before the slowest started."""
        num_workers = num_containers * read_count("WORKERS", 1)
        min_workers = read_count("MIN_WORKERS", num_workers)
        if min_workers > num_workers:
            raise DeploymentError(f"the run would wait for LOSCAR_MIN_WORKERS={min_workers} of {num_workers} workers")
        self.choose(MIN_WORKERS=min_workers)

    def choose_run(self, *run_server_image: str) -> None:
        """Let the server's image select the run. The arguments are the command that starts its entry point."""
        call(*run_server_image, *PREPARE_ARGUMENTS, stderr=None)
        self.choose(RUN_NAME=(self.project / ".loscar/current-run").read_text())
        self.save_record()

    def is_finished(self, containers: Sequence[Container]) -> bool:
        return self._has_finished_in(self.project)

    def _has_finished_in(self, project: Path) -> bool:
        files = "summary.json", "report.html", "done"
        return all((self._run_dir(project) / file).exists() for file in files)

    def _run_dir(self, project: Path) -> Path:
        return project / ".loscar" / self.record.chosen.get("RUN_NAME", "loscar")

    def _load_record(self, project: Path) -> Record:
        try:
            return Record(**json.loads((project / self._record_path).read_bytes()))
        except (OSError, ValueError, TypeError):
            return Record()

    def save_record(self) -> None:
        (self.project / self._record_path).write_text(json.dumps(asdict(self.record), indent=2))
