"""The token of a server on a loopback address, which admits only the account that started it.

That account has a secret key in a private file, and the key never travels. Each server process publishes a random
challenge, and its token is the challenge signed with the key. A listener that takes over the server's port therefore
receives no token that a running server accepts. proto/SPEC.md specifies the exchange.
"""

from __future__ import annotations

import asyncio
import hmac
import secrets

import grpc

from loscar_core.errors import AuthenticationError, ConnectError
from loscar_core.system.port_owner import PortOwner, find_port_owner
from loscar_core.system.private_files import read_owner_key
from loscar_proto.rpc.address import parse_address
from loscar_proto.rpc.errors import from_rpc_error

HEALTH_CHECK_METHOD = "/grpc.health.v1.Health/Check"
CHALLENGE_HEADER = "loscar-challenge"
"""The trailing metadata in which the reply to a health check without a token has the challenge."""


def sign_challenge(key: bytes, challenge: str) -> str:
    """Return the token of the server that has published `challenge`."""
    return hmac.new(key, f"challenge {challenge}".encode(), "sha256").hexdigest()


class OwnerToken(str):
    """A new token for one server process, given the result of `load_or_create_owner_key`.

    Attributes:
        challenge: The public text from which a client with the key computes the token.
        dashboard_token: A token that opens only the dashboard. It outlasts the process, so that an open page does too.
    """

    challenge: str
    dashboard_token: str

    def __new__(cls, key: bytes) -> OwnerToken:
        challenge = secrets.token_hex(16)
        token = super().__new__(cls, sign_challenge(key, challenge))
        token.challenge = challenge
        token.dashboard_token = hmac.digest(key, b"dashboard", "sha256")[:16].hex()
        return token


async def find_owner_token(channel: grpc.aio.Channel, target: str, timeout_s: float, *, trusts_any: bool) -> str | None:
    """Return the token for this account's server at a loopback address, or None if it has no challenge or no key.

    Args:
        channel: A channel to `target`, which is HOST:PORT. A proxy of this account may listen there.
        trusts_any: Whether the caller may go on without a token if another account listens at `target`.

    Raises:
        ConnectError: No server answers.
        AuthenticationError: Another account listens at `target`, or the server's certificate is not trusted.
    """
    call = channel.unary_unary(HEALTH_CHECK_METHOD)(b"", timeout=timeout_s)
    try:
        await call
    except grpc.RpcError as error:
        # Another implementation of the server may lack the health service, and a busy one may refuse the check.
        if error.code() not in (grpc.StatusCode.UNIMPLEMENTED, grpc.StatusCode.RESOURCE_EXHAUSTED):
            raise from_rpc_error(error, target) from None

    # Another account's listener could pass on the challenge of a real server, or ask a worker for its model.
    owner = await asyncio.to_thread(find_port_owner, *parse_address(target, "server"))
    if owner is not PortOwner.THIS_ACCOUNT:
        if trusts_any:
            return None
        if owner is PortOwner.NOBODY:
            raise ConnectError(f"{target}: no process of this machine listens there anymore")
        raise AuthenticationError(f"another account listens on {target}; nothing was sent to it").with_hint(
            "start your server on another port. To use that account's run, pass its join URL or its token, or "
            "--insecure if it has neither"
        )

    challenge = dict(tuple(await call.trailing_metadata() or ())).get(CHALLENGE_HEADER)
    key = None if challenge is None else await asyncio.to_thread(read_owner_key)
    return None if key is None else sign_challenge(key, str(challenge))
