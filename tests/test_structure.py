"""The house: what lies where, generated code, a light command line, and tests that say why they died. Who may import
whom is in `pyproject.toml`."""

from __future__ import annotations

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
from paths import ROOT
from processes import alive

from loscar_core.errors import LoscarError, all_errors
from loscar_proto import _generated

PACKAGES = {
    "loscar_core": ROOT / "loscar_core",
    "loscar_proto": ROOT / "proto" / "loscar_proto",
    "loscar_server": ROOT / "server" / "loscar_server",
    "loscar": ROOT / "worker" / "loscar",
    "loscar_cli": ROOT / "deploy" / "loscar_cli",
    "loscar_lab": ROOT / "deploy" / "loscar_lab",
    "loscar_netem": ROOT / "deploy" / "loscar_netem",
}
GRPC = {"grpc", "grpc_health", "grpc_reflection", "google"}
TORCH = {"torch", "torchvision", "sklearn"}


def modules(package: str) -> list[Path]:
    return sorted(PACKAGES[package].rglob("*.py"))


REPLACED = re.compile(
    r"""setattr\(\s*(?:[\w.]+,\s*)?"(?:[\w.]+\.)?([A-Z][A-Z0-9_]+)"  # by a test, in a module or by its whole name
    | ^\s*[\w., ]*\w\.([A-Z][A-Z0-9_]+)\b[\w., ]*\s[-+*/|]?=\s  # by a plain assignment""",
    re.MULTILINE | re.VERBOSE,
)


def test_sizes_are_handed_in() -> None:
    """Nothing replaces a constant of another module, since those that have imported it would not notice: see `Sizes`.
    Times may be replaced, and these, which only their own module reads."""
    others = {
        "MIN_ZERO_COPY_BYTES",
        "MIN_FREE_DISK_BYTES",
        "MIN_INCLUSION_TABLE_CAPACITY",
        "PROTOCOL_VERSION",
        "MAX_DOWNLOAD_RETRIES",
    }
    others |= {"ROUNDING", "FLAT_STORAGE_DEVICE_TYPES"}
    folders = ["proto", "server", "worker", "loscar_core", "deploy", "tests", "benchmarks", "examples", "docs"]
    found = set()
    for path in (path for folder in folders for path in (ROOT / folder).rglob("*.py")):
        names = {one or other for one, other in REPLACED.findall(path.read_text(encoding="utf-8"))}
        replaced = {name for name in names if not name.endswith("_S")}
        assert replaced <= others, path
        found |= replaced
    assert found == others, "exceptions that nothing needs any more"


def test_the_layout() -> None:
    folders = ["proto", "server", "worker", "loscar_core", "deploy", "tests", "docs"]
    files = "pyproject.toml README.md Makefile .ci/run LICENSE CHANGELOG.md constraints.txt"
    for name in [*folders, "proto/loscar/v1/parameter_server.proto", *files.split()]:
        assert (ROOT / name).exists(), name
    for package, folder in PACKAGES.items():
        assert (folder / "__init__.py").is_file(), package
        assert (folder / "py.typed").is_file(), package
        assert Path(importlib.import_module(package).__file__ or "").parent == folder


def test_the_stubs_are_of_this_proto_file() -> None:
    source = ROOT / "proto" / "loscar" / "v1" / "parameter_server.proto"
    assert hashlib.sha256(source.read_bytes()).hexdigest() == _generated.SHA256, "run `make proto`"


@pytest.mark.slow
def test_the_stubs_are_what_the_proto_file_says(tmp_path: Path) -> None:
    python = ROOT / ".venv-proto" / "bin" / "python"
    if not python.exists():
        pytest.skip("no .venv-proto: `make test-all` and `make proto` make it")
    subprocess.run([python, ROOT / "proto" / "generate.py", tmp_path], check=True, timeout=60)
    committed = PACKAGES["loscar_proto"] / "_generated"
    names = {p.name for p in tmp_path.iterdir()}
    assert names == {p.name for p in committed.iterdir() if p.is_file()}
    for name in names:
        assert (tmp_path / name).read_bytes() == (committed / name).read_bytes(), f"{name}: run `make proto`"


# --- what a process loads -----------------------------------------------------------------------------------

BLOCKED = """
import sys
class Block:
    def find_spec(self, name, path=None, target=None):
        if name.partition('.')[0] in BLOCKED:
            raise ModuleNotFoundError(name + ' is blocked', name=name)
sys.meta_path.insert(0, Block())
"""


def python(code: str, blocked: set[str] = frozenset()) -> str:  # type: ignore[assignment]
    """Run code in a fresh interpreter in which some packages cannot be imported; returns what it printed."""
    program = BLOCKED.replace("BLOCKED", repr(set(blocked))) + code
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_users_import_the_package_without_torch_and_join_with_it() -> None:
    code = "import loscar\ntry:\n    loscar.join\nexcept ModuleNotFoundError as error:\n    print(error)"
    assert python(code, {"torch"}) == "loscar.join needs PyTorch: pip install 'loscar[worker]'\n"


def test_help_loads_nothing_heavy() -> None:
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
    for cls in all_errors():
        assert cls.exit_code == LoscarError.exit_code or f"  {cls.exit_code:<4} " in text, cls.__name__
    for command in ["run", "server", "worker", "status", "evaluate", "link"]:
        assert f"\n    {command} " in text


def test_exit_codes_tell_errors_apart() -> None:
    """Where two errors share a code, one is a kind of the other."""
    codes: dict[int, type[LoscarError]] = {}
    for cls in all_errors():
        parent = codes.setdefault(cls.exit_code, cls)
        assert issubclass(cls, parent), cls.__name__
        assert cls.exit_code not in (0, 2), cls.__name__
        assert cls.summary
        assert cls.hint
        assert "\n" not in cls.hint


def test_documented_exit_codes_are_the_real_ones() -> None:
    page = ROOT / "docs" / "cli.md"
    rows = dict(re.findall(r"^\| (\d+) \| ([^|]+?) \|", page.read_text(encoding="utf-8"), re.MULTILINE))
    for cls in all_errors():
        assert str(cls.exit_code) in rows, cls.__name__
    assert set(rows) == {"0", "2", "141", *(str(cls.exit_code) for cls in all_errors())}


def test_the_core_works_without_torch_and_grpc() -> None:
    names = [
        ".".join(["loscar_core", *p.relative_to(PACKAGES["loscar_core"]).with_suffix("").parts])
        for p in modules("loscar_core")
        if p.stem != "__init__"
    ]
    code = f"""
import importlib, sys
for name in {names!r}:
    importlib.import_module(name)
from loscar_core.selection.selectors import SelectionKind, select
assert select(SelectionKind.SWEEP, 0, 1, 100, 10).size == 10
assert "asyncio" not in sys.modules
"""
    python(code, {*GRPC, *TORCH, "uvloop", "rich", "safetensors"})


def test_the_server_runs_without_torch() -> None:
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


@pytest.mark.parametrize("command", ["worker", "run", "evaluate"])
def test_commands_that_need_torch_say_so_without_it(command: str) -> None:
    arguments = [command, "nowhere"] if command == "evaluate" else [command]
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
    assert "loscar[worker]" in text


HANGING = """
import subprocess, time

def test_it():
    print("started", subprocess.Popen(["sleep", "60"]).pid)
    time.sleep(60)
"""


@pytest.mark.slow
def test_a_test_process_that_dies_says_where_it_was(tmp_path: Path) -> None:
    """pytest-xdist only says that it is gone, also when a test has taken too long; and nothing stays behind."""
    (tmp_path / "test_it.py").write_text(HANGING, encoding="utf-8")
    plugins = ["-p", "xdist", "-p", "pytest_timeout", "-p", "conftest"]
    flags = ["--numprocesses=1", "--max-worker-restart=0", "--timeout=0.5", "--timeout-method=thread"]
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *plugins, *flags, "test_it.py"],
        env={**os.environ, "PYTHONPATH": str(ROOT / "tests"), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert "gw0 died, exit status 1" in done.stdout, done.stdout + done.stderr
    assert "in test_it\n    time.sleep(60)" in done.stdout
    started = re.search(r"started (\d+)", done.stdout)
    assert started is not None
    with contextlib.suppress(psutil.NoSuchProcess):
        assert not alive(psutil.Process(int(started[1])))
