"""Time each command and each phase of a run, beside a floor that no implementation could beat by much.

An MLP trains with AdamW and the default settings, over the loopback interface. Each script has one thread. A start
lasts from the command to the first computed pass, and a finish from the last pass to the exit. The floor of both, and
of a step, is the script alone. Two busy cores slow each other down, so the steps of two workers are compared with two
independent copies of the script. The other floors copy or write the same bytes, or import the same libraries.

    python benchmarks/speedup/commands.py      ten to twenty minutes on two idle cores, 12 GB
"""

from __future__ import annotations

import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from benchmarks import _bench
from benchmarks.speedup import _commands_script
from loscar_core.system.kernel_loader import start_loading_kernels

STEPS = {1_000_000: 1500, 100_000_000: 30}
"""Steps of a short run, by the model's size."""

LONG_RUN_FACTOR, MAX_WAIT_S, LOAD_TEST_S = 100, 600, 7
LOOPBACK = "--listen", "127.0.0.1:0"


class Timing(NamedTuple):
    """The seconds of an operation and of its floor."""

    operation: str
    seconds: float
    floor: str
    floor_s: float


class Command:
    """A process that has just started, and whose output goes to a file in its directory."""

    def __init__(self, arguments: list[str], directory: Path, cleanup: ExitStack, environment: dict[str, str]) -> None:
        directory.mkdir(exist_ok=True)
        self._started_s = time.monotonic()
        self._log = directory.parent / f"{directory.name}-{self._started_s:.3f}.log"
        with self._log.open("wb") as log:
            self.process = subprocess.Popen(arguments, cwd=directory, env=environment, stdout=log, stderr=log)
        cleanup.enter_context(self.process)
        cleanup.callback(self.process.terminate)

    @property
    def output(self) -> str:
        return self._log.read_text(encoding="utf-8").rpartition("\n")[0]

    @property
    def passes_s(self) -> list[float]:
        """Seconds from the start to each computed pass."""
        lines = (line for line in self.output.splitlines() if line.startswith("pass "))
        return [float(line.split()[1]) - self._started_s for line in lines]

    @property
    def step_s(self) -> float:
        """Mean duration of a step in the second half of the passes so far."""
        passes_s = self.passes_s
        return float(np.diff(passes_s[len(passes_s) // 2 :]).mean())

    @property
    def age_s(self) -> float:
        return time.monotonic() - self._started_s

    def wait_until(self, is_done: Callable[[], Any], interval_s: float = 0.01) -> float:
        """Return the seconds from the start until `is_done`."""
        while not is_done():
            if self.process.poll() is not None or self.age_s > MAX_WAIT_S:
                sys.exit(f"{self.process.args!r} has not come far enough:\n{self.output[-3000:]}")
            time.sleep(interval_s)
        return self.age_s

    def wait_for_passes(self, count: int) -> float:
        """Wait for this many passes, and return the seconds until the first one."""
        self.wait_until(lambda: len(self.passes_s) >= count, interval_s=0.5)
        return self.passes_s[0]

    def wait(self) -> float:
        """Return the seconds from the start to the exit."""
        self.wait_until(lambda: self.process.poll() is not None)
        if self.process.returncode:
            sys.exit(f"{self.process.args!r} has failed:\n{self.output[-3000:]}")
        return self.age_s

    def terminate(self) -> float:
        """Send SIGTERM, and return the seconds until the exit. Without a terminal, SIGINT would have a grace period."""
        signaled_s = self.age_s
        self.process.terminate()
        return self.wait_until(lambda: self.process.poll() is not None) - signaled_s


class Experiment:
    """Measures the floors for one size of the model, and then runs the commands in subdirectories of `root`."""

    def __init__(self, num_parameters: int, root: Path, cleanup: ExitStack) -> None:
        self._size, self._steps, self._root, self._cleanup = num_parameters, STEPS[num_parameters], root, cleanup
        root.mkdir(parents=True)
        self._alone = self._start("alone", self._script(self._steps))
        self._alone_finish_s = self._alone.wait() - self._alone.passes_s[-1]
        self._copies = [self._start(name, self._script(self._steps // 2)) for name in ("alone", "copy")]
        for each in self._copies:
            each.wait()
        self._import_s = self._start("alone", [sys.executable, "-c", "import grpc, numpy"]).wait()

        values, copy = np.ones(num_parameters, np.float32), np.ones(num_parameters, np.float32)
        self._copy_s = min(measure_seconds(lambda: np.copyto(copy, values)) for _ in range(3))
        with (root / "bytes").open("wb", buffering=0) as file:
            self._write_s = measure_seconds(lambda: values.tofile(file)) + measure_seconds(lambda: os.fsync(file))

    def _script(self, steps: int, *server: str) -> list[str]:
        return [sys.executable, _commands_script.__file__, str(self._size), str(steps), *server]

    def _start(self, directory: str, arguments: list[str]) -> Command:
        environment = os.environ | {"OMP_NUM_THREADS": "1", "PARAMETERS": str(self._size)}
        return Command(arguments, self._root / directory, self._cleanup, environment)

    def _loscar(self, directory: str, *arguments: str) -> Command:
        return self._start(directory, _bench.loscar(arguments))

    def _launch(self, directory: str, steps: int) -> Command:
        return self._loscar(directory, "launch", *LOOPBACK, "--dashboard", "127.0.0.1:0", "--", *self._script(steps))

    def _compare_start(self, operation: str, seconds: float) -> Timing:
        return Timing(operation, seconds, "Script alone", self._alone.passes_s[0])

    def _compare_steps(self, operation: str, *commands: Command) -> Timing:
        step_s, floor_s = (statistics.fmean(each.step_s for each in group) for group in (commands, self._copies))
        return Timing(operation, step_s, "Two copies of the script", floor_s)

    def _compare_finish(self, operation: str, seconds: float) -> Timing:
        return Timing(operation, seconds, "Script alone", self._alone_finish_s)

    def time_one_machine(self) -> Iterator[Timing]:
        launch = self._launch("short", self._steps)
        finish_s = launch.wait() - launch.passes_s[-1]
        yield self._compare_start("`launch`: start", launch.passes_s[0])
        yield Timing("`launch`: step", launch.step_s, "Script alone", self._alone.step_s)
        yield self._compare_finish("`launch`: finish", finish_s)

    def time_long_run(self) -> Iterator[Timing]:
        steps = LONG_RUN_FACTOR * self._steps
        launch = self._launch("long", steps)
        launch.wait_for_passes(self._steps // 2)
        floor_s = self._alone_finish_s + 2 * self._write_s
        yield Timing("`launch`: pause", launch.terminate(), "Script's finish, write the optimizer", floor_s)

        launch = self._launch("long", steps)
        yield self._compare_start("`launch`: continue", launch.wait_for_passes(self._steps // 2))
        fetch_s = self._loscar("long", "fetch").wait()
        yield Timing("`fetch`", fetch_s, "Import gRPC, write the model", self._import_s + self._write_s)

        url = _bench.find_join_url(launch.output)
        assert url is not None
        join = self._loscar("second", "join", url[0], "--", *self._script(steps))
        yield self._compare_start("`join`: start", join.wait_for_passes(self._steps))
        yield self._compare_steps("`join`: step", join)

        launch.terminate()
        join.terminate()
        yield Timing("`report`", self._loscar("long", "report", ".loscar/run-1").wait(), "Import gRPC", self._import_s)

    def time_separate_server(self) -> Iterator[Timing]:
        server = self._loscar("server", "server", *LOOPBACK, "--json", "--log-level", "error", "--min-workers", "2")
        yield Timing("`server`: start", server.wait_until(lambda: server.output), "Import gRPC", self._import_s)
        address = json.loads(server.output)["listening"]
        workers = [self._start(name, self._script(LONG_RUN_FACTOR * self._steps, address)) for name in ("a", "b")]
        yield self._compare_start(
            "`loscar.join`: start", max(each.wait_for_passes(self._steps // 2) for each in workers)
        )

        def read_status() -> Any:
            (status := self._loscar("server", "status", address, "--json")).wait()
            return json.loads(status.output)

        before = read_status()
        workers[0].wait_for_passes(len(workers[0].passes_s) + self._steps)
        after = read_status()
        yield self._compare_steps("`loscar.join`: step", *workers)
        average_s = (after["cpu_s"] - before["cpu_s"]) / (after["round"] - before["round"]) / after["density"]
        yield Timing("`server`: CPU time of an average", average_s, "Copy two models", 2 * self._copy_s)

        self._loscar("server", "stop", address).wait()
        yield self._compare_finish("`loscar.join`: finish", max(each.wait() - each.passes_s[-1] for each in workers))
        server.terminate()

    def time_experiments(self) -> Iterator[Timing]:
        load_test = self._loscar("load", "loadtest", "--workers", "2", "--params", str(self._size))
        yield Timing("`loadtest`", load_test.wait(), "Its measured time", LOAD_TEST_S)

        # The simulated steps take as long as real ones, so that the run has as many averages as a real one.
        task, step_s = f"{_commands_script.__name__}:make_task", self._alone.step_s
        options = "--workers", "2", "--slowdown", "1", "--link", "rtt=1ms", "--step-time", f"{step_s:.6f}s"
        simulation = self._loscar(
            "simulated", "simulate", "--task", task, *options, "--max-steps", str(self._steps // 2)
        )
        seconds = simulation.wait()
        yield Timing("`simulate`", seconds, "Script alone", self._alone.passes_s[0] + len(simulation.passes_s) * step_s)


def measure_seconds(function: Callable[[], object]) -> float:
    started_s = time.perf_counter()
    function()
    return time.perf_counter() - started_s


def main() -> int:
    parser = _bench.parser(__doc__)
    parser.add_argument("--params", nargs="+", type=int, choices=STEPS, default=list(STEPS), help="sizes of the model")
    parser.add_argument("--runs", metavar="DIR", type=Path, help="keep the logs in this new directory")
    arguments = parser.parse_args()
    start_loading_kernels().join()  # Only the first run after an installation compiles the codecs.

    timings: dict[int, list[Timing]] = {}
    for size in arguments.params:
        with ExitStack() as cleanup:
            root = arguments.runs or Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="loscar-commands-")))
            each = Experiment(size, root.absolute() / str(size), cleanup)
            for measure in each.time_one_machine, each.time_long_run, each.time_separate_server, each.time_experiments:
                for timing in measure():
                    print(size, *timing, file=sys.stderr, flush=True)
                    timings.setdefault(size, []).append(timing)

    rows = [
        [
            same[0].operation,
            same[0].floor,
            *(f"{each.seconds:.3g} ({each.seconds / each.floor_s:.1f}×)" for each in same),
        ]
        for same in zip(*timings.values(), strict=True)
    ]
    headings = ["Operation", "Floor", *(f"{size / 1e6:g}M parameters (s)" for size in timings)]
    result = {"timings": {size: [timing._asdict() for timing in each] for size, each in timings.items()}}
    return _bench.finish("commands", arguments, result, headings, rows)


if __name__ == "__main__":
    sys.exit(main())
