"""Measure the speedup of two equal machines for a trainer that spends a fifth of its time in periodic evaluations.

One script runs under `Trainer` and under Lightning: alone, and under `loscar launch` and `loscar join` with default
settings, on loopback. Sleeps stand for its computation, so the runs alone take place beside the others. A time lasts
from the start of the first command to the exit of the last. If both machines evaluated, the limit would be 1.67.

Targets: a speedup of 1.8 for both trainers. The launching machine runs all evaluations and the other machine none, and
no validation loss is more than 10 % above that of the script alone at the same step.

    python benchmarks/speedup/evaluations.py                            4 minutes
    python benchmarks/speedup/evaluations.py --epochs 4 --output FILE   80 seconds, too short for the speedup's target
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from benchmarks import _bench

SCRIPT = Path(__file__).with_name("_evaluating_script.py")
LABELS = {"trainer": "`Trainer`", "lightning": "Lightning"}
TIMEOUT_S = 1800
POLL_INTERVAL_S = 0.05

Record = dict[str, Any]
"""What a script has recorded, with the duration of its run in `seconds`."""


class Machine:
    """A command in a directory of its own. Closing `cleanup` ends the command and removes the directory."""

    def __init__(self, command: Sequence[str], cleanup: ExitStack) -> None:
        self.directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
        self._started_s = time.monotonic()
        environment = os.environ | {"OMP_NUM_THREADS": "1"}
        with (self.directory / "log").open("wb") as log:
            self._process = subprocess.Popen(command, cwd=self.directory, env=environment, stdout=log, stderr=log)
        cleanup.enter_context(self._process)
        cleanup.callback(self._process.terminate)

    def read_log(self) -> str:
        return (self.directory / "log").read_text(encoding="utf-8", errors="replace")

    def wait_for(self, condition: Callable[[], Any]) -> Any:
        """Return the first true value of `condition`, and exit if the command ends before that."""
        while not (value := condition()):
            if self._process.poll() is not None:
                sys.exit(f"a command has ended too early:\n{self.read_log()}")
            time.sleep(POLL_INTERVAL_S)
        return value

    def finish(self) -> Record:
        """Wait for the command and return its record, or exit with its output if it fails."""
        if status := self._process.wait(TIMEOUT_S):
            sys.exit(f"a command has ended with status {status}:\n{self.read_log()}")
        record: Record = json.loads((self.directory / "record.json").read_text(encoding="utf-8"))
        record["startup_s"] = round(record.pop("first_pass_s") - self._started_s, 2)
        return record | {"seconds": round(time.monotonic() - self._started_s, 2)}


def train_on_two_machines(script: Sequence[str], cleanup: ExitStack) -> dict[str, Record]:
    options = "--listen", "127.0.0.1:0", "--advertise", "127.0.0.1", "--dashboard", "127.0.0.1:0"
    first = Machine(_bench.loscar(["launch", *options, "--", *script]), cleanup)
    url = first.wait_for(lambda: _bench.find_join_url(first.read_log()))[0]
    other = Machine(_bench.loscar(["join", url, "--", *script]), cleanup).finish()
    return {"main": first.finish(), "other": other}


def measure(scripts: dict[str, list[str]]) -> dict[str, dict[str, Record]]:
    """Return the records "alone", "main" and "other" of each script."""
    with ThreadPoolExecutor() as pool, ExitStack() as cleanup:
        alone = {}
        for kind, script in scripts.items():
            machine = Machine(script, cleanup)
            machine.wait_for((machine.directory / "training").exists)  # Imports are the only work that needs the CPU.
            alone[kind] = pool.submit(machine.finish)
        pairs = {kind: train_on_two_machines(script, cleanup) for kind, script in scripts.items()}
        return {kind: {"alone": alone[kind].result(), **pair} for kind, pair in pairs.items()}


def main() -> int:
    parser = _bench.parser(__doc__)
    parser.add_argument("--seed", type=int, default=0, help="seed of the data and the model (default %(default)s)")
    parser.add_argument("--epochs", type=int, default=20, help="epochs of ten seconds each (default %(default)s)")
    parser.add_argument("--scripts", nargs="+", choices=list(LABELS), default=list(LABELS), help="the trainers to run")
    arguments = parser.parse_args()
    settings = str(arguments.seed), str(arguments.epochs)
    runs = measure({kind: [sys.executable, str(SCRIPT), kind, *settings] for kind in arguments.scripts})

    rows, speedups, excess_losses, evaluations = [], [], [], set()
    for kind, run in runs.items():
        alone, first, other = run["alone"], run["main"], run["other"]
        changes = [loss / expected - 1 for loss, expected in zip(first["losses"], alone["losses"], strict=False)]
        speedups.append(alone["seconds"] / first["seconds"])
        excess_losses.append(max(changes))
        evaluations.add((len(first["losses"]), len(other["losses"])))
        rows.append(
            {
                "Script": LABELS[kind],
                "Alone (s)": f"{alone['seconds']:.1f}",
                "Two machines (s)": f"{first['seconds']:.1f}",
                "Speedup": f"{speedups[-1]:.2f}×",
                "Start-up (s)": f"{alone['startup_s']:.1f} and {first['startup_s']:.1f}",
                "Without start-up and exit": f"{alone['training_s'] / first['training_s']:.2f}×",
                "Micro-batches": f"{first['micro_batches']} + {other['micro_batches']}",
                "Evaluations": f"{len(first['losses'])} + {len(other['losses'])}",
                "Validation losses": f"{min(changes):+.1%} to {max(changes):+.1%}",
                "Last loss": f"{changes[-1]:+.1%}",
            }
        )
    targets = [
        _bench.Target("speedup", round(min(speedups), 3), "at least", 1.8),
        _bench.Target("evaluates_once", evaluations == {(arguments.epochs, 0)}, "exactly", True),
        _bench.Target("excess_loss", round(max(excess_losses), 4), "at most", 0.1),
    ]
    cells = [list(row.values()) for row in rows]
    return _bench.finish(
        "evaluations", arguments, {"seed": arguments.seed, "runs": runs}, list(rows[0]), cells, targets
    )


if __name__ == "__main__":
    sys.exit(main())
