"""Runs a series of load tests and formats their results."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Sequence
from itertools import takewhile
from typing import Any

from loscar_cli.monitor.display import make_console
from loscar_core.units import format_duration, write_duration
from loscar_lab.loadtest.options import LoadTestOptions
from loscar_lab.loadtest.runner import LoadTest
from loscar_netem.link_spec import LinkSpec
from loscar_proto.rpc.auth import ClientSecurity

BUSY_CPU_FRACTION = 0.8
"""Above this fraction of a CPU core, the synthetic workers may be the bottleneck instead of the server."""


async def run_load_tests(
    plans: Sequence[LoadTestOptions], security: ClientSecurity, limit_s: float
) -> list[dict[str, Any]]:
    """Run the tests in order, each against a fresh server, and print progress to standard error.

    The series stops after the first test whose median round time exceeds `limit_s`. Returns the results so far.
    """
    console, results = make_console(sys.stderr), []
    for plan in plans:
        test = LoadTest(plan, security, limit_s)
        with console.status(test) if console.is_terminal else contextlib.nullcontext():
            results.append(await test.run())
        if len(plans) > 1:
            console.print(f"{plan.workers:>4} workers: {_format_round_times(results[-1])}", highlight=False)
        if results[-1]["round_ms"]["p50"] > 1e3 * limit_s:
            break
    return results


def _format_round_times(result: dict[str, Any]) -> str:
    round_ms = result["round_ms"]
    return f"a round takes {round_ms['p50']:.1f} / {round_ms['p95']:.1f} / {round_ms['p99']:.1f} ms (50 / 95 / 99 %)"


def max_workers_within(results: Sequence[dict[str, Any]], limit_s: float) -> int | None:
    """Return the largest worker count up to which the p95 round time stays below `limit_s`, or None."""
    within = [
        result["workers"] for result in takewhile(lambda result: result["round_ms"]["p95"] < 1e3 * limit_s, results)
    ]
    return within[-1] if within else None


def format_capacity(results: Sequence[dict[str, Any]], link: LinkSpec, limit_s: float) -> str:
    """Describe how many workers the server supports, with a warning if the test itself was the bottleneck."""
    max_workers, last, text = max_workers_within(results, limit_s), results[-1], str(link)
    link_phrase = {"none": "", f"rtt={write_duration(link.rtt_s)}": f" at {format_duration(link.rtt_s)}"}.get(
        text, f" at {text}"
    )
    rounds = f"workers{link_phrase}: 95 % of the rounds below {format_duration(limit_s)}"
    if max_workers == last["workers"]:
        return f"up to {max_workers} {rounds}; more were not tried"
    verdict = f"not even {results[0]['workers']} {rounds}" if max_workers is None else f"up to {max_workers} {rounds}"
    if last["workers_cpu"] > BUSY_CPU_FRACTION:
        verdict += f"\nThe synthetic workers kept {last['workers_cpu']:.1f} cores busy: a server alone may manage more."
    return verdict


def format_result(result: dict[str, Any]) -> Sequence[str]:
    """Return the result of one load test as lines of text."""
    lines = [
        f"{result['workers']} workers, {result['coordinates']:,} of {result['num_parameters']:,} coordinates "
        f"per round, link {result['link']}",
        f"{result['rounds']} rounds in {result['seconds']:.1f} s: {result['rounds_per_s']:.1f} per second, "
        f"{result['payload_bytes_per_s'] / 1e6:.1f} MB/s of payload in and out",
        _format_round_times(result),
    ]
    if result["server_cpu_ms_per_contribution"] is not None:
        lines.append(
            f"server: {result['server_cpu_ms_per_contribution']:.2f} ms of CPU time per contribution, "
            f"{result['server_peak_bytes'] / 1e6:.0f} MB peak memory (model: {result['model_bytes'] / 1e6:.0f} MB)"
        )
    return lines
