"""Measure the fraction of link traffic that is payload, with four workers behind emulated 100 Mbit/s links.

Synthetic workers average one vector densely as bfloat16, and 1 % of a larger one as float32. The emulator counts the
bytes per link and direction between two commits. They include gRPC framing, heartbeats and control messages, but not
TCP/IP headers. Target: at least 95 % of the bytes are values. The table also shows the link utilization from the
first to the last byte of a transfer, which is the time that a worker waits for.

    python benchmarks/links/link_payload.py            about two minutes
    python benchmarks/links/link_payload.py --rounds 3
"""

from __future__ import annotations

import asyncio
import json
import statistics
import subprocess
import sys
import time
from itertools import pairwise
from typing import Any

import uvloop

from benchmarks import _bench
from loscar_core.compression.dtypes import WireDtype, payload_size
from loscar_core.selection.selectors import SelectionKind
from loscar_lab.loadtest.options import LoadTestOptions
from loscar_lab.loadtest.runner import LoadTest, SyntheticWorker
from loscar_netem.link_spec import LinkSpec
from loscar_netem.proxy import LinkProxyGroup
from loscar_proto.rpc.address import format_address, parse_address

TARGET = 0.95
WORKERS = 4
RATE_BYTES = 100e6 / 8
LINK = "rtt=20ms,rate=100mbit"
SAMPLE_S = 0.005
EDGE = 0.01
"""Fraction of a transfer's bytes that is ignored at each end, to exclude small control messages."""
# selection, density, wire dtype, number of coordinates
CASES = {
    "dense bfloat16": ("all", 1.0, "bfloat16", 12_500_000),
    "0.01 sweep, float32": ("sweep", 0.01, "float32", 50_000_000),
}

Counts = tuple[float, int, int]
"""A timestamp in seconds, and the bytes uploaded and downloaded so far."""


class MeteredLoadTest(LoadTest):
    """A load test that records its links' byte counters.

    Attributes:
        commits: Counters at every commit, by worker index.
        samples: Counters every `SAMPLE_S` seconds, by worker index.
    """

    def __init__(self, plan: LoadTestOptions, farm: LinkProxyGroup) -> None:
        super().__init__(plan)
        self._farm = farm
        self.commits: list[list[Counts]] = [[] for _ in farm.links]
        self.samples: list[list[Counts]] = [[] for _ in farm.links]

    def _counts(self, number: int) -> Counts:
        link = self._farm.links[number]
        return time.perf_counter(), link.bytes_up, link.bytes_down

    def record_round(self, worker: SyntheticWorker, round_: int, seconds: float) -> None:
        number = self._workers.index(worker)
        self.commits[number].append(self._counts(number))
        super().record_round(worker, round_, seconds)

    async def _sample(self) -> None:
        while True:
            for number, samples in enumerate(self.samples):
                samples.append(self._counts(number))
            await asyncio.sleep(SAMPLE_S)

    async def run_workers(self, ports: list[int]) -> None:
        """Run all workers, each over its own link, until enough rounds have been measured."""
        sampling = asyncio.create_task(self._sample())
        self._workers = [SyntheticWorker(self, number) for number in range(len(ports))]
        tasks = [
            asyncio.create_task(worker.run(format_address("127.0.0.1", port)))
            for worker, port in zip(self._workers, ports, strict=True)
        ]
        try:
            await asyncio.gather(*tasks)
        finally:
            sampling.cancel()
            await asyncio.gather(sampling, return_exceptions=True)


def utilization(samples: list[Counts], began: Counts, ended: Counts, direction: int) -> float | None:
    """Return the link utilization in one direction during the transfer between two commits, or None if too short."""
    size = ended[direction] - began[direction]
    inside = [s for s in samples if began[0] <= s[0] <= ended[0]]
    moving = [s for s in inside if EDGE * size < s[direction] - began[direction] < (1 - EDGE) * size]
    if len(moving) < 3:
        return None
    first, last = moving[0], moving[-1]
    return (last[direction] - first[direction]) / (RATE_BYTES * (last[0] - first[0]))


async def over_links(address: str, plan: LoadTestOptions) -> MeteredLoadTest:
    host, port = parse_address(address, "the server")
    async with LinkProxyGroup(host, port, [plan.link] * plan.workers) as farm:
        test = MeteredLoadTest(plan, farm)
        await test.run_workers([link.address[1] for link in farm.links])
        return test


def measure(name: str, selection: str, density: float, dtype: str, coordinates: int, rounds: int) -> dict[str, Any]:
    flags = ["server", "--listen", "127.0.0.1:0", "--json", "--log-level", "warning", "--min-workers", str(WORKERS)]
    flags += ["--density", str(density), "--selection", selection, "--wire-dtype", dtype]
    flags += ["--final-round", "none", "--linger", "0s"]
    server = subprocess.Popen(_bench.loscar(flags), stdout=subprocess.PIPE, text=True)
    assert server.stdout is not None
    try:
        address = json.loads(server.stdout.readline())["listening"]
        kind = SelectionKind(selection)
        plan = LoadTestOptions(
            WORKERS, coordinates, density, kind, rounds, LinkSpec.parse(LINK), server=address, no_reference=True
        )
        test = uvloop.run(over_links(address, plan))
    finally:
        server.kill()
        server.communicate()
    payload = payload_size(WireDtype(dtype), max(1, round(density * coordinates)))
    # The rounds of a sweep differ in size by at most one coordinate.
    metrics: dict[str, list[float]] = {"up": [], "down": [], "up_used": [], "down_used": [], "round_s": []}
    for commits, samples in zip(test.commits, test.samples, strict=True):
        for began, ended in pairwise(commits):
            metrics["round_s"].append(ended[0] - began[0])
            for direction, name_of_direction in ((1, "up"), (2, "down")):
                metrics[name_of_direction].append(payload / (ended[direction] - began[direction]))
                if (fraction := utilization(samples, began, ended, direction)) is not None:
                    metrics[f"{name_of_direction}_used"].append(fraction)
    return {
        "case": name,
        "coordinates": coordinates,
        "payload_bytes": payload,
        "rounds": len(test.commits[0]) - 1,
        **{key: round(statistics.median(values), 4) if values else None for key, values in metrics.items()},
    }


def main() -> int:
    parser = _bench.parser(__doc__)
    parser.add_argument("--rounds", type=int, default=8, help="rounds of each case (default 8)")
    parser.add_argument("--scale", type=float, default=1.0, help="factor for the number of coordinates (default 1)")
    arguments = parser.parse_args()
    cases = []
    for name, (selection, density, dtype, coordinates) in CASES.items():
        size = int(arguments.scale * coordinates)
        cases.append(measure(name, selection, density, dtype, size, arguments.rounds))
        print(cases[-1], file=sys.stderr, flush=True)
    headings = ["", "payload, MB", "s per round", "payload fraction up", "down", "utilization up", "down"]
    rows = [
        [
            c["case"],
            f"{c['payload_bytes'] / 1e6:.1f}",
            f"{c['round_s']:.2f}",
            *(f"{c[key]:.4f}" for key in ("up", "down")),
            *("" if c[key] is None else f"{c[key]:.2f}" for key in ("up_used", "down_used")),
        ]
        for c in cases
    ]
    target = _bench.Target("payload", min(min(case["up"], case["down"]) for case in cases), "at least", TARGET)
    result = {"link": LINK, "workers": WORKERS, "cases": cases}
    return _bench.finish("link_payload", arguments, result, headings, rows, [target])


if __name__ == "__main__":
    sys.exit(main())
