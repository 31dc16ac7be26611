"""Tests of the backups that `launch` and `join` keep of a restarted script's files."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from loscar_core.errors import ResourceError
from loscar_core.project import earlier_files
from loscar_core.project.earlier_files import (
    ALIVE_MARKER,
    TRAINING_MARKER,
    record_training_start,
    remove_state_directory,
    restore_skipped_files,
)
from loscar_core.project.file_watcher import FileWatcher, watching
from loscar_core.project.saved_files import MAX_DETACHED_BYTES, FileJournal, SavedFiles
from loscar_core.project.script_report import OUTPUT_DIRS_FILE
from loscar_core.project.used_files import UsedFiles
from tests.harness.processes.commands import wait_until

EPOCH_FILES = "out/epoch-1.pt", "out/epoch-2.pt"
TRAINED_AT = 20


def write(name: str | Path, modified_at: int = TRAINED_AT) -> None:
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).write_text("old")
    os.utime(name, (modified_at, modified_at))


@pytest.fixture(autouse=True)
def record(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> UsedFiles:
    """The record of a killed run. It knows only the `EPOCH_FILES` and `best.pt`, as if native code wrote the others."""
    project = tmp_path / "project"
    project.mkdir()
    monkeypatch.chdir(project)
    events = "data", f"run/state-1/{TRAINING_MARKER}1", "out/log", f"run/state-1/{ALIVE_MARKER}1", "download"
    for number, name in enumerate(events):
        write(name, 10 * number)
    record = UsedFiles(project, project / "run")
    for name, step in zip((*EPOCH_FILES, "best.pt"), (10, 20, 10), strict=True):
        write(name)
        record.add_output(name, step)
    return record


@contextmanager
def restarted_script(record: UsedFiles, state: str = "state-1") -> Iterator[FileWatcher]:
    """Start the script again, and let it skip to step 10."""
    watcher = FileWatcher(record)
    watcher.script_step = 10
    with earlier_files.keep_earlier_files(record), watching(watcher):
        (record.state_root / state).mkdir(exist_ok=True)
        record_training_start(record.state_root / state)
        yield watcher


def read_kept(name: str) -> list[str]:
    return [copy.read_text() for copy in Path().glob(f"run/earlier-*/{name}")]


def list_copied() -> list[str]:
    """Return the names of the backups that take disk space."""
    backups = (path for path in Path("run/earlier").rglob("[!.]*") if path.is_file())
    return [path.name for path in backups if path.stat().st_nlink == 1]


@pytest.mark.parametrize(
    ("command", "is_kept"),
    [("echo new > out/log", True), ("rm -r out", True), ("echo new >> out/log", False), ("rm data", False)],
)
def test_only_lost_files_of_the_run_keep_a_copy(command: str, is_kept: bool, record: UsedFiles) -> None:
    with earlier_files.keep_earlier_files(record):
        subprocess.run(["sh", "-c", command], check=True)
    assert read_kept("out/log") == ["old"] * is_kept
    assert len(list(Path().glob("run/earlier*"))) == is_kept


@pytest.mark.parametrize("name", ["linked/best.npy", ".checkpoints/best.npy", ".best.npy", ".gitz/a", "weights/a"])
def test_hidden_files_and_linked_directories_are_covered(name: str, record: UsedFiles, tmp_path: Path) -> None:
    for directory in (Path(".cache"), tmp_path / "elsewhere"):
        directory.mkdir()
    Path("weights").symlink_to(".cache")
    Path("linked").symlink_to(tmp_path / "elsewhere")
    Path("cycle").symlink_to(tmp_path)
    write(name)
    with earlier_files.keep_earlier_files(record):
        Path(name).write_text("new")
    assert read_kept(f"**/{Path(name).name}") == ["old"]


def test_script_does_not_start_if_its_files_cannot_be_copied(
    record: UsedFiles, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shutil, "copy2", lambda source, _: shutil.copyfile(source, "/dev/full"))
    with pytest.raises(ResourceError, match=r"out/log.*No space"), earlier_files.keep_earlier_files(record):
        pass
    assert not list(Path().glob("run/earlier*"))


def test_neither_data_nor_known_outputs_are_copied(record: UsedFiles) -> None:
    """The data were prepared before the first step, downloaded during the pause, or unpacked by another program."""
    write("unpacked")
    record.add_input("unpacked")
    with earlier_files.keep_earlier_files(record):
        assert list_copied() == ["log"]


def test_numbered_files_are_true_again_once_the_script_has_caught_up(record: UsedFiles) -> None:
    with restarted_script(record):
        Path("out/epoch-1.pt").write_text("skipped")
        Path("out/epoch-2.pt").unlink()
        Path("best.pt").write_text("later model")
        restore_skipped_files(record)
        assert [Path(name).read_text() for name in EPOCH_FILES] == ["old", "old"]
    assert Path("best.pt").read_text() == "later model"
    assert (read_kept("best.pt"), read_kept("out/*")) == (["old"], [])


def test_file_that_is_written_after_catching_up_stays(record: UsedFiles) -> None:
    """After a power failure, the run trains the steps since its checkpoint again."""
    with restarted_script(record) as watcher:
        restore_skipped_files(record)
        watcher.script_step = 20
        os.utime(f"run/earlier/{earlier_files.CAUGHT_UP_MARKER}", (10, 10))  # The clock of files is coarse.
        Path("out/epoch-2.pt").write_text("trained again")
    assert Path("out/epoch-2.pt").read_text() == "trained again"
    assert read_kept("out/epoch-2.pt") == ["old"]


def test_best_files_are_not_restored_even_if_their_names_have_numbers(record: UsedFiles) -> None:
    """The other machines may have trained on, so that the skipped evaluation sees a much better model."""
    names = "best-top1.pt", "best-top5.pt"
    for name in names:
        write(name)
        record.add_output(name, 10)
    with restarted_script(record):
        for name in names:
            Path(name).write_text("later model")
    assert [Path(name).read_text() for name in names] == ["later model"] * 2
    assert read_kept("best-top*") == ["old"] * 2


def test_update_in_place_leaves_the_backup_intact(record: UsedFiles) -> None:
    with restarted_script(record), open("best.pt", "r+") as file:
        assert file.read(1) == "o"
        file.truncate(1)
    assert (Path("best.pt").read_text(), read_kept("best.pt")) == ("o", ["old"])


def test_write_through_the_real_path_leaves_the_backup_intact(record: UsedFiles, tmp_path: Path) -> None:
    Path("out").symlink_to(Path("out").rename(tmp_path / "scratch"))
    Path("run/state-1", OUTPUT_DIRS_FILE).write_text(str(tmp_path / "scratch"))
    with restarted_script(record):
        assert list_copied() == ["log"]
        (tmp_path / "scratch/epoch-1.pt").write_text("skipped")
    assert Path("out/epoch-1.pt").read_text() == "old"


def test_heartbeats_date_the_end_of_a_start_that_is_killed(record: UsedFiles) -> None:
    with restarted_script(record):
        wait_until(lambda: len(list(Path().glob(f"run/state-1/{ALIVE_MARKER}*"))) == 2, "a heartbeat is recorded")


def test_open_file_is_not_replaced(record: UsedFiles) -> None:
    with restarted_script(record), open("out/epoch-1.pt", "w") as log:
        restore_skipped_files(record)
        log.write("new")
        log.flush()
        assert Path("out/epoch-1.pt").read_text() == "new"


def test_new_run_does_not_get_the_files_of_an_abandoned_one(record: UsedFiles) -> None:
    with restarted_script(record, state="state-2"):
        Path("out/epoch-1.pt").write_text("new")
        restore_skipped_files(record)
    assert Path("out/epoch-1.pt").read_text() == "new"


def test_backups_of_a_killed_start_are_restored_and_deleted_by_the_next(record: UsedFiles) -> None:
    with restarted_script(record):
        Path("out/epoch-1.pt").write_text("skipped")
        shutil.copytree("run/earlier", "left-behind")
    Path("left-behind").rename("run/earlier")
    Path("out/epoch-1.pt").write_text("skipped")

    with earlier_files.keep_earlier_files(record):
        assert Path("out/epoch-1.pt").read_text() == "old"
    assert not list(Path().glob("run/earlier*"))


def test_file_that_the_user_writes_after_a_killed_start_is_not_restored(record: UsedFiles) -> None:
    earlier_files._make_backups(record)
    record_training_start(record.state_root / "state-1")
    Path(EPOCH_FILES[0]).unlink()
    Path(EPOCH_FILES[0]).write_text("mine")
    with earlier_files.keep_earlier_files(record):
        assert Path(EPOCH_FILES[0]).read_text() == "mine"
    assert read_kept(EPOCH_FILES[0]) == ["old"]


def test_users_files_in_the_state_directory_stay(record: UsedFiles) -> None:
    names = "run/earlier/notes", f"run/state-of-the-art/{TRAINING_MARKER}log"
    for name in names:
        write(name)
    with pytest.raises(ResourceError, match="has other files"), earlier_files.keep_earlier_files(record):
        pass
    record_training_start(record.state_root / "state-1")
    assert all(map(os.path.exists, names))


def test_state_directory_is_removed_although_a_heartbeat_arrives_meanwhile(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory, rmdir = tmp_path / "state-1", os.rmdir
    directory.mkdir()

    def rmdir_after_heartbeat(*args: object, **kwargs: object) -> None:
        monkeypatch.setattr(os, "rmdir", rmdir)
        (directory / f"{ALIVE_MARKER}1").touch()
        rmdir(*args, **kwargs)

    monkeypatch.setattr(os, "rmdir", rmdir_after_heartbeat)
    remove_state_directory(directory)
    assert not directory.exists()


def save_snapshot(record: UsedFiles, *names: str) -> tuple[FileJournal, SavedFiles]:
    journal = FileJournal(record.project, record.state_root / "state-1", "")
    for name in names:
        journal.add(name, appends=False)
    return journal, journal.save(open_files=())


@pytest.mark.parametrize(("mode", "expected"), [("w", "new"), ("a", "oldnew")])
def test_second_run_does_not_change_the_files_that_a_paused_run_has_saved(
    mode: str, expected: str, record: UsedFiles
) -> None:
    journal, saved = save_snapshot(record, "best.pt")
    with (
        watching(FileWatcher(UsedFiles(record.project, record.project / "second-run"))),
        Path("best.pt").open(mode) as file,
    ):
        file.write("new")
    assert Path("best.pt").read_text() == expected
    assert journal.restore(saved, {}, record.find_backup, lambda *_: False) == ["best.pt"]
    assert Path("best.pt").read_text() == "old"


def test_program_without_loscar_does_not_change_the_files_that_a_paused_run_has_saved(record: UsedFiles) -> None:
    with restarted_script(record):
        journal, saved = save_snapshot(record, "best.pt")
    Path("best.pt").write_text("new")

    assert journal.restore(saved, {}, record.find_backup, lambda *_: False) == ["best.pt"]
    assert (Path("best.pt").read_text(), Path("best.pt").stat().st_mtime) == ("old", TRAINED_AT)


def test_pause_copies_the_smallest_files_up_to_a_limit(record: UsedFiles) -> None:
    with restarted_script(record):
        with open("huge.pt", "wb") as sparse_file:
            sparse_file.truncate(MAX_DETACHED_BYTES)
        save_snapshot(record, "huge.pt", "best.pt")
    assert [Path(name).stat().st_nlink for name in ("huge.pt", "best.pt")] == [2, 1]


def test_file_that_was_overwritten_after_a_power_failure_is_not_taken_for_the_saved_one(record: UsedFiles) -> None:
    journal, saved = save_snapshot(record, "best.pt")
    Path("best.pt").write_text("new")

    with pytest.raises(OSError, match=r"another program has overwritten .*best\.pt"):
        journal.restore(saved, {}, record.find_backup, lambda *_: False)


def test_run_that_was_copied_without_its_times_gets_its_files_back(record: UsedFiles, tmp_path: Path) -> None:
    _, saved = save_snapshot(record, "best.pt")
    copy = Path(shutil.copytree(record.project, tmp_path / "copy", copy_function=shutil.copy))
    (copy / "best.pt").write_text("new")

    FileJournal(copy, copy / "run/state-1", "").restore(saved, {}, record.find_backup, lambda *_: False)
    assert (copy / "best.pt").read_text() == "old"
