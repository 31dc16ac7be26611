"""Lets a map-style `DataLoader` load only the batches that this worker computes, and yield stand-ins for the others.

The sampler still draws all indices. The n-th batch of an epoch is expected in the n-th pass of that epoch.
Each training batch is loaded with a seed of its own, so that loading leaves the script's generators equal on all
machines, and no two machines repeat each other's random augmentation.

The training thread owns these objects.
"""

from __future__ import annotations

import secrets
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Sized
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from operator import attrgetter
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary, WeakValueDictionary

import torch
from torch import Tensor
from torch.utils.data import IterableDataset, RandomSampler, TensorDataset, default_collate

from loscar._attach.answers import Question, decide
from loscar._attach.deferred.deferred_batch import DeferredBatch, KnownSizes, count_samples
from loscar._attach.deferred.safe_types import describe_layout, describe_type, flatten, is_dense_tensor, unflatten
from loscar._attach.deferred.stand_in import Call
from loscar._attach.loading.known_sizes import find_known_sizes
from loscar._attach.loops.loaded_batches import LoadedBatches
from loscar._attach.loops.loop import Loop
from loscar._attach.loops.skipping_cost import Obstacle
from loscar._attach.random_numbers import call_seeded, seed_generators
from loscar._hooks.frames import CallSite, call_site
from loscar._hooks.loader import LOADER_CONTROL, NEXT_BATCH, NEXT_INDICES, LoaderEpoch
from loscar._hooks.patches import Patches
from loscar._hooks.script_clock import script_clock
from loscar._sync.splitting.batch_fingerprint import DatasetReader, SampleSelection, digest_indices, has_same_samples

MAX_LATE_LOADS = 8.0
LATE_LOADS_PER_STAND_IN = 0.1
"""A loader loads everything once its stand-ins have needed their values too often: in a burst, or at this rate."""

TENSORS_REMEDY = "yield only tensors, in tuples, lists or dictionaries"

MAX_PREFETCH_WINDOWS = 8
"""To keep its processes busy with this worker's batches, a loader draws up to this multiple of its usual prefetch."""

MAX_READ_AHEAD = 256
"""Number of batches by which a script may read ahead of its passes before their samples count as unknown."""


_describe_tensor = attrgetter("shape", "dtype", "device")


class _Request(NamedTuple):
    """The indices of a batch. A loader process receives only the indices, and seeds its generators as it does so."""

    indices: Any = None
    seed: int = 0
    is_deferred: bool = False

    def __reduce__(self) -> Any:
        return seed_generators, (self.seed, self.indices)


@dataclass
class _Source:
    """What is known about the epochs of one loader that begin at one place in the script.

    Attributes:
        is_training: Whether a training pass has followed one of the batches.
        template: A batch of the usual `size`, or None.
        description: The structure, types and shapes of the latest batch. Another such batch shows nothing new.
        is_checked: Whether a batch was loaded twice, to see that its indices and its seed determine it.
        obstacle: Why all batches are loaded, or None.
        unloaded: The deferred batches of a loader with processes whose stand-ins the script still holds.
    """

    is_training: bool = False
    template: object = None
    description: object = None
    size: int = 0
    known_sizes: KnownSizes = KnownSizes.ALL
    has_usual_length: bool = True
    is_checked: bool = False
    obstacle: Obstacle | None = None
    late_loads: float = 0.0
    unloaded: WeakValueDictionary[object, DeferredBatch] = field(default_factory=WeakValueDictionary)

    def learn_from(self, loader: LoaderEpoch, batch: object, size: int, reload: Callable[[], object]) -> None:
        """Make a loaded batch of `size` samples the template, or find the obstacle to stand-ins."""
        if self.obstacle or (self.is_checked and size != self.size):
            return

        tensors, structure = flatten(batch)
        if unsafe := [leaf for leaf in tensors if not is_dense_tensor(leaf) or leaf.requires_grad]:
            self.obstacle = Obstacle(f"the loader yields {describe_type(unsafe[0])}", TENSORS_REMEDY)
            return
        description = structure, list(map(_describe_tensor, tensors))
        if self.is_checked and description == self.description:
            return
        self.description = description

        # Compare two batches of the same size to learn what all batches have in common.
        if size == self.size:
            pairs = list(zip(flatten(self.template)[0], tensors, strict=False))
            self.has_usual_length &= count_samples(self.template) == count_samples(batch)
            if any(old.shape != new.shape for old, new in pairs):
                self.known_sizes = min(self.known_sizes, KnownSizes.LENGTH)
            if describe_layout(*flatten(self.template)) != describe_layout(tensors, structure):
                self.obstacle = Obstacle("the batches differ in their structure", "give all batches the same tensors")
            elif not self.is_checked:
                self._check_loader(loader, batch, reload)

        self.template, self.size = unflatten(map(torch.detach, tensors), structure), size

    def _check_loader(self, loader: LoaderEpoch, batch: object, reload: Callable[[], object]) -> None:
        self.is_checked = True
        keeps_samples, known_sizes = find_known_sizes(loader, batch, self.size)
        self.known_sizes = min(self.known_sizes, known_sizes)
        if not decide(Question.KEEPS_ALL_SAMPLES, keeps_samples):
            self.obstacle = Obstacle("the `collate_fn` may drop samples or keys", "remove its conditions")
        # Two machines that skip different batches would draw the same samples from a dataset's own generator.
        elif not has_same_samples(batch, reload(), self.template):
            self.obstacle = Obstacle("the dataset has a state or a generator of its own", "use the global generators")

    def make_stand_in(self, load: Callable[[], object], *, needs_processes: bool) -> Any:
        key = object()

        def load_late() -> object:
            self.late_loads += not needs_processes or self.unloaded.pop(key, None) is not None
            if self.late_loads > MAX_LATE_LOADS:
                self.obstacle = Obstacle("their values or sizes are read outside of the skipped code")
            return load()

        self.late_loads = max(0.0, self.late_loads - LATE_LOADS_PER_STAND_IN)
        batch = DeferredBatch(has_usual_length=self.has_usual_length)
        if needs_processes:
            self.unloaded[key] = batch
        return batch.record(Call(load_late), self.template, self.known_sizes)

    def release_processes(self, loader: LoaderEpoch) -> None:
        """Load the stand-ins that outlive their epoch, if the loader's processes do not."""
        if loader.ends_its_processes:
            batches = list(self.unloaded.values())
            self.unloaded.clear()  # The script has not asked for them, so they do not count as late loads.
            for batch in batches:
                batch.compute()


@dataclass
class _Epoch:
    """One pass of an iterator over its sampler.

    Attributes:
        requests: The batches that have been drawn, but not yielded.
        is_standard: Whether the iterator is one of PyTorch's own, and forms batches from lists of indices.
        may_be_random: Whether loading may draw random numbers. Otherwise seeding would take longer than loading.
        stream: A number that distinguishes the random numbers of the training epochs that begin in the same step, or
            None before the first seeded batch.
        reader_id: The thread that has taken the latest batch, or None if it had turned gradients off.
    """

    key: object
    source: _Source
    first_pass: int
    first_step: int
    requests: deque[_Request]
    is_standard: bool
    may_be_random: bool
    length: int | None = None
    stream: int | None = None
    reader_id: int | None = None
    yielded: deque[object] = field(default_factory=lambda: deque(maxlen=MAX_READ_AHEAD))  # Indices, latest first.

    @property
    def is_next_deferred(self) -> bool:
        return bool(self.requests) and self.requests[0].is_deferred

    def loads_here(self, loader: LoaderEpoch) -> bool:
        """Return whether the iterator is a standard one without processes."""
        return self.is_standard and not loader.num_processes

    def count_batches(self, loader: LoaderEpoch) -> int:
        if self.length is None:
            self.length = loader.count_batches()
        return self.length

    def may_draw(self, loader: LoaderEpoch, loop: Loop | None) -> bool:
        """Return whether the next indices are due, or can be drawn early without an effect on the script."""
        window, number = loader.prefetch_window, loader.num_yielded + len(self.requests)
        if not window or len(self.requests) < window:
            return True
        if loop is None or not loop.may_skip or len(self.requests) >= MAX_PREFETCH_WINDOWS * window:
            return False
        # A sampler runs further code at its end, which it may reach with the last batch.
        if not _has_fixed_order(loader.sampler) or number + 1 >= self.count_batches(loader):
            return False
        # A batch whose owner is still unknown would be loaded. A later skip shows that the server has decided.
        distance = self.first_pass + number - loop.position.total_passes
        return any(map(loop.will_skip, range(distance, distance + window)))


def _has_fixed_order(sampler: object) -> bool:
    """Return whether a sampler is known to use no generator of the script between its first and its last batch."""
    if isinstance(sampler, RandomSampler) and (sampler.replacement or len(sampler) > len(sampler.data_source)):
        return False
    return type(sampler).__module__.partition(".")[0] in ("torch", "accelerate", "transformers")


def _call_for_script(load: Callable[[Any], Any], loader: LoaderEpoch) -> Any:
    with script_clock.running:
        return load(loader.iterator)


def _can_load_samples(loader: LoaderEpoch) -> bool:
    """Return whether `_load_batch` takes any list of indices, and loads it in a process that the dataset expects."""
    return loader.forms_batches and (not loader.num_processes or loader.has_running_processes)


def _iter_attributes(dataset: object) -> Iterator[dict[str, Any]]:
    """Yield the attributes of a dataset, and of the datasets that it wraps."""
    attributes = getattr(dataset, "__dict__", {})
    yield attributes
    for part in (attributes.get("dataset"), *attributes.get("datasets", ())):
        if part is not None:
            yield from _iter_attributes(part)


def _load_unless_stateful(loader: LoaderEpoch, indices: Any, seed: int) -> Any:
    """Return a batch, or None for a dataset with an iterator or a counter, whose samples the loop would then miss."""
    fields = [(owner, *item) for owner in _iter_attributes(loader.dataset) for item in owner.items()]
    if any(isinstance(value, Iterator) for _, _, value in fields):
        return None
    batch = _load_batch(loader, indices, seed)
    for owner, name, value in fields:
        if isinstance(value, int) and owner.get(name) != value:
            owner[name] = value
            batch = None
    return batch


def _load_batch(loader: LoaderEpoch, indices: Any, seed: int = 0) -> Any:
    """Load a batch out of turn, in one of the loader's processes if they are running. The seed 0 is a random one."""
    seed = seed or secrets.randbits(32)
    if loader.has_running_processes:
        return loader.load_late(_Request(indices, seed), -seed)
    return call_seeded(seed, loader.make_fetcher(), indices)


class BatchLoading:
    """Patches all `DataLoader` iterators until `patches` is closed, and records their batches in `batches`.

    Args:
        get_loop: Returns the script's loop if it has started and runs in the calling thread, and otherwise None.
    """

    def __init__(self, patches: Patches, batches: LoadedBatches, get_loop: Callable[[], Loop | None]) -> None:
        self._batches = batches
        self._get_loop = get_loop
        self._epochs: WeakKeyDictionary[Any, _Epoch] = WeakKeyDictionary()
        self._sources: WeakKeyDictionary[object, dict[CallSite, _Source]] = WeakKeyDictionary()  # By sampler.
        self._streams: defaultdict[int, dict[object, int]] = defaultdict(dict)  # By the first step of their epochs.
        patches.callback(self._request_deferred)
        if not LOADER_CONTROL.obstacle:
            patches.wrap(NEXT_INDICES, self._on_next_indices)
            patches.wrap(NEXT_BATCH, self._on_next_batch)

    def _count_passes(self) -> int:
        """Return the calling thread's training passes, also before joining, which overflows may delay."""
        loop = self._get_loop()
        return loop.position.total_passes if loop else self._batches.early_passes[threading.get_ident()]

    def find_datasets(self) -> list[DatasetReader]:
        """Return the datasets of the open epochs from which the calling thread takes its training batches."""
        own = [iterator for iterator, epoch in self._epochs.items() if epoch.reader_id == threading.get_ident()]
        loaders = filter(_can_load_samples, map(LoaderEpoch, own))
        return [DatasetReader(len(loader.dataset), partial(_load_unless_stateful, loader)) for loader in loaders]

    def _find_epoch(self, loader: LoaderEpoch) -> _Epoch | None:
        """Return what is known about the loader's epoch, or None if the indices do not tell what it will yield."""
        epoch = self._epochs.get(loader.iterator)
        if epoch is not None and epoch.key is loader.key:
            return epoch
        dataset = loader.dataset
        is_map = isinstance(dataset, Sized) and not isinstance(dataset, IterableDataset)
        if not (is_map and loader.is_in_order):
            return None

        site = tuple(line for line in call_site() if line[0] != torch.utils.data.dataloader.__file__)
        source = _Source()
        with suppress(TypeError):  # The sampler may be a list.
            source = self._sources.setdefault(loader.index_sampler, {}).setdefault(site, source)
        source.release_processes(loader)  # The script may have left the previous epoch early.

        # The epoch may be older than the patch.
        first_pass = self._count_passes() - loader.num_yielded
        requests = deque([_Request()] * (loader.num_requested - loader.num_yielded))
        first_step = loop.position.steps_taken if (loop := self._get_loop()) else 0
        if loop is not None and torch.is_grad_enabled() and not loader.num_requested:
            loop.epoch_starts.on_epoch(first_step, len(dataset))
        is_standard = loader.is_standard and loader.forms_batches
        may_be_random = type(dataset) not in (Tensor, TensorDataset) or loader.collate is not default_collate
        epoch = self._epochs[loader.iterator] = _Epoch(
            loader.key, source, first_pass, first_step, requests, is_standard, may_be_random
        )
        return epoch

    def _on_next_indices(self, draw: Callable[[Any], Any], iterator: Any) -> object:
        loader = LoaderEpoch(iterator)
        epoch = self._find_epoch(loader)
        if epoch is None:
            return draw(iterator)
        if epoch.requests and epoch.loads_here(loader):  # `_load_here` has drawn them.
            return epoch.requests[0].indices
        loop = self._get_loop()
        if not epoch.may_draw(loader, loop):
            raise StopIteration  # The iterator then loads nothing, and `_load_unless_deferred` asks again.

        request = self._add_request(loader, epoch, loop, draw(iterator))
        if request.is_deferred:
            raise StopIteration
        # A loader's process seeds its generators from the request.
        return request if request.seed and loader.num_processes else request.indices

    def _add_request(self, loader: LoaderEpoch, epoch: _Epoch, loop: Loop | None, indices: Any) -> _Request:
        """Decide how a batch is loaded. The sampler draws the indices of all batches, to keep their order."""
        number, source = loader.num_yielded + len(epoch.requests), epoch.source
        request = _Request(indices)
        if source.is_training and epoch.is_standard and hasattr(indices, "__len__"):
            # The first batch shows whether the epoch has other shapes, and Lightning's loop may have to compute it.
            can_defer = number > 0 and source.is_checked and not source.obstacle and len(indices) == source.size
            is_deferred = (
                can_defer
                and loop is not None
                and loop.will_skip(epoch.first_pass + number - loop.position.total_passes)
            )
            request = _Request(indices, self._choose_seed(loader, epoch, number, indices), is_deferred)
        epoch.requests.append(request)
        return request

    def _choose_seed(self, loader: LoaderEpoch, epoch: _Epoch, number: int, indices: Any) -> int:
        """Return the seed with which every machine loads the epoch's batch of this `number`."""
        if epoch.stream is None:
            # Two loaders may read the same indices side by side, to get two views of each sample. Their augmentation
            # differs, unless the script has given their processes equal seeds, as for images and their masks.
            origin = loader.base_seed if loader.num_processes else object()
            streams = self._streams[epoch.first_step]
            epoch.stream = streams.setdefault(origin, len(streams))
        if not epoch.may_be_random:
            return 1
        batch_key = torch.initial_seed(), epoch.first_step, epoch.stream, number, digest_indices(indices)
        return 1 + hash(batch_key) % (2**32 - 1)  # NumPy takes 32 bits, and 0 stands for no seed.

    def _on_next_batch(self, load: Callable[[Any], Any], iterator: Any) -> Any:
        loader = LoaderEpoch(iterator)
        batches, epoch, loop = self._batches, self._find_epoch(loader), self._get_loop()
        batches.dataset = loader.dataset
        if epoch is None:
            request, batch = _Request(), load(iterator)
        else:
            with script_clock.paused:
                request, batch = self._take_batch(load, loader, epoch, loop)
            epoch.reader_id = threading.get_ident() if torch.is_grad_enabled() else None
        batches.has_loaded |= torch.is_grad_enabled()
        if loop is not None and torch.is_grad_enabled():
            batches.batch = batch
            batches.samples = batches.position = None
            if epoch is not None:
                reload = partial(_load_batch, loader)
                epoch.yielded.appendleft(request.indices)
                num_ahead = max(0, epoch.first_pass + loader.num_yielded - 1 - loop.position.total_passes)
                next_indices = epoch.yielded[num_ahead] if num_ahead < len(epoch.yielded) else None
                batches.samples = SampleSelection(
                    request.indices,
                    len(loader.dataset),
                    reload,
                    next_indices,
                    begins_epoch=loader.num_yielded == 1,
                )
                if length := epoch.count_batches(loader):
                    batches.position = loader.num_yielded - 1, length
                    batches.first_pass = epoch.first_pass
        return batch

    def _take_batch(
        self, load: Callable[[Any], Any], loader: LoaderEpoch, epoch: _Epoch, loop: Loop | None
    ) -> tuple[_Request, Any]:
        """Return the epoch's next request, and its batch or a stand-in for that batch."""
        if loader.num_yielded and not epoch.source.is_training:
            epoch.source.is_training = self._count_passes() > epoch.first_pass
        started_s = time.perf_counter()
        if epoch.loads_here(loader):
            request, batch = self._load_here(load, loader, epoch, loop)
        else:
            request, batch = self._load_unless_deferred(load, loader, epoch)
        reload = partial(_load_batch, loader, request.indices, request.seed)
        if request.is_deferred:
            return request, epoch.source.make_stand_in(reload, needs_processes=loader.num_processes > 0)
        if request.seed and loop is not None and loop.may_skip:
            if (splitter := loop.splitter) is not None and not epoch.source.obstacle:
                splitter.tell(lambda work: work.timer.record_loading(time.perf_counter() - started_s))
            epoch.source.learn_from(loader, batch, len(request.indices), reload)
            loop.skipping_cost.loading = epoch.source.obstacle or loop.skipping_cost.loading
        return request, batch

    def _load_here(
        self, load: Callable[[Any], Any], loader: LoaderEpoch, epoch: _Epoch, loop: Loop | None
    ) -> tuple[_Request, Any]:
        """Return the next request of an iterator without processes, and its batch unless that is deferred."""
        with script_clock.running:
            indices = loader.draw()
        request = self._add_request(loader, epoch, loop, indices)
        try:
            if request.is_deferred:
                loader.skip()
                return request, None
            if request.seed and epoch.may_be_random:
                return request, call_seeded(request.seed, partial(_call_for_script, load), loader)
            return request, _call_for_script(load, loader)
        finally:
            epoch.requests.clear()

    def _load_unless_deferred(
        self, load: Callable[[Any], Any], loader: LoaderEpoch, epoch: _Epoch
    ) -> tuple[_Request, Any]:
        requests, batch = epoch.requests, None
        if not requests:  # An iterator with processes draws ahead, so its epoch is over.
            epoch.source.release_processes(loader)
        try:
            if not epoch.is_next_deferred:
                batch = _call_for_script(load, loader)
        except StopIteration:
            if not epoch.is_next_deferred:
                raise
        finally:
            request = requests.popleft() if requests else _Request()
            if request.is_deferred:
                loader.skip()
            num_drawn = -1
            while len(requests) > num_drawn and loader.num_free_slots:
                num_drawn = len(requests)
                loader.prefetch()
        return request, batch

    def _request_deferred(self) -> None:
        """Let the iterators load their deferred batches after all, because the script may continue to use them."""
        for iterator, epoch in self._epochs.items():
            if deferred := [request.indices for request in epoch.requests if request.is_deferred]:
                loader = LoaderEpoch(iterator)
                loader.put_back(deferred)
                for _ in range(loader.num_free_slots):
                    loader.prefetch()
        self._sources.clear()
        self._get_loop = lambda: None  # The session keeps `find_datasets`, which must not keep the loop's model alive.
