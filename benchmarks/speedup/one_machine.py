"""Measure what `loscar launch` costs an unchanged script that has only one machine.

Three scripts each run for about a minute, alternately alone and under `loscar launch` with default settings: a plain
loop with SGD and momentum, the same loop with AdamW, and a `Trainer` with LoRA, which needs Transformers and PEFT.
Times are those of the whole commands, from starting Python to the end of the server. Use an idle machine.

    python benchmarks/speedup/one_machine.py                         20 minutes
    python benchmarks/speedup/one_machine.py --quick --output FILE   2 minutes
"""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

from benchmarks import _bench

SCRIPT = Path(__file__).with_name("_one_machine_script.py")
STEPS = {"sgd": 2400, "adamw": 2000, "lora": 600}
LABELS = {"sgd": "Plain loop, SGD with momentum", "adamw": "Plain loop, AdamW", "lora": "`Trainer` with LoRA"}
QUICK_DIVISOR = 20
TIMEOUT_S = 1800


class Result(NamedTuple):
    duration_s: float
    loss: float


def train(kind: str, seed: int, steps: int, *, launches: bool) -> Result:
    """Run one script in a new directory, and exit with its output if it fails."""
    prefix = _bench.loscar(["launch", "--listen", "127.0.0.1:0", "--advertise", "127.0.0.1", "--"]) if launches else []
    command = [*prefix, sys.executable, str(SCRIPT), kind, str(seed), str(steps)]
    environment = {**os.environ, "OMP_NUM_THREADS": "1"}
    with tempfile.TemporaryDirectory() as directory:
        started_s = time.monotonic()
        process = subprocess.run(
            command, cwd=directory, env=environment, capture_output=True, text=True, timeout=TIMEOUT_S, check=False
        )
        duration_s = time.monotonic() - started_s
        if process.returncode:
            sys.exit(f"{' '.join(command)} ended with status {process.returncode}:\n{process.stderr}")
        return Result(duration_s, float((Path(directory) / "loss.txt").read_text(encoding="utf-8")))


def main() -> int:
    parser = _bench.parser(__doc__, seeds="0,1,2")
    parser.add_argument("--quick", action="store_true", help="take few steps with the first seed, to try the benchmark")
    parser.add_argument("--scripts", nargs="+", choices=list(STEPS), default=list(STEPS), help="the scripts to run")
    arguments = parser.parse_args()
    seeds = _bench.parse_seeds(arguments)[: 1 if arguments.quick else None]
    rows = []
    for kind in arguments.scripts:
        steps = STEPS[kind] // (QUICK_DIVISOR if arguments.quick else 1)
        train(kind, 0, 4, launches=True)  # Fills the caches of files and bytecode, which would favor later runs.
        results: dict[bool, list[Result]] = {False: [], True: []}
        for index, seed in enumerate(seeds):
            for launches in (True, False) if index % 2 else (False, True):
                results[launches].append(train(kind, seed, steps, launches=launches))
        alone_s, launched_s = ([result.duration_s for result in results[launches]] for launches in (False, True))
        alone, launched = ([result.loss for result in results[launches]] for launches in (False, True))
        excess_time = statistics.fmean(launched_s) / statistics.fmean(alone_s) - 1
        times = _bench.spread(alone_s, 1), _bench.spread(launched_s, 1), f"{100 * excess_time:+.1f} %"
        rows.append([LABELS[kind], steps, *times, _bench.spread(alone, 5), _bench.spread(launched, 5)])
    headings = ["Script", "Steps", "Alone (s)", "With `launch` (s)", "Extra time", "Loss alone", "Loss with `launch`"]
    return _bench.finish("one_machine", arguments, {"seeds": seeds}, headings, rows)


if __name__ == "__main__":
    sys.exit(main())
