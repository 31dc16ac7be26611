"""Attaches this process to a run as soon as it imports torch.

`loscar worker ... -- COMMAND` puts this module on PYTHONPATH, so it also reaches processes that a launcher starts.
"""

from __future__ import annotations

import importlib
import sys
from collections.abc import Sequence
from contextlib import suppress
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType
from typing import NoReturn


class TorchImportHook:
    """An import finder that delegates to the other finders, and calls `attach_process` after torch is imported."""

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if name != "torch":
            return None
        # This finder stays installed, because many libraries call find_spec("torch") without importing it.
        others = (finder for finder in sys.meta_path if finder is not self)
        spec = next(filter(None, (finder.find_spec(name, path, target) for finder in others)), None)
        if spec is not None and spec.loader is not None:
            execute = spec.loader.exec_module

            def execute_and_attach(module: ModuleType) -> None:
                execute(module)
                from loscar._attach.script_process import attach_process

                attach_process()

            spec.loader.exec_module = execute_and_attach  # type: ignore[method-assign]
        return spec


def _exit(status: object = None, /) -> NoReturn:
    """Replace `sys.exit`, which before Python 3.12 creates no exception object that `ExitWatcher` could observe."""
    raise SystemExit(status)


if sys.version_info < (3, 12):
    sys.exit = _exit
sys.meta_path.insert(0, TorchImportHook())
# This module shadows any other sitecustomize module, so import that one too.
sys.path[:] = [entry for entry in sys.path if Path(entry or ".").resolve() != Path(__file__).resolve().parent]
_this_module = sys.modules.pop(__name__)
with suppress(ModuleNotFoundError):
    importlib.import_module(__name__)
sys.modules.setdefault(__name__, _this_module)
