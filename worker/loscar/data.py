"""A batch sampler for datasets that the server splits among the workers.

The server assigns only sample indices and never sees the data. The training thread consumes the indices, and the I/O
thread reports them and fetches more with its heartbeats.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Iterator

from loscar._sync.connection import Connection
from loscar._sync.model_sync import ModelSync
from loscar_core.data.sample_ranges import DataAssignment, SampleRange, sample_indices
from loscar_core.errors import ConfigError
from loscar_core.selection.permutation import MAX_DOMAIN

__all__ = ["AssignedBatchSampler"]

MAX_WAIT_FOR_SAMPLES_S = 5.0
"""How long the sampler waits for an assignment from the server before it picks samples by itself."""

POLL_INTERVAL_S = 0.1
MAX_NAME_LENGTH = 200


class AssignedBatchSampler:
    """Yields the batches that the server assigns to this worker. Create it with `Session.batch_sampler`.

    A batch is a list of sample indices. One iteration lasts until the current epoch of the run ends, which is when all
    samples are assigned to some worker. The order differs in each epoch, and only the last batches may be short.

    Attributes:
        batch_size: Number of samples in a full batch.
        drop_last: Always False. Some training libraries read this attribute.

    Example:
        >>> sampler = session.batch_sampler(len(dataset), batch_size=8)
        >>> len(sampler)
        4
        >>> for inputs, targets in torch.utils.data.DataLoader(dataset, batch_sampler=sampler):
        ...     session.step(train_step())
        >>> sampler.epoch >= 0
        True
    """

    drop_last = False

    def __init__(self, spec: DataAssignment, batch_size: int, connection: Connection, sync: ModelSync) -> None:
        self.batch_size = batch_size
        self._connection = connection
        self._sync = sync
        cursors = connection.data_cursors
        self._cursor = cursors.cursor_for_dataset(spec, batch_size)
        self._condition = cursors.condition

    @property
    def epoch(self) -> int:
        """Epoch of the run that the sampler has reached, from 0, or -1 at first. A slow worker may skip epochs."""
        return self._cursor.epoch

    def __len__(self) -> int:
        """Return the number of batches in one epoch for all workers together. This worker receives only some."""
        return (self._cursor.spec.length + self.batch_size - 1) // self.batch_size

    def __iter__(self) -> Iterator[list[int]]:
        cursor = self._cursor
        spec = cursor.spec
        with self._condition:
            pass_number = cursor.begin_loader_pass(self.batch_size)
        for num_yielded in itertools.count():
            if num_yielded and self._sync.finished:
                return
            if pass_number != cursor.num_passes:
                raise ConfigError(f"two loaders read the dataset {spec.name!r} at the same time").with_hint(
                    "give each loader its own sampler: session.batch_sampler(…, name=…)"
                )
            ranges = self._next_ranges()
            if not ranges:
                return
            yield [index for span in ranges for index in sample_indices(span, spec.length, spec.seed)]

    def iter_items(self) -> Iterator[int]:
        """Yield single indices for one epoch. An item counts as trained when the next one is requested."""
        for [index] in self:
            yield index
            with self._condition:
                self._cursor.mark_trained(1)

    def _next_ranges(self) -> list[SampleRange]:
        """Return the next batch as ranges of the shuffled dataset, waiting for the server if none are assigned."""
        started_s = time.perf_counter()
        has_waited = False
        while True:
            self._sync.mailbox.raise_if_failed()
            with self._condition:
                ranges = self._cursor.next_batch()
                if self._cursor.should_request_samples():
                    self._connection.request_heartbeat()
                if ranges is None:
                    timed_out = time.perf_counter() >= started_s + MAX_WAIT_FOR_SAMPLES_S
                    if timed_out or self._sync.finished or not self._connection.connected:
                        self._cursor.choose_samples_without_server()
                    else:
                        has_waited = True
                        self._condition.wait(POLL_INTERVAL_S)
            if ranges is not None:
                if has_waited:
                    self._sync.stats.record_wait(time.perf_counter() - started_s)
                return ranges


def make_dataset_spec(name: str, length: int, batch_size: int, seed: int, *, is_itemized: bool) -> DataAssignment:
    """Return the description of a dataset on which all workers must agree. Raises ConfigError for invalid values."""
    for argument, value, minimum, maximum in (
        ("length", length, 1, MAX_DOMAIN),
        ("batch_size", batch_size, 1, MAX_DOMAIN),
        ("seed", seed, 0, (1 << 64) - 1),
    ):
        if not isinstance(value, int) or not minimum <= value <= maximum:
            raise ConfigError(f"{argument} must be an integer from {minimum} to {maximum}, got {value!r}")
    if not name or not name.isprintable() or len(name) > MAX_NAME_LENGTH:
        raise ConfigError(f"a dataset's name must be 1 to {MAX_NAME_LENGTH} printable characters, got {name!r}")
    return DataAssignment(name, length, seed, is_itemized)
