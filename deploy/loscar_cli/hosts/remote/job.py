"""The process that installs a project's environment and runs `loscar join`, or `loscar launch` on a main host.

It belongs to no SSH session, and communicates with the agents only through the files of its `Workspace`.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import signal
import subprocess
import sys
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import asdict
from functools import partial
from pathlib import Path

from loscar_cli.hosts.remote.installation import CHANGES_FILE, Installation
from loscar_cli.hosts.remote.messages import JobSpec
from loscar_cli.hosts.remote.tunnel import TunnelRelay
from loscar_cli.hosts.remote.workspace import (
    COPY_KEY_VARIABLE,
    LEASE_S,
    TUNNEL_PLACEHOLDER,
    HostError,
    Workspace,
    describe_error,
    read_json,
    write_json,
)
from loscar_cli.launch.job_state import JobState
from loscar_cli.launch.virtual_environment import RUN_MODULE, activate

assert sys.platform != "win32"

POLL_INTERVAL_S = 0.05
NUM_KEPT_LINES = 25

STOP_TIMEOUT_S = 60.0
"""Time for which an interrupted script may send its last steps and save its files, before it is killed."""

SERVER_STOP_TIMEOUT_S = 600.0
"""The same time on a main host, whose server then saves the run."""


def is_job_alive(workspace: Workspace) -> bool:
    # On NFS, a shared lock needs a file that is open for reading.
    with workspace.lock.open("w+") as lock, suppress(BlockingIOError):
        fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)  # Another session may be checking too.
        return False
    return True


class Job:
    """One start of the training command on this host."""

    def __init__(self, workspace: Workspace, spec: JobSpec, agent_pid: int) -> None:
        self._agent_pid = agent_pid
        self._workspace = workspace
        self._spec = spec
        self._state = JobState()
        self._published = asdict(self._state)
        self._relay = TunnelRelay(workspace.tunnel_port)
        self._lease_time_ns = 0
        self._renewed_s = time.monotonic()
        self._has_expired = False
        self._needs_launcher = True

    def run(self) -> None:
        """Prepare and train, and leave the outcome in the state's file."""
        workspace, state = self._workspace, self._state
        # The host may be shutting down. The script must end with this process, and start again afterward.
        signal.signal(signal.SIGTERM, lambda *_: setattr(self, "_has_expired", True))
        try:
            state.exit_status = self._run_command(self._prepare())
        except (HostError, OSError) as error:
            state.error = describe_error(error)
        finally:
            workspace.join_url.unlink(missing_ok=True)
            workspace.addresses.unlink(missing_ok=True)
            shutil.rmtree(workspace.job / "tmp", ignore_errors=True)
            state.phase = "lost" if self._has_expired and state.exit_status else "ended"
            self._publish()

    def _prepare(self) -> str:
        """Bring the environment up to date, and return its interpreter."""
        workspace, state = self._workspace, self._state
        os.environ.update({"PYTHONUNBUFFERED": "1", **self._spec.variables})
        os.chdir(workspace.project)
        installation = Installation(workspace, self._spec, self._run_installer)
        if not installation.is_current:
            self._wait_for_file(workspace.copied)
            installation.update()

        state.device, state.torch_version = read_json(installation.device_file)
        state.has_ignored_lock = bool(read_json(workspace.root / CHANGES_FILE))
        state.phase = "running"
        self._publish()
        return activate(installation.directory)

    def _run_installer(self, command: Sequence[str]) -> tuple[int, list[str]]:
        """Run a step of the installation. Its errors also stay in memory, so that they can explain a full disk."""
        errors: deque[str] = deque(maxlen=NUM_KEPT_LINES)

        def read(output: Iterable[bytes], on_line: Callable[[str], None]) -> None:
            for line in filter(None, map(bytes.rstrip, output)):
                on_line(line.decode(errors="replace"))
                with suppress(OSError), self._workspace.installation_log.open("ab") as log:
                    log.write(line + b"\n")

        # /tmp may be in memory, and too small for PyTorch's packages.
        scratch = self._workspace.job / "tmp"
        scratch.mkdir(exist_ok=True)
        environment = {**os.environ, "TMPDIR": str(scratch)}
        process = subprocess.Popen(
            command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, start_new_session=True
        )
        with ThreadPoolExecutor() as readers:
            readers.submit(read, process.stdout or (), partial(setattr, self._state, "progress"))
            readers.submit(read, process.stderr or (), errors.append)
            status = self._wait(process)
        self._exit_if_unwanted()
        return status, list(errors)

    def _run_command(self, python: str) -> int:
        workspace, spec = self._workspace, self._spec
        run_dir = Path(spec.run_dir)
        environment = {**os.environ, "LOSCAR_TOKEN": "", "LOSCAR_STATE_DIR": str(workspace.runs / run_dir.name)}
        # The launching machine gets the same model in its run's directory, so the messages name that file.
        if spec.is_main:
            arguments = ["launch", f"--output={workspace.runs}"]
            copy_option = f"--copied-workspace={workspace.root}"
            environment["LOSCAR_PATH_MAP"] = f"{workspace.runs}={run_dir.parent}"
        else:
            arguments = ["join", f"--save-model={workspace.job / 'model.safetensors'}"]
            copy_option = f"--copy-dir={workspace.copies / run_dir.name}"
            environment["LOSCAR_PATH_MAP"] = f"{workspace.job}={run_dir}"
        if COPY_KEY_VARIABLE in spec.variables:
            arguments.append(copy_option)
        command = [python, "-c", RUN_MODULE, "loscar_cli.deferred_command"]
        command += [str(workspace.lock), str(workspace.outputs[2])]
        command += [*arguments, "--unattended", f"--failure-dir={workspace.job}", *spec.arguments]
        with subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, start_new_session=True) as process:
            assert process.stdin is not None
            self._wait_for_file(workspace.join_url)

            # A job that replaces a lost one keeps its baseline, because the earlier results have not been fetched yet.
            if spec.is_main and (manifest := workspace.read_manifest()).baseline is None:
                manifest.baseline = workspace.list_project(manifest.originals)
                write_json(workspace.manifest, vars(manifest))

            # A worker prefers the earlier addresses of a join URL, so it uses the tunnel only if the others fail.
            url = read_json(workspace.join_url).replace(TUNNEL_PLACEHOLDER, self._relay.address)
            with suppress(BrokenPipeError), process.stdin:
                process.stdin.write(url.encode())
            self._needs_launcher = False
            return self._wait(process)

    def _wait_for_file(self, path: Path) -> None:
        self._exit_if_unwanted()
        while not path.exists():
            time.sleep(POLL_INTERVAL_S)
            self._exit_if_unwanted()

    def _wait(self, process: subprocess.Popen[bytes]) -> int:
        """Wait for a process group, interrupt it as Ctrl+C would once the job is unwanted, and return its status."""
        while process.poll() is None and self._is_wanted():
            self._publish()
            time.sleep(POLL_INTERVAL_S)

        self._state.was_stopped = process.returncode is None
        with suppress(OSError, subprocess.TimeoutExpired):
            os.killpg(process.pid, signal.SIGINT)
            process.wait(SERVER_STOP_TIMEOUT_S if self._spec.is_main else STOP_TIMEOUT_S)
        with suppress(OSError):  # The script may have left processes behind.
            os.killpg(process.pid, signal.SIGKILL)
        status = process.wait()
        return 128 - status if status < 0 else status

    def _is_wanted(self) -> bool:
        """Return whether the lease exists, and was renewed in time unless the command has started."""
        try:
            lease_time_ns = self._workspace.lease.stat().st_mtime_ns
        except OSError:
            return False
        # The launcher renews no lease during its copy. If that session ends, the next one starts another job.
        if not self._workspace.copied.exists():
            self._renewed_s = time.monotonic()
            self._has_expired |= os.getppid() != self._agent_pid

        # The file may be on a server with another clock, so only a change of its time counts.
        if lease_time_ns != self._lease_time_ns:
            self._lease_time_ns = lease_time_ns
            self._renewed_s = time.monotonic()
        self._has_expired |= self._needs_launcher and time.monotonic() > self._renewed_s + LEASE_S
        return not self._has_expired

    def _exit_if_unwanted(self) -> None:
        if not self._is_wanted():
            self._state.was_stopped = True
            raise SystemExit

    def _publish(self) -> None:
        self._state.uses_tunnel = self._relay.is_used
        if (state := asdict(self._state)) != self._published:
            with suppress(OSError):  # A full disk must not end the training.
                write_json(self._workspace.state, state)
                self._published = state
