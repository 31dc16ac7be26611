"""Records what a script does before its loop is known, and what its loaders yield."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field

from loscar._attach.life_cycle import LifeCycle
from loscar._attach.loops.interception import CallSite
from loscar._attach.loops.script_source import Line
from loscar._sync.splitting.batch_fingerprint import DatasetReader, SampleSelection


@dataclass(slots=True)
class ScriptHistory:
    """What a script has done, as far as a loop needs to know it when it starts and later.

    Attributes:
        setup_stacks: The script's call stacks when it was attached, and when it created its first parameter.
        life: The script's phase.
        started_at: The `time.time()` at which it was attached.
        backward_sites: The backward calls since the last optimizer step that no loop has accounted for.
        num_omitted_steps: Number of steps before joining, which a gradient scaler has omitted because of overflows.
        early_passes: Number of backward calls before joining, by the ID of their thread.
        num_further_losses: Number of the first step's `backward_sites` that have reused a retained graph.
        num_questions: Number of calls of `should_compute`.
        has_unseen_batches: Whether those before joining had no batch, neither as an argument nor from a `DataLoader`.
        asks_if_catching_up: Whether the script has called `is_catching_up`.
        has_loaded_batches: Whether a `DataLoader` has yielded a batch outside of an evaluation.
        latest_dataset: The dataset that a `DataLoader` has read most recently, or None.
        loaded_batch: What a `DataLoader` has yielded since the last pass began, or None.
        loaded_samples: The samples of that batch, or None if they are unknown.
        is_interrupted: Whether a signal has asked the script to stop, so that the end of its loop is not the run's.
        loader_position: The index of a `DataLoader`'s latest batch and its number of batches, or None if unknown.
        loader_first_pass: Number of passes before that loader's current epoch.
        find_datasets: Returns the map-style datasets from which the calling thread is taking batches.
        on_training_end: Called when a plain loop has ended, and the script is about to use its model.
    """

    setup_stacks: list[list[Line]]
    life: LifeCycle = field(default_factory=LifeCycle)
    started_at: float = field(default_factory=time.time)
    backward_sites: list[CallSite] = field(default_factory=list)
    num_omitted_steps: int = 0
    early_passes: Counter[int] = field(default_factory=Counter)
    num_further_losses: int = 0
    num_questions: int = 0
    has_unseen_batches: bool = False
    asks_if_catching_up: bool = False
    has_loaded_batches: bool = False
    latest_dataset: object = None
    loaded_batch: object = None
    loaded_samples: SampleSelection | None = None
    is_interrupted: bool = False
    loader_position: tuple[int, int] | None = None
    loader_first_pass: int = 0
    find_datasets: Callable[[], list[DatasetReader]] = list
    on_training_end: Callable[[], None] = lambda: None
