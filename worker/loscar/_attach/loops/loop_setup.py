"""What a `Loop` receives from the stage that creates it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, Protocol

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from loscar._attach.loops.first_step import FirstStep
from loscar._attach.loops.loaded_batches import LoadedBatches
from loscar._attach.loops.loop_end import TrainingLoops
from loscar._attach.splitting.splitter import Splitter
from loscar._hooks.patches import Patches
from loscar._sync.worker import Worker


class Script(Protocol):
    """The `attach` block around a loop. `AttachContext` documents the members."""

    is_interrupted: bool
    asks_if_catching_up: bool

    def end_loop(self) -> None: ...

    def finish_training(self) -> None: ...


class LoopSetup(NamedTuple):
    """The surroundings of a loop.

    Attributes:
        optimizer: The script's optimizer, just before a step or before the first pass.
        patches: Closed at the end of the loop.
        splitter: Assigns the passes, or None if the run splits no work.
        schedulers: The schedulers of the model's optimizers, if the run splits the work.
        source_loops: The loops of the script's source around the step, if its end has to be inferred from them.
    """

    script: Script
    worker: Worker
    optimizer: Optimizer
    patches: Patches
    batches: LoadedBatches
    first_step: FirstStep
    splitter: Splitter | None = None
    schedulers: Sequence[LRScheduler] = ()
    source_loops: TrainingLoops | None = None
