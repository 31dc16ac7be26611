"""Measure how much time machines that may not help add to a script, on randomly drawn fleets.

Each fleet is one `loscar launch` and one or two `loscar join` commands with default settings, behind emulated links.
The joining machines compute and load at down to 1/20 of the speed, have links down to 100 kbit/s, fall asleep, or lose
their bandwidth. Twelve fleets contain every such value, and the seed decides how the values are combined.

The scripts sleep instead of computing, so several run at a time. Only their imports need a core, and these take turns.
Times are those of the whole commands. It needs Transformers, and Linux or macOS. Use an idle machine.

    python benchmarks/speedup/never_slower.py                                        7 minutes
    python benchmarks/speedup/never_slower.py --only 3 7 --keep DIR --output FILE    1 minute, and keeps the logs
"""

from __future__ import annotations

import asyncio
import json
import os
import random
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import asdict, dataclass
from itertools import cycle, islice
from pathlib import Path
from typing import Any, TypeVar

from benchmarks import _bench
from loscar_cli.launch.local_server import find_free_port
from loscar_cli.link_spec import LinkSpec
from loscar_cli.netem.proxy import LinkProxy
from loscar_core.errors import IncompleteRunError

T = TypeVar("T")

SCRIPT_COMMAND = [sys.executable, str(Path(__file__).with_name("_never_slower_script.py"))]
STEPS, EVALUATION_STEPS = 240, 40
STEP_S, STREAM_LOAD_S, EVALUATION_S = 0.16, 0.06, 1.5
"""Seconds on the launching machine. The time to load a batch of a stream is part of the step."""

SLOWDOWNS = (1, 20, 2, 1, 5, 1)
FAST_LINKS = ("rate=100mbit", "up=5mbit,down=20mbit")
LINKS = ("rate=100kbit", "up=100kbit,down=20mbit", "rate=2mbit", "up=1mbit,down=8mbit", *FAST_LINKS)
RTT = "rtt=50ms"
NAPS, SLEEPS, LOSES_BANDWIDTH = "sleeps for 8 s", "falls asleep", "drops to 100kbit"
EVENTS = (None, NAPS, None, SLEEPS, None, None, LOSES_BANDWIDTH, None, SLEEPS, None, None, None)
NAP_S = 8.0

TIMEOUT_S = 240.0
POLL_INTERVAL_S = 0.05
JOINER_EXIT_WAIT_S = 3.0


@dataclass(frozen=True)
class Machine:
    """A joining machine. Its event happens once the fleet has computed `event_step` batches."""

    slowdown: int
    link: str
    event: str | None = None
    event_step: int = 0

    def __str__(self) -> str:
        speed = "equal speed" if self.slowdown == 1 else f"speed 1/{self.slowdown}"
        event = f", {self.event} at step {self.event_step}" if self.event else ""
        return f"{speed}, `{self.link}`{event}"


@dataclass(frozen=True)
class Fleet:
    """A script, and the machines that join the launching one."""

    number: int
    uses_trainer: bool
    reads_stream: bool
    has_slow_evaluations: bool
    machines: tuple[Machine, ...]

    def describe_script(self) -> str:
        loop = "`Trainer`" if self.uses_trainer else "Plain loop"
        return loop + ", stream" * self.reads_stream + ", evaluations" * self.has_slow_evaluations

    def script_settings(self, slowdown: int) -> dict[str, Any]:
        load_s = STREAM_LOAD_S if self.reads_stream else 0.0
        return {
            "uses_trainer": self.uses_trainer,
            "steps": STEPS,
            "evaluation_steps": EVALUATION_STEPS,
            "compute_s": slowdown * (STEP_S - load_s),
            "load_s": slowdown * load_s,
            "evaluation_s": slowdown * EVALUATION_S if self.has_slow_evaluations else 0.0,
        }


def draw_fleets(seed: int, count: int) -> list[Fleet]:
    """Draw fleets without replacement from each list of values, so that no seed omits the hard cases."""
    rng = random.Random(seed)

    def shuffled(values: Sequence[T], size: int = count) -> list[T]:
        return rng.sample(list(islice(cycle(values), size)), size)

    events = shuffled(EVENTS)
    links, slowdowns = shuffled(LINKS, events.count(None)), shuffled(SLOWDOWNS)
    trainers, streams, third_machines = (shuffled((True, False, False)) for _ in range(3))
    evaluations = shuffled((True, False))
    fleets = []
    for index, event in enumerate(events):
        if event is None:
            machines = [Machine(slowdowns[index], links.pop())]
        else:  # An event matters only on a machine that has work.
            machines = [Machine(slowdowns[index], rng.choice(FAST_LINKS), event, rng.randrange(STEPS // 3, STEPS - 10))]
        if third_machines[index]:
            machines.append(Machine(rng.choice(SLOWDOWNS), rng.choice(LINKS)))
        fleets.append(Fleet(index + 1, trainers[index], streams[index], evaluations[index], tuple(machines)))
    return fleets


class Command:
    """A command that runs the script in a new directory, and whose processes are killed when `stack` closes."""

    def __init__(self, prefix: Sequence[str], directory: Path, settings: dict[str, Any], stack: AsyncExitStack) -> None:
        self.directory = directory
        directory.mkdir(parents=True)
        (directory / "settings.json").write_text(json.dumps(settings), encoding="utf-8")
        (directory / "computed.txt").touch()
        started_s = time.monotonic()
        with (directory / "output.txt").open("wb") as output:
            self.process = subprocess.Popen(
                [*prefix, *SCRIPT_COMMAND],
                cwd=directory,
                env={**os.environ, "OMP_NUM_THREADS": "1"},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        self.duration_s = asyncio.create_task(self._measure(started_s))
        stack.callback(self.process.wait)
        stack.callback(self.send_signal, signal.SIGKILL)

    async def _measure(self, started_s: float) -> float:
        await self.wait_until(lambda: time.monotonic() > started_s + TIMEOUT_S)
        return time.monotonic() - started_s

    async def wait_until(self, condition: Callable[[], object]) -> None:
        """Wait until `condition` holds, or the command has exited or timed out."""
        while self.process.poll() is None and not (condition() or self.duration_s.done()):  # noqa: ASYNC110
            await asyncio.sleep(POLL_INTERVAL_S)

    def send_signal(self, number: int) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, number)

    def count_computed(self) -> int:
        return (self.directory / "computed.txt").stat().st_size

    def read(self, name: str) -> str:
        """Return the text of a file in the command's directory, or an empty string if there is no such file."""
        path = self.directory / name
        return path.read_text(encoding="utf-8") if path.exists() else ""


async def play_event(machine: Machine, command: Command, link: LinkProxy, commands: Sequence[Command]) -> None:
    await command.wait_until(lambda: sum(other.count_computed() for other in commands) >= machine.event_step)
    if machine.event == LOSES_BANDWIDTH:
        link.up.model.spec = link.down.model.spec = LinkSpec.parse(f"{RTT},rate=100kbit").up
    elif machine.event in (NAPS, SLEEPS):
        command.send_signal(signal.SIGSTOP)
        if machine.event == NAPS:
            await asyncio.sleep(NAP_S)
            command.send_signal(signal.SIGCONT)


async def start_fleet(fleet: Fleet, directory: Path, stack: AsyncExitStack) -> list[Command]:
    """Start the launching command and, as soon as that has a join URL, the joining ones. Return them in this order."""
    port = find_free_port("127.0.0.1")
    launch = ["launch", "--listen", f"127.0.0.1:{port}", "--dashboard", "127.0.0.1:0", "--name", "main", "--"]
    launcher = Command(_bench.loscar(launch), directory / "main", fleet.script_settings(1), stack)
    await launcher.wait_until(lambda: launcher.read(".loscar/join-url"))
    commands = [launcher]
    for number, machine in enumerate(fleet.machines, start=1):
        link = LinkProxy("127.0.0.1", port, LinkSpec.parse(f"{RTT},{machine.link}"))
        stack.push_async_callback(link.close)
        url = launcher.read(".loscar/join-url").strip().replace(f":{port}/", f":{await link.start()}/")
        name = f"joiner-{number}"
        join = _bench.loscar(["join", url, "--name", name, "--"])
        if number > 1:  # A real machine's imports would not take the launching machine's core.
            await launcher.wait_until(launcher.count_computed)
        commands.append(Command(join, directory / name, fleet.script_settings(machine.slowdown), stack))
        stack.callback(asyncio.create_task(play_event(machine, commands[-1], link, commands)).cancel)
    await launcher.wait_until(launcher.count_computed)
    return commands


async def measure(fleet: Fleet, directory: Path, slots: asyncio.Semaphore, imports: asyncio.Lock) -> dict[str, Any]:
    """Run a fleet beside its script alone, so that both see the same host, and return their results."""
    async with slots, AsyncExitStack() as stack:
        async with imports:
            alone = Command([], directory / "alone", fleet.script_settings(1), stack)
            await alone.wait_until(alone.count_computed)
            launcher, *joiners = await start_fleet(fleet, directory, stack)
        alone_s, fleet_s = await alone.duration_s, await launcher.duration_s
        await asyncio.wait([joiner.duration_s for joiner in joiners], timeout=JOINER_EXIT_WAIT_S)
        exit_codes = [command.process.poll() for command in (launcher, *joiners)]
    if alone.process.returncode:
        sys.exit(f"the script of fleet {fleet.number} has failed alone:\n{alone.read('output.txt')}")
    print(f"fleet {fleet.number}: {fleet_s:.1f} s, alone {alone_s:.1f} s", file=sys.stderr)
    server_log = launcher.read(".loscar/run-1/logs/server.log")
    trained = re.search(r"micro-batches: (?:about )?(\d+) trained", server_log)
    verdicts = re.findall(r"(joiner-\d) gets (?:no work|no more work|work)\b", server_log)
    return {
        **asdict(fleet),
        "alone_s": round(alone_s, 2),
        "fleet_s": round(fleet_s, 2),
        "losses_alone": json.loads(alone.read("losses.json")),
        "losses": json.loads(launcher.read("losses.json") or "[]"),
        "computed": [command.count_computed() for command in (launcher, *joiners)],
        "never_trained": STEPS - int(trained[1]) if trained else None,
        "verdict_changes": max(map(verdicts.count, verdicts), default=0),
        "exit_codes": exit_codes,  # None for a command that was still running.
    }


async def measure_all(fleets: Sequence[Fleet], directory: Path, parallel: int) -> list[dict[str, Any]]:
    slots, imports = asyncio.Semaphore(parallel), asyncio.Lock()
    return await asyncio.gather(*(measure(fleet, directory / str(fleet.number), slots, imports) for fleet in fleets))


def make_row(fleet: Fleet, run: dict[str, Any]) -> dict[str, object]:
    changes = [loss / alone - 1 for loss, alone in zip(run["losses"], run["losses_alone"], strict=False)]
    return {
        "Fleet": fleet.number,
        "Script": fleet.describe_script(),
        "Joining machines": "; ".join(map(str, fleet.machines)),
        "Alone (s)": f"{run['alone_s']:.1f}",
        "Fleet (s)": f"{run['fleet_s']:.1f}",
        "Batches": " + ".join(map(str, run["computed"])),
        "Never trained": run["never_trained"],
        "Final loss": f"{changes[-1]:+.1%}" if changes else "failed",
        "Worst evaluation": f"{max(changes):+.1%}" if changes else "failed",
        "Times kept out or admitted": run["verdict_changes"],
    }


def main() -> int:
    parser = _bench.parser(__doc__)
    parser.add_argument("--seed", type=int, default=0, help="seed from which the fleets are drawn")
    parser.add_argument("--fleets", type=int, default=12, help="number of fleets to draw")
    parser.add_argument("--only", type=int, nargs="+", metavar="N", help="run only the fleets with these numbers")
    parser.add_argument("--list", action="store_true", help="print the fleets instead of running them")
    parser.add_argument("--parallel", type=int, default=2, help="number of fleets that run at a time")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="keep the machines' files in this new directory")
    arguments = parser.parse_args()
    fleets = draw_fleets(arguments.seed, arguments.fleets)
    fleets = [fleet for fleet in fleets if arguments.only is None or fleet.number in arguments.only]
    if not fleets:
        parser.error("no fleet is selected")
    if arguments.list:
        for fleet in fleets:
            print(fleet.number, fleet.describe_script(), *fleet.machines, sep=" | ")
        return 0
    with tempfile.TemporaryDirectory() as directory:
        runs = asyncio.run(measure_all(fleets, arguments.keep or Path(directory), arguments.parallel))
    # A machine that never wakes takes its last batches with it, which can be more than 2 % of so short a run.
    accepted_codes = 0, IncompleteRunError.exit_code
    errors = [
        f"the run of fleet {fleet.number} failed"
        for fleet, run in zip(fleets, runs, strict=True)
        if not run["losses"] or run["exit_codes"][0] not in accepted_codes
    ]
    rows = [make_row(fleet, run) for fleet, run in zip(fleets, runs, strict=True)]
    result = {"seed": arguments.seed, "runs": runs}
    return _bench.finish(
        "never_slower", arguments, result, list(rows[0]), [list(r.values()) for r in rows], errors=errors
    )


if __name__ == "__main__":
    sys.exit(main())
