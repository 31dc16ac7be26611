"""Notices when a plain loop uses a model between two passes, which may be its first use of the final model.

A script calls methods of its modules, or uses its parameters directly, which autograd allows only through `data`,
`detach` or a block without gradients. The training thread owns these objects.
"""

from __future__ import annotations

import logging
import os
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from loscar._attach.loops.loop_end import TrainingLoops
from loscar._hooks.files import MODEL_WRITERS, TORCH_SAVE
from loscar._hooks.frames import is_called_from
from loscar._hooks.modules import watch_direct_uses, watch_methods
from loscar._hooks.patches import Patches
from loscar._sync.worker import Worker
from loscar._torch.last_saves import LastSaves
from loscar_core.errors import ConfigError

log = logging.getLogger("loscar.worker")

OWN_USERS = "loscar._sync.", "loscar._torch.flat_model", "loscar._attach.attach", "loscar._attach.process."
"""The modules that read a model without the script, as they do when it has failed."""


class ModelUseWatcher(ABC):
    """Calls `on_read` whenever a script uses a model between two passes.

    Attributes:
        loops: The loops of the script's source that enclose its optimizer steps.
        last_saves: The files that the script has saved with a local model since its latest pass.
        is_between_passes: Whether the latest pass is complete, so that the loop may have ended. The owner sets it.
    """

    def __init__(self, worker: Worker, loops: TrainingLoops) -> None:
        self.loops = loops
        self.last_saves = LastSaves()
        self.is_between_passes = False
        self._worker = worker
        self._owner = os.getpid(), threading.get_ident()
        self._has_saved = False

    @abstractmethod
    def on_read(self, *, is_save: bool = False) -> None:
        """End the run before the script uses its model, if no optimizer step can follow."""

    def on_use(self, method: str) -> None:  # noqa: B027
        """Prepare for a call of this method of a module, or "" for a direct use, after the search for the end."""

    @property
    @abstractmethod
    def _is_at_estimated_end(self) -> bool: ...

    @property
    @abstractmethod
    def _shares_training(self) -> bool:
        """Whether other workers may be training too, so that the local model lacks their latest updates."""

    @property
    @abstractmethod
    def _remedy(self) -> str:
        """How the user can make the end of the loop visible."""

    @property
    def _may_have_ended(self) -> bool:
        return self.is_between_passes

    @property
    def _is_owner(self) -> bool:
        """Whether the caller is the training thread. A loader's forked process has the same call stack."""
        return (os.getpid(), threading.get_ident()) == self._owner

    def _awaits_constraints(self, *, is_save: bool) -> bool:
        """Return whether the loop has yet to edit its constrained parameters, which the final model keeps."""
        has_constraints = self._worker.group.tell(lambda leader: leader.constraints.indices)
        return bool(has_constraints) and not is_save and self.loops.is_in_innermost_loop()

    def watch(self, patches: Patches) -> None:
        """Observe the uses of all modules until `patches` is closed."""
        watch_methods(lambda: self._may_have_ended, self._on_method, patches)
        watch_direct_uses(self._on_direct_use, patches)
        for writer in MODEL_WRITERS:
            patches.wrap(writer, partial(self._on_write, writer is TORCH_SAVE))

    def _on_direct_use(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Look for the end only where it is likely, because a step may make thousands of these calls."""
        if self._may_have_ended:
            is_likely = self._is_at_estimated_end or not self.loops.is_in_innermost_loop()
            if is_likely and not is_called_from(*OWN_USERS):
                self.on_read()
            self.on_use("")
        return function(*args, **kwargs)

    def _on_method(self, name: str) -> None:
        self.on_read(is_save=name in ("state_dict", "__getstate__"))
        self.on_use(name)

    def _on_write(self, is_pickle: bool, write: Callable[..., Any], obj: Any, f: Any, *args: Any, **kwargs: Any) -> Any:
        self.on_read(is_save=True)
        result = write(obj, f, *args, **kwargs)
        if self._shares_training and os.getpid() == self._owner[0]:
            if not self._has_saved:
                log.info("checkpoints before the last step lack the other machines' latest updates")
            self._has_saved = True
            self.last_saves.record(f, is_pickle=is_pickle)
        return result

    @contextmanager
    def ending(self) -> Iterator[None]:
        """Give the files that the script has saved since its last pass the final model, which the block awaits.

        Raises:
            ConfigError: If there are such files, and only all ranks together could write them again.
        """
        self.is_between_passes = False
        model = self._worker.flat_model
        if not (model.is_sharded and self.last_saves.files):
            with self.last_saves.updating(model.module, lambda: self._worker.finished):
                yield
            return
        yield
        raise ConfigError(
            "the script has saved its model before the end of its training was visible, so these files lack the other "
            "workers' last updates"
        ).with_hint(f"use the run's final model, and next time {self._remedy}")
