"""Splits the data of `DataLoader`s among the workers without a change to the training script.

A loader that shuffles gets a sampler that takes its indices from the server's data assignment. A script may also have
shuffled loaders for validation, which must yield every sample once. So a pass over a loader counts as training only if
an optimizer step happens during it. Everything here runs in the training thread.
"""

from __future__ import annotations

import logging
import random
from collections import deque
from collections.abc import Callable, Iterator, Sized
from contextlib import contextmanager
from copy import copy
from dataclasses import dataclass
from itertools import chain, islice
from numbers import Integral
from typing import Any

import torch
import torch.distributed as dist
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, Sampler

from loscar._sync.ddp_ranks import multi_rank_split_error
from loscar._torch.private_api import LoaderIterator
from loscar.session import Session
from loscar_core.errors import ConfigError

log = logging.getLogger("loscar.worker")


@dataclass(slots=True)
class _Assignment:
    """A dataset that is registered with the server, and that one loader reads at a time.

    Attributes:
        name: The name at the server. It depends only on the loaders in use, so all workers choose the same.
        script_seed: The seed with which the script would have shuffled, when it first read such a dataset.
        in_use: Whether a pass is reading from it.
        batches_before_step: Batches that the last training pass read before its first step, including prefetching.
    """

    name: str
    script_seed: int
    in_use: bool = False
    batches_before_step: int = 0


class ServerAssignedSampler(Sampler[int]):
    """Replaces a loader's shuffling sampler with the sample indices that the server assigns to this worker.

    A training pass has as many batches as before, wherever the run's epochs end, so that the library's own counts stay
    right. A pass without an optimizer step yields every sample once.

    Args:
        original_sampler: The sampler that is replaced.
        dataset: The dataset that `original_sampler` shuffles.
        batch_sampler: The loader's batch sampler.
        splitter: Provides the session and the assignments.
    """

    def __init__(
        self, original_sampler: Sampler[int], dataset: Sized, batch_sampler: BatchSampler, splitter: DataLoaderSplitter
    ) -> None:
        self.original_sampler = original_sampler
        self.dataset = dataset
        self._batch_size = batch_sampler.batch_size
        self._num_batches = len(batch_sampler)
        self._splitter = splitter

    def __getattr__(self, name: str) -> Any:
        """Forward attributes such as `set_epoch`. Without a state, torchdata resumes by skipping samples."""
        if name in ("original_sampler", "state_dict", "load_state_dict") or name.startswith("__"):
            raise AttributeError(name)
        return getattr(self.original_sampler, name)

    def __len__(self) -> int:
        return self._num_batches * self._batch_size

    def __iter__(self) -> Iterator[int]:
        with self._splitter.reserve_dataset_name(len(self.dataset), _seed_of(self.original_sampler)) as assignment:
            yield from self._iter_pass(assignment)

    def _iter_pass(self, assignment: _Assignment) -> Iterator[int]:
        splitter = self._splitter
        first_step = splitter.steps
        # If earlier passes trained, this one probably does too, so its first batches are assigned ones already. Until
        # a step confirms that, no index is repeated: an evaluation can then continue with all the other indices.
        num_early = assignment.batches_before_step if splitter.is_run_training else 0
        assigned = self._assigned_indices(assignment, self._num_batches, 0)
        yielded: set[int] = set()
        postponed: deque[int] = deque()
        shuffled = (index for index in self.original_sampler if index not in yielded)
        for batch_index in range(self._num_batches):
            has_stepped = splitter.steps > first_step
            if splitter.is_run_training and (has_stepped or splitter.assume_training):
                assignment.batches_before_step = batch_index
                remaining = self._num_batches - batch_index
                if batch_index > num_early:  # Do not count steps on earlier batches as assigned.
                    untrained = max(0, batch_index - (splitter.steps - first_step))
                    assigned = self._assigned_indices(assignment, remaining, untrained)
                    postponed.clear()
                yield from islice(chain(postponed, assigned), remaining * self._batch_size)
                deque(assigned, maxlen=0)  # Exhaust the iterator, which ends the assignment's pass.
                return
            batch: list[int] = []
            while (
                batch_index < num_early
                and len(batch) < self._batch_size
                and (index := next(assigned, None)) is not None
            ):
                (postponed if index in yielded else batch).append(index)
                yielded.add(index)
            yield from batch
            yield from islice(shuffled, self._batch_size - len(batch))

    def _assigned_indices(self, assignment: _Assignment, num_batches: int, num_untrained: int) -> Iterator[int]:
        """Yield the sample indices of `num_batches` batches that the server assigns to this worker.

        `num_untrained` is the number of other batches that the loop has already fetched but not yet trained on.
        """
        session = self._splitter.get_session()
        assert session is not None
        length = len(self.dataset)
        # The name gives different orders to loaders that are read together, as for mixup.
        seed = random.Random(f"{session.status.seed} {assignment.script_seed} {assignment.name}").getrandbits(64)
        batches = session.batch_sampler(length, self._batch_size, seed=seed, name=assignment.name)
        self._splitter.has_assigned = True
        yield from chain.from_iterable(batches.iter_across_epochs(num_batches, num_untrained))


class DataLoaderSplitter:
    """Makes shuffled `DataLoader`s read the samples that the server assigns to this worker.

    Args:
        get_session: Returns the session, or None before the first optimizer step.
        assume_training: Whether every loader that is read with gradients enabled is used for training, as in frameworks
            that disable gradients for evaluation. The assignment then starts with a pass's first batch.

    Attributes:
        has_assigned: Whether any loader has read assigned samples.
    """

    def __init__(self, get_session: Callable[[], Session | None], *, assume_training: bool = False) -> None:
        self.get_session = get_session
        self.assume_training = assume_training
        self.has_assigned = False
        self._assignments: dict[int, list[_Assignment]] = {}  # by the dataset's length
        self._has_loader = False

    @property
    def steps(self) -> int:
        """Optimizer steps so far."""
        session = self.get_session()
        return 0 if session is None else session.steps

    @property
    def is_run_training(self) -> bool:
        """Whether a batch that is read now may be trained in the run."""
        session = self.get_session()
        return session is not None and not (session.finished or session.closed) and torch.is_grad_enabled()

    @contextmanager
    def reserve_dataset_name(self, length: int, script_seed: int) -> Iterator[_Assignment]:
        """Reserve the name under which a loader asks the server for samples of a dataset of this length.

        Loaders that are read at the same time get different names.
        """
        candidates = self._assignments.setdefault(length, [])
        if all(candidate.in_use for candidate in candidates):
            suffix = f", loader {len(candidates) + 1}" if candidates else ""
            candidates.append(_Assignment(f"{length} samples{suffix}", script_seed))
        assignment = next(candidate for candidate in candidates if not candidate.in_use)
        assignment.in_use = True
        try:
            yield assignment
        finally:
            assignment.in_use = False

    def install_sampler(self, loader: DataLoader[Any]) -> None:
        """If `loader` shuffles a dataset, make it read the samples that the server assigns, from its next pass on."""
        batches: Any = loader.batch_sampler
        sampler: Any = getattr(batches, "sampler", None)
        if isinstance(sampler, ServerAssignedSampler):  # perhaps of an earlier run
            sampler, dataset = sampler.original_sampler, sampler.dataset
        elif (dataset := _shuffled_dataset(sampler)) is None:
            return
        batches.sampler = ServerAssignedSampler(sampler, dataset, batches, self)
        _discard_sampler_state(getattr(loader, "next_iter_state", None))
        self._has_loader = True

    @contextmanager
    def patch_data_loaders(self) -> Iterator[None]:
        """Within this block, make shuffled loaders that are iterated with gradients read server-assigned samples."""

        def installing_sampler(method: Callable[..., None]) -> Callable[..., None]:
            def patched(iterator: LoaderIterator, loader: DataLoader[Any], *args: Any, **kwargs: Any) -> None:
                if torch.is_grad_enabled():
                    self.install_sampler(loader)
                method(iterator, loader, *args, **kwargs)

            return patched

        # Subclasses such as torchdata's StatefulDataLoader override `__iter__`, but every pass starts in one of these.
        originals = {name: getattr(LoaderIterator, name) for name in ("__init__", "_reset")}
        for name, method in originals.items():
            setattr(LoaderIterator, name, installing_sampler(method))
        try:
            yield
        finally:
            for name, method in originals.items():
                setattr(LoaderIterator, name, method)

    def require_shuffled_loader(self) -> None:
        """Raise ConfigError if no loader shuffles a dataset."""
        if not self._has_loader:
            if dist.is_available() and dist.is_initialized() and dist.get_world_size() > 1:
                raise multi_rank_split_error()
            raise ConfigError("split_data has nothing to split: no DataLoader shuffles a dataset").with_hint(
                "use shuffle=True or a shuffling DistributedSampler with one replica; other samplers and streams "
                "need session.assigned_items() (docs/guides/split-data.md)"
            )

    def warn_if_unused(self) -> None:
        """Log a warning if no loader has read any sample that the server assigned to this worker."""
        if not self.has_assigned:
            log.warning(
                "the data is not split among the workers: in %d steps, no shuffled DataLoader was read both before and "
                "after an optimizer step. Check that the training loader has shuffle=True",
                self.steps,
            )


def _shuffled_dataset(sampler: Any) -> Sized | None:
    """Return the dataset whose samples `sampler` yields once each in random order, or None for any other sampler."""
    dataset: Any = None
    if isinstance(sampler, DistributedSampler):
        if sampler.num_replicas == 1 and sampler.shuffle and _yields_each_index_once(sampler):
            dataset = sampler.dataset
    elif any(cls.__name__ == "RandomSampler" for cls in type(sampler).__mro__):  # torchdata has a class of its own.
        dataset = None if getattr(sampler, "replacement", True) else getattr(sampler, "data_source", None)
    return dataset if isinstance(dataset, Sized) else None


def _seed_of(sampler: Sampler[int]) -> int:
    """Return the seed that determines the order of a sampler for which `_shuffled_dataset` returns a dataset."""
    if isinstance(sampler, DistributedSampler):
        return sampler.seed
    return (getattr(sampler, "generator", None) or torch.default_generator).initial_seed()


def _yields_each_index_once(sampler: Any) -> bool:
    """Return whether a `DistributedSampler` only permutes its dataset. A subclass may repeat or omit samples."""
    if type(sampler).__iter__ is DistributedSampler.__iter__:
        return True
    length = len(sampler.dataset)
    if len(sampler) != length:
        return False
    seen = bytearray(length)
    for index in copy(sampler):  # A pass changes the position of a stateful sampler.
        if not isinstance(index, Integral) or not 0 <= int(index) < length or seen[index]:
            return False
        seen[index] = True
    return True


def _discard_sampler_state(state: object) -> None:
    """Remove the replaced sampler's part from the state that a `StatefulDataLoader` is about to resume from."""
    if isinstance(state, dict):
        if "samples_yielded" in state:
            state.pop("sampler_state", None)
            state.pop("sampler_iter_state", None)
        for value in state.values():
            _discard_sampler_state(value)


__all__ = ["DataLoaderSplitter"]
