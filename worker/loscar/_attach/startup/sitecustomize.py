"""Lets what trains in this process join a run, once it has imported torch: so `loscar worker … -- COMMAND` reaches the
training, also through launchers."""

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
    """Finds torch, as others would, and calls `attach_process` when it has been imported."""

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if name != "torch":
            return None
        others = (finder for finder in sys.meta_path if finder is not self)  # this one stays: many only ask
        found = next(filter(None, (finder.find_spec(name, path, target) for finder in others)), None)
        if found is not None and found.loader is not None:
            execute = found.loader.exec_module

            def then(module: ModuleType) -> None:
                execute(module)
                from loscar._attach.process import attach_process

                attach_process()

            found.loader.exec_module = then  # type: ignore[method-assign]
        return found


def _exit(status: object = None, /) -> NoReturn:
    """Replace `sys.exit`, which before Python 3.12 creates no exception object that `ExitWatcher` could observe."""
    raise SystemExit(status)


if sys.version_info < (3, 12):
    sys.exit = _exit
sys.meta_path.insert(0, TorchImportHook())
# This module hides the one that a machine may have.
sys.path[:] = [place for place in sys.path if Path(place or ".").resolve() != Path(__file__).resolve().parent]
_own = sys.modules.pop(__name__)
with suppress(ModuleNotFoundError):
    importlib.import_module(__name__)
sys.modules.setdefault(__name__, _own)
