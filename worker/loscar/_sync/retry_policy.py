"""Decides when a worker reconnects and when it gives up, and logs the failures. It runs on the I/O thread."""

from __future__ import annotations

import logging
import math
import random
import time
from collections.abc import Callable
from dataclasses import dataclass

from loscar_core.errors import (
    ConnectError,
    LoscarError,
    MainWorkerPendingError,
    ProxyError,
    RejectedError,
    ServerLostError,
)
from loscar_proto.rpc.address import explain_unreachable
from loscar_proto.rpc.stream_cuts import CutHistory, StreamCut

log = logging.getLogger("loscar.worker")

_JITTER = random.Random()
"""A separate generator, so that reconnecting does not change the random numbers of the training loop."""

INITIAL_BACKOFF_S = 0.25
MAX_BACKOFF_S = 10.0

MAX_LOGGED_RECONNECTS = 3
QUIET_LOG_INTERVAL_S = 600.0
"""After this many cuts in a row, the log gets only one summary in each interval."""

MAX_FRUITLESS_STREAMS = 3
"""Number of streams without progress after which a worker that has not begun to train counts as never connected."""


@dataclass(frozen=True, slots=True)
class StreamOutcome:
    """What a connection attempt achieved.

    Attributes:
        accepted: Whether a server accepted the worker.
        made_progress: Whether the worker's replica advanced, or the stream worked until its end with nothing to do.
        idle_s: Seconds for which the stream worked with nothing to do. They do not count towards the timeout.
        cut: The stream's measurements if it reached a server, and neither side ended it on purpose.
        moved_data: Whether a transfer advanced in either direction.
        was_resumed: Whether the attempt continued the previous stream.
    """

    accepted: bool = False
    made_progress: bool = False
    idle_s: float = 0.0
    cut: StreamCut | None = None
    moved_data: bool = False
    was_resumed: bool = False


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
        self._cuts = CutHistory()
        self._num_cuts = 0  # Since an attempt last ended in another way.
        self._num_fruitless = 0  # Accepted streams since the last progress.
        self._num_repeated_transfers = 0  # New streams that moved data since the replica last advanced.
        self._has_advised = False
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
        outcome: StreamOutcome = StreamOutcome(),
        *,
        is_training: bool = False,
    ) -> float:
        """Log a failed attempt at `target` unless it repeats earlier ones, and return the seconds until the next.

        Raises:
            LoscarError: If the timeout has expired.
        """
        if isinstance(cause, MainWorkerPendingError):  # Its data may take hours to prepare.
            if self._logged_error is not MainWorkerPendingError:
                log.info("%s", cause)
            self._logged_error = MainWorkerPendingError
            self.restart()
            return INITIAL_BACKOFF_S
        made_progress = self._record_progress(outcome)
        if made_progress:
            self.restart()
        else:
            self._started_s += outcome.idle_s
            self._num_fruitless += outcome.accepted
        advice = self._record_cut(outcome.cut)
        if self.num_connections:
            self._check_timeout(cause, target, outcome, is_training=is_training)
            if not self.expects_loss:
                self._log_loss(cause, target, is_training=is_training)
        else:
            self._on_never_connected(cause if advice is None else cause.with_hint(advice), target)
        if advice is not None and not self._has_advised:
            self._has_advised = True
            log.warning("%s", advice)
        if made_progress and outcome.cut is not None:
            return 0.0
        delay_s = min(self._backoff_s * _JITTER.uniform(0.5, 1.5), self.remaining_s)
        self._backoff_s = min(MAX_BACKOFF_S, self._backoff_s * 2)
        return delay_s

    def _record_progress(self, outcome: StreamOutcome) -> bool:
        """Return whether an attempt counts as progress. New streams may repeat the same transfer, so only a few do."""
        if outcome.made_progress:
            self._num_repeated_transfers = 0
            return True
        if outcome.moved_data and not outcome.was_resumed:
            self._num_repeated_transfers += 1
            return self._num_repeated_transfers <= MAX_FRUITLESS_STREAMS
        return outcome.moved_data

    def _record_cut(self, cut: StreamCut | None) -> str | None:
        """Add an attempt to the series of cuts or end the series, and return the advice that the series suggests."""
        if cut is None:
            self._cuts.clear()
            self._num_cuts = 0
            return None
        self._cuts.append(cut)
        self._num_cuts += 1
        return self._cuts.diagnose()

    def _check_timeout(self, cause: LoscarError, target: str, outcome: StreamOutcome, *, is_training: bool) -> None:
        """Raise an error if a worker that a server has accepted before has been without progress for too long."""
        waited_s = self._clock() - self._started_s
        never_began = outcome.accepted and not is_training and self._num_fruitless >= MAX_FRUITLESS_STREAMS
        error: LoscarError
        if never_began and waited_s >= self._connect_timeout_s:
            error = ConnectError(f"no progress with {target} within {self._connect_timeout_s:g} s: {cause}")
        elif waited_s >= self._server_timeout_s:
            problem = "no progress with" if self._num_fruitless and outcome.cut is not None else "no server at"
            error = ServerLostError(f"{problem} {target} for {self._server_timeout_s:g} s: {cause}")
        else:
            return
        advice = self._cuts.diagnose() or (cause.hint if isinstance(cause, ProxyError) else None)
        raise error if advice is None else error.with_hint(advice)

    def _log_loss(self, cause: LoscarError, target: str, *, is_training: bool) -> None:
        if self._num_cuts > MAX_LOGGED_RECONNECTS:
            if (
                self._num_cuts == MAX_LOGGED_RECONNECTS + 1
                or self._clock() >= self._cut_logged_s + QUIET_LOG_INTERVAL_S
            ):
                self._cut_logged_s = self._clock()
                log.warning(
                    "connection to %s cut %d times in a row (%s): transfers resume; the next cuts are not logged",
                    target,
                    self._num_cuts,
                    cause,
                )
            return
        if self._logged_error is None and is_training:
            log.warning("connection to %s lost (%s): reconnecting in the background", target, cause)
        elif self._logged_error is None:
            log.warning("connection to %s lost before training began (%s): reconnecting", target, cause)
        elif self._logged_error is not type(cause) and is_training:
            log.warning("cannot reconnect to %s yet (%s): reconnecting in the background", target, cause)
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
