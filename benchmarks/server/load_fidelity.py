"""Compare the rounds and bytes of `loscar loadtest` with those of `loscar launch` and `loscar join`.

The load test gets the real run's options, model size, links, measured step time and step count.

    python benchmarks/server/load_fidelity.py      about 10 minutes
"""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import tempfile
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from statistics import median
from typing import NamedTuple

import psutil

from benchmarks import _bench
from benchmarks.server._load_test import run_load_test
from loscar_cli.link_spec import LinkSpec
from loscar_cli.netem.proxy import LinkProxy
from loscar_core.server.status import RunStatus
from loscar_core.system import event_loops
from loscar_lab.loadtest.options import LoadTestOptions
from loscar_proto.rpc.address import format_address, parse_address
from loscar_proto.rpc.admin_client import AdminClient
from loscar_proto.rpc.auth import ClientSecurity
from loscar_proto.rpc.join_url import JoinUrl

SCRIPT = Path(__file__).with_name("_sleeping_script.py")
TIMEOUT_S = 300.0


class Case(NamedTuple):
    """A run with one worker for each of the `links`, whose `rounds` are measured after `warm_up_s` seconds.

    With `has_known_overhead`, the load test gets the real workers' sync overhead instead of estimating it.
    """

    num_parameters: int
    sleep_s: float
    links: str
    flags: str = ""
    warm_up_s: float = 25.0
    rounds: int = 30
    has_known_overhead: bool = False


class Traffic(NamedTuple):
    """The server's rates per second, and the wire dtypes that it has chosen."""

    rounds: float
    bytes_in: float
    bytes_out: float
    wire_dtypes: str


CASES = {
    "1M, one of three at 200 ms": Case(1_000_000, 0.5, "none;none;200ms"),
    "1M, steps of 100 ms": Case(1_000_000, 0.1, "none;200ms"),
    "5M, 20 Mbit/s": Case(5_000_000, 0.5, "none;rtt=50ms,rate=20mbit", rounds=20),
    "50k, four workers, `--sync-overhead`": Case(50_000, 0.05, "none;100ms;100ms;100ms", has_known_overhead=True),
    "200k, topk": Case(200_000, 0.2, "none;100ms", "--selection topk"),
    "200k, no split work": Case(200_000, 0.3, "none;200ms", "--no-split-work"),
}


def kill_tree(process: subprocess.Popen[str]) -> None:
    """Kill a command with its server and its script, which have sessions of their own."""
    if process.poll() is None:
        parent = psutil.Process(process.pid)
        for member in (parent, *parent.children(recursive=True)):
            with suppress(psutil.NoSuchProcess):
                member.kill()


async def observe_launch(case: Case) -> list[RunStatus]:
    """Train with real processes, and return the status after each measured round and after the preceding one."""
    async with AsyncExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory())
        script = [sys.executable, str(SCRIPT), str(case.num_parameters), str(case.sleep_s)]
        log = Path(directory) / "log"
        output = stack.enter_context(log.open("w"))
        processes = []

        def start(*arguments: str) -> None:
            command = _bench.loscar([*arguments, "--", *script])
            environment = {**os.environ, "OMP_NUM_THREADS": "1"}
            process = subprocess.Popen(command, cwd=directory, env=environment, stdout=output, stderr=output, text=True)
            processes.append(stack.enter_context(process))
            stack.callback(kill_tree, process)

        async def pause() -> None:
            if any(process.poll() is not None for process in processes):
                raise RuntimeError(f"the real run has failed:\n{log.read_text()}")
            await asyncio.sleep(0.1)

        links = case.links.split(";")
        start("launch", "--listen", "127.0.0.1:0", "--min-workers", str(len(links)), *case.flags.split())
        while not (match := _bench.find_join_url(log.read_text())):
            await pause()
        url = JoinUrl.parse(match[0])
        for index, link in enumerate(links[1:]):
            proxy = LinkProxy(*parse_address(url, "server"), LinkSpec.parse(link))
            await proxy.start()
            stack.push_async_callback(proxy.close)
            start("join", match[0].replace(url, format_address(*proxy.address)), "--name", f"joined-{index}")
        client = await stack.enter_async_context(AdminClient(url, ClientSecurity()))
        statuses: list[RunStatus] = []
        last_round = 0
        while not statuses or last_round < statuses[0].round + case.rounds:
            await pause()
            status = await client.status()
            if status.round > last_round and status.elapsed_s >= case.warm_up_s:
                statuses.append(status)
            last_round = status.round
        return statuses


def compare(case: Case) -> tuple[Traffic, Traffic]:
    """Return the traffic of a real run and that of its load test."""
    statuses = event_loops.run(asyncio.wait_for(observe_launch(case), TIMEOUT_S))
    first, last = statuses[0], statuses[-1]
    seconds = last.elapsed_s - first.elapsed_s
    real = Traffic(
        rounds=(last.round - first.round) / seconds,
        bytes_in=(last.bytes_in - first.bytes_in) / seconds,
        bytes_out=(last.bytes_out - first.bytes_out) / seconds,
        wire_dtypes="+".join(sorted({status.wire_dtype for status in statuses})),
    )
    workers = list(zip(first.members, last.members, strict=True))
    step_s = min(
        (after.elapsed_s - after.idle_s - before.elapsed_s + before.idle_s) / (after.steps - before.steps)
        for before, after in workers
    )
    overhead_s = median(
        (after.overhead_s - before.overhead_s) / (after.sent - before.sent) for before, after in workers
    )
    flags = f"{case.flags} --sync-overhead {overhead_s:.4f}s" if case.has_known_overhead else case.flags
    # The load test's warm-up usually takes two periods, because the rounds change in the first one.
    warm_up_s = min(case.warm_up_s / 2, LoadTestOptions().warm_up_s)
    start_step = max(0, max(member.steps for member in first.members) - round(2 * warm_up_s / step_s))
    (stage,) = run_load_test(
        f"--workers {len(last.members)} --params {last.num_parameters} --link {case.links} --step-time {step_s:.4f}s "
        f"--start-step {start_step} --warm-up {warm_up_s}s --rounds {case.rounds} {flags}"
    )["stages"]
    synthetic = Traffic(
        rounds=stage["rounds"] / stage["seconds"],
        bytes_in=stage["bytes_in_per_s"],
        bytes_out=stage["bytes_out_per_s"],
        wire_dtypes="+".join(sorted(stage["wire_dtypes"])),
    )
    return real, synthetic


def main() -> int:
    arguments = _bench.parser(__doc__).parse_args()
    results = {}
    for name, case in CASES.items():
        results[name] = compare(case)
        print(name, *results[name], file=sys.stderr)
    rows = [
        [
            name,
            f"{real.rounds:.2f} / {synthetic.rounds:.2f}",
            f"{real.bytes_in / 1e3:.0f} / {synthetic.bytes_in / 1e3:.0f}",
            f"{real.bytes_out / 1e3:.0f} / {synthetic.bytes_out / 1e3:.0f}",
            f"{real.wire_dtypes} / {synthetic.wire_dtypes}",
        ]
        for name, (real, synthetic) in results.items()
    ]
    headings = "launch / loadtest", "rounds/s", "kB/s in", "kB/s out", "wire dtype"
    cases = {name: case._asdict() for name, case in CASES.items()}
    return _bench.finish("load_fidelity", arguments, {"cases": cases}, headings, rows)


if __name__ == "__main__":
    sys.exit(main())
