"""Two cases of the quality benchmark's stability table, with `loscar launch`, `loscar join` and default settings."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest

from benchmarks.learning import _scripts
from benchmarks.learning._runs import FLEETS, train
from benchmarks.learning._stability import MAX_EXCESS

pytestmark = [pytest.mark.slow, pytest.mark.ci, pytest.mark.timeout(300)]


@pytest.mark.parametrize("recipe", ["teacher+sgd+constant", "teacher+rmsprop_momentum+constant"])
def test_second_machine_does_not_harm_a_script_with_a_high_rate(
    recipe: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONPATH", os.environ["PYTHONPATH"])  # `train` changes it.
    script = [sys.executable, _scripts.__file__, recipe, ".", "0", "4", "1"]
    alone = train(script, None, [], tmp_path / "alone", run_s=0)
    together = train(script, FLEETS["two"], [], tmp_path / "two", run_s=12)
    assert together["share"] < 0.8
    assert together["loss"] <= (1 + MAX_EXCESS) * alone["loss"]
