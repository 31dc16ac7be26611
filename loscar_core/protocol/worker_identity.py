"""Identities of workers and of their processes.

An incarnation is the 16-byte ID of one worker process. If the worker has a secret, the first 12 bytes are derived from
it and form the worker ID, which stays the same when the worker restarts from its checkpoint.
"""

from __future__ import annotations

import hashlib

from loscar_core.errors import MalformedMessageError

INCARNATION_ID_BYTES = 16
SECRET_DERIVED_ID_PREFIX = b"\xf0OWN"
"""Prefix of the incarnations that are derived from a secret. Only a worker with that secret may use them."""


def make_incarnation_id(secret: bytes, nonce: bytes) -> bytes:
    """Return a new incarnation: the 16-byte ID of one process of a worker.

    Incarnations are public within a run, so only the secret proves ownership. The proof needs no stored state, and thus
    also works on a restarted server.

    Args:
        secret: The worker's secret, which is saved in its checkpoint; may be empty.
        nonce: Random bytes. With a secret the first 4 are used; without one, all 16 become the incarnation.
    """
    return SECRET_DERIVED_ID_PREFIX + hashlib.sha256(secret).digest()[:8] + nonce[:4] if secret else nonce


def worker_id_of(incarnation: bytes) -> bytes:
    """Return the worker ID: the prefix of `incarnation` that all processes of one worker share."""
    return incarnation[:-4] if incarnation.startswith(SECRET_DERIVED_ID_PREFIX) else incarnation


def is_id_derived_from_secret(secret: bytes, incarnation: bytes) -> bool:
    return incarnation.startswith(SECRET_DERIVED_ID_PREFIX) and incarnation == make_incarnation_id(
        secret, incarnation[-4:]
    )


def verify_incarnation_secret(secret: bytes, incarnation: bytes) -> None:
    """Raise MalformedMessageError if `incarnation` was derived from a secret other than `secret`."""
    if incarnation.startswith(SECRET_DERIVED_ID_PREFIX) and not is_id_derived_from_secret(secret, incarnation):
        raise MalformedMessageError("the incarnation belongs to another worker")
