"""Tests that no output replaces or removes a user's file of the same name."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from loscar_cli.launch.run_history import Invocation, RunHistory
from loscar_cli.main import main
from loscar_cli.run_dir.writer import RunDirectory
from loscar_core.errors import ConfigError
from loscar_core.system.atomic_files import write_atomic
from loscar_core.system.log_rotation import rotate_if_large
from loscar_core.system.new_files import reserving_new_file
from loscar_server.checkpoint import CheckpointStore
from tests.harness.processes.commands import Processes

CONTENT = 'method = "adam"\nseed = 1'
INVOCATION = Invocation.describe(["python", "train.py"], {})


def write(path: Path) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(CONTENT)
    return path


def test_simultaneous_reservations_get_different_files(tmp_path: Path) -> None:
    def reserve(_: int) -> Path:
        with reserving_new_file(tmp_path / "model.pt") as path:
            return path

    with ThreadPoolExecutor(8) as threads:
        assert len(set(threads.map(reserve, range(40)))) == 40


def test_atomic_write_leaves_the_users_partial_file(tmp_path: Path) -> None:
    mine = write(tmp_path / "report.html.part")
    write_atomic(tmp_path / "report.html", "new")
    assert mine.read_text() == CONTENT


def test_rotation_replaces_only_its_own_earlier_file(tmp_path: Path) -> None:
    write(tmp_path / "events.1")
    for _ in range(2):
        (tmp_path / "events").write_bytes(bytes(200))
        rotate_if_large(tmp_path / "events", 100)
    assert [path.read_text() for path in tmp_path.glob("events-*")] == [CONTENT]


@pytest.mark.parametrize(
    ("command", "name"),
    [
        ("simulate", "model.safetensors"),
        ("simulate", "metrics.jsonl"),
        ("simulate", "workers/w0.json"),
        ("simulate", "logs/server.log"),
        ("compare", "comparison.png"),
        ("loadtest", "report.html"),
    ],
)
def test_output_directory_with_a_users_file_is_refused(
    command: str, name: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    mine = write(tmp_path / name)
    assert main([command, "--duration", "1s", "--output", str(tmp_path)]) == ConfigError.exit_code
    assert f"already contains {name}" in capsys.readouterr().err
    assert mine.read_text() == CONTENT


def test_server_does_not_take_the_users_configuration_for_a_run(processes: Processes, tmp_path: Path) -> None:
    mine = write(tmp_path / "project/config.toml")
    server = processes.loscar("server", "--listen", "127.0.0.1:0", "--output", str(mine.parent))
    assert server.wait() == ConfigError.exit_code
    assert "already contains config.toml" in server.err
    assert mine.read_text() == CONTENT


def test_output_directory_may_have_files_with_other_names(tmp_path: Path) -> None:
    mine = write(tmp_path / "logs/train.log")
    RunDirectory(tmp_path)
    assert mine.read_text() == CONTENT


def test_launch_leaves_the_users_gitignore(tmp_path: Path) -> None:
    mine = write(tmp_path / ".gitignore")
    RunHistory(tmp_path)
    assert mine.read_text() == CONTENT


def test_launch_does_not_resume_a_users_directory(tmp_path: Path) -> None:
    write(tmp_path / "cluster/hosts/gpu1.json")
    with pytest.raises(ConfigError, match="has files that are not a run's"):
        RunHistory(tmp_path).select(INVOCATION, "cluster")


def test_run_is_not_discarded_with_the_files_of_its_script(tmp_path: Path) -> None:
    history = RunHistory(tmp_path)
    history.record("first", INVOCATION)
    mine = write(tmp_path / "first/checkpoints/initial.pt")
    history.discard("first")
    assert mine.exists()


def test_server_removes_only_its_own_partial_checkpoints(tmp_path: Path) -> None:
    mine = write(tmp_path / "state-dict.pt.part")
    write(tmp_path / "state-000001-000000000007.safetensors.loscar.part")
    with closing(CheckpointStore(tmp_path)) as store:
        store.load_newest()
    assert list(tmp_path.glob("*.part")) == [mine]
