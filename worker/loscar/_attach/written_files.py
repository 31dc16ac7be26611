"""Observes which files this process writes, so that `loscar worker` can check the script's checkpoints afterward.

Python reports the files that it opens and renames to an audit hook. PyTorch and safetensors open theirs in native code,
so their writers are wrapped. Audit hooks cannot be removed, so this is only for processes of `loscar worker`.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import wraps
from pathlib import Path
from typing import Any

import safetensors.torch
import torch


def observe_written_files(on_file: Callable[[str], None]) -> None:
    """From now on, call `on_file` once with the absolute path of each file that this process writes or moves."""
    paths: set[str] = set()

    def add(name: object) -> None:
        if isinstance(name, str | bytes | os.PathLike) and (path := _absolute(name)) not in paths:
            paths.add(path)
            on_file(path)

    def on_audit_event(event: str, args: tuple[Any, ...]) -> None:
        if event not in ("open", "os.rename"):
            return
        with suppress(OSError, TypeError, ValueError):  # An error would abort the script's own call.
            if event == "os.rename":
                on_rename(Path(_absolute(args[0])), Path(_absolute(args[1])))
            elif args[2] & (os.O_WRONLY | os.O_RDWR):
                add(args[0])

    def on_rename(source: Path, target: Path) -> None:
        if not source.is_dir():
            add(target)
            return
        for path in list(paths):
            if path.startswith(f"{source}{os.sep}"):
                add(target / Path(path).relative_to(source))

    def observed(write: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(write)
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            for argument in (*args, *kwargs.values()):  # The path is the only argument that is a string.
                add(argument)
            return write(*args, **kwargs)

        return wrapper

    sys.addaudithook(on_audit_event)
    # Scripts may have imported `torch.save` and `save_file` by name already, so wrap the functions that those call.
    writers = (torch.serialization, "_open_zipfile_writer"), (safetensors.torch, "serialize_file")
    for module, name in writers:
        if hasattr(module, name):
            setattr(module, name, observed(getattr(module, name)))


def _absolute(name: str | bytes | os.PathLike[Any]) -> str:
    return os.path.normpath(Path(os.fsdecode(name)).absolute())
