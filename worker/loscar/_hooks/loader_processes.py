"""Keeps the processes of a `DataLoader` alive after a signal to the script's group, because a pause needs batches."""

from __future__ import annotations

import functools
import multiprocessing
import os
import sys
import threading
from multiprocessing.process import BaseProcess
from typing import Any

from loscar._hooks.declarations import Feature, Patch

LOADING_LOOP = Patch(
    "torch.utils.data._utils.worker:_worker_loop", "Takes a loader's process out of the group that is signaled."
)
SHIELDING = Feature("shielding a loader's processes from signals", (LOADING_LOOP.target,))


def shield_loader_processes() -> None:
    """Shield this process and its forks if they load batches. A spawned process has to call this itself."""
    if sys.platform == "win32" or SHIELDING.obstacle:
        return
    load_batches = getattr(LOADING_LOOP.owner, LOADING_LOOP.name)

    @functools.wraps(load_batches)
    def load_shielded(*args: Any, **kwargs: Any) -> None:
        os.setpgrp()
        threading.Thread(target=_end_with, args=[multiprocessing.parent_process()], daemon=True).start()
        load_batches(*args, **kwargs)

    # `Patches.wrap` would import the whole worker into each process that only loads batches.
    setattr(LOADING_LOOP.owner, LOADING_LOOP.name, load_shielded)


def _end_with(script: BaseProcess) -> None:
    """Exit when the script has ended. PyTorch watches only the parent, but a fork server waits for its children."""
    script.join()
    os._exit(0)
