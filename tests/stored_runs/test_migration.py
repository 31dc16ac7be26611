"""Tests the migrations on variants of the stored directories, without training."""

from __future__ import annotations

import contextlib
import json
import subprocess
import sys
import zlib
from pathlib import Path

import pytest
from safetensors import safe_open
from safetensors.numpy import load_file, save_file

from loscar_cli.launch.run_history import Invocation, RunHistory, SelectedRun
from loscar_core.errors import ConfigError
from loscar_core.methods import parse_method
from loscar_core.protocol.config import RunConfig
from loscar_core.system.claims import claiming
from loscar_proto.migration.directories import migrate_directory
from loscar_server.checkpoint import CheckpointStore, read_checkpoint
from loscar_server.config import ServerOptions
from loscar_server.resume import load_start_state
from tests.harness.stored_formats import read_tree, unpack

COMMAND = ["python", "train.py"]
LAUNCH_DIR = Path(".loscar")

KILLED_MIGRATION = """
import os, sys
from pathlib import Path
from loscar_proto.migration.directories import migrate_directory

renames = iter(range(int(sys.argv[1])))
sys.addaudithook(lambda event, _: event == "os.rename" and next(renames, None) is None and os._exit(9))
migrate_directory(Path(".loscar"))
migrate_directory(Path(".loscar/run-2"))
"""


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The working directory, with the finished run-1 and the paused run-2 of format 2."""
    monkeypatch.chdir(unpack(2, "laptop/local", tmp_path / "project"))
    return Path()


def select() -> SelectedRun:
    return RunHistory(LAUNCH_DIR).select(Invocation.describe(COMMAND, {}), None)


def test_script_that_has_changed_before_the_upgrade_starts_a_new_run(project: Path) -> None:
    (project / "train.py").write_text("other")
    selected = select()
    assert selected.name == "run-3"
    assert "train.py has changed" in selected.note


@pytest.mark.parametrize("num_renames", range(5))
def test_interrupted_migration_is_completed_by_the_next_command(
    num_renames: int, project: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def migrate() -> None:
        migrate_directory(LAUNCH_DIR)
        migrate_directory(LAUNCH_DIR / "run-2")

    def read_files(directory: Path) -> dict[Path, bytes]:
        return {path.relative_to(directory): file[0] for path, file in read_tree(directory).items() if file}

    assert subprocess.run([sys.executable, "-c", KILLED_MIGRATION, str(num_renames)], check=False).returncode == 9
    migrate()
    interrupted = read_files(project)

    monkeypatch.chdir(unpack(2, "laptop/local", tmp_path / "control"))
    migrate()
    assert read_files(Path()).items() <= interrupted.items()


def test_history_of_a_running_launch_is_not_migrated(project: Path) -> None:
    with claiming(LAUNCH_DIR, "launch"):
        before = read_tree(project)
        with pytest.raises(ConfigError, match="of an earlier release is running"):
            migrate_directory(LAUNCH_DIR)
        assert read_tree(project) == before


def test_state_after_the_last_rollback_is_used_and_the_others_are_kept(tmp_path: Path) -> None:
    for generation in (0, 1700000000000, 999):
        (tmp_path / f"state-4f3a9c01-{generation}").mkdir()
        (tmp_path / f"state-4f3a9c01-{generation}/.gitignore").write_text(str(generation))
    (tmp_path / "state-20261231-1").mkdir()  # This one is the user's.
    migrate_directory(tmp_path)
    assert (tmp_path / "state-4f3a9c01/.gitignore").read_text() == "1700000000000"
    names = {path.name.removeprefix("state-") for path in tmp_path.iterdir()}
    assert names == {"20261231-1", "4f3a9c01", "4f3a9c01-0", "4f3a9c01-999"}


def write_format_1(directory: Path, **config: object) -> Path:
    """Return the last stored checkpoint of format 1, with these changes to its settings."""
    path = max(unpack(1, "laptop/local/paused", directory).glob("state-*"))
    with safe_open(path, "numpy") as file:
        state, checksums = (json.loads(file.metadata()[key]) for key in ("loscar", "crc"))
    state["config"] |= config
    text = json.dumps(state)
    metadata = {"loscar": text, "crc": json.dumps(checksums | {"metadata": zlib.crc32(text.encode())})}
    save_file({name: values.copy() for name, values in load_file(path).items()}, path, metadata)
    return path


@pytest.mark.parametrize(
    ("stored", "expected"),
    [
        ({"method": "dppf"}, {"method": "dppf:lambda=0.1"}),
        ({"method": "dppf:alpha=0.2,lambda=0.3"}, {"method": "dppf:lambda=0.3,alpha=0.2"}),
        ({"method": "mixvr:share=0.5"}, {"method": "mixvr:schedule=theory,gamma=0.95,beta=0.1,sync_fraction=0.5"}),
        ({"method": "sparta"}, {"method": "loscar", "merge": "overwrite"}),
        ({"value_type": "float16"}, {"wire_dtype": "bfloat16"}),
        ({"selection": "block", "coordinates": 57}, {"selection": "range", "density": 1 / 3}),
    ],
)
def test_settings_of_format_1_get_their_current_names(
    stored: dict[str, object], expected: dict[str, object], tmp_path: Path
) -> None:
    config = read_checkpoint(write_format_1(tmp_path, **stored)).config
    parse_method(config.method)
    values = {name: getattr(config, name) for name in expected}
    assert {name: getattr(value, "value", value) for name, value in values.items()} == expected


def test_run_with_a_removed_method_is_refused_with_a_remedy(tmp_path: Path) -> None:
    path = write_format_1(tmp_path, method="blend:keep=0.5")
    options = ServerOptions(config=RunConfig(), checkpoint_dir=tmp_path, resume=True)
    with contextlib.closing(CheckpointStore(tmp_path)) as store, pytest.raises(ConfigError, match="blend") as error:
        load_start_state(store, options)
    assert f"--init-from {path}" in error.value.hint
