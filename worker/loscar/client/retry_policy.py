"""Decides when a worker reconnects and when it gives up, and logs the failures. It runs on the I/O thread."""

from __future__ import annotations

import logging
import math
import random
import time
from collections.abc import Callable
from enum import Enum, auto

from loscar_core.errors import (
    AuthenticationError,
    ConnectError,
    JoinUrlRevokedError,
    LoscarError,
    MainWorkerPendingError,
    ModelMismatchError,
    ProxyError,
    RejectedError,
    RoundMismatchError,
    RunMismatchError,
    ServerLostError,
    VersionMismatchError,
)
from loscar_core.system.log_handler import KEY_FACT
from loscar_proto.rpc.address import explain_unreachable

log = logging.getLogger("loscar.worker")

_JITTER = random.Random()
"""A separate generator, so that reconnecting does not change the random numbers of the training loop."""

INITIAL_BACKOFF_S = 0.25
MAX_BACKOFF_S = 3.0
"""With its jitter, a pause stays below the default `--start-delay`, for which a restarted server awaits its workers."""

MAX_LOGGED_RECONNECTS = 3
QUIET_LOG_INTERVAL_S = 600.0
"""After this many cuts in a row, the log gets only one summary in each interval."""

MAX_FRUITLESS_STREAMS = 3
"""Number of streams without progress after which a worker that has not begun to train counts as never connected."""


BROKEN_CALLS_HINT = (
    "if a proxy limits the size or the duration of a call, remove that limit. If a tunnel or VPN drops large packets, "
    "lower its MTU to 1280 (docs/networking.md)"
)


class Attempt(Enum):
    """How far a connection attempt has come before it ended."""

    FAILED = auto()  # No server has accepted the worker.
    ACCEPTED = auto()  # A server has accepted it, but nothing has advanced.
    ADVANCED = auto()  # Its replica or a model transfer has advanced, or it had nothing to do.


class RetryPolicy:
    """Decides how long to wait between connection attempts and when to give up, and logs the failures.

    Only progress restarts the timeout and the backoff. A server that merely accepts the worker does not.

    Args:
        connect_timeout_s: Seconds to keep trying until a server first accepts the worker.
        server_timeout_s: Seconds to keep trying after the last progress.

    Attributes:
        num_connections: Number of streams on which a server has accepted the worker.
    """

    def __init__(
        self, connect_timeout_s: float, server_timeout_s: float, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self.num_connections = 0
        self.expects_loss = False  # The server may exit after the end of the run, while the script still evaluates.
        self._connect_timeout_s = connect_timeout_s
        self._server_timeout_s = server_timeout_s
        self._clock = clock
        self._logged_error: type[LoscarError] | None = None
        self._num_cuts = 0  # Accepted streams that have ended since the last failed attempt.
        self._num_fruitless = 0  # Accepted streams since the last progress.
        self._cut_logged_s = -math.inf
        self.restart()

    def restart(self) -> None:
        """Start the timeout and the backoff from the beginning."""
        self._started_s = self._clock()
        self._backoff_s = INITIAL_BACKOFF_S
        self._num_fruitless = 0

    def on_connected(self) -> None:
        self.num_connections += 1
        if self.num_connections > 1 and self._logged_error is not None:
            log.warning("connected again")  # At the same level as the message about the lost connection.
        self._logged_error = None

    @property
    def remaining_s(self) -> float:
        """Seconds until the worker gives up."""
        timeout_s = self._server_timeout_s if self.num_connections else self._connect_timeout_s
        return self._started_s + timeout_s - self._clock()

    @property
    def awaits_main_worker(self) -> bool:
        """Whether the server has refused the last attempt because the main worker has not joined yet."""
        return self._logged_error is MainWorkerPendingError

    def on_failure(
        self,
        cause: LoscarError,
        target: str,
        attempt: Attempt = Attempt.FAILED,
        *,
        is_training: bool = False,
    ) -> float:
        """Log a failed attempt at `target` unless it repeats earlier ones, and return the seconds until the next.

        Raises:
            LoscarError: If the timeout has expired.
        """
        if isinstance(cause, MainWorkerPendingError):  # Its data may take hours to prepare.
            if self._logged_error is not MainWorkerPendingError:
                log.info("%s", cause, extra=KEY_FACT)
            self._logged_error = MainWorkerPendingError
            self.restart()
            return INITIAL_BACKOFF_S

        self._num_cuts = 0 if attempt is Attempt.FAILED else self._num_cuts + 1
        self._num_fruitless += attempt is Attempt.ACCEPTED
        if attempt is Attempt.ADVANCED:
            self.restart()

        # Give up or log the failure.
        if self.num_connections:
            self._check_timeout(cause, target, attempt, is_training=is_training)
            if not self.expects_loss:
                self._log_loss(cause, target, is_training=is_training)
        else:
            self._on_never_connected(cause, target)

        # A proxy may end healthy calls regularly. A pause after each of them would make the worker miss rounds.
        if attempt is Attempt.ADVANCED:
            return 0.0
        delay_s = min(self._backoff_s * _JITTER.uniform(0.5, 1.5), self.remaining_s)
        self._backoff_s = min(MAX_BACKOFF_S, self._backoff_s * 2)
        return delay_s

    def _check_timeout(self, cause: LoscarError, target: str, attempt: Attempt, *, is_training: bool) -> None:
        """Raise an error if a worker that a server has accepted before has been without progress for too long."""
        waited_s = self._clock() - self._started_s
        was_accepted = attempt is not Attempt.FAILED
        never_began = was_accepted and not is_training and self._num_fruitless >= MAX_FRUITLESS_STREAMS
        timeout_s = self._connect_timeout_s if never_began else self._server_timeout_s
        if waited_s < timeout_s:
            return

        if was_accepted:
            cls = ConnectError if never_began else ServerLostError
            raise cls(f"no progress with {target} for {timeout_s:g} s: {cause}").with_hint(BROKEN_CALLS_HINT)
        error = ServerLostError(f"no server at {target} for {timeout_s:g} s: {cause}")
        raise error.with_hint(cause.hint) if isinstance(cause, ProxyError) else error

    def _log_loss(self, cause: LoscarError, target: str, *, is_training: bool) -> None:
        """Log a lost connection, and after that only a change of the reason why reconnecting fails."""
        if self._num_cuts > MAX_LOGGED_RECONNECTS:
            if self._clock() >= self._cut_logged_s + QUIET_LOG_INTERVAL_S:
                self._cut_logged_s = self._clock()
                log.warning(
                    "connection to %s cut %d times in a row (%s), and the next cuts are not logged; %s",
                    target,
                    self._num_cuts,
                    cause,
                    BROKEN_CALLS_HINT,
                )
            return

        if self._logged_error is None and is_training:
            log.warning("connection to %s lost (%s): reconnecting in the background", target, cause)
        elif self._logged_error is None:
            log.warning("connection to %s lost before training began (%s): reconnecting", target, cause)
        elif self._logged_error is not type(cause):
            log.warning("cannot reconnect to %s yet (%s)", target, cause)
        self._logged_error = type(cause)

    def _on_never_connected(self, cause: LoscarError, target: str) -> None:
        """Log the first failure of a worker that no server has accepted yet, and raise an error at the timeout."""
        timeout_s = self._connect_timeout_s
        hint = explain_unreachable(cause, target).hint
        was_rejected = isinstance(cause, RejectedError)
        if self.remaining_s <= 0:
            if was_rejected:
                raise cause
            raise ConnectError(f"no server at {target} within {timeout_s:g} s: {cause}").with_hint(hint)
        if self._logged_error is None:
            problem = "not accepted by the server at" if was_rejected else "no server at"
            log.warning("%s %s yet (%s): trying for %g s; %s", problem, target, cause, timeout_s, hint)
        self._logged_error = type(cause)


def may_retry(error: LoscarError, *, has_joined: bool = False) -> bool:
    """Return whether to connect again after `error`. A worker that `has_joined` holds a replica."""
    # If this server has an earlier term, its successor may soon have the address (rule R4 in proto/SPEC.md).
    if error.retriable or isinstance(error, RoundMismatchError):
        return True
    # A server that was restarted with another run, model, token or certificate by mistake may be restarted correctly.
    mismatches = (AuthenticationError, VersionMismatchError, ModelMismatchError, RunMismatchError)
    return has_joined and isinstance(error, mismatches) and not isinstance(error, JoinUrlRevokedError)
