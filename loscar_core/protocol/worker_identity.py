"""Identities of workers and of their processes.

An incarnation is the 16-byte ID of one worker process. If the worker can restart from a checkpoint, the first 12 bytes
form the worker ID, which all of its processes share.
"""

from __future__ import annotations

INCARNATION_ID_BYTES = 16
WORKER_ID_BYTES = 12
RESUMABLE_ID_PREFIX = b"\xf0OWN"
"""Prefix of the incarnations that contain a worker ID. The worker ID of any other incarnation is that incarnation."""


def make_incarnation_id(nonce: bytes) -> bytes:
    """Return the incarnation of the first process of a new worker, from at least 12 random bytes."""
    return (RESUMABLE_ID_PREFIX + nonce)[:INCARNATION_ID_BYTES]


def worker_id_of(incarnation: bytes) -> bytes:
    """Return the worker ID: the prefix of `incarnation` that all processes of one worker share."""
    return incarnation[:WORKER_ID_BYTES] if incarnation.startswith(RESUMABLE_ID_PREFIX) else incarnation
