"""Hides what Windows or macOS lack from LOSCAR's modules. Other packages still see the real system, which they need."""

from __future__ import annotations

import builtins
import time
from types import ModuleType
from typing import Any

WINDOWS_TICK_NS = 15_625_000

MISSING_ON_MACOS = {
    "os": {"posix_fallocate", "posix_fadvise", "sched_getaffinity", "O_TMPFILE"},
    "mmap": {"MADV_HUGEPAGE"},
    "signal": {"SIGPWR"},
}
MISSING_ON_WINDOWS = {
    "os": {
        *MISSING_ON_MACOS["os"],
        *("fork", "register_at_fork", "pread", "pwrite", "nice", "getuid", "fchmod", "killpg", "sysconf"),
        "O_DIRECTORY",
    },
    "mmap": {"MADV_HUGEPAGE", "MAP_PRIVATE", "MAP_ANONYMOUS"},
    "signal": {"SIGPWR", "SIGHUP", "SIGKILL", "SIGQUIT", "SIGUSR1", "SIGUSR2", "SIGXCPU"},
}
UNIX_MODULES = {"uvloop", "resource", "fcntl", "termios", "pwd", "grp"}


class ModuleView:
    """A module without the attributes `missing`, and with other values for the attributes `replaced`."""

    def __init__(self, module: ModuleType, missing: set[str], replaced: dict[str, Any]) -> None:
        vars(self).update(replaced, _module=module, _missing=missing)

    def __getattr__(self, name: str) -> Any:
        if name in self._missing:
            raise AttributeError(f"module {self._module.__name__!r} has no attribute {name!r}")
        return getattr(self._module, name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._module, name, value)


def _coarse_monotonic_ns() -> int:
    return time.monotonic_ns() // WINDOWS_TICK_NS * WINDOWS_TICK_NS


def imitate(platform: str) -> None:
    """Make the modules of LOSCAR that are imported from now on see `platform`, which is "win32" or "darwin"."""
    is_windows = platform == "win32"
    missing = MISSING_ON_WINDOWS if is_windows else MISSING_ON_MACOS
    replaced: dict[str, dict[str, Any]] = {"sys": {"platform": platform}}
    if is_windows:
        replaced["time"] = {"monotonic_ns": _coarse_monotonic_ns, "monotonic": lambda: _coarse_monotonic_ns() / 1e9}
    real_import = builtins.__import__

    def import_module(name: str, globals: Any = None, locals: Any = None, fromlist: Any = (), level: int = 0) -> Any:
        if not (globals or {}).get("__name__", "").startswith("loscar"):
            return real_import(name, globals, locals, fromlist, level)
        if is_windows and name in UNIX_MODULES:
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)
        module = real_import(name, globals, locals, fromlist, level)
        if name in missing or name in replaced:
            return ModuleView(module, missing.get(name, set()), replaced.get(name, {}))
        return module

    builtins.__import__ = import_module
