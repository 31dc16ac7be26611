"""The framing of the messages between a worker and a server, within one gRPC call.

Large messages travel in fragments, so that heartbeats can pass them. Each side confirms what it has received, so that
the sender does not fill the buffers of a slow tunnel.

The state machines notice none of this. See "Streams" in proto/SPEC.md.
"""

from __future__ import annotations

from typing import NamedTuple

from google.protobuf.message import DecodeError

from loscar_core.errors import MalformedMessageError
from loscar_proto._generated import parameter_server_pb2 as pb
from loscar_proto.rpc.flow_control import MIN_RECEIPT_BYTES, Receipt
from loscar_proto.rpc.outbox import Outbox, encode_frame

RECEIPTS_HEADER = "loscar-receipts", "1"
"""The metadata with which a worker announces that it sends and expects receipts."""


MAX_ASSEMBLED_BYTES = 32 << 20
"""Size limit of a message that arrives in fragments."""

_FRAME_TAG = encode_frame(pb.Frame())[:1]
"""First byte of a gRPC message that holds a `Frame`. Testing it avoids parsing large messages twice."""

_RECEIPT_TAG = pb.Frame(receipt=pb.Receipt()).SerializeToString()[:1]
"""First byte of a `Frame` with a receipt. Such a frame is so short that a single byte before it holds its length."""


class Arrival(NamedTuple):
    """What one gRPC message has brought.

    Attributes:
        message: A complete serialized message for the state machine, or None.
        has_advanced: Whether a transfer in either direction has advanced, as opposed to an exchange of heartbeats.
    """

    message: bytes | None = None
    has_advanced: bool = False


class Stream:
    """One end of a stream. It sends through `outbox`, and turns the gRPC messages that arrive into whole messages.

    Attributes:
        partial_message: The fragments of the message that is arriving, or None between two messages.
    """

    def __init__(self, outbox: Outbox) -> None:
        self.outbox = outbox
        self.partial_message: bytearray | None = None

    def receive(self, data: bytes) -> Arrival:
        """Process a gRPC message. Raises MalformedMessageError if it is invalid."""
        if not (data.startswith(_FRAME_TAG) and data[2:3] == _RECEIPT_TAG and data[1] < 0x80):
            return self._receive_data(data)
        end = 2 + data[1]
        receipt = _parse_frame(data[:end], "receipt").receipt
        has_advanced = self.outbox.on_receipt(Receipt(receipt.received_bytes, receipt.timestamp_ns))
        arrival = self._receive_data(data[end:]) if len(data) > end else Arrival()
        return Arrival(arrival.message, has_advanced or arrival.has_advanced)

    def _receive_data(self, data: bytes) -> Arrival:
        if data.startswith(_FRAME_TAG):
            return self._add_fragment(_parse_frame(data, "fragment").fragment)
        self.outbox.on_received(len(data))
        return Arrival(data)

    def _add_fragment(self, fragment: pb.Fragment) -> Arrival:
        data = fragment.data
        message = bytearray() if fragment.is_first else self.partial_message
        if message is None:
            raise MalformedMessageError("received a fragment of a message that has not begun")
        if len(message) + len(data) > MAX_ASSEMBLED_BYTES:
            raise MalformedMessageError(f"a message must have at most {MAX_ASSEMBLED_BYTES} bytes")
        message += data
        self.outbox.on_received(len(data))
        self.partial_message = None if fragment.is_last else message
        return Arrival(bytes(message) if fragment.is_last else None, has_advanced=len(data) >= MIN_RECEIPT_BYTES)


def _parse_frame(data: bytes, field: str) -> pb.Frame:
    try:
        frame = pb.ServerMessage.FromString(data).frame  # `WorkerMessage` has the same field.
    except DecodeError as error:
        raise MalformedMessageError(f"not a protocol message: {error}") from None
    if (fields := [descriptor.name for descriptor, _ in frame.ListFields()]) != [field]:
        raise MalformedMessageError(f"expected a frame with only the field {field!r}, got {fields}")
    return frame
