"""Decides when a worker reconnects and when it gives up, and logs the failures. It runs on the I/O thread."""

from __future__ import annotations

import logging
import random
import time
from collections.abc import Sequence

from loscar_core.errors import ConnectError, LoscarError, RejectedError, ServerLostError
from loscar_proto.rpc.address import is_private, parse_address

log = logging.getLogger("loscar.worker")

_JITTER = random.Random()
"""A separate generator, so that reconnecting does not change the random numbers of the training loop."""

INITIAL_BACKOFF_S = 0.25
MAX_BACKOFF_S = 10.0


class RetryPolicy:
    """Decides how long to wait between connection attempts and when to give up, and logs the failures.

    Attributes:
        num_connections: Number of streams on which a server has accepted the worker.
    """

    def __init__(self, connect_timeout_s: float, server_timeout_s: float) -> None:
        self.num_connections = 0
        self._connect_timeout_s = connect_timeout_s
        self._server_timeout_s = server_timeout_s
        self._logged_error: type[LoscarError] | None = None
        self.restart()

    def restart(self) -> None:
        """Start the timeout and the backoff from the beginning."""
        self._started_s = time.monotonic()
        self._backoff_s = INITIAL_BACKOFF_S

    def on_connected(self) -> None:
        self.num_connections += 1
        self._logged_error = None
        if self.num_connections > 1:
            log.warning("connected again")  # At the same level as the message about the lost connection.

    @property
    def remaining_s(self) -> float:
        """Seconds until the worker gives up."""
        return self._started_s + self._timeout_s - time.monotonic()

    @property
    def _timeout_s(self) -> float:
        return self._server_timeout_s if self.num_connections else self._connect_timeout_s

    def on_failure(self, cause: LoscarError, target: str, servers: Sequence[str]) -> float:
        """Log a failed attempt at `target` unless it repeats the last one, and return the seconds until the next.

        Raises:
            LoscarError: If the timeout has expired.
        """
        addresses = ", ".join(servers)
        timeout_s = self._timeout_s
        remaining_s = self.remaining_s
        if self.num_connections:
            if remaining_s <= 0:
                raise ServerLostError(f"no server at {addresses} for {timeout_s:g} s: {cause}")
            if self._logged_error is None:
                log.warning("connection to %s lost (%s): training continues while reconnecting", target, cause)
            elif self._logged_error is not type(cause):
                log.warning("cannot reconnect to %s yet (%s): training continues while reconnecting", target, cause)
        else:
            was_rejected = isinstance(cause, RejectedError)
            if remaining_s <= 0:
                if was_rejected:
                    raise cause
                error = ConnectError(f"no server at {addresses} within {timeout_s:g} s: {cause}")
                is_private_target = all(is_private(parse_address(text, "server")[0]) for text in target.split(","))
                if is_private_target and cause.hint == ConnectError.hint:
                    raise error.with_hint(
                        f"check that the server runs; {target} is a private address, so from another network you "
                        "need a VPN, or a server that was started with --advertise PUBLIC_HOST"
                    )
                raise error.with_hint(cause.hint)
            if self._logged_error is None:
                problem = "not accepted by the server at" if was_rejected else "no server at"
                log.warning("%s %s yet (%s): trying for %g s", problem, addresses, cause, timeout_s)
        self._logged_error = type(cause)
        delay_s = min(self._backoff_s * _JITTER.uniform(0.5, 1.5), remaining_s)
        self._backoff_s = min(MAX_BACKOFF_S, self._backoff_s * 2)
        return delay_s
