"""Tests of `loscar launch --hosts` that need no host. The others are in tests/deployment/test_ssh_hosts.py."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from paths import ROOT

from loscar_cli.hosts import ssh
from loscar_cli.hosts.plan import TESTED_TORCH_VERSION
from loscar_cli.hosts.project_files import ProjectFiles, adopt_results
from loscar_cli.hosts.remote.installation import choose_torch_build, list_gpus
from loscar_cli.hosts.remote.workspace import list_files
from loscar_cli.launch.requirements import read_requirements
from loscar_cli.main import build_parser
from loscar_cli.monitor.status_text import format_summary
from loscar_core.errors import ConfigError
from loscar_core.server.status import RunStatus, ShareStatus


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")


def write(paths: str, text: str = "") -> None:
    for path in map(Path, paths.split()):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)


def list_copied(*included: str) -> set[str]:
    files = ProjectFiles(included, [Path("runs")]).copied
    return {str(path) for path in files if path.is_file() and path.name != ".gitignore"}


@pytest.mark.parametrize(
    ("options", "file", "message"),
    [
        ("--hosts=a,,b", "", "expected [USER@]HOST[:PORT]"),
        ("--hosts=-v", "", "expected [USER@]HOST[:PORT]"),
        ("--hosts=a,me@a", "", "names a twice"),
        ("--hosts=a --name=a", "", "also this machine's name"),
        ("--hosts=a,b --main-worker=c", "", "one of the hosts (a, b), got 'c'"),
        ("--hosts=a --main-worker=a --workers=2", "", "does not train with --main-worker"),
        ("--main-worker=a", "", "needs --hosts"),
        ("--hosts=other.toml", "", "other.toml: No such file"),
        ("--hosts=hosts.toml", "[hosts", "Expected ']'"),
        ("--hosts=hosts.toml", "[gpu1]", "needs a table [hosts.NAME]"),
        ("--hosts=hosts.toml", "[hosts.a]\npyton = 'x'", "host a: Object contains unknown field `pyton`"),
        ("--hosts=hosts.toml", "[hosts.a]\nargs = '--small'", "host a: Expected `array`, got `str`"),
        ("--hosts=hosts.toml", "[hosts.'../a']", "a name must consist of"),
        ("--hosts=hosts.toml", "pass_env = ['NOT_SET']\n[hosts.a]", "NOT_SET, which is not set"),
        ("--hosts=hosts.toml", "include = ['..']\n[hosts.a]", "must name files or directories in the project"),
        ("--hosts=a", "", "trian.py is not among the files"),
    ],
)
def test_bad_input_is_rejected_before_any_file_is_written(options: str, file: str, message: str) -> None:
    write("hosts.toml", file)
    args = build_parser("launch").parse_args(["launch", *options.split(), "--", sys.executable, "trian.py"])
    with pytest.raises(ConfigError) as raised:
        args.handler(args)
    assert message in str(raised.value)
    assert os.listdir() == ["hosts.toml"]


@pytest.mark.parametrize("setup", ["", "git init", "git init ..", "git init ..; echo '*' > ../.gitignore"])
def test_copy_follows_gitignore_with_and_without_a_repository(setup: str) -> None:
    subprocess.run(["sh", "-ec", f"git init lib; {setup}"], check=True, capture_output=True)
    write(".gitignore", "*.pt\n!keep.pt\n/data\n")
    write("src/.gitignore lib/.gitignore", "secret\n")
    copied = "train.py keep.pt src/data/a.py lib/b.py :odd[1]"
    write(f"{copied} model.pt data/x src/secret lib/secret env/pyvenv.cfg runs/key .loscar/key __pycache__/a.pyc")
    assert list_copied() == set(copied.split())
    assert list_copied("data") == {*copied.split(), "data/x"}


def test_home_directory_is_never_copied(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(Path.cwd()))
    with pytest.raises(ConfigError, match="whole home directory"):
        list_copied()


def test_result_replaces_only_the_version_that_the_host_had(tmp_path: Path) -> None:
    write("unchanged edited", "old")
    baseline = list_files(Path())
    write("edited ignored env/pyvenv.cfg", "my own")
    write("equal", "result")
    Path("link").symlink_to(tmp_path)
    for name in ("unchanged", "edited", "ignored", "equal", "out/new", "link/outside", "env/a.py", ".git/config"):
        write(f"../download/{name}", "result")

    assert adopt_results(tmp_path / "download", baseline) == ["edited", "env/a.py", "ignored", "link/outside"]
    assert {Path(name).read_text() for name in ("unchanged", "equal", "out/new", "../download/edited")} == {"result"}
    assert {Path(name).read_text() for name in ("edited", "ignored")} == {"my own"}
    assert not Path(".git").exists()


@pytest.mark.parametrize(
    ("output", "build"),
    [
        ("580.65.06, 8.9", "cu130"),
        ("580.65.06, 8.9\n580.65.06, 6.1", "cu126"),
        ("535.183.01, 8.6", "cu126"),
        ("570.133.07, 12.0", "cu128"),
        ("470.256.02", "cu118"),
        ("No devices were found", "cpu"),
    ],
)
def test_pytorch_build_suits_the_driver_and_all_gpus(output: str, build: str, monkeypatch: pytest.MonkeyPatch) -> None:
    write("nvidia-smi", f"#!/bin/sh\necho '{output}'")
    Path("nvidia-smi").chmod(0o755)
    monkeypatch.setenv("PATH", str(Path.cwd()))
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    assert choose_torch_build(list_gpus()).name == build


def test_default_pytorch_is_the_tested_version() -> None:
    assert f"torch=={TESTED_TORCH_VERSION}" in (ROOT / "constraints.txt").read_text().splitlines()


@pytest.mark.parametrize(("line", "is_cached"), [("six", True), ("-e ./lib", True), ("./lib", False), (".[x]", False)])
def test_installed_copy_of_a_local_package_is_never_reused(line: str, is_cached: bool) -> None:
    write("lib/setup.py")
    write("requirements.txt", line)
    assert (read_requirements(Path()) == read_requirements(Path())) == is_cached


@pytest.mark.parametrize("edited", ["deps/base.txt", "lib-1-py3-none-any.whl"])
def test_requirements_change_with_each_file_that_they_name(edited: str) -> None:
    write("requirements.txt", "-r deps/base.txt")
    write("deps/base.txt lib-1-py3-none-any.whl", "./lib-1-py3-none-any.whl")
    before = read_requirements(Path())
    write(edited, "./lib-1-py3-none-any.whl\nsix")
    assert read_requirements(Path()) != before


def test_frozen_requirement_of_loscar_is_rejected() -> None:
    write("requirements.txt", "loscar @ file:///home/me/loscar")
    with pytest.raises(ConfigError, match="name a copy of LOSCAR"):
        read_requirements(Path())


def test_agent_needs_only_the_standard_library() -> None:
    write("json.py", "raise SystemExit('a file in the home directory was imported')")
    sources = [(name, ssh._read_source(name)) for name in ssh.AGENT_MODULES]
    lines = "".join(f"{json.dumps(message)}\n" for message in (ssh.LOADER, sources, None, ["ping", {}]))
    output = subprocess.check_output([sys.executable, "-ESc", ssh.BOOTSTRAP], input=lines, text=True)
    assert output == f"{ssh.REPLY_PREFIX}[null, null]\n"


@pytest.mark.parametrize(
    ("main", "speedup", "is_advised"),
    [("laptop", 0.5, True), ("laptop", None, True), ("laptop", 1.05, False), ("desktop", 0.5, False)],
)
def test_summary_names_the_remedy_for_a_slow_main_worker(main: str, speedup: float | None, is_advised: bool) -> None:
    shares = ShareStatus(name="desktop", share_fraction=0.9), ShareStatus(name="laptop", share_fraction=0.1)
    status = RunStatus(
        config={"split_work": True}, shares=shares, main_worker=main, fastest_worker="desktop", speedup=speedup
    )
    assert ("--main-worker desktop" in format_summary(status)) == is_advised
