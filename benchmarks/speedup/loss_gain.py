"""What unequal machines behind slow links gain together, against one of them alone.

Four machines train a GPT of a million parameters on characters, the last of them at half the others' speed. Each is a
process that uses `loscar.join`, with an emulated link of its own to `loscar server`: 20 Mbit/s each way, 50 ms round
trip. Steps are stretched to 200 ms (the slow machine's to 400 ms) by sleeping, so that two cores suffice. One more
process trains alone beside them. All have the same first model, schedule, learning rate and time.

The gain is the difference in test loss after that time, between the machine alone and the average of the four models.
Steps that took longer than they should say how busy this machine was: with more than some 5 %, measure again.

    python benchmarks/speedup/loss_gain.py                                        three minutes; records the result
    python benchmarks/speedup/loss_gain.py --check                                compares with the recorded one instead
    python benchmarks/speedup/loss_gain.py --seconds 300 --step 400ms --link rtt=100ms,rate=10mbit   at half speed, as recorded
    python benchmarks/speedup/loss_gain.py --seconds 15 --output /tmp/gain.json --server "--density 0.2 --wire-dtype int8"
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
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import torch
import uvloop
from torch import nn

from benchmarks import _bench
from benchmarks.speedup._gpt_worker import MARKS, SYMBOLS, Lane, loss_of, new_model, split, windows_of
from loscar_core.units import read_duration
from loscar_netem.link_spec import LinkSpec, parse_links
from loscar_netem.proxy import LinkFarm, LinkProxy
from loscar_proto.rpc.address import format_address, parse_address

KEPT = 0.8
"""With --check: the least share of the recorded gain."""
WINDOWS = 256
"""Pieces of the text to test with."""
PICTURE = _bench.PICTURES / "gain.png"
SETTINGS = ("workers", "seconds", "link", "step", "slow", "lr")
"""What has to be equal for two gains to be comparable."""
SHOWN = (4, 8, MARKS)
"""The marks in the table."""


def symbols(text: Path | None) -> np.ndarray:
    """A text, or else the modules of Python's standard library, as numbers below SYMBOLS; uint8."""
    paths = [text] if text else sorted(Path(sysconfig.get_path("stdlib")).glob("[a-z]*.py"))
    characters = np.frombuffer(b"\n".join(path.read_bytes() for path in paths), np.uint8)
    # Printable ones in their order, the rest as spaces, and the end of a line last.
    printable = np.where((characters >= 32) & (characters < 127), characters - 32, 0)
    return np.where(characters == ord("\n"), SYMBOLS - 1, printable).astype(np.uint8)


async def bare_transfer(link: LinkSpec) -> tuple[float, float]:
    """What a plain TCP connection gets through such a link: seconds of a round trip, and bytes a second both ways at
    once."""

    async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while data := await reader.read(1 << 16):
            writer.write(data)
            await writer.drain()
        writer.close()

    server = await asyncio.start_server(echo, "127.0.0.1", 0)
    async with server, LinkProxy(*server.sockets[0].getsockname(), link) as proxy:
        reader, writer = await asyncio.open_connection(*proxy.address)

        async def there_and_back(size: int) -> float:
            started = time.monotonic()
            writer.write(bytes(size))
            await reader.readexactly(size)
            return time.monotonic() - started

        await there_and_back(1)
        round_trip_s = statistics.median([await there_and_back(1) for _ in range(5)])
        size = int(link.up.rate_bytes_per_s or 1e8)
        rate = size / (await there_and_back(size) - round_trip_s)
        writer.write_eof()
        await reader.read()
        writer.close()
    return round_trip_s, rate


class Race:
    """One seed's race.

    Args:
        options: of the command line.
        links: the workers'.
        text, scratch: the file of symbols, and a folder for the models.
    """

    def __init__(self, options: argparse.Namespace, links: Sequence[LinkSpec], text: Path, scratch: Path) -> None:
        self._options, self._links, self._text, self._scratch = options, links, text, scratch
        self._processes: list[Process] = []

    async def _start(self, *command: str) -> Process:
        self._processes.append(await asyncio.create_subprocess_exec(*command, stdin=PIPE, stdout=PIPE))
        return self._processes[-1]

    async def _line(self, process: Process) -> Any:
        """The next line that a process prints, from JSON. Raises RuntimeError if it ends instead."""
        assert process.stdout is not None
        line = await process.stdout.readline()
        if not line:
            raise RuntimeError(f"a process has ended with status {await process.wait()}")
        return json.loads(line)

    async def _machine(self, server: str | None, number: int, seed: int) -> Process:
        options = self._options
        slowness = options.slow if number == options.workers - 1 > 0 else 1.0
        lane = Lane(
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
            sys.executable, str(Path(__file__).with_name("_gpt_worker.py")), json.dumps(asdict(lane))
        )

    async def run(self, seed: int) -> dict[str, Any]:
        """The figures of a race; the models are in the folder. Raises RuntimeError if a process fails."""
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
        beyond_s = 2 * options.slow * options.step_s  # so that the last mark is before the final round
        flags = ["--workers", str(options.workers), "--seed", str(seed), "--duration", f"{options.seconds + beyond_s}s"]
        flags += ["--listen", "127.0.0.1:0", "--json", "--log-level", "warning"]
        server = await self._start(*_bench.loscar(["server", *flags, *shlex.split(options.server)]))
        address = parse_address((await self._line(server))["listening"], "the server")
        async with LinkFarm(*address, self._links, seed=seed) as farm:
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

            async def carried() -> dict[str, list[float]]:
                """What the links carry and the server computes during the race."""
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

            transfer, *figures = await asyncio.gather(carried(), *map(self._line, machines))
        return {"seed": seed, **transfer, "machines": figures}


def losses(folder: Path, options: argparse.Namespace, text: np.ndarray) -> dict[str, Any]:
    """Test losses of the models of a race: at the marks, of the workers' average and of the machine alone; and of the
    run's final model."""
    _, test = split(torch.from_numpy(text))
    windows = windows_of(test, WINDOWS, torch.Generator().manual_seed(0))
    model = new_model()

    @torch.no_grad()
    def loss(values: np.ndarray) -> float:
        nn.utils.vector_to_parameters(torch.from_numpy(values), model.parameters())
        return loss_of(model, windows).item()

    kept = [np.load(folder / f"{number}.npy") for number in range(options.workers + options.baseline)]
    workers = kept[: options.workers]
    return {
        "together": [loss(np.mean([models[mark] for models in workers], axis=0)) for mark in range(MARKS)],
        "final": loss(workers[0][MARKS]),
        "alone": [loss(kept[-1][mark]) for mark in range(MARKS)] if options.baseline else None,
    }


def reached_s(curve: Sequence[tuple[float, float]], level: float) -> float | None:
    """When a loss was reached, linear between the tests (seconds, loss); None if never."""
    for (before_s, before), (after_s, after) in pairwise(curve):
        if after <= level:
            return before_s + (after_s - before_s) * max(0.0, before - level) / max(1e-9, before - after)
    return None


def figures_of(
    race: dict[str, Any], found: dict[str, Any], options: argparse.Namespace, links: Sequence[LinkSpec]
) -> dict[str, dict[str, Any]]:
    """The table's figures: of the workers together, and of the machine alone if there was one. In a list each machine
    has its own."""
    workers, mean = race["machines"][: options.workers], statistics.fmean
    rounds = max(1, workers[0]["round"])

    def common(who: str, machines: Sequence[dict[str, Any]]) -> dict[str, Any]:
        return {
            **{f"test loss after {mark * options.seconds / MARKS:g} s": found[who][mark - 1] for mark in SHOWN},
            "steps": [machine["steps"] for machine in machines],
            "steps that took too long, %": 100 * max(machine["over"] for machine in machines),
        }

    together = {
        **common("together", workers),
        "test loss of the run's final model": found["final"],
        "waiting, worst worker, %": 100 * max(machine["idle"] for machine in workers),
        "rounds": rounds,
        "contributions in the model, a worker": mean(machine["contributions"] for machine in workers),
        "processor time of a round, server, ms": 1000 * race["server_cpu_s"] / rounds,
        "the same, a worker, ms": 1000 * mean(machine["rounds_cpu_s"] for machine in workers) / rounds,
    }
    for way, what in (("up", "sent"), ("down", "received")):
        sizes, rates = race[f"bytes_{way}"], [getattr(link, way).rate_bytes_per_s for link in links]
        together[f"{what} by a worker, MB"] = mean(sizes) / 1e6
        if None not in rates:
            shares = [size / rate / options.seconds for size, rate in zip(sizes, rates, strict=True)]
            together[f"link in use, {way}, %"] = 100 * mean(shares)
    if not options.baseline:
        return {"together": together}
    alone = common("alone", race["machines"][-1:])
    reached = "seconds to the loss that one machine ends with"
    curve = [((mark + 1) * options.seconds / MARKS, loss) for mark, loss in enumerate(found["together"])]
    together[reached] = reached_s(curve, found["alone"][-1])
    return {"together": together, "alone": {**alone, reached: options.seconds}}


def cell(what: str, figures: Sequence[dict[str, Any]]) -> str:
    """One figure in all races."""
    values = [each.get(what) for each in figures]
    if None in values:
        return "" if not figures or what not in figures[0] else "not always reached"
    if isinstance(values[0], list):
        return "/".join(f"{statistics.fmean(each):.0f}" for each in zip(*values, strict=True))
    return _bench.spread(values, 3 if "loss after" in what or "loss of" in what else 1)


def draw(runs: Sequence[dict[str, Any]], options: argparse.Namespace, path: Path) -> None:
    """The losses over time."""
    times = [(mark + 1) * options.seconds / MARKS for mark in range(MARKS)]
    labels = {"alone": "one machine alone", "together": f"{options.workers} machines, average of their models"}
    curves = {
        label: (times, np.mean([run["losses"][who] for run in runs], axis=0))
        for who, label in labels.items()
        if all(run["losses"][who] for run in runs)
    }
    _bench.draw_losses(curves, "time / s", path)


def race_parser(doc: str | None, seeds: str) -> argparse.ArgumentParser:
    """A parser with the options of a race, whether its time is real or virtual."""
    parser = _bench.parser(doc)
    parser.add_argument("--workers", type=int, default=4, help="machines that train together (default 4)")
    parser.add_argument("--seconds", type=float, default=150.0, help="length of the race (default 150)")
    parser.add_argument("--link", default="rtt=50ms,rate=20mbit", help="as for loscar run (default %(default)s)")
    parser.add_argument("--step", default="200ms", help="how long a step takes (default 200ms)")
    parser.add_argument("--slow", type=float, default=2.0, help="how many times as long for the last one (default 2)")
    parser.add_argument("--lr", type=float, default=1e-3, help="of AdamW for one machine (default 0.001)")
    parser.add_argument("--seeds", default=seeds, help="a race for each (default %(default)s)")
    parser.add_argument(
        "--check", action="store_true", help=f"fail below {KEPT:.0%}% of the recorded gain; record nothing"
    )
    return parser


def options_of() -> argparse.Namespace:
    parser = race_parser(__doc__, seeds="0")
    parser.add_argument("--text", type=Path, metavar="FILE", help="learn this instead of Python's standard library")
    parser.add_argument("--server", default="", metavar="OPTIONS", help="more options of `loscar server`, in one word")
    parser.add_argument(
        "--baseline", action=argparse.BooleanOptionalAction, default=True, help="train one alone beside"
    )
    options = parser.parse_args()
    options.step_s = read_duration("--step", options.step)
    if options.check and not options.baseline:
        parser.error("--check needs the machine alone")
    return options


def main() -> int:
    options = options_of()
    links = parse_links(options.link, options.workers)
    settings = {name: getattr(options, name) for name in SETTINGS}
    path = _bench.RESULTS / "gain.json"
    if options.check and not path.exists():
        sys.exit("no race is recorded yet: run this without --check first")
    recorded = json.loads(path.read_text(encoding="utf-8")) if options.check else None
    if recorded and recorded["settings"] != settings:
        sys.exit(f"the recorded race had other settings: {recorded['settings']}")
    round_trip_s, rate = uvloop.run(bare_transfer(links[0]))
    text, runs = symbols(options.text), []
    for seed in map(int, options.seeds.split(",")):
        with tempfile.TemporaryDirectory(prefix="loscar-bench-") as folder:
            scratch = Path(folder)
            np.save(scratch / "text.npy", text)
            try:
                race = uvloop.run(Race(options, links, scratch / "text.npy", scratch).run(seed))
            except RuntimeError as error:
                sys.exit(f"seed {seed}: {error}")
            found = losses(scratch, options, text)
        gain = found["alone"][-1] - found["together"][-1] if options.baseline else None
        runs.append({"seed": seed, "gain": gain, "losses": found, **figures_of(race, found, options, links)})
        print(f"seed {seed}: {found['together'][-1]:.3f}, gain {gain}", file=sys.stderr, flush=True)

    columns = [[run[who] for run in runs] for who in ("together", "alone") if who in runs[0]]
    headings = ["", f"{options.workers} machines", "one alone"][: 1 + len(columns)]
    rows = [[what, *(cell(what, figures) for figures in columns)] for what in runs[0]["together"]]
    targets = []
    if options.baseline:
        gain = statistics.fmean(run["gain"] for run in runs)
        targets.append(_bench.Target("gain", gain, "at least", KEPT * recorded["gain"] if recorded else 0.0))
    result = {
        "settings": settings,
        "server": options.server,
        "link": {"round_trip_ms": 1000 * round_trip_s, "mbit_per_s": 8e-6 * rate},
        "runs": runs,
    }
    if options.check:
        options.output = options.output or Path(tempfile.gettempdir()) / "gain.json"
    draw(runs, options, options.output.with_suffix(".png") if options.output else PICTURE)
    transfer = f"a bare transfer: {1000 * round_trip_s:.1f} ms, {8e-6 * rate:.1f} Mbit/s"
    return _bench.finish("gain", options, result, headings, rows, targets, transfer)


if __name__ == "__main__":
    sys.exit(main())
