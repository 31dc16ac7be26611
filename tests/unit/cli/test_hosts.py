"""Tests of `loscar launch --hosts` that need no host. The others are in tests/deployment/test_ssh_hosts.py."""

from __future__ import annotations

import errno
import json
import os
import shutil
import subprocess
import sys
import time
from importlib import metadata
from pathlib import Path
from typing import IO

import pytest
from packaging.requirements import Requirement

from loscar_cli.hosts import ssh
from loscar_cli.hosts.config import read_fleet_config
from loscar_cli.hosts.plan import TESTED_TORCH_VERSION
from loscar_cli.hosts.project_files import ProjectFiles, adopt_results
from loscar_cli.hosts.project_variables import ProjectVariables
from loscar_cli.hosts.remote import messages
from loscar_cli.hosts.remote.agent import Agent
from loscar_cli.hosts.remote.installation import choose_torch_build, list_gpus
from loscar_cli.hosts.remote.workspace import list_files
from loscar_cli.hosts.wheels import pack_wheel
from loscar_cli.launch.failure_cause import append_cause
from loscar_cli.launch.requirements import read_requirements
from loscar_cli.main import build_parser
from loscar_cli.monitor.status_text import format_summary
from loscar_core.errors import ConfigError
from loscar_core.server.status import RunStatus, ShareStatus
from tests.harness.paths import ROOT
from tests.harness.processes.commands import wait_until


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")


def write(paths: str, text: str = "") -> None:
    for path in map(Path, paths.split()):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)


@pytest.mark.parametrize(
    ("options", "file", "message"),
    [
        ("--hosts=a,,b", "", "expected [USER@]HOST[:PORT]"),
        ("--hosts=-v", "", "expected [USER@]HOST[:PORT]"),
        ("--hosts=a,me@a", "", "names a twice"),
        ("--hosts=a --name=a", "", "also this machine's name"),
        ("--hosts=a --name=a#2", "", "also this machine's name"),
        ("--hosts=a,b --main-worker=c", "", "one of the hosts (a, b), got 'c'"),
        ("--hosts=a --main-worker=a --workers=2", "", "does not train with --main-worker"),
        ("--main-worker=a", "", "needs --hosts"),
        ("--hosts=hosts.txt", "", "--hosts hosts.txt looks like a file"),
        ("--hosts=other.toml", "", "other.toml: No such file"),
        ("--hosts=hosts.toml", "[hosts", "Expected ']'"),
        ("--hosts=hosts.toml", "[gpu1]", "needs a table [hosts.NAME]"),
        ("--hosts=hosts.toml", "[hosts.a]\npyton = 'x'", "host a: Object contains unknown field `pyton`"),
        ("--hosts=hosts.toml", "[hosts.a]\nargs = '--small'", "host a: Expected `array`, got `str`"),
        ("--hosts=hosts.toml", "[hosts.'../a']", "a name must consist of"),
        ("--hosts=hosts.toml", "pass_env = ['NOT_SET']\n[hosts.a]", "NOT_SET, which is not set"),
        ("--hosts=hosts.toml", "include = ['..']\n[hosts.a]", "must name files or directories in the project"),
        ("--hosts=hosts.toml", "[hosts.a]\npass_env = ['A']", "unknown field `pass_env`"),
        ("--hosts=a --env=NOT_SET", "", "NOT_SET, which is not set"),
        ("--hosts=a --include=data", "", "--include must name files or directories in the project, got 'data'"),
        ("--include=data", "", "--include needs --hosts"),
        ("--hosts=a --detach", "", "--detach needs --main-worker"),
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


def test_omitted_files_and_variables_are_named_before_and_after_a_failure(monkeypatch: pytest.MonkeyPatch) -> None:
    write(".gitignore", "data\n.env\n.mypy_cache\nlocal.py\n")
    write("data/my_train.csv .mypy_cache/x", "x" * 2000)
    write(".env local.py kaggle.json", "x")
    write("train.py", "os.environ['HF_TOKEN'], os.getenv('HOME'), os.environ.get('NOT_SET')")
    monkeypatch.setenv("HF_TOKEN", "secret")
    files = ProjectFiles([], [])
    assert files.describe_ignored() == ["data/ (2.0 kB)", ".env (1 B)", "local.py (1 B)"]
    assert ProjectVariables(files.copied).names == ["HF_TOKEN"]

    def advise(error: str, *passed: str) -> list[str]:
        advice = files.advise_on_failure(f"  File 'data/x.py'\n{error}\n", Path("/host/project"), passed)
        return [line.rpartition("add ")[2] for line in advice]

    assert advise("FileNotFoundError: [Errno 2] No such file: './data/my_train.csv'") == ["--include data"]
    assert advise("OSError: /host/project/data/my_train.csv not found.") == ["--include data"]
    assert advise("ModuleNotFoundError: No module named 'local'") == ["--include local.py"]
    assert advise("FileNotFoundError: 'kaggle.json'") == ["--include kaggle.json"]
    assert advise("KeyError: 'HF_TOKEN'") == advise("set HF_TOKEN first") == ["--env HF_TOKEN"]
    assert advise("KeyError: 'HF_TOKEN'", "HF_TOKEN") == advise("FileNotFoundError: 'data/other.csv'") == []


def read_launch_time() -> int:
    """Return a time after all changes so far, by the file system's clock, which is coarser than the process's."""
    now_ns = time.time_ns()
    marker = Path("../clock")
    wait_until(lambda: marker.touch() or marker.stat().st_ctime_ns > now_ns, "the file system's clock advances")
    return marker.stat().st_ctime_ns


def test_result_replaces_a_file_unless_the_user_has_changed_it_since_the_launch(tmp_path: Path) -> None:
    write("untouched out/ignored edited elsewhere", "old")
    write("equal", "result")
    launched_ns = read_launch_time()
    write("edited created", "my own")
    Path("elsewhere").rename("moved")
    write("fetched", "old")
    baseline = {"fetched": list_files(Path())["fetched"]}
    replaced, changed = {"untouched", "out/ignored", "fetched"}, {"edited", "created", "moved"}
    for name in (*replaced, *changed, "equal", "new/file"):
        write(f"../download/{name}", "result")

    conflicts = adopt_results(tmp_path / "download", baseline, launched_ns, tmp_path / "backup", [])
    assert conflicts == dict.fromkeys(changed, "you have changed it since the launch")
    assert {Path(name).read_text() for name in (*replaced, "equal", "new/file")} == {"result"}
    assert {name: Path(name).read_text() for name in changed} == {
        "edited": "my own",
        "created": "my own",
        "moved": "old",
    }
    assert list_files(tmp_path / "download").keys() == changed
    assert list_files(tmp_path / "backup").keys() == replaced
    assert {(tmp_path / "backup" / name).read_text() for name in replaced} == {"old"}


def test_result_stays_inside_the_project_and_out_of_protected_paths(tmp_path: Path) -> None:
    write("env/pyvenv.cfg hosts.toml runs/run-1/summary.json results/old directory/file", "my own")
    Path("outward").symlink_to(tmp_path)
    Path("inward").symlink_to("results")
    Path("latest").symlink_to("runs/run-1")
    refused = {"outward/a", "env/a.py", "hosts.toml", "runs/run-1/summary.json", "latest/summary.json", "directory"}
    for name in (*refused, "inward/old", "runs/final.pt", ".git/config", "runs/join-urls.pem"):
        write(f"../download/{name}", "result")

    protected = [Path("hosts.toml"), Path("runs/run-1").absolute()]
    assert (
        adopt_results(tmp_path / "download", {}, read_launch_time(), tmp_path / "backup", protected).keys() == refused
    )
    written = {name for name in list_files(Path()) if os.path.isfile(name) and Path(name).read_text() == "result"}
    assert written == {"results/old", "runs/final.pt"}
    assert not any(map(os.path.exists, (".git", "runs/join-urls.pem", "../a", "env/a.py")))


@pytest.mark.parametrize(
    ("output", "cause"),
    [
        ("Traceback:\n  File 'a.py'\ntorch.OutOfMemoryError: 2 GiB\nTry less.\n", ": torch.OutOfMemoryError: 2 GiB"),
        ("ERROR: No matching distribution\n[notice] A new pip\n", ": ERROR: No matching distribution"),
        ("the data are missing\n12:00:00 box left the run\n", " after printing: the data are missing"),
        ("12:00:00 box joined run run-1\n\n", ""),
    ],
)
def test_cause_of_a_failure_is_the_last_error_or_the_last_line_of_the_program(output: str, cause: str) -> None:
    assert append_cause("it failed", output) == f"it failed{cause}"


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
    assert choose_torch_build(list_gpus()) == build


def test_default_pytorch_is_the_tested_version() -> None:
    major, minor, _ = map(int, TESTED_TORCH_VERSION.split("."))
    assert f"\ntorch<{major}.{minor + 1};" in (ROOT / "constraints.txt").read_text()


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


UV_PROJECT = """
[project]
name = "my-tagger"
dependencies = ["torch>=2", "PyYAML>=6", "lib", "tool[x]>=1", "loscar"]
[build-system]
[tool.uv.sources]
torch = [{index = "cuda", marker = "sys_platform == 'linux'"}]
lib = {path = "libs/lib", editable = true}
tool = {git = "https://example.org/tool", tag = "v1"}
loscar = {path = "../loscar"}
"""

POETRY_PROJECT = """
[build-system]
[tool.poetry]
name = "my-tagger"
package-mode = false
[tool.poetry.dependencies]
python = "^3.10"
torch = {version = "^2.4", source = "cuda"}
pyyaml = "^6.0"
tool = {version = "~1.2", extras = ["x"]}
"""

LOCK = """
package = [
    {name = "pyyaml", version = "6.0.2", source = {registry = "https://example.org"}},
    {name = "six", version = "1.17.0"},
    {name = "numpy", version = "2.2.6", resolution-markers = ["python_version < '3.11'"]},
    {name = "numpy", version = "2.3.0", markers = "python_version >= '3.11'"},
    {name = "torch", version = "2.9.1"},
    {name = "nvidia-nccl-cu12", version = "2.27.5"},
    {name = "lib", version = "0.1.0", source = {editable = "libs/lib"}},
]
"""


@pytest.mark.parametrize(
    ("pyproject", "lock_file", "arguments"),
    [
        (
            UV_PROJECT,
            "uv.lock",
            [
                "--editable=.",
                "PyYAML>=6",
                "--editable=libs/lib",
                "tool[x] @ git+https://example.org/tool@v1",
                "torch>=2",
            ],
        ),
        (POETRY_PROJECT, "poetry.lock", ["pyyaml (>=6.0,<7.0)", "tool[x] (>=1.2,<1.3)", "torch (>=2.4,<3.0)"]),
    ],
    ids=["uv", "Poetry"],
)
def test_pip_gets_the_sources_and_locked_versions_of_a_project(
    pyproject: str, lock_file: str, arguments: list[str]
) -> None:
    write("my_tagger/__init__.py")
    write("pyproject.toml", pyproject)
    write(lock_file, LOCK)
    requirements = read_requirements(Path())
    assert requirements.arguments == arguments
    numpy = 'numpy==2.2.6; python_version < "3.11"', 'numpy==2.3.0; python_version >= "3.11"'
    assert requirements.preferences[:5] == ["pyyaml==6.0.2", "six==1.17.0", *numpy, "torch==2.9.1"]
    assert not any(line.startswith(("nvidia", "lib", "loscar")) for line in requirements.preferences)


@pytest.mark.parametrize(
    ("entry", "expected"),
    [
        ('{version = "^1.0", optional = true}', []),
        ('{git = "https://example.org/lib.git", optional = true}', []),
        ('{version = "^1.0", python = "<3.13"}', ['lib<2.0,>=1.0; python_version < "3.13"']),
        ('{version = "*", markers = "sys_platform == \'linux\'"}', ['lib; sys_platform == "linux"']),
        (
            '[{version = "1.0", python = "<3.11"}, {version = "2.0", python = ">=3.11"}]',
            ['lib==1.0; python_version < "3.11"', 'lib==2.0; python_version >= "3.11"'],
        ),
        ('{git = "git@example.org:me/lib.git", tag = "v1"}', ["lib @ git+ssh://git@example.org/me/lib.git@v1"]),
        ('"^1.0 || ^3.0"', ["lib<4.0,>=1.0"]),
        ('">=1,!=1.5"', ["lib!=1.5,>=1"]),
    ],
)
def test_each_form_of_a_dependency_in_poetrys_table_reaches_pip(entry: str, expected: list[str]) -> None:
    write("pyproject.toml", f"[tool.poetry.dependencies]\nlib = {entry}")
    assert list(map(Requirement, read_requirements(Path()).arguments)) == list(map(Requirement, expected))


def test_wheel_is_packed_from_a_distribution_with_egg_info(monkeypatch: pytest.MonkeyPatch) -> None:
    write("old_lib/__init__.py")
    write("old_lib.egg-info/PKG-INFO", "Metadata-Version: 2.1\nName: old_lib\nVersion: 1.0\n")
    monkeypatch.syspath_prepend(Path.cwd())
    [packed] = metadata.distributions(path=[str(pack_wheel("old_lib", Path("wheels")))])
    assert (packed.name, packed.version[:5]) == ("old_lib", "1.0+h")


def test_agent_reads_the_jobs_lock_as_nfs_demands(monkeypatch: pytest.MonkeyPatch) -> None:
    fcntl = pytest.importorskip("fcntl")
    flock = fcntl.flock

    def flock_on_nfs(file: IO[str], operation: int) -> None:
        if not (file.readable() if operation & fcntl.LOCK_SH else file.writable()):
            raise OSError(errno.EBADF, "Bad file descriptor")
        flock(file, operation)

    monkeypatch.setattr(fcntl, "flock", flock_on_nfs)
    monkeypatch.setattr(shutil, "which", str)  # The test needs no rsync.
    agent = Agent()
    assert not agent.answer(messages.Open("workspace")).is_job_alive
    agent.answer(messages.RemoveJob())


@pytest.mark.parametrize("source", ["{workspace = true}", "{index = 'private'}"])
def test_dependency_is_never_taken_from_pips_index_in_place_of_its_own_source(source: str) -> None:
    write("pyproject.toml", f"[project]\ndependencies = ['lib']\n[tool.uv.sources]\nlib = {source}")
    with pytest.raises(ConfigError, match="cannot follow the source of lib"):
        read_requirements(Path())


def test_frozen_requirement_of_loscar_is_rejected() -> None:
    write("requirements.txt", "loscar @ file:///home/me/loscar")
    with pytest.raises(ConfigError, match="name a copy of LOSCAR"):
        read_requirements(Path())


def test_agent_needs_only_the_standard_library() -> None:
    write("json.py", "raise SystemExit('a file in the home directory was imported')")
    sources = [(name, ssh._read_source(name)) for name in ssh.AGENT_MODULES]
    requests = json.dumps(ssh.LOADER), json.dumps(sources), "", messages.encode(["Ping", messages.Ping()])
    output = subprocess.check_output([sys.executable, "-ESc", ssh.BOOTSTRAP], input="\n".join(requests), text=True)
    assert messages.decode(output.removeprefix(messages.REPLY_PREFIX)) == [None, None]


@pytest.mark.parametrize(
    ("main", "laptop_speed", "speedup", "is_advised"),
    [
        ("laptop", 0.2, 0.5, True),
        ("laptop", 0.2, None, True),
        ("laptop", 0.2, 1.05, False),
        ("desktop", 0.2, 0.5, False),
        ("laptop", 0.95, 0.5, False),  # A main worker that cannot skip gets a small share, although it is fast.
        ("laptop", None, 0.5, False),
    ],
)
def test_summary_names_the_remedy_for_a_slow_main_worker(
    main: str, laptop_speed: float | None, speedup: float | None, is_advised: bool
) -> None:
    shares = (
        ShareStatus(name="desktop", share_fraction=0.9, relative_speed=1.0),
        ShareStatus(name="laptop", share_fraction=0.1, relative_speed=laptop_speed),
    )
    status = RunStatus(
        config={"split_work": True}, shares=shares, main_worker=main, fastest_worker="desktop", min_speedup=speedup
    )
    assert ("--main-worker desktop" in format_summary(status)) == is_advised


def test_summary_gives_an_uncertain_gain_as_a_range_that_is_rounded_outward() -> None:
    shares = ShareStatus(name="desktop", share_fraction=0.5), ShareStatus(name="laptop", share_fraction=0.5)
    status = RunStatus(shares=shares, fastest_worker="desktop", min_speedup=1.38, max_speedup=1.62)
    assert "The run does 1.3 to 1.7× as much work per second as desktop alone" in format_summary(status)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_users_files_may_have_a_byte_order_mark(encoding: str) -> None:
    def save(name: str, text: str) -> None:
        Path(name).write_text(text, encoding=encoding, newline="\r\n")

    save("hosts.toml", "[hosts.gpu1]\n")
    assert list(read_fleet_config("hosts.toml").hosts) == ["gpu1"]
    save("pyproject.toml", '[project]\ndependencies = ["six"]\n')
    assert read_requirements(Path()).arguments == ["six"]

    save("requirements.txt", "-r base.txt\n")
    save("base.txt", "six==1\n")
    before = read_requirements(Path())
    save("base.txt", "six==2\n")
    assert read_requirements(Path()) != before


def test_undecodable_file_is_refused_with_its_line() -> None:
    Path("requirements.txt").write_text("six\n# for José\n", encoding="latin-1")
    with pytest.raises(ConfigError, match=r"requirements\.txt is not text in UTF-8: line 2 has the byte 0xe9"):
        read_requirements(Path())


@pytest.mark.parametrize(
    ("file", "text", "variable", "is_passed"),
    [
        ("train.py", "os.getenv('EPOCHS')", "EPOCHS=50", True),
        ("train.py", "os.getenv('LR')", "LR=3e-4", True),
        ("train.py", "os.getenv('AMP')", "AMP=True", True),
        ("train.py", "os.getenv('MODEL')", "MODEL=gpt2", True),
        ("train.py", "os.environ['MODEL_ID']", "MODEL_ID=meta-llama/Llama-3.1-8B-Instruct", True),
        ("train.py", "os.getenv('NET', DEFAULT_NET)", "NET=EfficientNetB0", True),
        ("train.py", "os.environ.get('WIDTHS') or '8'", "WIDTHS=128,256", True),
        ("train.py", "os.getenv('KIND') == 'focal'", "KIND=dice", True),
        ("train.py", "os.environ.setdefault('CFG', 'a.yaml')", "CFG=./configs/big.yaml", True),
        ("run.sh", "python train.py ${NET:-small}", "NET=large", True),
        ("config.yaml", "net: ${oc.env:NET,small}", "NET=large", True),
        ("train.py", "os.getenv('OTHER')", "EPOCHS=50", False),
        ("train.py", "os.getenv('DB_PASSWORD')", "DB_PASSWORD=123456", False),
        ("train.py", "os.getenv('CARD_PIN')", "CARD_PIN=1234", False),
        ("train.py", "os.getenv('PIN_MEMORY')", "PIN_MEMORY=1", True),
        ("train.py", "os.getenv('DB_PW', 'postgres')", "DB_PW=hunter2", False),
        ("train.py", "os.getenv('DB_LOGIN', 'guest')", "DB_LOGIN=hunter2", False),
        ("train.py", "os.getenv('VAULT', '')", "VAULT=hunter2", False),
        ("train.py", "os.getenv('VAULT', default=None)", "VAULT=hunter2", False),
        ("train.py", "os.getenv('MODEL_HUB', 'none')", "MODEL_HUB=3f9a1c07be5d4e21a8c6", False),
        ("train.py", "os.getenv('DATASET', 'a')", "DATASET=https://me:word@example.org/a", False),
        ("train.py", "os.getenv('DATA', 'data')", "DATA=/data", False),
        ("train.py", "os.getenv('GPU_ID')", "GPU_ID=3", False),
        ("train.py", "os.getenv('TARGET', 'cpu')", "TARGET=mps", False),
    ],
)
def test_hosts_get_the_settings_that_the_project_reads_but_no_secret_or_local_value(
    monkeypatch: pytest.MonkeyPatch, file: str, text: str, variable: str, is_passed: bool
) -> None:
    name, value = variable.split("=")
    write(file, text)
    monkeypatch.setenv(name, value)
    assert ProjectVariables([Path(file)]).list_settings() == [name] * is_passed
