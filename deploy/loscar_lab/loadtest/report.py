"""Load tests one after the other: what they say, and how many workers a server can have."""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import Iterator, Sequence
from itertools import takewhile
from typing import Any

from loscar_cli.monitor.progress_table import make_console
from loscar_core.units import span, write_duration
from loscar_lab.loadtest.options import LoadPlan
from loscar_lab.loadtest.runner import SAMPLE_S, LoadTest
from loscar_netem.link_spec import LinkSpec
from loscar_proto.rpc.auth import ClientSecurity

BUSY = 0.8
"""With so much of a core, the synthetic workers themselves may hold up the rounds."""


async def run_load_tests(plans: Sequence[LoadPlan], security: ClientSecurity, limit_s: float) -> list[dict[str, Any]]:
    """Test one number of workers after the other, each with a server of its own, and say on standard error how it goes.

    Returns the results, up to the first one with a median beyond the limit.
    """
    console, results = make_console(sys.stderr), []
    for plan in plans:
        test = LoadTest(plan, security, limit_s)
        with _shown(test) if console.is_terminal else contextlib.nullcontext():
            results.append(await test.run())
        if len(plans) > 1:
            console.print(f"{plan.workers:>4} workers: {_times(results[-1])}", highlight=False)
        if results[-1]["round_ms"]["p50"] > 1e3 * limit_s:
            break
    return results


@contextlib.contextmanager
def _shown(test: LoadTest) -> Iterator[None]:
    """Show on the terminal how far a test is."""

    async def show() -> None:
        while True:
            status.update(f"{test.plan.workers} workers: {test.measured} of {test.plan.rounds} rounds are measured")
            await asyncio.sleep(SAMPLE_S)

    with make_console(sys.stderr).status("") as status:
        showing = asyncio.create_task(show())
        try:
            yield
        finally:
            showing.cancel()


def _times(result: dict[str, Any]) -> str:
    r = result["round_ms"]
    return f"a round takes {r['p50']:.1f} / {r['p95']:.1f} / {r['p99']:.1f} ms (50 / 95 / 99 %)"


def most_workers(results: Sequence[dict[str, Any]], limit_s: float) -> int | None:
    """The largest of the tried numbers up to which 95 % of the rounds take less than the limit; None if none does."""
    within = [r["workers"] for r in takewhile(lambda r: r["round_ms"]["p95"] < 1e3 * limit_s, results)]
    return within[-1] if within else None


def answer(results: Sequence[dict[str, Any]], link: LinkSpec, limit_s: float) -> str:
    """How many workers the server can have, in a line, and a remark where that is not the whole truth."""
    most, last, text = most_workers(results, limit_s), results[-1], str(link)
    place = {"none": "", f"rtt={write_duration(link.rtt_s)}": f" at {span(link.rtt_s)}"}.get(text, f" at {text}")
    rounds = f"workers{place}: 95 % of the rounds below {span(limit_s)}"
    if most == last["workers"]:
        return f"up to {most} {rounds}; more were not tried"
    told = f"not even {results[0]['workers']} {rounds}" if most is None else f"up to {most} {rounds}"
    if last["workers_cpu"] > BUSY:
        told += f"\nThe synthetic workers kept {last['workers_cpu']:.1f} cores busy: a server alone may manage more."
    return told


def lines_of(result: dict[str, Any]) -> Sequence[str]:
    """The result as lines of text."""
    told = [
        f"{result['workers']} workers, {result['coordinates']:,} of {result['dimension']:,} coordinates a round, "
        f"link {result['link']}",
        f"{result['rounds']} rounds in {result['seconds']:.1f} s: {result['rounds_per_s']:.1f} a second, "
        f"{result['payload_bytes_per_s'] / 1e6:.1f} MB/s of payload in and out",
        _times(result),
    ]
    if result["server_cpu_ms_per_contribution"] is not None:
        told.append(
            f"server: {result['server_cpu_ms_per_contribution']:.2f} ms of processor time for each contribution, "
            f"{result['server_peak_bytes'] / 1e6:.0f} MB at most (the model has {result['model_bytes'] / 1e6:.0f} MB)"
        )
    if result["echo_ms"] is not None:
        e = result["echo_ms"]
        told.append(
            f"a bare echo of the same messages: {e['p50']:.1f} / {e['p95']:.1f} / {e['p99']:.1f} ms, "
            f"{result['echo_cpu_ms_per_contribution']:.2f} ms of processor time"
            + (f"; ratio {result['cpu_ratio']:.2f}" if result["cpu_ratio"] is not None else "")
        )
    return told
