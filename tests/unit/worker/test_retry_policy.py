"""Tests of the backoff, the timeouts and the log of a worker whose streams end, with a clock that the test sets."""

from __future__ import annotations

import pytest

from loscar.client.retry_policy import (
    BROKEN_CALLS_HINT,
    MAX_BACKOFF_S,
    QUIET_LOG_INTERVAL_S,
    Attempt,
    RetryPolicy,
)
from loscar_core.errors import ConnectError, ServerLostError


class Streams:
    """A retry policy with a connect timeout of 60 s and a server timeout of 600 s."""

    def __init__(self, *, is_training: bool = True) -> None:
        self.now = 0.0
        self.policy = RetryPolicy(60.0, 600.0, lambda: self.now)
        self._is_training = is_training

    def run(self, age_s: float, attempt: Attempt) -> float:
        """Let an accepted stream last until its cut, wait as long as the policy says, and return that time."""
        self.policy.on_connected()
        self.now += age_s
        delay_s = self.policy.on_failure(ConnectError("cut"), "a:1", attempt, is_training=self._is_training)
        self.now += delay_s
        return delay_s


@pytest.mark.parametrize(
    ("is_training", "error", "timeout_s"), [(True, ServerLostError, 600), (False, ConnectError, 60)]
)
def test_streams_without_progress_back_off_until_the_timeout(
    is_training: bool, error: type[Exception], timeout_s: float
) -> None:
    streams = Streams(is_training=is_training)
    delays_s: list[float] = []
    with pytest.raises(error, match="no progress with"):
        delays_s.extend(streams.run(0.1, Attempt.ACCEPTED) for _ in range(1000))
    assert timeout_s <= streams.now <= timeout_s + 2 * MAX_BACKOFF_S
    assert max(delays_s) >= MAX_BACKOFF_S / 2


def test_streams_with_progress_reconnect_at_once_and_are_logged_rarely(caplog: pytest.LogCaptureFixture) -> None:
    streams = Streams(is_training=False)
    while streams.now < 1.5 * QUIET_LOG_INTERVAL_S:
        assert streams.run(0.5, Attempt.ADVANCED) == 0
    assert len(caplog.messages) == 8
    assert caplog.text.count(BROKEN_CALLS_HINT) == 2
    assert "in the background" not in caplog.text
