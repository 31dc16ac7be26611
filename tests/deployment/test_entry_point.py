"""Tests of the containers' first process, which runs here without a container."""

from __future__ import annotations

import asyncio
import gc
import signal
import socket
import ssl
import tempfile
from concurrent.futures import ThreadPoolExecutor
from io import BytesIO
from pathlib import Path

import pytest
from processes import Process, Processes, descendants, free_address, free_port, wait_until

from loscar_cli.tls.join_urls import issue_server_join_url, load_join_url_issuer
from loscar_container.project import Project, unpack
from loscar_container.project_transfer import download_project
from loscar_container.settings import read_training_command
from loscar_container.supervisor import MAX_CRASHES
from loscar_core.errors import AuthenticationError, ConfigError, ConnectError
from loscar_deploy.monitor import find_failure
from loscar_proto.rpc.join_url import JoinUrl


class Containers:
    """Starts the entry point in one project, with the settings of compose.yaml and a /tmp for each name."""

    def __init__(self, directory: Path, processes: Processes) -> None:
        self.project = directory / "project"
        self.project.mkdir()
        self._processes = processes
        address = free_address()
        self._settings = {"LISTEN": address, "JOIN": address, "ADVERTISE": "127.0.0.1", "DASHBOARD": "127.0.0.1:0"}

    def start(self, name: str, role: str, *arguments: str, **settings: str) -> Process:
        scratch = self.project.with_name(name)
        scratch.mkdir(exist_ok=True)
        settings = {**self._settings, "NAME": name, "MAIN_WORKER": "worker-1", **settings}
        variables = {f"LOSCAR_{name}": value for name, value in settings.items()}
        command = "-m", "loscar_container", role, f"--project={self.project}", *arguments
        return self._processes.python(*command, TMPDIR=str(scratch), **variables)


@pytest.fixture
def containers(tmp_path: Path, processes: Processes) -> Containers:
    return Containers(tmp_path, processes)


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("", []),
        ("python train.py --note 'two words' --lr=1", ["python", "train.py", "--note", "two words", "--lr=1"]),
        *[(line, ["bash", "-o", "pipefail", "-c", line]) for line in ("a | b", "A=1 b", "a $HOME", "a ~/b", "a # b")],
    ],
)
def test_command_gets_a_shell_only_if_it_needs_one(
    line: str, words: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("LOSCAR_COMMAND", line)
    assert read_training_command() == words


@pytest.mark.parametrize("line", ["train --token 'secret", "train secret |", "train secret \\"])
def test_invalid_command_is_rejected_without_being_repeated(line: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LOSCAR_COMMAND", line)
    with pytest.raises(ConfigError, match=r"^LOSCAR_COMMAND is not a valid command line(\n|$)"):
        read_training_command()


@pytest.mark.parametrize(
    ("role", "settings", "status", "message"),
    [
        ("server", {"DENSITY": "7"}, 3, "--density must be in (0, 1], got 7 (set by LOSCAR_DENSITY)"),
        ("server", {"LOG_LEVEL": "loud"}, 2, "(set by LOSCAR_LOG_LEVEL)"),
        ("join", {"COMMAND": "true", "THREADS": "0"}, 3, "must be at least 1, got '0' (set by LOSCAR_THREADS)"),
    ],
)
def test_wrong_setting_makes_the_container_idle_until_it_is_stopped(
    role: str, settings: dict[str, str], status: int, message: str, containers: Containers
) -> None:
    container = containers.start("worker-1", role, "--idle-after-failure", **settings)
    container.wait_for_output("A restart would not help")
    assert wait_until(lambda: find_failure(container.err), "the event is logged") == status
    assert message in container.err
    assert containers.start("worker-1", "phase").wait() == 1
    assert container.popen.poll() is None
    container.signal(signal.SIGTERM)
    assert container.wait() == status


def test_container_exits_for_a_restart_until_it_has_crashed_too_often(containers: Containers) -> None:
    for number in range(1, MAX_CRASHES + 1):
        server = containers.start("server", "server", "--idle-after-failure")
        wait_until(lambda pid=server.pid: descendants(pid), "the command starts")[0].kill()
        if number < MAX_CRASHES:
            assert server.wait() == 128 + signal.SIGKILL
    server.wait_for_output("server has failed with exit code 137")


def test_worker_of_a_finished_run_does_not_train_again(containers: Containers) -> None:
    done = Project(containers.project, None).done_marker
    done.parent.mkdir(parents=True)
    done.touch()
    worker = containers.start("worker-1", "join", COMMAND="false")
    assert worker.wait() == 0
    assert "Run loscar has finished" in worker.err


def test_prepare_resumes_a_run_that_never_started_unless_its_model_changes(containers: Containers) -> None:
    for settings, announcement in (
        ({"RUN_NAME": "first", "DENSITY": "0.5"}, "Starting first."),
        ({"RUN_NAME": "first"}, "Resuming first."),
        ({"INIT_FROM": "other.safetensors"}, "Starting run-1."),
    ):
        prepare = containers.start("server", "prepare", **settings)
        assert prepare.wait() == 0, prepare.err
        assert prepare.err.splitlines()[-1] == announcement


@pytest.mark.slow
def test_other_worker_runs_in_a_copy(containers: Containers) -> None:
    (containers.project / "data").touch()
    command = "echo $PWD $(ls) $OMP_NUM_THREADS; touch output; echo started; exec sleep infinity"
    settings = {"COMMAND": command, "CPUS": "2.5", "SYNC_INTERVAL": "auto", "LINK": "1ms"}
    containers.start("server", "server", **settings)
    for name, directory in (("worker-1", ""), ("worker-2", ".loscar/loscar/copies/worker-2")):
        worker = containers.start(name, "join", **settings)
        worker.wait_for_output("started")
        assert worker.out.splitlines()[0] == f"{containers.project / directory} data 3"
    phase = containers.start("server", "phase")
    assert (phase.wait(), phase.out) == (0, "waiting\n")
    worker.signal(signal.SIGTERM)
    assert worker.wait() == 128 + signal.SIGTERM


@pytest.mark.slow
@pytest.mark.parametrize("status", [19, 24])
def test_script_that_exits_with_a_status_of_loscar_has_failed_for_good(status: int, containers: Containers) -> None:
    containers.start("server", "server", COMMAND="sleep infinity")
    containers.start("worker-1", "join", COMMAND="sleep infinity")
    worker = containers.start("worker-2", "join", "--idle-after-failure", COMMAND=f"true; exit {status}")
    worker.wait_for_output(f"worker-2 has failed with exit code {status}. A restart would not help")


def test_project_is_downloaded_only_with_the_deployments_join_url(tmp_path: Path, processes: Processes) -> None:
    project = Project(tmp_path / "project", None)
    for directory in (project.run_dir, project.root / ".git", project.root / "-odd name\n/empty"):
        directory.mkdir(parents=True)
    (project.root / "run.sh").write_bytes(bytes(3_000_000))
    (project.root / "run.sh").chmod(0o555)
    (project.root / "data").symlink_to("/var/lib/loscar/data")
    project.share(None)
    (project.root / "later output").touch()
    issuer = load_join_url_issuer(project.state_dir, make=True)
    url = JoinUrl.parse(issue_server_join_url(issuer, "127.0.0.1:1", None))
    port = free_port()
    copy = tmp_path / "copy"

    def download(url: JoinUrl, timeout_s: float = 45) -> None:
        with tempfile.TemporaryFile() as archive:
            asyncio.run(download_project(url, port, archive, timeout_s))
            unpack(archive, copy)

    with pytest.raises(ConnectError, match="cannot download the project"):
        download(url, timeout_s=0)
    processes.python("-m", "loscar_container.project_transfer", str(project.root), "loscar", "127.0.0.1", str(port))
    for wrong_url in (JoinUrl.parse(issuer.issue("guest")), JoinUrl(url, "A" * 43, url.token)):
        with pytest.raises(AuthenticationError):
            download(wrong_url)
    for _ in range(2):  # A restarted worker replaces its copy's files.
        download(url)
    assert {path.name for path in copy.rglob("*")} == {"run.sh", "data", "-odd name\n", "empty"}
    assert ((copy / "run.sh").stat().st_size, (copy / "run.sh").stat().st_mode & 0o700) == (3_000_000, 0o500)
    assert (copy / "data").is_symlink()


def test_connection_to_a_wrong_server_is_closed_even_if_that_server_stays_silent(tmp_path: Path) -> None:
    """After a wrong fingerprint, aiohttp 3.14.5 begins a TLS shutdown that outlasts its session (connector.py)."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(load_join_url_issuer(tmp_path, make=True).identity_path)
    context.num_tickets = 0  # The client may be gone before they are sent.
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as pool:
        accepted = pool.submit(lambda: context.wrap_socket(listener.accept()[0], server_side=True))
        url = JoinUrl("127.0.0.1:1", "A" * 43, "token")
        with pytest.raises(AuthenticationError):
            asyncio.run(download_project(url, listener.getsockname()[1], BytesIO(), timeout_s=0))
        accepted.result().close()
    gc.collect()  # An open socket causes a ResourceWarning, which fails the test.
