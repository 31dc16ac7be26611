"""Runs a generated script alone and on two workers, and compares the records that the three processes leave."""

from __future__ import annotations

import json
import re
import sys
from collections import Counter
from enum import Enum
from itertools import zip_longest
from pathlib import Path
from typing import Any, NamedTuple

from loscar_core.errors import ConfigError
from tests.harness.processes.commands import Process, Processes, wait_until
from tests.harness.scripts.generated.combinations import Combination

DEADLINE_S = 120.0

MAX_REPEATED_BATCHES = 5
"""Both workers compute the first step, which has at most this many batches."""

MAX_ACCURACY_LOSS = 0.25
"""Guessing reaches 0.33, and most scripts about 0.9. The bound detects gradients that never reach the model."""


class Verdict(Enum):
    TRAINED = "trained"
    REFUSED = "refused"
    FAILED = "failed"


class Outcome(NamedTuple):
    verdict: Verdict
    detail: str


def run_combination(combination: Combination, directory: Path) -> Outcome:
    """Run and judge a combination. Its script, logs and records remain in `directory`."""
    processes = Processes(directory / "logs")
    try:
        return _run(combination, directory, processes)
    except AssertionError as error:
        return Outcome(Verdict.FAILED, str(error))
    finally:
        processes.kill_all()


def _run(combination: Combination, directory: Path, processes: Processes) -> Outcome:
    script = directory / "train.py"
    script.write_text(combination.script, encoding="utf-8")
    homes = [directory / name for name in ("alone", "a", "b")]
    for home in homes:
        home.mkdir()
    preloaded = " ".join(library for library in combination.libraries if library != "loscar")
    environment = {"FAST_START": "1", "PRELOAD": preloaded}
    alone = processes.python(str(script), cwd=homes[0], **environment)
    assert alone.wait(DEADLINE_S) == 0, f"the script fails without LOSCAR: {_error_of(alone)}"

    # A run ends without a worker that lags, as on a busy host, so the workers meet before their last step.
    seen = json.loads((homes[0] / "record.json").read_bytes())["seen"]
    steps = [number for number, observation in enumerate(seen) if observation.startswith("['step'")]
    environment["LAST_MEETING"] = str(steps[-2])
    server = processes.server("--min-workers", "2", "--split-work")
    workers = []
    for name, peer in ("ab", "ba"):
        command = "join", server.address, "--name", name, "--", sys.executable, str(script)
        workers.append(processes.loscar(*command, cwd=directory / name, PEER=str(directory / peer), **environment))
    wait_until(lambda: any(worker.popen.poll() is not None for worker in workers), "a worker ends", DEADLINE_S)
    # The peer of a worker that has failed may wait for it forever, so the first to end is judged first.
    for worker in sorted(workers, key=lambda worker: worker.popen.poll() is None):
        code = worker.wait(DEADLINE_S)
        refusals = [message for message in combination.refusals if message in _error_of(worker)]
        if code == ConfigError.exit_code and refusals:
            return Outcome(Verdict.REFUSED, refusals[0])
        assert code == 0, f"a worker exits with {code}: {_error_of(worker)}"

    records = [json.loads((home / "record.json").read_bytes()) for home in homes]
    compare_records(*records)
    assert not re.search(r"[1-9]\d* never trained", server.err), "the server reports batches that were never trained"
    passes = [record["forward_passes"] for record in records]
    # A worker that is assigned nearly all batches skips too few to notice.
    num_notices = max(worker.err.count("repeats the others' forward passes") for worker in workers)
    assert min(passes[1:]) < passes[0] or num_notices == 1, f"no forward pass is skipped, with {num_notices} notices"
    loads = [(home / "loads").stat().st_size for home in homes]
    costs = f"{sum(passes[1:]) / passes[0]:.1f}x forward passes"
    if "tensor_dataset" not in combination.names:  # It loads all samples before the training.
        costs += f", {sum(loads[1:]) / loads[0]:.1f}x loads"
    if reason := re.search(r"every machine (repeats|loads) .*?(?=\. Skipping)", workers[0].err + workers[1].err):
        costs += f"\n        {reason[0]}"
    return Outcome(Verdict.TRAINED, costs)


def compare_records(alone: dict[str, Any], first: dict[str, Any], second: dict[str, Any]) -> None:
    """Raise AssertionError unless two workers have seen what the lone script saw, and have shared its training."""
    for worker in (first, second):
        for number, (seen, expected) in enumerate(zip_longest(worker["seen"], alone["seen"])):
            assert seen == expected, f"observation {number} is {seen!s:.200}, but alone {expected!s:.200}"
        assert len(worker["trained"]) > MAX_REPEATED_BATCHES, "a worker has trained nothing after the first step"
    batches = Counter(alone["trained"])
    trained = Counter(first["trained"] + second["trained"])
    unknown = trained.keys() - batches.keys()
    assert not unknown, f"{len(unknown)} trained batches are not the script's, such as {min(unknown)}"
    assert batches <= trained, f"{(batches - trained).total()} batches were never trained"
    num_repeated = (trained - batches).total()
    assert num_repeated <= MAX_REPEATED_BATCHES, f"{num_repeated} batches were trained twice"
    assert first["model"] == second["model"], "the workers end with different models"
    accuracy, expected = first["accuracy"], alone["accuracy"]
    assert accuracy > expected - MAX_ACCURACY_LOSS, f"the accuracy is {accuracy:.2f}, but alone {expected:.2f}"


def _error_of(process: Process) -> str:
    """Return the first line that names an error in the output of a process, or else the end of that output."""
    match = re.search(r"^[\w.]*Error\b.*|cannot split.*", process.err, re.MULTILINE)
    return match[0] if match else process.err[-300:]
