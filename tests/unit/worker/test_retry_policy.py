"""Tests of the backoff, the timeouts and the log of a worker whose streams end, with a clock that the test sets."""

from __future__ import annotations

import contextlib
from types import SimpleNamespace

import pytest
from raw_client import make_engine

from loscar._sync import stream_monitor
from loscar._sync.retry_policy import MAX_BACKOFF_S, QUIET_LOG_INTERVAL_S, RetryPolicy, StreamOutcome
from loscar_core.errors import ConnectError, ProxyError, ServerLostError
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.messages import Welcome
from loscar_proto.rpc.outbox import Outbox
from loscar_proto.rpc.stream_cuts import (
    AGE_ADVICE,
    DOWNLOAD_ADVICE,
    MTU_ADVICE,
    UPLOAD_ADVICE,
    UPSTREAM_ADVICE,
    CutHistory,
    StreamCut,
)


class Streams:
    """A retry policy with a connect timeout of 60 s and a server timeout of 600 s."""

    def __init__(self, *, is_training: bool = True) -> None:
        self.now = 0.0
        self.policy = RetryPolicy(60.0, 600.0, lambda: self.now)
        self._is_training = is_training

    def run(self, cut: StreamCut, *, made_progress: bool = False, idle_s: float = 0.0) -> float:
        """Let an accepted stream last until its cut, wait as long as the policy says, and return that time."""
        self.policy.on_connected()
        self.now += cut.age_s
        outcome = StreamOutcome(True, made_progress, idle_s, cut)
        delay_s = self.policy.on_failure(ConnectError("cut"), "a:1", outcome, is_training=self._is_training)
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
        delays_s.extend(streams.run(StreamCut(0.1)) for _ in range(1000))
    assert timeout_s <= streams.now <= timeout_s + 2 * MAX_BACKOFF_S
    assert max(delays_s) >= MAX_BACKOFF_S / 2


@pytest.mark.parametrize("was_resumed", [False, True])
def test_transfer_counts_as_progress_unless_new_streams_repeat_it(was_resumed: bool) -> None:
    now = 0.0
    policy = RetryPolicy(60.0, 600.0, lambda: now)
    outcome = StreamOutcome(accepted=True, cut=StreamCut(10.0), moved_data=True, was_resumed=was_resumed)
    with contextlib.nullcontext() if was_resumed else pytest.raises(ConnectError, match="no progress with"):
        for _ in range(100):
            policy.on_connected()
            now += 10.0
            policy.on_failure(ConnectError("cut"), "a:1", outcome)


def test_time_with_nothing_to_do_does_not_count_towards_the_timeout() -> None:
    assert Streams().run(StreamCut(5000.0, stalled=True), idle_s=4985.0) > 0


def test_streams_with_progress_reconnect_at_once_and_are_logged_rarely(caplog: pytest.LogCaptureFixture) -> None:
    streams = Streams(is_training=False)
    while streams.now < 1.5 * QUIET_LOG_INTERVAL_S:
        assert streams.run(StreamCut(0.5, 1 << 20, 1 << 19), made_progress=True) == 0
    assert len(caplog.messages) == 9
    assert caplog.text.count(UPLOAD_ADVICE) == 1
    assert "in the background" not in caplog.text


@pytest.mark.parametrize(
    ("cuts", "advice"),
    [
        (
            [StreamCut(age_s, size, 1) for age_s, size in [(3, 1_100_000), (0.4, 1_050_000), (9, 1_200_000)]],
            UPLOAD_ADVICE,
        ),
        ([StreamCut(age_s, size) for age_s, size in [(60.0, 9 << 20), (60.1, 1 << 20), (60.0, 900)]], AGE_ADVICE),
        ([StreamCut(age_s, received_bytes=1 << 20) for age_s in (1, 2, 4)], DOWNLOAD_ADVICE),
        ([StreamCut(15, stalled=True)] * 2, MTU_ADVICE),
        ([StreamCut(60, 1 << 20)] * 2, None),
        ([StreamCut(age_s, 1 << 16) for age_s in (1, 2, 4)], None),
        ([StreamCut(age_s, age_s << 20) for age_s in (10, 300, 40)], None),
    ],
)
def test_diagnosis_names_only_the_setting_that_matches_the_cuts(cuts: list[StreamCut], advice: str | None) -> None:
    history = CutHistory()
    for cut in cuts:
        history.append(cut)
    text = history.diagnose() or ""
    named = [each for each in (AGE_ADVICE, UPLOAD_ADVICE, DOWNLOAD_ADVICE, MTU_ADVICE) if each in text]
    assert named == ([] if advice is None else [advice])


@pytest.mark.parametrize(("silent_s", "stalled"), [(1.0, False), (10.0, True)])
def test_stream_that_breaks_after_a_silence_counts_as_stalled(
    silent_s: float, stalled: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A relay may break a connection whose packets are dropped before the lease expires."""
    clock = SimpleNamespace(monotonic=lambda: 0.0)
    monkeypatch.setattr(stream_monitor, "time", clock)
    engine = make_engine("w", 8)
    engine.on_message(Welcome(b"r" * 16, 1, 0, RunConfig(), 2.0, 15.0, (), -1.0))
    monitor = stream_monitor.StreamMonitor(engine)
    monitor.accepted = True
    clock.monotonic = lambda: silent_s
    monitor.on_closed(is_channel_ready=False)
    assert monitor.outcome(ConnectError("timed out")).cut == StreamCut(silent_s, stalled=stalled)


@pytest.mark.parametrize("has_joined", [False, True])
def test_unanswered_large_hello_suggests_the_mtu_only_if_no_hello_has_ever_arrived(
    has_joined: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = SimpleNamespace(monotonic=lambda: 0.0)
    monkeypatch.setattr(stream_monitor, "time", clock)
    engine = make_engine("w", 8)
    if has_joined:
        engine.on_message(Welcome(b"r" * 16, 1, 0, RunConfig(), 2.0, 15.0, (), -1.0))
    monitor = stream_monitor.StreamMonitor(engine)
    outbox = Outbox()
    monitor.on_opened(outbox)
    outbox.window.on_sent(5000, 0.0)
    clock.monotonic = lambda: 10.0
    monitor.on_closed(is_channel_ready=True)
    cut = monitor.outcome(ConnectError("the server received no Hello message within 10 s")).cut
    assert cut == (None if has_joined else StreamCut(10.0, 5000, stalled=True))
    assert monitor.outcome(ProxyError("HTTP 504")).cut is None


@pytest.mark.parametrize("received_bytes", [0, 100])
def test_stalls_suggest_a_waiting_proxy_only_if_the_server_has_sent_nothing(received_bytes: int) -> None:
    history = CutHistory()
    for _ in range(2):
        history.append(StreamCut(15.0, 5000, received_bytes=received_bytes, stalled=True))
    assert (UPSTREAM_ADVICE in (history.diagnose() or "")) == (received_bytes == 0)
