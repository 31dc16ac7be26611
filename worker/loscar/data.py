"""A machine's share of a data set, as the batch sampler of a `DataLoader`.

The training thread takes numbers and says what is trained; the event loop tells the server with its heartbeats, and
brings more. The server never sees data.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Any

from loscar._sync.background import ConnectionRunner
from loscar._sync.base_session import BaseSession
from loscar_core.data.cursor import DataCursor
from loscar_core.data.ranges import UNBOUNDED_STOP, DataAssignment, SampleRange, sample_indices
from loscar_core.errors import ConfigError
from loscar_core.selection.permutation import MAX_DOMAIN

ASSIGNMENT_TIMEOUT_S = 5.0
"""How long training waits for the server's numbers before it chooses its own."""

POLL_INTERVAL_S = 0.1
MAX_NAME_LENGTH = 200


class AssignedBatchSampler:
    """The batches of a data set that this machine trains, for `DataLoader(…, batch_sampler=…)`.

    A pass ends with the run's epoch, when the machines have begun to train all of it. The batches are lists of indices,
    in an order that differs in each epoch; only its last ones may be short. Made by `Session.batch_sampler`.

    Attributes:
        batch_size: samples in a batch.
        drop_last: False; some libraries look.
    """

    drop_last = False

    def __init__(self, session: BaseSession, runner: ConnectionRunner, cursor: DataCursor, batch_size: int) -> None:
        self.batch_size = batch_size
        self._session, self._background, self._share = session, runner, cursor

    @property
    def epoch(self) -> int:
        """The run's epoch that the loader has come to, from 0 on; -1 before. A slow machine may skip some."""
        return self._share.epoch

    def __len__(self) -> int:
        """The number of batches in an epoch of the whole run, of which this machine gets a part."""
        return -(-self._share.spec.length // self.batch_size)

    def __iter__(self) -> Iterator[list[int]]:
        return self._pass()

    def iter_across_epochs(self, num_batches: int, num_unassigned: int) -> Iterator[list[int]]:
        """So many full batches, wherever the run's epochs end. See `DataCursor.begin_pass` for the others."""
        yield from self._pass(num_batches, across_epochs=True, external_batches=num_unassigned)
        with self._background.connection.data_cursors.condition:
            self._share.end_pass()

    def _pass(self, most: int = UNBOUNDED_STOP, **kind: Any) -> Iterator[list[int]]:
        share, told = self._share, self._share.spec
        with self._background.connection.data_cursors.condition:
            own = share.begin_pass(batch_size=self.batch_size, **kind)
        for given in range(most):
            if given and self._session.finished:
                return
            if own != share.num_passes:
                raise ConfigError(f"two loaders read the data set {told.name!r} at a time").with_hint(
                    "give each loader batches of its own: session.batches(…, name=…)"
                )
            numbers = self._take()
            if not numbers:
                return
            yield [index for each in numbers for index in sample_indices(each, told.length, told.seed)]

    def iter_items(self) -> Iterator[int]:
        """One pass over whole units: each is trained once the next one is asked for."""
        for [unit] in self:
            yield unit
            with self._background.connection.data_cursors.condition:
                self._share.mark_trained(1)

    def _take(self) -> list[SampleRange]:
        """The next batch. Waits only if the server has not answered in time."""
        session, background, started = self._session, self._background, time.monotonic()
        shares, waited = background.connection.data_cursors, False
        while True:
            background.communicator.mailbox.raise_if_failed()
            with shares.condition:
                found = self._share.next_batch()
                if self._share.should_request_more():
                    background.send_heartbeat()
                if found is None:
                    patient = time.monotonic() < started + ASSIGNMENT_TIMEOUT_S and not session.finished
                    if patient and background.connection.connected:
                        waited = True
                        shares.condition.wait(POLL_INTERVAL_S)
                    else:
                        self._share.assign_offline()
            if found is not None:
                if waited:
                    session.record_wait(time.monotonic() - started)
                return found


def make_dataset_spec(name: str, length: int, batch_size: int, seed: int, *, units: bool) -> DataAssignment:
    """What all workers have to say alike. Raises ConfigError for numbers that make no sense."""
    for what, value, least, most in (
        ("a data set's length", length, 1, MAX_DOMAIN),
        ("batch_size", batch_size, 1, MAX_DOMAIN),
        ("seed", seed, 0, (1 << 64) - 1),
    ):
        if not isinstance(value, int) or not least <= value <= most:
            raise ConfigError(f"{what} is {value!r}: it must be a whole number from {least} to {most}")
    if not name or not name.isprintable() or len(name) > MAX_NAME_LENGTH:
        raise ConfigError(f"a data set's name must be 1 to {MAX_NAME_LENGTH} printable characters, not {name!r}")
    return DataAssignment(name, length, seed, units)
