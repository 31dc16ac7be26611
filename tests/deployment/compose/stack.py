"""Helpers that run containers and Compose projects, and always remove them afterwards."""

from __future__ import annotations

import json
import os
import queue
import shutil
import signal
import subprocess
import tempfile
import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from tests.deployment.compose.engine import (
    COMMAND_TIMEOUT_S,
    DEADLINE_S,
    ROOT,
    SERVER_IMAGE,
    WORKER_IMAGE,
    Engine,
    call,
    new_name,
    wait_until,
)
from tests.harness.processes.commands import Process, free_port, kill_tree

STATUS_TIMEOUT_S = 5.0

USER_ID = 1234
"""The owner of the tests' projects, whom the images do not know."""


def run(
    image: str, *command: str, options: Sequence[str] = (), timeout_s: float = COMMAND_TIMEOUT_S
) -> tuple[int, str]:
    """Run a container until it exits, and return its exit status and output."""
    name = new_name()
    secured = ("--read-only", "--tmpfs", "/tmp", "--cap-drop", "ALL", "--name", name)
    try:
        result = call("docker", "run", "--rm", *secured, *options, image, *command, timeout_s=timeout_s, check=False)
    finally:
        call("docker", "rm", "-f", "-v", name, check=False)
    return result.returncode, result.stdout + result.stderr


def inspect(container: str) -> dict[str, Any]:
    details: dict[str, Any] = json.loads(call("docker", "inspect", container).stdout)[0]
    return details


def kill_process(container: str) -> None:
    """Send SIGKILL to a container's first process. Unlike `docker kill`, this triggers the restart policy."""
    os.kill(int(inspect(container)["State"]["Pid"]), signal.SIGKILL)


def name_of(container: str) -> str:
    """Return the name of the worker in a container."""
    labels = inspect(container)["Config"]["Labels"]
    return f"{labels['com.docker.compose.service']}-{labels['com.docker.compose.container-number']}"


def output_of(process: Process, status: int = 0) -> str:
    """Wait until a process has exited with `status`, and return all of its output."""
    assert process.wait(DEADLINE_S) == status, process.out + process.err
    return process.plain_output


class StatusStream:
    """Runs `loscar status --watch` in a server's container, which avoids starting a process for every poll."""

    def __init__(self, docker: Sequence[str], container: str) -> None:
        self._process = subprocess.Popen(
            (*docker, "exec", container, "loscar", "status", "--watch", "--json"),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            text=True,
        )
        self._lines: queue.SimpleQueue[str] = queue.SimpleQueue()
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            # If the container has just stopped, the engine writes its error to the command's standard output.
            if not line.startswith("OCI runtime exec failed"):
                self._lines.put(line)

    @property
    def ended(self) -> bool:
        return not self._reader.is_alive()

    def next(self) -> dict[str, Any] | None:
        """Discard older statuses and return the next one, or None if none arrives within `STATUS_TIMEOUT_S`."""
        while not self._lines.empty():
            self._lines.get()
        try:
            status: dict[str, Any] = json.loads(self._lines.get(timeout=STATUS_TIMEOUT_S))
        except queue.Empty:
            return None
        return status

    def close(self) -> None:
        kill_tree(self._process)
        self._reader.join()
        assert self._process.stdout is not None
        self._process.stdout.close()


class Deployment:
    """Base class of deployments whose server status can be polled."""

    docker: Sequence[str] = ("docker",)
    """The command that reaches the server's engine."""

    def __init__(self) -> None:
        self._watches: dict[str, StatusStream] = {}

    def running(self, service: str) -> str | None:
        """Return the container of a service, or None if it has none."""
        raise NotImplementedError

    def logs(self) -> str:
        """Return the last log lines of all containers."""
        raise NotImplementedError

    def stop_watching(self) -> None:
        for watch in self._watches.values():
            watch.close()

    def status(self, service: str = "server") -> dict[str, Any] | None:
        """Return a fresh status of a server, or None if it does not reply."""
        container = self.running(service)
        if container is None:
            return None
        watch = self._watches.get(container)
        if watch is None or watch.ended:
            if watch is not None:
                watch.close()
            watch = self._watches[container] = StatusStream(self.docker, container)
        return watch.next()

    def wait_for_status(
        self,
        condition: Callable[[dict[str, Any]], object],
        description: str,
        service: str = "server",
        deadline_s: float = DEADLINE_S,
    ) -> dict[str, Any]:
        """Wait for a status that satisfies `condition`. On timeout, the error includes the logs."""

        def matching_status() -> dict[str, Any] | None:
            status = self.status(service)
            return status if status is not None and condition(status) else None

        try:
            return wait_until(matching_status, description, deadline_s)
        except AssertionError as error:
            raise AssertionError(f"{error}\n{self.status(service)}\n{self.logs()}") from None

    def wait_for_rounds(self, service: str = "server", rounds: int = 5) -> dict[str, Any]:
        goal = self.wait_for_status(lambda s: True, "the server replies", service)["round"] + rounds
        return self.wait_for_status(lambda s: s["round"] >= goal, f"round {goal}", service)


@dataclass
class Stack(Deployment):
    """The containers of one Compose project.

    Args:
        engine: Engine that runs the containers.
        overlays: Names of the overlays of compose.yaml, such as "links".
        settings: Environment variables that the Compose files read.
    """

    engine: Engine
    overlays: Sequence[str] = ()
    settings: dict[str, str] = field(default_factory=dict)
    project: str = field(default_factory=lambda: new_name())

    def __post_init__(self) -> None:
        super().__init__()
        self.settings.setdefault("LOSCAR_DASHBOARD_PORT", str(free_port()))
        self._directory = tempfile.mkdtemp(prefix=self.project)
        os.chown(self._directory, USER_ID, USER_ID)
        self.settings = {"LOSCAR_PROJECT": self._directory, "LOSCAR_TASK": "digits", **self.settings}

    def compose(self, *arguments: str, check: bool = True) -> subprocess.CompletedProcess[str]:
        files = ["compose.yaml", *(f"deploy/compose/compose.{name}.yaml" for name in self.overlays)]
        words = [word for name in files for word in ("-f", str(ROOT / name))]
        # Override any settings in the environment of the user who runs the tests.
        cleared = {key: "" for key in os.environ if key.startswith(("LOSCAR_", "COMPOSE_"))}
        images = {"LOSCAR_SERVER_IMAGE": SERVER_IMAGE, "LOSCAR_WORKER_IMAGE": WORKER_IMAGE}
        environment = {**cleared, **images, **self.settings}
        command = (*self.engine.compose, "-p", self.project, *words, *arguments)
        return call(*command, timeout_s=2 * COMMAND_TIMEOUT_S, environment=environment, check=check)

    def up(self, *arguments: str) -> None:
        self.compose("up", "-d", "--no-build", *arguments)

    def close(self) -> None:
        """Remove the project's containers, networks and volumes."""
        self.stop_watching()
        for kind, remove in (("container", ("rm", "-f", "-v")), ("network", ("rm",)), ("volume", ("rm", "-f"))):
            for resource in self._list_resources(kind):
                call("docker", kind, *remove, resource, check=False)
        for kind in ("container", "network", "volume"):
            assert not self._list_resources(kind), f"a {kind} of {self.project} was not removed"
        shutil.rmtree(self._directory)

    def _list_resources(self, kind: str) -> list[str]:
        options = ("-a",) if kind == "container" else ()
        label = f"label=com.docker.compose.project={self.project}"
        return call("docker", kind, "ls", "-q", *options, "--filter", label).stdout.split()

    def containers(self, service: str | None = None) -> list[str]:
        """Return the IDs of the containers, including stopped ones, oldest first."""
        labels = [f"label=com.docker.compose.project={self.project}"]
        if service is not None:
            labels.append(f"label=com.docker.compose.service={service}")
        filters = [word for label in labels for word in ("--filter", label)]
        return call("docker", "ps", "-aq", "--no-trunc", *filters).stdout.split()[::-1]

    def container(self, service: str) -> str:
        [container] = self.containers(service)
        return container

    def running(self, service: str) -> str | None:
        return next(iter(self.containers(service)), None)

    def execute(self, container: str, *command: str) -> subprocess.CompletedProcess[str]:
        return call("docker", "exec", container, *command, check=False)

    def end_run(self, service: str = "server") -> None:
        result = self.execute(self.container(service), "loscar", "stop")
        assert result.returncode == 0, result.stderr

    def wait_until_healthy(self, service: str) -> None:
        """Wait until the engine reports the service's container as healthy."""
        container = self.container(service)
        wait_until(lambda: inspect(container)["State"]["Health"]["Status"] == "healthy", f"{service} is healthy")

    def logs(self, container: str | None = None) -> str:
        if container is None:
            return self.compose("logs", "--no-color", "--tail", "40", check=False).stdout
        result = call("docker", "logs", container)
        return result.stdout + result.stderr

    def wait_for_exit(self, container: str, deadline_s: float = DEADLINE_S) -> int:
        """Wait until a container has exited and is not being restarted, and return its exit status."""

        def exited_state() -> dict[str, Any] | None:
            state: dict[str, Any] = inspect(container)["State"]
            return state if state["Status"] == "exited" else None

        state = wait_until(exited_state, f"{container[:12]} exits", deadline_s)
        return int(state["ExitCode"])


def member(status: Mapping[str, Any], name: str) -> dict[str, Any] | None:
    return next((m for m in status["members"] if m["name"] == name), None)
