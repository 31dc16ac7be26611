"""Tests of `loscar run --ray-address` on a real multi-node Ray cluster on this machine.

The cluster (`ray_nodes`) and the command run in their own processes, so the test process never imports Ray.
"""

from __future__ import annotations

import json
import os
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import psutil
import pytest
from paths import HARNESS
from processes import Process, Processes, alive, descendants, wait_until

from loscar_cli.main import build_parser, main
from loscar_cli.ray_options import read_ray_options, worker_resources
from loscar_core.errors import UnknownTaskError

SECRET = "a-token-that-is-found-nowhere"
TIMEOUT_S = 200.0
"""Timeout for operations that take seconds on an idle machine, such as starting a node or detecting its loss."""


# --- Options ---


def test_worker_resources_are_parsed_per_worker() -> None:
    flags = ["--ray-address", "auto", "--workers", "3", "--worker-resources", "gpus=0.5;cpus=2,fast=1;cpus=0"]
    args = build_parser("run").parse_args(["run", *flags])
    ray_options = read_ray_options(args)
    assert ray_options is not None
    assert worker_resources(ray_options, 3) == [
        {"num_cpus": 1, "num_gpus": 0.5, "resources": {}},
        {"num_cpus": 2, "num_gpus": 0, "resources": {"fast": 1}},
        {"num_cpus": 0, "num_gpus": 0, "resources": {}},
    ]
    # On real machines, links and step times are not emulated, and a worker uses a GPU only if it requested one.
    assert (args.link, args.step_time, args.slowdown, args.device) == ("none", "0s", "1", "auto,cpu,cpu")


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (["--restarts", "1"], "it needs --ray-address"),
        (["--ray-address", ""], "--ray-address is empty"),
        (["--ray-address", "auto", "--link", "wan"], "use their real network"),
        (["--ray-address", "auto", "--target-loss", "0.1"], "workers to run on this machine"),
        (["--ray-address", "auto", "--dashboard", "127.0.0.1:0"], "LOSCAR_TOKEN"),
        (["--ray-address", "auto", "--worker-resources", "cpus=1;cpus=2"], "2 lists for 4 workers"),
        (["--ray-address", "auto", "--worker-resources", "cpus"], "expected NAME=AMOUNT"),
        (["--ray-address", "auto", "--working-dir", "/nowhere"], "is not a directory"),
    ],
)
def test_invalid_ray_options_are_rejected(
    flags: list[str], message: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.delenv("LOSCAR_TOKEN", raising=False)
    assert main(["run", *flags]) == 3
    assert message in capsys.readouterr().err


# --- On a cluster ---


class Cluster:
    """A Ray cluster on this machine. The first node is the head."""

    def __init__(self, directory: Path, nodes: list[dict[str, Any]]) -> None:
        self.directory = directory
        self.environment = {
            "RAY_TMPDIR": str(directory),
            "TMPDIR": str(directory),
            "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",
            "RAY_AUTH_TOKEN": secrets.token_hex(32),  # Otherwise Ray creates a token in the home directory.
        }
        self._killed = 0
        self._out = directory / "out"
        with self._out.open("wb") as out, (directory / "err").open("wb") as err:
            self.popen = subprocess.Popen(
                [sys.executable, str(HARNESS / "ray_nodes.py"), str(directory), json.dumps(nodes)],
                stdin=subprocess.PIPE,
                stdout=out,
                stderr=err,
                env=dict(os.environ, **self.environment),
                start_new_session=True,
            )
        info = json.loads(self._line(0))
        self.address, self.client, self.raylets = info["cluster"], info["client"], info["raylets"]

    def _line(self, number: int) -> str:
        def read_line() -> str | None:
            lines = self._out.read_text().splitlines(keepends=True)
            if len(lines) > number and lines[number].endswith("\n"):
                return lines[number]
            assert self.popen.poll() is None, (self.directory / "err").read_text()
            return None

        line: str = wait_until(read_line, "the cluster replies", TIMEOUT_S)
        return line

    def kill_node(self, number: int) -> None:
        assert self.popen.stdin is not None
        self.popen.stdin.write(f"{number}\n".encode())
        self.popen.stdin.flush()
        self._killed += 1
        assert json.loads(self._line(self._killed)) == {"killed": number}

    def actors(self, kind: str = "") -> list[psutil.Process]:
        """Return the actor processes of one kind, "Server" or "Worker", or of both kinds by default."""
        matching = [p for p in descendants(self.popen.pid) if f"ray::{kind}" in cmdline_of(p)]
        return [p for p in matching if "Actor" in cmdline_of(p)]

    def node_of(self, process: psutil.Process) -> int:
        return next(self.raylets.index(p.pid) for p in process.parents() if p.pid in self.raylets)

    def close(self) -> None:
        everything = descendants(self.popen.pid)
        assert self.popen.stdin is not None
        self.popen.stdin.close()
        try:
            self.popen.wait(60)
        except subprocess.TimeoutExpired:
            self.popen.kill()
            self.popen.wait()
        for process in everything:
            if alive(process):
                process.kill()


def cmdline_of(process: psutil.Process) -> str:
    try:
        return " ".join(process.cmdline())
    except psutil.Error:
        return ""


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    directory = Path(tempfile.mkdtemp(prefix="lr-", dir="/tmp"))  # Paths of Unix sockets must be short.
    started: Cluster | None = None
    try:
        started = Cluster(directory, [{"num_cpus": 1}, *({"num_cpus": 2, "resources": {"fast": 2}} for _ in range(3))])
        yield started
    finally:
        if started is not None:
            started.close()
        shutil.rmtree(directory, ignore_errors=True)


class Driver:
    """`loscar run --ray-address` with two workers."""

    def __init__(self, processes: Processes, cluster: Cluster, out: Path, *flags: str, at: str, **more: str) -> None:
        flags = ("--ray-address", at, "--workers", "2", "--sync-interval", "50ms", "--output", str(out), *flags)
        self.out = out
        self.process: Process = processes.loscar("run", *flags, cwd=HARNESS, **{**cluster.environment, **more})

    def wait(self) -> int:
        return self.process.wait(TIMEOUT_S)

    def wait_for_progress(self) -> None:
        """Wait until the run has written several more lines of metrics."""
        path = self.out / "metrics.jsonl"
        lines = len(path.read_text().splitlines()) if path.exists() else 0

        def more() -> bool:
            assert self.process.popen.poll() is None, self.text
            return path.exists() and len(path.read_text().splitlines()) > lines + 3

        wait_until(more, f"the run makes progress\n{self.text}", TIMEOUT_S)

    @property
    def text(self) -> str:
        return self.process.out + self.process.err

    @property
    def summary(self) -> dict[str, Any]:
        summary: dict[str, Any] = json.loads((self.out / "summary.json").read_text())
        return summary


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.skipif(find_spec("ray") is None, reason="Ray is not installed: pip install '.[ray]'")
class TestOnACluster:
    def test_run_on_heterogeneous_nodes(self, processes: Processes, cluster: Cluster, tmp_path: Path) -> None:
        """The run writes a complete run directory, and its token appears in no file or command line."""
        out = tmp_path / "out"
        flags = ["--worker-resources", "cpus=1,fast=1;cpus=2,fast=2", "--duration", "10s", "--dashboard", "127.0.0.1:0"]
        driver = Driver(processes, cluster, out, *flags, at=cluster.address, LOSCAR_TOKEN=SECRET)
        actors = wait_until(lambda: len(running := cluster.actors()) == 3 and running, "all actors start", TIMEOUT_S)
        assert len({cluster.node_of(actor) for actor in actors}) == 3
        assert cluster.node_of(cluster.actors("Server")[0]) == 0, "the server must run on the head node"
        assert not [process for process in psutil.process_iter() if SECRET in cmdline_of(process)]
        assert driver.wait() == 0, driver.text
        assert "dashboard at http://127.0.0.1:" in driver.text
        assert driver.summary["accuracy"] > 0.9
        assert all(steps > 0 for steps in driver.summary["steps"])
        names = {str(p.relative_to(out)) for p in out.rglob("*") if p.is_file()}
        files = {f"workers/w{i}{suffix}" for i in (0, 1) for suffix in (".json", ".rounds.jsonl")}
        report = {name for name in names if name.startswith("report/")}
        assert "report/report.html" in report
        assert names - report == files | {"config.toml", "metrics.jsonl", "model.safetensors", "summary.json"}
        wait_until(lambda: not cluster.actors(), "all actors exit", TIMEOUT_S)
        assert not list(cluster.directory.glob("loscar-*"))
        for path in [p for p in [*(cluster.directory / "ray").rglob("*"), *out.rglob("*")] if p.is_file()]:
            assert SECRET.encode() not in path.read_bytes(), path

    def test_custom_task_runs_through_ray_client(self, processes: Processes, cluster: Cluster, tmp_path: Path) -> None:
        """The code is uploaded to the cluster, and the models are downloaded from it."""
        flags = ["--task", "tiny_task:Tiny", "--working-dir", str(HARNESS), "--rounds", "20", "--step-time", "2ms"]
        driver = Driver(processes, cluster, tmp_path / "out", *flags, "--keep-models", "--json", at=cluster.client)
        assert driver.wait() == 0, driver.text
        assert json.loads(driver.process.out) == driver.summary
        assert driver.summary["rounds"] == 20
        assert len(list((tmp_path / "out" / "workers").glob("*.safetensors"))) == 2
        assert "Traceback" not in driver.text

    def test_startup_failures_are_reported(self, processes: Processes, cluster: Cluster, tmp_path: Path) -> None:
        code = tmp_path / "code"
        code.mkdir()
        (code / "tiny_task.py").write_text("raise RuntimeError('not that one')\n", encoding="utf-8")
        for at, flags, status, message in (
            ("nonsense", [], 3, "--ray-address"),
            ("ray://127.0.0.1:1", [], 4, "--ray-address ray://127.0.0.1:1: cannot connect: Connection refused"),
            (cluster.client.removeprefix("ray://"), [], 4, "no Ray cluster"),
            (cluster.address, ["--worker-resources", "cpus=-1"], 3, "Ray rejected the requested resources: "),
            (
                cluster.address,
                ["--worker-resources", "cpus=1;huge=2", "--placement-timeout", "5s"],
                3,
                "no node had free resources for w1 within 5 s; in this cluster 127.0.0.1 has cpus=",
            ),
            (
                cluster.address,
                ["--task", "tiny_task:Tiny", "--working-dir", str(code)],
                UnknownTaskError.exit_code,
                "task tiny_task:Tiny cannot be imported: RuntimeError: not that one",
            ),
        ):
            driver = Driver(processes, cluster, tmp_path / secrets.token_hex(4), *flags, at=at)
            assert driver.wait() == status, driver.text
            assert message in driver.text
            assert "placed" not in driver.text

    @pytest.mark.parametrize("through", ["address", "client"])
    def test_killed_command_leaves_no_actors(
        self, processes: Processes, cluster: Cluster, tmp_path: Path, through: str
    ) -> None:
        driver = Driver(processes, cluster, tmp_path / "out", "--duration", "10m", at=getattr(cluster, through))
        driver.wait_for_progress()
        assert len(cluster.actors()) == 3
        driver.process.signal(signal.SIGKILL)
        wait_until(lambda: not cluster.actors(), "the actors exit with the command", TIMEOUT_S)

    def test_second_signal_forces_an_exit(self, processes: Processes, cluster: Cluster, tmp_path: Path) -> None:
        driver = Driver(processes, cluster, tmp_path / "out", "--duration", "10m", at="auto")
        driver.wait_for_progress()
        for process in cluster.actors():
            process.suspend()  # No actor can shut down gracefully.
        driver.process.signal(signal.SIGINT)
        driver.process.wait_for_output("interrupt again to stop immediately", TIMEOUT_S)
        driver.process.signal(signal.SIGINT)
        assert driver.wait() == 130, driver.text
        assert not (tmp_path / "out" / "summary.json").exists()
        wait_until(lambda: not cluster.actors(), "all actors exit", TIMEOUT_S)

    def test_killed_actors_restart_up_to_the_limit(
        self, processes: Processes, cluster: Cluster, tmp_path: Path
    ) -> None:
        """A worker and the server restart once. The worker stays dead after a second kill, and Ctrl+C ends the run."""
        flags = ["--duration", "10m", "--step-time", "2ms", "--restarts", "1", "--json"]
        driver = Driver(processes, cluster, tmp_path / "out", *flags, at=cluster.address)
        driver.wait_for_progress()
        before = {process.pid for process in cluster.actors()}
        killed = cluster.actors("Worker")[0]
        killed.kill()
        cluster.actors("Server")[0].kill()

        def restarted_worker() -> psutil.Process | None:
            new = [p for p in cluster.actors("Worker") if p.pid not in before]
            return new[0] if new and len(cluster.actors()) == 3 else None

        restarted = wait_until(restarted_worker, "both actors restart", TIMEOUT_S)
        driver.wait_for_progress()
        restarted.kill()
        driver.process.wait_for_output(" exited with status 4: Ray will not restart the actor: ", TIMEOUT_S)
        driver.wait_for_progress()
        driver.process.signal(signal.SIGINT)
        assert driver.wait() == 0, driver.text
        assert driver.summary["stopped"] == "interrupted"
        assert driver.summary["term"] == 2
        assert driver.summary["accuracy"] > 0.8
        assert json.loads(driver.process.out) == driver.summary, "standard output must contain only the summary"

    def test_run_survives_the_loss_of_any_node_except_the_head(
        self, processes: Processes, cluster: Cluster, tmp_path: Path
    ) -> None:
        flags = ["--server-resources", "cpus=0,fast=1", "--duration", "10m", "--step-time", "2ms"]
        driver = Driver(processes, cluster, tmp_path / "out", *flags, at=cluster.address)
        driver.wait_for_progress()
        for kind in ("Server", "Worker"):
            lost = next(p for p in cluster.actors(kind) if cluster.node_of(p) != 0)
            cluster.kill_node(cluster.node_of(lost))
            wait_until(lambda: len(cluster.actors()) == 3, "the lost actors restart", TIMEOUT_S)
            driver.wait_for_progress()
        cluster.kill_node(0)
        assert driver.wait() != 0, driver.text
        wait_until(lambda: not cluster.actors(), "the actors exit with the cluster", TIMEOUT_S)
