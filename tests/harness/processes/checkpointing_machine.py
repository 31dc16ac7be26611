"""A directory in which `checkpointing_script.py` runs under `loscar launch` or `loscar join`, up to a given step."""

from __future__ import annotations

import json
import signal
import sys
from pathlib import Path
from typing import Any

import psutil

from tests.harness.paths import SCRIPTS
from tests.harness.processes.commands import Process, Processes, descendants, kill_tree, wait_until

WAIT_S = 120.0


class Machine:
    """The worker has the directory's name, and its account's state directory is `state_home`."""

    process: Process

    def __init__(self, processes: Processes, directory: Path, kind: str = "plain") -> None:
        directory.mkdir()
        self.directory = directory
        self.run_dir = directory / ".loscar" / "run-1"
        self.state_home = directory.parent / "state"
        self._processes = processes
        self._script = sys.executable, str(SCRIPTS / "checkpointing_script.py"), kind

    def run_alone(self, *arguments: str) -> None:
        process = self._processes.start(*self._script, *arguments, cwd=self.directory)
        assert process.wait(WAIT_S) == 0, process.err
        (self.directory / "computed.txt").unlink()

    def launch(self, *arguments: str) -> None:
        self._start(["launch", "--listen", "127.0.0.1:0", "--dashboard", "127.0.0.1:0"], arguments)

    def join(self, main: Machine, *arguments: str) -> None:
        self._start(["join", main.process.wait_for_join_url(WAIT_S)], arguments)

    def _start(self, command: list[str], arguments: tuple[str, ...]) -> None:
        words = *command, "--name", self.directory.name, "--", *self._script, *arguments
        self.process = self._processes.loscar(*words, cwd=self.directory, XDG_STATE_HOME=str(self.state_home))

    def allow(self, step: int = sys.maxsize) -> None:
        (self.directory / "new-limit").symlink_to(str(step))
        (self.directory / "new-limit").replace(self.directory / "limit")

    def wait_at(self, step: int) -> None:
        def has_arrived() -> bool:
            assert self.process.popen.poll() is None, self.process.err
            return (self.directory / f"waiting-{step}").exists()

        wait_until(has_arrived, f"{self.directory.name} reaches step {step}", WAIT_S)

    def pause(self) -> None:
        self.process.signal_group(signal.SIGINT)
        self.wait(128 + signal.SIGINT)

    def crash(self) -> None:
        kill_tree(self.process.popen)

    def wait(self, status: int = 0) -> None:
        assert self.process.wait(WAIT_S) == status, self.process.err

    @property
    def server(self) -> psutil.Process:
        return next(
            process for process in descendants(self.process.pid) if "--checkpoint-dir" in str(process.cmdline())
        )

    def read_computed_steps(self) -> list[int]:
        path = self.directory / "computed.txt"
        return list(map(int, path.read_text().split())) if path.exists() else []

    def read_summary(self) -> dict[str, Any]:
        summary: dict[str, Any] = json.loads((self.run_dir / "summary.json").read_text())
        return summary
