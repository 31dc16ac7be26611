"""Tests of the measurement of a link, with computed durations."""

from __future__ import annotations

import asyncio
import math
from types import SimpleNamespace

import pytest

from loscar.client import link_probe
from loscar.client.link_probe import MIN_PROBE_BYTES, LinkProbe, measure_rate
from loscar_core.errors import ProxyError
from loscar_proto._generated import parameter_server_pb2 as pb
from tests.harness.networks.virtual_time import run_in_virtual_time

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


def test_worker_joins_soon_after_a_busy_server_has_made_its_link_look_slow(monkeypatch: pytest.MonkeyPatch) -> None:
    rate, busy_from_s, busy_until_s = 1e7, 0.35, 3.0

    async def wait_for_admission() -> None:
        clock, reported = asyncio.get_running_loop().time, []
        monkeypatch.setattr(link_probe, "time", SimpleNamespace(perf_counter=clock))

        async def call(request: pb.ProbeLinkRequest, **_: object) -> pb.ProbeLinkReply:
            stall_s = 0.5 * (busy_from_s < clock() < busy_until_s)
            await asyncio.sleep(RTT_S + stall_s + (len(request.padding) + request.reply_bytes) / rate)
            if request.incarnation:
                reported.append(min(request.upload_rate, request.download_rate))
            return pb.ProbeLinkReply(may_join=bool(request.incarnation) and reported[-1] > rate / 10)

        channel = SimpleNamespace(unary_unary=lambda *_: call)
        await LinkProbe((channel, ())).wait_for_admission(b"worker", max_rate=None)
        assert reported[0] < rate / 100
        assert clock() < busy_until_s + 5

    run_in_virtual_time(wait_for_admission())
