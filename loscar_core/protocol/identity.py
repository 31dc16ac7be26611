"""Identities of workers and of their processes.

An incarnation is the 16-byte ID of one worker process. If the worker has a secret, the first 12 bytes are derived from
it and form the worker ID, which stays the same when the worker restarts from its checkpoint.
"""

from __future__ import annotations

import hashlib

from loscar_core.errors import MalformedMessageError

INCARNATION_BYTES = 16
OWNED_INCARNATION_PREFIX = b"\xf0OWN"
"""Prefix of incarnations that only the worker with the right secret can use (R10)."""


def make_incarnation(secret: bytes, nonce: bytes) -> bytes:
    """A new incarnation of the worker with this secret.

    All members know all incarnations. Only the secret proves who owns one, also to a server that lost its state. All
    incarnations from one saved state belong to the same worker, see `worker_of`.

    Args:
        nonce: 4 random bytes, or 16 without a secret.
    """
    return OWNED_INCARNATION_PREFIX + hashlib.sha256(secret).digest()[:8] + nonce[:4] if secret else nonce


def worker_id_of(incarnation: bytes) -> bytes:
    """The part that all incarnations of one worker share."""
    return incarnation[:-4] if incarnation.startswith(OWNED_INCARNATION_PREFIX) else incarnation


def owns_incarnation(secret: bytes, incarnation: bytes) -> bool:
    """Whether the incarnation was made with this secret."""
    return incarnation.startswith(OWNED_INCARNATION_PREFIX) and incarnation == make_incarnation(
        secret, incarnation[-4:]
    )


def require_owner(secret: bytes, incarnation: bytes) -> None:
    """Raises MalformedMessageError if an incarnation needs a secret and this is not it."""
    if incarnation.startswith(OWNED_INCARNATION_PREFIX) and not owns_incarnation(secret, incarnation):
        raise MalformedMessageError("an incarnation that is another worker's")
