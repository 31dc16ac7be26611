"""`make up` and `make down`: the deployment that the files in COMPOSE_FILE describe, with Compose 1.29 or newer."""

from __future__ import annotations

import json
import os
import re
import shutil
from argparse import ArgumentParser
from collections import Counter
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import Any

from loscar_deploy.docker import PROJECT_LABEL, DockerDeployment, read_deployment_name
from loscar_deploy.monitor import MAIN_WORKER, Container, State
from loscar_deploy.programs import DeploymentError, announce, call, try_call
from loscar_deploy.settings import export, find_used_settings, read_settings, reject_unused_settings

DEFAULT_FILE = "deploy/compose.yaml"
JOIN_URL_FILE = Path("deploy/join-url")
SERVICE_LABEL = "com.docker.compose.service"
STATES = {"running": State.RUNNING, "restarting": State.STARTING}


@cache
def compose_command() -> tuple[str, ...]:
    """Return the command that runs Compose for this deployment."""
    program = ("docker", "compose") if try_call("docker", "compose", "version") else ("docker-compose",)
    return *program, "--project-name", read_deployment_name()


def remove_project(arguments: Sequence[str]) -> None:
    """Remove the containers of any of the Compose files, whatever the settings are. `arguments` are for `down`."""
    export(**dict.fromkeys(read_settings(), ""))
    call(*compose_command(), "--file", DEFAULT_FILE, "down", "--remove-orphans", *arguments, stdout=None, stderr=None)


def split_scale(arguments: Sequence[str]) -> tuple[dict[str, int], list[str]]:
    """Return the numbers that `--scale` gives to services, and the other arguments. Raises DeploymentError."""
    parser = ArgumentParser(prog="make up", allow_abbrev=False)
    parser.add_argument("--scale", action="append", default=[])
    args, others = parser.parse_known_args(arguments)
    scale = {}
    for text in args.scale:
        service, _, count = text.partition("=")
        if not count.isdecimal():
            raise DeploymentError(f"--scale must be SERVICE=NUMBER, such as worker=3, got {text!r}")
        scale[service] = int(count)
    if scale.get("worker") == 0:
        raise DeploymentError("the service 'worker' needs a container, because its first one is the main worker")
    return scale, others


class ComposeDeployment(DockerDeployment):
    """A server with workers, a separate server or a separate worker. `arguments` are for `docker compose up`."""

    down_command = "make down"
    dashboard_origin = "http://127.0.0.1"
    advice_for_stopped = "To restart it, repeat the command."

    def __init__(self, arguments: Sequence[str]) -> None:
        # The Compose files determine whether this host runs a server, workers or both.
        self._scale, self._arguments = split_scale(arguments)
        os.environ["COMPOSE_FILE"] = listed = os.environ.get("COMPOSE_FILE") or DEFAULT_FILE
        files = listed.replace("compose.gpu.yaml", "compose.worker.yaml").split(":")
        names = {Path(file).name for file in files}
        self.has_server = "compose.worker.yaml" not in names
        self.has_workers = "compose.server.yaml" not in names
        if not (self.has_server or self.has_workers):
            raise DeploymentError("start a separate server and a separate worker with one command each")
        if missing := [file for file in files if not os.path.isfile(file)]:
            raise DeploymentError(f"COMPOSE_FILE names '{missing[0]}', which does not exist in {Path.cwd()}")

        # Compose ignores variables that no file uses, which would hide a mistyped setting.
        files += ["deploy/options/server.env"] * self.has_server + ["deploy/options/worker.env"] * self.has_workers
        reject_unused_settings({"BASE_IMAGE", *find_used_settings([*files, "deploy/compose.base.yaml"])}, listed)
        super().__init__("compose")
        if not (self.has_server or JOIN_URL_FILE.is_file()):
            raise DeploymentError(f"{JOIN_URL_FILE} is missing. Copy it from the server, where 'make up' names it.")

        settings = read_settings()
        if settings.keys() >= {"ADVERTISE", "PUBLISH"}:  # The server knows only its port inside the container.
            port = settings["PUBLISH"].rpartition(":")[2]
            hosts = settings["ADVERTISE"].split(",")
            export(ADVERTISE=",".join(host if re.search(r":\d+$", host) else f"{host}:{port}" for host in hosts))

        self._services = call(*compose_command(), "config", "--services").split()
        for service in self._scale.keys() - self._services:
            raise DeploymentError(f"--scale must name one of {', '.join(sorted(self._services))}, got {service!r}")

    def _describe_containers(self) -> list[dict[str, Any]]:
        """Return the result of `docker inspect` for the containers of this deployment's services."""
        filters = (f"--filter=label=com.docker.compose.{label}" for label in (f"project={self.name}", "oneoff=False"))
        command = ("docker", "ps", "--all", "--quiet", *filters)
        while ids := call(*command).split():
            if output := try_call("docker", "inspect", *ids):  # It fails if a container was removed meanwhile.
                return [item for item in json.loads(output) if _service_of(item) in self._services]
        return []

    def list_containers(self) -> list[Container]:
        containers = []
        for details in self._describe_containers():
            service = _service_of(details)
            is_server = service in ("server", "shard")
            if not (is_server or service.startswith("worker")):
                continue
            number = details["Config"]["Labels"]["com.docker.compose.container-number"]
            name = service if is_server else f"{service}-{number}"
            status = details["State"]
            has_succeeded = (status["Status"], status["ExitCode"]) == ("exited", 0)
            container = Container(
                name=name if self.has_server else details["Config"]["Hostname"],
                state=State.SUCCEEDED if has_succeeded else STATES.get(status["Status"], State.STOPPED),
                log_command=("docker", "logs", details["Id"], "--since", status["StartedAt"]),
                exec_command=("docker", "exec", details["Id"]),
                is_server=is_server,
                is_main=name == MAIN_WORKER,
            )
            containers.append(container)
        return containers

    def find_deployed_project(self) -> Path | None:
        labels = (details["Config"]["Labels"].get(PROJECT_LABEL) for details in self._describe_containers())
        return next(map(Path, filter(None, labels)), None)

    def start(self) -> None:
        if self.has_server and self.has_workers:
            call(*compose_command(), "down", "--remove-orphans")
        else:  # This machine may have both a separate server and a separate worker.
            call(*compose_command(), "rm", "--stop", "--force")
        self.record.scale = self._scale
        if not self.has_server:
            shutil.rmtree(self.project / ".loscar/crashes", ignore_errors=True)
            # A container creates the directory for the record, because its user may be another one.
            call(*self._run_command("--entrypoint=mkdir", "worker"), "-p", ".loscar")
        else:
            self.choose_dashboard_port()
            if self.has_workers:
                self._compose_up("--no-start")  # The user's own files may add services and replicas.
                counts = Counter(map(_service_of, self._describe_containers()))
                self.record.scale = {service: counts[service] for service in self._services}
                self.choose_min_workers(sum(count for name, count in counts.items() if name.startswith("worker")))
            self.choose_run(*self._run_command("server"))
        self._compose_up("--detach")

    def repair(self, containers: Sequence[Container]) -> None:
        for container in containers:
            if container.state in (State.STOPPED, State.FAILED):
                announce(f"Restarting {container.name}.")
            if container.state is State.FAILED:
                call("docker", "stop", container.exec_command[-1])
        described = self._describe_containers()
        for details in described:
            if details["State"]["Paused"]:
                call("docker", "unpause", details["Id"])
        # Compose would remove the containers beyond a service's number, including those that the user has added.
        for service, count in Counter(map(_service_of, described)).items():
            self.record.scale[service] = max(count, self.record.scale.get(service, 0))
        self.record.scale |= self._scale
        if self.has_workers and not any(container.is_main for container in containers):
            # Compose gives a new container the next higher number, but the main worker must be the first.
            call(*compose_command(), "rm", "--stop", "--force", "worker")
        self._compose_up("--detach", "--no-recreate")

    def stop(self) -> None:
        call(*compose_command(), "stop")

    def _compose_up(self, *options: str) -> None:
        scale = [f"--scale={service}={count}" for service, count in self.record.scale.items()]
        call(*compose_command(), "up", *options, *scale, *self._arguments)

    def _run_command(self, *options: str) -> tuple[str, ...]:
        return *compose_command(), "run", "--rm", "-T", "--no-deps", *options


def _service_of(details: dict[str, Any]) -> str:
    return str(details["Config"]["Labels"][SERVICE_LABEL])
