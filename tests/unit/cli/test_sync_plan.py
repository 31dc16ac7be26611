"""Tests what a launch copies, deletes, moves aside and fetches, with a real agent and a workspace on this machine."""

from __future__ import annotations

import fcntl
import json
import os
import shutil
from contextlib import nullcontext
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from loscar_cli.hosts.remote import messages
from loscar_cli.hosts.remote.agent import Agent
from loscar_cli.hosts.remote.workspace import HostError, Manifest, Workspace, list_files, list_results, read_stamps
from loscar_cli.hosts.sync_plan import SyncPlan, plan_sync, record_results


class Host:
    """A workspace, for which the working directory is the launching machine's project."""

    def __init__(self, root: Path) -> None:
        self.root, self.project = root, root / "project"
        self.agent = Agent()
        self.agent.answer(messages.Open(str(root)))

    def make_room(self, *selected: str) -> SyncPlan:
        manifest, there = self.agent.answer(messages.ListProject(list(selected)))
        plan = plan_sync(manifest, read_stamps([*selected, *manifest.originals]), there, set(selected), is_new_run=True)
        if not list_results(manifest, there):
            self.agent.answer(messages.Rearrange(plan.manifest, plan.move_aside, plan.delete))
        return plan

    def copy(self) -> None:
        self.make_room(*map(str, Path().rglob("*")))
        shutil.copytree(Path(), self.project, symlinks=True, dirs_exist_ok=True)

    def end_job(self) -> None:
        manifest, there = self.agent.answer(messages.ListProject([]))
        self.agent.answer(messages.Rearrange(record_results(manifest, read_stamps(there), there, adopted=())))


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Host:
    if shutil.which("rsync") is None:
        pytest.skip("the agent needs rsync")
    (tmp_path / "laptop").mkdir()
    monkeypatch.chdir(tmp_path / "laptop")
    return Host(tmp_path / "host")


def write(paths: str, text: str, directory: Path = Path()) -> None:
    for name in paths.split():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)


def test_host_deletes_only_copies_and_moves_its_own_files_aside(host: Host) -> None:
    write("deleted/copy edited rewritten rewritten-and-deleted", "laptop")
    host.copy()

    # Even a file with the size and the time of the laptop's is no copy of it.
    own = {"rewritten", "rewritten-and-deleted", "out/metrics", "data/download", "new-here"}
    write(" ".join([*own, "cache"]), "host", host.project)
    shutil.copytree(host.project / "out", "out")
    host.end_job()

    for name in ("deleted/copy", "rewritten-and-deleted", "out/metrics"):
        os.unlink(name)
    write("edited new-here", "laptop again")
    Path("data").symlink_to("/datasets")
    host.make_room("edited", "rewritten", "data", "new-here")
    assert list_files(host.root / "kept-1").keys() == own
    assert sorted(os.listdir(host.project)) == ["cache", "edited"]


@pytest.mark.parametrize(("name", "is_refused"), [("box", True), ("big-box", False), ("ox", False)])
def test_job_of_another_project_occupies_only_its_own_host(name: str, is_refused: bool, host: Host) -> None:
    other = Workspace(host.root.with_name(f"tagger-0123abcd-{name}"))
    other.job.mkdir(parents=True)
    other.lease.touch()
    other.last_launch.write_text('{"run_dir": ".loscar/night"}')
    refusal = pytest.raises(HostError, match="run night of the project tagger")
    with other.lock.open("w") as lock, refusal if is_refused else nullcontext():
        fcntl.flock(lock, fcntl.LOCK_EX)
        host.agent.answer(messages.RequireIdleHost("box"))
    host.agent.answer(messages.RequireIdleHost("box"))


def test_interrupted_copies_leave_no_file_that_counts_as_the_hosts_own(host: Host) -> None:
    write("arrives stays", "first")
    host.copy()
    for text in ("second", "the third"):
        write("arrives stays", text)
        assert not host.make_room("arrives", "stays").move_aside
        shutil.copy2("arrives", host.project)
    assert not host.make_room("arrives", "stays").move_aside


def test_nothing_is_deleted_through_a_link_on_the_host(host: Host, tmp_path: Path) -> None:
    write("data/file", "laptop")
    host.copy()
    (host.project / "data").rename(tmp_path / "elsewhere")
    (host.project / "data").symlink_to(tmp_path / "elsewhere")
    shutil.rmtree("data")
    host.make_room()
    assert (tmp_path / "elsewhere/file").exists()


def test_included_repository_is_protected_like_other_files(host: Host) -> None:
    write(".git/HEAD", "laptop")
    host.copy()
    write(".git/HEAD", "the host's branch", host.project)
    assert host.make_room(".git", ".git/HEAD").move_aside == [".git/HEAD"]


def test_workspace_of_format_6_keeps_its_copies_and_its_unfetched_results(host: Host) -> None:
    write("train.py", "laptop", host.project)
    before = json.dumps(list_files(host.project))
    write("originals.json copies.json", before, host.root)
    assert host.make_room("train.py").move_aside == []

    # The job of that release was still installing when this one attached to it.
    write("baseline.json", before, host.root)
    write("out/model.pt", "result", host.project)
    host.agent.answer(messages.Open(str(host.root)))
    assert (host.root / "baseline.json").exists(), "`loscar status` must leave the file to a launch that is attached"
    assert list_results(*host.agent.answer(messages.ListProject([]))) == ["out/model.pt"]
    assert [path.name for path in host.root.glob("*.json")] == [Workspace(host.root).manifest.name]
    host.end_job()
    assert host.make_room()[:2] == ([], ["train.py"])


def test_damaged_list_of_format_6_is_refused_and_kept(host: Host) -> None:
    write("baseline.json", '{"train', host.root)
    with pytest.raises(OSError, match=r"baseline\.json is damaged"):
        host.make_room()
    assert (host.root / "baseline.json").exists()


ACTIONS = st.sampled_from(["edit", "delete", "write there", "launch", "interrupt"])


@given(st.lists(st.tuples(ACTIONS, st.integers(0, 2))))
def test_no_version_that_only_the_host_has_is_replaced_and_no_copy_is_kept(steps: list[tuple[str, int]]) -> None:
    manifest, here, there, own = Manifest(), {}, {}, []
    for version, (action, number) in enumerate(steps):
        path, stamp = str(number), [version, 0]
        if action == "edit":
            here[path] = stamp
        elif action == "delete":
            here.pop(path, None)
        elif action == "write there":
            there[path] = stamp
            own.append(stamp)
        else:
            plan = plan_sync(manifest, here, there, set(here), is_new_run=True)
            assert all(there.pop(moved) in own for moved in plan.move_aside)
            copied = sorted(here) if action == "launch" else sorted(here)[:number]
            assert not any(there.pop(replaced, None) in own for replaced in (*plan.delete, *copied))
            manifest, there = plan.manifest, there | {name: here[name] for name in copied}
            if action == "launch":
                assert {name: stamp for name, stamp in there.items() if stamp not in own} == here
