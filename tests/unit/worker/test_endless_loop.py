"""Tests of which loops are interrupted once their run has finished."""

from __future__ import annotations

import math
import runpy
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import pytest

from loscar._attach.loops import endless_loop
from loscar._attach.loops.endless_loop import EndlessLoopCheck
from loscar._attach.loops.loop_end import TrainingLoops
from loscar._attach.loops.script_source import current_stack

HEAD = """
import itertools, math, time
from types import SimpleNamespace
args, n, loss, deadline = SimpleNamespace(unlimited=-1, limit=500), 0, 0.5, time.time() + 3600
stream = itertools.count()
"""
BODY = "\n    optimizer.step()\n    n += 1\n"
SAVE = "print('saved')"

ENDLESS = {
    "while": f"while True:{BODY}",
    "count": f"for epoch in itertools.count():{BODY}{SAVE}",
    "cycle": f"for i, x in enumerate(itertools.cycle('ab')):{BODY}{SAVE}",
    "huge range": f"for epoch in range(10**12):{BODY}{SAVE}",
    "infinite limit": f"while n < math.inf:{BODY}{SAVE}",
    "limit that is off": f"while True:{BODY}    if args.unlimited >= 0 and n >= args.unlimited:\n        break",
    "limit that was passed": f"while n != args.unlimited:{BODY}",
    "target loss": f"while loss > 0.01:{BODY}    loss = 0.5\n{SAVE}",
    "check for NaN": f"while True:{BODY}    if math.isnan(loss):\n        raise ValueError\n{SAVE}",
    "flag for a target": f"done = False\nwhile not done:{BODY}    done = loss < 0.01",
    "stream without later code": f"for x in stream:{BODY}",
}
FINITE = {
    "range": f"for epoch in range(args.limit):{BODY}",
    "zip": f"for i, x in zip(range(500), itertools.cycle('ab')):{BODY}",
    "while": f"while n < args.limit:{BODY}",
    "break": f"while True:{BODY}    if args.limit >= 0 and n >= args.limit:\n        break",
    "rare counter": f"epoch = 0\nwhile epoch < 2:{BODY}    epoch += n % 500 == 0",
    "time limit": f"while time.time() < deadline:{BODY}",
    "flag": f"done = False\nwhile not done:{BODY}    if n >= args.limit:\n        done = True",
    "computed flag": f"while True:{BODY}    is_last = n == args.limit\n    if is_last:\n        break",
    "rare check": f"while True:{BODY}    if n % 100 == 0:\n        if n >= args.limit:\n            break",
    "fractional limit": f"epoch = 0\nwhile epoch < 2.0:{BODY}    epoch += n % 500 == 0\n{SAVE}",
    "lowest rate": f"lr, min_lr = 0.1, 1e-5\nwhile lr > min_lr:{BODY}    lr /= 1 + 9 * (n % 100 == 0)\n{SAVE}",
    "raise": f"while True:{BODY}    if n >= args.limit:\n        raise SystemExit",
    "exit in a function": f"def check():\n    if n >= args.limit:\n        exit()\nwhile True:{BODY}    check()",
    "exhausted iterator": f"def train(n):\n  while True:{BODY}    next(stream)\n"
    f"try:\n    train(0)\nexcept StopIteration:\n    {SAVE}",
    "repeated dataset": f"data = SimpleNamespace(repeat=range)\nfor x in data.repeat(500):{BODY}{SAVE}",
    "stream with later code": f"for x in stream:{BODY}{SAVE}",
    "unknown condition": f"while not str(n).isalpha():{BODY}{SAVE}",
}


@pytest.mark.parametrize(
    ("source", "is_endless"),
    [pytest.param(text, table is ENDLESS, id=name) for table in (ENDLESS, FINITE) for name, text in table.items()],
)
def test_only_a_loop_that_cannot_end_is_found_endless(
    source: str, is_endless: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(endless_loop, "OBSERVATION_S", 0.0)
    check, steps, verdicts = EndlessLoopCheck(TrainingLoops([current_stack()], math.inf)), count(), []

    def step() -> None:
        verdicts.append(check.is_endless(lambda value: [value]))
        if next(steps) == 50:
            raise SystemExit

    (script := tmp_path / "script.py").write_text(HEAD + source)
    with suppress(SystemExit), ThreadPoolExecutor(1) as pool:  # This function would count as code after the loop.
        pool.submit(runpy.run_path, str(script), {"optimizer": SimpleNamespace(step=step)}).result()
    assert any(verdicts) is is_endless
