"""Tests of the public API, shell completion, and the wheel and sdist in clean environments."""

from __future__ import annotations

import argparse
import importlib
import inspect
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tarfile
import venv
import zipfile
from importlib import metadata
from pathlib import Path

import pytest

import loscar
from loscar_cli.main import SHELLS, build_parser, main
from loscar_core import PROTOCOL_VERSION
from loscar_core.errors import all_errors
from tests.harness.paths import ROOT, SCRIPTS
from tests.harness.processes.commands import DEADLINE_S

PACKAGES = (
    "loscar_core",
    "loscar_proto",
    "loscar_server",
    "loscar",
    "loscar_cli",
    "loscar_lab",
    "loscar_container",
)
DATA = (
    *(f"loscar_cli/monitor/dashboard/page.{kind}" for kind in ("html", "css", "js")),
    *(f"loscar_cli/monitor/dashboard/charts.{kind}" for kind in ("css", "js")),
    *(f"loscar_cli/monitor/dashboard/vendor/uPlot.{kind}" for kind in ("iife.min.js", "min.css", "LICENSE")),
    "loscar_cli/schemas/summary.schema.json",
)
ERRORS = """AuthenticationError ConfigError ConnectError InterruptedRunError LoscarError ModelChangedError
NonFiniteError DivergedError ProtocolError RejectedError ReplicaDivergedError RunFinishedError ServerLostError
SessionFailedError SupersededError VersionMismatchError ModelMismatchError RunMismatchError ProxyError"""
API = "NetworkOptions RoundRecord Session SessionStatus attach join log_validation_loss lr_scheduler"
API += " is_catching_up is_main_worker should_compute"
EXPORTED = {
    "loscar": {*API.split(), *ERRORS.split()},
    "loscar_core": {"PROTOCOL_VERSION"},
}
SESSION = {"close", "finished", "step", "stop_run"}
"""Members of `Session` that a custom training loop needs."""

# --- Names and types ---


@pytest.mark.parametrize("package", EXPORTED)
def test_exported_names(package: str) -> None:
    module = importlib.import_module(package)
    assert set(module.__all__) == EXPORTED[package]
    for name in module.__all__:
        assert hasattr(module, name), name


def test_documented_session_members_exist() -> None:
    pages = "".join(page.read_text(encoding="utf-8") for page in (ROOT / "docs").rglob("*.md"))
    named = set(re.findall(r"`session\.(\w+)", pages)) - {"py"}
    assert {"step", "global_model"} <= named
    attributes = {"internals"}  # Instance attributes.
    missing = {name for name in SESSION | named if not hasattr(loscar.Session, name)}
    assert missing <= attributes


def test_every_error_is_available_from_the_errors_module() -> None:
    errors = importlib.import_module("loscar_core.errors")
    for error in all_errors():
        if error.__module__ == errors.__name__:
            assert getattr(errors, error.__name__) is error


def test_the_public_api_is_typed() -> None:
    public = {name: member for name, member in vars(loscar.Session).items() if not name.startswith("_")}
    functions = [loscar.join]
    functions += [m.fget if isinstance(m, property) else m for m in public.values()]
    for function in functions:
        if not inspect.isfunction(function):
            continue
        signature = inspect.signature(function)
        assert signature.return_annotation is not inspect.Signature.empty, function.__qualname__
        for parameter in signature.parameters.values():
            assert parameter.name == "self" or parameter.annotation is not inspect.Parameter.empty, (
                function.__qualname__
            )


def test_version_is_printed_and_semantic(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as exited:
        main(["--version"])
    assert exited.value.code == 0
    version = metadata.version("loscar")
    assert capsys.readouterr().out == f"loscar {version} (protocol {PROTOCOL_VERSION})\n"
    assert re.fullmatch(r"\d+\.\d+\.\d+(?:(?:a|b|rc)\d+)?", version)
    changes = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")
    assert re.search(rf"^## (Unreleased|{re.escape(version)}\b)", changes, re.MULTILINE)


# --- Shell completion ---


@pytest.fixture(scope="module")
def script(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the path of the completion script for bash."""
    path = tmp_path_factory.mktemp("completion") / "loscar.bash"
    with pytest.MonkeyPatch.context() as patch, path.open("w") as file:
        patch.setattr(sys, "stdout", file)
        with pytest.raises(SystemExit) as exited:
            main(["--print-completion", "bash"])
    assert exited.value.code == 0
    return path


def completions(script: Path, line: str, cwd: Path) -> set[str]:
    """Return the completions that bash offers for the last word of `line`."""
    words = [*shlex.split(line), *([""] if line.endswith(" ") else [])]
    command = f"source {shlex.quote(str(script))}; COMP_WORDS=({shlex.join(words)}); COMP_CWORD={len(words) - 1}; "
    command += "_shtab_loscar; printf '%s\\n' \"${COMPREPLY[@]}\""
    result = subprocess.run(
        ["bash", "-c", command], cwd=cwd, capture_output=True, text=True, timeout=DEADLINE_S, check=True
    )
    assert result.stderr == ""
    return set(result.stdout.split())


def test_bash_completes_commands_options_values_and_files(script: Path, tmp_path: Path) -> None:
    commands = next(a.choices for a in build_parser()._actions if a.dest == "command" or a.metavar == "COMMAND")
    assert commands is not None
    assert completions(script, "loscar ", tmp_path) >= set(commands)
    assert completions(script, "loscar st", tmp_path) == {"status", "stop"}
    assert completions(script, "loscar run --output", tmp_path) == {"--output"}
    assert completions(script, "loscar run --report-to ", tmp_path) == {"tensorboard", "wandb"}
    (tmp_path / "folder").mkdir()
    (tmp_path / "file.pem").touch()
    assert completions(script, "loscar run --output f", tmp_path) == {"folder"}
    assert "file.pem" in completions(script, "loscar server --tls-cert f", tmp_path)
    assert "--exit-with-parent" not in completions(script, "loscar run --e", tmp_path)


def test_every_option_of_every_command_is_completed(script: Path, tmp_path: Path) -> None:
    (commands,) = (a.choices for a in build_parser()._actions if isinstance(a, argparse._SubParsersAction))
    assert len(commands) > 10
    for name, parser in commands.items():
        shown = {o for a in parser._actions if a.help != argparse.SUPPRESS for o in a.option_strings if o[:2] == "--"}
        assert completions(script, f"loscar {name} --", tmp_path) >= shown, name


@pytest.mark.parametrize("shell", SHELLS)
def test_completion_script_is_valid_for_every_shell(shell: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        main(["--print-completion", shell])
    text = capsys.readouterr().out
    for word in ("loscar", "status", "print-completion"):
        assert word in text
    if shutil.which(shell) is not None:
        subprocess.run([shell, "-n"], input=text, text=True, timeout=DEADLINE_S, check=True)


def test_unknown_shell_is_rejected(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as exited:
        main(["--print-completion", "cmd"])
    assert exited.value.code == 2
    assert "zsh" in capsys.readouterr().err


# --- Wheel and sdist ---


def run(*words: str | Path, cwd: Path, deadline_s: float = DEADLINE_S) -> str:
    """Run a command without this repository or its environment variables, and return its standard output."""
    environment = {k: v for k, v in os.environ.items() if not k.startswith(("PYTHON", "LOSCAR", "VIRTUAL_ENV"))}
    result = subprocess.run(
        words, cwd=cwd, env=environment, capture_output=True, text=True, timeout=deadline_s, check=False
    )
    assert result.returncode == 0, f"{words}\n{result.stdout}\n{result.stderr}"
    return result.stdout


@pytest.fixture(scope="module")
def built(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, Path]:
    """Return the sdist and wheel of `make release`, or build the sdist and then the wheel from the sdist alone."""
    if "LOSCAR_DIST" in os.environ:
        [sdist], [wheel] = (
            list(Path(os.environ["LOSCAR_DIST"]).glob(f"loscar-*.{kind}")) for kind in ("tar.gz", "whl")
        )
        return sdist, wheel
    directory = tmp_path_factory.mktemp("built")
    run(sys.executable, "-m", "hatchling", "build", "-t", "sdist", "-d", directory, cwd=ROOT)
    [sdist] = directory.glob("loscar-*.tar.gz")
    with tarfile.open(sdist) as archive:
        archive.extractall(directory / "unpacked", filter="data")
    [source] = (directory / "unpacked").iterdir()
    run(sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", directory, cwd=source)
    [wheel] = directory.glob("loscar-*.whl")
    return sdist, wheel


def _environment(directory: Path) -> Path:
    """Create a virtual environment and return its bin directory."""
    venv.create(directory, with_pip=True)
    return directory / "bin"


@pytest.mark.long
@pytest.mark.timeout(300)
def test_wheel_and_sdist_contain_the_expected_files(built: tuple[Path, Path]) -> None:
    sdist, wheel = built
    with zipfile.ZipFile(wheel) as archive:
        names = set(archive.namelist())
    assert {f"{package}/py.typed" for package in PACKAGES} <= names
    assert set(DATA) <= names
    tops = {name.partition("/")[0] for name in names}
    assert {t for t in tops if not t.endswith(".dist-info")} == {*PACKAGES, "loscar_attach.pth"}
    assert any(name.endswith("licenses/LICENSE") for name in names)
    with tarfile.open(sdist) as archive:
        sources = {name.partition("/")[2] for name in archive.getnames()}
    for needed in (
        "pyproject.toml",
        "README.md",
        "LICENSE",
        "constraints.txt",
        "proto/loscar/v1/parameter_server.proto",
    ):
        assert needed in sources, needed
    assert not any("/.venv" in name or "__pycache__" in name for name in sources)


@pytest.fixture(scope="module")
def minimal_env(built: tuple[Path, Path], tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the bin directory of an environment with only the wheel and its required dependencies."""
    programs = _environment(tmp_path_factory.mktemp("bare") / "venv")
    install = [
        "-m",
        "pip",
        "install",
        "--quiet",
        "--disable-pip-version-check",
        "--constraint",
        ROOT / "constraints.txt",
    ]
    run(programs / "python", *install, built[1], cwd=programs, deadline_s=240)
    return programs


@pytest.mark.long
@pytest.mark.timeout(400)
def test_server_runs_from_the_wheel_without_extras(minimal_env: Path, tmp_path: Path) -> None:
    version = metadata.version("loscar")
    assert run(minimal_env / "loscar", "--version", cwd=tmp_path) == f"loscar {version} (protocol {PROTOCOL_VERSION})\n"
    location = run(
        minimal_env / "python", "-c", "import loscar_core; print(loscar_core.__file__)", cwd=tmp_path
    ).strip()
    assert Path(location).is_relative_to(minimal_env.parent)
    assert "_shtab_loscar" in run(minimal_env / "loscar", "--print-completion", "bash", cwd=tmp_path)
    findings = json.loads(run(minimal_env / "loscar", "doctor", "--json", cwd=tmp_path))
    assert {f["check"]: f["state"] for f in findings}["torch"] == "warning", (
        "the clean environment must not see PyTorch"
    )
    command = [minimal_env / "loscar", "server", "--listen", "0.0.0.0:0", "--checkpoint-dir", tmp_path, "--json"]
    command += ["--dashboard", "127.0.0.1:0"]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True) as server:
        try:
            assert server.stdout is not None
            server_info = json.loads(server.stdout.readline())
            status = json.loads(run(minimal_env / "loscar", "status", server_info["join"], "--json", cwd=tmp_path))
            assert status["run_id"] == server_info["run_id"]
        finally:
            server.kill()


@pytest.fixture(scope="module")
def torch_env(built: tuple[Path, Path], tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the bin directory of an environment with the wheel that borrows PyTorch from the test environment."""
    directory = tmp_path_factory.mktemp("whole") / "venv"
    programs = _environment(directory)
    run(programs / "python", "-m", "pip", "install", "--quiet", "--no-deps", built[1], cwd=programs, deadline_s=120)
    [site_packages] = directory.glob("lib/python*/site-packages")
    # A path in a .pth file comes after the environment's own packages, and .pth files under it are not read. The
    # editable install of this repository is therefore not visible.
    (site_packages / "borrowed.pth").write_text(sysconfig.get_path("purelib") + "\n")
    return programs


@pytest.mark.long
@pytest.mark.timeout(400)
def test_training_runs_from_the_wheel(torch_env: Path, tmp_path: Path) -> None:
    shutil.copy(SCRIPTS / "tiny_task.py", tmp_path)
    flags = [
        "--task",
        "tiny_task:Tiny",
        "--workers",
        "2",
        "--rounds",
        "3",
        "--link",
        "none",
        "--json",
        "--output",
        "out",
    ]
    summary = json.loads(run(torch_env / "python", "-m", "loscar_cli", "run", *flags, cwd=tmp_path, deadline_s=120))
    assert summary["rounds"] == 3
    code = "import loscar_cli, loscar; print(loscar_cli.__file__, loscar.__file__)"
    for path in run(torch_env / "python", "-c", code, cwd=tmp_path).split():
        assert Path(path).is_relative_to(torch_env.parent)
    assert run(torch_env / "loscar", "--version", cwd=tmp_path).startswith("loscar ")
