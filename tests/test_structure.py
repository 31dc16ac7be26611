"""Tests of the repository layout, generated code, import weight, exit codes and crash diagnostics.

The import rules between packages are in `pyproject.toml`.
"""

from __future__ import annotations

import ast
import contextlib
import hashlib
import importlib
import json
import os
import re
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from loscar_core.errors import LoscarError, all_errors
from loscar_proto import _generated
from tests.harness.paths import ROOT
from tests.harness.processes.commands import alive

PACKAGES = {
    "loscar_core": ROOT / "loscar_core",
    "loscar_proto": ROOT / "proto" / "loscar_proto",
    "loscar_server": ROOT / "server" / "loscar_server",
    "loscar": ROOT / "worker" / "loscar",
    "loscar_cli": ROOT / "deploy" / "loscar_cli",
    "loscar_lab": ROOT / "deploy" / "loscar_lab",
    "loscar_container": ROOT / "deploy" / "loscar_container",
}
GRPC = {"grpc", "grpc_health", "grpc_reflection", "google"}
TORCH = {"torch", "torchvision", "sklearn"}


def modules(package: str) -> list[Path]:
    return sorted(PACKAGES[package].rglob("*.py"))


REPLACED = re.compile(
    r"""setattr\(\s*(?:[\w.]+,\s*)?"(?:[\w.]+\.)?([A-Z][A-Z0-9_]+)"  # monkeypatched
    | ^\s*[\w., ]*\w\.([A-Z][A-Z0-9_]+)\b[\w., ]*\s[-+*/|]?=\s  # assigned directly""",
    re.MULTILINE | re.VERBOSE,
)


def test_constants_of_other_modules_are_not_patched() -> None:
    """Modules that imported a constant would not see a patch, so tests pass `TransferSizes` instead.

    Durations may be patched, and so may the listed constants, which only their own module reads.
    """
    allowed = {
        "MAX_ASSEMBLED_BYTES",
        "MIN_FREE_DISK_BYTES",
        "MIN_SWEEPS_FOR_INT4_FINAL_LARGE_MODEL",
        "PROTOCOL_VERSION",
        "MAX_DOWNLOAD_RETRIES",
    }
    allowed |= {"ROUNDING", "FLAT_STORAGE_DEVICE_TYPES", "SYSTEM_BUNDLES"}
    directories = ["proto", "server", "worker", "loscar_core", "deploy", "tests", "benchmarks", "examples", "docs"]
    patched = set()
    for path in (path for directory in directories for path in (ROOT / directory).rglob("*.py")):
        names = {one or other for one, other in REPLACED.findall(path.read_text(encoding="utf-8"))}
        replaced = {name for name in names if not name.endswith("_S")}
        assert replaced <= allowed, path
        patched |= replaced
    assert patched == allowed, "some exceptions are no longer needed"


def test_timeouts_of_asyncio_and_futures_are_not_caught_as_the_builtin_error() -> None:
    """On Python 3.10, the three classes named `TimeoutError` are unrelated, which neither ruff nor mypy notices."""
    for path in (path for package in PACKAGES for path in modules(package)):
        source = path.read_text(encoding="utf-8")
        if "TimeoutError" not in source or not re.search(r"^\s*(import|from) (asyncio|concurrent)", source, re.M):
            continue
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.ExceptHandler) and node.type is not None:
                caught = ast.unparse(node.type)
            elif isinstance(node, ast.Call) and ast.unparse(node.func).endswith(("suppress", "isinstance")):
                caught = ast.unparse(node)
            else:
                continue
            if "TimeoutError" in caught:
                assert ".TimeoutError" in caught, f"{path}:{node.lineno}: name the module of this TimeoutError"


def test_repository_layout() -> None:
    directories = ["proto", "server", "worker", "loscar_core", "deploy", "tests", "docs"]
    files = "pyproject.toml README.md Makefile .ci/run LICENSE CHANGELOG.md constraints.txt"
    for name in [*directories, "proto/loscar/v1/parameter_server.proto", *files.split()]:
        assert (ROOT / name).exists(), name
    for package, directory in PACKAGES.items():
        assert (directory / "__init__.py").is_file(), package
        assert (directory / "py.typed").is_file(), package
        assert Path(importlib.import_module(package).__file__ or "").parent == directory


def test_stub_digest_matches_proto_file() -> None:
    source = ROOT / "proto" / "loscar" / "v1" / "parameter_server.proto"
    assert hashlib.sha256(source.read_bytes()).hexdigest() == _generated.SHA256, "run `make proto`"


@pytest.mark.slow
def test_regenerated_stubs_match_committed_stubs(tmp_path: Path) -> None:
    python = ROOT / ".venv-proto" / "bin" / "python"
    if not python.exists():
        pytest.skip("no .venv-proto: `make proto` and the suite `python310` make it")
    subprocess.run([python, ROOT / "proto" / "generate.py", tmp_path], check=True, timeout=60)
    committed = PACKAGES["loscar_proto"] / "_generated"
    names = {p.name for p in tmp_path.iterdir()}
    assert names == {p.name for p in committed.iterdir() if p.is_file()}
    for name in names:
        assert (tmp_path / name).read_bytes() == (committed / name).read_bytes(), f"{name}: run `make proto`"


# --- imports ------------- -----------------------------------------------------------------------------------

BLOCKED = """
import sys
class Block:
    def find_spec(self, name, path=None, target=None):
        if name.partition('.')[0] in BLOCKED:
            raise ModuleNotFoundError(name + ' is blocked', name=name)
sys.meta_path.insert(0, Block())
"""


def python(code: str, blocked: set[str] = frozenset()) -> str:  # type: ignore[assignment]
    """Run code in a fresh interpreter in which the `blocked` packages cannot be imported, and return its output."""
    program = BLOCKED.replace("BLOCKED", repr(set(blocked))) + code
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=False)
    assert result.returncode == 0, result.stderr
    return result.stdout


def test_import_works_without_torch_but_join_requires_it() -> None:
    code = "import loscar\ntry:\n    loscar.join\nexcept ModuleNotFoundError as error:\n    print(error)"
    assert (
        python(code, {"torch"}) == "loscar.join needs PyTorch; in your clone of LOSCAR, run: pip install '.[worker]'\n"
    )


def test_help_imports_no_heavy_packages() -> None:
    code = """
import json, sys
sys.argv[0] = "loscar"
from loscar_cli.main import main
try:
    main(["--help"])
except SystemExit as done:
    print(json.dumps([done.code, sorted({m.partition(".")[0] for m in sys.modules})]))
"""
    text = python(code)
    status, loaded = json.loads(text.splitlines()[-1])
    assert status == 0
    assert not set(loaded) & {*GRPC, *TORCH, "numpy", "safetensors", "uvloop", "asyncio", "rich", "msgspec", "aiohttp"}
    for command in ["run", "server", "join", "status", "evaluate", "link"]:
        assert f"\n  {command} " in text


def test_exit_codes_distinguish_errors() -> None:
    """Two errors may share an exit code only if one is a subclass of the other."""
    codes: dict[int, type[LoscarError]] = {}
    for cls in all_errors():
        parent = codes.setdefault(cls.exit_code, cls)
        assert issubclass(cls, parent), cls.__name__
        assert cls.exit_code not in (0, 2), cls.__name__
        assert cls.summary
        assert len(cls.hint.split()) > 3, cls.__name__
        assert cls("x").with_hint("another step").hint == "another step"
        assert cls("x").hint == cls.hint
        assert "\n" not in cls.hint


def test_core_works_without_torch_and_grpc() -> None:
    names = [
        ".".join(["loscar_core", *p.relative_to(PACKAGES["loscar_core"]).with_suffix("").parts])
        for p in modules("loscar_core")
        if p.stem != "__init__" and p.parent.name not in ("project", "system")
    ]
    code = f"""
import importlib, sys
for name in {names!r}:
    importlib.import_module(name)
from loscar_core.selection.selectors import SelectionKind, select_indexer
assert select_indexer(SelectionKind.SWEEP, 0, 1, 100, 10).size == 10
assert "asyncio" not in sys.modules
"""
    python(code, {*GRPC, *TORCH, "uvloop", "rich", "safetensors"})


def test_server_runs_without_torch() -> None:
    code = """
import asyncio
from loscar_cli.main import build_parser
from loscar_server.process import ServerProcess
from loscar_server.config import ServerOptions
build_parser().parse_args(["server"])
async def go():
    process = ServerProcess(ServerOptions(listen="127.0.0.1:0"))
    print(await process.start())
    await process.close()
asyncio.run(go())
"""
    assert python(code, TORCH).startswith("127.0.0.1:")


@pytest.mark.extended
@pytest.mark.parametrize("command", ["join", "run", "evaluate"])
def test_commands_report_missing_torch(command: str) -> None:
    arguments = [command, "nowhere"] if command == "evaluate" else [command, "--task", "digits"]
    code = f"""
import sys
sys.modules["torch"] = None
from importlib import metadata
find = metadata.distribution
metadata.distribution = lambda name: find("no-" + name if name == "torch" else name)
from loscar_cli.main import main
sys.stderr = sys.stdout
print("status", main({arguments!r}))
"""
    text = python(code)
    assert "status 3" in text
    assert "pip install '.[worker]'" in text


HANGING = """
import subprocess, time

def test_it():
    print("started", subprocess.Popen(["sleep", "60"]).pid)
    time.sleep(60)
"""


@pytest.mark.slow
def test_crashed_test_process_reports_stack_and_leaves_no_children(tmp_path: Path) -> None:
    """pytest-xdist alone reports only that the process is gone, even after a timeout."""
    (tmp_path / "test_it.py").write_text(HANGING, encoding="utf-8")
    plugins = ["-p", "xdist", "-p", "pytest_timeout", "-p", "conftest"]
    flags = ["--numprocesses=1", "--max-worker-restart=0", "--timeout=0.5", "--timeout-method=thread"]
    result = subprocess.run(
        [sys.executable, "-m", "pytest", *plugins, *flags, "test_it.py"],
        env={**os.environ, "PYTHONPATH": str(ROOT / "tests"), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=240,  # The new test process starts cold, and shares the cores with the other tests.
        check=False,
    )
    assert "gw0 died, exit status 1" in result.stdout, result.stdout + result.stderr
    assert "in test_it\n    time.sleep(60)" in result.stdout
    started = re.search(r"started (\d+)", result.stdout)
    assert started is not None
    with contextlib.suppress(psutil.NoSuchProcess):
        assert not alive(psutil.Process(int(started[1])))
