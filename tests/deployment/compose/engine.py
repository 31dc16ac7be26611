"""Finds a container engine, builds the project's images on it, and names and cleans up the tests' resources."""

from __future__ import annotations

import contextlib
import functools
import itertools
import os
import re
import secrets
import shutil
import subprocess
import sys
import threading
import time
import zlib
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, TypeVar

ROOT = Path(__file__).resolve().parents[3]
SERVER_IMAGE = "loscar-server:test"
WORKER_IMAGE = "loscar-worker:test"
SCRIPTS_VARIABLE = "LOSCAR_ENGINE_SCRIPTS"
"""Environment variable naming a directory with start-engine.sh."""
BASE_IMAGE_VARIABLE = "LOSCAR_BASE_IMAGE"
"""Environment variable naming a base image to use in place of the Dockerfile's default."""
COMMAND_TIMEOUT_S = 240.0
DEADLINE_S = 300.0
"""Default timeout for waiting. It is generous, so that a busy machine does not fail a test."""
BUILD_TIMEOUT_S = 1200.0
NAME_PREFIX = "loscartest"
"""Prefix of the names of the tests' containers, networks and volumes. The creator's process ID follows it."""
PID_FILES = ("/var/run/docker.pid", "dockerd"), ("/var/run/docker/containerd/containerd.pid", "containerd")
"""PID file and process name of each daemon of the engine."""
ENVIRONMENT_FAILURES = (
    "no space left on device",
    "no such host",
    "Temporary failure in name resolution",
    "Name or service not known",
    "Network is unreachable",
    "Connection refused",
    "Connection timed out",
    "Read timed out",
    "TLS handshake timeout",
    "i/o timeout",
    "pull access denied",
    "manifest unknown",
    "No such image",
)
"""Messages that show that a build failed because of the machine or its network, and not because of the project."""

T = TypeVar("T")


class EngineUnavailableError(Exception):
    """No usable container engine is available. The message says what is missing."""


def call(
    *command: str,
    timeout_s: float = COMMAND_TIMEOUT_S,
    environment: Mapping[str, str] | None = None,
    check: bool = True,
) -> subprocess.CompletedProcess[str]:
    """Run a command and return its result. If `check` is set and it fails, raise AssertionError with its output."""
    result = subprocess.run(
        command,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=timeout_s,
        env={**os.environ, **(environment or {})},
        cwd=ROOT,
        check=False,
    )
    if check:
        assert result.returncode == 0, (
            f"{' '.join(command)}: exit {result.returncode}\n{result.stdout}\n{result.stderr}"
        )
    return result


def wait_until(condition: Callable[[], T | None], description: str, deadline_s: float = DEADLINE_S) -> T:
    """Poll `condition` until it returns a truthy value, and return that value."""
    end = time.monotonic() + deadline_s
    while True:
        value = condition()
        if value:
            return value
        assert time.monotonic() < end, f"not within {deadline_s:g} s: {description}"
        time.sleep(0.2)


# --- Engine and images ---


@dataclass(frozen=True, slots=True)
class Engine:
    """A running container engine.

    Attributes:
        compose: Command that runs Compose v2 or 1.29.
        base_image: Image to build on, or None for the Dockerfile's default.
    """

    compose: tuple[str, ...]
    base_image: str | None

    @classmethod
    def find(cls) -> Engine:
        """Return the running engine, or start one with start-engine.sh. Raises EngineUnavailableError."""
        if os.geteuid() != 0:
            raise EngineUnavailableError("these tests kill containers' processes and drop packets: they need root")
        scripts = Path(os.environ[SCRIPTS_VARIABLE]).resolve() if os.environ.get(SCRIPTS_VARIABLE) else None
        compose = cls._find_compose()
        if compose is None:
            if scripts is None or not (scripts / "start-engine.sh").is_file():
                raise EngineUnavailableError(
                    f"no container engine with Compose is running, and {SCRIPTS_VARIABLE} has no start-engine.sh"
                )
            remove_stale_pid_files()
            try:
                started = call(str(scripts / "start-engine.sh"), timeout_s=BUILD_TIMEOUT_S, check=False)
            except subprocess.TimeoutExpired:
                raise EngineUnavailableError(f"start-engine.sh did not finish within {BUILD_TIMEOUT_S:g} s") from None
            if started.returncode != 0:
                output = (started.stdout + started.stderr).strip().splitlines() or ["no output"]
                raise EngineUnavailableError(f"start-engine.sh exited with status {started.returncode}: {output[-1]}")
            compose = cls._find_compose()
        if compose is None:
            raise EngineUnavailableError("the engine was started, but it does not respond")
        return cls(compose, os.environ.get(BASE_IMAGE_VARIABLE) or None)

    @staticmethod
    def _find_compose() -> tuple[str, ...] | None:
        try:
            if shutil.which("docker") is None or call("docker", "info", check=False).returncode != 0:
                return None
        except subprocess.TimeoutExpired:
            raise EngineUnavailableError(f"the engine did not respond within {COMMAND_TIMEOUT_S:g} s") from None
        if call("docker", "compose", "version", check=False).returncode == 0:
            return ("docker", "compose")
        return ("docker-compose",) if shutil.which("docker-compose") else None

    @contextlib.contextmanager
    def build_settings(self) -> Iterator[dict[str, str]]:
        """Yield the variables with which Compose builds the images from the package sources of this machine's pip."""
        with package_sources() as sources:
            files = "compose.yaml:tests/deployment/compose/host-network.yaml"
            torch_index = {"TORCH_INDEX_URL": ""} if sources else {}
            yield {"LOSCAR_BASE_IMAGE": self.base_image or "", "COMPOSE_FILE": files, **sources, **torch_index}

    def build(self) -> None:
        """Build both images.

        Raises:
            EngineUnavailableError: If this machine cannot build or run the images.
            AssertionError: If the build fails because of the project.
        """
        images = {"LOSCAR_SERVER_IMAGE": SERVER_IMAGE, "LOSCAR_WORKER_IMAGE": WORKER_IMAGE}
        try:
            with self.build_settings() as settings:
                call(*self.compose, "build", environment=settings | images, timeout_s=BUILD_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            raise EngineUnavailableError(f"the images were not built within {BUILD_TIMEOUT_S:g} s") from None
        except AssertionError as error:
            reasons = [line for line in str(error).splitlines() if any(text in line for text in ENVIRONMENT_FAILURES)]
            if reasons:
                raise EngineUnavailableError(f"the images cannot be built here: {reasons[-1].strip()}") from None
            raise

        probe = call("docker", "run", "--rm", "--entrypoint", "true", SERVER_IMAGE, check=False)
        if probe.returncode != 0:
            raise EngineUnavailableError(f"the engine cannot run containers: {probe.stderr.strip()[-300:]}")


def remove_stale_pid_files() -> None:
    """Remove the PID files of daemons that have exited.

    Another process may have the PID by now, and a new engine would mistake it for a running daemon.
    """
    for path, name in PID_FILES:
        with contextlib.suppress(OSError, ValueError):
            pid = int(Path(path).read_text(encoding="ascii"))
            if process_name(pid) != name:
                Path(path).unlink()


def process_name(pid: int) -> str | None:
    """Return the name of a process, or None if it does not exist."""
    try:
        return Path(f"/proc/{pid}/comm").read_text(encoding="utf-8").strip()
    except OSError:
        return None


def remove_orphans() -> None:
    """Remove the containers, networks and volumes that killed test processes left behind."""
    for kind, name, remove in (
        ("container", "{{.Names}}", ("rm", "-f", "-v")),
        ("network", "{{.Name}}", ("rm",)),
        ("volume", "{{.Name}}", ("rm", "-f")),
    ):
        options = ("-a",) if kind == "container" else ()
        for resource in call("docker", kind, "ls", *options, "--format", name, check=False).stdout.split():
            if is_orphaned(resource):
                call("docker", kind, *remove, resource, check=False)


def is_orphaned(name: str) -> bool:
    """Return whether `name` was created by a test process that has exited."""
    match = re.match(rf"{NAME_PREFIX}(\d+)x", name)
    if match is None or name.startswith(f"{NAME_PREFIX}{os.getpid()}x{_SESSION}"):
        return False
    if int(match[1]) == os.getpid():
        return True  # An earlier process had the same PID.
    return not (process_name(int(match[1])) or "").startswith(("python", "pytest"))


@contextlib.contextmanager
def package_sources() -> Iterator[dict[str, str]]:
    """Yield this machine's pip settings as build arguments, and serve local package directories over HTTP."""
    listed = call(sys.executable, "-m", "pip", "config", "list").stdout
    settings = {}
    for line in listed.splitlines():
        key, _, value = line.partition("=")
        settings[key.rpartition(".")[2]] = value.strip("'\"")
    with contextlib.ExitStack() as stack:

        def to_url(location: str) -> str:
            path = Path(location.removeprefix("file://"))
            if not path.is_absolute():
                return location
            return f"{stack.enter_context(serve_directory(path.parent))}/{path.name}/"

        arguments = {}
        for key in ("index-url", "extra-index-url", "find-links"):
            if settings.get(key):
                arguments[f"PIP_{key.upper().replace('-', '_')}"] = " ".join(map(to_url, settings[key].split()))
        yield arguments


class _QuietHandler(SimpleHTTPRequestHandler):
    def log_message(self, format: str, *args: Any) -> None:
        pass


@contextlib.contextmanager
def serve_directory(directory: Path) -> Iterator[str]:
    """Serve a directory over HTTP on the loopback interface, and yield its URL.

    The port is derived from the path, because a different URL would invalidate the engine's build cache.
    """
    handler = functools.partial(_QuietHandler, directory=str(directory))
    try:
        listening = ThreadingHTTPServer(("127.0.0.1", 20_000 + zlib.crc32(bytes(directory)) % 10_000), handler)
    except OSError:
        listening = ThreadingHTTPServer(("127.0.0.1", 0), handler)
    with listening as server:
        thread = threading.Thread(target=server.serve_forever, daemon=True)
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
            thread.join()


_numbers = itertools.count(1)
_SESSION = secrets.token_hex(3)  # Distinguishes this process from earlier ones with the same PID.


def new_name() -> str:
    """Return a unique name for a container or project, from which `remove_orphans` can tell its creator."""
    return f"{NAME_PREFIX}{os.getpid()}x{_SESSION}n{next(_numbers)}"
