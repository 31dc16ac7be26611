"""The iroh address in a join URL, `iroh:KEY[@RELAY]`, which proto/SPEC.md specifies."""

from __future__ import annotations

import os
import re
from base64 import urlsafe_b64decode, urlsafe_b64encode
from dataclasses import dataclass

from loscar_core.errors import ConfigError

DIRECT = "direct"
RELAYED = "relayed"

_RELAY_HOST_PATTERN = r"[A-Za-z0-9.-]+(?::[0-9]{1,5})?"
IROH_ADDRESS_PATTERN = rf"iroh:[A-Za-z0-9_-]{{43}}(?:@(?:http:)?{_RELAY_HOST_PATTERN})?"


@dataclass(frozen=True, slots=True)
class IrohAddress:
    """The address of a server's iroh endpoint.

    Attributes:
        key: The endpoint's Ed25519 public key, 32 bytes.
        relay: URL of the server's own relay. None means the public relays. The endpoint then publishes its current
            relay under its key, so the address stays valid when it moves to another relay.
    """

    key: bytes
    relay: str | None

    @classmethod
    def parse(cls, text: str) -> IrohAddress:
        """Parse a text that matches `IROH_ADDRESS_PATTERN`."""
        key, _, relay = text.removeprefix("iroh:").partition("@")
        scheme = "http" if relay.startswith("http:") else "https"
        return cls(urlsafe_b64decode(f"{key}="), f"{scheme}://{relay.removeprefix('http:')}" if relay else None)

    def __str__(self) -> str:
        text = f"iroh:{urlsafe_b64encode(self.key).decode().rstrip('=')}"
        if self.relay is None:
            return text
        return f"{text}@{self.relay.removeprefix('https://').replace('//', '')}"


def read_relay_url() -> str | None:
    """Return the URL in `LOSCAR_RELAY`, or None if it is not set. Raises `ConfigError` if it is malformed."""
    url = os.environ.get("LOSCAR_RELAY", "").strip().removesuffix("/")
    if url and not re.fullmatch(f"https?://{_RELAY_HOST_PATTERN}", url):
        error = ConfigError(f"LOSCAR_RELAY must be https://HOST[:PORT] or http://HOST[:PORT], got {url!r}")
        raise error.with_hint("give the URL of your iroh relay, or unset the variable to use the public relays")
    return url or None
