"""Decodes what a server has sent, for tests that expect no batches."""

from __future__ import annotations

from loscar_core.errors import MalformedMessageError
from loscar_core.protocol import messages as m
from loscar_proto.convert.messages import decode_server_messages


def decode_server_message(data: bytes) -> m.ServerMessage:
    """Parse a serialized `ServerMessage`. Raises `MalformedMessageError` if it is invalid or is a batch."""
    first, *others = decode_server_messages(data)
    if others:
        raise MalformedMessageError(f"expected one message, got a batch of {1 + len(others)}")
    return first
