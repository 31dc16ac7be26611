"""`benchmarks/speedup/language_model.py`, short: that it still fits `loscar run`, and that all three ways learn."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from paths import ROOT


def result_of(out: Path, *flags: str) -> dict[str, Any]:
    """What the benchmark writes, with 20 steps of two workers on a short text."""
    command = [sys.executable, str(ROOT / "benchmarks" / "speedup" / "language_model.py"), "--output", str(out)]
    command += ["--steps", "20", "--workers", "2", "--diloco-steps", "10", "--megabytes", "0.2", *flags]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    result: dict[str, Any] = json.loads(out.read_text(encoding="utf-8"))
    return result


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_three_ways_learn_a_text(tmp_path: Path) -> None:
    out = tmp_path / "language_model.json"
    result = result_of(out, "--eval-every", "2", "--price", "3600", "--price-gb", "1000")
    ours, joint, diloco = result["ways"].values()
    for way in (ours, joint, diloco):
        assert way["loss"] < 6.5, "an untrained model has ln 1024 = 6.9"
        assert way["memory_bytes"] > 4 * result["parameters"]
        assert way["cost"] == pytest.approx(way["busy_s"] + 2 * way["waiting_s"] + way["traffic_bytes"] / 1e6)
    assert joint["tokens"] == diloco["tokens"] == 20 * 2 * 8 * 64
    assert ours["tokens"] >= 20 * 8 * 64, "the run ends when one worker has taken all steps"
    # A ring of two: each sends half of the values twice, at every step or at every tenth.
    assert joint["traffic_bytes"] == 10 * diloco["traffic_bytes"] == 20 * 2 * 4 * result["parameters"]
    assert len(result["text"]) > 100
    assert out.with_suffix(".png").exists()


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_pretrained_model_learns_further(tmp_path: Path) -> None:
    transformers = pytest.importorskip("transformers", reason="transformers is not installed")
    from tokenizers import ByteLevelBPETokenizer

    tokenizer = ByteLevelBPETokenizer()
    tokenizer.train_from_iterator([], 256, special_tokens=["<end>"])
    own = transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer._tokenizer, eos_token="<end>")
    own.save_pretrained(tmp_path / "model")
    config = transformers.GPT2Config(vocab_size=len(own), n_embd=16, n_layer=1, n_head=2, eos_token_id=0)
    transformers.GPT2LMHeadModel(config).save_pretrained(tmp_path / "model")
    result = result_of(tmp_path / "out.json", "--from", str(tmp_path / "model"), "--lr", "0.01")
    before, *after = (float(row[2]) for row in result["table"]["rows"])
    assert len(after) == 3
    assert max(after) < before - 0.5
