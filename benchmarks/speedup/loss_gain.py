"""Measure the test loss gain of heterogeneous machines on slow links over a single machine, in real time.

Four processes train a character-level GPT of a million parameters with `loscar.join`, the last at half speed. Each
has its own emulated link to `loscar server`, with 20 Mbit/s per direction and a 50 ms round trip. Steps are padded
with sleep to 200 ms (400 ms on the slow machine), so that two cores suffice. A fifth process trains alone, with the
same initial model, schedule, learning rate and duration.

The gain is the test loss of the single machine minus that of the average of the four models. If more than about 5 %
of the steps overran, this machine was too busy, and the measurement should be repeated.

    python benchmarks/speedup/loss_gain.py              three minutes; records the result
    python benchmarks/speedup/loss_gain.py --check      compares with the recorded result instead
    python benchmarks/speedup/loss_gain.py --seconds 300 --step 400ms --link rtt=100ms,rate=10mbit      as recorded
    python benchmarks/speedup/loss_gain.py --seconds 15 --output gain.json --server "--density 0.2 --wire-dtype int8"
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import shlex
import statistics
import sys
import sysconfig
import tempfile
import time
from asyncio.subprocess import PIPE, Process
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import torch
import uvloop
from torch import nn

from benchmarks import _bench
from benchmarks._charts import time_to_loss
from benchmarks.speedup._gpt_worker import MARKS, SYMBOLS, WorkerSpec, new_model, next_token_loss, sample_windows, split
from loscar_core.units import read_duration
from loscar_netem.link_spec import LinkSpec, parse_links
from loscar_netem.proxy import LinkProxy, LinkProxyGroup
from loscar_proto.rpc.address import format_address, parse_address

MIN_GAIN_FRACTION = 0.8
"""Fraction of the recorded gain that `--check` requires."""
TEST_WINDOWS = 256
"""Number of text windows in the test set."""
SETTINGS = ("workers", "seconds", "link", "step", "slow", "lr")
"""Options that must be equal for two gains to be comparable."""
SHOWN_MARKS = (4, 8, MARKS)
"""Snapshots whose losses appear in the table."""


def symbols(text: Path | None) -> np.ndarray:
    """Encode a text file, or by default Python's standard library, as uint8 symbols below `SYMBOLS`."""
    paths = [text] if text else sorted(Path(sysconfig.get_path("stdlib")).glob("[a-z]*.py"))
    characters = np.frombuffer(b"\n".join(path.read_bytes() for path in paths), np.uint8)
    # Printable characters keep their order, the newline is the last symbol, and all others become spaces.
    printable = np.where((characters >= 32) & (characters < 127), characters - 32, 0)
    return np.where(characters == ord("\n"), SYMBOLS - 1, printable).astype(np.uint8)


async def bare_transfer(link: LinkSpec) -> tuple[float, float]:
    """Return the round-trip time in seconds and the full-duplex bytes per second of plain TCP over `link`."""

    async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while data := await reader.read(1 << 16):
            writer.write(data)
            await writer.drain()
        writer.close()

    server = await asyncio.start_server(echo, "127.0.0.1", 0)
    async with server, LinkProxy(*server.sockets[0].getsockname(), link) as proxy:
        reader, writer = await asyncio.open_connection(*proxy.address)

        async def round_trip(size: int) -> float:
            started = time.monotonic()
            writer.write(bytes(size))
            await reader.readexactly(size)
            return time.monotonic() - started

        await round_trip(1)
        round_trip_s = statistics.median([await round_trip(1) for _ in range(5)])
        size = int(link.up.rate_bytes_per_s or 1e8)
        rate = size / (await round_trip(size) - round_trip_s)
        writer.write_eof()
        await reader.read()
        writer.close()
    return round_trip_s, rate


class Trial:
    """The processes of one seed's run.

    Args:
        options: Parsed command line.
        links: Link of each worker.
        text: File of symbols.
        scratch: Directory for the model snapshots.
    """

    def __init__(self, options: argparse.Namespace, links: Sequence[LinkSpec], text: Path, scratch: Path) -> None:
        self._options, self._links, self._text, self._scratch = options, links, text, scratch
        self._processes: list[Process] = []

    async def _start(self, *command: str) -> Process:
        self._processes.append(await asyncio.create_subprocess_exec(*command, stdin=PIPE, stdout=PIPE))
        return self._processes[-1]

    async def _line(self, process: Process) -> Any:
        """Return the next JSON line that `process` prints. Raise RuntimeError if it exits instead."""
        assert process.stdout is not None
        line = await process.stdout.readline()
        if not line:
            raise RuntimeError(f"a process has ended with status {await process.wait()}")
        return json.loads(line)

    async def _machine(self, server: str | None, number: int, seed: int) -> Process:
        options = self._options
        slowness = options.slow if number == options.workers - 1 > 0 else 1.0
        spec = WorkerSpec(
            server,
            number,
            seed,
            options.seconds,
            slowness * options.step_s,
            options.lr,
            str(self._text),
            str(self._scratch / f"{number}.npy"),
        )
        return await self._start(
            sys.executable, str(Path(__file__).with_name("_gpt_worker.py")), json.dumps(asdict(spec))
        )

    async def run(self, seed: int) -> dict[str, Any]:
        """Run all processes and return their metrics. Raise RuntimeError if a process fails."""
        try:
            return await self._run(seed)
        finally:
            for process in self._processes:
                with contextlib.suppress(ProcessLookupError):
                    process.kill()
            for process in self._processes:
                await process.communicate()

    async def _run(self, seed: int) -> dict[str, Any]:
        options = self._options
        margin_s = 2 * options.slow * options.step_s  # The last snapshot must precede the final round.
        flags = ["--min-workers", str(options.workers), "--seed", str(seed)]
        flags += ["--duration", f"{options.seconds + margin_s}s"]
        flags += ["--listen", "127.0.0.1:0", "--json", "--log-level", "warning"]
        server = await self._start(*_bench.loscar(["server", *flags, *shlex.split(options.server)]))
        address = parse_address((await self._line(server))["listening"], "the server")
        async with LinkProxyGroup(*address, self._links, seed=seed) as farm:
            workers = [
                await self._machine(format_address(*link.address), number, seed)
                for number, link in enumerate(farm.links)
            ]
            machines = [*workers, *([await self._machine(None, options.workers, seed)] if options.baseline else [])]
            await asyncio.gather(*map(self._line, workers))
            if options.baseline:
                assert machines[-1].stdin is not None
                machines[-1].stdin.write(b"\n")
                await self._line(machines[-1])

            async def measure_traffic() -> dict[str, list[float]]:
                """Return the link traffic and the server's CPU time during the measurement."""
                process = psutil.Process(server.pid)

                def counts() -> np.ndarray:
                    times = process.cpu_times()
                    return np.array([*farm.bytes_up, *farm.bytes_down, times.user + times.system])

                before = counts()
                await asyncio.sleep(options.seconds)
                *transferred, cpu_s = (counts() - before).tolist()
                return {
                    "bytes_up": transferred[: options.workers],
                    "bytes_down": transferred[options.workers :],
                    "server_cpu_s": cpu_s,
                }

            transfer, *metrics = await asyncio.gather(measure_traffic(), *map(self._line, machines))
        return {"seed": seed, **transfer, "machines": metrics}


def losses(directory: Path, options: argparse.Namespace, text: np.ndarray) -> dict[str, Any]:
    """Return the test losses of the workers' average and of the baseline at each snapshot, and of the final model."""
    _, test = split(torch.from_numpy(text))
    windows = sample_windows(test, TEST_WINDOWS, torch.Generator().manual_seed(0))
    model = new_model()

    @torch.no_grad()
    def loss(values: np.ndarray) -> float:
        nn.utils.vector_to_parameters(torch.from_numpy(values), model.parameters())
        return next_token_loss(model, windows).item()

    snapshots = [np.load(directory / f"{number}.npy") for number in range(options.workers + options.baseline)]
    workers = snapshots[: options.workers]
    return {
        "together": [loss(np.mean([models[mark] for models in workers], axis=0)) for mark in range(MARKS)],
        "final": loss(workers[0][MARKS]),
        "alone": [loss(snapshots[-1][mark]) for mark in range(MARKS)] if options.baseline else None,
    }


def summarize(
    trial: dict[str, Any], test_losses: dict[str, Any], options: argparse.Namespace, links: Sequence[LinkSpec]
) -> dict[str, dict[str, Any]]:
    """Return the table entries of the workers and, if there is one, of the baseline. Lists have one item per
    machine.
    """
    workers, mean = trial["machines"][: options.workers], statistics.fmean
    rounds = max(1, workers[0]["round"])

    def common(group: str, machines: Sequence[dict[str, Any]]) -> dict[str, Any]:
        return {
            **{
                f"test loss after {mark * options.seconds / MARKS:g} s": test_losses[group][mark - 1]
                for mark in SHOWN_MARKS
            },
            "steps": [machine["steps"] for machine in machines],
            "steps that took too long, %": 100 * max(machine["over"] for machine in machines),
        }

    together = {
        **common("together", workers),
        "test loss of the run's final model": test_losses["final"],
        "waiting, worst worker, %": 100 * max(machine["idle"] for machine in workers),
        "rounds": rounds,
        "contributions in the model, a worker": mean(machine["contributions"] for machine in workers),
        "processor time of a round, server, ms": 1000 * trial["server_cpu_s"] / rounds,
        "the same, a worker, ms": 1000 * mean(machine["rounds_cpu_s"] for machine in workers) / rounds,
    }
    for direction, metric in (("up", "sent"), ("down", "received")):
        sizes, rates = trial[f"bytes_{direction}"], [getattr(link, direction).rate_bytes_per_s for link in links]
        together[f"{metric} by a worker, MB"] = mean(sizes) / 1e6
        if None not in rates:
            fractions = [size / rate / options.seconds for size, rate in zip(sizes, rates, strict=True)]
            together[f"link in use, {direction}, %"] = 100 * mean(fractions)
    if not options.baseline:
        return {"together": together}
    alone = common("alone", trial["machines"][-1:])
    reached = "seconds to the loss that one machine ends with"
    curve = [((mark + 1) * options.seconds / MARKS, loss) for mark, loss in enumerate(test_losses["together"])]
    together[reached] = time_to_loss(curve, test_losses["alone"][-1])
    return {"together": together, "alone": {**alone, reached: options.seconds}}


def cell(metric: str, metrics: Sequence[dict[str, Any]]) -> str:
    """Format one metric over all seeds."""
    values = [each.get(metric) for each in metrics]
    if None in values:
        return "" if not metrics or metric not in metrics[0] else "not always reached"
    if isinstance(values[0], list):
        return "/".join(f"{statistics.fmean(each):.0f}" for each in zip(*values, strict=True))
    return _bench.spread(values, 3 if "loss after" in metric or "loss of" in metric else 1)


def gain_parser(doc: str | None, seeds: str) -> argparse.ArgumentParser:
    """Return a parser with the options that the real-time and the simulated benchmark share."""
    parser = _bench.parser(doc)
    parser.add_argument("--workers", type=int, default=4, help="machines that train together (default 4)")
    parser.add_argument("--seconds", type=float, default=150.0, help="duration of a run (default 150)")
    parser.add_argument("--link", default="rtt=50ms,rate=20mbit", help="as for loscar run (default %(default)s)")
    parser.add_argument("--step", default="200ms", help="how long a step takes (default 200ms)")
    parser.add_argument("--slow", type=float, default=2.0, help="slowdown of the last machine (default 2)")
    parser.add_argument("--lr", type=float, default=1e-3, help="learning rate of AdamW (default 0.001)")
    parser.add_argument("--seeds", default=seeds, help="comma-separated seeds (default %(default)s)")
    parser.add_argument(
        "--check", action="store_true", help=f"fail below {MIN_GAIN_FRACTION:.0%}% of the recorded gain; record nothing"
    )
    return parser


def parse_options() -> argparse.Namespace:
    parser = gain_parser(__doc__, seeds="0")
    parser.add_argument(
        "--text", type=Path, metavar="FILE", help="train on this file instead of Python's standard library"
    )
    parser.add_argument("--server", default="", metavar="OPTIONS", help="quoted options for `loscar server`")
    parser.add_argument(
        "--baseline", action=argparse.BooleanOptionalAction, default=True, help="also train one machine alone"
    )
    options = parser.parse_args()
    options.step_s = read_duration("--step", options.step)
    if options.check and not options.baseline:
        parser.error("--check cannot be combined with --no-baseline")
    return options


def main() -> int:
    options = parse_options()
    links = parse_links(options.link, options.workers)
    settings = {name: getattr(options, name) for name in SETTINGS}
    path = _bench.RESULTS / "gain.json"
    if options.check and not path.exists():
        sys.exit("no result is recorded yet: run this without --check first")
    recorded = json.loads(path.read_text(encoding="utf-8")) if options.check else None
    if recorded and recorded["settings"] != settings:
        sys.exit(f"the recorded result has different settings: {recorded['settings']}")
    round_trip_s, rate = uvloop.run(bare_transfer(links[0]))
    text, runs = symbols(options.text), []
    for seed in map(int, options.seeds.split(",")):
        with tempfile.TemporaryDirectory(prefix="loscar-bench-") as directory:
            scratch = Path(directory)
            np.save(scratch / "text.npy", text)
            try:
                trial = uvloop.run(Trial(options, links, scratch / "text.npy", scratch).run(seed))
            except RuntimeError as error:
                sys.exit(f"seed {seed}: {error}")
            test_losses = losses(scratch, options, text)
        gain = test_losses["alone"][-1] - test_losses["together"][-1] if options.baseline else None
        runs.append(
            {"seed": seed, "gain": gain, "losses": test_losses, **summarize(trial, test_losses, options, links)}
        )
        print(f"seed {seed}: {test_losses['together'][-1]:.3f}, gain {gain}", file=sys.stderr, flush=True)

    columns = [[run[group] for run in runs] for group in ("together", "alone") if group in runs[0]]
    headings = ["", f"{options.workers} machines", "one alone"][: 1 + len(columns)]
    rows = [[metric, *(cell(metric, metrics) for metrics in columns)] for metric in runs[0]["together"]]
    targets = []
    if options.baseline:
        gain = statistics.fmean(run["gain"] for run in runs)
        targets.append(
            _bench.Target("gain", gain, "at least", MIN_GAIN_FRACTION * recorded["gain"] if recorded else 0.0)
        )
    result = {
        "settings": settings,
        "server": options.server,
        "link": {"round_trip_ms": 1000 * round_trip_s, "mbit_per_s": 8e-6 * rate},
        "runs": runs,
    }
    if options.check:
        options.output = options.output or Path(tempfile.gettempdir()) / "gain.json"
    transfer = f"plain TCP transfer: {1000 * round_trip_s:.1f} ms, {8e-6 * rate:.1f} Mbit/s"
    return _bench.finish("gain", options, result, headings, rows, targets, transfer)


if __name__ == "__main__":
    sys.exit(main())
