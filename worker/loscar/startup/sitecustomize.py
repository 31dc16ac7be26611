"""Attaches this process to a run as soon as it imports torch.

`loscar join ... -- COMMAND` puts this module on PYTHONPATH, so it also reaches processes that a launcher starts.
`loscar_attach.pth` adds it to `sys.path` of processes that ignore or replace PYTHONPATH. The module must also run in
older versions of Python, and in environments without LOSCAR.
"""

from __future__ import annotations

import gc
import importlib.util
import json
import os
import random
import shlex
import shutil
import signal
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import FrameType, ModuleType
from typing import Any, NoReturn

SHUTDOWN_SIGNALS = "SIGINT", "SIGTERM", "SIGHUP", "SIGXCPU", "SIGPWR", "SIGBREAK"
"""SIGUSR1 and SIGUSR2 are left to the script's libraries, and SIGQUIT must be able to end a script that hangs."""


class _NotifyingLoader:
    """Calls `on_import` after another loader has run a module. That loader may be a proxy, so it is not changed."""

    def __init__(self, loader: Any, on_import: Callable[[ModuleType], None]) -> None:
        self._loader = loader
        self._on_import = on_import

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: Any) -> None:
        if module.__loader__ is self:  # pkg_resources, for example, selects its code by the loader's type.
            module.__loader__ = module.__spec__.loader = self._loader
        self._loader.exec_module(module)
        self._on_import(module)


class TorchImportHook:
    """An import finder that delegates to the other finders, and creates a `ScriptProcess` after torch is imported.

    With a `seed`, it also seeds the generators of NumPy and PyTorch as they are imported. A seed that the script sets
    comes later and therefore takes precedence.
    """

    def __init__(self, seed: int | None) -> None:
        self._seed = seed
        self._awaited_module = "torch"
        is_fork_server = any("from multiprocessing.forkserver import" in word for word in getattr(sys, "orig_argv", ()))
        self._fork_server_pid = os.getpid() if is_fork_server else None
        self._prepare_for_signal: Callable[[int, FrameType | None], bool] | None = None

    def on_signal(self, signum: int, frame: FrameType | None) -> None:
        """Act as Python would on a shutdown signal, but without a traceback and without losing training."""
        if os.getpid() == self._fork_server_pid:
            return  # A loader's processes would end with it. It ends by itself after the script and its children.
        if self._prepare_for_signal is not None and not self._prepare_for_signal(signum, frame):
            return
        if signum == signal.SIGINT:
            show = sys.excepthook
            sys.excepthook = lambda cls, *rest: None if cls is KeyboardInterrupt else show(cls, *rest)
            raise KeyboardInterrupt
        signal.signal(signum, signal.SIG_DFL)
        signal.raise_signal(signum)

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if name not in ("torch", "numpy.random", "safetensors.torch"):
            return None
        # This finder stays installed, because many libraries call find_spec("torch") without importing it.
        others = (finder for finder in sys.meta_path if finder is not self)
        spec = next(filter(None, (finder.find_spec(name, path, target) for finder in others)), None)
        if spec is not None and spec.loader is not None:
            spec.loader = _NotifyingLoader(spec.loader, self._on_import)  # type: ignore[assignment]
        return spec

    def _on_import(self, module: ModuleType) -> None:
        name = module.__name__
        if self._seed is not None and name != "safetensors.torch":
            (module.manual_seed if name == "torch" else module.seed)(self._seed)

        # The worker patches `safetensors.torch`, so it must wait for that module if that is what imports torch.
        importer = sys.modules.get("safetensors.torch")
        if name == "torch" and importer is not None and not hasattr(importer, "load_file"):
            self._awaited_module = "safetensors.torch"
        # Another hook may ask all finders again, so that one import has two of these loaders.
        if name != self._awaited_module or self._prepare_for_signal is not None:
            return
        # The worker's imports would cause a full collection, which visits all of PyTorch's objects.
        was_collecting = gc.isenabled()
        gc.disable()
        try:
            from loscar._attach.main_worker import inherit_role
            from loscar._hooks.loader_processes import shield_loader_processes

            shield_loader_processes()
            if inherit_role(Path(json.loads(os.environ["LOSCAR_ATTACH"])["report_dir"])):
                return  # A worker's child, such as a loader's process, need not import the worker.
            from loscar._attach.process.script_process import ScriptProcess
        except ModuleNotFoundError as error:
            settings = json.loads(os.environ["LOSCAR_ATTACH"])["startup"]
            print(f"loscar: LOSCAR is not installed for {sys.executable} ({error})", file=sys.stderr)
            print(f"  {_install_hint(settings)}", file=sys.stderr)
            raise SystemExit(settings["exit_code"]) from None  # Libraries would catch an ImportError.
        finally:
            if was_collecting:
                gc.enable()
        self._prepare_for_signal = ScriptProcess().prepare_for_signal


def _install_hint(settings: dict[str, Any]) -> str:
    """Return the advice for installing LOSCAR in this process's environment, which may not have pip."""
    if list(sys.version_info[:2]) < settings["min_python"]:
        major, minor = settings["min_python"]
        return f"LOSCAR needs Python {major}.{minor} or newer, but the script uses {sys.version.split()[0]}"
    python, requirement = _quote(sys.executable), _quote(settings["requirement"])
    if importlib.util.find_spec("pip") is not None:
        return f"run: {python} -m pip install {requirement}"
    if shutil.which("uv"):
        return f"run: uv pip install --python {python} {requirement}"
    return f"run: {python} -m ensurepip && {python} -m pip install {requirement}"


def _begin_process() -> int | None:
    """Prepare for a further training. Return the seed that all machines share, or None if this process has none."""
    arguments = " ".join(getattr(sys, "orig_argv", ()))
    if "from multiprocessing." in arguments or "loky.backend" in arguments:
        return None
    settings = json.loads(os.environ["LOSCAR_ATTACH"])
    startup, report_dir = settings["startup"], Path(settings["report_dir"])
    seed: int | None = startup.get("seed")
    with suppress(ImportError, SyntaxError):
        from loscar_core.project.script_report import Orders
        from loscar_core.project.training_identity import compute_key, count_trainings, describe_start

        describe_start()
        if (number := count_trainings(report_dir)) == 1:
            return seed
        if startup["has_results"]:
            from loscar_core.project.earlier_files import reach_boundary
            from loscar_core.project.used_files import UsedFiles

            reach_boundary(UsedFiles(Path(startup["project"]), Path(startup["state_root"])), number, compute_key())
        # Repetitions of a script that sets no seed must differ.
        return None if seed is None or not Orders.read(report_dir).training else (seed + number - 1) % 2**32
    return seed


def _watch_files() -> None:
    """Record the project's files that this process uses, and keep a further worker's writes private."""
    settings = json.loads(os.environ["LOSCAR_ATTACH"])["startup"]
    with suppress(ImportError, SyntaxError):  # A process without LOSCAR fails later, but only if it imports torch.
        from loscar_core.project import redirected_files
        from loscar_core.project.file_watcher import FileWatcher, start_watching
        from loscar_core.project.used_files import UsedFiles

        project, state_root = Path(settings["project"]), Path(settings["state_root"])
        record = UsedFiles(project, state_root)
        if (copy := settings.get("copy")) is not None:
            files = redirected_files.PrivateFiles(project, Path(copy["root"]), copy["shared"], copy["filled_ns"])
            redirected_files.enter(files, copy["temporary_dir"])
            record = redirected_files.FurtherWorkerFiles(files, state_root)
        start_watching(FileWatcher(record, json.loads(os.environ["LOSCAR_ATTACH"])["report_dir"]))


def _quote(word: str) -> str:
    """Quote a word for the user's shell. Windows' command prompt knows only double quotes."""
    if sys.platform == "win32":
        return f'"{word}"' if " " in word else word
    return shlex.quote(word)


def _exit(status: object = None, /) -> NoReturn:
    """Replace `sys.exit`, which before Python 3.12 creates no exception object that `ExitWatcher` could observe."""
    raise SystemExit(status)


if sys.version_info < (3, 12):
    sys.exit = _exit
# The environments of `loscar join` and of the script may each have a copy of this module. A process that has lost
# the variable cannot join, and `loscar join` reports it because it has no hook.
if "LOSCAR_ATTACH" in os.environ and all(type(finder).__name__ != "TorchImportHook" for finder in sys.meta_path):
    _seed = _begin_process()
    if _seed is not None:
        random.seed(_seed)
    _watch_files()
    _hook = TorchImportHook(_seed)
    sys.meta_path.insert(0, _hook)
    # Only the main thread may install a signal handler, and another thread may be the first to import torch.
    for _number in (getattr(signal, name) for name in SHUTDOWN_SIGNALS if hasattr(signal, name)):
        if signal.getsignal(_number) in (signal.SIG_DFL, signal.default_int_handler):
            signal.signal(_number, _hook.on_signal)
    os.open(__file__, os.O_RDONLY)  # Never closed: `loscar join` recognizes a process with the hook by this file.
# This module shadows any other sitecustomize module, so import that one too.
sys.path[:] = [entry for entry in sys.path if Path(entry or ".").resolve() != Path(__file__).resolve().parent]
_this_module = sys.modules.pop(__name__)
with suppress(ModuleNotFoundError):
    importlib.import_module(__name__)
sys.modules.setdefault(__name__, _this_module)
