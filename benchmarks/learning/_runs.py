"""Runs a script of `_scripts.py` alone, or on a fleet of machines under `loscar launch` and `loscar join`.

The commands are real processes with default settings. They start through the fork server of the tests, because
importing PyTorch and Transformers on eight machines would take many times as long as the training.
"""

from __future__ import annotations

import json
import math
import os
import re
import shutil
import signal
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks import _bench
from loscar_core.errors import SlowLinkError
from tests.harness.paths import START
from tests.harness.processes.preloaded_cli import ForkedCommand

TIMEOUT_S = 1200.0
REFERENCE_RUN_S = 20.0
PRELOADED = "peft transformers.trainer transformers.models.gpt_neox.modeling_gpt_neox torch._dynamo"

FINISHED_CODES = 0, 23, SlowLinkError.exit_code
"""With the second exit code, the model lacks some micro-batches, as after a quarantine. Its loss still counts."""


@dataclass(frozen=True)
class Fleet:
    """The machines of a run. The first runs `launch`, and the others join at the fraction `joins_at` of its loop.

    `rtt_ms` and `mbit_per_s` describe the others' links in a run of `REFERENCE_RUN_S`; 0 means no delay or no limit.
    `link` gives each of them that link instead, whatever the run's length.
    """

    label: str
    speeds: tuple[float, ...] = (1, 1)
    rtt_ms: float = 0.0
    mbit_per_s: float = 0.0
    joins_at: float = 0.0
    options: tuple[str, ...] = ()
    link: str = ""

    @property
    def ideal_speedup(self) -> float:
        return 1 / (self.joins_at + (1 - self.joins_at) / sum(self.speeds))

    def describe_link(self, run_s: float) -> str:
        """Return the link for a run of `run_s` seconds. It slows down with the machines, or it would not matter."""
        slowdown = run_s / REFERENCE_RUN_S
        rate = f",rate={self.mbit_per_s / slowdown:g}mbit" if self.mbit_per_s else ""
        return f"rtt={self.rtt_ms * slowdown:g}ms{rate}"


FLEETS = {
    "two": Fleet("Two"),
    "three": Fleet("Three", speeds=(1,) * 3),
    "four": Fleet("Four", speeds=(1,) * 4),
    "eight": Fleet("Eight", speeds=(1,) * 8),
    "sixteen": Fleet("Sixteen", speeds=(1,) * 16),
    "topk": Fleet("Two, top-k", options=("--selection", "topk")),
    "unequal": Fleet("Speeds 1, ½, ¼", speeds=(1, 0.5, 0.25)),
    "delay": Fleet("200 ms", rtt_ms=200),
    "bandwidth": Fleet("5 Mbit/s", rtt_ms=50, mbit_per_s=5),
    "join50": Fleet("Joins at 50%", joins_at=0.5),
    "join80": Fleet("Joins at 80%", joins_at=0.8),
}


class Commands(ExitStack):
    """The commands of one run, each with a directory and a log. Leaving the context ends them."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self.processes: dict[str, ForkedCommand] = {}
        self._directory = directory.absolute()
        os.environ["PYTHONPATH"] = os.pathsep.join(map(str, (START, _bench.ROOT)))
        self._deadline_s = time.monotonic() + TIMEOUT_S

    def start(self, name: str, command: Sequence[str]) -> None:
        home = self._directory / name
        home.mkdir(parents=True)
        self.allow([name], 0)
        environment = os.environ | {"OMP_NUM_THREADS": "1", "PRELOAD": PRELOADED, "FAST_START": "1"}
        process = self.processes[name] = ForkedCommand(command[1:], home / "log", home / "log", home, environment)
        self.callback(process.wait)
        self.callback(process.send_signal, signal.SIGTERM)

    def start_link(self, name: str, link: str, server: str) -> str:
        """Emulate a link in front of a server, and return its address."""
        self.start(name, _bench.loscar(["link", link, "--to", server]))
        return str(self.wait_until(lambda: re.search(r"listening on ([\d.]+:\d+)", self.read(f"{name}/log")))[1])

    def close_link(self, name: str) -> list[int]:
        """End a link, and return all bytes of its TCP streams, to the server and back."""
        self.processes[name].send_signal(signal.SIGTERM)
        totals = self.wait_until(lambda: re.search(r"(\d+) bytes up, (\d+) bytes down", self.read(f"{name}/log")))
        return [int(total) for total in totals.groups()]

    def allow(self, names: Sequence[str], fraction: float = math.inf) -> None:
        """Let the scripts train up to this fraction of their loops."""
        for name in names:
            (self._directory / name / "limit").write_text(str(fraction))

    def wait_for_progress(self, names: Sequence[str], fraction: float) -> None:
        def read_progress(name: str) -> float:
            return float(self.read(f"{name}/progress").rpartition("\n")[2] or -1)

        self.wait_until(lambda: min(map(read_progress, names)) >= fraction)

    def read(self, file: str) -> str:
        path = self._directory / file
        return path.read_text(encoding="utf-8") if path.exists() else ""

    def wait_until(self, condition: Callable[[], Any]) -> Any:
        while not (result := condition()):
            has_failed = any(process.poll() not in (None, *FINISHED_CODES) for process in self.processes.values())
            if has_failed or time.monotonic() > self._deadline_s:
                ends = (
                    f"{name} ({process.poll()}):\n{self.read(f'{name}/log')[-2000:]}"
                    for name, process in self.processes.items()
                )
                sys.exit("\n".join([f"a run has failed in {self._directory}", *ends]))
            time.sleep(0.05)
        return result


def train_once(
    script: Sequence[str], fleet: Fleet | None, options: Sequence[str], directory: Path, run_s: float
) -> Any:
    """Return the result of `train`, which is saved in `directory` so that an interrupted benchmark can continue."""
    saved = directory / "result.json"
    if not saved.exists():
        shutil.rmtree(directory, ignore_errors=True)
        saved.write_text(json.dumps(train(script, fleet, options, directory, run_s)))
        print(directory.name, saved.read_text(), file=sys.stderr)
    return json.loads(saved.read_text())


def train(
    script: Sequence[str], fleet: Fleet | None, options: Sequence[str], directory: Path, run_s: float
) -> dict[str, Any]:
    """Run a script on a fleet, or without LOSCAR. Return its loss, and the first machine's share of the batches.

    Args:
        script: The script's command.
        options: Further options for `loscar launch`.
        run_s: Duration of the run if all of the fleet's machines trained from the start, without overhead.
    """
    with Commands(directory) as commands:
        if fleet is None:
            commands.start("0", [*script, "0"])
        else:
            alone_s = run_s * sum(fleet.speeds)
            options = ["--listen", "127.0.0.1:0", "--dashboard", "127.0.0.1:0", *fleet.options, *options]
            commands.start("0", _bench.loscar(["launch", *options, "--", *script, str(alone_s)]))
            match = commands.wait_until(lambda: _bench.find_join_url(commands.read("0/log")))
            url, server = match[0], match[1]
            for index, speed in enumerate(fleet.speeds[1:], start=1):
                address = server
                if fleet.link or fleet.rtt_ms:
                    address = commands.start_link(f"link{index}", fleet.link or fleet.describe_link(run_s), server)
                join = ["join", url.replace(server, address), "--name", f"machine{index}"]
                join += ["--metadata", f"{len(script) - 1}="]  # The last argument is the machine's duration.
                join += ["--metadata", "limit="]  # This file holds each machine back by itself.
                commands.start(str(index), _bench.loscar([*join, "--", *script, str(alone_s / speed)]))
        machines = [name for name in commands.processes if name.isdigit()]
        commands.wait_for_progress(machines, 0)
        if fleet is not None and fleet.joins_at:
            # The first machine waits while the second skips forward, which could take the rest of so short a run.
            for name in machines[: 1 if fleet.link else None]:  # The verdict on a link needs a run that advances.
                commands.allow([name], fleet.joins_at)
                commands.wait_for_progress([name], fleet.joins_at)
        commands.allow(machines)
        commands.wait_until(lambda: all(commands.processes[name].poll() in FINISHED_CODES for name in machines))
        result = dict(json.loads(commands.read("0/result.json")))
        if fleet is not None:
            status = json.loads(commands.read("0/.loscar/run-1/metrics.jsonl").splitlines()[-1])
            result |= {"rounds": status["round"], "bytes": status["bytes_in"] + status["bytes_out"]}
            result |= {
                name: status.get(name)
                for name in ("speedup", "min_speedup", "max_speedup", "alone_s", "duration_s", "micro_batches")
            }
            result["link_bytes"] = [commands.close_link(name) for name in commands.processes if name not in machines]
            result |= {name: status[name] for name in ("top_k_workers", "steps_per_average")}
        return result
