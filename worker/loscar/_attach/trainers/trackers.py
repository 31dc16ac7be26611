"""Keeps the trainers of a worker that is not the main worker from opening a tracker's run, and from writing to one.

The script was written for one machine, so it may use its trackers anywhere. They stay in place and do nothing.
"""

from __future__ import annotations

import logging
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache
from types import ModuleType
from typing import Any

import wrapt

from loscar._attach.splitting.local_state import state_root
from loscar._torch.patches import Patches

log = logging.getLogger("loscar.worker")

LOGGER_METHODS = "save", "finalize", "after_save_checkpoint", "watch", "_create_experiment"
"""The methods of Lightning's loggers that write or open something, beside those whose names begin with `log_`."""


def do_nothing(*_: Any, **__: Any) -> None:
    """Take the place of a function that only the main worker runs."""


@cache
def scratch_directory() -> tempfile.TemporaryDirectory[str]:
    """Return a directory for files that the script expects but nobody keeps. It is removed when the process exits."""
    with suppress(OSError):  # The system's temporary directory is often too small for a model.
        state_root().mkdir(parents=True, exist_ok=True)
        return tempfile.TemporaryDirectory(prefix="scratch-", dir=state_root(), ignore_cleanup_errors=True)
    return tempfile.TemporaryDirectory(prefix="loscar-", ignore_cleanup_errors=True)


def mute_future_trackers(patches: Patches) -> None:
    """Mute trainers and loggers as they are created, because a script may log or evaluate before it trains."""

    def on_transformers(module: ModuleType) -> None:
        disable_wandb(patches)
        patches.replace(module.Trainer, "is_world_process_zero", _return_false)

    def on_lightning(module: ModuleType) -> None:
        def initialize(_: object, logger: Any, /, *args: Any, **kwargs: Any) -> None:
            super(module.Logger, logger).__init__(*args, **kwargs)  # The base class has no constructor of its own.
            mute_logger(logger)

        disable_wandb(patches)
        patches.replace(module.Logger, "__init__", initialize)

    wrapt.register_post_import_hook(on_transformers, "transformers.trainer")
    for package in ("lightning.fabric", "lightning_fabric"):
        wrapt.register_post_import_hook(on_lightning, f"{package}.loggers.logger")


def disable_wandb(patches: Patches) -> None:
    """Let `wandb.init` return a run that records nothing. Scripts often open the run that their trainer reports to."""

    def on_import(wandb: ModuleType) -> None:
        if not patches.is_closed and hasattr(wandb, "init"):  # A directory of logs can be imported under this name.
            patches.replace(wandb, "init", _open_disabled_run)

    wrapt.register_post_import_hook(on_import, "wandb")


def _open_disabled_run(init: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    if kwargs.get("mode") != "disabled":
        log.info("W&B is disabled in this process, because only the main worker reports to trackers")
    return init(*args, **kwargs | {"mode": "disabled"})


def mute_transformers_trainer(trainer: Any) -> None:
    """Make a `Trainer` act as on a second node, where it leaves trackers, the Hub and files of metrics to the first."""
    trainer.is_world_process_zero = _return_false
    trainer.state.is_world_process_zero = False
    wandb = sys.modules.get("wandb")
    if wandb is not None and hasattr(wandb, "init") and wandb.run is None:
        wandb.init(mode="disabled")  # The script's own calls of `wandb.log` rely on the trainer's run.


def _return_false(*_: Any) -> bool:
    return False


class _NullExperiment:
    """Accepts any chain of attributes, items and calls. Lightning's own dummy fails at `experiment.config.update`."""

    def _return_self(self, *_: Any, **__: Any) -> _NullExperiment:
        return self

    __call__ = __getitem__ = __enter__ = _return_self
    __setitem__ = __exit__ = do_nothing

    def __iter__(self) -> Iterator[Any]:
        return iter(())

    def __getattr__(self, name: str) -> _NullExperiment:
        if name.startswith("__"):  # Copying and pickling look for optional methods.
            raise AttributeError(name)
        return self


def mute_logger(logger: Any) -> None:
    """Make a logger of Lightning write nothing, and keep its type for the script's `isinstance` checks."""
    if logger.log_metrics is not do_nothing:
        log.info("%s writes nothing here, because only the main worker reports to trackers", type(logger).__name__)
        logger.__class__ = _make_muted_class(logger.__class__)


@cache
def _make_muted_class(cls: type) -> type:
    def reduce(logger: Any, _: int) -> tuple[Callable[..., Any], tuple[type], object]:
        """Pickle the logger as an instance of its own class, which can be imported."""
        return object.__new__, (cls,), getattr(logger, "__getstate__", vars(logger).copy)()

    writers = (name for name in dir(cls) if name.startswith("log_") or name in LOGGER_METHODS)
    members: dict[str, Any] = {name: staticmethod(do_nothing) for name in writers if callable(getattr(cls, name))}
    members["log_dir"] = property(lambda _: scratch_directory().name, do_nothing)
    members["__reduce_ex__"] = reduce
    if all(base.__name__ != "WandbLogger" for base in cls.__mro__):  # Its disabled run also serves `wandb.log`.
        members["experiment"] = property(lambda _: _NullExperiment(), do_nothing)
    return type(cls.__name__, (cls,), members)
