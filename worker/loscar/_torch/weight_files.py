"""Adds the files of PyTorch and safetensors to the record of a script's files. Their native code hides them."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import torch

from loscar._hooks.files import LOAD_FILE, MODEL_WRITERS
from loscar._hooks.patches import Patches
from loscar_core.project import file_watcher, redirected_files


def watch_weight_files(patches: Patches) -> None:
    """Report saved and loaded weights to the process's `FileWatcher` until `patches` is closed."""
    for writer in MODEL_WRITERS:
        patches.wrap(writer, _on_write)
    patches.wrap(LOAD_FILE, _on_read)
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
