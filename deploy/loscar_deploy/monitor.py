"""Follows a deployment's run to its end: shows the main worker's output, and reacts to containers that fail."""

from __future__ import annotations

import json
import subprocess
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import Enum, auto

from loscar_deploy.programs import DeploymentError, announce, try_call

MAIN_WORKER = "worker-1"
"""The main worker's name under Swarm."""

PHASE_COMMAND = ("loscar-entry", "phase")

STOPPED_STATUS = 143
POLL_INTERVAL_S = 2.0
MAX_LOG_COMMANDS_PER_S = 4
LOG_TIMEOUT_S = 5.0
"""The log of a node that is cut off does not arrive."""

PHASES_BEFORE_TRAINING = ("waiting", "recovering")
PHASE_INTERVAL_S = 20.0
"""Asking for the run's phase starts a process in the server's container, so it is not done at every poll."""

SLOW_START_S = 120.0
MAX_STANDSTILL_S = 60.0
"""An engine needs a moment to restart its containers, and the server to write the report of a large model."""


class State(Enum):
    """The state of a container. The engine is going to run one that is STARTING, but not one that is STOPPED."""

    STARTING = auto()
    RUNNING = auto()
    STOPPED = auto()
    SUCCEEDED = auto()
    FAILED = auto()


@dataclass(frozen=True)
class Container:
    """A server or a worker of a deployment.

    Attributes:
        log_command: Prints the log since the container's latest start, and accepts `--tail` and `--follow`.
        exec_command: Runs the words that follow it in a server's container.
        is_main: Whether this is the main worker.
        exit_code: The cause of the state FAILED.
        last_lines: The end of the log, or the reason why the engine cannot start the container.
    """

    name: str
    state: State
    log_command: tuple[str, ...]
    exec_command: tuple[str, ...]
    is_server: bool
    is_main: bool
    exit_code: int = 1
    last_lines: str = ""

    @property
    def is_alive(self) -> bool:
        return self.state in (State.STARTING, State.RUNNING)


class Deployment(ABC):
    """The containers of one run under Swarm or Kubernetes.

    Attributes:
        advice_for_stopped: A sentence that says how a stopped container returns.
    """

    advice_for_stopped: str

    @abstractmethod
    def list_containers(self) -> list[Container]:
        """Return the containers as the engine sees them. Raises DeploymentError if it does not reply."""

    @abstractmethod
    def is_finished(self, containers: Sequence[Container]) -> bool:
        """Return whether the main worker's output and the report are complete."""

    @abstractmethod
    def stop(self) -> None:
        """Pause the run after a failure."""

    def is_active(self, containers: Sequence[Container]) -> bool:
        """Return whether a worker is alive."""
        return any(container.is_alive for container in containers if not container.is_server)

    def inspect(self) -> list[Container]:
        """Return the containers, sorted by name, with the failures that only their logs show."""
        with ThreadPoolExecutor() as threads:
            return sorted(threads.map(_read_log, self.list_containers()), key=lambda container: container.name)


def find_failure(log: str) -> int | None:
    """Return the exit code that a container has logged as an event before it began to idle, or None."""
    for line in log.splitlines():
        with suppress(ValueError, KeyError):
            event = json.loads(line[line.index("{") :])  # An engine may put the container's name first.
            if event["event"] == "container_failed":
                return int(event["exit_code"])
    return None


def _read_log(container: Container) -> Container:
    if container.state is not State.RUNNING:
        return container
    log = try_call(*container.log_command, "--tail", "20", stderr=subprocess.STDOUT, timeout=LOG_TIMEOUT_S) or ""
    if exit_code := find_failure(log):
        container = replace(container, state=State.FAILED, exit_code=exit_code)
    return replace(container, last_lines=log.rstrip())


def needs_new_start(containers: Sequence[Container]) -> bool:
    """Return whether the server or the main worker has failed, so that a correction concerns all containers."""
    return any(c.state is State.FAILED and (c.is_server or c.is_main) for c in containers)


def read_phase(containers: Sequence[Container]) -> str:
    """Return the run's phase, or an empty string if its server does not reply."""
    server = next((container for container in containers if container.is_server), None)
    if server is None or server.state is not State.RUNNING:
        return ""
    return (try_call(*server.exec_command, *PHASE_COMMAND) or "").strip()


class Monitor:
    """Watches a deployment. Its methods raise DeploymentError if the run cannot go on."""

    def __init__(self, deployment: Deployment) -> None:
        self._deployment = deployment
        self._followed: Container | None = None
        self._follower: subprocess.Popen[bytes] | None = None
        self._notices: set[str] = set()
        self._tolerated_s: dict[str, float] = {}  # When the run was last seen to go on without each failed worker.
        self._last_alive_s = time.monotonic()

    def wait_for_server(self) -> None:
        """Return once the server replies, or has ended together with its run."""
        self._watch(lambda containers: bool(read_phase(containers)) or self._deployment.is_finished(containers))

    def follow(self) -> None:
        """Print the main worker's output until the run has finished."""

        def is_finished(containers: Sequence[Container]) -> bool:
            self._follow_log(containers)
            return self._deployment.is_finished(containers)

        try:
            self._watch(is_finished)
            self._stop_following(LOG_TIMEOUT_S)
        finally:
            self._stop_following(0)

    def _watch(self, is_done: Callable[[Sequence[Container]], bool]) -> None:
        slow_start_s: float | None = time.monotonic() + SLOW_START_S
        containers: list[Container] = []
        while True:
            try:
                containers = self._deployment.inspect()
            except DeploymentError as error:
                self._notify({"engine": f"waiting for the engine, which does not reply: {error}"})
                self._last_alive_s = time.monotonic()
            else:
                if is_done(containers):
                    return
                self._check(containers)
                if slow_start_s is not None and time.monotonic() > slow_start_s:
                    slow_start_s = None
                    self._explain_slow_start(containers)
            # A poll starts a log command for each container, so a large deployment is polled less often.
            time.sleep(max(POLL_INTERVAL_S, len(containers) / MAX_LOG_COMMANDS_PER_S))

    def _check(self, containers: Sequence[Container]) -> None:
        """Report failed and stopped containers, and give up if the others cannot finish the run."""
        # Workers usually fail for the same reason, so prefer the server's error, and then the main worker's.
        for container in sorted(containers, key=lambda c: (not c.is_server, not c.is_main)):
            if container.state is State.FAILED:
                self._on_failure(container, containers)
            elif container.last_lines or container.state is State.STARTING:  # An empty log may be a timeout.
                self._tolerated_s.pop(container.name, None)  # After a repair, the next failure is news again.

        stopped = (container.name for container in containers if container.state is State.STOPPED)
        self._notify({name: f"{name} has stopped. {self._deployment.advice_for_stopped}" for name in stopped})

        # The main worker's script may evaluate for longer than the server lingers.
        states = {container.state for container in containers if container.is_server}
        lacks_server = not states or State.STOPPED in states
        was_removed = not containers and self._followed is not None
        if self._deployment.is_active(containers) and not lacks_server:
            self._last_alive_s = time.monotonic()
        elif was_removed or time.monotonic() - self._last_alive_s > MAX_STANDSTILL_S:
            message = "the containers have stopped before the end of the run. To continue it, repeat the command."
            raise DeploymentError(message, STOPPED_STATUS)

    def _on_failure(self, failed: Container, containers: Sequence[Container]) -> None:
        """Show a container's error once, and pause the run unless the other workers can train on."""
        has_result = any(container.is_main and container.state is State.SUCCEEDED for container in containers)
        is_fatal = failed.is_server or not (self._deployment.is_active(containers) or has_result)
        is_new = failed.name not in self._tolerated_s
        is_due = is_new or (failed.is_main and time.monotonic() > self._tolerated_s[failed.name] + PHASE_INTERVAL_S)

        # The other containers could train on, so the run's phase decides.
        if not is_fatal:
            if not is_due:
                return
            phase = read_phase(containers)
            # Before the training has begun, the others would wait for the failed worker forever.
            is_fatal = (is_new and phase in PHASES_BEFORE_TRAINING) or (failed.is_main and phase == "finished")
            if not is_fatal and phase not in ("running", "finished"):
                return  # The server is still starting.

        if is_new and not self._is_followed(failed):
            announce(failed.last_lines, is_error=True)
        if is_fatal:
            self._stop_following(POLL_INTERVAL_S)
            self._deployment.stop()
            message = f"{failed.name} has failed, so the run was paused. Correct the cause and repeat the command."
            raise DeploymentError(message, failed.exit_code)
        if is_new:
            announce(f"loscar: {failed.name} has failed, and the other workers train on.", is_error=True)
        self._tolerated_s[failed.name] = time.monotonic()

    def _is_followed(self, container: Container) -> bool:
        return self._followed is not None and self._followed.log_command == container.log_command

    def _notify(self, notices: dict[str, str]) -> None:
        """Print the messages whose keys did not apply at the previous poll."""
        for key in sorted(notices.keys() - self._notices):
            announce(f"loscar: {notices[key]}", is_error=True)
        self._notices = set(notices)

    def _explain_slow_start(self, containers: Sequence[Container]) -> None:
        if read_phase(containers) in ("", *PHASES_BEFORE_TRAINING):
            announce("The training has not begun yet. The containers' latest messages are:")
            for container in containers:
                last_line = container.last_lines.rpartition("\n")[2]
                announce(f"  {container.name} ({container.state.name.lower()}): {last_line}")

    def _follow_log(self, containers: Sequence[Container]) -> None:
        """Keep a process running that prints the log, which ends whenever its container or its engine restarts."""
        shown = next((c for c in containers if c.is_main), None)
        if shown is None or shown.state is State.STARTING or not shown.log_command:
            return
        command = [*shown.log_command, "--follow"]
        if self._is_followed(shown):
            if shown.state is not State.RUNNING or (self._follower and self._follower.poll() is None):
                return
            command += ["--tail", "0"]
        self._stop_following(POLL_INTERVAL_S)
        self._followed = shown
        self._follower = subprocess.Popen(command, stdin=subprocess.DEVNULL)

    def _stop_following(self, timeout_s: float) -> None:
        """End the process that prints the log, after `timeout_s` seconds for its last lines."""
        if self._follower is not None:
            with suppress(subprocess.TimeoutExpired):
                self._follower.wait(timeout_s)
            self._follower.kill()
            self._follower.wait()
