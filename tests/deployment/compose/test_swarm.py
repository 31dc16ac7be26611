"""Tests of deploy/stack.yaml on a single-node swarm: training, and killing, updating and stopping the server."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from engine import COMMAND_TIMEOUT_S, NAME_PREFIX, ROOT, SERVER_IMAGE, WORKER_IMAGE, Engine, call, new_name, wait_until
from stack import Deployment, inspect, kill_process, member

pytestmark = pytest.mark.timeout(1500, method="signal")

NAMES = ("worker-1", "worker-slow-1", "worker-slower-1")


class SwarmStack(Deployment):
    """A deployment of deploy/stack.yaml under a unique name.

    Args:
        directory: Directory for the token file.
        settings: Environment variables that the stack file reads.
    """

    probe = "--token-file /run/secrets/token"

    def __init__(self, directory: Path, **settings: str) -> None:
        super().__init__()
        self.name = new_name()
        token = directory / "token"
        token.write_text("a long random text\n", encoding="utf-8")
        call("docker", "secret", "create", self.name, str(token))
        cleared = {key: "" for key in os.environ if key.startswith("LOSCAR_")}
        images = {"LOSCAR_SERVER_IMAGE": SERVER_IMAGE, "LOSCAR_WORKER_IMAGE": WORKER_IMAGE}
        call(
            "docker", "stack", "deploy", "--resolve-image", "never", "--compose-file", str(ROOT / "deploy/stack.yaml"),
            self.name, environment={**cleared, **images, "LOSCAR_TOKEN_SECRET": self.name, **settings},
        )  # fmt: skip

    def running(self, service: str) -> str | None:
        return next(iter(self.containers(service, "running")), None)

    def containers(self, service: str, *states: str) -> list[str]:
        """Return the IDs of the containers in the given states (by default, in any state), newest first."""
        label = f"label=com.docker.swarm.service.name={self.name}_{service}"
        filters = [word for state in states for word in ("--filter", f"status={state}")]
        return call("docker", "ps", "-aq", "--no-trunc", "--filter", label, *filters).stdout.split()

    def logs(self) -> str:
        tasks = call("docker", "stack", "ps", "--no-trunc", self.name, check=False).stdout
        services = ("server", "worker", "worker-slow", "worker-slower")
        outputs = [
            call("docker", "service", "logs", "--tail", "30", f"{self.name}_{s}", check=False).stdout for s in services
        ]
        return "\n".join([tasks, *outputs])

    def close(self) -> None:
        """Remove the stack with its networks, volumes and secret."""
        self.stop_watching()
        call("docker", "stack", "rm", self.name, check=False)
        label = f"label=com.docker.stack.namespace={self.name}"
        wait_until(lambda: not call("docker", "ps", "-aq", "--filter", label).stdout.split(), "all containers are gone")
        for kind in ("network", "volume"):

            def gone(kind: str = kind) -> bool:
                left = call("docker", kind, "ls", "-q", "--filter", label).stdout.split()
                for resource in left:
                    call("docker", kind, "rm", resource, check=False)
                return not left

            wait_until(gone, f"every {kind} is gone")
        call("docker", "secret", "rm", self.name, check=False)


@pytest.fixture(scope="module")
def swarm(engine: Engine) -> Iterator[None]:
    """Make the engine the only node of a new swarm.

    The tests are skipped if the engine is already in a swarm or runs other containers, because leaving a swarm
    disconnects them.
    """
    if call("docker", "ps", "-q").stdout.split():
        pytest.skip("other containers run on this engine, and would be cut off when it leaves the swarm")
    state = call("docker", "info", "--format", "{{.Swarm.LocalNodeState}}").stdout.strip()
    if state != "inactive":
        pytest.skip(f"the engine already has a swarm (state {state})")
    result = call("docker", "swarm", "init", "--advertise-addr", "127.0.0.1", "--listen-addr", "127.0.0.1", check=False)
    if result.returncode != 0:
        pytest.skip(f"this engine cannot create a swarm: {result.stderr.strip()[-300:]}")
    try:
        node = call("docker", "info", "--format", "{{.Swarm.NodeID}}").stdout.strip()
        call("docker", "node", "update", "--label-add", f"{NAME_PREFIX}={new_name()}", node)
        yield
    finally:
        call("docker", "swarm", "leave", "--force", check=False)


@pytest.fixture(scope="module")
def stack(swarm: None, tmp_path_factory: pytest.TempPathFactory) -> Iterator[SwarmStack]:
    created = SwarmStack(
        tmp_path_factory.mktemp("swarm"),
        LOSCAR_ROUNDS="100000",
        LOSCAR_CHECKPOINT_EVERY="5s",
        LOSCAR_SERVER_ARGS="--worker-timeout 6s --start-delay 1s",
        LOSCAR_CPUS="0.6",
        LOSCAR_CPUS_SLOW="0.3",
        LOSCAR_CPUS_SLOWER="0.15",
    )
    try:
        yield created
    finally:
        created.close()


def wait_for_all_workers(stack: SwarmStack) -> dict[str, Any]:
    """Wait until all three workers have contributed, and return the status."""

    def all_contributed(status: dict[str, Any]) -> bool:
        members = [member(status, name) for name in NAMES]
        return status["phase"] == "running" and all(m is not None and m["contributed"] > 0 for m in members)

    return stack.wait_for_status(all_contributed, "three workers contribute", deadline_s=2 * COMMAND_TIMEOUT_S)


def assert_run_resumed(stack: SwarmStack, before: dict[str, Any]) -> None:
    after = stack.wait_for_status(
        lambda s: s["term"] > before["term"] and s["phase"] == "running", "a new term", deadline_s=2 * COMMAND_TIMEOUT_S
    )
    assert after["run_id"] == before["run_id"]
    assert after["round"] >= before["round"], "the run restarted from the beginning"
    wait_for_all_workers(stack)
    stack.wait_for_rounds()


def test_stack_trains(stack: SwarmStack) -> None:
    wait_for_all_workers(stack)
    stack.wait_for_rounds()


def test_killed_server_task_is_rescheduled_and_resumes_the_run(stack: SwarmStack) -> None:
    before = wait_for_all_workers(stack)
    first = stack.running("server")
    assert first is not None
    kill_process(first)
    assert_run_resumed(stack, before)
    assert stack.running("server") not in (None, first), "the swarm did not replace the container"


def test_updated_server_pauses_and_resumes_its_run(stack: SwarmStack) -> None:
    before = wait_for_all_workers(stack)
    first = stack.running("server")
    assert first is not None
    call("docker", "service", "update", "--force", "--detach", f"{stack.name}_server")
    wait_until(lambda: stack.running("server") not in (None, first), "another container")
    assert inspect(first)["State"]["ExitCode"] == 143
    log = call("docker", "logs", first)
    assert ", which is saved" in log.stdout + log.stderr
    assert_run_resumed(stack, before)


def test_stopped_run_restarts_no_containers(stack: SwarmStack) -> None:
    wait_for_all_workers(stack)
    server = stack.running("server")
    assert server is not None
    call("docker", "exec", server, "loscar", "stop", "--token-file", "/run/secrets/token")
    services = ("server", "worker", "worker-slow", "worker-slower")
    wait_until(
        lambda: not any(stack.containers(s, "running", "created", "restarting") for s in services),
        "all containers exit",
    )
    newest = [stack.containers(service)[0] for service in services]
    assert [inspect(container)["State"]["ExitCode"] for container in newest] == [0, 0, 0, 0]
