"""Tests of the measurement of a link, with computed durations."""

from __future__ import annotations

import asyncio
import math

import pytest

from loscar.client.link_probe import MIN_PROBE_BYTES, measure_rate
from loscar_core.errors import ProxyError

RTT_S = 0.1


def measure(
    rate: float, sufficient_rate: float = math.inf, stalled_call: int = 0, max_bytes: float = math.inf
) -> tuple[float, list[int]]:
    """Return the measured rate and the sizes of the calls. The call with the number `stalled_call` takes 2 s more."""
    sizes = []

    async def time_call(size: int) -> float:
        if size > max_bytes:
            raise ProxyError("it limits the size of a request")
        sizes.append(size)
        return RTT_S + size / rate + 2 * (len(sizes) == stalled_call)

    return asyncio.run(measure_rate(time_call, RTT_S, sufficient_rate)), sizes


@pytest.mark.parametrize("rate", [12_500, 250_000, 2.5e6, 5e7])
@pytest.mark.parametrize("stalled_call", range(5))
def test_one_stalled_call_does_not_change_the_rate(rate: float, stalled_call: int) -> None:
    assert measure(rate, stalled_call=stalled_call)[0] == pytest.approx(rate)


def test_good_link_needs_only_two_small_calls() -> None:
    rate, sizes = measure(1e7, sufficient_rate=1e5)
    assert rate > 1e5
    assert sizes == [MIN_PROBE_BYTES, 4 * MIN_PROBE_BYTES]


def test_proxy_that_refuses_large_calls_leaves_the_result_of_the_smaller_ones() -> None:
    assert measure(1e6, max_bytes=100_000)[0] == pytest.approx(1e6)
