"""Tests of the server's all-reduce state, with a clock that the test controls."""

from __future__ import annotations

from dataclasses import replace
from fractions import Fraction
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from scripted_server import ScriptedServer

from loscar_core.protocol.allreduce import AllReduceChunk
from loscar_core.server.allreduce import RESTART_GRACE_S, RESULT_TTL_S, AllReducer, mean_of

TIMEOUT_S = 10.0


class Run:
    """A running server whose workers have the streams 1 to `num_workers`."""

    def __init__(self, num_workers: int = 3, limit_bytes: int = 1000) -> None:
        self.server = ScriptedServer(limits={"worker_timeout_s": 30.0}).start(*range(1, num_workers + 1))
        self.reducer = AllReducer(self.server.machine, limit_bytes)
        self.now = 0.0

    def call(self, peer: int, value: float, size: int = 1, dtype: str = "float32", **changes: Any) -> None:
        chunk = AllReduceChunk(1, "x", size, dtype, TIMEOUT_S, values=np.full(size, value, dtype).tobytes())
        self.reducer.on_chunk(self.server.member(peer), replace(chunk, **changes), self.now)
        self.wait(0.0)

    def wait(self, seconds: float) -> None:
        self.now += seconds
        self.reducer.poll(self.now)

    def disconnect(self, peer: int) -> None:
        self.server.drop(peer)
        self.reducer.on_departure(self.server.machine.members.departures.recent[-1], self.now)
        self.wait(0.0)

    def replies(self, *peers: int) -> list[Any]:
        """Return for each stream the first value of its mean, its error, or None."""
        chunks = [self.reducer.next_chunk(peer, 1 << 20) for peer in peers]
        return [chunk and (chunk.error or float(np.frombuffer(chunk.values, np.float32)[0])) for chunk in chunks]


@pytest.mark.parametrize("order", [(1, 2, 3), (3, 1, 2), (1, 3, 2)])
def test_tensors_are_summed_by_slot_in_any_order_of_arrival(order: tuple[int, ...]) -> None:
    run, values = Run(), {1: 1e30, 2: -1e30, 3: 3.0}
    for peer in order:
        assert run.replies(1, 2, 3) == [None] * 3
        run.call(peer, values[peer])
    assert run.replies(1, 2, 3) == [1.0] * 3


def test_late_caller_gets_the_result_until_it_expires() -> None:
    run = Run(4)
    run.call(1, 1.0)
    run.call(2, 2.0)
    run.wait(TIMEOUT_S)
    run.call(3, 100.0)
    assert run.replies(1, 2, 3) == [1.5] * 3
    run.wait(RESULT_TTL_S)
    run.call(4, 100.0)
    assert "no longer has the result" in run.replies(4)[0]


@pytest.mark.parametrize("changes", [{"timeout_s": 0.01}, {"timeout_s": 1e4}, {"at_least": 99}, {"size": 2}], ids=str)
def test_first_caller_does_not_decide_for_the_others(changes: dict[str, Any]) -> None:
    run = Run(4)
    run.call(4, 2.0, **changes)
    run.wait(1.0)
    for peer in (1, 2, 3):
        assert run.replies(1) == [None]
        run.call(peer, peer)
    run.wait(TIMEOUT_S)
    assert run.replies(1, 2, 3) == [2.0] * 3


def test_tie_between_sizes_fails_all_calls() -> None:
    run = Run(2)
    run.call(1, 1.0, size=1)
    run.call(2, 1.0, size=2)
    assert all(reply.startswith("MalformedMessageError") for reply in run.replies(1, 2))


def test_dead_worker_is_awaited_for_one_lease() -> None:
    run = Run(2)
    run.call(1, 1.0, timeout_s=1000.0)
    run.disconnect(2)
    run.wait(29.0)
    assert run.replies(1) == [None]
    run.wait(1.0)
    assert run.replies(1) == [1.0]


def test_worker_that_lost_the_reply_gets_the_same_result_after_reconnecting() -> None:
    run = Run(2)
    run.call(1, 1.0)
    run.call(2, 3.0)
    run.disconnect(2)
    run.server.hello(5, "w2")
    run.call(5, 3.0)
    assert run.replies(1, 5) == [2.0, 2.0]


def test_repeated_call_counts_once() -> None:
    run = Run(2)
    run.call(1, 1.0)
    run.call(1, 1.0)
    run.call(2, 4.0)
    assert run.replies(1, 2) == [2.5, 2.5]


def test_recovered_server_waits_for_workers_that_have_not_reconnected() -> None:
    run = Run(1)
    run.reducer.on_recovery(2, run.now)
    run.call(1, 1.0, timeout_s=1000.0)
    assert run.replies(1) == [None]
    run.wait(RESTART_GRACE_S)
    assert run.replies(1) == [1.0]


def test_silent_worker_delays_only_two_calls() -> None:
    run = Run(2)
    for label in "ab":
        run.call(1, 1.0, label=label)
        assert run.replies(1) == [None]
        run.wait(TIMEOUT_S)
        assert run.replies(1) == [1.0]
    run.call(1, 1.0, label="c")
    assert run.replies(1) == [1.0]


def test_one_worker_cannot_take_the_memory_of_the_others() -> None:
    run = Run(3, limit_bytes=160)
    run.call(1, 1.0, size=11)
    assert "needs 176 bytes, but its limit is 160" in run.replies(1)[0]
    for number in range(100):  # Each call replaces the previous one.
        run.call(1, 1.0, size=10, label=str(number))
    assert len(run.reducer.status()) == 1
    for peer in (1, 2, 3):
        run.call(peer, peer, size=10)
    assert run.replies(1, 2, 3) == [2.0] * 3


def test_cached_results_are_evicted_before_a_call_is_rejected() -> None:
    run = Run(1, limit_bytes=8)
    for label in "abc":
        run.call(1, 1.0, label=label)
        assert run.replies(1) == [1.0]
    run.call(1, 1.0, label="a")
    assert "no longer has the result" in run.replies(1)[0]


def test_overflow_fails_all_calls() -> None:
    run = Run(2)
    for peer in (1, 2):
        run.call(peer, 1.7e308, dtype="float64")
    assert all(reply.startswith("NonFiniteError") for reply in run.replies(1, 2))


@given(st.lists(st.integers(-(1 << 24), 1 << 24), min_size=1, max_size=8))
def test_mean_is_the_exact_mean_rounded(values: list[int]) -> None:
    mean = mean_of([np.array([value], np.float32) for value in values])
    assert mean[0] == np.float32(float(Fraction(sum(values), len(values))))
