"""Spares the training scripts of a preloaded `loscar` command the import of PyTorch.

A process that uses gRPC cannot fork safely, so the command forks before it starts. A fork waits until the command
would start a script, and then runs the real start-up hook and the script. It is a true child of the command, in the
same process group, and exits through the interpreter. Unlike a new process, it has imported PyTorch before the script's
first line, and shows the command line of the fork server. Tests to which that matters are marked `cold_start`.
"""

from __future__ import annotations

import importlib
import importlib.abc
import json
import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType
from typing import IO, Any, NoReturn

import numpy as np
import torch

from loscar_cli.launch import script
from loscar_core.project.script_report import ATTACH_ENV_VAR


class AdoptedChild(subprocess.Popen[bytes]):
    """The `Popen` object of a child process that is running already."""

    def __init__(self, command: Sequence[str], pid: int) -> None:
        super().__init__(command)
        self.pid = pid

    def _execute_child(self, *_: Any) -> None:
        pass


class EmptyImporter(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    """Finds every module, and executes nothing."""

    def find_spec(self, name: str, path: Any, target: ModuleType | None = None) -> ModuleSpec:
        return ModuleSpec(name, self)

    def exec_module(self, module: ModuleType) -> None:
        pass


def fork_workers(count: int) -> None:
    """Fork the processes that become the first `count` workers of this command. Only the parent returns."""
    waiting: list[tuple[int, int]] = []
    for _ in range(count):
        read_end, write_end = os.pipe()
        pid = os.fork()
        waiting.append((pid, write_end))
        if pid == 0:
            for _, descriptor in waiting:
                os.close(descriptor)
            await_script(read_end)
        os.close(read_end)
    start_command = script.start_command

    def start_in_fork(
        command: Sequence[str], environment: Mapping[str, str], output: IO[bytes] | None, directory: Path | None
    ) -> subprocess.Popen[bytes]:
        if not waiting:
            return start_command(command, environment, output, directory)
        pid, write_end = waiting.pop(0)
        with open(write_end, "w", encoding="utf-8") as pipe:
            json.dump([command, environment, output and output.name, str(directory or Path.cwd())], pipe)
        return AdoptedChild(command, pid)

    script.start_command = start_in_fork


def await_script(read_end: int) -> NoReturn:
    """Wait until the command sends the script of this fork through a pipe, and run it."""
    try:
        with open(read_end, encoding="utf-8") as pipe:
            command, environment, log_file, directory = json.load(pipe)
    except (ValueError, KeyboardInterrupt):  # The command has ended without starting this worker.
        os._exit(0)
    if log_file is not None:
        with open(log_file, "ab") as output:
            os.dup2(output.fileno(), 1)
            os.dup2(output.fileno(), 2)
    os.chdir(directory)
    run_script(command, environment)


def run_script(command: list[str], environment: dict[str, str]) -> NoReturn:
    """Turn this fork into `python FILE ...` or `python -c CODE ...`. Any other command is executed as usual."""
    _, first, *arguments = command
    # The fork server's hash seed is 0, as in a run without --seed, and cannot be changed.
    if not (first == "-c" or os.path.isfile(first)) or environment.get("PYTHONHASHSEED", "0") != "0":
        os.execve(command[0], command, environment)
    os.environ.clear()
    os.environ.update(environment)
    sys.path[0:1] = environment["PYTHONPATH"].split(os.pathsep)
    torch.seed()  # All forks would otherwise draw the same numbers.
    np.random.seed()
    sys.orig_argv = command
    main = sys.modules["__main__"] = ModuleType("__main__")
    if first == "-c":
        sys.argv = ["-c", *arguments[1:]]
        sys.path.insert(0, "")
        code = compile(arguments[0], "<string>", "exec", dont_inherit=True)
    else:
        sys.argv = [first, *arguments]
        sys.path.insert(0, str(Path(first).resolve().parent))
        main.__file__ = os.path.abspath(first)
        code = compile(Path(first).read_bytes(), main.__file__, "exec", dont_inherit=True)
    if ATTACH_ENV_VAR in environment:
        run_startup_hook()
    exec(code, vars(main))
    raise SystemExit


def run_startup_hook() -> None:
    """Import `sitecustomize` from the script's path, and let its hook see the imports that have happened already."""
    del sys.modules["sitecustomize"]  # The hook has the same name as the harness's module.
    importlib.import_module("sitecustomize")
    [hook] = (finder for finder in sys.meta_path if type(finder).__name__ == "TorchImportHook")
    for module in (np.random, torch):
        sys.meta_path.insert(0, EmptyImporter())
        spec = hook.find_spec(module.__name__, None)
        del sys.meta_path[0]
        spec.loader.exec_module(module)
