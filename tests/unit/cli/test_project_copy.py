"""Tests of a further worker's copy of the project, with real processes that have the start-up hook but do not train."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from loscar import startup
from loscar_cli.launch.project_copy import (
    MAX_COPIED_FILE_BYTES,
    MAX_RECREATED_PATHS,
    ProjectCopy,
    remove_abandoned_copies,
)
from loscar_core.project.script_report import ATTACH_ENV_VAR
from loscar_core.project.used_files import UsedFiles

KEPT_DIR = Path(".loscar/files-of-desktop#2-1")

CHANGES = """
out = Path(sys.argv[1])
assert (out / "history").read_text() == "first"
with open(out / "history", "a") as file:
    file.write(" second")
assert (out / "history").read_text() == "first second"
with open(out / "state", "r+") as file:
    file.write("F")
assert (out / "state").read_text() == "First"
os.close(os.open(out / "config", os.O_WRONLY | os.O_TRUNC))
os.replace(out / "last", out / "previous")
with tempfile.NamedTemporaryFile("w", dir=out, delete=False) as file:
    file.write("second")
os.replace(file.name, out / "last")
shutil.copy2(out / "last", out / "best")
assert (out / "best").read_text() == "second" and (out / "previous").read_text() == "first"
(out / "old").unlink()
shutil.rmtree(out / "epoch-1")
(out / "epoch-2/logs").mkdir(parents=True)
logging.FileHandler(out / "epoch-2/logs/log").close()
assert os.listdir(out / "epoch-2/logs") == ["log"]
"""
RESULTS = "history", "state", "config", "last", "best", "old", "epoch-1/model"


@pytest.fixture(autouse=True)
def record(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> UsedFiles:
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    return UsedFiles(Path.cwd(), Path.cwd() / ".loscar/run-1")


def write(path: str | Path, text: str = "first") -> None:
    """Write a file from before the command."""
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_text(text)
    os.utime(path, (1e9, 1e9))


def read_tree(directory: Path) -> dict[Path, str | None]:
    return {path: path.read_text() if path.is_file() else None for path in directory.rglob("*")}


def run_in(copy: ProjectCopy, record: UsedFiles, code: str, *arguments: str) -> None:
    """Fill the copy, and run `code` as its script."""
    write("train.py", f"import logging, os, shutil, sys, tempfile\nfrom pathlib import Path\n{code}")
    copy.fill()
    (report_dir := record.project.with_name("report")).mkdir()
    settings = {"project": str(record.project), "state_root": str(record.state_root)}
    settings |= {"copy": copy.describe(report_dir, record.state_root, None)}
    attach = json.dumps({"report_dir": str(report_dir), "startup": settings})
    variables = {**os.environ, ATTACH_ENV_VAR: attach, "PYTHONPATH": startup.__path__[0]}
    subprocess.run([sys.executable, "train.py", *arguments], cwd=copy.directory, env=variables, check=True)


@pytest.mark.parametrize("out", ["out", "{project}/out", "../out", "{project}-results", "link"])
def test_worker_sees_its_own_changes_and_leaves_the_first_workers_files(out: str, record: UsedFiles) -> None:
    directory = Path(out.format(project=record.project))
    if out == "link":
        os.mkdir("../elsewhere")
        directory.symlink_to("../elsewhere")
    for name in RESULTS:
        write(directory / name)
    before = read_tree(directory)
    with ProjectCopy(record, "desktop#2") as copy:
        run_in(copy, record, CHANGES, str(directory))
    assert read_tree(directory) == before


def test_shell_commands_and_paths_beside_the_script_stay_in_the_copy(record: UsedFiles) -> None:
    write("out/history")
    code = "os.system('echo second >> out/history'); (Path(__file__).resolve().parent / 'out/history').write_text('')"
    with ProjectCopy(record, "desktop#2") as copy:
        run_in(copy, record, code)
    assert Path("out/history").read_text() == "first"


def test_datasets_are_linked_and_still_safe_from_writes(record: UsedFiles) -> None:
    write("images/cats/0")
    for number in range(1, MAX_RECREATED_PATHS):
        os.link("images/cats/0", f"images/cats/{number}")
    for name in ("tokens.bin", "model.pt"):
        write(name)
        os.truncate(name, MAX_COPIED_FILE_BYTES + 1)
    code = f"""
import numpy as np
assert sum(path.is_file() for path in Path("images").rglob("*")) == {MAX_RECREATED_PATHS}
assert bytes(np.memmap("tokens.bin")[:5]) == b"first"
Path("model.pt").write_text("second")
Path("images/cats/0").write_text("second")
shutil.rmtree("images")
"""
    with ProjectCopy(record, "desktop#2") as copy:
        run_in(copy, record, code)
        walk = os.walk(record.state_root)
        assert sum(Path(parent, name).lstat().st_size for parent, _, names in walk for name in names) < 1 << 20
    assert Path("images/cats/0").read_text() == "first"
    assert Path("model.pt").stat().st_size > MAX_COPIED_FILE_BYTES


def test_worker_reads_secrets_neighbors_and_earlier_runs_and_records_its_inputs(record: UsedFiles) -> None:
    for name in (".env", "../data/x", ".loscar/run-0/model", "data/y"):
        write(name)
    code = "os.system('cat .env ../data/x .loscar/run-0/model > all'); assert open('all').read() == 3 * 'first'"
    with ProjectCopy(record, "desktop#2") as copy:
        run_in(copy, record, f"{code}; open('data/y').close(); open('result', 'w').close()")
    assert sorted(name for name in record.versions if not os.path.isabs(name)) == ["data/y", "train.py"]
    assert not record.outputs


def test_caches_are_shared(record: UsedFiles, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HF_HOME", str(tmp_path / "hub"))
    paths = [tmp_path / name for name in (".cache/kernel.so", "hub/model", "data.lock")]
    code = "for path in map(Path, sys.argv[1:]): path.parent.mkdir(exist_ok=True); path.touch()"
    with ProjectCopy(record, "desktop#2") as copy:
        run_in(copy, record, code, *map(str, paths))
        assert all(path.exists() for path in paths)


@pytest.mark.parametrize("is_complete", [True, False])
def test_only_the_files_that_the_first_worker_lacks_outlast_the_copy(is_complete: bool, record: UsedFiles) -> None:
    write("data")
    outside = record.project.with_name("log-2")
    with ProjectCopy(record, "desktop#2") as copy:
        os.mkdir("out")
        code = "os.mkdir('out')\nfor name in sys.argv[1:]: Path(name).write_text('second')"
        run_in(copy, record, code, "out/log-2", "out/model", "out/old-model", str(outside))
        Path("out/model").write_text("first")
        record.add_output("out/old-model", 1)
        copy.is_complete = is_complete
    kept = {path.name for path in KEPT_DIR.rglob("*") if path.is_file()}
    assert kept == {"log-2"}
    assert (KEPT_DIR / "out/log-2").read_text() == "second"
    assert outside.exists() == is_complete
    assert (KEPT_DIR / outside.relative_to("/")).exists() != is_complete
    assert os.listdir("out") == ["model"]
    assert not list(record.state_root.glob(".copy-*"))


def test_copy_of_a_killed_command_is_removed_but_not_that_of_a_running_one(record: UsedFiles) -> None:
    killed = f"""
import os
from pathlib import Path
from loscar_cli.launch.project_copy import ProjectCopy, UsedFiles
with ProjectCopy(UsedFiles(Path.cwd(), Path({str(record.state_root)!r})), "desktop#2") as copy:
    copy.fill()
    (copy.directory / "log-2").touch()
    os._exit(0)
"""
    subprocess.run([sys.executable, "-c", killed], check=True)
    with ProjectCopy(record, "desktop#3") as running:
        running.fill()
        remove_abandoned_copies(record)
        assert len(list(record.state_root.glob(".copy-*"))) == 1
        assert running.directory.exists()
    assert os.listdir(KEPT_DIR) == ["log-2"]
