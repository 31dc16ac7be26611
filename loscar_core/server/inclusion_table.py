"""Remembers each worker's last contribution that a round has included (rule R2 in proto/SPEC.md).

A worker whose connection has broken learns from its entry whether it has to send that progress again. The table is
neither replicated nor saved.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import NamedTuple

from loscar_core.protocol.messages import Hello

MIN_REMEMBERED_WORKERS = 1024
"""Number of departed worker processes whose entries the table keeps at least."""


class Inclusion(NamedTuple):
    """The `number` of a contribution, and a bitmap of its buckets that the round has not included."""

    number: int
    excluded_buckets: bytes = b""


class InclusionTable:
    """Maps the incarnations of the workers to their last included contributions.

    Args:
        max_workers: Maximum number of members.

    Attributes:
        entries: The entry of each incarnation, from the least to the most recently used.
    """

    def __init__(self, max_workers: int) -> None:
        self.entries: dict[bytes, Inclusion] = {}
        self._capacity = 2 * max_workers + MIN_REMEMBERED_WORKERS  # The open round may have former members too.

    def add_worker(self, hello: Hello, is_needed: Callable[[bytes], bool]) -> None:
        """Give a joining worker an entry. If the table is full, forget the oldest incarnation that is not needed."""
        # Another server may have included the last contribution of an unknown worker, which must not count twice.
        self.record({hello.incarnation: self.entries.get(hello.incarnation, Inclusion(hello.num_contributions))})
        if len(self.entries) > self._capacity:
            del self.entries[next(incarnation for incarnation in self.entries if not is_needed(incarnation))]

    def record(self, inclusions: Mapping[bytes, Inclusion]) -> None:
        """Replace the entries of these incarnations."""
        for incarnation, inclusion in inclusions.items():
            self.entries.pop(incarnation, None)
            self.entries[incarnation] = inclusion
