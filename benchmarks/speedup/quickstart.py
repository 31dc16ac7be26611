"""Time the whole commands of the quickstart on two pinned cores, and the time that `launch` adds to a start and an end.

The script comes from docs/quickstart.md. Each core stands for a machine, so the server shares the first one. The second
machine joins as soon as the first has printed its command. Two independent copies of the script are the control: they
show how much the host itself slows two busy cores down. It needs Linux and an idle host.

    python benchmarks/speedup/quickstart.py      six minutes
"""

from __future__ import annotations

import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from benchmarks import _bench

NUM_SHORT_RUNS = 5
TRAIN = sys.executable, "train.py"
LAUNCH = *_bench.loscar(["launch", "--listen", "127.0.0.1:0", "--dashboard", "127.0.0.1:0", "--"]), *TRAIN


class Result(NamedTuple):
    """The duration and the output of a command."""

    seconds: float
    output: str

    @property
    def loss(self) -> str:
        return str(re.findall(r"^validation loss: (\S+)", self.output, re.MULTILINE)[0])


def run(script: str, command: Sequence[str], cores: str, joining_core: str | None = None) -> Result:
    """Run a command in a new directory. With `joining_core`, also run the `loscar join` that the command prints."""
    with tempfile.TemporaryDirectory() as directory, ThreadPoolExecutor() as pool:
        Path(directory, "train.py").write_text(script, encoding="utf-8")
        started_s = time.perf_counter()
        lines, joined = [], None
        with subprocess.Popen(
            ["taskset", "--cpu-list", cores, *command],
            cwd=directory,
            env=os.environ | {"OMP_NUM_THREADS": "1"},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        ) as process:
            for line in process.stdout or ():
                lines.append(line)
                if joining_core and joined is None and (url := _bench.find_join_url(line)):
                    join = _bench.loscar(["join", url[0], "--name", "second", "--", *TRAIN])
                    joined = pool.submit(run, script, join, joining_core)
        result = Result(time.perf_counter() - started_s, "".join(lines))
        if process.returncode:
            sys.exit(result.output)
        if joined is not None:
            joined.result()
        return result


def measure_added_time(script: str, cores: str) -> float:
    """Return the median seconds that `launch` adds to the script with only ten steps."""
    short = script.replace("33_000", "2_280").replace("= 3, 4", "= 1, 4")
    assert short.count("2_280") == short.count("= 1, 4") == 1, "the quickstart's script has changed"
    added_s = (run(short, LAUNCH, cores).seconds - run(short, TRAIN, cores).seconds for _ in range(NUM_SHORT_RUNS))
    return statistics.median(added_s)


def main() -> int:
    arguments = _bench.parser(__doc__).parse_args()
    page = (_bench.ROOT / "docs" / "quickstart.md").read_text(encoding="utf-8")
    script = re.findall(r"```python\n(.*?)```", page, re.DOTALL)[0]
    first, second = map(str, sorted(os.sched_getaffinity(0))[:2])

    added_s = measure_added_time(script, f"{first},{second}")
    alone = run(script, TRAIN, first)
    pair = run(script, LAUNCH, first, joining_core=second)
    with ThreadPoolExecutor() as pool:
        control = max(pool.map(run, [script] * 2, [TRAIN] * 2, [first, second]))

    results = {"The script alone": alone, "Two independent copies, the slower": control, "`launch` and `join`": pair}
    rows = [[name, f"{r.seconds:.0f}", f"{alone.seconds / r.seconds:.2f}×", r.loss] for name, r in results.items()]
    summary = pair.output[pair.output.index("Finished in") :].partition("Training loss")[0].splitlines()
    headings = ["Command", "Seconds", "Speed", "Validation loss"]
    return _bench.finish(
        "quickstart", arguments, {"summary": summary, "added_to_start_and_end_s": added_s}, headings, rows
    )


if __name__ == "__main__":
    sys.exit(main())
