"""A machine's share of a data set, as the batch sampler of a `DataLoader`.

The training thread takes numbers and says what is trained; the event loop tells the server with its heartbeats, and
brings more. The server never sees data.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Any

from loscar._sync.background import Background
from loscar._sync.base_session import BaseSession
from loscar_core.data.cursor import Share
from loscar_core.data.ranges import ENDLESS, DataShare, Range, samples
from loscar_core.errors import ConfigError
from loscar_core.selection.permutation import MAX_DOMAIN

PATIENCE_S = 5.0
"""How long training waits for the server's numbers before it chooses its own."""

SLICE_S = 0.1
MAX_NAME = 200


class Batches:
    """The batches of a data set that this machine trains, for `DataLoader(…, batch_sampler=…)`.

    A pass ends with the run's epoch, when the machines have begun to train all of it. The batches are lists of indices,
    in an order that differs in each epoch; only its last ones may be short. Made by `Session.batches`.

    Attributes:
        batch_size: samples in a batch.
        drop_last: False; some libraries look.
    """

    drop_last = False

    def __init__(self, session: BaseSession, background: Background, share: Share, batch_size: int) -> None:
        self.batch_size = batch_size
        self._session, self._background, self._share = session, background, share

    @property
    def epoch(self) -> int:
        """The run's epoch that the loader has come to, from 0 on; -1 before. A slow machine may skip some."""
        return self._share.epoch

    def __len__(self) -> int:
        """The number of batches in an epoch of the whole run, of which this machine gets a part."""
        return -(-self._share.told.length // self.batch_size)

    def __iter__(self) -> Iterator[list[int]]:
        return self._pass()

    def across_epochs(self, batches: int, others: int) -> Iterator[list[int]]:
        """So many full batches, wherever the run's epochs end. See `Share.begin` for the others."""
        yield from self._pass(batches, across=True, others=others)
        with self._background.connection.shares.changed:
            self._share.end()

    def _pass(self, most: int = ENDLESS, **kind: Any) -> Iterator[list[int]]:
        share, told = self._share, self._share.told
        with self._background.connection.shares.changed:
            own = share.begin(size=self.batch_size, **kind)
        for given in range(most):
            if given and self._session.finished:
                return
            if own != share.passes:
                raise ConfigError(f"two loaders read the data set {told.name!r} at a time").with_hint(
                    "give each loader batches of its own: session.batches(…, name=…)"
                )
            numbers = self._take()
            if not numbers:
                return
            yield [index for each in numbers for index in samples(each, told.length, told.seed)]

    def one_by_one(self) -> Iterator[int]:
        """One pass over whole units: each is trained once the next one is asked for."""
        for [unit] in self:
            yield unit
            with self._background.connection.shares.changed:
                self._share.trained(1)

    def _take(self) -> list[Range]:
        """The next batch. Waits only if the server has not answered in time."""
        session, background, started = self._session, self._background, time.monotonic()
        shares, waited = background.connection.shares, False
        while True:
            background.half.mailbox.raise_failure()
            with shares.changed:
                found = self._share.take()
                if self._share.is_short():
                    background.report_now()
                if found is None:
                    patient = time.monotonic() < started + PATIENCE_S and not session.finished
                    if patient and background.connection.connected:
                        waited = True
                        shares.changed.wait(SLICE_S)
                    else:
                        self._share.choose()
            if found is not None:
                if waited:
                    session.note_wait(time.monotonic() - started)
                return found


def data_set(name: str, length: int, size: int, seed: int, *, units: bool) -> DataShare:
    """What all workers have to say alike. Raises ConfigError for numbers that make no sense."""
    for what, value, least, most in (
        ("a data set's length", length, 1, MAX_DOMAIN),
        ("batch_size", size, 1, MAX_DOMAIN),
        ("seed", seed, 0, (1 << 64) - 1),
    ):
        if not isinstance(value, int) or not least <= value <= most:
            raise ConfigError(f"{what} is {value!r}: it must be a whole number from {least} to {most}")
    if not name or not name.isprintable() or len(name) > MAX_NAME:
        raise ConfigError(f"a data set's name must be 1 to {MAX_NAME} printable characters, not {name!r}")
    return DataShare(name, length, seed, units)
