"""Gives the final model to the files that a script has saved after a step that turns out to be its last.

A loop that stops early, for example, saves its checkpoint first and then decides to stop. The file then has the local
weights, which lack the other workers' last updates. The training thread owns these objects.
"""

from __future__ import annotations

import filecmp
import logging
import os
import zipfile
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import torch
from safetensors import safe_open
from safetensors.torch import save_file
from torch import Tensor, nn

from loscar._hooks.files import MODEL_WRITERS, TORCH_SAVE
from loscar._hooks.patches import Patches
from loscar._hooks.tensors import pytree
from loscar_core.system.log_handler import KEY_FACT

log = logging.getLogger("loscar.worker")


class _SavedFile(NamedTuple):
    """A file that may have been renamed within its directory since it was written."""

    directory: Path
    inode: int
    is_pickle: bool

    def locate(self) -> list[Path]:
        """Return the file's paths, with those of its copies in the directory, such as a best checkpoint."""
        with os.scandir(self.directory) as entries:
            inodes = {Path(entry): entry.inode() for entry in entries if entry.is_file(follow_symlinks=False)}
        links = [path for path, inode in inodes.items() if inode == self.inode]
        return [path for path in inodes if path in links or (links and _has_same_bytes(path, links[0]))]


class LastSaves:
    """The files that `torch.save` and safetensors have written since the script's latest pass."""

    def __init__(self) -> None:
        self.files: set[_SavedFile] = set()

    def record(self, file: Any, *, is_pickle: bool) -> None:
        """Remember a path or an open file that has just been written."""
        with suppress(TypeError, AttributeError, OSError):  # A buffer in memory has no name.
            path = Path(file if isinstance(file, str | os.PathLike) else file.name).resolve()
            self.files.add(_SavedFile(path.parent, path.stat().st_ino, is_pickle))

    def watch(self, patches: Patches) -> None:
        """Record all files that the process saves until `patches` is closed."""
        for writer in MODEL_WRITERS:
            patches.wrap(writer, partial(self._on_write, writer is TORCH_SAVE))
        torch.save.__module__ = "torch"  # A process pool pickles a function by this name, at which it must find it.

    def _on_write(self, is_pickle: bool, write: Callable[..., Any], obj: Any, f: Any, *args: Any, **kwargs: Any) -> Any:
        result = write(obj, f, *args, **kwargs)
        self.record(f, is_pickle=is_pickle)
        return result

    @contextmanager
    def updating(self, model: nn.Module, is_final: Callable[[], bool]) -> Iterator[None]:
        """Find the model's current tensors in the files, and give them their values after the block if `is_final`."""
        files, self.files = self.files, set()
        live_tensors = defaultdict(list)
        for tensor in (*model.parameters(), *model.buffers()) if files else ():
            live_tensors[tensor.shape].append(tensor)

        updates = []
        for file in files:
            with suppress(Exception):  # Not everything that can be pickled can be loaded.
                if paths := file.locate():
                    content, save = _load(paths[0], is_pickle=file.is_pickle)
                    saved = _list_tensors(content)
                    pairs = [(old, live) for old in saved for live in live_tensors[old.shape] if _is_copy(old, live)]
                    updates += [(paths, save, pairs)] if pairs else []
        yield

        if not is_final():
            return
        for paths, save, pairs in updates:
            if not all(_is_copy(old, live) for old, live in pairs):
                for old, live in pairs:
                    old.data.copy_(live.data)
                for path in paths:
                    _replace(path, save)
                    log.info("%s was saved after the last step, and now has the final model", path.name, extra=KEY_FACT)


def _has_same_bytes(path: Path, other: Path) -> bool:
    with suppress(OSError):
        return filecmp.cmp(path, other, shallow=False)
    return False


def _replace(path: Path, save: Callable[[Path], None]) -> None:
    temporary = path.with_name(f".{path.name}.final")
    try:
        save(temporary)
        temporary.chmod(path.stat().st_mode)
        temporary.replace(path)
    finally:
        temporary.unlink(missing_ok=True)


def _load(path: Path, *, is_pickle: bool) -> tuple[object, Callable[[Path], None]]:
    """Return the content of a file that this process has written, and a function that saves it in the same format.

    Raises:
        ValueError: If the script has written more than one object to the file, so that saving would lose the others.
    """
    if is_pickle:
        with path.open("rb") as stream:
            is_zip = stream.read(2) == b"PK"
            stream.seek(0)
            content = torch.load(stream, weights_only=False)
            has_more = zipfile.ZipFile(stream).infolist()[0].header_offset if is_zip else stream.read(1)
        if has_more:
            raise ValueError(f"{path} has several objects")
        return content, lambda target: torch.save(content, target, _use_new_zipfile_serialization=is_zip)
    with safe_open(path, "pt") as file:
        tensors, metadata = {name: file.get_tensor(name).clone() for name in file.keys()}, file.metadata()  # noqa: SIM118
    return tensors, lambda target: save_file(tensors, target, metadata)


def _list_tensors(content: object) -> list[Tensor]:
    tensors: list[Tensor] = []
    for leaf in pytree.tree_leaves(content):
        tensors += [*leaf.parameters(), *leaf.buffers()] if isinstance(leaf, nn.Module) else [leaf]
    return [tensor for tensor in tensors if isinstance(tensor, Tensor)]


def _is_copy(saved: Tensor, live: Tensor) -> bool:
    """Return whether a saved tensor has the values of a live one. Equal zeros or counters would prove nothing."""
    return saved.is_floating_point() and torch.equal(saved.data, live.data.to(saved)) and bool(saved.any())
