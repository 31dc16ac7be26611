"""Defers the import of `torch._dynamo` in every process that the tests start.

Optimizers, process groups and DistributedDataParallel import the compiler only to exclude code from compilation,
which takes as long as importing torch itself. The stub here imports the real module when anything else is used.
The environment variable REAL_DYNAMO disables the stub. FAST_START, which most tests set, makes garbage collection rare.
"""

from __future__ import annotations

import atexit
import gc
import importlib
import importlib.abc
import importlib.machinery
import os
import sys
from types import ModuleType
from typing import Any

NAME = "torch._dynamo"


class SubmoduleStub:
    """Stub for a submodule of the compiler. Unknown attributes import the real one."""

    def __init__(self, name: str, **functions: Any) -> None:
        self._name = name
        self.__dict__.update(functions)

    def __getattr__(self, name: str) -> Any:
        return getattr(CompilerStub(NAME).__getattr__(self._name), name)


class CompilerStub(ModuleType):
    """Stub with the attributes that optimizers and process groups use. Other attributes import the real module."""

    utils = SubmoduleStub("utils", get_optimize_ddp_mode=lambda: "ddp_optimizer")
    trace_rules = SubmoduleStub("trace_rules", clear_lru_cache=lambda: None)

    @staticmethod
    def disable(
        function: Any = None, recursive: bool = True, reason: str | None = None, *, wrapping: bool = True
    ) -> Any:
        return function or (lambda decorated: decorated)

    @staticmethod
    def graph_break(msg: str = "") -> None:
        pass

    def __getattr__(self, name: str) -> Any:
        # Do not import while the stub is being created, or when a caller only looks up source files.
        if NAME not in sys.modules or name == "__file__":
            raise AttributeError(name)
        if FINDER in sys.meta_path:
            sys.meta_path.remove(FINDER)
            del sys.modules[NAME]
        return getattr(importlib.import_module(NAME), name)


class Finder(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    def find_spec(self, name: str, path: Any, target: ModuleType | None = None) -> Any:
        return importlib.machinery.ModuleSpec(name, self) if name == NAME else None

    def create_module(self, spec: importlib.machinery.ModuleSpec) -> ModuleType:
        return CompilerStub(spec.name)

    def exec_module(self, module: ModuleType) -> None:
        pass


FINDER = Finder()
if "REAL_DYNAMO" not in os.environ:
    sys.meta_path.insert(0, FINDER)

if "FAST_START" in os.environ:
    # A short process that imports PyTorch spends a quarter of its time on collections, during imports and at its exit.
    gc.set_threshold(50_000)
    atexit.register(lambda: "triton" in sys.modules or gc.freeze())  # Triton would report its objects as leaks.

if "IMITATED_SYSTEM" in os.environ:
    importlib.import_module("imitated_system").imitate(os.environ["IMITATED_SYSTEM"])
