"""Tells streams that advance a worker from streams that only repeat the transfers of earlier ones."""

from __future__ import annotations


class TransferMonitor:
    """Counts a worker's advances in the protocol. Bytes that the receiver has to discard are no advance.

    A worker learns how much of an upload has arrived only from the offset at which it resumes. An upload therefore
    counts when it begins, unless it begins where the previous one did.

    Attributes:
        num_advances: A counter that increases with every advance.
        is_uploading: Whether the current stream has begun an upload that is not known to be complete.
    """

    def __init__(self) -> None:
        self.num_advances = 0
        self.is_uploading = False
        self._upload_start: tuple[int, int] | None = None
        self._downloaded = 0

    def on_new_stream(self) -> None:
        self.is_uploading = False

    def on_upload(self, round_: int, offset: int) -> None:
        """Record that the upload of a contribution, or with round 0 of a model, begins after `offset` values."""
        self.num_advances += (round_, offset) != self._upload_start
        self.is_uploading = True
        self._upload_start = round_, offset

    def on_download_interrupted(self, filled: int) -> None:
        """Record that a catch-up was interrupted after `filled` values or replayed rounds."""
        self.num_advances += filled > self._downloaded
        self._downloaded = filled

    def on_new_global_model(self) -> None:
        """Record that a round or a catch-up has changed the worker's replica."""
        self.num_advances += 1
        self.is_uploading = False
        self._downloaded = 0
