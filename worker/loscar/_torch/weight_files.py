"""Adds the files of PyTorch and safetensors to the record of a script's files. Their native code hides them."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import torch
from safetensors import torch as safetensors_torch  # Its import may still be ending, before it becomes an attribute.

from loscar._torch.patches import Patches
from loscar_core.project import file_watcher, redirected_files

MODEL_WRITERS = (torch, "save"), (safetensors_torch, "serialize_file")
"""The functions through which scripts write their weights. The second argument is the file."""


def watch_weight_files(patches: Patches) -> None:
    """Report saved and loaded weights to the process's `FileWatcher` until `patches` is closed."""
    for owner, name in MODEL_WRITERS:
        patches.replace(owner, name, _on_write)
    patches.replace(safetensors_torch, "load_file", _on_read)
    torch.save.__module__ = "torch"  # A process pool pickles a function by this name, at which it must find it.


def _on_write(write: Callable[..., Any], obj: object, f: Any, *args: Any, **kwargs: Any) -> Any:
    if (watcher := file_watcher.watcher) is not None:
        # A buffer in memory has no name.
        with watcher.paused(), suppress(TypeError, AttributeError, ValueError):
            if isinstance(f, str | os.PathLike):
                watcher.detach_backup(f, keeps_content=False)
            watcher.on_write(f if isinstance(f, str | os.PathLike) else f.name, is_result=True)
    return write(obj, redirected_files.locate(f, redirected_files.Access.OVERWRITE), *args, **kwargs)


def _on_read(read: Callable[..., Any], filename: str | os.PathLike[str], *args: Any, **kwargs: Any) -> Any:
    if (watcher := file_watcher.watcher) is not None:
        with watcher.paused():
            watcher.on_read(filename)
    return read(redirected_files.locate(filename, redirected_files.Access.READ), *args, **kwargs)
