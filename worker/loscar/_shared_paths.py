"""Gives workers that are started with the same output path a path each, so that none overwrites another's files.

The first worker keeps the path that it was given, and the others take variants of it. Workers that restart claim the
same paths again, and so find their checkpoints. This is for runs that do not split the work, in which all workers save.
"""

from __future__ import annotations

import logging
import pickle
from collections.abc import Callable
from itertools import chain, count
from pathlib import Path
from typing import Any, TypeVar
from urllib.parse import quote

import torch.distributed as dist

from loscar_proto.system.claims import try_claim

log = logging.getLogger("loscar.worker")

T = TypeVar("T")

WORKER_DIR_PREFIX = "_worker-"
"""Start of the name of a worker's subdirectory. With the underscore, Transformers does not upload it to the Hub."""


def claim_directory(path: Path, name: str | None, file_pattern: str = "") -> Path:
    """Return `path`, or a subdirectory such as `_worker-2` if another worker writes the same `file_pattern` there."""
    named = [path / (WORKER_DIR_PREFIX + quote(name, safe=""))] if name else []
    numbered = (path / f"{WORKER_DIR_PREFIX}{number}" for number in count(2))
    # A named worker returns to its earlier path, even if it restarts before the owner of `path`.
    candidates = chain(filter(Path.exists, named), [path], named, numbered)
    claimed = next(candidate for candidate in candidates if try_claim(candidate, file_pattern))
    if claimed != path:
        log.warning("several workers use %s, so this worker saves to %s", path, claimed)
    return claimed


def _on_first_rank(world_size: int, function: Callable[[], T]) -> T:
    """Call `function` in the first of a trainer's `world_size` processes, and return its result in all of them."""
    if world_size == 1 or not dist.is_initialized():
        return function()
    results: list[Any] = [function() if dist.get_rank() == 0 else None]
    dist.broadcast_object_list(results)
    result: T = results[0]
    return result


def claim_output_dir(args: Any, name: str | None) -> str:
    """Return this worker's own directory within the `output_dir` of Transformers' `TrainingArguments`."""
    shared = Path(args.output_dir)
    claimed = _on_first_rank(args.world_size, lambda: claim_directory(shared, name))
    return args.output_dir if claimed == shared else str(claimed)


def separate_lightning_checkpoints(trainer: Any, name: str | None) -> None:
    """Give each `ModelCheckpoint` of a Lightning trainer a directory that no other worker writes the same files to."""

    def claim_all() -> dict[Path, Path]:
        directories = {shared: claim_directory(shared, name, pattern) for shared, pattern in patterns.items()}
        return {shared: own for shared, own in directories.items() if own != shared}

    local = [
        (Path(callback.dirpath).resolve(), callback)
        for callback in trainer.checkpoint_callbacks
        if hasattr(callback, "save_last") and callback.dirpath and "://" not in str(callback.dirpath)
    ]
    # Scripts whose workers have file names of their own keep their directory.
    patterns = {shared: "" if callback.save_last else callback.filename or "" for shared, callback in local}
    replacements = _on_first_rank(trainer.world_size, claim_all)
    for shared, callback in local:
        if shared in replacements:
            callback.dirpath = str(replacements[shared])
            if trainer.ckpt_path is not None:
                _restore_own_files(trainer, callback)


def _restore_own_files(trainer: Any, callback: Any) -> None:
    """Replace a resumed `ModelCheckpoint`'s record of its last and best files, which is another worker's."""
    own = Path(callback.dirpath)
    last = own / (callback.CHECKPOINT_NAME_LAST + callback.FILE_EXTENSION)
    callback.best_k_models, callback.best_model_score = {}, None
    callback.best_model_path = callback.kth_best_model_path = ""
    file = next(filter(Path.exists, (own / Path(trainer.ckpt_path).name, last)), None)
    if file is not None:
        try:
            states = trainer.strategy.checkpoint_io.load_checkpoint(file).get("callbacks", {})
        except pickle.UnpicklingError:  # The file needs `weights_only=False`, which would let it run code.
            log.warning("cannot read %s safely, so this worker forgets its earlier best checkpoints", file)
        else:
            if callback.state_key in states:
                callback.load_state_dict(states[callback.state_key])
    callback.last_model_path = str(last) if last.exists() else ""
