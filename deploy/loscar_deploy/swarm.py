"""`make up-swarm` and `make down-swarm`: deploy/stack.yaml, with the server and the main worker on this manager."""

from __future__ import annotations

import json
import os
import time
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from loscar_deploy.docker import PROJECT_LABEL, DockerDeployment, read_deployment_name
from loscar_deploy.monitor import MAIN_WORKER, Container, State
from loscar_deploy.programs import DeploymentError, announce, call, try_call
from loscar_deploy.settings import PREFIX, find_used_settings, read_settings, reject_unused_settings

STACK_FILE = "deploy/stack.yaml"
SERVER_OPTIONS = "deploy/compose/options/server.env"
REMOVAL_TIMEOUT_S = 180.0

MAX_FAILED_STARTS = 3
"""A swarm tries forever to start a task. One attempt may fail because the previous stack is still being removed."""


def remove_stack() -> None:
    """Pause the run, and wait until the stack is gone from this node. Raises DeploymentError."""
    stack = read_deployment_name()
    in_stack = f"--filter=label=com.docker.stack.namespace={stack}"
    # The workers leave first, so that the server receives their remaining progress.
    services = set(call("docker", "service", "ls", in_stack, "--format={{.Name}}").split())
    if workers := services - {f"{stack}_server"}:
        call("docker", "service", "rm", *workers)
        _wait_until_empty("docker", "ps", "--quiet", f"--filter=label=com.docker.swarm.service.name={stack}_main")
    try_call("docker", "stack", "rm", stack)  # Newer clients fail if there is no such stack.
    _wait_until_empty("docker", "ps", "--quiet", in_stack)
    _wait_until_empty("docker", "network", "ls", "--quiet", in_stack)


def _wait_until_empty(*command: str) -> None:
    deadline_s = time.monotonic() + REMOVAL_TIMEOUT_S
    while call(*command).strip():
        if time.monotonic() > deadline_s:
            raise DeploymentError(f"the swarm has not removed the previous stack; see: {' '.join(command)}")
        time.sleep(0.5)


def _list(*command: str) -> list[dict[str, Any]]:
    return [json.loads(line) for line in call("docker", *command, "--format={{json .}}").splitlines()]


class SwarmDeployment(DockerDeployment):
    """A stack with one worker's container on each active node."""

    down_command = "make down-swarm"
    advice_for_stopped = "The swarm restarts it when its node is available."

    def __init__(self) -> None:
        used = find_used_settings([STACK_FILE, SERVER_OPTIONS, "deploy/compose/options/worker.env"])
        reject_unused_settings({"BASE_IMAGE", "REGISTRY", *used}, STACK_FILE)
        super().__init__()
        swarm = self.engine["Swarm"]
        if not swarm.get("ControlAvailable"):
            raise DeploymentError("this host is not a swarm's manager. Use a manager, or run 'docker swarm init'.")
        self._node = swarm["NodeID"]
        nodes = _list("node", "ls")
        self._active_nodes = {n["ID"] for n in nodes if (n["Status"], n["Availability"]) == ("Ready", "Active")}
        if self._node not in self._active_nodes:
            raise DeploymentError(
                "this manager must run the server and the main worker. Allow that with: "
                f"docker node update --availability active {self._node}"
            )
        address = swarm["NodeAddr"]
        self.dashboard_origin = f"https://[{address}]" if ":" in address else f"https://{address}"
        self._started_tasks: set[str] = set()

    def list_containers(self) -> list[Container]:
        in_stack = f"--filter=label=com.docker.stack.namespace={self.name}"
        services = call("docker", "service", "ls", "--quiet", in_stack).split()
        histories = defaultdict(list)
        for task in _list("service", "ps", "--no-trunc", *services) if services else ():
            histories[task["Name"]].append(task)
        return [self._describe(tasks) for tasks in histories.values()]

    def _describe(self, tasks: Sequence[dict[str, Any]]) -> Container:
        """Return the container of a service on one node, whose `tasks` are listed from the newest to the oldest."""
        # Translate the state of the newest task.
        task = tasks[0]
        service = task["Name"].removeprefix(f"{self.name}_").partition(".")[0]
        local_name = f"{task['Name']}.{task['ID']}"
        is_local = service in ("server", "main")
        current = task["CurrentState"].split()[0]
        state = {"Running": State.RUNNING, "Complete": State.SUCCEEDED}.get(current, State.STARTING)
        if task["DesiredState"] == "Shutdown" and current in ("Running", "Shutdown", "Orphaned"):
            state = State.STOPPED
        container = Container(
            name={"server": "server", "main": MAIN_WORKER}.get(service, f"the worker on {task['Node']}"),
            state=state,
            log_command=("docker", "logs", local_name)
            if is_local
            else ("docker", "service", "logs", "--raw", task["ID"]),
            exec_command=("docker", "exec", local_name),
            is_server=service == "server",
            is_main=service == "main",
            last_lines=task["Error"],
        )

        # Swarm keeps retrying a task that cannot start, so several failed starts count as a failure.
        if state is not State.STARTING:
            self._started_tasks.update(task["ID"] for task in tasks)
        errors = [task["Error"] for task in tasks if task["Error"] and task["ID"] not in self._started_tasks]
        if len(errors) < MAX_FAILED_STARTS:
            return container
        reason = f"{task['Node']} cannot run the container: {errors[0]}"
        if "image" in errors[0] and not is_local:
            reason += "\nSet LOSCAR_REGISTRY to a registry that all nodes reach, or copy the image with: "
            reason += f"docker save {task['Image']} | ssh {task['Node']} docker load"
        return replace(container, state=State.FAILED, log_command=(), last_lines=reason)

    def find_deployed_project(self) -> Path | None:
        template = f'--format={{{{index .Spec.Labels "{PROJECT_LABEL}"}}}}'
        project = try_call("docker", "service", "inspect", template, f"{self.name}_server")
        return Path(project.rstrip("\n")) if project else None

    def start(self) -> None:
        settings = read_settings()
        self.choose_min_workers(len(self._active_nodes))
        if "REGISTRY" in settings:
            self._push_worker_image(settings.get("WORKER_IMAGE", "loscar-worker"), settings["REGISTRY"])
        remove_stack()
        self.choose_dashboard_port()
        options = [f"--user={settings['USER']}", f"--volume={self.project}:/project", "--network=none"]
        options += [f"--env-file={SERVER_OPTIONS}", f"--env={PREFIX}ADVERTISE=server"]
        self.choose_run("docker", "run", "--rm", *options, settings.get("SERVER_IMAGE", "loscar-server"))
        announce(f"Deploying a worker on each active node: {len(self._active_nodes)} in all.")
        self._deploy()

    def _push_worker_image(self, image: str, registry: str) -> None:
        """Push the image under a tag that depends on its content, so that no node runs an older one."""
        digest = call("docker", "image", "inspect", "--format={{.Id}}", image).rpartition(":")[2]
        target = f"{registry.rstrip('/')}/loscar-worker:{digest[:12]}"
        announce(f"Pushing {target}.")
        call("docker", "tag", image, target)
        call("docker", "push", "--quiet", target)
        self.choose(WORKER_IMAGE=target)

    def repair(self, containers: Sequence[Container]) -> None:
        # The swarm restarts stopped tasks by itself. It has no command for a single task that idles after a failure.
        if any(container.state is State.FAILED for container in containers):
            announce("Restarting the workers on the other nodes.")
            call("docker", "service", "rm", f"{self.name}_worker")
        self._deploy()

    def stop(self) -> None:
        remove_stack()

    def _deploy(self) -> None:
        # A swarm expands Go templates in the values of variables.
        command = read_settings().get("COMMAND", "").replace("{{", '{{"{{"}}')
        environment = {**os.environ, "LOSCAR_COMMAND": command, "MAIN_NODE": self._node}
        options = ("--resolve-image=never", "--with-registry-auth", f"--compose-file={STACK_FILE}")
        call("docker", "stack", "deploy", *options, self.name, env=environment)
