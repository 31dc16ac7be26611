"""Provides substitutes for the trackers, which only the main worker has.

The script was written for one machine, so it may use its trackers anywhere. They stay in place and do nothing.
"""

from __future__ import annotations

import json
import logging
import os
import sys
import tempfile
import warnings
from collections.abc import Iterator, Sequence
from contextlib import nullcontext, suppress
from functools import cache
from pathlib import Path
from types import ModuleType
from typing import Any

import wrapt

from loscar._hooks.patches import Patches
from loscar._hooks.trainers import DUMMY_EXPERIMENT, IS_FIRST_PROCESS
from loscar_core.system.atomic_files import write_json
from loscar_core.system.file_search import find_modification_times

log = logging.getLogger("loscar.worker")

LOGGER_MODULES = "lightning.fabric.loggers.logger", "lightning_fabric.loggers.logger"

VERSIONS_FILE = "logger-versions{}.json"


@cache
def scratch_directory() -> tempfile.TemporaryDirectory[str]:
    """Return a directory for files that the script expects but nobody keeps. It is removed when the process exits."""
    return tempfile.TemporaryDirectory(prefix="loscar-", ignore_cleanup_errors=True)


def mute_future_trackers(patches: Patches) -> None:
    """Make all trainers act as on a second node, because a script may log or evaluate before it trains."""

    def mute(module: ModuleType) -> None:
        os.environ["WANDB_MODE"] = "disabled"  # Scripts often open the run that their trainer reports to.
        if module.__name__ in LOGGER_MODULES:
            mute_lightning(patches)
        else:
            mute_transformers(patches, module.Trainer)

    for name in ("transformers.trainer", *LOGGER_MODULES):
        wrapt.register_post_import_hook(mute, name)


def mute_transformers(patches: Patches, trainer: object) -> None:
    """Make a `Trainer` or its class leave trackers, the Hub and files of metrics to the main worker."""
    patches.wrap(IS_FIRST_PROCESS, lambda *_: False, trainer)


def mute_lightning(patches: Patches) -> None:
    """Give Lightning's loggers the rank 1, at which they write nothing."""
    for module in (sys.modules[name] for name in LOGGER_MODULES if name in sys.modules):
        patches.callback(setattr, module.rank_zero_only, "rank", module.rank_zero_only.rank)
        module.rank_zero_only.rank = 1
        patches.wrap(DUMMY_EXPERIMENT, lambda _: _NullExperiment(), module)


def disable_wandb() -> None:
    """Open a run that records nothing, because the script's own calls of `wandb.log` rely on the trainer's run."""
    wandb: Any = sys.modules.get("wandb")
    if not hasattr(wandb, "init"):  # A directory of logs can be imported under this name.
        return
    if wandb.run is None:
        wandb.init(mode="disabled")
    elif not wandb.run.disabled:
        log.warning("this worker has a W&B run of its own; pass mode='disabled' unless `loscar.is_main_worker()`")


class _NullExperiment(nullcontext[None]):
    """Accepts any chain of attributes, items and calls. Lightning's own dummy fails at `experiment.config.update`."""

    def _return_self(self, *_: Any, **__: Any) -> _NullExperiment:
        return self

    __call__ = __getitem__ = __setitem__ = _return_self

    def __iter__(self) -> Iterator[Any]:
        return iter(())

    def __fspath__(self) -> str:
        return scratch_directory().name  # Scripts build paths from their run's name or directory.

    def __getattr__(self, name: str) -> _NullExperiment:
        if name.startswith("__"):  # Copying and pickling search for optional methods.
            raise AttributeError(name)
        return self


def _name_versions_file(training: int) -> str:
    return VERSIONS_FILE.format(f"-{training}" if training > 1 else "")


def record_versions(loggers: Sequence[Any], state_directory: Path, training: int) -> None:
    """Record the numbers of the directories that Lightning's loggers have chosen."""
    versions = [logger.version if hasattr(logger, "_get_next_version") else None for logger in loggers]
    with suppress(OSError):
        write_json(state_directory / _name_versions_file(training), versions)


def reuse_versions(loggers: Sequence[Any], state_root: Path, training: int) -> None:
    """Let the loggers of a restarted script continue in their directories, whose files they will get back."""
    if files := find_modification_times(state_root, f"state-*/{_name_versions_file(training)}"):
        versions = json.loads(max(files, key=files.__getitem__).read_bytes())
        for logger, version in zip(loggers, versions, strict=False):
            if version is not None and hasattr(logger, "_get_next_version"):
                logger._version = version
        warnings.filterwarnings("ignore", "(Checkpoint|Experiment logs) directory .* exists and is not empty")
