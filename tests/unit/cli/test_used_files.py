"""Tests of the record of a script's files, which real Python processes fill through the start-up hook."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from loscar_core.project.script_report import ATTACH_ENV_VAR
from loscar_core.project.used_files import MAX_FILES, MAX_HASHED_FILE_BYTES, RECORD_FILE, UsedFiles

FILES = "src/tagger/model.py", "configs/base.yaml", "../shared/layers.py", "README.md"


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    for path in map(Path, FILES):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("'first'")


def open_record() -> UsedFiles:
    return UsedFiles(Path.cwd(), Path("run").absolute())


def run_script(code: str) -> None:
    Path("train.py").write_text(f"import os, shutil, sys, tempfile\nfrom pathlib import Path\n{code}")
    state_root = os.path.abspath("run")
    settings = {"report_dir": state_root, "startup": {"project": os.getcwd(), "state_root": state_root}}
    environment = {"PYTHONPATH": os.pathsep.join(["src", "../shared"]), ATTACH_ENV_VAR: json.dumps(settings)}
    result = subprocess.run([sys.executable, "train.py"], env=environment, capture_output=True, text=True, timeout=60)
    assert (result.returncode, result.stderr) == (0, "")


def edit_all_files() -> list[str]:
    """Edit `FILES` without changing their sizes and times, and return the base names of the changed inputs."""
    for path in filter(Path.exists, map(Path, FILES)):
        status = path.stat()
        path.write_text("'other'")
        os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))
    return [Path(name).name for name in open_record().find_changes()]


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        ("import tagger.model", "model.py"),
        ("import layers", "layers.py"),
        ("Path('configs/base.yaml').read_text()", "base.yaml"),
        ("os.chdir('configs'); os.open('base.yaml', os.O_RDONLY)", "base.yaml"),
        ("open('configs/base.yaml', 'r+b')", "base.yaml"),
        ("os.symlink(os.getcwd(), '../link'); open('../link/configs/base.yaml')", "base.yaml"),
        ("os.system(sys.executable + ' -c \"import tagger.model\"')", "model.py"),
        ("tempfile.NamedTemporaryFile(dir='configs'); open('configs/base.yaml')", "base.yaml"),
        ("open('README.md'); os.mkdir('out'); open('out/README.md', 'w'); shutil.rmtree('out')", "README.md"),
    ],
)
def test_only_the_file_that_the_script_has_used_counts_as_changed(code: str, expected: str) -> None:
    run_script(code)
    assert open_record().find_changes() == {}
    assert edit_all_files() == [expected]


def test_module_with_cached_bytecode_is_recorded() -> None:
    run_script("import tagger.model")
    assert list(Path("src/tagger/__pycache__").iterdir())
    Path("run", RECORD_FILE).unlink()
    run_script("import tagger.model")
    assert edit_all_files() == ["model.py"]


@pytest.mark.parametrize(
    "code",
    [
        "open('configs/base.yaml', 'a')",
        "Path('new').touch(); os.replace('new', 'configs/base.yaml')",
        "os.remove('configs/base.yaml')",
        "os.utime(path := 'configs/base.yaml', (1, 1))\nfor _ in range(2): open(path, 'r+').write('0')",
        "shutil.rmtree('configs')",
        "os.rename('configs', 'moved')",
    ],
)
def test_file_that_the_script_changes_itself_is_no_input(code: str) -> None:
    run_script(f"open('configs/base.yaml').close()\n{code}")
    assert edit_all_files() == []


def test_own_file_is_no_input_if_the_script_writes_it_through_its_real_path() -> None:
    Path("out").symlink_to("../shared")
    Path("out/last.ckpt").touch()
    run_script("open('out/last.ckpt'); Path('out/last.ckpt').resolve().write_text('new')")
    assert open_record().find_changes() == {}


def test_destructor_can_remove_a_file_while_the_interpreter_exits() -> None:
    run_script("class Owner:\n    def __del__(self, remove=os.remove): remove('README.md')\nsys.owner = Owner()")
    assert not Path("README.md").exists()


def test_edit_between_two_reads_is_noticed() -> None:
    run_script("open('README.md'); os.system('echo edited > README.md'); open('README.md')")
    assert list(open_record().find_changes()) == ["README.md"]


def test_touched_file_has_not_changed_and_deleted_file_has() -> None:
    run_script("import tagger.model; open('README.md')")
    os.utime("README.md", (1, 1))
    Path("src/tagger/model.py").unlink()
    assert list(open_record().find_changes()) == ["src/tagger/model.py"]


def test_large_file_is_compared_by_its_size_and_time_without_being_read() -> None:
    with open("data.bin", "wb") as file:
        file.truncate(MAX_HASHED_FILE_BYTES + 1)
    os.utime("data.bin", (1, 1))
    run_script("open('data.bin', 'rb')")
    with open("data.bin", "r+b") as file:
        file.write(b"other")
    assert list(open_record().find_changes()) == ["data.bin"]
    os.utime("data.bin", (1, 1))
    assert open_record().find_changes() == {}


def test_full_record_takes_only_modules() -> None:
    Path("run").mkdir()
    Path("run", RECORD_FILE).write_text("".join(f'["/images/{number}", "1@1"]\n' for number in range(MAX_FILES)))
    run_script("import tagger.model; open('README.md')")
    assert edit_all_files() == ["model.py"]


def test_entry_after_a_torn_line_is_read() -> None:
    Path("run").mkdir()
    Path("run", RECORD_FILE).write_text('["torn')
    run_script("")
    Path("train.py").write_text("")
    assert list(open_record().find_changes()) == ["train.py"]
