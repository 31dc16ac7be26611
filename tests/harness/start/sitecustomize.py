"""Python runs this at the start of every process that the tests start.

Every optimizer of torch imports torch's compiler, only to say what must not be compiled, and so do process groups and
DistributedDataParallel. That takes as long as importing torch itself. Here the compiler is imported when something else
of it is used.
"""

from __future__ import annotations

import importlib
import importlib.abc
import importlib.machinery
import sys
from types import ModuleType
from typing import Any

NAME = "torch._dynamo"


class Part:
    """Functions of a module of the compiler; anything else brings the real one in."""

    def __init__(self, name: str, **functions: Any) -> None:
        self._name = name
        self.__dict__.update(functions)

    def __getattr__(self, name: str) -> Any:
        return getattr(Compiler(NAME).__getattr__(self._name), name)


class Compiler(ModuleType):
    """What optimizers and process groups use; anything else brings the real module in."""

    utils = Part("utils", get_optimize_ddp_mode=lambda: "ddp_optimizer")
    trace_rules = Part("trace_rules", clear_lru_cache=lambda: None)

    @staticmethod
    def disable(
        function: Any = None, recursive: bool = True, reason: str | None = None, *, wrapping: bool = True
    ) -> Any:
        return function or (lambda decorated: decorated)

    @staticmethod
    def graph_break(msg: str = "") -> None:
        pass

    def __getattr__(self, name: str) -> Any:
        # While it is being made, and when something looks for the file that a function comes from.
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
        return Compiler(spec.name)

    def exec_module(self, module: ModuleType) -> None:
        pass


FINDER = Finder()
sys.meta_path.insert(0, FINDER)
